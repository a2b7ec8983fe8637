//! Tests the records and events of moved requests, in virtual time.

use std::ops::Range;

use super::*;

const START: u64 = 1_800_000_000;

#[derive(Default)]
struct Scene {
    tracker: Tracker,
    tables: Tables,
    events: Vec<String>,
}

fn at(second: u64) -> Timestamp {
    Timestamp::from_millis((START + second) * 1000)
}

impl Scene {
    /// Runs the given seconds, in which agents move one request at each of the times in `moves`.
    fn run(&mut self, seconds: Range<u64>, moves: &[(u64, DiversionReason)]) {
        for second in seconds {
            let mut all = BTreeMap::<_, Moving>::new();
            let is_recent = |when: u64| (when..when + SPAN.as_secs()).contains(&second);
            for (_, reason) in moves.iter().filter(|(when, _)| is_recent(*when)) {
                let name = BackendName::parse("pay/east").expect("a valid name");
                all.entry(name).or_default().add_diverted(
                    *reason,
                    1.0 / SPAN.as_secs_f64(),
                    at(second),
                );
            }
            let news = self.tracker.update(&mut self.tables, all, at(second));
            self.events
                .extend(news.into_iter().map(|(_, summary)| summary));
        }
    }

    fn summaries(&self) -> Vec<String> {
        self.tables
            .move_periods
            .all()
            .map(|period| wire(period, at(0)).summary)
            .collect()
    }
}

#[test]
fn a_single_moved_request_has_a_record_and_an_event() {
    let mut scene = Scene::default();
    scene.run(0..30, &[(5, DiversionReason::LearnedLimit)]);
    let why = "the backend was at its learned concurrency limit";
    assert_eq!(
        scene.events,
        [format!("agents moved requests to another region: {why}")]
    );
    assert_eq!(
        scene.summaries(),
        [format!(
            "requests left the region for 1 s from 08:00 UTC: {why}; 1 moved"
        )]
    );
}

#[test]
fn moves_that_come_and_go_share_a_record_until_a_minute_has_none() {
    let mut scene = Scene::default();
    let mut moves = Vec::from_iter((0..10).map(|nth| (5 + 30 * nth, DiversionReason::Slow)));
    moves.extend([(100, DiversionReason::Resets), (400, DiversionReason::Slow)]);
    scene.run(0..450, &moves);
    let summaries = scene.summaries();
    assert_eq!(
        (summaries.len(), scene.events.len()),
        (2, 3),
        "{summaries:?}"
    );
    assert!(
        summaries[0].contains(" for 4 min ") && summaries[0].ends_with("keep breaking; 11 moved"),
        "{summaries:?}"
    );
}

#[test]
fn moves_just_before_and_during_an_outage_belong_to_the_outage() {
    let mut scene = Scene::default();
    let moves = [5, 6, 19, 50].map(|second| (second, DiversionReason::LocalOpen));
    scene.run(0..7, &moves);
    let mut outage = OutageRecord {
        backend: "pay/east".to_owned(),
        worst_state: OutageState::Down.into(),
        ..Default::default()
    };
    scene.tables.outages.put(outage.clone());
    scene.run(7..20, &moves);
    outage.end_ms = at(20).as_millis();
    scene.tables.outages.put(outage);
    scene.run(20..50, &moves);
    assert_eq!((scene.summaries().len(), scene.events.len()), (0, 0));
    scene.run(50..70, &moves);
    assert_eq!((scene.summaries().len(), scene.events.len()), (1, 1));
}
