//! Leaves unreachable standbys out of a failover plan.

use super::{FailoverMode, Observed};
use crate::{ids::RegionName, plan::RegionInput, rules::Mechanism};

/// Keeps a failover plan from using the unreachable standbys that another standby can replace.
///
/// A standby without a replacement stays in the plan, because it may have just come back, and
/// rejecting its requests would serve nobody. A home region with demand stays too, because its
/// requests are better evidence than a check, and may be what starts its servers. In manual mode,
/// every home region stays, because leaving it would need an approval.
pub fn leave_out(
    observed: &mut Observed,
    mode: FailoverMode,
    is_unreachable: impl Fn(&RegionName) -> bool,
    is_drained: impl Fn(&RegionName) -> bool,
) {
    let keeps_all_homes =
        mode == FailoverMode::Manual || observed.demand.values().all(|of| of.total() <= 0.0);
    let can_replace = |name: &RegionName| {
        let is_well = |region: &RegionInput| region.admission >= 1.0 && region.calm;
        observed.regions.get(name).is_some_and(is_well)
            && !is_drained(name)
            && !is_unreachable(name)
    };
    let is_replaceable = |name: &RegionName| {
        let mut origins = observed.demand.iter().filter(|(of, _)| of.contains(name));
        origins.all(|(order, demand)| {
            let is_home = order.first() == Some(name) && (keeps_all_homes || demand.total() > 0.0);
            let writes = observed
                .writes
                .as_ref()
                .and_then(|writes| writes.of.get(order));
            let has_writes = writes.is_some_and(|at| order[*at] == *name);
            !(is_home || has_writes) && order.iter().skip(1).any(can_replace)
        })
    };
    let names = observed.regions.keys();
    let left_out = names.filter(|name| {
        is_unreachable(name) && is_replaceable(name) && Mechanism::UnreachableStandby.decides()
    });
    for name in Vec::from_iter(left_out.cloned()) {
        observed
            .regions
            .entry(name)
            .and_modify(|region| region.admission = 0.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shed::ByPriority;

    /// Returns whether the unreachable region `b` is left out. Each letter of an order is a region, and
    /// `c` is described by `state`.
    fn leaves_out_b(origins: &[(&str, f64)], mode: FailoverMode, state: &str) -> bool {
        let name = |letter: char| RegionName::new(&letter.to_string()).expect("a name");
        let mut observed = Observed::default();
        for (order, rate) in origins {
            let demand = ByPriority([0.0, 0.0, *rate, 0.0]);
            observed
                .demand
                .insert(order.chars().map(name).collect(), demand);
            for letter in order.chars() {
                let region = RegionInput {
                    admission: f64::from(letter != 'c' || state != "open"),
                    calm: letter != 'c' || state != "failing",
                    ..RegionInput::default()
                };
                observed.regions.insert(name(letter), region);
            }
        }
        let c_is = |what, region: &RegionName| state == what && *region == name('c');
        leave_out(
            &mut observed,
            mode,
            |region| *region == name('b') || c_is("unreachable", region),
            |region| c_is("drained", region),
        );
        observed.regions[&name('b')].admission <= 0.0
    }

    #[test]
    fn a_plan_leaves_an_unreachable_standby_out_only_if_another_can_replace_it() {
        let leaves = |origins, state| leaves_out_b(origins, FailoverMode::Automatic, state);
        assert!(leaves(&[("abc", 9.0)], "well"));
        assert!(leaves(&[("abc", 0.0)], "well"));
        for state in ["open", "failing", "drained", "unreachable"] {
            assert!(!leaves(&[("abc", 9.0)], state), "{state}");
        }
        assert!(!leaves(&[("ab", 9.0)], "well"));
        assert!(!leaves(&[("abc", 9.0), ("cb", 0.0)], "well"));
    }

    #[test]
    fn a_check_does_not_take_requests_from_their_home_region() {
        use FailoverMode::{Automatic, Manual};
        for (home_demand, other_demand, mode, expected) in [
            (1.0, 9.0, Automatic, false),
            (0.0, 0.0, Automatic, false),
            (0.0, 9.0, Manual, false),
            (0.0, 9.0, Automatic, true),
        ] {
            let origins = [("bac", home_demand), ("abc", other_demand)];
            let found = leaves_out_b(&origins, mode, "well");
            assert_eq!(found, expected, "{origins:?} {mode:?}");
        }
    }
}
