//! Advances a backend's local breaker, and publishes the resulting admission rule to requests.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use fleet_rules::{
    Circuit, Mix, Mode,
    breaker::{BreakerEvent, StateName, TrialOutcome},
    explain,
    rules::Mechanism,
};
use rampmeter_api::convert::decision::Decision;

use super::{BackendState, Change, Context};
use crate::{
    admit::{
        counts::diversion::DiversionReason,
        lease::Lease,
        rejection::RejectionReason,
        rule::{AdmissionRule, Inputs, Rule, ruling},
    },
    clock::unix_ms,
    fleet::{apply::ReceivedDecision, local::EvaluationInputs},
};

/// The number of breaker state changes that are kept per backend for the admin port's `/state`
/// page.
const MAX_CHANGES: usize = 16;

impl BackendState {
    /// Advances the backend's local breaker and recomputes its admission rule. Returns the outcome
    /// of each finished trial that the control plane had granted, so that the outcomes can be
    /// reported.
    pub fn refresh(&mut self, context: &Context<'_>) -> Vec<(Arc<Lease>, TrialOutcome)> {
        let now = context.now;
        let fresh = context
            .held
            .is_some_and(|held| held.is_fresh(now, context.valid_for));
        let over = context.held.and_then(|held| held.decision.over.as_ref());
        self.overridden = over.is_some_and(|over| now < over.expires);
        self.expire_moved_reads(fresh, now);
        self.move_local(context, fresh);
        let avoid = &self.backend.shared.avoid;
        let policy = &self.local.configured;
        self.is_avoided = avoid.holds(DiversionReason::Slow, now);
        let is_enforced = self.mode(context) == Mode::Enforce;
        avoid.set_resets_count(is_enforced && !policy.has_fixed_failure_rate());
        let needs_standby = context.alone && self.local.breaker.is_failing(now);
        // Check before storing, because an unnecessary write would slow down other cores.
        if avoid.needs_standby.load(Relaxed) != needs_standby {
            avoid.needs_standby.store(needs_standby, Relaxed);
        }
        let ended = self.ended_leases(now);
        let rule = AdmissionRule::of(&Inputs {
            decision: context.held.map(|held| &held.decision),
            fresh,
            pop: &context.identity.pop,
            policy: &self.local.configured,
            local: self.local.circuit(),
            leases: &self.leases,
            local_lease: self.local.lease(),
            mix: Mix::of(self.wanted),
            now,
        });
        let mut rule = self.throttle(rule, context);
        if rule.throttle().is_some() {
            self.publish_read_share();
        }
        // Retry-After depends on how long traffic takes to ramp up after a recovery. A backend with
        // no alternative region has a separate ramp duration (zero by default), so use that
        // duration here.
        if let Rule::Refuse {
            ramp,
            reason: RejectionReason::Local,
            ..
        } = &mut rule.rule
            && context.alone
        {
            *ramp = self.local.configured.alone().ramp_duration;
        }
        let before = self.state;
        self.take(rule);
        if self.state != before {
            self.pending.put_off(now);
        }
        ended
    }

    /// Returns the mode in which the backend's breaker runs, such as enforce or shadow. The control
    /// plane's decision takes precedence over the configured mode.
    pub(super) fn mode(&self, context: &Context<'_>) -> Mode {
        let configured = self.local.configured.mode;
        let mode = |held: &ReceivedDecision<Decision>| held.decision.mode(configured, context.now);
        context.held.map_or(configured, mode)
    }

    /// Returns whether breakers and throttles are evaluated for this backend, which is the case in
    /// the enforce and shadow modes.
    fn decides(&self, context: &Context<'_>) -> bool {
        matches!(self.mode(context), Mode::Enforce | Mode::Shadow)
    }

    /// Updates the settings of the concurrency limit that the agent computes itself. If that limit
    /// lets only a share of the requests through, returns `rule` throttled to that share.
    fn throttle(&mut self, rule: AdmissionRule, context: &Context<'_>) -> AdmissionRule {
        self.limit_settings.is_on =
            self.local.configured.overload_throttle && self.mode(context) == Mode::Enforce;
        self.limit_settings.latency_target = self.local.configured.latency_target;
        match self.limit.as_ref().and_then(|limit| limit.share()) {
            Some(share) => rule.throttled(share, Mix::of(self.wanted)),
            None => rule,
        }
    }

    fn move_local(&mut self, context: &Context<'_>, fresh: bool) {
        let now = context.now;
        let decision = context.held.map(|held| &held.decision);
        let ruling = decision.map(|decision| ruling(decision, &context.identity.pop, now));
        let fleet_holds = matches!(
            ruling,
            Some(Circuit::Open { .. } | Circuit::HalfOpen { .. })
        );
        if !self.decides(context) || (fleet_holds && fresh) {
            self.taken_over = false;
            self.local.reset(now);
            return;
        }
        match ruling {
            Some(circuit) if fleet_holds && !self.taken_over && Mechanism::Takeover.decides() => {
                tracing::warn!(backend = %self.backend.name, "the control plane's decision is stale; the local breaker takes over");
                self.local.take_over(circuit, now);
                self.taken_over = true;
            }
            _ if self.taken_over && !fleet_holds => {
                self.taken_over = false;
                // The control plane's breaker has closed, so reset the local breaker that stood in
                // for it. Skip the reset if the local breaker has closed too, so that its gradual
                // ramp-up of traffic continues.
                if self.local.state() != StateName::Closed {
                    self.local.reset(now);
                }
            }
            _ => {}
        }
        let moment = EvaluationInputs {
            identity: context.identity,
            retry_after: (!self.retry_after.is_zero()).then_some(self.retry_after),
            total: self.total,
            idempotent: self.has_reads(now),
            throttled: fresh,
            alone: context.alone,
            accused: self.blame.evidence(),
            now,
        };
        let (queue, is_slow) = (self.queue(), self.moved_reads.is_some());
        for happening in self.local.evaluate(&moment, queue, is_slow) {
            self.log(&happening);
        }
        self.is_avoided = self.backend.shared.avoid.holds(DiversionReason::Slow, now);
        self.avoid_if_slow(now);
    }

    fn log(&mut self, happening: &BreakerEvent) {
        let backend = &self.backend.name;
        if let BreakerEvent::Transition {
            from, to, evidence, ..
        } = happening
        {
            let why = evidence.as_ref().map(explain::evidence).unwrap_or_default();
            tracing::info!(%backend, ?from, ?to, why, "local breaker changed state");
            self.pending.hurry();
        } else {
            tracing::debug!(%backend, ?happening, "local breaker event");
        }
    }

    pub(super) fn take(&mut self, rule: AdmissionRule) {
        let shared = &self.backend.shared;
        if **shared.stance.load() == rule {
            return;
        }
        let state = rule.state(self.local.state());
        let by_fleet = rule.by_fleet();
        if rule.is_shut() && !shared.stance.load().is_shut() {
            shared.shuts.fetch_add(1, Relaxed);
        }
        let concerns_queue = rule.is_shut() || shared.stance.load().is_shut();
        shared.stance.store(Arc::new(rule));
        if concerns_queue {
            shared.queue.wake_all();
        }
        if state == self.state {
            return;
        }
        let change = Change {
            unix_ms: unix_ms(),
            from: std::mem::replace(&mut self.state, state),
            to: state,
            by_fleet,
        };
        tracing::info!(backend = %self.backend.name, from = ?change.from, to = ?state, by_fleet, "breaker state changed");
        if self.changes.len() == MAX_CHANGES {
            self.changes.pop_front();
        }
        self.changes.push_back(change);
    }
}
