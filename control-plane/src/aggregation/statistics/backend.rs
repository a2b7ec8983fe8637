//! Holds one backend's statistics and builds the snapshot that its breaker is evaluated on.
//!
//! Each report is added to a running total for the agent's POP. A snapshot reads those totals, plus
//! the individual windows of only the agents that saw failed or slow requests, because there may be
//! thousands of other agents.

use std::time::Duration;

use fleet_rules::{
    AgentId, BreakerPolicy, FleetView, OutlierCandidate, PopId, PopView, Timestamp, Window,
    breaker::TrialCandidate, evidence::Baseline, outliers, report_requests::RecentOverloads,
    waits::Waits, window::reach,
};
use indexmap::IndexMap;

use super::{
    CANDIDATES_TOLD, SPAN,
    details::{self, RequestDetails},
    latency::{self, Latency},
    load,
    rates::{self, LatestDemand, Rates},
    waits::AgentWaits,
};
use crate::store::ReplicaView;

/// How long a `Retry-After` value from a backend is taken into account after an agent saw it.
const RETRY_AFTER_SPAN: Duration = Duration::from_secs(10);

/// The minimum interval between clean-ups of a backend's expired statistics. Cleaning up on every
/// evaluation would be slow with thousands of agents.
const FORGET_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct BackendStatistics {
    pub(super) agents: IndexMap<AgentId, AgentStatistics>,
    /// The statistics of each POP that has reported on this backend since the backend was last
    /// idle.
    pub(super) pops: Vec<PopStatistics>,
    /// The number of requests for this backend in each recent second, summed over all agents,
    /// including those that have since disconnected.
    pub(super) rates: Rates,
    /// When old request outcomes were last dropped from the per-POP totals, and how much history
    /// was kept.
    pub(super) compacted: Compaction,
    pub(super) refusals: RecentOverloads,
    pub(super) latency: Latency,
    /// The time of the last report that contained requests.
    pub(super) used_at: Timestamp,
    /// How long the requests reported since the last evaluation waited for the backend's response.
    /// Used to estimate the backend's queue.
    pub(super) waits: Waits,
}

#[derive(Debug)]
pub(super) struct PopStatistics {
    pub(super) name: PopId,
    /// The recent request outcomes of all agents in this POP, summed. `None` means that the sum
    /// must be recomputed at the next evaluation.
    pub(super) total: Option<Window>,
    /// Failure causes and latencies of the POP's requests, including those of agents that have
    /// since disconnected.
    pub(super) how: RequestDetails,
}

/// The parameters for dropping old request outcomes with [`Window::compact`]: the time of the
/// clean-up, and how much history to keep.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Compaction {
    at: Timestamp,
    keep: Duration,
}

/// The current values that agents report for one backend, such as requests in flight and requests
/// queued, summed over all agents.
#[derive(Debug, Default)]
struct Sums {
    waiting: u64,
    queued: u64,
    in_flight: u64,
    open_locally: u32,
    is_throttled: bool,
}

#[derive(Debug, Default)]
pub(super) struct AgentStatistics {
    /// The index of the agent's POP in `BackendStatistics::pops`.
    pub(super) pop: usize,
    /// The agent's recent request outcomes. Call [`compact`](Self::compact) before using them. A
    /// window without failed or slow requests is not cleaned up regularly, so until that call its
    /// time slots may not match those of the POP's total.
    pub(super) window: Window,
    /// Whether `window` contains a failed or slow request.
    pub(super) has_trouble: bool,
    /// The time of the agent's most recent request outcome.
    pub(super) newest: Timestamp,
    /// The requests that this agent recently rejected because of the backend's throttle, the
    /// ramp-up after a recovery, or the agent's own limit. Rejections caused by the agent's own
    /// limit are stored in the `overloads` count.
    pub(super) throttled: Window,
    pub(super) lately: LatestDemand,
    /// The remaining number of requests that will be accepted in this agent's reports, and the time
    /// at which that number was computed. This limit protects against implausible counts.
    pub(super) budget: (u64, Timestamp),
    pub(super) in_flight: u64,
    /// The last time at which the agent was known to have a request in flight.
    pub(super) busy: Timestamp,
    pub(super) waiting: u64,
    pub(super) waits: AgentWaits,
    pub(super) queued: u64,
    /// Whether the agent's local breaker is open.
    pub(super) is_open: bool,
    pub(super) last_report: Timestamp,
    /// The one-way network delay from the backend through the agent to this replica. It is added to
    /// the reported age of each request outcome to find when the outcome really happened.
    pub(super) flight: Duration,
    pub(super) retry_after: Option<(Timestamp, Duration)>,
    pub(super) accused: Vec<OutlierCandidate>,
    /// When old request outcomes were last dropped from this agent's `window`.
    pub(super) compacted: Timestamp,
}

