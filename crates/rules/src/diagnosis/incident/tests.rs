//! Tests the rules with random traffic that agents report late and in batches.

use std::{f64::consts::TAU, mem, ops::Range};

use fastrand::Rng;

use super::*;

/// The agents of a fleet, and the seconds between two reports of each.
const FLEETS: [(usize, u64); 3] = [(1, 5), (6, 5), (40, 60)];

/// The second at which a fault or a scanner begins.
const ONSET: u64 = 1200;

fn at(second: u64) -> Timestamp {
    Timestamp::from_millis(1000 * (100_000 + second))
}

fn poisson(rng: &mut Rng, mean: f64) -> u64 {
    let (mut count, mut left) = (0, mean);
    loop {
        left += (1.0 - rng.f64()).ln();
        if left < 0.0 {
            return count;
        }
        count += 1;
    }
}

/// The rate of each status code in one second.
type Rates = Vec<(u16, f64)>;

fn healthy(rate: f64) -> Rates {
    vec![(200, 0.975 * rate), (404, 0.02 * rate), (500, 0.005 * rate)]
}

fn replaced(rate: f64, status: u16, share: f64) -> Rates {
    [healthy(rate * (1.0 - share)), vec![(status, rate * share)]].concat()
}

struct Fleet {
    rng: Rng,
    interval: u64,
    /// Each agent's unreported responses, and its place in the interval.
    agents: Vec<(Responses, u64)>,
    mix: StatusMix,
}

impl Fleet {
    fn new(seed: u64, (agents, interval): (usize, u64)) -> Self {
        let mut rng = Rng::with_seed(seed);
        let agents = (0..agents).map(|_| (Responses::default(), rng.u64(..interval)));
        Self {
            agents: agents.collect(),
            rng,
            interval,
            mix: StatusMix::default(),
        }
    }

    /// Returns the seconds in which a change was reported. All 410s go to one agent, as those of a
    /// scanner would.
    fn run(&mut self, seconds: Range<u64>, mut rates: impl FnMut(u64) -> Rates) -> Vec<u64> {
        let changed = seconds.filter(|second| {
            for (status, rate) in rates(*second) {
                for _ in 0..poisson(&mut self.rng, rate) {
                    let agent = self.rng.usize(..self.agents.len()) * usize::from(status != 410);
                    *self.agents[agent].0.statuses.entry(status).or_default() += 1;
                }
            }
            let mut news = Responses::default();
            for (unreported, place) in &mut self.agents {
                if second % self.interval == *place {
                    news.merge(&mem::take(unreported));
                }
            }
            if !news.statuses.is_empty() {
                self.mix.add(&news, at(*second));
            }
            self.mix.expire(at(*second));
            self.mix.changes().next().is_some()
        });
        changed.collect()
    }
}

#[test]
fn a_status_that_replaces_the_usual_responses_is_found_and_ends_with_the_fault() {
    let redirects = vec![(302, 10.0), (404, 0.2)];
    let lookups = vec![(200, 6.0), (404, 6.0)];
    for (name, before, after, status, within) in [
        ("404", healthy(6.0), replaced(6.0, 404, 1.0), 404, 30),
        ("401", healthy(50.0), vec![(401, 5.0)], 401, 30),
        ("loop", healthy(6.0), vec![(301, 60.0)], 301, 30),
        ("half", healthy(30.0), replaced(30.0, 403, 0.5), 403, 45),
        ("rare", healthy(0.5), replaced(0.5, 404, 1.0), 404, 200),
        ("redirector", redirects, vec![(404, 10.0)], 404, 30),
        ("many 404s", lookups, vec![(404, 12.0)], 404, 60),
    ] {
        for seed in 0..10 {
            let mut fleet = Fleet::new(seed, FLEETS[1]);
            assert_eq!(fleet.run(0..ONSET, |_| before.clone()), [0; 0]);
            let changed = fleet.run(ONSET..1800, |_| after.clone());
            let found = changed.first().map(|first| first - ONSET);
            let case = format!("{name}, seed {seed}: found after {found:?} s");
            assert!(found.is_some_and(|after| after <= within), "{case}");
            assert_eq!(changed.len() as u64, 1800 - changed[0], "{case}");
            let statuses = Vec::from_iter(fleet.mix.changes().map(|one| one.status));
            assert_eq!(statuses, [status], "{case}");
            let lingers = fleet.run(1800..2400, |_| before.clone()).len() as u64;
            assert!(lingers <= within, "{case}, and lingered for {lingers} s");
        }
    }
}

#[test]
fn a_change_is_found_in_any_fleet_even_if_it_spreads_over_minutes() {
    for (seed, fleet) in (0..15).zip(FLEETS.into_iter().cycle()) {
        let rates = |second: u64| {
            let share = second.saturating_sub(ONSET) as f64 / 180.0;
            replaced(20.0, 404, share.min(1.0))
        };
        let changed = Fleet::new(seed, fleet).run(0..ONSET + 300, rates);
        let first = changed.first().copied().unwrap_or_default();
        assert!(first > ONSET, "seed {seed}, {fleet:?}: {first}");
    }
}

