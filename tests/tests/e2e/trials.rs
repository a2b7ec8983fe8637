//! Tests that a half-open breaker allows only one trial request at a time across the fleet, even
//! when an agent or a replica crashes.

use std::time::{Duration, Instant};

use e2e::{Api, Fleet, FleetFile, RedisServer, eventually, settled};
use rampmeter_api::v1::{BreakerState, EventKind};
use rampmeter_demo::{
    backend::{Answer, Behaviour, Receipt, ScriptedBackend},
    load::Running,
};

const PAY: &str = "pay/us-east";
const SOON: Duration = Duration::from_secs(15);

/// A fleet whose only backend has failed, with continuous traffic for that backend.
struct Dead {
    fleet: Fleet,
    backend: ScriptedBackend,
    /// The load generator, which stops when dropped.
    _traffic: Running,
    /// The time by which every agent had stopped sending requests to the backend.
    quiet: Instant,
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_the_agent_that_holds_the_lease_moves_the_trial_to_another() {
    let mut dead = Dead::start(1, "memory", "3s").await;
    dead.backend.behave(Behaviour::all(Answer::Hang));
    let first = dead.next_trial(0).await;
    let holder = first.mark.clone().expect("a mark");
    dead.fleet.agent(&holder).process.kill();
    dead.backend.behave(Behaviour::ok());
    let second = dead.next_trial(1).await;
    assert_ne!(
        second.mark.as_ref(),
        Some(&holder),
        "the dead agent sends nothing"
    );
    dead.closes_with_one_trial_at_a_time(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_the_replica_that_granted_the_lease_leaves_one_trial_and_a_way_out() {
    let redis = RedisServer::start(&[]);
    let mut dead = Dead::start(2, &redis.url(), "3s").await;
    dead.backend.behave(Behaviour::all(Answer::Hang));
    dead.next_trial(0).await;
    let granted_by = dead.granting_replica().await;
    dead.fleet.control_planes[granted_by].process.kill();
    // The trial request times out after the replica that granted it has been killed.
    dead.backend.behave(Behaviour::ok());
    dead.closes_with_one_trial_at_a_time(1 - granted_by).await;
}

impl Dead {
    async fn start(replicas: usize, store: &str, time_out: &str) -> Self {
        let backend = ScriptedBackend::local("us-east")
            .await
            .expect("a free port");
        let file = FleetFile::new(2, &["us-east"])
            .service("pay", &[("us-east", backend.address())])
            .breaker("open_duration", "2s")
            .breaker("max_open_duration", "2s")
            .breaker("half_open_max_trials", 1)
            .breaker("ramp_duration", "1s")
            .timeout("response_headers", time_out)
            .timeout("total", time_out);
        let fleet = Fleet::start_with(&file, 2, replicas, store)
            .await
            .expect("a fleet");
        let traffic = fleet.load("pay", 100.0).start();
        eventually("calm traffic", SOON, || async {
            settled(backend.receipts().count() >= 100)
        })
        .await;
        backend.behave(Behaviour::status(503));
        for control_plane in &fleet.control_planes {
            eventually("open", SOON, || async {
                settled(
                    control_plane.api().await.ok()?.breaker(PAY).await.ok()? == BreakerState::Open,
                )
            })
            .await;
        }
        let broken = Instant::now();
        eventually("no request under way", SOON, || async {
            let still = backend
                .receipts()
                .since(Instant::now() - Duration::from_millis(300))
                .len();
            settled(broken.elapsed() > Duration::from_millis(300) && still == 0)
        })
        .await;
        Self {
            fleet,
            backend,
            _traffic: traffic,
            quiet: Instant::now(),
        }
    }

    async fn api(&self, replica: usize) -> Api {
        self.fleet.control_planes[replica]
            .api()
            .await
            .expect("a replica")
    }

    /// Returns the requests that reached the backend after every agent had stopped sending ordinary
    /// traffic.
    fn trials(&self) -> Vec<Receipt> {
        self.backend.receipts().since(self.quiet)
    }

    /// Waits for the trial request that follows the first `known` ones, and returns it.
    async fn next_trial(&self, known: usize) -> Receipt {
        eventually("a trial", Duration::from_secs(20), || async {
            self.trials().get(known).cloned()
        })
        .await
    }

    /// Returns the index of the replica that granted the latest trial lease.
    async fn granting_replica(&self) -> usize {
        let granted = eventually("the grant is known", SOON, || async {
            let events = self.api(0).await.events(PAY).await.ok()?;
            events
                .into_iter()
                .rev()
                .find(|event| event.kind() == EventKind::TrialGranted)
        })
        .await;
        let replicas = &self.fleet.control_planes;
        let named = replicas
            .iter()
            .position(|replica| replica.name == granted.actor);
        named.unwrap_or_else(|| panic!("no replica is called {:?}", granted.actor))
    }

    /// Waits until the recovered backend's breaker closes, and asserts that its trial requests
    /// arrived one at a time.
    async fn closes_with_one_trial_at_a_time(&self, replica: usize) {
        let api = self.api(replica).await;
        eventually("closed", Duration::from_secs(30), || async {
            settled(api.breaker(PAY).await.ok()? == BreakerState::Closed)
        })
        .await;
        let events = api.events(PAY).await.expect("events");
        let closing = events
            .iter()
            .rev()
            .find(|event| event.to_state() == BreakerState::Closed);
        let closing = closing
            .and_then(|event| event.event_time)
            .expect("a closing transition");
        let closed_ago = std::time::SystemTime::now()
            .duration_since(closing.try_into().expect("a time"))
            .unwrap_or_default();
        let closed = Instant::now() - closed_ago;
        for trial in self.trials().iter().filter(|trial| trial.at < closed) {
            assert_eq!(trial.outstanding, 1, "two trials at a time: {trial:?}");
        }
    }
}
