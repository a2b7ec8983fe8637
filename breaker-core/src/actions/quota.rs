//! Splits a fleet-wide rate limit (a quota) into per-agent shares that add up to the limit.
//!
//! A central counter would cost a network call per request, and equal shares would starve the agent
//! that has the clients. Shares therefore follow the demand that agents report. Shares also expire:
//! an agent that loses the control plane falls back to a rate that all agents can use at once
//! without exceeding the quota.
//!
//! The current control plane has its own fair split, in `quota/fair.rs`. [`split`] divides by
//! demand alone, as older control planes do. A newer replica uses [`split`] while it runs beside an
//! older one, to avoid exceeding its share.

/// The share of a quota that is split evenly among agents regardless of demand. An idle agent can
/// then serve its first requests before the control plane next adjusts that agent's share.
pub const FLOOR: f64 = 0.05;

/// The share of a quota that is divided equally among agents for use when they cannot reach the
/// control plane. The value is below 1 to leave a margin, because the agents that are still
/// connected keep using their assigned shares.
pub const ALONE: f64 = 0.75;

/// The demand for a quota from one agent, or from all agents of one replica.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Claim {
    /// The number of agents whose demand this claim adds up. Part of each quota is split evenly per
    /// agent, so a claim with 0 agents gets none of that part.
    pub agents: u32,
    /// The demand in requests per second. Must not be negative.
    pub wanted: f64,
}

impl Claim {
    /// Creates a single agent's claim to part of a quota. `wanted` is the agent's demand in
    /// requests per second.
    pub const fn of_agent(wanted: f64) -> Self {
        Self { agents: 1, wanted }
    }
}

/// Splits `rate - reserved` requests per second among the claims, and returns one rate per claim,
/// in the same order.
///
/// The share [`FLOOR`] is split evenly per agent, and the rest in proportion to demand. If there is
/// no demand, everything is split evenly. The results add up to the total. As long as the total is
/// positive, every claim with at least one agent gets more than 0.
pub fn split(rate: f64, reserved: f64, claims: &[Claim]) -> Vec<f64> {
    let rest = (rate - reserved).max(0.0);
    let agents: f64 = claims.iter().map(|claim| f64::from(claim.agents)).sum();
    let wanted: f64 = claims.iter().map(|claim| claim.wanted).sum();
    let part = |claim: &Claim| {
        let even = f64::from(claim.agents) / agents.max(1.0);
        if wanted > 0.0 {
            rest * (FLOOR * even + (1.0 - FLOOR) * claim.wanted / wanted)
        } else {
            rest * even
        }
    };
    claims.iter().map(part).collect()
}

/// Returns the requests per second that one agent may use while it cannot reach the control plane.
/// The share [`ALONE`] of the quota's `rate` is divided equally among the `agents`.
pub fn alone(rate: f64, agents: u32) -> f64 {
    ALONE * rate / f64::from(agents.max(1))
}
