//! Simulated traffic in virtual time.

use super::*;

/// One core's learned latencies for one backend, with a virtual clock and a deterministic random
/// number generator.
struct Core {
    baselines: Baselines,
    now_us: u64,
    dice: u64,
}

/// The number of calls made, and how many of them were slow.
#[derive(Debug, Default, Clone, Copy)]
struct Seen {
    calls: u32,
    slow: u32,
}

impl Seen {
    fn share(self) -> f64 {
        f64::from(self.slow) / f64::from(self.calls.max(1))
    }
}

/// A traffic generator that returns the next request's kind and its latency in microseconds.
type Caller = dyn Fn(&mut Core) -> (RequestClass, u64);

fn url(path: &str) -> RequestClass {
    RequestClass::of("GET", path, Some(0))
}

const MS: u64 = 1000;
const SECOND: u64 = 1000 * MS;

impl Core {
    fn new() -> Self {
        Self {
            baselines: Baselines::default(),
            now_us: 0,
            dice: 0x2545_f491_4f6c_dd1d,
        }
    }

    /// Returns a uniformly distributed random number in (0, 1).
    fn roll(&mut self) -> f64 {
        self.dice ^= self.dice << 13;
        self.dice ^= self.dice >> 7;
        self.dice ^= self.dice << 17;
        ((self.dice >> 11) as f64 + 0.5) / (1_u64 << 53) as f64
    }

    fn call(&mut self, kind: &RequestClass, took_us: u64) -> Judged {
        let at = Timestamp::from_millis(self.now_us / MS);
        let took = Duration::from_micros(took_us);
        self.baselines.answered(kind, took, at, 3.0)
    }

    /// Simulates `rate` calls per second for `seconds`. The closure `of` gives each call's kind and
    /// latency.
    fn serve(
        &mut self,
        rate: u64,
        seconds: u64,
        mut of: impl FnMut(&mut Self) -> (RequestClass, u64),
    ) -> Seen {
        let mut seen = Seen::default();
        for _ in 0..rate * seconds {
            self.now_us += SECOND / rate;
            let (kind, took) = of(self);
            seen.calls += 1;
            seen.slow += u32::from(self.call(&kind, took).slow);
        }
        seen
    }

    /// Simulates calls to one URL whose latency is always about `took_ms`.
    fn steady(&mut self, seconds: u64, took_ms: u64) -> Seen {
        self.serve(25, seconds, |core| {
            let jitter = 0.9 + 0.2 * core.roll();
            (url("/pay"), (took_ms as f64 * MS as f64 * jitter) as u64)
        })
    }

    /// Returns an exponentially distributed latency with the given mean, in microseconds.
    fn exponential(&mut self, mean_ms: f64) -> u64 {
        (-self.roll().ln() * mean_ms * MS as f64) as u64
    }

    /// Returns a log-normally distributed latency, as is typical of real endpoints. It is
    /// occasionally ten times the median.
    fn lognormal(&mut self, median_ms: f64) -> u64 {
        let normal = (-2.0 * self.roll().ln()).sqrt() * (std::f64::consts::TAU * self.roll()).cos();
        (median_ms * MS as f64 * (0.8 * normal).exp()) as u64
    }
}

#[test]
fn each_step_down_is_slow_and_stays_so_for_minutes() {
    let mut core = Core::new();
    assert_eq!(core.steady(8, 100).slow, 0);
    assert_eq!(core.steady(240, 500).share(), 1.0);
    assert_eq!(core.steady(240, 2000).share(), 1.0);
    assert_eq!(core.steady(60, 100).slow, 0, "and well again");
    assert_eq!(core.steady(5, 500).share(), 1.0);
}

#[test]
fn a_spell_now_and_then_is_slow_each_time() {
    let mut core = Core::new();
    core.steady(60, 100);
    for spell in 0..20 {
        assert_eq!(core.steady(40, 2000).share(), 1.0, "spell {spell}");
        assert_eq!(core.steady(100, 100).slow, 0, "after spell {spell}");
    }
}

#[test]
fn a_backend_that_stays_slower_is_normal_after_ten_minutes_until_it_gets_well() {
    let mut core = Core::new();
    core.steady(120, 100);
    assert_eq!(core.steady(590, 500).share(), 1.0);
    core.steady(30, 500);
    assert_eq!(core.steady(600, 500).slow, 0);
    core.steady(1200, 100);
    assert_eq!(core.steady(5, 500).share(), 1.0);
}

