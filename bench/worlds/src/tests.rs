//! The models do what they say, and the product runs in them. No test here depends on a rule that may
//! change, but for what the product promises.

use std::sync::Arc;

use clap::Parser;

use crate::{
    Command, compare,
    gateways::Side::{self, Envoy, Plain, Rampmeter},
    log::Log,
    model::Stage,
    score::Score,
    world::{
        World,
        named::{NAMED, TABLE},
    },
};

fn parse(words: &str) -> anyhow::Result<World> {
    World::parse(&Vec::from_iter(words.split(' ')), 1)
}

fn stage(words: &str) -> Arc<Stage> {
    Arc::new(Stage::new(parse(words).unwrap()))
}

fn score(side: Side, words: &str) -> Score {
    let stage = stage(words);
    Score::of(&stage, &side.simulate(&stage, None).unwrap())
}

fn output(words: &str) -> String {
    let mut out = Vec::new();
    let command = Command::try_parse_from(["worlds"].into_iter().chain(words.split(' ')));
    command.unwrap().run(&mut out).unwrap();
    String::from_utf8(out).unwrap()
}

#[track_caller]
fn assert_near(is: f64, expected: f64, within: f64) {
    assert!(
        (is - expected).abs() <= within,
        "{is} is not {expected} ± {within}"
    );
}

#[test]
fn a_healthy_service_serves_everybody_behind_every_gateway() {
    for side in Side::ALL {
        let score = score(side, "healthy regions=2 end=25");
        assert_eq!((score.good, score.moved), (100.0, 0.0), "{side:?}");
        assert_near(score.calls as f64, 300.0, 60.0);
    }
}

#[test]
fn a_run_repeats_with_every_outcome_and_every_line_of_its_log() {
    let world = "errors+flash+away agents=70 pops=5 regions=2 layout=globe active=1 status=503 \
                 lasts=8 warm=3 end=16 retries=1";
    let run = || {
        let log = Log::default();
        let run = Rampmeter.simulate(&stage(world), Some(&log)).unwrap();
        (run, log.lines())
    };
    let (first, second) = (run(), run());
    assert!(
        first
            .0
            .outcomes
            .iter()
            .any(|outcome| !outcome.answer.is_good())
    );
    assert!(first.0 == second.0, "outcomes differ");
    assert_eq!(first.1, second.1);
}

#[test]
fn the_fleet_leaves_a_dead_region_sooner_than_agents_alone_and_a_plain_proxy_never() {
    let world = "dead regions=2 agents=20 pops=4 rate=200 warm=5 end=8";
    let fleet = score(Rampmeter, world);
    let alone = score(Rampmeter, &format!("{world} plane=0"));
    assert!(fleet.reached_dead <= 25.0, "{fleet:?}");
    assert!(alone.reached_dead > 3.0 * fleet.reached_dead, "{alone:?}");
    assert!(fleet.moved > 95.0 && alone.moved > 60.0);
    assert_eq!(score(Plain, world).good, 0.0);
}

#[test]
fn a_backend_that_hangs_opens_within_an_eighth_of_a_second_of_its_first_time_out() {
    let world = "hang agents=20 pops=4 rate=200 endpoints=1 control=0.004 requests=fixed scale=0.05 \
                 warm=2.5 end=3.5 deadline=1";
    for seed in 1..=5 {
        let mut world = parse(world).unwrap();
        (world.seed, world.yaml) = (seed, "timeouts: {response_headers: 500ms}".into());
        let (stage, log) = (Arc::new(Stage::new(world)), Log::default());
        Rampmeter.simulate(&stage, Some(&log)).unwrap();
        let mut lines = log.lines().into_iter();
        let opened = lines.find(|line| line.message.contains("opened for the fleet"));
        let after = opened.map(|line| line.at - 3.0);
        assert!(after.is_some_and(|after| after < 0.125), "{after:?}");
    }
}

