//! Chooses the endpoint for a request. Only [`Usable::of`] allocates, and it is called when
//! endpoints change, not for each request.

use std::time::Duration;

use super::cost::Cost;
use crate::{
    rules::{Exception, Mechanism},
    shed::ShedKey,
};

/// The endpoints of a backend that may get requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Usable {
    /// The indexes of the usable endpoints in the backend's full list.
    pub indexes: Vec<usize>,
    /// The time until an ejected endpoint may get requests again, at which point the list of usable
    /// endpoints must be recomputed. `None` if no endpoint is due to return.
    pub holds_for: Option<Duration>,
}

impl Usable {
    /// Selects the endpoints that may get requests: those that are healthy, not ejected, and not
    /// awaiting their first health check.
    ///
    /// If no endpoint qualifies, selects all healthy endpoints. If no endpoint is healthy, selects
    /// all endpoints. The list is never left empty, because only the breaker may cut off a whole
    /// backend. `ejected_for` returns an endpoint's remaining ejection time.
    pub fn of<T>(
        endpoints: &[T],
        is_healthy: impl Fn(&T) -> bool,
        is_unchecked: impl Fn(&T) -> bool,
        ejected_for: impl Fn(&T) -> Option<Duration>,
    ) -> Self {
        let all = 0..endpoints.len();
        let is_in = |at: &usize| is_healthy(&endpoints[*at]) || !Mechanism::HealthChecks.decides();
        let mut best = Vec::from_iter(all.clone().filter(is_in));
        if best.is_empty() && Exception::LastEndpoints.decides() {
            best = all.collect();
        }
        let ejected = |at: &usize| ejected_for(&endpoints[*at]);
        let holds_for = best.iter().filter_map(ejected).min();
        let is_good = |at: &usize| {
            ejected(at).is_none()
                && !(is_unchecked(&endpoints[*at]) && Mechanism::FirstCheck.decides())
        };
        let good = Vec::from_iter(best.iter().copied().filter(is_good));
        Self {
            indexes: if good.is_empty() && Exception::LastEndpoints.decides() {
                best
            } else {
                good
            },
            holds_for,
        }
    }
}

/// Draws two different candidates at random and returns the one with the lower cost ("the power of
/// two choices").
#[inline]
pub fn cheaper_of_two<T>(candidates: &[T], cost: impl Fn(&T) -> Cost, roll: u64) -> Option<&T> {
    let count = candidates.len() as u64;
    if count < 2 {
        return candidates.first();
    }
    let first = roll % count;
    let second = (first + 1 + (roll >> 32) % (count - 1)) % count;
    let first = &candidates[first as usize];
    let second = &candidates[second as usize];
    // Take a second random number from the middle bits of `roll`, for choosing between the two
    // candidates. These bits barely affected which candidates were drawn, so the number is nearly
    // independent of the draw.
    let luck = f64::from((roll >> 16) as u16) / 65536.0;
    let first_wins = cost(first).wins(cost(second), luck);
    Some(if first_wins { first } else { second })
}

/// Picks one of `candidates` for `key` by rendezvous hashing, so that every agent picks the same
/// one. The choice for a key changes only when the chosen candidate is removed or a new candidate
/// outranks it. `salt` returns the value that identifies a candidate in the hash.
#[inline]
pub fn for_key<T>(candidates: &[T], salt: impl Fn(&T) -> ShedKey, key: ShedKey) -> Option<&T> {
    let position = |candidate: &T| key.position(salt(candidate), 0);
    candidates
        .iter()
        .max_by(|a, b| position(a).total_cmp(&position(b)))
}

/// Picks a random untried endpoint for a retry. Prefers the endpoints whose indexes are in
/// `usable`, but falls back to the remaining endpoints, because an ejected endpoint may have
/// recovered.
pub fn untried<'a, T>(
    endpoints: &'a [T],
    usable: &[usize],
    was_tried: impl Fn(&T) -> bool,
    roll: u64,
) -> Option<&'a T> {
    let is_new = |endpoint: &&T| !was_tried(endpoint);
    let usable = usable.iter().map(|at| &endpoints[*at]);
    draw(usable.filter(is_new), roll).or_else(|| draw(endpoints.iter().filter(is_new), roll))
}

fn draw<T>(mut candidates: impl Iterator<Item = T> + Clone, roll: u64) -> Option<T> {
    let position = roll.checked_rem(candidates.clone().count() as u64)?;
    candidates.nth(position as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ejected_endpoints_are_used_before_unhealthy_ones_and_those_before_none() {
        // Each endpoint is given as (is healthy, remaining seconds of ejection).
        let usable = |endpoints: &[(bool, Option<u64>)]| {
            let left = |e: &(bool, Option<u64>)| e.1.map(Duration::from_secs);
            let usable = Usable::of(endpoints, |e| e.0, |_| false, left);
            (usable.indexes, usable.holds_for.map(|left| left.as_secs()))
        };
        let good = (true, None);
        let sick = (false, None);
        let ejected = |seconds| (true, Some(seconds));
        assert_eq!(usable(&[good, sick, good]), (vec![0, 2], None));
        assert_eq!(usable(&[ejected(9), good, ejected(4)]), (vec![1], Some(4)));
        assert_eq!(usable(&[ejected(9), sick]), (vec![0], Some(9)));
        assert_eq!(usable(&[sick, sick]), (vec![0, 1], None));
        assert_eq!(usable(&[(false, Some(3)), sick]), (vec![1], Some(3)));
        assert_eq!(usable(&[]), (vec![], None));
    }

    #[test]
    fn an_unchecked_endpoint_is_used_only_if_no_other_serves() {
        let usable = |endpoints: &[char]| {
            let ejected = |e: &char| (*e == 'e').then_some(Duration::from_secs(1));
            Usable::of(endpoints, |e| *e != 's', |e| *e == 'n', ejected).indexes
        };
        // The letters stand for good, new, sick (unhealthy) and ejected endpoints.
        assert_eq!(usable(&['g', 'n']), [0]);
        assert_eq!(usable(&['s', 'n']), [1]);
        assert_eq!(usable(&['e', 'n']), [0, 1]);
    }

    #[test]
    fn a_retry_goes_to_a_usable_endpoint_before_any_other() {
        let endpoints = ['a', 'b', 'c'];
        let picks = |tried: &str| -> String {
            let pick = |roll| untried(&endpoints, &[0, 2], |e| tried.contains(*e), roll);
            (0..4).filter_map(pick).collect()
        };
        assert_eq!(picks(""), "acac");
        assert_eq!(picks("a"), "cccc");
        assert_eq!(picks("ac"), "bbbb");
        assert_eq!(picks("abc"), "");
    }
}
