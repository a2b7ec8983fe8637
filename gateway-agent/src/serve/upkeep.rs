//! Refreshes DNS names, files and keys of tokens while the configuration stays the same. One core does it for all;
//! requests only read the results.

use std::{rc::Rc, sync::Arc, time::Duration};

use fleet_client::{admit::snapshot::Snapshot, dice::uniform};
use identity::jwt::Keys;
use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep},
};

use crate::{
    attached::Dialing, backend::discovery::names::Names, config::external::External, core::Core,
};

/// Interval of checks for a new configuration, for failed connections and for expired TTLs. So a name is looked up
/// at most this often, however many connections fail.
const LOOK: Duration = Duration::from_secs(1);

/// Interval of DNS look-ups and file checks, plus up to half of it at random.
const REFRESH: Duration = Duration::from_secs(10);

/// Interval of checks for new sources of keys, for which requests wait.
const LOOK_FOR_KEYS: Duration = Duration::from_millis(250);

/// Runs for ever.
pub(crate) async fn run(core: Rc<Core>) {
    tokio::join!(refresh(&core), keep_keys(&core));
}

/// Refreshes names and files, and at once when woken.
async fn refresh(core: &Core) {
    let mut seen: Option<Arc<Snapshot>> = None;
    let (mut due, mut names) = (Instant::now(), Names::default());
    loop {
        let snapshot = core.gate.snapshot();
        names.use_servers(&core.edge.host.load().options.dns_servers);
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
            () = sleep(LOOK) => {}
            () = core.edge.renew.notified() => due = Instant::now(),
        }
    }
}

/// Runs one task for each source of keys.
async fn keep_keys(core: &Core) {
    let (mut tasks, mut running) = (JoinSet::new(), Vec::<(Arc<Keys>, AbortHandle)>::new());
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
        sleep(LOOK_FOR_KEYS).await;
    }
}

/// Reads files again that changed, away from this core's requests.
async fn reread(snapshot: &Snapshot) {
    let external = External::of(snapshot).clone();
    // A read that panicked is tried again in its turn.
    let _ = tokio::task::spawn_blocking(move || external.reread()).await;
    for backend in snapshot.backends() {
        let dialing = Dialing::of(&backend.shared);
        let Some(tls) = dialing.tls.load_full() else {
            continue;
        };
        let before = tls.clone();
        let next = tokio::task::spawn_blocking(move || tls.reload()).await;
        let Ok(Some(next)) = next else { continue };
        // Unless another configuration came meanwhile.
        let still = dialing.tls.compare_and_swap(&before, Some(Arc::new(next)));
        if still.as_ref().is_some_and(|now| Arc::ptr_eq(now, &before)) {
            tracing::info!(backend = %backend.name, "TLS files were read again");
        }
    }
}
