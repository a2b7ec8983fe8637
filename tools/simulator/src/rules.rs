//! Looks up Rampmeter's [named rules](fleet_rules::rules).

use std::fmt;

use anyhow::Context;
use fleet_rules::rules::{Exception, Mechanism};

/// A mechanism or an exception.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) name: &'static str,
    pub(crate) is_exception: bool,
    description: &'static str,
}

impl Rule {
    /// Returns the mechanisms, and then the exceptions.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let rule = |name, is_exception, description| Self {
            name,
            is_exception,
            description,
        };
        let mechanisms = Mechanism::ALL
            .iter()
            .map(move |one| rule(one.name(), false, one.description()));
        mechanisms.chain(
            Exception::ALL
                .iter()
                .map(move |one| rule(one.name(), true, one.description())),
        )
    }

    pub(crate) fn named(name: &str) -> anyhow::Result<Self> {
        let found = Self::all().find(|rule| rule.name == name);
        found.with_context(|| format!("no rule is named {name:?}: `worlds rules` has the names"))
    }

    pub(crate) const fn kind(self) -> &'static str {
        if self.is_exception {
            "exception"
        } else {
            "mechanism"
        }
    }
}

/// Prints the rule's name and what it does.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lead = if self.is_exception {
            "an exception if"
        } else {
            "which"
        };
        write!(f, "{}, {lead} {}", self.name, self.description)
    }
}
