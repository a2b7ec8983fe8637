//! Validates and records agents' reports. Only configured backends and plausible counts are
//! accepted. An implausible value is capped and counted as a problem, and the rest of the report is
//! still used.

use std::time::Duration;

use fleet_rules::{
    AgentId, BackendName, Counts, PopId, Seen, Timestamp, Window, step::MAX_RETRY_AFTER,
    window::SLOT,
};
use rampmeter_api::{
    convert::{duration_up_to, histogram},
    v1,
};

use super::{
    SPAN, Statistics,
    backend::{AgentStatistics, BackendStatistics},
    load::directed,
    rates::Demand,
    services::oldest,
};

/// The maximum number of requests that one agent may report for one backend in one time slot,
/// equivalent to a million per second.
pub(super) const SLOT_LIMIT: u32 = 1_000_000 / 50;

/// The maximum number of requests that one agent may report for one backend over ten seconds. Half
/// a million per second is more than a gateway with dozens of cores can forward.
pub(super) const BUDGET: u64 = 5_000_000;

/// The maximum value accepted for any request count in one report: ten seconds at a million
/// requests per second.
pub(super) const COUNT_LIMIT: u64 = 10_000_000;

/// The maximum age, in milliseconds, of request outcomes that are accepted in an agent's report.
/// Older time slots are ignored.
pub(super) const AGE_LIMIT_MS: u32 = 10_000;

/// The maximum number of time slots per backend in one report, which is enough for every slot
/// within the age limit.
const SLOTS_LIMIT: usize = AGE_LIMIT_MS as usize / SLOT.as_millis() as usize + 1;

/// The longest round-trip time that is used to estimate how long an agent's report was under way.
/// Longer times are capped, because they are caused by stalls rather than by distance.
const LONGEST_ROUND_TRIP: Duration = Duration::from_millis(400);

/// The result of recording an agent's report: the backends that now need evaluating, and the
/// problems that were found in the report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Intake {
    /// Backends that had no recent traffic from this replica's agents before this report.
    pub woken: Vec<BackendName>,
    /// Backends with failed or slow requests, which must be evaluated immediately.
    pub urgent: Vec<BackendName>,
    /// The backends in `urgent` that are rejecting requests as overloaded and may need a throttle.
    /// The other agents are asked to report on these backends, because setting a throttle requires
    /// their reports too.
    pub overloaded: Vec<BackendName>,
    /// Reported backend names that are not in the configuration.
    pub unknown: Noted,
    /// Reported values that were implausible and have been capped.
    pub cut: Noted,
}

/// Counts the problems of one kind that were found in an agent's report. Only the first problem's
/// text is kept, because a report can contain thousands.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Noted {
    /// The number of problems.
    pub count: u64,
    /// The description of the first problem, or an empty string if there was none.
    pub first: String,
}

impl Noted {
    pub(super) fn note(&mut self, words: impl FnOnce() -> String) {
        self.count += 1;
        if self.count == 1 {
            self.first = words();
        }
    }
}

/// The agent that a report comes from.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reporter<'a> {
    pub(crate) agent: &'a AgentId,
    pub(crate) pop: &'a PopId,
    pub(crate) round_trip: Duration,
}

impl Statistics {
    /// Adds one agent's report to the backends' statistics, together with the agent's round-trip
    /// time and `waits`, the times that requests waited for each backend. A proxy sends no wait
    /// times. `waits` is `None` if the agent does not time requests at all, in which case its
    /// demand is not used to estimate a backend's queue.
    pub(crate) fn record(
        &self,
        reporter: Reporter<'_>,
        report: &v1::Report,
        waits: Option<&[v1::WaitsReport]>,
        known: impl Fn(&BackendName) -> bool,
        now: Timestamp,
    ) -> Intake {
        let mut intake = Intake::default();
        let mut backends = self.backends.lock();
        for (nth, wire) in report.backends.iter().enumerate() {
            let index = backends.get_index_of(wire.backend.as_str()).or_else(|| {
                let name = BackendName::parse(&wire.backend).ok().filter(&known)?;
                Some(backends.insert_full(name, BackendStatistics::default()).0)
            });
            let Some((name, of_backend)) = index.and_then(|index| backends.get_index_mut(index))
            else {
                intake
                    .unknown
                    .note(|| wire.backend.chars().take(80).collect());
                continue;
            };
            let is_used = wire.demand > 0 || !wire.slots.is_empty();
            let was_idle =
                is_used && now.since(std::mem::replace(&mut of_backend.used_at, now)) > SPAN / 2;
            if was_idle || of_backend.agents.is_empty() {
                intake.woken.push(name.clone());
            }
            let is_timed = waits.is_some();
            let wanted = of_backend.waits.wanted;
            let waits = waits.and_then(|waits| waits.get(nth));
            if of_backend.record(reporter, wire, waits, now, &mut intake.cut) {
                if of_backend.refuses(wire, now) {
                    intake.overloaded.push(name.clone());
                }
                intake.urgent.push(name.clone());
            }
            if !is_timed {
                of_backend.waits.wanted = wanted;
            }
        }
        intake
    }
}

