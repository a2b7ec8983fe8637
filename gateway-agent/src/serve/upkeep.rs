//! Periodically refreshes DNS records, referenced files and token verification keys, which can
//! change while the configuration stays the same. One core does this for the whole agent, and
//! requests only read the results.

use std::{rc::Rc, sync::Arc, time::Duration};

use agent_core::{admit::snapshot::Snapshot, dice::uniform};
use identity::jwt::Keys;
use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep},
};

use crate::{
    attached::Dialing, backend::discovery::names::Names, config::external::External, core::Core,
};

/// How often the agent checks whether backend host names must be resolved again, because of a new
/// configuration, a failed connection or an expired DNS TTL. A name is looked up at most once per
/// interval, however many connections fail.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The interval between routine DNS lookups and file checks. Up to 50% of random jitter is added.
const REFRESH: Duration = Duration::from_secs(10);

/// The interval between checks for newly configured sources of JWT verification keys. The interval
/// is short because requests have to wait until those keys are fetched.
const KEY_CHECK_EVERY: Duration = Duration::from_millis(250);

/// Runs the periodic refresh of DNS records, files and token keys. Never returns.
pub(crate) async fn run(core: Rc<Core>) {
    tokio::join!(refresh(&core), keep_keys(&core));
}

/// Refreshes DNS records and files periodically, and immediately when `renew` is notified.
async fn refresh(core: &Core) {
    let mut seen: Option<Arc<Snapshot>> = None;
    let mut due = Instant::now();
    let mut names = Names::default();
    loop {
        let snapshot = core.gate.snapshot();
        names.use_servers(&core.edge.host.load().config.dns_servers);
        let news = !seen
            .as_ref()
            .is_some_and(|seen| Arc::ptr_eq(seen, &snapshot));
        if news || due <= Instant::now() {
            names.resolve_all(&snapshot).await;
            reread(&snapshot).await;
            due = Instant::now() + REFRESH.mul_f64(1.0 + uniform() / 2.0);
            seen = Some(snapshot);
        } else {
            names.resolve_due(&snapshot).await;
        }
        tokio::select! {
            () = sleep(CHECK_EVERY) => {}
            () = core.edge.renew.notified() => due = Instant::now(),
        }
    }
}

/// Keeps one refresh task running for each configured source of token keys.
async fn keep_keys(core: &Core) {
    let mut tasks = JoinSet::new();
    let mut running = Vec::<(Arc<Keys>, AbortHandle)>::new();
    loop {
        let wanted = Vec::from_iter(External::of(&core.gate.snapshot()).all_keys().cloned());
        let is_gone =
            |(keys, _): &mut (Arc<Keys>, _)| !wanted.iter().any(|one| Arc::ptr_eq(one, keys));
        running
            .extract_if(.., is_gone)
            .for_each(|(_, task)| task.abort());
        for keys in wanted {
            if !running.iter().any(|(known, _)| Arc::ptr_eq(known, &keys)) {
                let own = keys.clone();
                running.push((
                    keys,
                    tasks.spawn_local(async move { own.keep_current().await }),
                ));
            }
        }
        while tasks.try_join_next().is_some() {}
        sleep(KEY_CHECK_EVERY).await;
    }
}

/// Reloads the files that have changed. The reads run on blocking threads, so that they do not
/// delay this core's requests.
async fn reread(snapshot: &Snapshot) {
    let external = External::of(snapshot).clone();
    // Reload the files that the configuration refers to. A panic during the reload is ignored,
    // because the next refresh tries again.
    let _ = tokio::task::spawn_blocking(move || external.reread()).await;
    for backend in snapshot.backends() {
        let dialing = Dialing::of(&backend.shared);
        let Some(tls) = dialing.tls.load_full() else {
            continue;
        };
        let before = tls.clone();
        let next = tokio::task::spawn_blocking(move || tls.reload()).await;
        let Ok(Some(next)) = next else { continue };
        // Install the reloaded TLS files only if no new configuration has replaced them in the
        // meantime.
        let still = dialing.tls.compare_and_swap(&before, Some(Arc::new(next)));
        if still.as_ref().is_some_and(|now| Arc::ptr_eq(now, &before)) {
            tracing::info!(backend = %backend.name, "reloaded the TLS files");
        }
    }
}
