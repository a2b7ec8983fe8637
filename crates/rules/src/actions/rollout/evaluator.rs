//! Decides whether a configuration change must be rolled back.
//!
//! Each service is evaluated by itself, in two steps. The first step asks whether its clients are
//! clearly worse off, leaving out one client that may cause its own problems. The second step asks whether
//! the change is the cause.
//!
//! The best answer to the second question comes from a control group: agents that use the same
//! backends with the old file. Without a control group, timing decides. A wrong setting harms
//! requests as soon as they use it, whereas an outage begins earlier or later. Fleet-wide limits
//! need a while to take effect, so they are instead blamed for rejections while the backends work.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Counts, Evidence, ServiceEvidence, UNAFFECTED, evidence::MIN_REQUESTS, routes::RouteEvaluator,
    symptoms::Symptom,
};
use crate::{
    Timestamp,
    diagnosis::comparison::{CERTAIN, CONFIRMING, Share},
    traffic::Method,
};

/// The time for which a problem must persist before a rollout is rolled back. The delay lets agents
/// without the new fleet file report the same problem, which would show that the file is not the
/// cause.
const STANDS_FOR: Duration = Duration::from_millis(1400);

/// The strength of evidence (a log-likelihood ratio) that is enough to wait for more requests, or
/// to doubt that the change is the cause of a problem.
pub(super) const SUGGESTIVE: f64 = 2.2;

/// The strength of evidence needed if at least the share `NEARLY_ALL` of a service's requests go
/// wrong. Chance can produce such a share only in the first few requests, so this test is not
/// repeated often, and can have a lower threshold than [`CERTAIN`].
pub(super) const CONVINCING: f64 = 6.5;
pub(super) const NEARLY_ALL: f64 = 0.75;

/// A problem elsewhere, or before the change, explains a service's problem only if it affects at
/// least this fraction of the share of requests.
pub(super) const COMPARABLE: f64 = 0.2;

/// Responses this early in a stage may belong to requests that began under the old fleet file.
const IN_FLIGHT: Duration = Duration::from_secs(2);

/// What the requests with the new fleet file are compared with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Reference {
    /// Agents with the old file use the same backends, and would see the same outages.
    #[default]
    ControlGroup,
    /// The rollout is in a stage, but no agent with the old file uses the same backends.
    OtherRegions,
    /// All agents have the new file, so only the time before the change is left to compare with.
    Past,
}

/// The effects that a service's changed fleet-wide limits can have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Whether the limits can reject more requests.
    pub reject: bool,
    /// Whether the limits can move more requests to another region.
    pub reroute: bool,
    /// Whether the limits can make requests wait in a queue.
    pub delay: bool,
}

/// What the control plane knows about a service and its change, apart from the request counts.
#[derive(Debug, Clone, Copy, Default)]
pub struct Criteria {
    /// What the requests are compared with.
    pub reference: Reference,
    /// Whether this is the last chance to detect harm, so that a few requests must be enough.
    pub is_last_chance: bool,
    /// Whether the stages have shown that the change, apart from its `limits`, works at some agents.
    pub is_verified: bool,
    /// The possible effects of fleet-wide limits that have just taken effect.
    pub limits: Limits,
    /// Whether the author of the change intends to reject requests.
    pub allows_rejections: bool,
    /// Whether the author has confirmed that the agents reject some of the service's requests.
    pub allows_lock_out: bool,
    /// Whether retried and moved requests cannot be compared, and are therefore ignored.
    pub ignores_failover: bool,
    /// Whether a changed health check fails at every endpoint of the service.
    pub fails_health_checks: bool,
    /// Whether the requests are counted under other routes than their baseline was, so that all the
    /// service's routes must be compared as one.
    pub has_other_routes: bool,
}

/// The result of evaluating one service, from the least to the most serious.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Finding {
    /// The clients are no worse off than before.
    #[default]
    Healthy,
    /// The clients are worse off, but not because of the change.
    Outage,
    /// The change may harm clients, but more requests are needed to be sure.
    Suspicious,
    /// The change harms clients.
    Harmful,
}

/// Decides whether a rollout must be rolled back.
#[derive(Debug, Clone, Default)]
pub struct StageEvaluator {
    started: Option<Timestamp>,
    suspects_since: Option<Timestamp>,
    services: BTreeMap<String, History>,
    routes: BTreeMap<String, RouteEvaluator>,
}

