//! Tests the rendering of `rampctl top` at a fixed time, and its handling of key presses.

mod reports;

use rampmeter_api::v1::*;
use ratatui::{
    Terminal,
    backend::TestBackend,
    crossterm::event::{KeyCode, KeyEvent, KeyModifiers},
    layout::Size,
};

use super::{
    draw,
    fleet::{Fleet, News},
    form::{Change, Step},
    report::Topic,
    screen::{Screen, Wish},
};
use crate::view::{
    Eye,
    tests::{at, closed, east_down, eye, half_open, lasting, open, opened, subject, suspect},
};

fn well(name: &str) -> Backend {
    Backend {
        name: name.into(),
        state: BreakerState::Closed.into(),
        mode: Mode::Enforce.into(),
        admission: Some(1.0),
        state_time: at(-60_000),
        traffic: Some(Traffic {
            requests_per_second: 40.0,
            failure_rate: Some(0.0),
            latency_p99: lasting(8),
            ..Traffic::default()
        }),
        ..Backend::default()
    }
}

/// Returns a fleet with a backend in each condition, and six minutes of statistics.
fn fleet() -> Fleet {
    let mut fleet = Fleet::default();
    let service = Service {
        name: "payments".into(),
        traffic: Some(ServiceTraffic {
            succeeded_per_second: 190.0,
            refused_per_second: 10.0,
            ..ServiceTraffic::default()
        }),
        ..Service::default()
    };
    let behind = Agent {
        name: "iad1-c".into(),
        pop: "iad1".into(),
        ..Agent::default()
    };
    let mut tell = |ago: u64, news| {
        let ago = std::time::Duration::from_secs(ago);
        fleet.hear(news, eye().now - ago);
    };
    for ago in [360, 180, 0] {
        let mut broken = open();
        broken.last_change = "payments/us-east opened for the fleet: 11 of 11 refused".into();
        if ago > 0 {
            let traffic = broken.traffic.get_or_insert_default();
            traffic.requests_per_second = 200.0;
            traffic.failure_rate = Some(0.0);
        }
        let all = [broken, half_open(), closed(), well("auth/us-east")];
        tell(ago, News::Backends(all.into()));
    }
    tell(0, News::Services(vec![service]));
    tell(
        0,
        News::Fleet(
            Box::new(GetFleetResponse {
                agents: 20,
                agents_in_sync: 19,
                store: "memory".into(),
                store_available: true,
                problems: vec!["POP sin1 has no agent".into()],
                ..GetFleetResponse::default()
            }),
            ListAgentsResponse {
                agents: vec![behind],
                ..ListAgentsResponse::default()
            },
        ),
    );
    for event in [suspect(), opened(), suspect()] {
        tell(0, News::Event(event.into()));
    }
    fleet
}

fn press(screen: &mut Screen, fleet: &Fleet, keys: &str) -> Option<Wish> {
    let mut wish = None;
    for key in keys.chars() {
        let code = match key {
            '\n' => KeyCode::Enter,
            '\t' => KeyCode::Tab,
            '\x1b' => KeyCode::Esc,
            other => KeyCode::Char(other),
        };
        wish = screen.press(KeyEvent::new(code, KeyModifiers::NONE), fleet);
    }
    wish
}

