//! Chooses the backends or services that a run of the background task evaluates, so that its work
//! grows with the requests and not with the number of services.

use std::{collections::BTreeSet, ops::Bound, time::Duration};

use fleet_rules::reporting::HOT;

/// A run evaluates at least this many of the watched entries, so a few problems are followed closely.
const EACH_RUN: usize = 6;

/// The entries that need the background task, by how soon they need it.
#[derive(Debug)]
pub(in crate::fleet) struct Rota<Name> {
    /// The entries of the current or the next run.
    pub(in crate::fleet) awake: BTreeSet<Name>,
    /// The entries whose state can change without a request. They take turns, and each has one every [`HOT`].
    watched: BTreeSet<Name>,
    /// The watched entry that had the last turn.
    last: Option<Name>,
    /// The entries that have counts for the next steady-state report.
    unreported: BTreeSet<Name>,
}

/// What an entry needs after a run, even if it gets no request.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Needs {
    pub(super) next_run: bool,
    pub(super) watching: bool,
    pub(super) steady_report: bool,
}

impl<Name: Ord + Clone> Rota<Name> {
    pub(super) const fn new() -> Self {
        Self {
            awake: BTreeSet::new(),
            watched: BTreeSet::new(),
            last: None,
            unreported: BTreeSet::new(),
        }
    }

    /// Removes and returns the entries of a run that comes `elapsed` after the previous one.
    pub(super) fn take(&mut self, elapsed: Duration, is_report_due: bool) -> BTreeSet<Name> {
        let mut due = std::mem::take(&mut self.awake);
        if is_report_due {
            due.append(&mut self.unreported);
        }
        let share = self.watched.len() as f64 * elapsed.div_duration_f64(HOT);
        for _ in 0..EACH_RUN.max(share.ceil() as usize) {
            let after = self.last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let next = self.watched.range((after, Bound::Unbounded)).next();
            let Some(name) = next.or(self.watched.first()).cloned() else {
                break;
            };
            self.last = self.watched.take(&name);
            due.insert(name);
        }
        due
    }

    /// Ends a run, and files each awake entry by its needs.
    pub(super) fn file(&mut self, needs: impl Fn(&Name) -> Needs) {
        self.awake.retain(|name| {
            let needs = needs(name);
            self.watched.extend(needs.watching.then(|| name.clone()));
            self.unreported
                .extend(needs.steady_report.then(|| name.clone()));
            needs.next_run
        });
    }
}

#[cfg(test)]
mod tests {
    use fleet_rules::window::SLOT;

    use super::*;

    const WATCHING: Needs = Needs {
        next_run: false,
        watching: true,
        steady_report: false,
    };

    fn rota(count: usize, needs: Needs) -> Rota<usize> {
        let mut rota = Rota::new();
        rota.awake.extend(0..count);
        rota.file(|_| needs);
        rota
    }

    fn run(rota: &mut Rota<usize>, elapsed: Duration) -> BTreeSet<usize> {
        let due = rota.take(elapsed, false);
        rota.awake.clone_from(&due);
        rota.file(|_| WATCHING);
        due
    }

    #[test]
    fn a_few_watched_entries_are_in_every_run() {
        let mut rota = rota(EACH_RUN, WATCHING);
        for _ in 0..3 {
            assert_eq!(run(&mut rota, SLOT / 10).len(), EACH_RUN);
        }
    }

    #[test]
    fn many_watched_entries_each_have_one_turn_in_a_hot_interval() {
        for runs in [1, 5, 50] {
            let mut rota = rota(600, WATCHING);
            run(&mut rota, SLOT / 2);
            let turns = Vec::from_iter((0..runs).flat_map(|_| run(&mut rota, HOT / runs)));
            assert!(turns.len() <= 600 + runs as usize, "{}", turns.len());
            assert_eq!(BTreeSet::from_iter(turns).len(), 600);
        }
    }

    #[test]
    fn counts_wait_for_the_steady_state_report() {
        let needs = Needs {
            steady_report: true,
            ..Needs::default()
        };
        let mut rota = rota(100, needs);
        assert!(rota.take(HOT, false).is_empty());
        assert_eq!(rota.take(SLOT, true).len(), 100);
        assert!(rota.take(SLOT, true).is_empty());
    }

    #[test]
    fn an_urgent_entry_does_not_wait_for_its_turn() {
        let mut rota = rota(600, WATCHING);
        rota.awake.insert(599);
        rota.file(|_| Needs {
            next_run: true,
            ..WATCHING
        });
        assert!(rota.take(SLOT, false).contains(&599));
    }
}