/// What the evaluator remembers about one service.
#[derive(Debug, Clone, Default)]
struct History {
    /// The stage's counts at earlier times. Each entry has at least twice as many requests as the
    /// one before, which bounds the length.
    checkpoints: Vec<Counts>,
    /// The latest finding for each symptom.
    findings: [Finding; Symptom::ALL.len()],
    /// The findings at the end of the previous stage.
    previous: [Finding; Symptom::ALL.len()],
    /// For each symptom, the share of requests that an outage affects at agents with the old file.
    outages: [f64; Symptom::ALL.len()],
    /// The value of `outages` at the end of the previous stage.
    previous_outages: [f64; Symptom::ALL.len()],
    /// The stage's counts at the time when all health checks began to fail.
    at_failed_checks: Option<Counts>,
    /// Whether the latest evaluation found a client that the change locks out.
    has_lock_out: bool,
}

impl StageEvaluator {
    /// Returns the reason to roll back the new fleet file, once a problem has persisted long
    /// enough.
    pub fn verdict(&mut self, evidence: &Evidence, now: Timestamp) -> Option<String> {
        let elapsed = now.since(*self.started.get_or_insert(now));
        let reason = agent_problem(evidence).or(self.service_problem(evidence, elapsed));
        self.suspects_since = reason.as_ref().map(|_| self.suspects_since.unwrap_or(now));
        reason.filter(|_| {
            self.suspects_since
                .is_some_and(|since| now.since(since) >= STANDS_FOR)
        })
    }

    /// Returns whether a problem has been detected that leads to a rollback if it persists.
    pub fn suspects(&self) -> bool {
        self.suspects_since.is_some()
    }

    /// Returns the result of a service's latest evaluation.
    pub fn finding(&self, service: &str) -> Finding {
        let Some(history) = self.services.get(service) else {
            return Finding::Healthy;
        };
        let of_checks = history.at_failed_checks.map(|_| Finding::Suspicious);
        history
            .findings
            .into_iter()
            .chain(of_checks)
            .chain(self.routes.get(service).map(|routes| routes.finding))
            .chain(history.has_lock_out.then_some(Finding::Harmful))
            .max()
            .unwrap_or_default()
    }

    /// Returns whether any agent reports a service's requests by route.
    pub fn compares_routes(&self, service: &str) -> bool {
        let routes = self.routes.get(service);
        routes.is_some_and(|routes| routes.checked.is_some())
    }

    /// Returns the key and method of each of a service's routes that has served requests, and whether
    /// all its usual kinds of request have been served with the new file. Key 0 stands for all routes.
    pub fn checked_routes(&self, service: &str) -> impl Iterator<Item = (u64, Method, bool)> {
        let routes = self.routes.get(service);
        let checked = routes.and_then(|routes| routes.checked.as_ref());
        let checked = checked.into_iter().flatten();
        checked.map(|((route, method), is_checked)| (*route, *method, *is_checked))
    }

    /// Returns whether some kind of request for a service reaches only agents with the old file so far.
    pub fn awaits_requests(&self, service: &str) -> bool {
        let routes = self.routes.get(service);
        routes.is_some_and(|routes| routes.awaits_requests)
    }

    /// Starts the next stage. Outages are remembered, because they may continue.
    pub fn begin_stage(&mut self) {
        self.started = None;
        self.suspects_since = None;
        self.routes
            .values_mut()
            .for_each(RouteEvaluator::begin_stage);
        for history in self.services.values_mut() {
            *history = History {
                previous: history.findings,
                previous_outages: history.outages,
                ..History::default()
            };
        }
    }

