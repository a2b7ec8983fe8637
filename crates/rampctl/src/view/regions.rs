//! Renders region outages, predictions of a region's loss, and region-wide drills.

use fleet_rules::text::escape;
use rampmeter_api::v1::{
    Drill, DrillState, Fate, ListDrillsResponse, ListRegionsResponse, LossTotal,
    PredictLossResponse, Prediction, RegionOutage, Survival,
};

use super::{Eye, drills::state};
use crate::{
    style::{Tone, Word},
    table::{Table, line},
    words,
};

/// The minimum number of requests that a drill must have seen for a "failed" result to be
/// meaningful. With fewer requests, the fleet cannot be expected to detect the injected fault.
const ENOUGH_REQUESTS: u64 = 10;

/// Returns the outages that have not ended.
pub(crate) fn ongoing(outages: &[RegionOutage]) -> impl Iterator<Item = &RegionOutage> {
    outages.iter().filter(|outage| outage.end_time.is_none())
}

pub(crate) fn list(answer: &ListRegionsResponse, eye: Eye) -> String {
    let outages = answer.regions.iter().flat_map(|region| &region.outage);
    let mut text: String = outages
        .clone()
        .filter(|outage| outage.end_time.is_none())
        .map(|one| outage(one, eye))
        .collect();
    let mut table = Table::new(&["REGION", "ALL REQUESTS SERVED WITHOUT IT?"]);
    for region in &answer.regions {
        table.row([Word::plain(&region.name), total(region.loss.as_ref())]);
    }
    text += &table.render(eye.colour);
    for ended in outages.filter(|outage| outage.end_time.is_some()) {
        text += &format!("\n{}\n", escape(&ended.summary));
    }
    text
}

fn outage(outage: &RegionOutage, eye: Eye) -> String {
    let mut table = Table::new(&["SERVICE", "OUTCOME", "AFFECTED/S", "FAILED", "REJECTED"]);
    for one in &outage.services {
        let fate = match one.fate() {
            _ if one.recovered => Word::new("recovered", Tone::Good),
            Fate::Shed => Word::new("partly shed", Tone::Bad),
            Fate::NeedsApproval => Word::new("awaiting approval", Tone::Bad),
            Fate::Stays => Word::new("not moved", Tone::Bad),
            Fate::Nowhere => Word::new("no other region", Tone::Bad),
            _ => Word::plain("moved"),
        };
        table.row([
            Word::plain(&one.service),
            fate,
            words::rate(one.hurt_per_second).into(),
            Word::plain(one.failed_requests),
            Word::plain(one.refused_requests),
        ]);
    }
    format!(
        "{}\n{}\n",
        line(&[], &Word::new(&outage.summary, Tone::Bad), eye.colour),
        table.render(eye.colour)
    )
}

fn total(total: Option<&LossTotal>) -> Word {
    total.map_or_else(
        || Word::plain("-"),
        |total| {
            Word::new(
                &total.summary,
                match total.survival() {
                    Survival::Yes if total.services_with_waiting_writes == 0 => Tone::Good,
                    Survival::No => Tone::Bad,
                    _ => Tone::Warn,
                },
            )
        },
    )
}

pub(crate) fn loss(region: &str, answer: &PredictLossResponse, eye: Eye) -> String {
    let mut totals = Table::plain();
    totals.row([Word::new("now", Tone::Faint), total(answer.now.as_ref())]);
    totals.row([
        Word::new("at the last day's peak", Tone::Faint),
        total(answer.peak.as_ref()),
    ]);
    format!(
        "Would all requests be served without {}?\n{}\n{}",
        escape(region),
        totals.render(eye.colour),
        services(answer, eye)
    )
}

pub(crate) fn services(answer: &PredictLossResponse, eye: Eye) -> String {
    let word = |prediction: &Option<Prediction>| {
        let prediction = prediction.clone().unwrap_or_default();
        Word::new(
            &prediction.summary,
            match prediction.fate() {
                Fate::Unaffected | Fate::Moved if !prediction.writes_wait => Tone::Plain,
                Fate::Unaffected | Fate::Moved | Fate::Unknown => Tone::Warn,
                _ => Tone::Bad,
            },
        )
    };
    let mut table = Table::new(&["SERVICE", "NOW", "AT PEAK"]);
    for one in &answer.services {
        table.row([Word::plain(&one.service), word(&one.now), word(&one.peak)]);
    }
    table.render(eye.colour)
}

/// Returns whether a drill failed and saw too few requests for that result to be meaningful.
pub(crate) fn has_too_few_requests(drill: &Drill) -> bool {
    drill.state() == DrillState::Failed
        && drill
            .report
            .as_ref()
            .is_none_or(|report| report.requests < ENOUGH_REQUESTS)
}

pub(crate) fn drills(answer: &ListDrillsResponse, eye: Eye) -> String {
    let mut table = Table::new(&[
        "BACKEND", "RESULT", "REQUESTS", "FAILED", "REJECTED", "DRILL",
    ]);
    for drill in &answer.drills {
        let result = if has_too_few_requests(drill) {
            Word::plain("too few requests")
        } else {
            state(drill.state())
        };
        let report = drill.report.clone().unwrap_or_default();
        table.row([
            Word::plain(&drill.backend),
            result,
            Word::plain(report.requests),
            Word::plain(report.failed),
            Word::plain(report.shed),
            Word::plain(&drill.id),
        ]);
    }
    table.render(eye.colour)
}
