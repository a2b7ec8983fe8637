//! Divides a limit on requests in flight into whole slots.

/// Divides `total` by max-min fairness: each gets what it wants, up to an equal part of what the others
/// leave. Slots that nobody wants are spread evenly, so that first requests find one. Odd slots go to the
/// first in the list.
pub fn divide(total: u32, wanted: &[u32]) -> Vec<u32> {
    let mut parts = vec![0; wanted.len()];
    let left = fill(&mut parts, total, |at, part| wanted[at] - part);
    fill(&mut parts, left, |_, _| u32::MAX);
    parts
}

/// Gives out slots in rounds to those that `lack` some. Returns how many are left.
fn fill(parts: &mut [u32], mut left: u32, lack: impl Fn(usize, u32) -> u32) -> u32 {
    loop {
        let lacking = (0..parts.len())
            .filter(|at| lack(*at, parts[*at]) > 0)
            .count();
        if lacking == 0 || left == 0 {
            return left;
        }
        let each = (left / u32::try_from(lacking).unwrap_or(u32::MAX)).max(1);
        for (at, part) in parts.iter_mut().enumerate() {
            let more = each.min(lack(at, *part)).min(left);
            *part += more;
            left -= more;
        }
    }
}

/// The slots of each of so many agents when it is cut off: an equal part, and at least one.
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
