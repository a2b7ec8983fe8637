//! A model of a plain proxy with nginx's defaults: round robin over the first region, with the
//! other regions as `backup` servers. After a connection failure, the endpoint is skipped for ten
//! seconds and the request goes to the next endpoint. HTTP error statuses do not count as failures.

use std::{cell::Cell, rc::Rc, time::Duration};

use super::upstream::{ByEndpoint, Failure, Upstream};
use crate::{
    model::{
        backends::Backends,
        callers::{Answer, Gateways},
    },
    scenario::{Instance, calls::Call},
};

/// nginx's `fail_timeout`: the seconds for which a failed endpoint is skipped.
const LEFT_OUT: f64 = 10.0;

/// nginx's default for `proxy_connect_timeout` and `proxy_read_timeout`.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Plain {
    upstream: Upstream,
    /// The time at which each failed endpoint may be tried again.
    left_out: ByEndpoint<Cell<Option<f64>>>,
    /// Each gateway's round-robin positions: one for its first region, and one for the backup
    /// regions.
    turns: Vec<[Cell<usize>; 2]>,
}

impl Plain {
    pub(super) fn new(backends: &Rc<Backends>) -> Self {
        Self {
            upstream: Upstream::new(backends, TIMEOUT, TIMEOUT),
            left_out: ByEndpoint::new(backends),
            turns: vec![Default::default(); backends.stage.scenario.agents],
        }
    }

    fn next(&self, call: &Call, order: &[usize], tried: &[Instance]) -> Option<Instance> {
        let gateway = call.agent;
        let stage = &self.upstream.backends.stage;
        let now = self.upstream.backends.now();
        let (first, backups) = order.split_at(1);
        let endpoints = stage.scenario.endpoints_at(now);
        // nginx never skips an endpoint if it is the only one.
        let is_only = backups.is_empty() && endpoints == 1;
        let may_use = |instance: &Instance| {
            let until = self.left_out.get(gateway, *instance).get();
            !tried.contains(instance) && (is_only || until.is_none_or(|until| until <= now))
        };
        let mut groups = [first, backups].into_iter().zip(&self.turns[gateway]);
        let instance = groups.find_map(|(regions, turn)| {
            let all = regions.len() * endpoints;
            let instance = |at: usize| Instance {
                region: regions[at / endpoints],
                endpoint: at % endpoints,
            };
            if stage.scenario.sticky {
                let usable = (0..all).map(instance).filter(may_use);
                return stage.scenario.own_endpoint(call.user, usable, now);
            }
            let instances = (0..all).map(|_| {
                let at = turn.get() % all;
                turn.set((at + 1) % all);
                instance(at)
            });
            instances.into_iter().find(may_use)
        })?;
        // Only one request retries a failed endpoint. Other requests keep skipping the endpoint
        // until that request gets a response.
        let left_out = self.left_out.get(gateway, instance);
        left_out.update(|until| until.map(|_| now + LEFT_OUT));
        Some(instance)
    }

    /// Sends a request, trying the regions in the given order. `last` is set to each endpoint as it
    /// is tried.
    pub(super) async fn ask_in(
        &self,
        call: &Call,
        order: &[usize],
        last: &Cell<Option<Instance>>,
    ) -> Answer {
        let mut tried = Vec::new();
        while let Some(instance) = self.next(call, order, &tried) {
            last.set(Some(instance));
            let left_out = self.left_out.get(call.agent, instance);
            let is_retrial = left_out.get().is_some();
            match self.upstream.send(call, instance).await {
                Ok(status) => {
                    left_out.update(|until| until.filter(|_| !is_retrial));
                    let region = instance.region;
                    return Answer::From { region, status };
                }
                Err(Failure::Cut) => break,
                Err(failure) => {
                    left_out.set(Some(self.upstream.backends.now() + LEFT_OUT));
                    if failure == Failure::Sent && !call.kind.method.is_idempotent() {
                        break;
                    }
                    tried.push(instance);
                }
            }
        }
        Answer::Broken
    }
}

impl Gateways for Plain {
    async fn ask(&self, call: &Call) -> Answer {
        let order = self.upstream.backends.stage.order(call.agent);
        self.ask_in(call, order, &Cell::default()).await
    }
}
