//! Decides whether a change must be sent to agents, and how soon. Waking thousands of streams is
//! expensive, so minor changes wait.

use fleet_rules::{Breaker, BreakerPolicy, Steering, Version};

/// How soon a change must reach the agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// The change can wait for the next heartbeat, which is sent every ten seconds.
    None,
    /// The change can wait up to two seconds, until each stream checks the table by itself.
    Soon,
    /// The change wakes all streams immediately.
    Now,
}

/// Returns whether `new` is the decision version directly after `held`. A gap means that the
/// version was raised to supersede a decision that some agent holds. In that case, the decision
/// must be sent to agents again even if its content is unchanged.
pub(super) fn is_next(held: Version, new: Version) -> bool {
    new.epoch == held.epoch && new.revision == held.revision + 1
}

/// Returns whether the message that `decision` builds for `breaker` is the same under both
/// breaker policies. If so, the policy change need not be sent to agents.
pub(super) fn tells_the_same_of(
    breaker: &Breaker,
    one: &BreakerPolicy,
    other: &BreakerPolicy,
) -> bool {
    let told = |policy: &BreakerPolicy| (breaker.mode(policy), policy.ramp_duration);
    told(one) == told(other)
}

/// Returns whether two versions of a service's decision have the same content as far as agents are
/// concerned. If so, the newer version need not be sent.
pub(super) fn tells_the_same(one: &Steering, other: &Steering) -> bool {
    // Name every field, so that adding one forces a decision about whether to compare it here.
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

/// Returns how soon agents must be told that a service's decision changed from `held` to `new`.
/// Minor changes are delayed, because waking thousands of streams for every change in demand, or
/// for every step of returning traffic to a region, would use most of a core.
pub(super) fn urgency_of(held: &Steering, new: &Steering, are_many: bool) -> Urgency {
    let is_next = is_next(held.version, new.version);
    let same = (&held.drains, &held.drill, &held.mix) == (&new.drains, &new.drill, &new.mix);
    match held.plan.as_ref().zip(new.plan.as_ref()) {
        // Only the numbers in the failover plan changed, so the change may be able to wait. This
        // requires consecutive versions (`is_next`), because a decision that skips a version
        // supersedes one that an agent holds, and must be sent immediately.
        Some((held, new)) if same && is_next && held.only_figures_differ(new) => {
            // A change in headroom must reach the agents promptly. Headroom is the extra traffic
            // that agents may send to a region beyond the failover plan, and they use it to fail
            // over when their own or their POP's breaker opens.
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
