//! Generates a service's routes, methods and paths, each with its own share of the requests and its
//! own usual errors.

use std::{collections::BTreeMap, time::Duration};

use fastrand::Rng;

use crate::{
    Timestamp,
    rollout::{CLIENT_GROUPS, Effect, Outcome, RequestGroup},
    traffic::{Attempt, End, Method},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sort {
    Read,
    Write,
    Export,
    WebSocket,
}

/// The requests with one method for one path.
#[derive(Debug, Clone, Copy)]
pub(super) struct Kind {
    pub(super) group: RequestGroup,
    pub(super) sort: Sort,
    weight: f64,
    /// The time that a request takes beyond the service's latency, in seconds.
    pub(super) work: f64,
    /// The only client that sends such requests, as for a webhook.
    pub(super) client: Option<usize>,
    /// The shares of requests that get a 4xx response, are denied, hang, or are redirected.
    usual: [f64; 4],
}

impl Kind {
    fn new(route: u64, method: Method, part: u8, sort: Sort, weight: f64) -> Self {
        Self {
            group: RequestGroup::new(route, method, part),
            sort,
            weight,
            work: if sort == Sort::Export { 1.5 } else { 0.0 },
            client: None,
            usual: [0.0; 4],
        }
    }

    pub(super) fn response(&self, client: usize, latency: Duration, at: Timestamp) -> Attempt {
        Attempt {
            endpoint: 0,
            route: self.group.route,
            method: self.group.method,
            status: 200,
            end: End::Served,
            // The simulation decides a request's fate when the request ends.
            began: at,
            at,
            latency: Some(latency),
            slow: false,
            was_overdue: false,
            url: 0,
            client: client as u64,
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Mix {
    kinds: Vec<Kind>,
    dice: Rng,
    /// Whether a timeout ends a hanging request before its client leaves.
    pub(super) cuts_hanging_requests: bool,
}

impl Default for Mix {
    fn default() -> Self {
        Self {
            kinds: vec![Kind::new(1, Method::Get, 0, Sort::Read, 1.0)],
            dice: Rng::with_seed(0),
            cuts_hanging_requests: false,
        }
    }
}

impl Mix {
    /// Returns up to six routes. The first also has a few writes, exports and WebSockets, and others
    /// have dead links, logins that fail, forms that redirect, and webhooks.
    pub(super) fn random(service: usize, seed: u64) -> Self {
        let mut dice = Rng::with_seed(seed.wrapping_mul(31) ^ ((service as u64 + 1) << 32));
        let first = 100 * (service as u64 + 1);
        let any_path = |dice: &mut Rng| RequestGroup::part_of(dice.u64(..));
        let mut kinds = Vec::new();
        for route in first..=first + dice.u64(..6) {
            let (weight, paths) = (dice.f64().powi(2), [1, 4, 30][dice.usize(..3)]);
            let denied = f64::from(dice.u8(..3) == 0) * 0.2 * dice.f64().powi(3);
            for nth in 0..paths + dice.u8(..3) {
                let (method, sort) = match nth.checked_sub(paths) {
                    None => (Method::Get, Sort::Read),
                    Some(0) => (Method::Put, Sort::Write),
                    Some(_) => (Method::Delete, Sort::Write),
                };
                let share = if sort == Sort::Read { 1.0 } else { 0.1 } / f64::from(nth + 1);
                let mut kind = Kind::new(route, method, any_path(&mut dice), sort, weight * share);
                let is_dead = nth > 2 && dice.u8(..10) == 0;
                kind.client = (nth > 0 && dice.u8(..10) == 0).then(|| dice.usize(..CLIENT_GROUPS));
                kind.usual = [
                    f64::from(is_dead).max(0.5 * dice.f64().powi(8)),
                    denied,
                    0.01 * dice.f64().powi(4),
                    f64::from(nth > 0 && dice.u8(..8) == 0) * dice.f64().sqrt(),
                ];
                kinds.push(kind);
            }
        }
        let all: f64 = kinds.iter().map(|kind| kind.weight).sum();
        for (method, part, sort, share) in [
            (Method::Post, any_path(&mut dice), Sort::Write, 0.03),
            (Method::Get, any_path(&mut dice), Sort::Export, 0.015),
            (Method::Get, RequestGroup::WEBSOCKETS, Sort::WebSocket, 0.01),
        ] {
            kinds.push(Kind::new(first, method, part, sort, share * all));
        }
        Self {
            kinds,
            dice,
            cuts_hanging_requests: false,
        }
    }

    /// Returns this mix as one agent sees it. The agents of each POP have their own shares and errors.
    pub(super) fn at_agent(&self, agent: usize) -> Self {
        let mut mix = self.clone();
        let mut of_pop = Rng::with_seed(self.dice.get_seed() ^ (agent as u64 % 4));
        for kind in &mut mix.kinds {
            kind.weight *= 0.3 + 1.4 * of_pop.f64();
            kind.usual[0] *= 0.5 + 1.5 * of_pop.f64();
        }
        mix.dice = Rng::with_seed(of_pop.u64(..) ^ agent as u64);
        mix
    }

    /// Returns the key of each route, and whether the route has an access rule.
    pub(super) fn routes(&self) -> impl Iterator<Item = (u64, bool)> {
        let mut routes = BTreeMap::<u64, bool>::new();
        for kind in &self.kinds {
            *routes.entry(kind.group.route).or_default() |= kind.usual[1] > 0.0;
        }
        routes.into_iter()
    }

    pub(super) fn pick(&mut self) -> Kind {
        let mut left = self.dice.f64() * self.kinds.iter().map(|kind| kind.weight).sum::<f64>();
        let picked = self.kinds.iter().find(|kind| {
            left -= kind.weight;
            left <= 0.0
        });
        *picked.unwrap_or(&self.kinds[0])
    }

    /// Returns what a request gets if neither the change nor an outage harms it.
    pub(super) fn usual_outcome(&mut self, kind: Kind) -> Outcome {
        let of_hanging = if self.cuts_hanging_requests {
            Outcome::Own(Effect::Timeout)
        } else {
            Outcome::Failed
        };
        let outcomes = [
            Outcome::ClientError,
            Outcome::Own(Effect::Deny),
            of_hanging,
            Outcome::Redirected,
        ];
        let mut chances = outcomes.into_iter().zip(kind.usual);
        let found = chances.find(|(_, share)| self.dice.f64() < *share);
        found.map_or(Outcome::Served, |(outcome, _)| outcome)
    }
}
