//! Declares configuration keys. One row gives a key's field, default, kind of value, class for teams and description:
//!
//! ```text
//! max_retries: u32 = 2 => count(0..=10), Confined, "The maximum number of retries for one request.";
//! ```
//!
//! A row of the form `NAME, in PLACE => …` stores its value in an existing place instead. The rows are run in order to
//! parse a file, to list and compare settings, and to generate the JSON schemas. A row's [`Kind`] may therefore depend on
//! the values above it.

pub(crate) mod kind;
pub(crate) mod schema;

use std::collections::BTreeMap;

use self::{kind::Kind, schema::Table};
use crate::{diff::Shown, owners::KeyClass, read::Fields};

/// Defines a struct with a field for each row and each `derived` field, its `Default`, and its method `keys`.
macro_rules! section {
    (
        $(#[$meta:meta])*
        pub struct $name:ident($s:ident, $k:ident $(, $param:ident: $param_type:ty)*) {
            $($key:ident $(: $type:ty = $default:expr)? $(, in $place:expr)? => $kind:expr, $class:ident, $text:literal;)*
        }
        $(derived { $($(#[$doc:meta])* $visibility:vis $field:ident: $field_type:ty = $initial:expr,)* })?
        $(before { $($before:tt)* })?
        $(after($fields:ident) $after:block)?
    ) => {
        $(#[$meta])*
        pub struct $name {
            $($(#[doc = $text] pub $key: $type,)?)*
            $($($(#[$doc])* $visibility $field: $field_type,)*)?
        }

        #[allow(clippy::derivable_impls)]
        impl Default for $name {
            fn default() -> Self {
                Self { $($($key: $default,)?)* $($($field: $initial,)*)? }
            }
        }

        impl $name {
            table! {
                pub(crate) fn keys($s: Self, $k $(, $param: $param_type)*) {
                    $($key $(, in $place)? => $kind, $class, $text;)*
                }
                $(before { $($before)* })?
                $(after($fields) $after)?
            }
        }
    };
}

/// Defines a function that runs rows on a value. `before` always runs first, and `after` only runs while parsing.
macro_rules! table {
    (
        $(#[$meta:meta])*
        $visibility:vis fn $name:ident($s:ident: $type:ty, $k:ident $(, $param:ident: $param_type:ty)*) {
            $($key:ident $(, in $place:expr)? => $kind:expr, $class:ident, $text:literal;)*
        }
        $(before { $($before:tt)* })?
        $(after($fields:ident) $after:block)?
    ) => {
        $(#[$meta])*
        $visibility fn $name($s: &mut $type, $k: &mut $crate::keys::Keys<'_, '_> $(, $param: $param_type)*) {
            $($($before)*)?
            $(
                let kind = $kind;
                let key = (stringify!($key), $crate::owners::KeyClass::$class, $text);
                $k.run(key, table!(@place $s.$key $(, $place)?), kind);
            )*
            $(if let $crate::keys::Keys::Read($fields) = $k $after)?
        }
    };
    (@place $s:ident.$key:ident) => { &mut $s.$key };
    (@place $s:ident.$key:ident, $place:expr) => { &mut $place };
}

/// A key's name, class and description.
type Key = (&'static str, KeyClass, &'static str);

/// What the rows of a section are run for.
pub(crate) enum Keys<'k, 'a> {
    Read(&'k mut Fields<'a>),
    Show(&'k mut BTreeMap<String, Shown>),
    Describe(&'k mut Table<'a>),
}

impl Keys<'_, '_> {
    /// Returns whether a file is being parsed that gives `key` a value.
    pub(crate) fn is_set(&self, key: &str) -> bool {
        matches!(self, Self::Read(fields) if fields.is_set(key))
    }

    pub(crate) fn run<T>(&mut self, key @ (name, ..): Key, value: &mut T, kind: Kind<'_, T>) {
        match (self, &kind.parse) {
            (Self::Read(_), None) => {}
            (Self::Read(fields), Some(parse)) => match (fields.get(name), kind.if_missing) {
                (Some(at), _) => {
                    if let Some(parsed) = parse(&at, Some(value)) {
                        *value = parsed;
                    }
                }
                (None, Some(advice)) => {
                    fields.at.error(format_args!("{name} is missing: {advice}"));
                }
                (None, None) => {}
            },
            (Self::Show(all), _) => {
                all.extend((kind.show)(value).map(|shown| (name.to_owned(), shown)));
            }
            (Self::Describe(table), _) => table.add(key, kind.if_missing.is_some(), &kind.schema),
        }
    }
}

/// Returns the values of a section's keys, for display.
pub(crate) fn show<T: Clone>(value: &T, keys: impl Fn(&mut T, &mut Keys<'_, '_>)) -> Shown {
    let mut all = BTreeMap::new();
    keys(&mut value.clone(), &mut Keys::Show(&mut all));
    Shown::Branch(all)
}
