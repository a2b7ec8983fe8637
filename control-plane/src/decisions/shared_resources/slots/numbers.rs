//! Numbers the slots of a fleet-wide concurrency limit. Agents map each number to an endpoint, so that
//! requests from different agents do not meet at one endpoint while another endpoint is idle.
//!
//! Numbers only guide the choice of an endpoint. The limit itself holds without them.

use std::collections::BTreeSet;

use super::Holder;

/// The largest limit whose slots are numbered, which bounds the size of reports and grants.
const MOST_NUMBERED: u32 = 1024;

/// Gives each holder that uses numbers one for each of its slots, as far as numbers are free.
///
/// `others` yields the numbers of each other replica, and whether that replica keeps a number that both
/// replicas handed out at the same time.
pub(super) fn assign<'a>(
    holders: &mut [&mut Holder],
    limit: u32,
    others: impl Iterator<Item = (&'a [u32], bool)>,
) {
    let limit = if limit <= MOST_NUMBERED { limit } else { 0 };
    let mut taken = BTreeSet::<u32>::new();
    let mut yielded = BTreeSet::<u32>::new();
    for (numbers, prevails) in others {
        taken.extend(numbers);
        yielded.extend(numbers.iter().filter(|_| prevails));
    }
    for holder in holders.iter_mut() {
        let count = holder.numbers.len();
        holder
            .numbers
            .retain(|number| *number < limit && !yielded.contains(number));
        holder.is_changed |= holder.numbers.len() < count;
        taken.extend(holder.numbers.iter().copied());
    }
    let mut free = (0..limit).filter(|number| !taken.contains(number));
    for holder in holders.iter_mut().filter(|holder| holder.uses_numbers) {
        let missing = (holder.granted as usize).saturating_sub(holder.numbers.len());
        for number in free.by_ref().take(missing) {
            holder.numbers.push(number);
            holder.is_changed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_has_one_holder_and_moves_only_after_its_release() {
        let [mut shrunk, mut grown] =
            [(1, vec![0, 1]), (3, vec![2, 3])].map(|(granted, numbers)| Holder {
                granted,
                numbers,
                uses_numbers: true,
                ..Holder::default()
            });
        let others = || [(&[2][..], true), (&[3, 4][..], false)].into_iter();
        assign(&mut [&mut shrunk, &mut grown], 6, others());
        assert_eq!([&shrunk.numbers, &grown.numbers], [&[0, 1], &[3, 5]]);
        assert!(grown.is_changed && !shrunk.is_changed);
        shrunk.numbers = vec![1];
        assign(&mut [&mut shrunk, &mut grown], 6, others());
        assert_eq!(grown.numbers, [3, 5, 0]);
    }
}
