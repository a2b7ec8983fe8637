//! Tests the load-balancing rules, with one balancer in front of scripted endpoints.

use std::time::Duration;

use super::{
    Ending::{self, Abandoned, ClientError, Failed, Refused, Served},
    choice::cheaper_of_two,
    cost::{Cost, Misses, SLOW_START},
    peak_ewma::PeakEwma,
};

const MS: Duration = Duration::from_millis(1);
const GOOD: Ending = Served(Duration::from_millis(10));

#[derive(Clone, Copy, Default)]
struct Endpoint {
    latency: PeakEwma,
    misses: Misses,
    in_flight: u32,
    /// The endpoint's remaining slow-start time, which stays constant during the test.
    starting: Duration,
    requests: usize,
}

/// Sends a request every millisecond. `ends` decides each outcome from the endpoint's index, the
/// request's number and a random number in [0, 1). Errors are immediate, and clients give up after
/// 10 ms.
fn run(
    mut endpoints: Vec<Endpoint>,
    requests: u32,
    ends: impl Fn(usize, u32, f64) -> Ending,
) -> Vec<Endpoint> {
    let indexes = Vec::from_iter(0..endpoints.len());
    let mut running: Vec<(Duration, usize, Ending)> = Vec::new();
    let mut dice = 0x9e37_79b9_7f4a_7c15_u64;
    let mut roll = || {
        dice ^= dice << 13;
        dice ^= dice >> 7;
        dice ^= dice << 17;
        dice
    };
    for step in 0..requests {
        let now = step * MS;
        for (_, at, ending) in running.extract_if(.., |(end, ..)| *end <= now) {
            let endpoint = &mut endpoints[at];
            endpoint.in_flight -= 1;
            endpoint.misses = endpoint.misses.with(ending);
            if let Served(waited) = ending {
                endpoint.latency = endpoint.latency.with(waited, now);
            }
        }
        let cost = |at: &usize| {
            let e = &endpoints[*at];
            Cost::new(e.latency, e.misses, e.in_flight).starting(e.starting)
        };
        let at = *cheaper_of_two(&indexes, cost, roll()).expect("an endpoint");
        let ending = ends(at, step, (roll() >> 11) as f64 / (1_u64 << 53) as f64);
        let takes = match ending {
            Served(waited) => waited,
            Abandoned => 10 * MS,
            _ => Duration::ZERO,
        };
        endpoints[at].requests += 1;
        endpoints[at].in_flight += 1;
        running.push((now + takes, at, ending));
    }
    endpoints
}

fn equals(count: usize) -> Vec<Endpoint> {
    vec![Endpoint::default(); count]
}

fn requests(endpoints: &[Endpoint]) -> Vec<usize> {
    endpoints.iter().map(|e| e.requests).collect()
}

#[test]
fn equals_get_the_same() {
    let got = requests(&run(equals(4), 1000, |_, _, _| GOOD));
    assert!(got.iter().all(|n| (200..300).contains(n)), "{got:?}");
}

#[test]
fn a_slow_endpoint_gets_clearly_fewer_requests() {
    let takes = [10, 10, 100];
    let got = requests(&run(equals(3), 1000, |at, _, _| Served(takes[at] * MS)));
    assert!((1..70).contains(&got[2]), "{got:?}");
}

#[test]
fn an_endpoint_without_good_answers_gets_few_requests_however_quick_it_is() {
    for ending in [Failed, Refused, ClientError, Abandoned] {
        let ends = |at, _, _| if at == 0 { ending } else { GOOD };
        let got = requests(&run(equals(3), 3000, ends));
        assert!((30..180).contains(&got[0]), "{ending:?}: {got:?}");
    }
}

#[test]
fn quick_errors_get_no_more_than_an_even_share_also_among_errors_that_all_have() {
    for (own, shared) in [(0.33, 0.0), (1.0, 0.3), (1.0, 0.75)] {
        let ends = |at, _, luck| {
            let rate = if at == 0 { own } else { shared };
            if luck < rate { Refused } else { GOOD }
        };
        let got = requests(&run(equals(3), 9000, ends));
        assert!(got[0] < 3150, "{own} beside {shared}: {got:?}");
    }
}

#[test]
fn errors_that_all_share_move_no_load() {
    for count in [2, 5] {
        for share in [0.01, 0.15, 0.3, 0.6, 0.9] {
            let ends = |_, _, luck| if luck < share { Refused } else { GOOD };
            let endpoints = run(equals(count), 200_000, ends);
            let got = requests(&endpoints);
            assert!(got.iter().all(|n| n * count > 180_000), "{share}: {got:?}");
        }
    }
}

#[test]
fn a_new_endpoint_gets_more_as_its_slow_start_goes_on_though_it_is_slow() {
    let got = |left, takes: [u32; 3]| {
        let mut endpoints = equals(3);
        endpoints[0].starting = left;
        run(endpoints, 3000, |at, _, _| Served(takes[at] * MS))[0].requests
    };
    assert!((30..180).contains(&got(SLOW_START, [10, 10, 10])));
    assert!((450..900).contains(&got(SLOW_START / 2, [10, 10, 10])));
    assert!(got(SLOW_START / 2, [10, 1, 1]) > 100, "it must get warm");
    let relief = got(SLOW_START, [10, 300, 300]);
    assert!(relief > 1000, "its siblings have a queue: {relief}");
}

#[test]
fn endpoints_that_are_all_new_get_the_same() {
    let mut endpoints = equals(3);
    endpoints.iter_mut().for_each(|e| e.starting = SLOW_START);
    let got = requests(&run(endpoints, 900, |_, _, _| GOOD));
    assert!(got.iter().all(|n| (250..350).contains(n)), "{got:?}");
}

#[test]
fn an_endpoint_whose_callers_left_is_avoided() {
    let after = |ending, times| {
        let misses = (0..times).fold(Misses::default(), |misses, _| misses.with(ending));
        Cost::new(PeakEwma::default(), misses, 0)
    };

    assert!(!after(Abandoned, 40).wins(after(GOOD, 2), 0.9));
}

#[test]
fn a_needed_endpoint_keeps_an_equal_share_beside_a_sibling_with_a_queue() {
    let failed = |times| {
        let misses = (0..times).fold(Misses::default(), |misses, _| misses.with(Failed));
        Cost::new(PeakEwma::default(), misses, 0)
    };
    let sibling = |in_flight| Cost::new(PeakEwma::default(), Misses::default(), in_flight);
    let needed = failed(4).needed(true);
    assert!(needed.wins(sibling(9), 0.49) && !needed.wins(sibling(9), 0.51));
    assert!(!needed.wins(sibling(2), 0.1));
    assert!(!failed(4).wins(sibling(9), 0.1));
    assert!(!failed(16).needed(true).wins(sibling(9), 0.1));
}
