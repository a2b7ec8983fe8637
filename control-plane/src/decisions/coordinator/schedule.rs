//! Schedules the evaluations of backends and services. Urgent ones go first, but are spaced out so
//! that frequent reports cannot use all of the CPU.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use super::{CALM, HOT, SPACING};

/// Backends or services that will be due within this time are evaluated early, so that they share
/// one store call with those that are due now.
const NEARLY: Duration = Duration::from_millis(2);

/// The minimum interval between evaluations, as a multiple of the duration of an evaluation. A
/// value of 3 limits evaluations to a third of the coordinator's time.
const SHARE: u32 = 3;

/// How many times per [`CALM`] period a backend or service may skip the minimum interval between
/// evaluations. [`Schedule::hurry`] skips the interval when a breaker is about to open.
const HURRIED: u8 = 16;

/// A schedule of backend or service names, ordered by when each must next be evaluated.
#[derive(Debug)]
pub(super) struct Schedule<Name> {
    entries: BTreeMap<Name, Entry>,
    /// The scheduled backends or services, each with the time of its next evaluation, earliest
    /// first.
    order: BTreeSet<(Instant, Name)>,
    /// The scheduled backends or services that are evaluated first, because an event rather than a
    /// timer made them due.
    urged: BTreeSet<Name>,
    /// The minimum time between two evaluations of the same backend or service.
    spacing: Duration,
}

#[derive(Debug, Clone, Copy, Default)]
struct Entry {
    due: Option<Instant>,
    evaluated: Option<Instant>,
    /// Limits how often this entry may skip the minimum interval between evaluations. Holds the
    /// start of the current counting period, and the number of skips since then.
    hurried: Option<(Instant, u8)>,
}

impl<Name> Default for Schedule<Name> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            order: BTreeSet::new(),
            urged: BTreeSet::new(),
            spacing: SPACING,
        }
    }
}

impl<Name: Ord + Clone> Schedule<Name> {
    /// Adapts the minimum interval between evaluations, so that slow evaluations still leave time
    /// for other work. `took` is the duration of the last evaluations. The interval becomes
    /// [`SHARE`] times `took`, but at least [`SPACING`].
    pub(super) fn space(&mut self, took: Duration) {
        self.spacing = (took * SHARE).clamp(SPACING, HOT);
    }

    /// Marks the backend or service `name` as urgent, and schedules its evaluation as soon as the
    /// minimum interval between evaluations allows.
    pub(super) fn urge(&mut self, name: Name, now: Instant) {
        self.urged.insert(name.clone());
        self.at(name, now);
    }

    /// Lets the next evaluation of the backend `name` skip the minimum interval between
    /// evaluations. Used when the next report from an agent may open the backend's breaker.
    pub(super) fn hurry(&mut self, name: &Name, now: Instant) {
        let Some(entry) = self.entries.get_mut(name) else {
            return;
        };
        let lately = entry.hurried.filter(|(since, _)| now < *since + CALM);
        let (since, evaluations) = lately.unwrap_or((now, 0));
        if evaluations < HURRIED {
            entry.hurried = Some((since, evaluations + 1));
            entry.evaluated = None;
        }
    }

    /// Schedules an evaluation of the backend or service `name` for the time `at`, unless one is
    /// already scheduled earlier.
    pub(super) fn at(&mut self, name: Name, at: Instant) {
        let entry = self.entries.entry(name.clone()).or_default();
        let spaced = match entry.evaluated {
            Some(evaluated) => at.max(evaluated + self.spacing),
            None => at,
        };
        if entry.due.is_some_and(|due| due <= spaced) {
            return;
        }
        if let Some(later) = entry.due.replace(spaced) {
            self.order.remove(&(later, name.clone()));
        }
        self.order.insert((spaced, name));
    }

    /// Returns the time of the earliest scheduled evaluation.
    pub(super) fn next(&self) -> Option<Instant> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Makes a backend or service urgent again that was taken but could not be evaluated.
    pub(super) fn resume(&mut self, name: Name, now: Instant) {
        self.entries.entry(name.clone()).or_default().evaluated = None;
        self.urge(name, now);
    }

    /// Removes and returns up to `limit` backends or services that are due or nearly due for
    /// evaluation: the urgent ones first, and otherwise the earliest first. Urgency is ignored
    /// once any entry is overdue by [`HOT`], so that no entry starves.
    pub(super) fn take(&mut self, now: Instant, limit: usize) -> Vec<Name> {
        let due = self.order.iter().take_while(|(at, _)| *at <= now + NEARLY);
        let due = due.map(|(_, name)| name);
        let heeds_urgency = self.next().is_some_and(|first| now < first + HOT);
        let is_urgent = |name: &&Name| heeds_urgency && self.urged.contains(name);
        let urgent = if heeds_urgency { self.urged.len() } else { 0 };
        let first = due.clone().filter(is_urgent).take(urgent);
        let all = first.chain(due.filter(|name| !is_urgent(name)));
        let taken = Vec::from_iter(all.take(limit).cloned());
        for name in &taken {
            self.evaluate(name, now);
        }
        taken
    }

    /// Records that `name` was evaluated, and removes it from the schedule.
    fn evaluate(&mut self, name: &Name, now: Instant) {
        self.urged.remove(name);
        let entry = self.entries.entry(name.clone()).or_default();
        entry.evaluated = Some(now);
        if let Some(due) = entry.due.take() {
            self.order.remove(&(due, name.clone()));
        }
    }