impl AgentStatistics {
    /// Resets an agent's current values, such as requests in flight, after the agent has been
    /// silent for a long time. Only its past request outcomes then still count.
    fn forget_gauges(&mut self) {
        (
            self.in_flight,
            self.waiting,
            self.queued,
            self.is_open,
            self.waits,
        ) = Default::default();
    }

    /// Drops the agent's old request outcomes with the same parameters, `like`, that were used for
    /// its POP's total. The time slots then match, so that the agent's outcomes can be subtracted
    /// from the total.
    pub(super) fn compact(&mut self, like: Compaction) {
        if std::mem::replace(&mut self.compacted, like.at) != like.at {
            self.window.compact(like.at, like.keep);
            self.has_trouble = self.has_trouble && self.window.has_trouble();
        }
    }
}

/// The data about one POP's agents that is collected in order to summarise the POP's request
/// outcomes for a backend's breaker.
#[derive(Default)]
struct PopAgents<'a> {
    /// The agents that saw failed or slow requests, with their outcome windows.
    reporters: Vec<(&'a AgentId, &'a Window)>,
    /// An arbitrary agent of this POP that has traffic, with its request outcomes. Used only if no
    /// other agent of the POP has traffic.
    any: Option<(&'a AgentId, &'a Window)>,
    /// The time of the last report from each agent with traffic. `heard_well` lists only the agents
    /// without failed or slow requests.
    heard: Vec<Timestamp>,
    heard_well: Vec<Timestamp>,
    accused: Vec<OutlierCandidate>,
}

impl BackendStatistics {
    /// Returns the index of a POP in `pops`, adding the POP if it is new.
    pub(super) fn pop(&mut self, name: &PopId) -> usize {
        let known = self.pops.iter().position(|pop| pop.name == *name);
        known.unwrap_or_else(|| {
            self.pops.push(PopStatistics {
                name: name.clone(),
                total: None,
                how: RequestDetails::default(),
            });
            self.pops.len() - 1
        })
    }

    /// Removes an agent and everything that it reported.
    pub(super) fn remove(&mut self, agent: &AgentId) {
        if let Some(gone) = self.agents.swap_remove(agent) {
            self.pops[gone.pop].total = None;
        }
    }

    /// Returns the age of the oldest outcome that still counts as evidence for the backend's
    /// breaker.
    fn reach(&self, window: Duration, now: Timestamp) -> Duration {
        reach(self.pops.iter().flat_map(|pop| &pop.total), window, now)
    }

    /// Discards data older than `span`, except for outcomes after `since` that the breaker still
    /// uses as evidence.
    pub(super) fn forget(&mut self, span: Duration, since: Timestamp, now: Timestamp) {
        let before = self.compacted;
        // Skip the clean-up of old statistics if the last one was recent, unless the clock has
        // jumped backwards.
        if now >= before.at && now.since(before.at) < FORGET_EVERY {
            return;
        }
        self.sum_missing();
        let keep = self.reach(span, now).min(now.since(since)).max(span);
        self.compacted = Compaction { at: now, keep };
        // Check whether this clean-up (compaction) discards everything that the previous one did.
        // If so, an agent's window that skipped the previous clean-up need not catch up on it
        // first.
        let includes = now > before.at && now - keep >= before.at - before.keep;
        for pop in &mut self.pops {
            pop.how.forget(now);
            if let Some(total) = &mut pop.total {
                total.compact(now, keep);
            }
        }
        for at in (0..self.agents.len()).rev() {
            let agent = &mut self.agents[at];
            if now.since(agent.last_report) > span {
                agent.compact(self.compacted);
                if agent.window.is_empty() {
                    self.agents.swap_remove_index(at);
                    continue;
                }
                agent.forget_gauges();
            }
            if !includes {
                agent.compact(before);
            }
            if !includes || agent.has_trouble || now.since(agent.newest) >= keep {
                agent.compact(self.compacted);
            }
            agent.throttled.compact(now, span);
            agent.forget_accused(keep, now);
        }
        self.rates.forget(now);
        self.latency.forget(now);
    }

