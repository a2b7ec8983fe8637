//! Whether, and how soon, agents must know of a change.

use breaker_core::{Breaker, BreakerPolicy, Steering, Version};

/// How long agents may go without a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// Until the next heartbeat: every ten seconds.
    None,
    /// Two seconds: each stream looks by itself.
    Soon,
    /// It wakes all streams.
    Now,
}

/// Versions are left out to outdo what agents hold: then they must get the decision again.
pub(super) fn is_next(held: Version, new: Version) -> bool {
    new.epoch == held.epoch && new.revision == held.revision + 1
}

/// Whether agents get the same by two policies: see [`decision`].
pub(super) fn tells_the_same_of(
    breaker: &Breaker,
    one: &BreakerPolicy,
    other: &BreakerPolicy,
) -> bool {
    let told = |policy: &BreakerPolicy| (breaker.mode(policy), policy.ramp_duration);
    told(one) == told(other)
}

/// Whether agents get the same of two records, but for the version.
pub(super) fn tells_the_same(one: &Steering, other: &Steering) -> bool {
    // Every field is named, so that nobody adds one without a thought to this.
    let Steering {
        version: _,
        plan,
        proposed: _,
        drains,
        drill,
        mix,
        learned: _,
    } = one;
    (plan, drains, drill, mix) == (&other.plan, &other.drains, &other.drill, &other.mix)
}

/// How soon agents must know a service's new record. To wake thousands of streams for each change of
/// demand, or for each step of a return, takes most of a core.
pub(super) fn urgency_of(held: &Steering, new: &Steering, are_many: bool) -> Urgency {
    let is_next = is_next(held.version, new.version);
    let same = (&held.drains, &held.drill, &held.mix) == (&new.drains, &new.drill, &new.mix);
    match held.plan.as_ref().zip(new.plan.as_ref()) {
        // Versions are left out to outdo what an agent holds: see `is_next`.
        Some((held, new)) if same && is_next && held.only_figures_differ(new) => {
            // Agents fail over by the headroom when their own or their POP's breaker opens.
            match (held.headroom_differs(new), are_many) {
                (false, _) => Urgency::None,
                (true, true) => Urgency::Soon,
                (true, false) => Urgency::Now,
            }
        }
        Some((held, new)) if same && are_many && held.only_returns(new) => Urgency::Soon,
        _ => Urgency::Now,
    }
}
