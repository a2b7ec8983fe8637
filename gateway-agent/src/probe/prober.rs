//! Schedules health checks, with one task per endpoint. The tasks start at random times, so that
//! the checks are spread over the interval.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::SocketAddr,
    rc::Rc,
    time::Duration,
};

use agent_core::{
    clock,
    dice::uniform,
    fleet::drive::{Shared, stopped},
    health::findings::{Job, ProbeTarget},
};
use futures_util::{StreamExt, stream};
use tokio::{
    sync::{Notify, Semaphore, watch},
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, sleep_until},
};

use super::{addresses::AddressHealth, ask::ask, busy::TimedOut, connections, roles};
use crate::{
    attached::{Dialing, Proxy},
    config::host::SharedHost,
};

/// The maximum number of concurrent health checks. This leaves file descriptors for requests when
/// many endpoints do not respond.
pub(crate) const AT_A_TIME: usize = 128;

/// How often to re-evaluate whether this agent must health-check all endpoints itself because it has
/// no control plane, which checks should run ahead of schedule, and which role checks it must run.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// How many times more often than usual an endpoint is health-checked if it refuses connections or
/// was ejected for failing requests. Frequent checks return it to service sooner. The wait before a
/// new endpoint's first check is divided by the same number.
const SOONER: u32 = 5;

/// The random variation of the health check interval, as a fraction of that interval. It keeps
/// agents from all checking at the same moment.
const JITTER: f64 = 0.1;

/// The task that health-checks one endpoint.
struct ProbeTask {
    job: Job,
    task: AbortHandle,
    /// Wakes the task so that it runs the endpoint's next health check ahead of schedule.
    sooner: Rc<Notify>,
}

/// Runs the checks that are assigned to this agent, until `stop` is set.
pub async fn run(control: Shared, host: SharedHost, mut stop: watch::Receiver<bool>) {
    control.lock().extend(&Proxy);
    let changed = control.lock().probing.changed.clone();
    let permits = Rc::new(Semaphore::new(AT_A_TIME));
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::new();
    let mut connection_checks = connections::Checks::new(permits.clone());
    let mut role_checks = roles::Checks::default();
    loop {
        role_checks.follow(&control, &host);
        tokio::select! {
            biased;
            () = stopped(&mut stop) => return,
            () = sleep(CHECK_EVERY) => {
                let mut control = control.lock();
                let now = control.clock.now();
                for target in control.check_probes(now) {
                    if let Some(ProbeTask { sooner, .. }) = running.get(&target) {
                        sooner.notify_one();
                    }
                }
                continue;
            }
            () = changed.notified() => {}
            Some(_) = tasks.join_next() => continue,
        }
        connection_checks.follow(&control);
        let jobs = control.lock().probing.jobs();
        running.retain(|target, running: &mut ProbeTask| {
            let same = jobs.get(target) == Some(&running.job);
            if !same {
                running.task.abort();
            }
            same
        });
        for (target, job) in jobs {
            if let Entry::Vacant(permit) = running.entry(target) {
                let target = permit.key().clone();
                let permits = permits.clone();
                let sooner = Rc::new(Notify::new());
                let how = (job.clone(), sooner.clone(), permits);
                let task = tasks.spawn_local(watch((control.clone(), host.clone()), target, how));
                permit.insert(ProbeTask { job, task, sooner });
            }
        }
    }
}

/// Health-checks one endpoint periodically, until the task is aborted.
async fn watch(
    (control, host): (Shared, SharedHost),
    target: ProbeTarget,
    (job, sooner, permits): (Job, Rc<Notify>, Rc<Semaphore>),
) {
    let interval = job.check.interval;
    let first_within = if control.lock().probing.is_unchecked(&target) {
        interval / SOONER
    } else {
        interval
    };
    sleep(first_within.mul_f64(uniform())).await;
    let shared = control
        .lock()
        .backends
        .get(&target.backend)
        .map(|backend_state| backend_state.backend.shared.clone());
    // The backend has been removed from the configuration, so there is nothing to check.
    let Some(shared) = shared else { return };
    let probe = async |address: Option<SocketAddr>| {
        // Wait until the limit on concurrent health checks allows another. Acquiring cannot fail,
        // because the semaphore is never closed.
        let _place = permits.acquire().await;
        // Health checks use the same TLS settings as requests.
        let tls = Dialing::of(&shared).tls.load_full();
        let limits = host.load().config.upstream;
        ask(&job, address, tls.as_deref(), &limits).await
    };
    let mut health = AddressHealth::new(shared.clone());
    let limits = job.check.rise_fall();
    let mut timed_out = TimedOut::default();
    loop {
        let now = Instant::now();
        let next = now + interval.mul_f64(1.0 - JITTER + 2.0 * JITTER * uniform());
        let soonest = now + (interval / SOONER).max(CHECK_EVERY);
        let mut addresses = shared.addresses.of(&target.endpoint);
        let has_several = addresses.len() > 1;
        let is_whole = !has_several || control.lock().probing.checks_all_addresses(&target);
        addresses.retain(|one| {
            is_whole
                || one.is_unchecked()
                || shared
                    .addresses
                    .ejected_for(one, clock::instant())
                    .is_some()
        });
        timed_out.begin_round(&addresses);
        let round =
            stream::iter(&addresses).map(async |one| (one.clone(), probe(one.address).await));
        // Check at most half as many addresses at once as the agent-wide limit on concurrent health
        // checks. Otherwise a host name with many unresponsive addresses could block all other
        // checks.
        let mut round: Vec<_> = round.buffered(AT_A_TIME / 2).collect().await;
        timed_out.excuse_serving(&mut round, &shared.addresses);
        let failing = health.record(if has_several { &round } else { &[] }, limits);
        let best = round
            .into_iter()
            .map(|(_, answer)| answer)
            .reduce(Result::or);
        if let Some(answer) = best.filter(|_| is_whole) {
            let mut control = control.lock();
            let now = control.clock.now();
            control.probed(&target, limits, answer, now);
            control.probing.set_failing_addresses(&target, failing);
        }
        let wanted = async {
            sleep_until(soonest).await;
            sooner.notified().await;
        };
        tokio::select! {
            biased;
            () = sleep_until(next) => {}
            () = wanted => {}
        }
    }
}
