//! Tests the pages of `rampctl top` that the Tab key opens.

use super::*;

fn after(fleet: &Fleet, keys: &str) -> String {
    let mut screen = Screen::default();
    picture(fleet, &mut screen, (80, 9), eye());
    press(&mut screen, fleet, keys);
    picture(fleet, &mut screen, (80, 9), eye())
}

/// Returns a fleet of 1000 agents, of which one is out of sync and one is lost, plus one rejected
/// agent.
fn large_fleet() -> Fleet {
    let mut fleet = fleet();
    let agent = |n| Agent {
        name: format!("gw-{n:03}"),
        pop: "fra1".into(),
        version: "0.1.0".into(),
        in_sync: n != 998,
        lost: n == 999,
        ..Agent::default()
    };
    fleet.agents.agents = (0..1000).map(agent).collect();
    fleet.agents.refused = vec![RefusedAgent {
        name: "new".into(),
        address: "192.0.2.7".into(),
        attempts: 3,
        reason: "its token expired".into(),
        ..RefusedAgent::default()
    }];
    fleet
}

#[test]
fn tab_goes_round_with_the_service_of_the_chosen_backend() {
    let round = |fleet: &Fleet, code| {
        let mut screen = Screen::default();
        press(&mut screen, fleet, "G");
        let next = || {
            screen.press(KeyEvent::new(code, KeyModifiers::NONE), fleet);
            screen.topic().map(|topic| topic.title().to_owned())
        };
        std::iter::from_fn(next).take(9).collect::<Vec<_>>()
    };
    let mut all = [
        "auth",
        "Endpoints",
        "Routes",
        "Agents",
        "Events",
        "Manual actions",
    ];
    assert_eq!(round(&fleet(), KeyCode::Tab), all);
    assert_eq!(round(&Fleet::default(), KeyCode::Tab), all[1..]);
    all.reverse();
    assert_eq!(round(&fleet(), KeyCode::BackTab), all);
}

#[test]
fn refused_lost_and_out_of_sync_agents_come_first() {
    insta::assert_snapshot!(after(&large_fleet(), "\t\t\t\t"), @r"
     Fleet  payments  Endpoints  Routes [Agents] Events  Manual actions       ✓ live
    REJECTED  ADDRESS    LAST  ATTEMPTS  REASON
    new       192.0.2.7  -     3         its token expired

    AGENT   POP   SYNC  LAST SEEN  CONFIG  VERSION  HOST  NOTE
    gw-999  fra1  LOST  -          0       0.1.0    -
    gw-998  fra1  no    -          0       0.1.0    -
    gw-000  fra1  yes   -          0       0.1.0    -
    498 lines below  ↑↓ scroll  Tab next page  / find  Esc back
    ");
}

#[test]
fn a_search_finds_agents_beyond_the_page() {
    let fleet = large_fleet();
    assert!(after(&fleet, "\t\t\t\tG").contains("500 more agents: press / to search."));
    let found = after(&fleet, "\t\t\t\tG/FRA1 777\n");
    assert!(
        found.contains("gw-777") && !found.contains("gw-999"),
        "{found}"
    );
    assert!(after(&fleet, "\t\t\t\t/777\n\x1b").contains("gw-999"));
}

#[test]
fn only_searches_of_endpoints_and_routes_go_to_the_control_plane() {
    let query = |keys| {
        let mut screen = Screen::default();
        press(&mut screen, &fleet(), keys);
        let (topic, search) = screen.query().expect("an open page");
        format!("{} {search}", topic.title())
    };
    assert_eq!(query("\t\t/ejected"), "Endpoints ejected");
    assert_eq!(query("\t\t\t/POST 404\n"), "Routes POST 404");
    assert_eq!(query("\t\t\t\t/fra1"), "Agents ");
}

#[test]
fn a_search_in_events_hides_no_backend() {
    let found = after(&fleet(), "\t\t\t\t\t/suspect\n");
    assert!(
        found.contains("only iad1-c") && !found.contains("11 of 11"),
        "{found}"
    );
    assert_eq!(
        after(&fleet(), "\t\t\t\t\t/suspect\nq"),
        after(&fleet(), "")
    );
}

#[test]
fn changes_by_hand_say_who_why_and_until_when() {
    let shown = after(&fleet(), "\t\t\t\t\t\t");
    let row = "search/eu-west  FORCED_CLOSED  ana  in 9m    drill";
    assert!(shown.contains(row), "{shown}");
}