#[test]
fn callers_of_drawn_worlds_seldom_fare_worse_than_behind_a_plain_proxy_and_never_much() {
    // Small ones, as tests are built without optimisation.
    let is_small = |world: &World| world.agents <= 4 && world.rate <= 25.0 && !world.tell;
    let worlds = (200_001..).map(World::draw).filter(is_small).take(30);
    let compared = compare::all(&Vec::from_iter(worlds), |_| {}).unwrap();
    let leads = Vec::from_iter(compared.iter().map(|run| (run.world.seed, run.lead())));
    let behind = |points: f64| leads.iter().filter(|(_, lead)| *lead < -points).count();
    let mean = leads.iter().map(|(_, lead)| lead).sum::<f64>() / 30.0;
    assert!(behind(3.0) <= 2 && behind(12.0) == 0, "{leads:.1?}");
    assert!(mean >= 6.0, "{mean:.1}");
}

#[test]
fn no_rule_misfires_in_the_worlds_that_need_it() {
    let worlds = [
        (100_338, "a trial waits in a queue after quick failures"),
        (100_578, "60 % fail, and the standby is too small"),
        (100_187, "a POP's breakers open in both regions"),
        (100_695, "packets to the only region are lost"),
        (300_059, "the only region stands still, and callers retry"),
        (
            100_828,
            "the control plane is away, and the standby is full",
        ),
        (100_071, "a queue outlasts its crowd, and callers stay"),
        (400_227, "one caller's 429s are most of the traffic"),
        (400_393, "slow answers beside quick 503s"),
        (400_703, "a hang's callers overrun a small region"),
        (520_081, "a crowd would follow its region's opening"),
        (520_097, "three callers get 429 for 40 % of their calls"),
        (520_137, "a crowd ends during a test of the throttle"),
        (520_536, "half get 503 whatever the load, and retry"),
        (520_617, "a pause would open a region"),
        (700_521, "retries would move without a control plane"),
        (800_329, "a batch client would outwait users at the agents"),
        (900_582, "one endpoint refuses, and the other was slow"),
        (1_000_087, "all regions are full, and a 503 costs work"),
        (1_101_032, "agents would move retries past the plan"),
    ];
    let by_default = |seed| World {
        tell: false,
        ..World::draw(seed)
    };
    let drawn = worlds.map(|(seed, _)| by_default(seed));
    let compared = compare::all(&drawn, |_| {}).unwrap();
    for (run, (seed, what)) in compared.iter().zip(worlds) {
        assert!(run.lead() > -12.0, "{seed}, {what}: {:.1}", run.lead());
    }
}

/// Points by which callers fare better than behind the plain proxy.
fn lead(world: &str) -> f64 {
    score(Rampmeter, world).good - score(Plain, world).good
}

#[test]
fn the_only_region_is_not_opened_for_the_503s_of_a_full_queue_nor_after_them() {
    for world in ["530139 tell=0", "600221 end=26", "600981"] {
        let lead = lead(world);
        assert!(lead > -6.0, "{world}: {lead:.1}");
    }
}

#[test]
fn no_rule_about_endpoints_misfires_in_the_worlds_that_need_it() {
    let worlds = [
        // Siblings that are full get no refused requests.
        "flash cap=30 peak=32 queue=2 retries=1 refusal_cost=0.3 end=45",
        // Failures that all share eject nobody.
        "blip cap=30 rate=22 agents=1 pops=1 endpoints=4 end=50",
        // An ejection ends when the sibling queues.
        "pod share=0.4 endpoints=2 cap=50 rate=38 agents=1 pops=1 end=60",
        // Quick errors attract nobody, though most answers of the siblings are 429.
        "abuse+pod abuse=80 agents=1 pops=1 scale=5 end=40",
        // The only endpoint that is left is overloaded.
        "pod status=503 endpoints=2 cap=40 rate=30 scale=3 deadline=2 end=70",
    ];
    for world in worlds {
        let lead = lead(world);
        assert!(lead > -5.0, "{world}: {lead:.1}");
    }
}

#[test]
fn a_region_that_was_full_gets_no_more_of_anothers_callers_than_it_has_room_for() {
    let lead = lead("600829");
    assert!(lead > 45.0, "{lead:.1}");
}

