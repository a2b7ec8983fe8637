//! Chooses the backends or services that a run of the background task evaluates, so that its work
//! grows with the requests and not with the number of services.

use std::{collections::BTreeSet, ops::Bound, time::Duration};

use fleet_rules::reporting::HOT;

/// At least this many entries have their turn in each run, so only a large number must wait.
const EACH_RUN: usize = 6;

/// Entries that take turns. Each has one about every [`HOT`].
#[derive(Debug)]
pub(super) struct Turns<Name> {
    pub(super) waiting: BTreeSet<Name>,
    /// The entry that had the last turn.
    last: Option<Name>,
}

impl<Name: Ord + Clone> Turns<Name> {
    pub(super) const fn new() -> Self {
        Self {
            waiting: BTreeSet::new(),
            last: None,
        }
    }

    /// Removes and returns the entries whose turn it is, `elapsed` after the previous run.
    pub(super) fn take(&mut self, elapsed: Duration) -> impl Iterator<Item = Name> {
        let share = self.waiting.len() as f64 * elapsed.div_duration_f64(HOT);
        (0..EACH_RUN.max(share.ceil() as usize)).map_while(|_| {
            let after = self.last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let next = self.waiting.range((after, Bound::Unbounded)).next();
            let name = next.or(self.waiting.first())?.clone();
            self.last = self.waiting.take(&name);
            Some(name)
        })
    }
}

/// The entries that need the background task, by how soon they need it.
#[derive(Debug)]
pub(in crate::fleet) struct Rota<Name> {
    /// The entries of the current or the next run.
    pub(in crate::fleet) awake: BTreeSet<Name>,
    /// The entries whose state can change without a request.
    watched: Turns<Name>,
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
            watched: Turns::new(),
            unreported: BTreeSet::new(),
        }
    }

    /// Removes and returns the entries of a run that comes `elapsed` after the previous one.
    pub(super) fn take(&mut self, elapsed: Duration, is_report_due: bool) -> BTreeSet<Name> {
        let mut due = std::mem::take(&mut self.awake);
        if is_report_due {
            due.append(&mut self.unreported);
        }
        due.extend(self.watched.take(elapsed));
        due
    }

    pub(super) fn is_watched(&self, name: &Name) -> bool {
        self.watched.waiting.contains(name)
    }

    /// Ends a run, and files each awake entry by its needs.
    pub(super) fn file(&mut self, needs: impl Fn(&Name) -> Needs) {
        self.awake.retain(|name| {
            let needs = needs(name);
            let watched = &mut self.watched.waiting;
            watched.extend(needs.watching.then(|| name.clone()));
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
