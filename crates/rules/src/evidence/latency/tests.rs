//! Simulated traffic in virtual time.

use std::time::Duration;

use super::*;
use crate::{PopId, Timestamp, shed::ShedKey};

/// One agent's learned latencies for one backend, with a virtual clock and a deterministic random
/// number generator.
struct Agent {
    learner: Learner,
    table: Table,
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
type Caller = dyn Fn(&mut Agent) -> (Keys, u64);

fn hash(text: &str) -> u64 {
    let bits = ShedKey::of(text.as_bytes()).bits();
    bits.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn url(path: &str) -> Keys {
    let (parent, last) = path.rsplit_once('/').expect("a path");
    Keys::new(hash(path), hash(parent), hash(last), hash("route"))
}

const MS: u64 = 1000;
const SECOND: u64 = 1000 * MS;

impl Agent {
    fn new() -> Self {
        Self {
            learner: Learner::default(),
            table: Table::default(),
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

    fn now(&self) -> Timestamp {
        Timestamp::from_millis(self.now_us / MS)
    }

    fn threshold(&mut self, keys: &Keys) -> Option<Threshold> {
        if let Some(table) = self.learner.changed_table() {
            self.table = table;
        }
        self.table.threshold(keys, 3.0)
    }

    /// Learns from a call, and returns whether it is slow by its own baseline.
    fn call(&mut self, keys: &Keys, took_us: u64) -> bool {
        let took = Duration::from_micros(took_us);
        let response = Response::new(*keys, took, false);
        self.learner.add(&response, 3.0, self.now());
        let threshold = self.threshold(keys);
        threshold.is_some_and(|own| own.source == Source::Own && took >= own.slow_from)
    }

    fn slow_from_ms(&mut self, path: &str) -> Option<(Source, u128)> {
        let threshold = self.threshold(&url(path))?;
        Some((threshold.source, threshold.slow_from.as_millis()))
    }

    /// Simulates `rate` calls per second for `seconds`. The closure `of` gives each call's kind and
    /// latency.
    fn serve(
        &mut self,
        rate: u64,
        seconds: u64,
        mut of: impl FnMut(&mut Self) -> (Keys, u64),
    ) -> Seen {
        let mut seen = Seen::default();
        for _ in 0..rate * seconds {
            self.now_us += SECOND / rate;
            let (kind, took) = of(self);
            seen.calls += 1;
            seen.slow += u32::from(self.call(&kind, took));
        }
        seen
    }

    /// Simulates calls to one URL whose latency is always about `took_ms`.
    fn steady(&mut self, seconds: u64, took_ms: u64) -> Seen {
        self.serve(25, seconds, |agent| {
            let jitter = 0.9 + 0.2 * agent.roll();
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
    let mut agent = Agent::new();
    assert_eq!(agent.steady(8, 100).slow, 0);
    assert_eq!(agent.steady(240, 500).share(), 1.0);
    assert_eq!(agent.steady(240, 2000).share(), 1.0);
    assert_eq!(agent.steady(60, 100).slow, 0, "and well again");
    assert_eq!(agent.steady(5, 500).share(), 1.0);
}

#[test]
fn a_spell_now_and_then_is_slow_each_time() {
    let mut agent = Agent::new();
    agent.steady(60, 100);
    for spell in 0..20 {
        assert_eq!(agent.steady(40, 2000).share(), 1.0, "spell {spell}");
        assert_eq!(agent.steady(100, 100).slow, 0, "after spell {spell}");
    }
}

#[test]
fn a_backend_that_stays_slower_is_normal_after_ten_minutes_until_it_gets_well() {
    let mut agent = Agent::new();
    agent.steady(120, 100);
    assert_eq!(agent.steady(590, 500).share(), 1.0);
    agent.steady(30, 500);
    assert_eq!(agent.steady(600, 500).slow, 0);
    agent.steady(1200, 100);
    assert_eq!(agent.steady(5, 500).share(), 1.0);
}

#[test]
fn that_is_so_also_if_it_only_gets_a_trial_now_and_then() {
    let mut agent = Agent::new();
    agent.steady(100, 100);
    agent.steady(2, 2000);
    let mut slow = Vec::new();
    // The breaker's open period doubles each time, up to five minutes.
    for pause in [30, 60, 120, 240, 300, 300, 300] {
        agent.now_us += pause * SECOND;
        slow.push(agent.call(&url("/pay"), 2 * SECOND));
    }
    assert_eq!(slow, [true, true, true, true, false, false, false]);
}

#[test]
fn urls_that_always_take_long_are_not_slow_whatever_the_mix() {
    let mut agent = Agent::new();
    let upload = |agent: &mut Agent| {
        // Uploads of 10 KB to 100 MB, at 20 MB/s.
        let bytes = 10_000.0 * 10_f64.powf(4.0 * agent.roll());
        let took = 30 * MS + (bytes / 20.0) as u64;
        let size = (bytes / 65_536.0).log(4.0).ceil().max(0.0);
        (url(&format!("/files/{size}")), took)
    };
    let report = |agent: &mut Agent| (url("/report"), agent.lognormal(6000.0));
    let poll = |agent: &mut Agent| (url("/events"), agent.exponential(9000.0).min(30 * SECOND));
    let stream = |agent: &mut Agent| {
        let kind = url("/shop.v1.Orders/Watch");
        (kind, agent.exponential(20_000.0))
    };
    let page = |agent: &mut Agent| (url("/items/123"), agent.lognormal(15.0));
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
            let seen = agent.serve(20, 60, |agent| {
                let mut left = agent.roll();
                let picked = mix.iter().position(|share| {
                    left -= share;
                    left <= 0.0
                });
                kinds[picked.unwrap_or(4)](agent)
            });
            assert!(seen.share() < 0.06, "mix {nth}, minute {minute}: {seen:?}");
        }
    }
}

#[test]
fn a_rare_path_borrows_the_nearest_baseline_unless_it_has_been_seen_to_take_long() {
    let mut agent = Agent::new();
    assert_eq!(agent.slow_from_ms("/wiki/Paris"), None);
    agent.steady(10, 10);
    for nth in 0..30 {
        agent.call(&url(&format!("/wiki/{nth}")), 20 * MS);
        agent.call(&url(&format!("/users/{nth}/feed")), 200 * MS);
    }
    agent.call(&url("/wiki/export"), 5 * SECOND);
    agent.call(&url("/poll/alice"), 20 * SECOND);
    for (path, source, from_ms) in [
        ("/wiki/Paris", Source::Neighbours, 50..70),
        ("/users/bob/feed", Source::Neighbours, 500..700),
        ("/something/new", Source::Wider, 25..40),
        ("/wiki/export", Source::Neighbours, 13_000..17_000),
        ("/poll/bob", Source::Wider, 50_000..70_000),
    ] {
        let found = agent.slow_from_ms(path).expect("a threshold");
        assert!(
            found.0 == source && from_ms.contains(&found.1),
            "{path}: {found:?}"
        );
    }
}

#[test]
fn a_suspicion_needs_three_kinds_that_are_recent_and_follow_the_last_normal_response() {
    let confirms = |source, paths: [&str; 3], apart: u64, normal: u64| {
        let mut suspicion = Suspicion::default();
        let mut paths = paths.into_iter().zip(1..);
        paths.any(|(path, nth)| {
            let (parent, last) = path.rsplit_once('/').expect("a path");
            let kind = SlowKind::new(source, hash(path), hash(parent), hash(last));
            let now = nth * apart;
            let normal = Timestamp::from_millis(if normal < now { normal } else { 0 });
            suspicion.confirms(kind, normal, Timestamp::from_millis(now))
        })
    };
    let different = ["/a/x", "/b/y", "/c/z"];
    assert!(confirms(Source::Wider, different, 1000, 0));
    assert!(!confirms(Source::Wider, different, 1000, 1500));
    assert!(!confirms(Source::Wider, different, 60_000, 0));
    assert!(!confirms(Source::Own, ["/a/x", "/b/y", "/a/x"], 1000, 0));
    for alike in [["/p/a", "/p/b", "/p/c"], ["/a/p", "/b/p", "/c/p"]] {
        assert!(!confirms(Source::Wider, alike, 1000, 0));
        assert!(confirms(Source::Neighbours, alike, 1000, 0));
    }
}

#[test]
fn kinds_are_bounded_and_a_flood_of_them_displaces_none_that_is_used_or_being_learned() {
    let mut agent = Agent::new();
    agent.steady(10, 100);
    for nth in 0..20_000_u64 {
        agent.now_us += MS;
        let unique = url(&format!("/{nth}/{nth}x"));
        let response = Response::new(unique, Duration::from_millis(1), false);
        agent.learner.add(&response, 3.0, agent.now());
        if nth % 500 < 2 {
            agent.call(&url("/rare"), 100 * MS);
        }
    }
    assert!(agent.call(&url("/pay"), 500 * MS));
    assert!(agent.call(&url("/rare"), 500 * MS));
    assert!(agent.table.size() <= Learner::MAX_BASELINES);
}

fn pop(name: &str) -> PopId {
    PopId::new(name).expect("a name")
}

/// Returns a new agent in `at` with the baselines of a fleet in which `/pay` takes 20 ms from the
/// POP `near`, and 170 ms from the POP `far`, which has little traffic.
fn newcomer(at: &str) -> Agent {
    connect(Agent::new(), at)
}

fn connect(mut agent: Agent, at: &str) -> Agent {
    let mut fleet = Learner::default();
    for nth in 0..1000 {
        let (from, took) = if nth % 40 == 1 {
            ("far", 170)
        } else {
            ("near", 20)
        };
        let response = Response::new(url("/pay"), Duration::from_millis(took), false);
        let (keys, latency) = response.to_bits();
        let now = Timestamp::from_millis(nth * 100);
        fleet.add_from(&pop(from), &Response::from_bits(keys, latency), 3.0, now);
    }
    agent
        .learner
        .adopt_at(&pop(at), &fleet.baselines(), agent.now());
    agent
}

#[test]
fn a_new_agent_judges_its_first_request_and_allows_for_its_distance() {
    for (at, normal, slow) in [("near", 20, 100), ("far", 170, 700), ("new", 400, 1500)] {
        let mut agent = newcomer(at);
        assert!(agent.call(&url("/pay"), slow * MS), "{at}");
        assert_eq!(agent.steady(60, normal).slow, 0, "{at}");
    }
    let mut agent = newcomer("new");
    assert!(agent.threshold(&url("/pay")).is_some());
    assert_eq!(agent.table.so_far(url("/pay").kind), None);
    agent.steady(2, 20);
    assert!(
        agent.call(&url("/pay"), 100 * MS),
        "its own baseline applies"
    );
}

#[test]
fn an_agent_that_starts_during_a_slowdown_takes_it_for_normal_only_after_ten_minutes() {
    let mut agent = newcomer("near");
    assert_eq!(agent.steady(590, 3000).share(), 1.0);
    agent.steady(30, 3000);
    assert_eq!(agent.steady(60, 3000).slow, 0);
}

#[test]
fn the_fleets_baseline_corrects_a_new_agents_but_not_an_experienced_ones() {
    for (seconds, is_slow) in [(2, true), (60, false)] {
        let mut agent = Agent::new();
        agent.steady(seconds, 300);
        assert_eq!(connect(agent, "near").call(&url("/pay"), 300 * MS), is_slow);
    }
}

#[test]
fn a_slowdown_that_begins_late_in_a_period_does_not_raise_the_threshold() {
    let mut agent = Agent::new();
    agent.steady(9, 100);
    assert_eq!(agent.steady(30, 3000).share(), 1.0);
}

#[test]
fn the_usual_latency_is_accurate_to_a_tenth() {
    let mut agent = Agent::new();
    for (nth, took_ms) in [1, 7, 40, 300, 2500, 50_000].into_iter().enumerate() {
        let kind = url(&format!("/{}", "x".repeat(nth)));
        agent.serve(10, 30, |_| (kind, took_ms * MS));
        let usual = agent
            .table
            .baseline(kind.kind)
            .expect("it is known")
            .mean_us();
        let off = f64::from(usual) / (took_ms * MS) as f64;
        assert!((0.88..1.12).contains(&off), "{took_ms} ms: {usual} us");
    }
}
