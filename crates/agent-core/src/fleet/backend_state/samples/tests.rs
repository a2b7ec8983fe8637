use std::time::{Duration, Instant};

use fleet_rules::{
    FailureKind, OutcomeClass,
    traffic::{Method, Row, Subject},
};
use rampmeter_api::{convert::attempts, v1};
use tokio::sync::mpsc;

use crate::{
    admit::{permit::Permit, service::RequestInfo},
    config::configuration::{ConfigSource, FleetText},
    fleet::{
        control::Control,
        link::{CALM, HOT, Link, QUEUE},
    },
    tests::control::{fleet, identity},
};

const FAILED: OutcomeClass = OutcomeClass::Failure(FailureKind::Http5xx);

struct Agent {
    control: Control,
    sent: mpsc::Receiver<v1::ConnectRequest>,
}

impl Agent {
    fn new(cores: usize) -> Self {
        let mut control = Control::new(identity(), cores);
        let (text, now) = (FleetText::read(1, fleet("")), control.clock.now());
        let installed = control.install_text(ConfigSource::ControlPlane, text, now);
        installed.expect("a good configuration");
        let (up, sent) = mpsc::channel(QUEUE);
        control.link = Some(Link::new(up, CALM, HOT));
        Self { control, sent }
    }

    /// Returns the permit of a request on `core` that has got a response with `status`.
    fn responded(&self, core: usize, status: u16) -> Permit {
        let service = self.control.table.load().services["pay"].clone();
        let gate = self.control.gates().remove(core);
        let admitted = gate.admit(&service, &RequestInfo::default(), &|_| false);
        let mut permit = admitted.expect("the breaker is closed");
        let targets = service.regions[0].shared.addresses.targets();
        permit.sending(&targets[0], 0, Method::Post, Instant::now());
        permit.responded(status);
        permit.answered(Duration::from_millis(5));
        permit
    }

    /// Runs the background task at a time `later` than now, and returns the rows that it reports.
    fn rows(&mut self, later: Duration) -> Vec<Row> {
        let now = self.control.clock.now() + later;
        self.control.turn(now);
        let messages = std::iter::from_fn(|| self.sent.try_recv().ok());
        let reports = messages.flat_map(|message| message.attempts);
        let rows = reports.flat_map(|report| report.rows);
        rows.filter_map(|row| attempts::from_row(&row, 0, now))
            .collect()
    }
}

#[test]
fn any_number_of_cores_gives_the_same_rows() {
    for cores in [1, 16] {
        let mut agent = Agent::new(cores);
        for (nth, status) in [200, 404, 200].into_iter().cycle().take(30).enumerate() {
            let permit = agent.responded(nth % cores, status);
            permit.finish(OutcomeClass::Success, None);
        }
        agent.responded(cores - 1, 500).finish(FAILED, None);
        let rows = agent.rows(Duration::ZERO);
        assert_eq!(rows.len(), 2);
        assert!(
            rows.iter()
                .any(|row| row.subject == Subject::Route(0, Method::Post))
        );
        for row in rows {
            assert_eq!(row.summary.statuses(), [(200, 20), (404, 10), (500, 1)]);
            let tally = row.summary.tally;
            assert_eq!(
                (tally.served, tally.client_errors, tally.failed),
                (20, 10, 1)
            );
        }
    }
}

#[test]
fn a_failed_attempt_is_reported_once_and_before_its_retry_ends() {
    let mut agent = Agent::new(1);
    let pending = agent.responded(0, 500).finish_attempt(FAILED, None);
    let rows = agent.rows(Duration::ZERO);
    assert_eq!(
        Vec::from_iter(rows.iter().map(|row| row.faults.len())),
        [1, 1]
    );
    drop(pending);
    assert_eq!(agent.rows(CALM), []);
}

#[test]
fn the_last_rows_of_a_backend_that_has_become_idle_are_reported() {
    let mut agent = Agent::new(1);
    agent.responded(0, 200).finish(OutcomeClass::Success, None);
    agent.rows(Duration::ZERO);
    let later = (1..=61).flat_map(|seconds| agent.rows(seconds * CALM));
    assert_eq!(later.count(), 2);
}
