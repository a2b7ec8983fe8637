//! Simulates one service's requests at one agent.

use std::time::Duration;

use fastrand::Rng;

use super::mix::{Kind, Mix, Sort};
use crate::{Timestamp, rollout::*};

#[derive(Debug, Clone, Copy)]
pub(super) enum Harm {
    Answers(ResponseClass),
    Slows,
    Hangs,
    NeedsRetry,
    FailsInTrailers,
    /// The backend sends a redirect.
    Redirects,
    /// The agent responds itself.
    Own(Effect),
}

/// One service's traffic at one agent.
#[derive(Default)]
pub(super) struct Flow {
    rate: f64,
    failing: f64,
    client_errors: f64,
    latency: f64,
    pub(super) totals: Totals,
    pub(super) tracker: ResponseTracker,
    pub(super) mix: Mix,
    pub(super) routes: RouteTracker,
    /// The time, and whether the agent is testing the new file.
    pub(super) now: Timestamp,
    pub(super) is_staged: bool,
}

impl Flow {
    pub(super) fn new(rate: f64, mix: Mix, dice: &mut Rng) -> Self {
        Self {
            mix,
            rate: rate * (0.5 + dice.f64()),
            failing: 0.1 * dice.f64().powi(6),
            client_errors: 0.3 * dice.f64().powi(4),
            latency: 0.005 + 0.2 * dice.f64(),
            ..Self::default()
        }
    }

    pub(super) fn step(
        &mut self,
        harm: Option<(Harm, f64, Option<Sort>)>,
        clients: usize,
        dice: &mut Rng,
    ) {
        for _ in 0..(self.rate * dice.f64() + dice.f64()) as u32 {
            let kind = self.mix.pick();
            let harm = harm.filter(|(_, share, only)| {
                dice.f64() < *share && only.is_none_or(|sort| sort == kind.sort)
            });
            let client = dice.usize(..clients);
            let client = kind.client.map_or(client, |only| only % clients);
            self.request(kind, harm.map(|(harm, ..)| harm), client, dice);
        }
    }

    pub(super) fn request(
        &mut self,
        kind: Kind,
        harm: Option<Harm>,
        client: usize,
        dice: &mut Rng,
    ) {
        let (identity, client) = (client, client % CLIENT_GROUPS);
        let totals = &mut self.totals;
        totals.started += 1;
        totals.clients[client].started += 1;
        let mut latency = kind.work + self.latency * (0.2 - dice.f64().max(1e-9).ln());
        let mut outcome = match dice.f64() {
            luck if luck < self.failing => Outcome::Failed,
            luck if luck < self.failing + self.client_errors => Outcome::ClientError,
            _ => self.mix.usual_outcome(kind),
        };
        let mut is_served_well = false;
        match harm {
            Some(Harm::Answers(instead)) => outcome = outcome_of(instead),
            Some(Harm::Own(effect)) => outcome = Outcome::Own(effect),
            Some(Harm::Hangs) => return,
            _ if outcome.is_error() => {}
            Some(Harm::Slows) => latency += 10.0 * self.latency + 0.3,
            Some(Harm::NeedsRetry) => totals.retried += 1,
            Some(Harm::FailsInTrailers) => totals.late_errors[ResponseClass::Failed as usize] += 1,
            Some(Harm::Redirects) => (outcome, is_served_well) = (Outcome::Redirected, true),
            None => is_served_well = kind.work == 0.0,
        }
        let (answer, latency) = (class_of(outcome), Duration::from_secs_f64(latency));
        totals.answers[answer as usize] += 1;
        totals.clients[client].served_well += u64::from(is_served_well);
        totals.clients[client].client_errors += u64::from(answer == ResponseClass::ClientError);
        totals.latencies[bucket_of(latency)] += u64::from(answer == ResponseClass::Served);
        if matches!(harm, Some(Harm::FailsInTrailers)) && !outcome.is_error() {
            outcome = Outcome::Failed;
        }
        let response = kind.response(identity, latency, self.now);
        self.routes
            .record(&response, (kind.group.part, outcome), 1, self.is_staged);
    }
}

fn outcome_of(class: ResponseClass) -> Outcome {
    match class {
        ResponseClass::Served => Outcome::Served,
        ResponseClass::ClientError => Outcome::ClientError,
        ResponseClass::Failed => Outcome::Failed,
        ResponseClass::Refused => Outcome::Rejected,
        ResponseClass::Unrouted => Outcome::Own(Effect::Unrouted),
    }
}

fn class_of(outcome: Outcome) -> ResponseClass {
    match outcome {
        Outcome::Failed | Outcome::Own(Effect::Timeout) => ResponseClass::Failed,
        Outcome::Rejected | Outcome::Own(Effect::Quota) => ResponseClass::Refused,
        Outcome::Own(Effect::Unrouted) => ResponseClass::Unrouted,
        _ if outcome.is_error() => ResponseClass::ClientError,
        _ => ResponseClass::Served,
    }
}
