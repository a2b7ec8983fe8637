//! What the product promises, in the worlds that need its rules.

use std::sync::Arc;

use super::{output, parse, score, stage};
use crate::{
    compare,
    gateways::Side::{Plain, Rampmeter},
    log::Log,
    model::Stage,
    score::Score,
    with_seeds,
    world::World,
};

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
        (900_582, "one endpoint refuses, and the other was slow"),
        (1_101_032, "agents would move retries past the plan"),
        (1_200_947, "a limit seems not to help, and all leave"),
        (1_300_719, "an old plan has room only in open regions"),
        (1_600_760, "the only endpoint is ejected, and slow"),
        (2_100_094, "a stall ends, and one endpoint refuses"),
        (2_100_963, "no control plane, and the other region is small"),
        (2_101_163, "callers leave before thrice the usual latency"),
        (2_200_058, "both regions refuse as their queues are full"),
        (2_200_594, "a stall ends, and errors come before answers"),
        (2_300_548, "no control plane, and one standby is small"),
        (2_400_419, "one of two standbys is small"),
        (2_601_610, "impatient callers retry beside patient ones"),
        (2_603_601, "a few get 429 while the others wait"),
        (3_617_832, "retries after a stall look like a surge"),
        (9_000_144, "the oldest must go first after lost packets"),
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

#[test]
fn held_requests_do_not_prolong_a_batch() {
    // One more call of the batch in the queue costs six points, so a single run scatters by fifteen.
    let delays = [0.0, 0.002, 0.007, 0.015, 0.03];
    let leads = delays.map(|control| lead(&format!("9000175 tell=0 control={control}")));
    assert!(leads.iter().sum::<f64>() / 5.0 > -12.0, "{leads:.1?}");
}

/// Rampmeter's score with one more line in the service's file.
fn score_with(world: &str, yaml: &str) -> Score {
    let mut world = parse(world).unwrap();
    world.yaml = yaml.into();
    let stage = Arc::new(Stage::new(world));
    Score::of(&stage, &Rampmeter.simulate(&stage, None).unwrap())
}

/// Points by which callers fare better than behind the plain proxy.
fn lead(world: &str) -> f64 {
    score(Rampmeter, world).good - score(Plain, world).good
}

/// The same over so many seeds.
fn mean_lead(world: &str, seeds: u32) -> f64 {
    let worlds = with_seeds(&Vec::from_iter(world.split(' ')), seeds).unwrap();
    let compared = compare::all(&worlds, |_| {}).unwrap();
    compared.iter().map(|run| run.lead()).sum::<f64>() / f64::from(seeds)
}

#[test]
fn the_only_region_is_not_opened_for_the_503s_of_a_full_queue_nor_after_them() {
    for world in ["530139 tell=0", "600221 end=26"] {
        let lead = lead(world);
        assert!(lead > -6.0, "{world}: {lead:.1}");
    }
    // It has one worker and a hundred calls, so a single seed scatters by ten points.
    let lead = mean_lead("600981", 8);
    assert!(lead > -3.0, "{lead:.1}");
}

#[test]
fn refused_requests_are_not_retried_in_regions_that_keep_refusing() {
    let world = "flash regions=3 active=1 agents=3 pops=3 endpoints=1 cap=3 rate=4 peak=12 queue=2 \
                 refusal_cost=0.3 requests=fixed warm=5 end=25";
    // Without the rule it loses 18 points.
    let lead = mean_lead(world, 6);
    assert!(lead > -12.0, "{lead:.1}");
}