/// Estimates the one-way network delay from a backend through the agent to this replica.
fn flight(to_agent: Duration, waits: Option<&v1::WaitsReport>) -> Duration {
    let to_backend = Duration::from_millis(waits.map_or(0, |w| w.round_trip_ms).into());
    (to_agent.min(LONGEST_ROUND_TRIP) + to_backend.min(LONGEST_ROUND_TRIP)) / 2
}

impl BackendStatistics {
    /// Counts the overload responses (such as 503 or 429) in a report. Returns whether the backend
    /// is sending more than the few that occur in normal operation.
    fn refuses(&mut self, wire: &v1::BackendReport, now: Timestamp) -> bool {
        let overloads = wire.slots.iter().map(|slot| slot.overloads);
        let overloads = overloads.fold(0, u32::saturating_add);
        self.refusals.add(overloads, now)
    }

    /// Records one agent's report for this backend. Returns whether the report contained failed,
    /// overloaded or slow requests.
    fn record(
        &mut self,
        reporter: Reporter<'_>,
        wire: &v1::BackendReport,
        waits: Option<&v1::WaitsReport>,
        now: Timestamp,
        cut: &mut Noted,
    ) -> bool {
        let index = self.agents.get_index_of(reporter.agent);
        // To find the index of the agent's POP, try the index from its previous report first,
        // because searching by name causes a CPU cache miss for every POP.
        let last_pop = index.map(|index| self.agents[index].pop);
        let same_pop = last_pop.filter(|pop| self.pops[*pop].name == *reporter.pop);
        let pop = same_pop.unwrap_or_else(|| self.pop(reporter.pop));
        let index = index.unwrap_or_else(|| {
            let new = AgentStatistics {
                pop,
                budget: (BUDGET, now),
                busy: now,
                ..AgentStatistics::default()
            };
            self.agents.insert_full(reporter.agent.clone(), new).0
        });
        let of_agent = &mut self.agents[index];
        if of_agent.pop != pop {
            self.pops[of_agent.pop].total = None;
            self.pops[pop].total = None;
            of_agent.pop = pop;
        }
        of_agent.compact(self.compacted);
        of_agent.last_report = now;
        of_agent.flight = flight(reporter.round_trip, waits);
        of_agent.in_flight = u64::from(wire.in_flight);
        if wire.in_flight > 0 {
            of_agent.busy = now;
        }
        of_agent.waiting = u64::from(wire.waiting);
        of_agent.queued = u64::from(wire.queue_depth);
        of_agent.is_open = wire.local_state() == v1::BreakerState::Open;
        of_agent.record_retry_after(wire, now);
        of_agent.waits.record(wire, waits, &mut self.waits, now);
        let demand = demand(wire, cut);
        self.waits.wanted += demand.directed.total().round() as u64;
        for (second, demand) in demand.by_second(oldest(wire), now) {
            of_agent.lately.add(second, demand);
            self.rates.add(second, demand);
        }
        let pop = &mut self.pops[pop];
        pop.how.record(wire, now);
        let trouble = of_agent.record_slots(wire, now, pop.total.as_mut(), cut);
        of_agent.record_accused(wire, now, cut);
        of_agent.record_throttled(wire, now, cut);
        self.record_latency(wire, now, cut);
        trouble
    }

    fn record_latency(&mut self, wire: &v1::BackendReport, now: Timestamp, cut: &mut Noted) {
        let Some(sent) = &wire.latency else { return };
        match histogram::from_histogram(sent) {
            Ok(buckets) => self.latency.add(buckets, now),
            Err(error) => cut.note(|| format!("{}: {error}", wire.backend)),
        }
    }
}

impl AgentStatistics {
    fn record_retry_after(&mut self, wire: &v1::BackendReport, now: Timestamp) {
        let sent = wire.max_retry_after.as_ref();
        let wait = match duration_up_to("max_retry_after", sent, MAX_RETRY_AFTER) {
            Ok(wait) => wait,
            // The reported `Retry-After` value exceeds the maximum, so use the maximum instead.
            Err(_) if sent.is_some_and(|d| d.seconds > 0) => MAX_RETRY_AFTER,
            Err(_) => return,
        };
        let held = self
            .retry_after
            .filter(|(at, held)| *held > wait && now.since(*at) <= SPAN);
        self.retry_after = held.or((!wait.is_zero()).then_some((now, wait)));
    }

