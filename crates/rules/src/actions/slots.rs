//! Divides a fleet-wide concurrency limit or quota among agents by max-min fairness.

/// Divides `total` concurrency slots among agents by max-min fairness. Agents with a small demand
/// get as many slots as they want, and the other agents share the rest equally. For example, 10
/// slots for demands of 2, 9 and 9 give 2, 4 and 4.
///
/// Slots that nobody wants are spread evenly, so that an idle agent has one for its first request.
/// Any remainder from rounding goes to the first agents in the list.
pub fn divide(total: u32, wanted: &[u32]) -> Vec<u32> {
    let needs = Vec::from_iter(wanted.iter().map(|wanted| (f64::from(*wanted), 1.0)));
    let spare = f64::from(total) - needs.iter().map(|(need, _)| need).sum::<f64>();
    let (level, extra) = if spare >= 0.0 {
        (u32::MAX, (spare / wanted.len() as f64) as u32)
    } else {
        (fair_level(f64::from(total), needs) as u32, 0)
    };
    let mut parts = Vec::from_iter(wanted.iter().map(|wanted| level.min(*wanted) + extra));
    let odd = total - parts.iter().sum::<u32>();
    let takers = parts
        .iter_mut()
        .zip(wanted)
        .filter(|(part, wanted)| spare >= 0.0 || **part < **wanted);
    takers.take(odd as usize).for_each(|(part, _)| *part += 1);
    parts
}

/// Returns the per-agent cap that divides the amount `rest` by max-min fairness: each agent gets
/// its demand up to the cap, and nothing is left over. `needs` holds one (demand, number of agents)
/// pair per group of agents. The total demand must exceed `rest`.
pub fn fair_level(rest: f64, mut needs: Vec<(f64, f64)>) -> f64 {
    needs.retain(|(_, agents)| *agents > 0.0);
    needs.sort_by(|(a, of_a), (b, of_b)| (a / of_a).total_cmp(&(b / of_b)));
    let mut agents: f64 = needs.iter().map(|(_, agents)| agents).sum();
    let mut left = rest;
    for (need, of) in needs {
        if need * agents > left * of {
            break;
        }
        left -= need;
        agents -= of;
    }
    left / agents.max(1.0)
}

/// Returns the concurrency slots that each agent may use without a control plane: an equal share,
/// and at least one.
pub fn alone(limit: u32, agents: u32) -> u32 {
    (limit / agents.max(1)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gets_what_it_wants_up_to_an_equal_part_of_the_rest() {
        assert_eq!(divide(6, &[20, 20, 20]), [2, 2, 2]);
        assert_eq!(divide(6, &[1, u32::MAX, 0]), [1, 5, 0]);
        assert_eq!(divide(2, &[0, 5, 5, 5]), [0, 1, 1, 0]);
    }

    #[test]
    fn spare_slots_are_spread_evenly() {
        assert_eq!(divide(7, &[0, 3, 0]), [2, 4, 1]);
        assert_eq!(divide(7, &[]), [0; 0]);
    }
}