#[test]
fn a_lasting_change_is_reported_for_an_hour_even_across_a_restart() {
    let mut fleet = Fleet::new(1, FLEETS[1]);
    let broken = |_| replaced(6.0, 401, 0.8);
    fleet.run(0..100, |_| healthy(6.0));
    fleet.run(100..200, broken);
    let change = fleet.mix.changes().next().expect("a change");
    fleet.mix = StatusMix::default();
    fleet.mix.resume(change, at(200));
    let changed = fleet.run(200..6000, broken);
    assert!((3490..3520).contains(&changed.len()), "{}", changed.len());
    assert_eq!(changed.last(), Some(&(199 + changed.len() as u64)));
}

#[test]
fn scanners_steady_errors_and_a_handful_of_requests_are_no_change() {
    let scanner = |second: u64, rate: f64| (410, rate * f64::from(second % 600 >= 400));
    let mut alarms = Vec::new();
    for seed in 0..12 {
        let mut rng = Rng::with_seed(seed);
        let noise = Vec::from_iter((0..400).map(|_| 0.8 + 0.4 * rng.f64()));
        let daily = |second: u64| 1.0 + 0.8 * (TAU * (second + 7200 * seed) as f64 / 86400.0).sin();
        let real = |second: u64| daily(second) * noise[second as usize / 10];
        let burst = |second: u64| 20.0 * f64::from(second % 170 < 20);
        let cases: [(&str, &dyn Fn(u64) -> Rates); 8] = [
            ("many 404s", &|s| replaced(10.0 * real(s), 404, 0.6)),
            ("handful", &|s| replaced(0.3, 404, f64::from(s % 600 > 570))),
            ("blip", &|s| replaced(20.0, 404, f64::from(s % 600 > 597))),
            ("scanner", &|s| {
                vec![(200, 20.0 * real(s)), scanner(s, 30.0)]
            }),
            ("scanner, rare", &|s| vec![(200, 0.3), scanner(s, 20.0)]),
            ("scanner, bursts", &|s| {
                vec![(200, burst(s)), scanner(s, 9.0)]
            }),
            ("clients leave", &|s| {
                vec![(200, 20.0 * f64::from(s < ONSET)), (410, 5.0)]
            }),
            ("caches fill", &|s| replaced(9.0, 304, f64::from(s > ONSET))),
        ];
        for (name, rates) in cases {
            let fleet = FLEETS[seed as usize % FLEETS.len()];
            let changed = Fleet::new(seed, fleet).run(0..3600, rates);
            let first = changed.first();
            alarms.extend(first.map(|at| format!("{name}, seed {seed}, {fleet:?}, at {at} s")));
        }
    }
    assert_eq!(alarms, [""; 0]);
}

/// Returns the seconds in which each of two routes counted as failing.
fn failing(seed: u64, rates: impl Fn(u64) -> [(f64, f64); 2]) -> [Vec<u64>; 2] {
    let mut rng = Rng::with_seed(seed);
    let mut routes = [RouteFailures::default(); 2];
    let mut found = [Vec::new(), Vec::new()];
    for second in 0..900 {
        for (route, (rate, share)) in routes.iter_mut().zip(rates(second)) {
            let mut news = Responses {
                failures: poisson(&mut rng, rate * share),
                ..Responses::default()
            };
            let served = poisson(&mut rng, rate * (1.0 - share));
            news.statuses = [(200, served), (500, news.failures)].into();
            route.add(&news, at(second));
        }
        for (route, _) in RouteFailures::failing(routes.into_iter().enumerate(), at(second)) {
            found[route].push(second);
        }
    }
    found
}

#[test]
fn a_route_is_named_only_while_it_fails_much_more_than_the_others() {
    for seed in 0..20 {
        let fault = |second| f64::from((300..600).contains(&second));
        let [busy, rare] = failing(seed, |second| [(30.0, 0.01), (0.5, fault(second))]);
        let is_timely = |second: &u64| (300..665).contains(second);
        assert!(busy.is_empty() && rare.iter().all(is_timely), "seed {seed}");
        assert!(rare.len() > 260, "seed {seed}: {}", rare.len());
        for share in [0.01, 0.1, 0.5, 1.0] {
            let found = failing(seed, |_| [(30.0, share), (0.5, share)]);
            assert!(found.iter().all(Vec::is_empty), "seed {seed}, {share}");
        }
    }
}

#[test]
fn a_few_rejections_do_not_matter() {
    assert!(!rejections_matter(0.1, 0.1) && !rejections_matter(0.5, 1000.0));
    assert!(rejections_matter(0.3, 100.0));
}
