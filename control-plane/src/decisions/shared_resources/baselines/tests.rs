use fleet_rules::latency::{Key, Keys, Response};

use super::*;

const KIND: u64 = 1 << 60;

struct Replica {
    baselines: Baselines,
    fleet: Fleet,
    now: Timestamp,
}

impl Replica {
    fn new() -> Self {
        let yaml = "pops: {fra1: {region_order: [eu]}}
services: {pay: {routes: [{path_prefix: /}], backends: {eu: {endpoints: ['http://127.0.0.1:1']}}}}";
        Self {
            baselines: Baselines::default(),
            fleet: Fleet::parse_lenient(yaml, "fleet.yaml").expect("a good file"),
            now: Timestamp::from_millis(1_000_000),
        }
    }

    fn record(&mut self, report: &v1::LatencyReport) -> Option<v1::Baselines> {
        self.now = self.now + SHARED_EVERY;
        let pop = PopId::new("fra1").expect("a name");
        self.baselines.record(&self.fleet, &pop, report, self.now)
    }

    fn hear(&mut self, other: &mut Self) {
        let snapshot = other.baselines.take_unforwarded(&other.fleet, other.now);
        self.baselines.learn(&self.fleet, &snapshot, self.now);
    }

    /// Returns the mean latency, in whole hundreds of milliseconds, that a new agent is told.
    fn tells(&mut self) -> Option<u32> {
        let list = self.record(&report(0, 0, false))?.list();
        let (_, normal) = list.iter().find(|(key, _)| *key == Key::of_kind(KIND))?;
        Some(normal.mean_us() / 100_000)
    }
}

fn report(responses: usize, took_ms: u64, is_slow: bool) -> v1::LatencyReport {
    let mut report = v1::LatencyReport {
        backend: "pay/eu".to_owned(),
        ..Default::default()
    };
    let keys = Keys::new(KIND, 2 * KIND, 3 * KIND, 4 * KIND);
    for _ in 0..responses {
        report.push(Response::new(keys, Duration::from_millis(took_ms), is_slow));
    }
    report
}

fn experienced() -> Replica {
    let mut replica = Replica::new();
    for _ in 0..2 {
        replica.record(&report(15, 150, false));
    }
    replica
}

#[test]
fn replicas_add_up_their_agents_responses_and_count_each_once() {
    let (mut one, mut other) = (Replica::new(), Replica::new());
    one.record(&report(15, 150, false));
    other.hear(&mut one);
    other.hear(&mut one);
    assert_eq!(other.tells(), None);
    other.record(&report(15, 150, false));
    assert_eq!(other.tells(), Some(1));
}

#[test]
fn the_samples_of_every_backend_reach_the_other_replicas() {
    let service = |n| {
        format!(
            "s{n:03}: {{routes: [{{path_prefix: /{n}}}], backends: {{eu: {{endpoints: ['http://a:1']}}}}}}"
        )
    };
    let services = Vec::from_iter((0..300).map(service)).join(", ");
    let yaml = format!("pops: {{fra1: {{region_order: [eu]}}}}\nservices: {{{services}}}");
    let fleet = Fleet::parse_lenient(&yaml, "fleet.yaml").unwrap();
    let Replica {
        mut baselines, now, ..
    } = Replica::new();
    let pop = PopId::new("fra1").unwrap();
    for n in (0..300).cycle().take(3000) {
        let mut report = report(15, 150, false);
        report.backend = format!("s{n:03}/eu");
        baselines.record(&fleet, &pop, &report, now);
    }
    let snapshot = baselines.take_unforwarded(&fleet, now);
    let reports = v1::LatencySnapshot::decode(&snapshot[..]).unwrap().reports;
    let backends = std::collections::BTreeSet::from_iter(reports.iter().map(|one| &one.backend));
    assert_eq!((backends.len(), reports.len()), (300, 300));
}

#[test]
fn baselines_are_sent_only_when_they_change() {
    let mut replica = experienced();
    let mut calm = report(15, 160, false);
    calm.version = replica.record(&calm).expect("the first version").version;
    assert!(calm.encoded_len() < 300);
    for _ in 0..100 {
        assert_eq!(replica.record(&calm), None);
    }
    let mut quicker = report(15, 10, false);
    quicker.version = calm.version;
    assert!((0..100).any(|_| replica.record(&quicker).is_some()));
}

#[test]
fn a_replica_that_starts_during_a_slowdown_does_not_take_it_for_normal() {
    let slowdown = |replica: &mut Replica, is_noticed| {
        for _ in 0..50 {
            replica.record(&report(15, 3000, is_noticed));
        }
        replica.tells()
    };
    assert_eq!(slowdown(&mut Replica::new(), true), None);

    let mut joining = Replica::new();
    joining.hear(&mut experienced());
    assert_eq!(slowdown(&mut joining, false), Some(1));

    let mut alone = Replica::new();
    let mut offer = report(0, 0, false);
    offer.learned = experienced().record(&offer);
    alone.record(&offer);
    assert_eq!(slowdown(&mut alone, false), Some(1));
}

#[test]
fn malformed_reports_and_unknown_backends_are_harmless() {
    let mut replica = Replica::new();
    let mut wild = report(0, 0, false);
    wild.keys = (0..10_001).map(|nth| u32::MAX - nth * 400_000).collect();
    wild.latencies = (0..=u8::MAX).cycle().take(9999).collect();
    let mut learned = v1::Baselines::default();
    learned.keys.clone_from(&wild.keys);
    learned.latencies.clone_from(&wild.latencies);
    wild.learned = Some(learned);
    let told = replica.record(&wild).expect("baselines");
    assert!(told.keys.len() <= Learner::MAX_BASELINES);
    wild.backend = "other/eu".to_owned();
    assert_eq!(replica.record(&wild), None);
    assert_eq!(replica.baselines.backends.len(), 1);
}
