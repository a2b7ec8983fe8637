//! Splits a fleet-wide rate limit (a quota) into per-agent shares that add up to the limit.
//!
//! A central counter would cost a network call per request, and equal shares would starve the agent
//! that has the clients. Shares therefore follow the demand that agents report. Shares also expire:
//! an agent that loses the control plane falls back to a rate that all agents can use at once
//! without exceeding the quota.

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

/// Returns the requests per second that one agent may use while it cannot reach the control plane.
/// The share [`ALONE`] of the quota's `rate` is divided equally among the `agents`.
pub fn alone(rate: f64, agents: u32) -> f64 {
    ALONE * rate / f64::from(agents.max(1))
}