    fn service_problem(&mut self, evidence: &Evidence, elapsed: Duration) -> Option<String> {
        let mut unconfirmed = Evidence {
            services: evidence.services.clone(),
            ..Evidence::default()
        };
        for (name, service) in &mut unconfirmed.services {
            let routes = self.routes.entry(name.clone()).or_default();
            service.staged = routes.without_confirmed(service.staged, name, evidence);
        }
        let affected = unconfirmed
            .services
            .iter()
            .filter(|(name, _)| *name != UNAFFECTED);
        let service_count = affected.clone().count();
        let mut harmed = Vec::new();
        for (name, service) in affected {
            let comparison = Comparison {
                service,
                unaffected: evidence.services.get(UNAFFECTED),
                service_count,
            };
            let history = self.services.entry(name.clone()).or_default();
            history.record(service, elapsed);
            history.findings = Symptom::ALL.map(|symptom| comparison.finding(symptom, history));
            // Slowness is named last, because failover to a distant region causes it too.
            let symptom = Symptom::ALL
                .into_iter()
                .filter(|symptom| history.findings[*symptom as usize] == Finding::Harmful)
                .min_by_key(|symptom| *symptom == Symptom::Slow);
            let lock_out = history.lock_out(service, name);
            let routes = self.routes.entry(name.clone()).or_default();
            let of_routes = routes.evaluate(name, evidence, history.outage_share(service));
            harmed.extend(match symptom {
                Some(symptom) => Some(comparison.describe(symptom, name)),
                None => of_routes
                    .or(lock_out)
                    .or_else(|| history.wrong_health_check(service, name)),
            });
        }
        let more = match harmed.len() {
            0 | 1 => String::new(),
            count => format!("; {count} services are affected"),
        };
        let worst = harmed.into_iter().max_by(|a, b| a.0.total_cmp(&b.0));
        worst
            .or_else(|| combined_problem(&unconfirmed))
            .map(|(_, sentence)| sentence + &more)
    }
}

/// Returns the reason for a rollback if agents reject the new file or die with it.
fn agent_problem(evidence: &Evidence) -> Option<String> {
    if !evidence.refusal.is_empty() {
        return Some(evidence.refusal.clone());
    }
    let [others, staged] = [0, 1].map(|side| Share {
        bad: evidence.vanished[side].into(),
        all: evidence.agents[side].into(),
    });
    staged.is_clearly_above(others.rate(), 0.5).then(|| {
        format!(
            "{} of {} agents with the new configuration disconnected and did not return, \
             compared with {} of {} without it",
            staged.bad, staged.all, others.bad, others.all
        )
    })
}

/// Evaluates the affected services together, because many low-traffic services can reveal a problem
/// that none shows alone.
fn combined_problem(evidence: &Evidence) -> Option<(f64, String)> {
    let mut service = evidence.sum(|name, service| {
        name != UNAFFECTED
            && service.criteria.reference == Reference::ControlGroup
            && !service.criteria.allows_rejections
            && !service.has_outage()
    });
    service.criteria.ignores_failover = true;
    let comparison = Comparison {
        service: &service,
        unaffected: evidence.services.get(UNAFFECTED),
        service_count: 1,
    };
    Symptom::ALL
        .into_iter()
        .find(|symptom| comparison.finding(*symptom, &History::default()) == Finding::Harmful)
        .map(|symptom| comparison.describe(symptom, "the changed services"))
}

impl History {
    fn record(&mut self, service: &ServiceEvidence, elapsed: Duration) {
        let next = self
            .checkpoints
            .last()
            .map_or(1.0, |last| 2.0 * last.requests);
        // Agents start new counters when a file becomes active, but not when a stage begins.
        let has_only_new_requests =
            service.criteria.reference == Reference::Past || elapsed >= IN_FLIGHT;
        if service.staged.requests >= next && has_only_new_requests {
            self.checkpoints.push(service.staged);
        }
        let with_old_file = match service.criteria.reference {
            Reference::Past => service.just_before,
            _ => service.others,
        };
        self.outages = Symptom::ALL.map(|symptom| {
            let previous = self.previous_outages[symptom as usize];
            let continues = symptom.share(with_old_file).rate() >= COMPARABLE * previous;
            service
                .outage_share(symptom)
                .max(f64::from(continues) * previous)
        });
        self.at_failed_checks = service
            .criteria
            .fails_health_checks
            .then(|| self.at_failed_checks.unwrap_or(service.staged));
    }

    /// Returns the share of a service's requests that an outage hits. An outage that agents with the old
    /// file confirm counts as total, because it can explain any loss.
    fn outage_share(&self, service: &ServiceEvidence) -> f64 {
        let of_outage = Symptom::ALL
            .into_iter()
            .filter(|symptom| self.findings[*symptom as usize] == Finding::Outage);
        of_outage
            .map(|symptom| symptom.share(service.staged).rate())
            .fold(f64::from(service.has_outage()), f64::max)
    }

    /// Detects an established client that the change locks out, unless an outage can explain that.
    fn lock_out(&mut self, service: &ServiceEvidence, name: &str) -> Option<(f64, String)> {
        let is_excused = service.criteria.allows_rejections
            || service.criteria.allows_lock_out
            || service.has_outage()
            || self.findings.contains(&Finding::Outage)
            || self.previous.contains(&Finding::Outage);
        let found = service.clients.lock_out(name).filter(|_| !is_excused);
        self.has_lock_out = found.is_some();
        found
    }

