use super::*;
use fleet_config::Scheme;
use fleet_rules::endpoints::{cost::SLOW_START, ejection::EjectionReason};

const SECOND: Duration = Duration::from_secs(1);

fn endpoint(host: &str) -> Endpoint {
    Endpoint {
        scheme: Scheme::Http,
        host: host.to_owned(),
        port: 80,
    }
}

fn configure(known: &Addresses, hosts: &[&str], ejection: Ejection) {
    let endpoints: Vec<_> = hosts.iter().copied().map(endpoint).collect();
    known.configure(&endpoints, ejection, false);
}

fn known(hosts: &[&str]) -> Addresses {
    let known = Addresses::default();
    configure(&known, hosts, Ejection::default());
    known
}

/// Creates addresses whose ejection settings differ from the defaults, as if set in a fleet file.
fn known_by_file(hosts: &[&str]) -> Addresses {
    let known = Addresses::default();
    let ejection = Ejection {
        base_ejection_time: 20 * SECOND,
        ..Ejection::default()
    };
    configure(&known, hosts, ejection);
    known
}

/// Returns, for each address, whether it is waiting for a health check and whether it is in slow
/// start.
fn newness(known: &Addresses, now: Instant) -> Vec<(bool, bool)> {
    let is_starting = |t: &TargetAddress| !t.slow_start_left(known.since_start(now)).is_zero();
    let newness = |t: &Arc<TargetAddress>| (t.is_unchecked(), is_starting(t));
    known.targets().iter().map(newness).collect()
}

fn ejected(known: &Addresses, now: Instant) -> Vec<usize> {
    let targets = known.targets();
    let all = targets.iter().enumerate();
    let out = all.filter(|(_, target)| known.ejected_for(target, now).is_some());
    out.map(|(at, _)| at).collect()
}

fn fail(known: &Addresses, at: usize, times: usize, now: Instant) {
    let target = &known.targets()[at];
    for _ in 0..times {
        if known.failed(target, now) {
            known.eject(target, (EjectionReason::FailuresInARow, false), now);
        }
    }
}

#[test]
fn a_core_may_have_more_than_its_part_of_connections_but_not_all() {
    const ALL: u32 = 128;
    let targets = known(&["10.0.0.1"]).targets();
    let fill = |own: &mut Vec<TargetConnection>| {
        while let Some(slot) = targets[0].count(own.len() as u32, ALL / 2, ALL) {
            own.push(slot);
        }
        own.len()
    };
    let mut first = Vec::new();
    let mut second = Vec::new();
    let mut third = Vec::new();
    assert_eq!(fill(&mut first), 126);
    assert_eq!(fill(&mut second), 2);
    assert_eq!(fill(&mut third), 1, "no core is without");
    first.clear();
    assert_eq!(fill(&mut third), 124);
}

#[test]
fn five_failures_in_a_row_eject_and_time_brings_back() {
    let known = known(&["10.0.0.1", "10.0.0.2"]);
    let now = Instant::now();
    fail(&known, 0, 4, now);
    known.succeeded(&known.targets()[0]);
    fail(&known, 0, 4, now);
    assert_eq!(ejected(&known, now), [0; 0]);
    let before = known.changes();
    fail(&known, 0, 1, now);
    assert_eq!(ejected(&known, now), [0]);
    assert_ne!(known.changes(), before);
    assert_eq!(ejected(&known, now + 31 * SECOND), [0; 0]);
}

#[test]
fn one_that_is_back_goes_again_at_its_first_failure_and_for_longer() {
    let known = known(&["10.0.0.1", "10.0.0.2"]);
    let now = Instant::now();
    fail(&known, 0, 9, now);
    let back = now + 31 * SECOND;
    fail(&known, 0, 1, back);
    assert_eq!(ejected(&known, back + 59 * SECOND), [0]);
    assert_eq!(ejected(&known, back + 61 * SECOND), [0; 0]);
    // One success ends the probation, so four more failures do not eject the address.
    known.succeeded(&known.targets()[0]);
    fail(&known, 0, 4, back + 61 * SECOND);
    assert_eq!(ejected(&known, back + 61 * SECOND), [0; 0]);
}

#[test]
fn a_health_check_that_passes_ends_an_ejection_unless_requests_say_otherwise() {
    let known = known(&["10.0.0.1", "10.0.0.2"]);
    let now = Instant::now();
    fail(&known, 0, 5, now);
    known.passed("http://10.0.0.1:80", now + SECOND);
    assert_eq!(ejected(&known, now + SECOND), [0; 0]);
    // The address passes health checks but fails requests, so it stays ejected for the full time.
    fail(&known, 0, 1, now + 2 * SECOND);
    known.passed("http://10.0.0.1:80", now + 3 * SECOND);
    assert_eq!(ejected(&known, now + 3 * SECOND), [0]);
    // After a successful request, a passing health check can end an ejection again.
    let later = now + 300 * SECOND;
    known.succeeded(&known.targets()[0]);
    fail(&known, 0, 5, later);
    known.passed("http://10.0.0.1:80", later + SECOND);
    assert_eq!(ejected(&known, later + SECOND), [0; 0]);
}

