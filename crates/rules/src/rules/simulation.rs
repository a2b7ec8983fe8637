//! Lets a simulation count the decisions of rules, and switch rules off.
//!
//! The state belongs to a thread, because a simulation runs its control plane and all agents on one.
//! Without the feature `simulation`, the rules never look at it.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

/// The number of decisions of each rule, by name. A rule is missing if no code has asked it, so
/// switching it off would have changed nothing.
pub type Decisions = BTreeMap<&'static str, u64>;

#[derive(Default)]
struct Watch {
    off: BTreeSet<&'static str>,
    decisions: Decisions,
}

thread_local! {
    static WATCH: RefCell<Option<Watch>> = const { RefCell::new(None) };
}

/// Calls `run` with the rules named in `off` switched off, and returns the decisions of the others.
#[cfg(feature = "simulation")]
pub fn watch<T>(off: &[&'static str], run: impl FnOnce() -> T) -> (T, Decisions) {
    let outer = WATCH.replace(Some(Watch {
        off: off.iter().copied().collect(),
        decisions: Decisions::new(),
    }));
    let result = run();
    (result, WATCH.replace(outer).unwrap_or_default().decisions)
}

/// Returns the decisions that the running [`watch`] has counted so far.
#[cfg(feature = "simulation")]
pub fn decisions() -> Decisions {
    WATCH.with_borrow(|watch| {
        let decisions = watch.as_ref().map(|watch| watch.decisions.clone());
        decisions.unwrap_or_default()
    })
}

/// Returns whether the rule `name` is on, and if so adds `decisions` to its count.
#[inline]
pub(super) fn ask(name: &'static str, decisions: u64) -> bool {
    !cfg!(feature = "simulation")
        || WATCH.with_borrow_mut(|watch| {
            watch.as_mut().is_none_or(|watch| {
                let is_on = !watch.off.contains(name);
                if is_on {
                    *watch.decisions.entry(name).or_default() += decisions;
                }
                is_on
            })
        })
}
