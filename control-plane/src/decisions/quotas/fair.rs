//! Divides a quota by max-min fairness ("water-filling", Bertsekas and Gallager, Data Networks,
//! 6.5.2).
//!
//! Each agent gets its demand up to an equal share, and unused shares are divided evenly among the
//! agents that want more. No demand, however large, can therefore push another agent below its
//! equal share, and a busy agent gets everything that the others leave unused.

use fleet_rules::{
    quota::{Claim, FLOOR},
    slots::fair_level,
};

use super::demand::claim;
use crate::store::QuotaView;

/// The margin that is added to each agent's demand when a quota is divided, as a fraction of that
/// demand. The margin is granted only if enough of the quota is left. Agents need it because
/// requests do not arrive evenly.
const SLACK: f64 = 0.1;

/// Divides `rate` minus `reserved` (both in requests per second) fairly among the `claims`. Each
/// claim states a demand and a number of agents.
///
/// Returns one share per claim, in the order of `claims`. The shares add up to the amount divided.
/// If that amount is above zero, every claim with at least one agent gets more than zero.
pub(super) fn split(rate: f64, reserved: f64, claims: &[Claim]) -> Vec<f64> {
    let rest = (rate - reserved).max(0.0);
    let agents = |claim: &Claim| f64::from(claim.agents);
    let all: f64 = claims.iter().map(agents).sum::<f64>().max(1.0);
    // Give even idle agents a minimum share of the quota, because their first requests will arrive
    // before the shares are next updated.
    let least = FLOOR * rest / all;
    let need = |claim: &Claim| claim.wanted.max(0.0) * (1.0 + SLACK) + least * agents(claim);
    let needs: f64 = claims.iter().map(need).sum();
    if needs <= rest {
        let left = (rest - needs) / all;
        return claims.iter().map(|c| need(c) + left * agents(c)).collect();
    }
    let level = fair_level(rest, claims.iter().map(|c| (need(c), agents(c))).collect());
    let part = |claim: &Claim| need(claim).min(level * agents(claim));
    claims.iter().map(part).collect()
}

/// Returns this replica's share of a quota's `rate`, given its own demand (`own`) and that of the
/// other replicas.
pub(super) fn of_replica<'a>(
    rate: f64,
    own: Claim,
    others: impl Iterator<Item = &'a QuotaView>,
) -> f64 {
    let claims: Vec<_> = [own].into_iter().chain(others.map(claim)).collect();
    split(rate, 0.0, &claims)[0]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(wanted: &[f64]) -> Vec<f64> {
        let claims: Vec<_> = wanted.iter().map(|w| Claim::of_agent(*w)).collect();
        split(100.0, 0.0, &claims)
    }

    #[test]
    fn no_claim_takes_from_others_what_fits_into_their_equal_part() {
        for claimed in [0.0, 30.0, 1e3, 1e5, 1e300] {
            let parts = parts(&[12.5, 12.5, 18.0, 2.0, claimed]);
            let kept = [12.5, 12.5, 18.0, 2.0].iter().zip(&parts);
            assert!(
                kept.into_iter().all(|(wanted, part)| part > wanted),
                "{parts:?} while one claims {claimed}"
            );
        }
    }

    #[test]
    fn a_busy_agent_gets_what_the_others_leave() {
        let parts = parts(&[300.0, 5.0, 5.0, 0.0]);
        assert!(parts[0] > 83.0, "{parts:?}");
        assert!(parts[3] > 0.0, "{parts:?}");
    }

    #[test]
    fn parts_add_up_to_the_rate_whatever_is_wanted() {
        let mut seed = 7_u64;
        let mut random = || {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) as f64 / f64::from(1_u32 << 31)
        };
        for _ in 0..1000 {
            let claim = |_| Claim {
                agents: (random() * 4.0) as u32,
                wanted: 10_f64.powf(random() * 6.0 - 2.0),
            };
            let mut claims: Vec<_> = (0..8).map(claim).collect();
            // A replica without agents has no demand.
            claims.retain(|claim| claim.agents > 0);
            if claims.is_empty() {
                continue;
            }
            let parts = split(500.0, 100.0, &claims);
            let sum: f64 = parts.iter().sum();
            assert!((sum - 400.0).abs() < 1e-6, "{sum} for {claims:?}");
            assert!(parts.iter().all(|part| *part > 0.0), "{parts:?}");
        }
    }

    #[test]
    fn two_busy_replicas_get_half_each() {
        let view = |wanted| QuotaView {
            wanted,
            agents: 4,
            ..QuotaView::default()
        };
        let part = of_replica(500.0, claim(&view(300.0)), [view(900.0)].iter());
        assert!((part - 250.0).abs() < 1e-6, "{part}");
    }

    #[test]
    fn replicas_get_parts_by_their_agents() {
        let claim = |agents, wanted| Claim { agents, wanted };
        let parts = split(100.0, 0.0, &[claim(1, 1e5), claim(3, 1e5)]);
        assert!((parts[0] - 25.0).abs() < 1e-9, "{parts:?}");
    }
}