    /// Recomputes the sum of request outcomes for each POP that has no valid sum, because the POP
    /// is new or has lost an agent.
    fn sum_missing(&mut self) {
        if self.pops.iter().all(|pop| pop.total.is_some()) {
            return;
        }
        let mut windows = vec![Vec::new(); self.pops.len()];
        for agent in self.agents.values_mut() {
            if self.pops[agent.pop].total.is_none() {
                agent.compact(self.compacted);
                windows[agent.pop].push(&agent.window);
            }
        }
        for (pop, windows) in self.pops.iter_mut().zip(windows) {
            pop.total
                .get_or_insert_with(|| Window::sum(windows.iter().copied()));
        }
    }

    /// Returns the largest and second largest `Retry-After` values that agents have seen recently.
    fn retry_after(&self, now: Timestamp) -> [Option<Duration>; 2] {
        let fresh =
            |(at, wait): (Timestamp, Duration)| (now.since(at) <= RETRY_AFTER_SPAN).then_some(wait);
        let agents = self.agents.values();
        let mut waits: Vec<_> = agents
            .filter_map(|a| a.retry_after.and_then(fresh))
            .collect();
        waits.sort_unstable_by(|a, b| b.cmp(a));
        [waits.first().copied(), waits.get(1).copied()]
    }

    pub(super) fn view(
        &mut self,
        policy: &BreakerPolicy,
        baseline: Baseline,
        since: Timestamp,
        now: Timestamp,
    ) -> ReplicaView {
        self.sum_missing();
        let pops = self.pop_views(
            policy,
            baseline,
            since.max(now - self.reach(policy.window, now)),
        );
        let sums = self.sums();
        let demand = self.rates.over(SPAN, now);
        let [max_retry_after, second_retry_after] = self.retry_after(now);
        let took = self.pops.iter().map(|pop| pop.how.took(now));
        let [took_us, usual_us, timed] = took.fold([0; 3], details::added);
        ReplicaView {
            fleet: FleetView {
                pops,
                baseline,
                ..FleetView::default()
            },
            max_retry_after,
            second_retry_after,
            took_us,
            usual_us,
            timed,
            waiting: sums.waiting,
            demand_milli: per_second_milli(demand.wanted),
            rejected_milli: per_second_milli(demand.rejected),
            retries_milli: per_second_milli(demand.retries),
            client_gone_milli: per_second_milli(demand.client_gone),
            queued: sums.queued,
            open_locally: sums.open_locally,
            in_flight: sums.in_flight,
            latency: latency::sum([&self.latency], 0),
            candidates: self.candidates(now, CANDIDATES_TOLD),
            directed: load::per_second(demand.directed, now),
            accepted: load::accepted(self.pops.iter().flat_map(|pop| &pop.total), now),
            throttled: if sums.is_throttled {
                self.throttled()
            } else {
                Window::default()
            },
            ..ReplicaView::default()
        }
    }

    /// Sums the current values that agents report, such as requests in flight and requests queued.
    /// A single pass is used, because this runs on every evaluation and there may be thousands of
    /// agents.
    fn sums(&self) -> Sums {
        let mut sums = Sums::default();
        for agent in self.agents.values() {
            sums.waiting += agent.waiting;
            sums.queued += agent.queued;
            sums.in_flight += agent.in_flight;
            sums.open_locally += u32::from(agent.is_open);
            sums.is_throttled |= !agent.throttled.is_empty();
        }
        sums
    }

