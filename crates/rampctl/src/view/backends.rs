//! Renders the table of backends.

use rampmeter_api::v1::{Backend, BreakerState, Drain, Mode, Override, Traffic};

use crate::{
    style::{Tone, Word},
    table::Table,
    view::{
        Eye,
        outages::{self, Ongoing},
    },
    words,
};

/// A backend's NOTE column mentions retries, or requests abandoned by clients, only if they reach
/// this share of the backend's requests.
const NOTABLE: f64 = 0.05;

pub(crate) fn render(backends: &[Backend], outages: &Ongoing, eye: Eye) -> String {
    let mut table = Table::new(&[
        "BACKEND",
        "STATE",
        "MODE",
        "ADMISSION",
        "FOR",
        "REQ/S",
        "FAILING",
        "REJECTED/S",
        "P99",
        "NOTE",
    ]);
    for backend in backends {
        let traffic = backend.traffic.unwrap_or_default();
        table.row([
            Word::plain(&backend.name),
            words::state(backend.state()),
            mode(backend),
            admission(backend),
            words::ago(outages::since(backend, outages), eye.now).into(),
            words::rate(traffic.requests_per_second).into(),
            failing(&traffic),
            words::rate(traffic.rejected_per_second).into(),
            words::wire_duration(traffic.latency_p99).into(),
            note_with_outage(backend, outages, eye).into(),
        ]);
    }
    let mut out = table.render(eye.colour);
    // Add the footnote about the statistics' time window only on a terminal, so that scripts get
    // just the table.
    if eye.width.is_some() {
        Word::new("Rates, FAILING and P99 cover the last 10 s.", Tone::Faint)
            .write(&mut out, 0, eye.colour);
        out += "\n";
    }
    out
}

/// Formats the share of requests that a backend admits. A drained backend shows 0 %, regardless of
/// its breaker.
pub(crate) fn admission(backend: &Backend) -> Word {
    words::admission(if backend.drain.is_some() {
        0.0
    } else {
        backend.admission()
    })
}

/// Formats the mode of a backend's breaker, highlighting every mode other than the normal one,
/// ENFORCE.
pub(crate) fn mode(backend: &Backend) -> Word {
    match backend.mode() {
        Mode::Enforce => Word::plain(words::mode(Mode::Enforce)),
        other => Word::new(words::mode(other), Tone::Warn),
    }
}

pub(crate) fn failing(traffic: &Traffic) -> Word {
    failure_rate(traffic.failure_rate)
}

pub(crate) fn failure_rate(rate: Option<f64>) -> Word {
    match rate {
        None => Word::new("-", Tone::Faint),
        Some(rate) if rate >= 0.5 => Word::new(words::percent(rate), Tone::Bad),
        Some(rate) if rate >= 0.05 => Word::new(words::percent(rate), Tone::Warn),
        Some(rate) => Word::plain(words::percent(rate)),
    }
}

/// Returns the text of a backend's NOTE column: the summary of its ongoing outage, if any, followed
/// by the other details from [`note`].
pub(crate) fn note_with_outage(backend: &Backend, outages: &Ongoing, eye: Eye) -> String {
    match (outages.get(&backend.name), note(backend, eye)) {
        (None, note) => note,
        (Some(outage), note) if note.is_empty() => outage.summary.clone(),
        (Some(outage), note) => format!("{}; {note}", outage.summary),
    }
}

/// Returns the text of a backend's NOTE column, which holds details that have no column of their
/// own, such as throttling, overrides and drains.
pub(crate) fn note(backend: &Backend, eye: Eye) -> String {
    let mut notes = Vec::new();
    if let Some(left) = words::until(backend.retry_time, eye.now) {
        notes.push(format!("trial {left}"));
    }
    for lease in &backend.trial_leases {
        notes.push(format!("trial at {}", lease.agent));
    }
    if backend.trial_successes > 0 {
        let trials = words::count(backend.trial_successes, "trial");
        notes.push(format!("{trials} succeeded"));
    }
    for pop in &backend.pops {
        let share = words::percent(pop.admission());
        let state = pop.state().word();
        notes.push(format!("{} {state} {share}", pop.pop));
    }
    if let Some(share) = backend.throttle {
        notes.push(format!("throttled to {}", words::percent(share)));
    }
    if !backend.shedding.is_empty() {
        notes.push(format!("shedding {}", backend.shedding));
    }
    if backend.agents_open_locally > 0 && backend.state() != BreakerState::Open {
        let agents = words::count(backend.agents_open_locally, "agent");
        notes.push(format!("local breaker open at {agents}"));
    }
    let traffic = backend.traffic.unwrap_or_default();
    if traffic.queued > 0 {
        notes.push(format!("{} queued", traffic.queued));
    }
    for (per_second, what) in [
        (traffic.retries_per_second, "retries"),
        (traffic.client_gone_per_second, "abandoned by clients"),
    ] {
        if per_second >= NOTABLE * traffic.demand_per_second && per_second > 0.0 {
            notes.push(format!("{}/s {what}", words::rate(per_second)));
        }
    }
    let status = &backend.endpoint_status;
    let ill = status.iter().filter(|endpoint| !endpoint.healthy).count();
    if ill > 0 {
        notes.push(format!("{ill} of {} endpoints unhealthy", status.len()));
    }
    if let Some(over) = &backend.r#override {
        let left = words::until(over.expire_time, eye.now).unwrap_or_default();
        let mode = words::mode(over.mode());
        let Override { actor, reason, .. } = over;
        notes.push(format!("{mode} by {actor}, expires {left}: {reason}"));
    }
    if let Some(drain) = &backend.drain {
        let left = words::until(drain.expire_time, eye.now).unwrap_or_default();
        let Drain { actor, reason, .. } = drain;
        notes.push(format!("drained by {actor}, expires {left}: {reason}"));
    }
    notes.join("; ")
}
