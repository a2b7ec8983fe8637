//! Describes the report on SHADOW mode in sentences, keeping measurements and estimates apart.

use std::time::Duration;

use fleet_rules::text::whole;
use rampmeter_api::v1::{self, ShadowCause};

/// Returns the number of requests that failed, were abandoned or were rejected.
pub(super) fn unserved(outcomes: Option<v1::ShadowOutcomes>) -> f64 {
    outcomes.map_or(0.0, |of| of.failed + of.abandoned + of.rejected)
}

/// Fills in the sentences of a report whose figures are complete. `saved_earlier` is the part of
/// the saved requests that older versions estimated.
pub(super) fn describe(report: &mut v1::GetShadowReportResponse, saved_earlier: f64) {
    let total = |of: fn(&v1::ShadowEstimate) -> f64| report.services.iter().map(of).sum::<f64>();
    let mut all = v1::ShadowOutcomes::default();
    for one in report.services.iter().filter_map(|one| one.outcomes) {
        all.requests += one.requests;
        all.served += one.served;
        all.failed += one.failed;
        all.abandoned += one.abandoned;
        all.rejected += one.rejected;
    }
    let incidents = total(|one| one.incidents.into());
    let (saved, unknown) = (total(|one| one.saved), total(|one| one.not_estimated));
    report.summary = if report.services.is_empty() {
        "no service is in SHADOW mode".to_owned()
    } else if incidents + saved > 0.0 {
        let (refused, harmed) = (total(|one| one.refused), total(|one| one.harmed));
        // Older versions did not record what clients got, so their estimates give no shares.
        let shares = (saved_earlier == 0.0 && (saved - harmed).abs() >= 1.0).then(|| {
            let before = unserved(Some(all));
            let [before, after] =
                [before, before - saved + harmed].map(|n| percent(n, all.requests));
            format!(". In total, {after} of requests would have gone unserved instead of {before}")
        });
        format!(
            "ENFORCE mode would have saved {} from failing and rejected {}{}{}",
            requests(saved),
            whole(refused),
            of_rejected(refused, harmed),
            shares.unwrap_or_default()
        )
    } else if all.requests > 0.0 {
        format!(
            "ENFORCE mode would have rejected none of the {}, because no incident occurred",
            requests(all.requests)
        )
    } else {
        "No request has been observed in SHADOW mode, so nothing can be estimated".to_owned()
    };
    if all.requests > 0.0 {
        report.measured = clients_got(all);
    }
    let unlisted = incidents - report.incidents.len() as f64;
    let has_failover = report
        .incidents
        .iter()
        .any(|one| one.saved > one.saved_by_limit);
    let has_limit = report.incidents.iter().any(|one| one.saved_by_limit > 0.0);
    let notes = [
        (incidents + saved == 0.0 && all.requests > 0.0).then(|| {
            "A period without incidents shows that enforcing would have done no harm, but not what \
             it would gain in an outage."
                .to_owned()
        }),
        has_failover.then(|| {
            "Failover is assumed to work: other regions serve the moved requests, up to their \
             capacity_rps if it is set."
                .to_owned()
        }),
        has_limit.then(|| {
            "An overloaded backend is assumed to keep the throughput that it showed before its \
             clients began to time out."
                .to_owned()
        }),
        (unknown > 0.0).then(|| {
            format!(
                "The effect of a concurrency limit on {} that timed out is unknown, and counts as zero.",
                requests(unknown)
            )
        }),
        (unserved(Some(all)) > 0.0).then(|| {
            "Ejections already apply in SHADOW mode, so they add nothing. Retries, and moving a \
             single failing route to another region, are not estimated."
                .to_owned()
        }),
        (saved_earlier > 0.0).then(|| {
            format!(
                "An older version estimated {} of the saved requests, and recorded no incidents.",
                whole(saved_earlier)
            )
        }),
        (unlisted > 0.0)
            .then(|| format!("The totals include smaller incidents that are not listed: {unlisted}.")),
    ];
    report.notes = notes.into_iter().flatten().collect();
}