    /// Summarises the backend's request outcomes for each POP that has agents. The result is sorted
    /// by POP name.
    fn pop_views(
        &self,
        policy: &BreakerPolicy,
        baseline: Baseline,
        since: Timestamp,
    ) -> Vec<PopView> {
        let views = self
            .pops
            .iter()
            .zip(self.by_pop())
            .filter_map(|(pop, agents)| {
                let mut agents = agents?;
                let total = pop.total.clone()?;
                let count = agents.heard.len();
                let mut alone;
                if let (1, Some((id, window)), []) = (count, agents.any, &agents.reporters[..]) {
                    alone = window.clone();
                    if self.agents[id].compacted != self.compacted.at {
                        alone.compact(self.compacted.at, self.compacted.keep);
                    }
                    agents.reporters.push((id, &alone));
                }
                let name = pop.name.clone();
                let view = PopView::of_total(
                    name,
                    total,
                    count,
                    &agents.reporters,
                    policy,
                    baseline,
                    since,
                );
                Some(PopView {
                    failures: pop.how.failures(),
                    accused: agents.accused,
                    ..view.heard(agents.heard).partly_heard(agents.heard_well)
                })
            });
        let mut views: Vec<_> = views.collect();
        views.sort_unstable_by(|a, b| a.pop.cmp(&b.pop));
        views
    }

    /// Groups the agents by POP. The result is indexed like `pops`, with `None` for a POP that has
    /// no agents.
    fn by_pop(&self) -> Vec<Option<PopAgents<'_>>> {
        let mut pops: Vec<Option<PopAgents<'_>>> = self.pops.iter().map(|_| None).collect();
        for (id, agent) in &self.agents {
            let pop = pops[agent.pop].get_or_insert_default();
            outliers::merge(&mut pop.accused, &agent.accused);
            if agent.window.is_empty() {
                continue;
            }
            pop.any = Some((id, &agent.window));
            let heard = agent.last_report - agent.flight;
            pop.heard.push(heard);
            if agent.has_trouble {
                pop.reporters.push((id, &agent.window));
            } else {
                pop.heard_well.push(heard);
            }
        }
        pops
    }

    /// Returns up to `at_most` agents that could send a trial request, because they have had recent
    /// requests for the backend. Agents with the highest demand come first.
    pub(super) fn candidates(&self, now: Timestamp, at_most: usize) -> Vec<TrialCandidate> {
        let span = rates::LATELY.as_secs_f64();
        let lately = self.agents.iter().map(|(id, agent)| {
            let (wanted, idempotent) = agent.lately.sum(now);
            (wanted, idempotent, id, agent.pop)
        });
        let mut wanting: Vec<_> = lately.filter(|(wanted, ..)| *wanted > 0).collect();
        let most_first = |a: &(u64, u64, &AgentId, _), b: &(u64, u64, &AgentId, _)| {
            b.0.cmp(&a.0).then_with(|| a.2.cmp(b.2))
        };
        if wanting.len() > at_most {
            wanting.select_nth_unstable_by(at_most, most_first);
            wanting.truncate(at_most);
        }
        wanting.sort_unstable_by(most_first);
        let candidates =
            wanting
                .into_iter()
                .map(|(wanted, idempotent, agent, pop)| TrialCandidate {
                    agent: agent.clone(),
                    pop: self.pops[pop].name.clone(),
                    demand: wanted as f64 / span,
                    idempotent: idempotent as f64 / span,
                });
        candidates.collect()
    }

    pub(super) fn quiet_candidates(&self, now: Timestamp) -> Vec<TrialCandidate> {
        let quiet = self.agents.iter().filter(|(_, a)| a.lately.is_quiet(now));
        let candidates = quiet.map(|(id, agent)| TrialCandidate {
            agent: id.clone(),
            pop: self.pops[agent.pop].name.clone(),
            demand: 0.0,
            idempotent: 0.0,
        });
        candidates.collect()
    }
}

fn per_second_milli(count: u64) -> u64 {
    count.saturating_mul(1000) / SPAN.as_secs()
}
