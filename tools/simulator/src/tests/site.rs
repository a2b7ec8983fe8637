//! Tests the models of a site with many paths, partial faults and deployments, and that simulated
//! agents probe their regions.

use std::collections::BTreeSet;

use super::*;
use crate::scenario::calls::Call;

#[test]
fn a_partial_fault_fails_its_share_of_the_requests_behind_the_plain_proxy() {
    for (fault, failing) in [
        ("on=pod", 16.7),
        ("on=pod share=0.3", 5.0),
        ("on=pod how=hang", 16.7),
        ("on=pod how=slow", 0.0),
        ("on=pod how=slow deadline=2", 16.7),
        ("on=zone how=stall", 33.3),
        ("on=region urls=1", 23.4),
        ("on=region writes=1", 30.0),
    ] {
        let score = score(Plain, &format!("site warm=1 end=41 {fault}"));
        assert_near(100.0 - score.good, failing, 2.5);
    }
}

#[test]
fn fleets_of_any_size_get_the_same_requests_to_thousands_of_paths() {
    let requests = |fleet: &str| {
        let stage = stage(&format!("site paths=3000 names=0.3 {fleet}"));
        let request = |call: &Call| (call.at, call.work, call.user, call.path());
        Vec::from_iter(stage.calls.iter().map(request))
    };
    let small = requests("agents=4 cores=1");
    assert!(small == requests("agents=100 cores=16"));
    let paths = BTreeSet::from_iter(small.into_iter().map(|(.., path)| path));
    assert!(paths.len() > 2000, "{}", paths.len());
    assert!(!paths.iter().any(|path| path.contains(char::is_numeric)));
}

#[test]
fn a_deployment_removes_a_quarter_of_the_endpoints_at_a_time() {
    let stage = stage("day endpoints=8 regions=1");
    let listed = [29.0, 31.0, 36.0, 46.0, 91.0, 211.0].map(|now| {
        let file = stage
            .scenario
            .fleet_file(&stage.map, now, |_| "a".to_owned());
        file.matches("http://").count()
    });
    assert_eq!(listed, [8, 6, 8, 6, 8, 6]);
}

#[test]
fn the_command_prints_the_harm_in_each_fleet() {
    let text = output("sizes site share=0 warm=1 end=3 --fleets 1x1,2x4");
    let rows = text.lines().rev().take(2);
    let rows = Vec::from_iter(rows.map(|row| Vec::from_iter(row.split_whitespace())));
    assert_eq!([rows[1][0], rows[0][0]], ["1x1", "2x4"], "{text}");
    assert_eq!(rows[0][1..], rows[1][1..], "{text}");
    assert_eq!(rows[0][2..], ["0"; 4], "{text}");
}

#[test]
fn agents_that_lose_the_control_plane_find_out_whether_a_region_is_lost_too() {
    for (faults, is_lost) in [
        ("hole+away", true),
        ("away", false),
        ("hole+away both=1", false),
    ] {
        let stage = stage(&format!("{faults} regions=2 agents=2 rate=4 warm=8 end=25"));
        let log = Log::default();
        Rampmeter.simulate(&stage, Some(&log)).unwrap();
        let lines = log.lines();
        for words in ["; following contingency plans", "accepts no connections"] {
            let is_logged = lines.iter().any(|line| line.message.contains(words));
            assert_eq!(is_logged, is_lost, "{faults}: {words}");
        }
    }
}
