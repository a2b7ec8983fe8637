//! Names the rules that decide what happens to requests.
//!
//! A [`Mechanism`] can reject, delay or move a request, or eject an endpoint. An [`Exception`]
//! suppresses or ends a mechanism. An operator's commands, splits and rollouts are not rules.
//!
//! The code of a rule asks its name last, once the rule is about to change the result:
//!
//! ```text
//! if is_pause && Exception::Pause.decides() { … }
//! ```
//!
//! In production, the answer is the constant `true`. With the feature `simulation`, the simulator
//! [counts the decisions and can switch a rule off](simulation).

/// Defines an enum of rules from a list of variants, names and descriptions. The description becomes
/// the variant's documentation, after the text `$lead`.
macro_rules! rules {
    (
        $(#[$attribute:meta])*
        $kind:ident, $lead:literal;
        $($variant:ident = $name:literal, $description:literal;)*
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $kind {
            $(#[doc = concat!($lead, $description, ".")] $variant,)*
        }

        impl $kind {
            /// All rules of this kind.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the name that the simulator uses.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns a description in plain words.
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => $description,)* }
            }

            /// Counts a decision of this rule, and returns `true` unless a simulation has switched the
            /// rule off.
            #[inline]
            #[must_use]
            pub fn decides(self) -> bool {
                super::simulation::ask(self.name(), 1)
            }

            /// Returns `true` unless a simulation has switched the rule off. Use this where a rule only
            /// prepares a decision, and [`count`](Self::count) where it makes one.
            #[inline]
            #[must_use]
            pub fn is_on(self) -> bool {
                super::simulation::ask(self.name(), 0)
            }

            /// Counts a decision of a rule that [is on](Self::is_on).
            #[inline]
            pub fn count(self) {
                super::simulation::ask(self.name(), 1);
            }

            /// Like [`count`](Self::count), for a `condition` that only a simulation needs to evaluate.
            #[inline]
            pub fn count_if(self, condition: impl FnOnce() -> bool) {
                if cfg!(feature = "simulation") && condition() {
                    self.count();
                }
            }
        }
    };
}

mod exceptions;
mod mechanisms;
pub mod simulation;

pub use self::{exceptions::Exception, mechanisms::Mechanism};

/// Remembers the first exception that has overruled a decision, so that operators can be told.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Overruled {
    pub(crate) first: Option<Exception>,
    is_tentative: bool,
}

impl Overruled {
    /// Creates the record for a guess, whose exceptions do not count as decisions.
    pub(crate) const fn tentative() -> Self {
        Self {
            first: None,
            is_tentative: true,
        }
    }

    /// Returns whether `exception` [decides](Exception::decides), and remembers it if so.
    pub(crate) fn by(&mut self, exception: Exception) -> bool {
        let decides = if self.is_tentative {
            exception.is_on()
        } else {
            exception.decides()
        };
        if decides {
            self.first.get_or_insert(exception);
        }
        decides
    }

    /// Returns whether one of the exceptions whose condition holds decides.
    pub(crate) fn by_any<const N: usize>(&mut self, exceptions: [(Exception, bool); N]) -> bool {
        let mut exceptions = exceptions.into_iter();
        exceptions.any(|(exception, holds)| holds && self.by(exception))
    }
}