    /// Detects a health check that fails everywhere although the endpoints serve requests.
    fn wrong_health_check(&self, service: &ServiceEvidence, name: &str) -> Option<(f64, String)> {
        let since = Symptom::NotServed.share(service.staged.plus(-1.0, self.at_failed_checks?));
        let served = since.all - since.bad;
        (served >= MIN_REQUESTS.max(NEARLY_ALL * since.all)).then(|| {
            let sentence = format!(
                "the new health check of {name} fails at every endpoint, although the endpoints \
                 served {served:.0} of {:.0} requests",
                since.all
            );
            (0.0, sentence)
        })
    }
}

/// Compares one service's requests with and without the new fleet file.
struct Comparison<'a> {
    service: &'a ServiceEvidence,
    unaffected: Option<&'a ServiceEvidence>,
    /// The number of services under evaluation. Each is another chance of a false alarm.
    service_count: usize,
}

impl Comparison<'_> {
    fn finding(&self, symptom: Symptom, history: &History) -> Finding {
        match self.severity(symptom) {
            Finding::Healthy => Finding::Healthy,
            severity if self.is_caused_by_change(symptom, history) => severity,
            _ => Finding::Outage,
        }
    }

    /// Returns the outcomes with the new file, without those that the change is meant to cause.
    fn unintended(&self) -> Counts {
        let ServiceEvidence {
            mut staged,
            criteria,
            ..
        } = *self.service;
        if criteria.allows_rejections {
            staged = Counts {
                refused: 0.0,
                client_errors: 0.0,
                unrouted: 0.0,
                moved: 0.0,
                ..staged
            };
        }
        if criteria.ignores_failover {
            staged = staged.with_failover(0.0, 0.0);
        }
        staged
    }

    /// Returns how certain it is that clients are worse off, whatever the cause.
    fn severity(&self, symptom: Symptom) -> Finding {
        let ServiceEvidence {
            before,
            others,
            criteria,
            ..
        } = *self.service;
        let staged = without_worst_client(symptom, self.unintended(), self.service);
        let against = |reference| staged.evidence(symptom.share(reference), symptom.margin());
        // Slow responses come in bursts, so a few of them are never convincing.
        let is_drastic =
            criteria.is_last_chance && symptom != Symptom::Slow && staged.rate() >= NEARLY_ALL;
        let required = if is_drastic {
            CONVINCING + (self.service_count as f64).ln()
        } else {
            CERTAIN
        };
        let reference = before.plus(1.0, others);
        let [own, usual] = [self.unintended(), reference].map(|counts| symptom.own_share(counts));
        if !own.is_clearly_above(usual.rate(), symptom.margin() / 2.0) {
            return Finding::Healthy;
        }
        let evidence = against(reference);
        let is_confirmed = [before, others].into_iter().all(|side| {
            symptom.share(side).all < MIN_REQUESTS
                || against(side) >= required * CONFIRMING / CERTAIN
        });
        if evidence >= required && is_confirmed && staged.bad >= MIN_REQUESTS {
            Finding::Harmful
        } else if evidence >= CONFIRMING || (evidence >= SUGGESTIVE && staged.rate() >= 0.5) {
            Finding::Suspicious
        } else {
            Finding::Healthy
        }
    }

    fn is_caused_by_change(&self, symptom: Symptom, history: &History) -> bool {
        let ServiceEvidence {
            staged, criteria, ..
        } = *self.service;
        let outage = history.outages[symptom as usize];
        if !symptom
            .share(staged)
            .is_clearly_above(outage, symptom.margin())
            || self.hits_unaffected_services(symptom)
        {
            return false;
        }
        // A control group without requests shows nothing.
        let has_comparison = symptom.share(self.service.others).all > 0.0;
        if criteria.reference == Reference::ControlGroup && has_comparison {
            return true;
        }
        // A verified change can still harm other POPs, but not the agents that verified it.
        let testers = self.service.testers;
        let is_cleared = criteria.is_verified
            && history.previous[symptom as usize] == Finding::Healthy
            && symptom.increase(staged.plus(-1.0, testers), testers) < CONFIRMING;
        let began_with_change = !is_cleared
            && history.previous[symptom as usize] != Finding::Outage
            && !self.began_later(symptom, history);
        !self.began_earlier(symptom) && (began_with_change || self.is_caused_by_limits(symptom))
    }

    fn is_comparable(&self, symptom: Symptom, other: Share) -> bool {
        other.rate() >= COMPARABLE * symptom.share(self.service.staged).rate()
    }

    /// Returns whether the same agents have the same problem with services that the change cannot
    /// affect.
    fn hits_unaffected_services(&self, symptom: Symptom) -> bool {
        self.unaffected.is_some_and(|unaffected| {
            let share = without_worst_client(symptom, unaffected.staged, unaffected);
            share.evidence(symptom.share(unaffected.before), symptom.margin()) >= CONFIRMING
                && self.is_comparable(symptom, share)
        })
    }

    /// Returns whether the last requests with the old file already had the problem.
    fn began_earlier(&self, symptom: Symptom) -> bool {
        let ServiceEvidence {
            just_before,
            before,
            ..
        } = *self.service;
        let [last, usual] =
            [just_before, before.plus(-1.0, just_before)].map(|counts| symptom.own_share(counts));
        last.evidence(usual, 0.0) >= SUGGESTIVE
            && self.is_comparable(symptom, symptom.share(just_before))
    }

    /// Returns whether the first requests with the new file did not have the problem yet.
    fn began_later(&self, symptom: Symptom, history: &History) -> bool {
        // A request counts as slow before it times out, so both outcomes show the same problem.
        let was_healthy = |first: Counts| {
            [symptom, Symptom::Slow, Symptom::Failover]
                .iter()
                .all(|sign| sign.increase(first, self.service.before) < SUGGESTIVE)
        };
        // Each later checkpoint is tested, because the counts are diluted once an outage has ended.
        history.checkpoints.iter().enumerate().any(|(at, first)| {
            let mut later = history.checkpoints[at + 1..]
                .iter()
                .chain([&self.service.staged]);
            was_healthy(*first)
                && later
                    .any(|later| symptom.increase(later.plus(-1.0, *first), *first) >= SUGGESTIVE)
        })
    }

    /// Returns whether the changed limits can cause the problem, and the backends work as well as
    /// they did before.
    fn is_caused_by_limits(&self, symptom: Symptom) -> bool {
        let ServiceEvidence {
            staged,
            before,
            criteria,
            ..
        } = *self.service;
        let limits = criteria.limits;
        let rejected = f64::from(limits.reject) * staged.refused;
        let explained = match symptom {
            Symptom::NotServed => rejected,
            Symptom::Failover => rejected + f64::from(limits.reroute) * staged.moved,
            Symptom::Slow => f64::from(limits.delay) * staged.slow,
            Symptom::Unrouted | Symptom::Errors => 0.0,
        };
        let failures = |counts: Counts| {
            let bad = counts.failed + counts.retried;
            Share {
                bad,
                all: bad.max(counts.requests - counts.refused - counts.moved),
            }
        };
        // A request that was moved to a distant region is slow even if the backend is not.
        let at_home = Counts {
            slow: (staged.slow - staged.moved).max(0.0),
            ..staged
        };
        explained >= symptom.share(staged).bad / 2.0
            && failures(staged).evidence(failures(before), 0.0) < CONFIRMING
            && (limits.delay || Symptom::Slow.increase(at_home, before) < CONFIRMING)
    }

    /// Returns the number of affected requests, and a description of the problem for operators.
    fn describe(&self, symptom: Symptom, name: &str) -> (f64, String) {
        let shares = [self.unintended(), self.service.before, self.service.others]
            .map(|counts| symptom.share(counts));
        let [staged, before, others] =
            shares.map(|share| format!("{:.0} of {:.0}", share.bad, share.all));
        let references = match self.service.criteria.reference {
            Reference::Past => format!("{before} with the old configuration"),
            _ => format!("{others} at other agents and {before} before the rollout"),
        };
        let problem = symptom.in_words();
        (
            shares[0].bad,
            format!("{staged} requests for {name} {problem}, compared with {references}"),
        )
    }
}

fn without_worst_client(symptom: Symptom, counts: Counts, service: &ServiceEvidence) -> Share {
    let share = symptom.share(counts);
    let worst = service
        .clients
        .worst(symptom == Symptom::Errors)
        .min(share.bad);
    Share {
        bad: share.bad - worst,
        all: share.all - worst,
    }
}