#[test]
fn a_check_of_a_name_says_nothing_about_one_of_its_addresses() {
    let known = known(&["name"]);
    let addresses = [1, 2].map(|n| SocketAddr::from(([10, 0, 0, n], 80)));
    let now = Instant::now();
    known.resolved(&endpoint("name"), addresses.to_vec(), now);
    fail(&known, 0, 5, now);
    known.passed("http://name:80", now + SECOND);
    assert_eq!(ejected(&known, now + SECOND), [0]);
}

#[test]
fn the_first_ejected_address_gives_its_place_to_one_that_fails_now() {
    let known = known(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
    let now = Instant::now();
    fail(&known, 0, 5, now);
    fail(&known, 1, 5, now + SECOND / 2);
    assert_eq!(
        ejected(&known, now + SECOND / 2),
        [0],
        "it was just found dead"
    );
    fail(&known, 1, 1, now + 6 * SECOND);
    assert_eq!(ejected(&known, now + 6 * SECOND), [1]);
}

#[test]
fn a_refused_connection_is_reported_to_health_checks_once_and_an_ejection_always() {
    let known = known(&["10.0.0.1", "10.0.0.2"]);
    let now = Instant::now();
    known.refused(&known.targets()[1]);
    assert_eq!(known.take_refused(), ["http://10.0.0.2:80"]);
    assert_eq!(known.take_refused(), [""; 0]);
    fail(&known, 0, 5, now);
    for _ in 0..2 {
        assert_eq!(known.ejected(now), ["http://10.0.0.1:80"]);
    }
}

#[test]
fn failures_in_a_row_beside_a_sibling_that_fails_too_eject_only_if_a_file_says_so() {
    let hosts = ["10.0.0.1", "10.0.0.2"];
    let by_default = known(&hosts);
    let by_file = known_by_file(&hosts);
    let now = Instant::now();
    for known in [&by_default, &by_file] {
        fail(known, 1, 1, now);
        fail(known, 0, 9, now);
    }
    assert_eq!(ejected(&by_default, now), [0; 0]);
    assert_eq!(ejected(&by_file, now), [0]);
    let later = now + 31 * SECOND;
    fail(&by_default, 0, 1, later);
    assert_eq!(ejected(&by_default, later), [0], "now it fails alone");
}

#[test]
fn an_endpoint_that_served_between_its_errors_is_brought_back_only_by_checks_that_failed() {
    for (served_some, stays_out) in [(true, vec![0]), (false, vec![])] {
        let known = known(&["10.0.0.1", "10.0.0.2"]);
        let now = Instant::now();
        let why = (EjectionReason::FailsMoreOften, served_some);
        known.eject(&known.targets()[0], why, now);
        known.passed("http://10.0.0.1:80", now + SECOND);
        assert_eq!(ejected(&known, now + SECOND), stays_out);
        known.check_failed("http://10.0.0.1:80");
        known.passed("http://10.0.0.1:80", now + SECOND);
        assert_eq!(ejected(&known, now + SECOND), [0; 0]);
    }
}

#[test]
fn only_an_endpoint_that_joins_others_waits_for_a_check_and_then_starts_slowly() {
    let known = Addresses::default();
    let now = Instant::now();
    known.set_health_check(true);
    let old = (false, false);
    configure(&known, &["10.0.0.1"], Ejection::default());
    assert_eq!(newness(&known, now), [old]);
    configure(&known, &["10.0.0.1", "10.0.0.2"], Ejection::default());
    assert_eq!(known.unchecked(), ["http://10.0.0.2:80"]);
    let passed = now + 2 * SLOW_START;
    known.passed("http://10.0.0.2:80", passed);
    assert_eq!(newness(&known, passed), [old, (false, true)]);
    assert_eq!(newness(&known, passed + SLOW_START), [old, old]);
    configure(&known, &["10.0.0.3", "10.0.0.4"], Ejection::default());
    assert_eq!(newness(&known, now), [old, old], "all are new");
    configure(&known, &["10.0.0.3", "10.0.0.5"], Ejection::default());
    known.set_health_check(false);
    assert_eq!(newness(&known, now), [old, (false, true)]);
}

#[test]
fn the_first_addresses_of_a_name_are_as_new_as_it_and_each_waits_for_its_own_check() {
    let known = known(&["old"]);
    let now = Instant::now();
    known.set_health_check(true);
    let resolve = |name: &str, numbers: &[u8]| {
        let address = |n: &u8| SocketAddr::from(([10, 0, 0, *n], 80));
        known.resolved(&endpoint(name), numbers.iter().map(address).collect(), now);
    };
    resolve("old", &[1]);
    resolve("old", &[1, 2]);
    configure(&known, &["old", "new"], Ejection::default());
    resolve("new", &[3, 4]);
    let old = (false, false);
    let starting = (false, true);
    let waiting = (true, true);
    assert_eq!(newness(&known, now), [old, waiting, waiting, waiting]);
    known.passed("http://new:80", now);
    known.address_passed(&known.targets()[2], now);
    assert_eq!(newness(&known, now), [old, waiting, starting, waiting]);
}

#[test]
fn in_a_rolling_restart_each_endpoint_is_ejected_as_soon_as_the_first() {
    let known = known(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
    let start = Instant::now();
    for at in 0..3 {
        let now = start + 3 * SECOND * at as u32;
        fail(&known, at, 5, now);
        assert_eq!(ejected(&known, now), [at]);
    }
}

#[test]
fn at_most_half_are_ejected() {
    let known = known_by_file(&["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"]);
    let now = Instant::now();
    for at in 0..4 {
        fail(&known, at, 9, now);
    }
    assert_eq!(ejected(&known, now), [0, 1]);
}

#[test]
fn a_name_s_addresses_are_endpoints_and_those_that_stay_are_remembered() {
    let known = known(&["10.0.0.9", "name"]);
    let name = endpoint("name");
    let address = |n: u8| SocketAddr::from(([10, 0, 0, n], 80));
    let addresses = || -> Vec<_> { known.targets().iter().map(|t| t.address).collect() };
    assert_eq!(addresses(), [Some(address(9)), None]);
    let now = Instant::now();
    known.resolved(&name, vec![address(2), address(1), address(2)], now);
    assert_eq!(addresses(), [9, 1, 2].map(|n| Some(address(n))));
    fail(&known, 1, 5, now);
    let changes = known.changes();
    known.resolved(&name, vec![address(1), address(2)], now);
    known.resolved(&name, Vec::new(), now);
    known.resolved(&endpoint("other"), vec![address(7)], now);
    assert_eq!(addresses(), [9, 1, 2].map(|n| Some(address(n))));
    assert!(known.changes() <= changes + 1);
    known.resolved(&name, vec![address(3), address(1)], now);
    assert_eq!(addresses(), [9, 1, 3].map(|n| Some(address(n))));
    assert_eq!(ejected(&known, now), [1]);
    known.configure(std::slice::from_ref(&name), Ejection::default(), false);
    assert_eq!(addresses(), [1, 3].map(|n| Some(address(n))));
    known.configure(&[name], Ejection::default(), true);
    assert_eq!(addresses(), [None], "nothing is known any more");
}

#[test]
fn an_address_that_an_answer_leaves_out_is_remembered_for_minutes() {
    let known = known(&["name"]);
    let name = endpoint("name");
    let address = |n: u8| SocketAddr::from(([10, 0, 0, n], 80));
    let now = Instant::now();
    let resolve = |numbers: &[u8], later: Duration| {
        let addresses = numbers.iter().map(|n| address(*n)).collect();
        known.resolved(&name, addresses, now + later);
    };
    resolve(&[1, 2], Duration::ZERO);
    fail(&known, 0, 5, now);
    let first = known.targets()[0].clone();
    resolve(&[2, 3], SECOND);
    assert!(first.may_return());
    assert_eq!(ejected(&known, now), [0; 0], "it is not used");
    resolve(&[1, 4], 2 * SECOND);
    assert!(Arc::ptr_eq(&known.targets()[0], &first) && !first.may_return());
    assert_eq!(ejected(&known, now), [0]);
    resolve(&[2], 3 * SECOND);
    resolve(&[3], 4 * SECOND + REMEMBERED);
    resolve(&[1], 5 * SECOND + REMEMBERED);
    assert!(!Arc::ptr_eq(&known.targets()[0], &first));
    // Reconfiguring with `anew` also discards the state of remembered addresses.
    let first = known.targets()[0].clone();
    resolve(&[2], 6 * SECOND + REMEMBERED);
    known.configure(std::slice::from_ref(&name), Ejection::default(), true);
    resolve(&[1], 7 * SECOND + REMEMBERED);
    assert!(!Arc::ptr_eq(&known.targets()[0], &first));
}

fn pods(count: u8) -> Vec<SocketAddr> {
    (1..=count)
        .map(|nth| ([10, 0, 0, nth], 80).into())
        .collect()
}

#[test]
fn all_of_a_hundred_addresses_are_used_until_their_name_is_gone() {
    let known = known(&["pods"]);
    known.resolved(&endpoint("pods"), pods(100), Instant::now());
    assert_eq!(known.targets().len(), 100);
    known.forget(&endpoint("pods"));
    assert_eq!(
        Vec::from_iter(known.targets().iter().map(|t| t.address)),
        [None]
    );
    known.resolved(&endpoint("pods"), pods(2), Instant::now());
    assert_eq!(known.targets().len(), 2);
}

#[test]
fn a_connection_falls_back_to_the_next_healthy_addresses() {
    let known = known(&["pods"]);
    let pods = pods(6);
    known.resolved(&endpoint("pods"), pods.clone(), Instant::now());
    known.set_failing(&known.targets()[4], true);
    let tried = known.candidates(&known.targets()[3]);
    assert_eq!(
        Vec::from_iter(tried.iter().filter_map(|t| t.address)),
        [3, 5, 0, 1].map(|at| pods[at])
    );
}