fn picture(fleet: &Fleet, screen: &mut Screen, size: (u16, u16), eye: Eye) -> String {
    let mut terminal = Terminal::new(TestBackend::new(size.0, size.1)).expect("it is in memory");
    screen.size = Size::new(size.0, size.1);
    let drawn = terminal.draw(|frame| draw::picture(frame, fleet, screen, eye));
    drawn.expect("it is in memory");
    let text = terminal.backend().to_string();
    let lines = text.lines().map(|line| line.trim_matches('"').trim_end());
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn what_is_broken_comes_first_and_is_told() {
    let shown = picture(&fleet(), &mut Screen::default(), (80, 24), eye());
    insta::assert_snapshot!(shown, @r"
    ✗ payments/us-east is down (OPEN)                                         ✓ live
    200 requests/s   5% not served   19 of 20 agents in sync   store available
    ▲ POP sin1 has no agent
    ▲ agent iad1-c in POP iad1 is out of sync: `rampctl agents`
      BACKEND          STATE           ADMISSION REQ/S FAILING P99  REQ 15m ERR 15m
      payments/us-east ✗ OPEN          0%        1.1   100%    12ms     ██▁     ··█
      payments/us-west ◆ HALF_OPEN     0%        0     -       -        ···     ···
      search/eu-west   ■ FORCED_CLOSED 99.4%     512   0.1%    80ms     ███     ▁▁▁
      auth/us-east     ✓ CLOSED        100%      40    0%      8ms      ███     ···
    payments/us-east OPEN for 11s
    Cause   opened for the fleet: 11 of 11 refused
    Impact  clients of payments: 190/s served, 0/s failed, 10/s rejected
    Next    HALF_OPEN in 18s, then one trial request at a time

    Events (UTC)
    14:02:00 CLOSED → OPEN  11 of 11 requests refused since 14:01:59
    13:02:11 SUSPECT_VANTAGE  only iad1-c sees failures






    Tab pages  Enter explain  / find  o override  d drain  u undo  ? help  q quit
    ");
}

#[test]
fn a_region_outage_is_the_headline_and_is_not_repeated_as_a_problem() {
    let mut fleet = fleet();
    let mut ended = east_down();
    (ended.headline, ended.end_time) = ("over".into(), Some(Default::default()));
    fleet.hear(News::RegionOutages(vec![ended, east_down()]), eye().now);
    fleet.all.problems.insert(0, "us-east is down".to_owned());
    fleet.all.problem_subjects = vec![subject(ProblemKind::RegionOutage, "")];
    let shown = picture(&fleet, &mut Screen::default(), (80, 24), eye());
    let lines: Vec<_> = shown.lines().collect();
    let headline = "✗ us-east is down since 14:00 UTC ";
    assert!(lines[0].starts_with(headline), "{shown}");
    assert_eq!(lines[2], "▲ 2 services moved");
    assert_eq!(lines[3], "▲ POP sin1 has no agent");
}

#[test]
fn a_wide_terminal_shows_notes_and_more_events() {
    let shown = picture(&fleet(), &mut Screen::default(), (200, 40), eye());
    insta::assert_snapshot!(shown, @r"
    ✗ payments/us-east is down (OPEN)                                                                                                                                                                 ✓ live
    200 requests/s   5% not served   19 of 20 agents in sync   store available
    ▲ POP sin1 has no agent
    ▲ agent iad1-c in POP iad1 is out of sync: `rampctl agents`
      BACKEND          STATE           ADMISSION REQ/S FAILING P99  REQUESTS 15m                   FAILING 15m                    NOTE
      payments/us-east ✗ OPEN          0%        1.1   100%    12ms                  █     █     ▁                  ·     ·     █ trial in 18s
      payments/us-west ◆ HALF_OPEN     0%        0     -       -                     ·     ·     ·                  ·     ·     · trial at fra1-a; 2 trials succeeded
      search/eu-west   ■ FORCED_CLOSED 99.4%     512   0.1%    80ms                  █     █     █                  ▁     ▁     ▁ iad1 OPEN 0%; FORCED_CLOSED by ana, expires in 9m: drill �[2J
      auth/us-east     ✓ CLOSED        100%      40    0%      8ms                   █     █     █                  ·     ·     ·
    payments/us-east OPEN for 11s
    Cause   opened for the fleet: 11 of 11 refused
    Impact  clients of payments: 190/s served, 0/s failed, 10/s rejected
    Next    HALF_OPEN in 18s, then one trial request at a time

    Events (UTC)
    14:02:00 CLOSED → OPEN  11 of 11 requests refused since 14:01:59
    13:02:11 SUSPECT_VANTAGE  only iad1-c sees failures






















    Tab pages  Enter explain  / find  o override  d drain  u undo  ? help  q quit
    ");
}

#[test]
fn without_answers_the_last_picture_stays_and_says_since_when() {
    let mut fleet = fleet();
    let later = eye().now + std::time::Duration::from_secs(12);
    fleet.hear(News::Silent("Connection refused".into()), later);
    let shown = picture(
        &fleet,
        &mut Screen::default(),
        (80, 24),
        Eye {
            width: None,
            now: later,
            ..eye()
        },
    );
    let head: Vec<_> = shown.lines().take(7).collect();
    insta::assert_snapshot!(head.join("\n"), @r"
    ✗ payments/us-east is down (OPEN)                                      ▲ 12s old
    200 requests/s   5% not served   19 of 20 agents in sync   store available
    ▲ No control plane has responded since 14:02:11 UTC: Connection refused.
    Gateways keep applying the last decisions. Showing the last known state while
    reconnecting.
    ▲ POP sin1 has no agent
    ▲ agent iad1-c in POP iad1 is out of sync: `rampctl agents`
    ");
}

#[test]
fn an_explanation_is_scrolled_to_its_end_and_no_further() {
    let mut fleet = fleet();
    let mut screen = Screen::default();
    press(&mut screen, &fleet, "\n");
    let topic = Topic::Backend("payments/us-east".into());
    assert_eq!(screen.topic(), Some(&topic));
    let lines: Vec<_> = (1..=30).map(|n| format!("fact {n}")).collect();
    let news = News::Printed(topic, lines.join("\n"));
    fleet.hear(news, eye().now);
    picture(&fleet, &mut screen, (40, 8), eye());
    press(&mut screen, &fleet, "Gjjk");
    insta::assert_snapshot!(picture(&fleet, &mut screen, (40, 8), eye()), @r"
    payments/us-east  ✗ OPEN          ✓ live
    fact 24
    fact 25
    fact 26
    fact 27
    fact 28
    fact 29
    1 line below  ↑↓ scroll  o override  d d
    ");
    press(&mut screen, &fleet, "\x1b");
    assert_eq!(screen.topic(), None);
}

#[test]
fn a_filter_finds_names_and_states() {
    let fleet = fleet();
    let names = |filter| {
        let rows = fleet.rows(filter).into_iter();
        rows.map(|(one, _)| one.name.as_str()).collect::<Vec<_>>()
    };
    let all = [
        "payments/us-east",
        "payments/us-west",
        "search/eu-west",
        "auth/us-east",
    ];
    assert_eq!(names(""), all);
    assert_eq!(names("US-East"), ["payments/us-east", "auth/us-east"]);
    assert_eq!(names("half pay"), ["payments/us-west"]);
    let mut screen = Screen::default();
    press(&mut screen, &fleet, "/auth\n\n");
    assert_eq!(screen.topic().map(Topic::title), Some("auth/us-east"));
}

#[test]
fn an_override_is_asked_for_confirmed_and_made() {
    let fleet = fleet();
    let mut screen = Screen::default();
    assert!(press(&mut screen, &fleet, "jo\n\n\n").is_none());
    let form = screen.form.as_ref().expect("it is open");
    assert_eq!(
        (form.step, &*form.error),
        (
            Step::Asking,
            "enter a reason, which is recorded in the event log"
        )
    );
    press(&mut screen, &fleet, "\x1bo\nINC-42: slow disk\n\n");
    insta::assert_snapshot!(picture(&fleet, &mut screen, (80, 24), eye()), @r"
    ✗ payments/us-east is down (OPEN)                                         ✓ live
    200 requests/s   5% not served   19 of 20 agents in sync   store available
    ▲ POP sin1 has no agent
    ▲ agent iad1-c in POP iad1 is out of sync: `rampctl agents`
      BACKEND          STATE           ADMISSION REQ/S FAILING P99  REQ 15m ERR 15m
      payments/us-east ✗ OPEN          0%        1.1   100%    12ms     ██▁     ··█
      payments/us-west ◆ HALF_OPEN     0%        0     -       -        ···     ···
      ┌ Override payments/us-west ───────────────────────────────────────────────┐▁
      │ Gateways will send no requests to payments/us-west. Other regions take   │·
    pa│ over up to their capacity. Expires at 2026-11-23 14:17 UTC.              │
    Ca│                                                                          │
    Im│   What         FORCED_OPEN                                               │
    Ne│   Reason       INC-42: slow disk                                         │
      │   Duration     15m                                                       │
    Ev│                                                                          │
    14│ Press y to force payments/us-west open; any other key goes back          │
    13└──────────────────────────────────────────────────────────────────────────┘






    Tab pages  Enter explain  / find  o override  d drain  u undo  ? help  q quit
    ");
    let Some(Wish::Change(Change::Override(over))) = press(&mut screen, &fleet, "y") else {
        panic!("no override");
    };
    assert_eq!(over.name, "payments/us-west");
    assert_eq!(over.mode, Some(crate::cli::Mode::Open));
    assert_eq!(over.expires_in, Some(std::time::Duration::from_secs(900)));
    assert_eq!(over.why.reason, "INC-42: slow disk");
    assert!(!over.break_glass && !over.clear);
    // A successful change closes the form, so that further keys go to the main page.
    screen.answer(Ok("payments/us-west is FORCED_OPEN\n".into()));
    assert!(screen.form.is_none());
    assert_eq!(screen.said, "payments/us-west is FORCED_OPEN");
}

#[test]
fn the_last_region_is_drained_only_after_another_answer() {
    let fleet = fleet();
    let mut screen = Screen::default();
    let drain = |wish| match wish {
        Some(Wish::Change(Change::Drain(drain))) => drain,
        other => panic!("{other:?}"),
    };
    let first = drain(press(&mut screen, &fleet, "d\nCHG-7\n\ny"));
    assert_eq!(
        (first.region.as_str(), first.service.as_deref()),
        ("us-east", Some("payments"))
    );
    assert!(!first.break_glass);
    let refusal = || crate::Failure::NeedsBreakGlass {
        message: "with a hint".to_owned(),
        problem: "us-east is the last.".to_owned(),
    };
    screen.answer(Err(refusal()));
    let form = screen.form.as_ref().expect("it asks again");
    assert_eq!(form.error, "rejected: us-east is the last.");
    assert!(drain(press(&mut screen, &fleet, " \ny")).break_glass);
    // Choosing to keep the last region closes the form without making a change.
    screen.answer(Err(refusal()));
    press(&mut screen, &fleet, " \n");
    assert!(screen.form.is_none());
}

#[test]
fn only_what_is_in_force_is_undone() {
    let fleet = fleet();
    let mut screen = Screen::default();
    press(&mut screen, &fleet, "u");
    assert_eq!(
        screen.said,
        "payments/us-east has no override or drain to undo"
    );
    let wish = press(&mut screen, &fleet, "jjuover\ny");
    let Some(Wish::Change(Change::Override(over))) = wish else {
        panic!("{wish:?}");
    };
    assert!(over.clear && over.name == "search/eu-west" && over.mode.is_none());
}

#[test]
fn a_drain_of_all_services_ends_for_all() {
    let mut fleet = fleet();
    let mut drained = well("payments/us-east");
    drained.drain = Some(Drain::default());
    fleet.hear(News::Backends(vec![drained]), eye().now);
    let wish = press(&mut Screen::default(), &fleet, "u \nCHG-7 is done\ny");
    let Some(Wish::Change(Change::Undrain(undrain))) = wish else {
        panic!("{wish:?}");
    };
    assert_eq!(
        (undrain.region.as_str(), undrain.service),
        ("us-east", None)
    );
}

#[test]
fn a_thousand_backends_scroll_and_no_size_is_too_small() {
    let mut fleet = Fleet::default();
    let all = (0..1000).map(|n| well(&format!("service-{n:03}/us-east")));
    fleet.hear(News::Backends(all.collect()), eye().now);
    let mut screen = Screen::default();
    press(&mut screen, &fleet, "G");
    assert!(picture(&fleet, &mut screen, (80, 24), eye()).contains("service-999/us-east"));
    for size in [(1, 1), (10, 3), (30, 10), (79, 5)] {
        for keys in ["", "o", "\x1b?", "x\n", "\t", "\t", "\t\t\t", "\t"] {
            press(&mut screen, &fleet, keys);
            picture(&fleet, &mut screen, size, eye());
        }
        screen = Screen::default();
    }
}

#[test]
fn the_headline_follows_the_clients_although_every_breaker_is_closed() {
    let mut fleet = fleet();
    let backends = vec![well("auth/us-east"), well("payments/us-east")];
    fleet.hear(News::Backends(backends), eye().now);
    let show = |fleet: &Fleet| picture(fleet, &mut Screen::default(), (80, 24), eye());
    assert!(show(&fleet).starts_with("▲ payments is rejecting requests"));

    let mut incident = Incident {
        service: "payments".into(),
        summary: "its summary".into(),
        advice: "Check the database.".into(),
        ..Default::default()
    };
    for (harm, sign) in [
        (Harm::Recent, '▲'),
        (Harm::Slow, '▲'),
        (Harm::Unserved, '✗'),
    ] {
        incident.set_harm(harm);
        fleet.hear(News::Incidents(vec![incident.clone()]), eye().now);
        let shown = show(&fleet);
        assert!(
            shown.starts_with(&format!("{sign} payments: its summary")),
            "{shown}"
        );
        assert!(shown.contains("Advice  Check the database."), "{shown}");
    }
    let mut ejected = incident.clone();
    ejected.set_harm(Harm::None);
    ejected.causes.push(Default::default());
    fleet.hear(News::Incidents(vec![ejected]), eye().now);
    assert!(show(&fleet).starts_with("▲ payments: its summary"));

    incident.slow_backends = vec!["payments/us-east".into()];
    fleet.hear(News::Incidents(vec![incident]), eye().now);
    assert!(show(&fleet).contains("payments/us-east ▲ CLOSED, slow"));
}

#[test]
fn a_fault_that_opens_no_breaker_is_shown_with_its_backend() {
    let mut fleet = fleet();
    let backends = vec![well("auth/us-east"), well("payments/us-east")];
    fleet.hear(News::Backends(backends), eye().now);
    let show = |fleet: &Fleet| picture(fleet, &mut Screen::default(), (80, 24), eye());
    let mut incident = Incident {
        service: "payments".into(),
        summary: "all get 401".into(),
        ..Default::default()
    };
    incident.set_harm(Harm::Unserved);
    incident.severity = 1;
    let cause = IncidentCause {
        backend: "payments/us-east".into(),
        summary: "one endpoint sends 401".into(),
        ..Default::default()
    };
    incident.causes.push(cause);
    fleet.hear(News::Incidents(vec![incident]), eye().now);
    let shown = show(&fleet);
    for line in [
        "payments/us-east ▲ CLOSED",
        "Cause   one endpoint sends 401",
        "Impact  clients of payments: all get 401",
    ] {
        assert!(shown.contains(line), "{shown}");
    }

    fleet.hear(News::Incidents(Vec::new()), eye().now);
    fleet.all.problems = vec!["standby auth/us-east is unreachable".into()];
    fleet.all.problem_subjects = vec![subject(ProblemKind::IdleBackend, "auth/us-east")];
    assert!(show(&fleet).starts_with("▲ auth/us-east needs attention"));
}