#[test]
fn that_is_so_also_if_it_only_gets_a_trial_now_and_then() {
    let mut core = Core::new();
    core.steady(100, 100);
    core.steady(2, 2000);
    let mut slow = Vec::new();
    // The breaker's open period doubles each time, up to five minutes.
    for pause in [30, 60, 120, 240, 300, 300, 300] {
        core.now_us += pause * SECOND;
        slow.push(core.call(&url("/pay"), 2 * SECOND).slow);
    }
    assert_eq!(slow, [true, true, true, true, false, false, false]);
}

#[test]
fn urls_that_always_take_long_are_not_slow_whatever_the_mix() {
    let mut core = Core::new();
    let upload = |core: &mut Core| {
        // Uploads of 10 KB to 100 MB, at 20 MB/s.
        let bytes = 10_000.0 * 10_f64.powf(4.0 * core.roll());
        let took = 30 * MS + (bytes / 20.0) as u64;
        (RequestClass::of("POST", "/files", Some(bytes as u64)), took)
    };
    let report = |core: &mut Core| (url("/report"), core.lognormal(6000.0));
    let poll = |core: &mut Core| (url("/events"), core.exponential(9000.0).min(30 * SECOND));
    let stream = |core: &mut Core| {
        let kind = RequestClass::of("POST", "/shop.v1.Orders/Watch", Some(0));
        (kind, core.exponential(20_000.0))
    };
    let page = |core: &mut Core| (url("/items/123"), core.lognormal(15.0));
    let kinds: [&Caller; 5] = [&upload, &report, &poll, &stream, &page];
    // Each traffic mix runs for 15 minutes. The mixes model daytime, evening, night and the next
    // day.
    let mixes = [
        [0.02, 0.01, 0.05, 0.02, 0.9],
        [0.1, 0.1, 0.3, 0.1, 0.4],
        [0.0, 0.9, 0.05, 0.05, 0.0],
        [0.9, 0.0, 0.1, 0.0, 0.0],
        [0.0, 0.0, 1.0, 0.0, 0.0],
        [0.02, 0.01, 0.05, 0.02, 0.9],
    ];
    for (nth, mix) in mixes.into_iter().enumerate() {
        for minute in 0..15 {
            let seen = core.serve(20, 60, |core| {
                let mut left = core.roll();
                let picked = mix.iter().position(|share| {
                    left -= share;
                    left <= 0.0
                });
                kinds[picked.unwrap_or(4)](core)
            });
            assert!(seen.share() < 0.06, "mix {nth}, minute {minute}: {seen:?}");
        }
    }
}

#[test]
fn of_urls_that_are_rarely_asked_for_the_neighbours_are_known() {
    let mut core = Core::new();
    let page = |core: &mut Core, took: u64| {
        let letters = (0..6).map(|_| char::from(b'a' + (core.roll() * 26.0) as u8));
        (url(&format!("/wiki/{}", letters.collect::<String>())), took)
    };
    assert_eq!(core.serve(20, 30, |core| page(core, 20 * MS)).slow, 0);
    // One export URL in the same folder is slow by nature, and must not count as slow.
    for _ in 0..15 {
        assert!(!core.call(&url("/wiki/export"), 5 * SECOND).slow);
        core.serve(20, 1, |core| page(core, 20 * MS));
    }
    let seen = core.serve(20, 30, |core| page(core, 500 * MS));
    assert!(seen.share() > 0.95, "{seen:?}");
}

#[test]
fn kinds_are_bounded_and_a_flood_of_them_displaces_none_that_is_used() {
    let mut core = Core::new();
    core.steady(10, 100);
    for nth in 0..20_000_u64 {
        core.now_us += MS;
        let word = nth.to_string().replace(char::is_numeric, "x") + &"y".repeat(nth as usize % 97);
        core.call(
            &url(&format!("/{word}/{}", "z".repeat(nth as usize % 89))),
            MS,
        );
        if nth % 100 == 0 {
            core.call(&url("/pay"), 100 * MS);
        }
    }
    assert_eq!(core.baselines.0.len(), MAX_KINDS);
    assert!(core.call(&url("/pay"), 500 * MS).slow);
}

#[test]
fn the_usual_latency_is_accurate_to_a_tenth() {
    let mut core = Core::new();
    for (nth, took_ms) in [1, 7, 40, 300, 2500, 50_000].into_iter().enumerate() {
        let kind = url(&format!("/{}", "x".repeat(nth)));
        core.serve(10, 30, |_| (kind, took_ms * MS));
        let usual = core.baselines.of(&kind).expect("it is known").mean_us;
        let off = f64::from(usual) / (took_ms * MS) as f64;
        assert!((0.88..1.12).contains(&off), "{took_ms} ms: {usual} us");
    }
}