/// Fills in the sentences of an incident whose figures are complete.
pub(super) fn describe_incident(incident: &mut v1::ShadowIncident, unobserved: Duration) {
    let what = match incident.cause() {
        ShadowCause::Overload => "had more requests than it could serve",
        ShadowCause::Timeouts => "did not respond in time",
        ShadowCause::Errors => "returned errors or refused connections",
        ShadowCause::AboveCapacity => "had more requests than its configured capacity",
        _ => "was slow or had a few errors",
    };
    incident.summary = format!("{} {what}", incident.backends.join(" and "));
    incident.measured = clients_got(incident.outcomes.unwrap_or_default());
    if unobserved >= Duration::from_secs(1) {
        let seconds = unobserved.as_secs();
        incident.measured += &format!(" No replica was counting for {seconds} s.");
    }
    incident.estimated = estimated(incident);
}

/// Describes measured outcomes, such as "Of 380 requests, 343 (90%) failed."
fn clients_got(outcomes: v1::ShadowOutcomes) -> String {
    let all = requests(outcomes.requests);
    let unserved = unserved(Some(outcomes));
    let part = format!(
        "{} ({})",
        whole(unserved),
        percent(unserved, outcomes.requests)
    );
    let kinds = [
        (outcomes.failed, "failed"),
        (
            outcomes.abandoned,
            "timed out or got cancelled at the client",
        ),
        (outcomes.rejected, "got rejected by a limit or an operator"),
    ];
    match &Vec::from_iter(kinds.into_iter().filter(|(count, _)| *count > 0.0))[..] {
        [] => format!("Of {all}, none went unserved."),
        [(_, kind)] => format!("Of {all}, {part} {kind}."),
        kinds => {
            let kinds = kinds
                .iter()
                .map(|(count, kind)| format!("{} {kind}", whole(*count)));
            format!(
                "Of {all}, {part} went unserved: {}.",
                Vec::from_iter(kinds).join(", ")
            )
        }
    }
}

fn percent(part: f64, all: f64) -> String {
    match 100.0 * part / all {
        ..=0.0 => "0%".to_owned(),
        ..0.01 => "under 0.01%".to_owned(),
        share @ ..1.0 => format!("{share:.2}%"),
        share => format!("{share:.0}%"),
    }
}

/// Continues a sentence about `refused` requests with what SHADOW mode did with them.
fn of_rejected(refused: f64, harmed: f64) -> String {
    if harmed > 0.0 {
        format!(
            "; {} of the rejected requests were in fact served successfully",
            whole(harmed)
        )
    } else if refused > 0.0 {
        ", which went unserved anyway".to_owned()
    } else {
        String::new()
    }
}

fn estimated(incident: &v1::ShadowIncident) -> String {
    let failed_over = incident.saved - incident.saved_by_limit;
    let throughput = incident.throughput_per_second;
    let sentences = [
        (incident.saved_by_limit > 0.0).then(|| {
            format!(
                "A concurrency limit would have kept the throughput at {throughput:.*} requests/s, \
                 and saved {}.",
                usize::from(throughput < 10.0),
                requests(incident.saved_by_limit)
            )
        }),
        (failed_over > 0.0)
            .then(|| format!("Failover would have saved {}.", requests(failed_over))),
        (incident.refused > 0.0).then(|| {
            format!(
                "For lack of room, agents would have rejected {}{}.",
                requests(incident.refused),
                of_rejected(incident.refused, incident.harmed)
            )
        }),
        (incident.not_estimated > 0.0).then(|| {
            "The effect of a concurrency limit cannot be estimated, because no responses showed \
             how much the backend could serve."
                .to_owned()
        }),
    ];
    let sentences = Vec::from_iter(sentences.into_iter().flatten());
    if sentences.is_empty() {
        "ENFORCE mode would have served about as many requests.".to_owned()
    } else {
        sentences.join(" ")
    }
}

fn requests(count: f64) -> String {
    let plural = if count == 1.0 { "" } else { "s" };
    format!("{} request{plural}", whole(count))
}