#[test]
fn callers_are_not_refused_for_long_by_a_control_plane_that_has_fallen_silent() {
    let lead = lead("600631 end=30");
    assert!(lead > -12.0, "{lead:.1}");
}

#[test]
fn a_request_that_moves_out_of_a_hang_is_no_caller_that_left() {
    let text = output("replay 600155 rate=40 cap=55 end=21");
    assert!(text.contains("It is slow: requests wait "), "{text}");
    assert!(!text.contains("callers leave after"), "{text}");
}

#[test]
fn requests_stay_in_a_slow_region_if_the_other_is_no_quicker() {
    let world = "cold regions=2 far=0.3 requests=fixed times=4 lasts=40";
    let score = score(Rampmeter, world);
    assert!(score.moved < 15.0 && score.p50 < 100.0, "{score:?}");
}

#[test]
fn callers_that_wait_long_without_any_answer_are_not_throttled() {
    let world = "hole agents=2 deadline=10 lasts=35 end=60";
    let [ours, plain] = [Rampmeter, Plain].map(|side| score(side, world));
    assert!(ours.good >= plain.good - 2.0, "{ours:?}, {plain:?}");
}

#[test]
fn callers_fare_far_better_when_things_break() {
    for (world, least) in [
        ("pod status=503", 95.0),
        ("abuse", 98.0),
        ("blip regions=2 cap=45 west=0.3 scale=3", 94.0),
        ("storm", 75.0),
        ("flash", 38.0),
        ("hang regions=2", 93.0),
    ] {
        let good = score(Rampmeter, world).good;
        assert!(good >= least, "{world}: {good:.1}");
    }
}

#[test]
fn explain_says_how_long_requests_and_callers_wait() {
    let text = output("replay flash end=35");
    let said = text
        .lines()
        .rfind(|line| line.contains("explain: "))
        .unwrap();
    assert!(said.contains(" It is slow: requests wait "), "{said}");
    assert!(
        said.contains("callers leave after 2.9 s; it serves "),
        "{said}"
    );
    assert!(!said.contains("no sign of trouble"), "{said}");
}

#[test]
fn explain_says_how_many_requests_are_held_during_a_stall() {
    let text = output("replay storm lasts=10 end=25");
    assert!(text.contains(" a second, and agents hold "), "{text}");
}

#[test]
fn agents_go_on_while_the_control_plane_is_away_and_connect_again() {
    let (stage, log) = (stage("away lasts=10 warm=2 end=20"), Log::default());
    let run = Rampmeter.simulate(&stage, Some(&log)).unwrap();
    assert_eq!(Score::of(&stage, &run).good, 100.0);
    let lines = log.lines();
    let back = lines
        .iter()
        .filter(|line| line.message == "connected to the control plane");
    assert_eq!(back.filter(|line| line.at > 12.0).count(), 4, "{lines:#?}");
}

#[test]
fn distance_and_work_add_up_to_the_latency() {
    for side in Side::ALL {
        let world = "healthy layout=continents agents=1 pops=1 requests=fixed warm=2 end=6";
        assert_near(score(side, world).p50, 22.0, 1.5);
    }
    let moved = score(Plain, "route requests=fixed pops=1 warm=2 end=6");
    assert_near(moved.p50, 120.0, 1.5);
}

#[test]
fn an_endpoint_with_a_short_queue_serves_its_capacity_and_less_if_refusing_costs_work() {
    let world = "flash cap=100 peak=200 queue=5 scale=1 lasts=inf";
    assert_near(score(Plain, world).good, 50.0, 3.0);
    // s + 0.25 × (200 − s) = 100.
    let costly = score(Plain, &format!("{world} refusal_cost=0.25"));
    assert_near(costly.good, 33.3, 3.0);
}

#[test]
fn a_retry_storm_lasts_unless_the_backend_drops_abandoned_work() {
    assert!(score(Plain, "storm").good < 10.0);
    assert!(score(Plain, "storm cancel=1").good > 40.0);
}

#[test]
fn the_plain_proxy_ignores_statuses_and_leaves_endpoints_that_reset() {
    assert_near(score(Plain, "pod").good, 66.7, 1.0);
    let reset = score(Plain, "dead regions=2 status=0");
    assert!(reset.good > 99.0 && reset.moved > 99.0, "{reset:?}");
}