#[test]
fn a_slow_backend_whose_answers_overtake_each_other_is_not_throttled() {
    let world = "cold times=7 lasts=16 requests=completions scale=1 deadline=5.6 rate=29 cap=0 \
                 agents=1 pops=1 retries=3 warm=15 end=45";
    let lead = mean_lead(world, 3);
    assert!(lead > -3.0, "{lead:.1}");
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
fn the_sibling_of_an_ejected_endpoint_is_not_overrun_before_patience_is_known() {
    let lead = lead(
        "flash+pod endpoints=2 cap=40 rate=10 agents=2 pops=1 scale=1 end=60 deadline=10 lasts=30 peak=35",
    );
    assert!(lead > 15.0, "{lead:.1}");
}

#[test]
fn an_agent_without_a_control_plane_throttles_more_than_an_ejected_endpoints_share() {
    let world = "pod+flash plane=0 endpoints=2 cap=40 rate=10 agents=2 pops=1 scale=1 end=50 \
                 deadline=3 2.lasts=20 peak=60";
    let lead = mean_lead(world, 4);
    assert!(lead > 5.0, "{lead:.1}");
}

#[test]
fn the_sibling_of_an_ejected_endpoint_that_serves_a_few_is_not_overrun() {
    let world = "pod share=0.85 endpoints=2 cap=26 rate=20 agents=2 pops=1 requests=fixed scale=25 \
                 deadline=5 warm=5 end=50";
    let lead = mean_lead(world, 4);
    assert!(lead > 1.0, "{lead:.1}");
}

#[test]
fn a_bad_endpoint_does_not_take_down_a_sibling_that_is_too_small_for_all() {
    let flaky = "pod endpoints=2 cap=50 rate=38 agents=1 pops=1 end=90 lasts=60 requests=fixed";
    let dead = "pod status=503 endpoints=2 cap=26 rate=20 agents=2 pops=2 end=65 requests=fixed";
    for (world, settings, least) in [
        (flaky, "share=0.06 scale=50 deadline=2", -1.0),
        (flaky, "share=0.2 scale=50 deadline=2", -10.0),
        (flaky, "share=0.4 scale=25 deadline=3", -3.0),
        (dead, "scale=50 deadline=3", 0.0),
        (dead, "scale=50 deadline=2", -8.0),
    ] {
        let lead = lead(&format!("{world} {settings}"));
        assert!(lead > least, "{world} {settings}: {lead:.1}");
    }
}

#[test]
fn a_flaky_endpoint_takes_its_share_of_a_crowd_that_overloads_its_sibling() {
    let world = "pod+flash peak=35 endpoints=2 cap=30 rate=12 agents=1 pops=1 end=60 1.lasts=45 \
                 2.after=15 1.share=0.6 scale=3 deadline=10";
    let lead = mean_lead(world, 3);
    assert!(lead > -3.0, "{lead:.1}");
}

#[test]
fn a_backend_with_few_requests_is_not_refused_for_long() {
    for (world, least, rule) in [
        ("3400660", -5.0, "quiet agents get trials"),
        ("3404139", -5.0, "a run of errors opens no POP"),
        ("3405498", -8.0, "a silent backend gets a trickle"),
    ] {
        let lead = lead(world);
        assert!(lead > least, "{rule}: {lead:.1}");
    }
}

#[test]
fn callers_that_leave_an_older_queue_end_no_ejection() {
    let world = "flash+pod endpoints=2 cap=40 rate=10 agents=1 pops=1 scale=1 far=0.3 end=35 \
                 lasts=20 retries=2 deadline=3 peak=70";
    let (stage, log) = (stage(world), Log::default());
    Rampmeter.simulate(&stage, Some(&log)).unwrap();
    let lines = log.lines().into_iter();
    let ended = lines.filter(|line| line.message.contains("its siblings do no better"));
    let ended = Vec::from_iter(ended.map(|line| line.at));
    let is_apart = ended.windows(2).all(|two| two[1] - two[0] >= 3.0);
    assert!(ended.len() > 1 && is_apart, "{ended:.1?}");
}

#[test]
fn a_region_that_was_full_gets_no_more_of_anothers_callers_than_it_has_room_for() {
    let lead = lead("600829");
    assert!(lead > 45.0, "{lead:.1}");
}

#[test]
fn an_open_region_is_tried_soon_while_the_other_is_full_now_and_then() {
    let lead = lead("2403574 tell=0");
    assert!(lead > -10.0, "{lead:.1}");
}

#[test]
fn callers_are_not_refused_for_long_by_a_control_plane_that_has_fallen_silent() {
    let lead = lead("600631 end=30");
    assert!(lead > -12.0, "{lead:.1}");
}

#[test]
fn callers_return_from_a_region_that_serves_them_worse() {
    for (world, least) in [
        // The standby is too far away for impatient callers.
        ("1801166", -6.0),
        // A region was slow for a moment, and the other fails half of its requests.
        ("1800414 end=35", -4.0),
        // No control plane, and a region's late answers are to a crowd that has gone.
        ("2902695", -4.0),
    ] {
        let lead = lead(world);
        assert!(lead > least, "{world}: {lead:.1}");
    }
}

#[test]
fn a_backend_that_works_off_a_stall_or_a_surge_is_not_throttled_below_its_usual_rate() {
    for (world, least) in [("1800445", -9.0), ("1600579", -10.0)] {
        let lead = lead(world);
        assert!(lead > least, "{world}: {lead:.1}");
    }
}

#[test]
fn each_of_these_rules_wins_five_points_or_more_in_its_world() {
    let slow_answers = "errors status=503 share=0.4 requests=completions deadline=30 lasts=30";
    let quick_siblings =
        "pod share=0.3 endpoints=2 requests=fixed scale=0.2 cap=150 rate=65 agents=1 pops=1";
    for (world, least, rule) in [
        (slow_answers, -6.0, "requests in flight count as accepted"),
        (quick_siblings, 10.0, "a quick answer ends no ejection"),
        ("3100555", 10.0, "a standby is full by the usual latency"),
    ] {
        let lead = lead(world);
        assert!(lead > least, "{rule}: {lead:.1}");
    }
}

#[test]
fn a_small_backend_recovers_from_the_retries_of_impatient_callers() {
    let lead = mean_lead("3100534", 4);
    assert!(lead > 20.0, "{lead:.1}");
}

#[test]
fn a_backend_that_still_serves_a_quarter_is_not_opened_again_and_again() {
    let worlds = with_seeds(&["errors", "share=0.75", "lasts=30"], 2).unwrap();
    for run in compare::all(&worlds, |_| {}).unwrap() {
        assert!(run.lead() > -3.0, "{:.1}", run.lead());
    }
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
fn a_throttle_ends_soon_after_its_cause() {
    for (world, least) in [
        // Packets that were lost arrive at once, and are refused.
        (
            "hole lasts=5 scale=3 deadline=10 endpoints=2 cap=26 rate=20 agents=2 pops=2 end=55 queue=8 cancel=1",
            -3.0,
        ),
        // A spike is over.
        ("1100712 end=40", -7.0),
        // Two callers still get 429.
        ("2100050", -8.0),
        // A hang ends, after an opening made the limiter forget the backend's capacity.
        ("2200148", -6.0),
        // As many are refused as before.
        ("2100893 tell=0", -6.0),
    ] {
        let lead = lead(world);
        assert!(lead > least, "{world}: {lead:.1}");
    }
}

#[test]
fn a_throttle_ends_at_its_least_share_and_when_only_a_few_callers_are_refused() {
    let at_floor =
        "errors status=429 share=0.9 lasts=10 rate=20 queue=10 retries=3 refusal_cost=0.3 end=40";
    let of_few = "cold+abuse 1.lasts=10 2.lasts=35 abuse=15 rate=18 queue=2 retries=2 end=50";
    // Without these rules they score 61.
    for (settings, seed) in [(at_floor, 51), (of_few, 3)] {
        let mut world = parse(&format!("{settings} cap=30 agents=2 pops=2")).unwrap();
        world.seed = seed;
        let stage = Arc::new(Stage::new(world));
        let score = Score::of(&stage, &Rampmeter.simulate(&stage, None).unwrap());
        assert!(score.good >= 63.0, "{settings}: {score:?}");
    }
}

#[test]
fn a_limit_stays_while_the_backend_works_on_requests_whose_callers_leave() {
    let mut world = parse("flash").unwrap();
    world.seed = 11;
    let stage = Arc::new(Stage::new(world));
    let score = Score::of(&stage, &Rampmeter.simulate(&stage, None).unwrap());
    assert!(score.good >= 38.0, "{score:?}");
}

#[test]
fn few_callers_are_refused_while_a_backend_recovers_from_a_stall() {
    let world = "cold times=15 lasts=16 requests=even scale=10 deadline=3 rate=30 cap=0 agents=2 pops=1 \
                 endpoints=1 retries=3 cancel=1 queue=1000 warm=15 end=55";
    let score = score(Rampmeter, world);
    assert!(score.refused < 12.0 && score.good > 64.0, "{score:?}");
}

#[test]
fn a_backend_with_idle_workers_soon_gets_all_requests_after_a_stall() {
    let stall = "cold lasts=10 rate=30 cap=0 pops=1 queue=1000 warm=15 end=55";
    for callers in [
        "times=15 requests=even scale=10 deadline=3 agents=2 endpoints=3 retries=3 cancel=1",
        "times=10 requests=chat scale=1 deadline=5 agents=4 endpoints=1 retries=0 cancel=0",
    ] {
        let lead = mean_lead(&format!("{stall} {callers}"), 5);
        assert!(lead > -4.0, "{callers}: {lead:.1}");
    }
}

#[test]
fn users_beside_a_patient_batch_client_fare_no_worse_on_average() {
    // Single seeds give 0 to 40 % behind either proxy.
    let lead = mean_lead("800329 tell=0", 15);
    assert!(lead > -3.0, "{lead:.1}");
}

#[test]
fn a_region_that_demand_has_made_slow_is_not_opened() {
    let lead = lead("1100154");
    assert!(lead > -5.0, "{lead:.1}");
}

#[test]
fn a_region_whose_connections_break_is_left_sooner_unless_the_file_says_otherwise() {
    let world =
        "errors status=0 share=0.3 regions=2 requests=completions deadline=10 end=30 lasts=15";
    assert!(score(Rampmeter, world).good > 90.0);
    let fixed = score_with(world, "breaker: {failure_rate_threshold: 50%}");
    assert!(fixed.moved < 10.0, "{fixed:?}");
    assert_eq!(score_with(world, "breaker: {mode: SHADOW}").moved, 0.0);
}

#[test]
fn agents_leave_breaking_connections_as_soon_as_a_plain_proxy_does() {
    let resets = "errors status=0 regions=2 requests=completions deadline=30 lasts=30 end=45";
    for world in ["share=0.2 plane=0", "share=0.3 cap=45 west=0.3"] {
        let lead = lead(&format!("{resets} {world}"));
        assert!(lead > -3.0, "{world}: {lead:.1}");
    }
}

#[test]
fn one_endpoint_that_breaks_connections_moves_nobody_to_another_region() {
    let score = score(Rampmeter, "pod status=0 regions=2 end=30");
    assert_eq!(score.moved, 0.0, "{score:?}");
}

#[test]
fn a_backend_that_serves_a_part_keeps_getting_requests() {
    for (world, least, rule) in [
        ("3205653", -7.0, "a slow region keeps what it serves"),
        ("3205676", -12.0, "callers that leave make room"),
        ("3204610", -6.5, "a cut is small while few leave"),
        (
            "2903008",
            -3.0,
            "a queue of abandoned requests is no outage",
        ),
        ("4000720 end=60", -3.0, "errors come before answers"),
        ("3203121", -4.0, "retries are no surge"),
    ] {
        let lead = lead(world);
        assert!(lead > least, "{rule}: {lead:.1}");
    }
}

#[test]
fn chance_runs_of_failures_seldom_open_the_only_region_at_an_agent() {
    let lead = mean_lead("3203969", 3);
    assert!(lead > -7.0, "{lead:.1}");
}

#[test]
fn agents_without_a_control_plane_throttle_unless_the_file_forbids_it() {
    for (world, least) in [("flash plane=0", 30.0), ("storm plane=0", 75.0)] {
        let good = score(Rampmeter, world).good;
        assert!(good >= least, "{world}: {good:.1}");
    }
    for world in ["cold plane=0", "spikes plane=0"] {
        assert_eq!(score(Rampmeter, world).refused, 0.0, "{world}");
    }
    for yaml in [
        "breaker: {overload_throttle: false}",
        "breaker: {mode: SHADOW}",
    ] {
        let score = score_with("flash plane=0 end=30", yaml);
        assert_eq!(score.refused, 0.0, "{yaml}");
    }
}

#[test]
fn callers_that_fail_over_get_the_room_that_a_regions_own_callers_leave() {
    let world =
        "dead regions=2 active=1 agents=2 pops=2 endpoints=1 rate=40 cap=27 deadline=4 end=35";
    for plane in [1, 0] {
        let lead = lead(&format!("{world} plane={plane}"));
        assert!(lead > 15.0, "plane={plane}: {lead:.1}");
    }
    let yaml = "breaker: {overload_throttle: false}";
    assert!(score_with(world, yaml).good < score(Rampmeter, world).good - 10.0);
}

#[test]
fn two_standbys_share_the_requests_that_would_overrun_the_first() {
    let world = "dead status=0 regions=3 west=0.5 south=0.5 endpoints=1 pops=1 agents=2 rate=4 cap=5.5 \
                 requests=fixed scale=3 deadline=3 retries=2 end=45";
    let lead = mean_lead(world, 5);
    assert!(lead > -2.0, "{lead:.1}");
}

#[test]
fn the_failover_limit_costs_little_where_a_region_is_slow_without_a_queue() {
    let fleet = "status=0 regions=2 active=1 agents=2 pops=2 rate=20 cap=0 deadline=3 end=50";
    for troubles in [
        "dead+cold 2.both=1 2.after=5 2.lasts=30 times=40 requests=fixed",
        "cache+dead 1.both=1 1.after=5 scale=3",
    ] {
        let lead = lead(&format!("{troubles} {fleet}"));
        assert!(lead > -7.0, "{troubles}: {lead:.1}");
    }
}

#[test]
fn a_backend_with_idle_workers_is_not_throttled_when_its_latency_nears_the_deadline() {
    let lead = lead(
        "route extra=0.5 requests=even scale=20 cap=0 agents=2 pops=2 rate=20 deadline=3 end=50",
    );
    assert!(lead > -2.0, "{lead:.1}");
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
fn a_backend_with_a_queue_and_a_retry_after_causes_no_flood_of_decisions() {
    let world = "hang+abuse abuse=15 1.lasts=16 agents=2 pops=1 rate=5 end=30";
    let log = Log::default();
    Rampmeter.simulate(&stage(world), Some(&log)).unwrap();
    let lines = log.lines().into_iter();
    let events = lines.filter(|line| line.message.contains("the throttle lets"));
    let events = events.count();
    assert!((1..20).contains(&events), "{events}");
}

#[test]
fn requests_are_held_during_a_stall_though_one_caller_gets_429() {
    let world =
        "hang+abuse abusers=1 abuse=15 retry_after=0 1.lasts=16 agents=2 pops=1 rate=10 end=27";
    let refused = score(Rampmeter, world).refused;
    assert!(refused < 1.0, "{refused:.1}");
}

#[test]
fn a_request_that_has_waited_for_packets_is_retried_if_its_endpoint_resets() {
    let world = "hole+pod status=0 agents=2 pops=1 rate=5 deadline=30 end=40";
    // With four endpoints, its attempts to connect would have used up its retries.
    for endpoints in [2, 4] {
        let lead = mean_lead(&format!("{world} endpoints={endpoints}"), 3);
        assert!(lead > -3.0, "{endpoints} endpoints: {lead:.1}");
    }
}

#[test]
fn refusals_that_have_stopped_start_no_second_throttle() {
    let text = output("replay 3601776");
    assert_eq!(text.matches("takes everything again").count(), 1, "{text}");
}

#[test]
fn requests_that_wait_for_packets_show_that_most_callers_are_patient() {
    let text = output("replay hole agents=2 pops=1 rate=20 deadline=30 impatient=0.25 end=32");
    assert!(text.contains("It is slow: "), "{text}");
    assert!(!text.contains("callers leave after"), "{text}");
}

#[test]
fn the_fleet_does_not_open_a_stalled_backend_for_a_fifth_of_errors() {
    let world =
        "hang+errors 1.lasts=16 2.lasts=30 endpoints=1 agents=2 pops=1 rate=20 retries=3 end=27";
    let text = output(&format!("replay {world}"));
    assert!(!text.contains("opened for the fleet"), "{text}");
}

#[test]
fn an_agent_without_a_control_plane_returns_from_a_region_that_loses_callers() {
    let lead = lead("3612414 plane=0");
    assert!(lead > -3.0, "{lead:.1}");
}

#[test]
fn a_throttle_does_not_keep_cutting_for_503s_that_load_does_not_cause() {
    let lead = lead("10000740");
    assert!(lead > -3.0, "{lead:.1}");
}

#[test]
fn an_endpoint_that_only_finishes_old_requests_stays_ejected_beside_one_callers_429s() {
    let lead = lead("10000551");
    assert!(lead > -3.0, "{lead:.1}");
}

#[test]
fn a_run_of_failures_does_not_open_the_only_region_while_it_serves_a_third() {
    for (world, seeds) in [
        (
            "errors share=0.67 rate=400 cap=0 agents=20 pops=1 warm=3 lasts=2 end=5",
            3,
        ),
        (
            "errors share=0.7 rate=80 cap=0 agents=8 pops=4 warm=3 lasts=10 end=13",
            5,
        ),
    ] {
        let lead = mean_lead(world, seeds);
        assert!(lead > -0.3, "{world}: {lead:.1}");
    }
}

#[test]
fn explain_says_how_many_requests_are_held_during_a_stall() {
    let text = output("replay storm lasts=10 end=25");
    assert!(text.contains(" a second, and agents hold "), "{text}");
}

#[test]
fn explain_says_when_no_agent_is_connected() {
    let text = output("replay away after=0 warm=5 end=25");
    assert!(text.contains("Now: no agent is connected, so "), "{text}");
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
