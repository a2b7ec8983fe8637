//! Parses `failover.interchangeable`, which says which requests may leave the write region.

use fleet_rules::moves::Interchangeable;

use crate::{
    read::At,
    values::{BooleanOrWord, boolean_or_word},
};

const FOR_REPEATABLE: &str = "for_repeatable";

pub(crate) fn read(at: &At<'_>) -> Option<Interchangeable> {
    Some(match boolean_or_word(at, FOR_REPEATABLE)? {
        BooleanOrWord::Boolean(true) => Interchangeable::Always,
        BooleanOrWord::Boolean(false) => Interchangeable::Never,
        BooleanOrWord::Word => Interchangeable::ForRepeatable,
    })
}

/// Returns the text that selects this setting in a fleet file, or `not set`.
pub(crate) const fn written(setting: Interchangeable) -> &'static str {
    match setting {
        Interchangeable::Always => "true",
        Interchangeable::Never => "false",
        Interchangeable::ForRepeatable => FOR_REPEATABLE,
        _ => "not set",
    }
}