    /// Returns how many more requests this agent may report before its counts are capped as
    /// implausible. The allowance refills at a rate of [`BUDGET`] per [`SPAN`].
    pub(super) fn left(&mut self, now: Timestamp) -> u32 {
        let (left, at) = self.budget;
        let earned = now.since(at).as_millis() as u64 * BUDGET / SPAN.as_millis() as u64;
        self.budget = (left.saturating_add(earned).min(BUDGET), now);
        u32::try_from(self.budget.0).unwrap_or(u32::MAX)
    }

    /// Adds the report's outcomes to the agent's window and to its POP's `total`. Returns whether
    /// any request failed, was slow or got an overload response (such as 503 or 429).
    fn record_slots(
        &mut self,
        wire: &v1::BackendReport,
        now: Timestamp,
        mut total: Option<&mut Window>,
        cut: &mut Noted,
    ) -> bool {
        let mut trouble = false;
        if wire.slots.len() > SLOTS_LIMIT {
            let slots = wire.slots.len();
            cut.note(|| {
                format!(
                    "{}: the report has {slots} time slots, but only {SLOTS_LIMIT} are accepted",
                    wire.backend
                )
            });
        }
        for slot in wire.slots.iter().rev().take(SLOTS_LIMIT) {
            if slot.age_ms > AGE_LIMIT_MS {
                let age = slot.age_ms;
                cut.note(|| {
                    format!(
                        "{}: age_ms {age} exceeds the maximum of {AGE_LIMIT_MS}",
                        wire.backend
                    )
                });
                continue;
            }
            let left = self.left(now);
            let seen = seen(&wire.backend, slot, left, cut);
            self.budget.0 -= seen.counts.requests + seen.overdue;
            let counts = seen.as_slow();
            trouble |= counts.failures + counts.overloads + counts.slow > 0;
            let at = now - self.flight - Duration::from_millis(u64::from(slot.age_ms));
            if seen != Seen::default() {
                self.newest = self.newest.max(at);
            }
            self.has_trouble |= trouble || seen.late > 0;
            self.window.add(at, seen);
            if let Some(total) = &mut total {
                total.add(at, seen);
            }
        }
        trouble
    }
}

/// Reads the request outcomes in one time slot of an agent's report, and caps implausible counts.
/// `left` is how many more requests the agent may report.
pub(super) fn seen(backend: &str, slot: &v1::Slot, left: u32, cut: &mut Noted) -> Seen {
    let requests = slot.requests.min(SLOT_LIMIT).min(left);
    let failures = slot.failures.min(requests);
    let overloads = slot.overloads.min(requests - failures);
    let slow = slot.slow_calls.min(requests);
    let overdue = slot.overdue.min(SLOT_LIMIT).min(left - requests);
    let late = slot.late.min(slow);
    let kept = [requests, failures, overloads, slow, overdue, late];
    let said = [
        slot.requests,
        slot.failures,
        slot.overloads,
        slot.slow_calls,
        slot.overdue,
        slot.late,
    ];
    if kept != said {
        cut.note(|| {
            format!(
                "{backend}: one time slot's counts of requests, failures, overloads, slow, overdue \
             and late calls {said:?} were capped at {kept:?}"
            )
        });
    }
    Seen {
        counts: Counts {
            requests: u64::from(requests),
            failures: u64::from(failures),
            overloads: u64::from(overloads),
            slow: u64::from(slow),
        },
        overdue: u64::from(overdue),
        late: u64::from(late),
    }
}

fn demand(wire: &v1::BackendReport, cut: &mut Noted) -> Demand {
    let refused = wire.rejections.unwrap_or_default();
    let reasons = [
        refused.open,
        refused.ramp,
        refused.local,
        refused.limit,
        refused.r#override,
        refused.throttle,
    ];
    let said = reasons.into_iter().fold(0, u64::saturating_add);
    let wanted = wire.demand.min(COUNT_LIMIT);
    let rejected = said.min(COUNT_LIMIT);
    if (wanted, rejected) != (wire.demand, said) {
        cut.note(|| {
            format!(
                "{}: the reported counts of requests ({}) and rejections ({said}) were capped at \
                 {COUNT_LIMIT}",
                wire.backend, wire.demand
            )
        });
    }
    Demand {
        wanted,
        idempotent: wire.idempotent_demand.min(wanted),
        rejected,
        retries: wire.retries.min(COUNT_LIMIT),
        client_gone: wire.client_gone.min(COUNT_LIMIT),
        directed: directed(wire, wanted, cut),
    }
}