    /// Removes the service `name` from the schedule before it is due, so that it can be evaluated
    /// together with one of its backends. Does nothing and returns false if the service is unknown
    /// or was evaluated less than `spacing` ago.
    pub(super) fn take_along(&mut self, name: &Name, spacing: Duration, now: Instant) -> bool {
        let Some(entry) = self.entries.get(name) else {
            return false;
        };
        if entry
            .evaluated
            .is_some_and(|evaluated| now < evaluated + spacing)
        {
            return false;
        }
        self.evaluate(name, now);
        true
    }

    /// Removes the backends or services for which `keep` returns false. Without this, the schedule
    /// could grow without limit, because an agent's trial result can name any backend.
    pub(super) fn retain(&mut self, keep: impl Fn(&Name) -> bool) {
        self.entries.retain(|name, _| keep(name));
        self.urged.retain(&keep);
        self.order.retain(|(_, name)| keep(name));
    }

    /// Removes all entries from the schedule.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.urged.clear();
        self.order.clear();
    }
}

#[cfg(test)]
mod tests {
    use fleet_rules::BackendName;

    use super::*;

    fn name(name: &str) -> BackendName {
        BackendName::parse(name).expect("a valid name")
    }

    #[tokio::test(start_paused = true)]
    async fn urgent_backends_are_spaced_and_never_delayed_by_later_dates() {
        let mut due = Schedule::default();
        let start = Instant::now();
        due.urge(name("a/x"), start);
        assert_eq!(due.take(start, 10), [name("a/x")]);
        due.at(name("a/x"), start + Duration::from_secs(1));
        due.urge(name("a/x"), start + Duration::from_millis(1));
        assert_eq!(due.next(), Some(start + SPACING));
        due.at(name("a/x"), start + Duration::from_secs(1));
        assert_eq!(due.next(), Some(start + SPACING));
        assert_eq!(due.take(start + SPACING, 10), [name("a/x")]);
        assert_eq!(due.next(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_few_looks_a_second_skip_the_spacing_when_a_decision_is_near() {
        let mut due = Schedule::default();
        for now in [Instant::now(), Instant::now() + CALM] {
            let evaluations = (0..100).filter(|_| {
                due.urge(name("a/x"), now);
                let evaluations = !due.take(now, 1).is_empty();
                due.hurry(&name("a/x"), now);
                evaluations
            });
            assert_eq!(evaluations.count(), 1 + usize::from(HURRIED));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn where_a_look_takes_long_looks_are_further_apart() {
        let mut due = Schedule::default();
        let start = Instant::now();
        for (took, apart) in [(0, 5), (1, 5), (20, 60), (500, 100)] {
            due.space(Duration::from_millis(took));
            due.urge(name("a/x"), start);
            due.take(start + HOT, 1);
            due.urge(name("a/x"), start);
            let next = start + HOT + Duration::from_millis(apart);
            assert_eq!(due.next(), Some(next), "{took} ms");
            due.clear();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn names_that_are_no_backends_leave_nothing_behind() {
        let mut due = Schedule::default();
        let start = Instant::now();
        for n in 0..1000 {
            due.urge(name(&format!("made-up/r{n}")), start);
        }
        due.urge(name("a/x"), start);
        due.retain(|n| n.service() == "a");
        assert_eq!(due.entries.len(), 1);
        assert_eq!(due.take(start, 10), [name("a/x")]);
    }

    #[tokio::test(start_paused = true)]
    async fn what_comes_along_is_not_looked_at_too_often_nor_again_when_it_was_due() {
        let mut due = Schedule::default();
        let start = Instant::now();
        let spacing = Duration::from_millis(50);
        due.at(name("a/x"), start + Duration::from_secs(1));
        assert!(due.take_along(&name("a/x"), spacing, start));
        assert_eq!(due.next(), None);
        let soon = start + Duration::from_millis(49);
        assert!(!due.take_along(&name("a/x"), spacing, soon));
        assert!(due.take_along(&name("a/x"), spacing, start + spacing));
        assert!(!due.take_along(&name("unknown/x"), spacing, start));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_backend_goes_before_calm_ones_but_does_not_starve_them() {
        let mut due = Schedule::default();
        let start = Instant::now();
        due.at(name("calm/x"), start);
        due.urge(name("failing/x"), start + SPACING);
        assert_eq!(due.take(start + SPACING, 1), [name("failing/x")]);
        due.urge(name("failing/x"), start + HOT);
        assert_eq!(due.take(start + HOT, 9), ["calm/x", "failing/x"].map(name));
        due.urge(name("z/x"), start + HOT);
        due.urge(name("a/x"), start + HOT + SPACING);
        assert_eq!(due.take(start + HOT + SPACING, 1), [name("z/x")]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_takes_the_longest_due_first() {
        let mut due = Schedule::default();
        let start = Instant::now();
        due.at(name("a/x"), start + Duration::from_millis(2));
        due.at(name("b/x"), start + Duration::from_millis(1));
        due.at(name("c/x"), start + Duration::from_millis(9));
        due.at(name("d/x"), start + Duration::from_millis(7));
        let now = start + Duration::from_millis(5);
        assert_eq!(due.take(now, 1), [name("b/x")]);
        assert_eq!(
            due.take(now, 9),
            [name("a/x"), name("d/x")],
            "and what is nearly due"
        );
    }
}