#[test]
fn envoy_ejects_an_endpoint_after_five_errors_at_each_gateway() {
    let score = score(Envoy, "pod end=40");
    assert_eq!(score.reached_dead, 20.0);
}

#[test]
fn impatient_users_leave_and_others_do_not_count() {
    let score = score(
        Plain,
        "abuse requests=chat deadline=25 impatient=0.25 end=215 lasts=200",
    );
    assert_near(score.calls as f64, 20.0 * 200.0, 200.0);
    assert_near(score.late, 25.0 * 0.87, 3.0);
}

#[test]
fn drawn_worlds_span_the_ranges_and_are_valid() {
    let worlds: Vec<_> = (1..=1000).map(World::draw).collect();
    let has = |is: fn(&World) -> bool| worlds.iter().any(is);
    assert!(has(|w| w.agents == 1) && has(|w| w.agents > 500) && has(|w| w.pops == 20));
    assert!(has(|w| w.rate < 2.0) && has(|w| w.rate > 3000.0) && has(|w| w.far > 0.29));
    assert!(has(|w| w.troubles.is_empty()) && has(|w| w.troubles.len() > 2) && has(|w| !w.plane));
    for world in worlds {
        assert_eq!(parse(&world.seed.to_string()).unwrap(), world);
    }
}

#[test]
fn every_named_world_and_every_row_of_the_table_is_valid() {
    let names = NAMED
        .iter()
        .map(|(name, ..)| *name)
        .filter(|name| *name != "trace");
    for words in names.chain(TABLE.iter().copied()) {
        let world = parse(words).unwrap();
        let is_calm = words.starts_with("healthy") || words.starts_with("heavy");
        assert_eq!(world.troubles.is_empty(), is_calm, "{words}");
    }
}

#[test]
fn a_trace_is_read_from_a_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "\u{feff}4, 0\r\n10\r\n").unwrap();
    let world = parse(&format!("trace times=2 rates={}", file.path().display())).unwrap();
    let rates = [9.0, 10.5, 11.5, 12.5, 13.5].map(|at| world.demand(at));
    assert_eq!(rates, [10.0, 8.0, 0.0, 20.0, 8.0]);
}

#[test]
fn a_mistake_is_named() {
    for (words, error) in [
        (
            "pods",
            "no world is named \"pods\": `worlds list` has the names",
        ),
        ("pod status", "\"status\" is no key=value"),
        (
            "pod peak=3",
            "peak=3: this world has no such setting: --help lists them",
        ),
        ("pod regions=4", "regions=4: \"4\" is no number from 1 to 3"),
        (
            "pod rate=NaN",
            "rate=NaN: \"NaN\" is no number from 0 to 100000",
        ),
        ("gc who=some", "who=some: allowed are one, all, turn"),
        ("pod agents=1", "pops=2 needs as many agents, not 1"),
        ("pod rate=0", "no user calls after the warm-up: set a rate"),
        ("trace", "trace needs rates=FILE"),
    ] {
        assert_eq!(format!("{:#}", parse(words).unwrap_err()), error);
    }
}

#[test]
fn a_replay_shows_the_timeline_and_why_the_fleet_acted() {
    let text = output("replay dead regions=2 warm=5 end=12");
    assert!(
        text.contains("at 5.0 s for good: east answers 100 % with 500"),
        "{text}"
    );
    assert!(
        text.contains("control plane: shop/east opened for the fleet"),
        "{text}"
    );
    assert!(text.contains("explain: shop/east is OPEN"), "{text}");
}

#[test]
fn real_processes_and_nginx_agree_with_the_simulation() {
    let world = "dead regions=2 rate=60 warm=2 end=6";
    let runs = crate::gateways::processes::run(&stage(world)).unwrap();
    let [rampmeter, nginx] = runs.map(|run| Score::of(&stage(world), &run));
    assert_near(rampmeter.good, score(Rampmeter, world).good, 20.0);
    assert_near(nginx.good, score(Plain, world).good, 5.0);
}
