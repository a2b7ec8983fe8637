//! The kinds of value that a key can have. A kind says how its values are parsed, displayed and described in a schema.

use std::{fmt::Display, ops::RangeInclusive, path::PathBuf, time::Duration};

use super::{Keys, schema::Schema};
use crate::{
    access::is_none,
    diff::{self, Shown, leaf},
    read::At,
    units::{show_bytes, show_duration, show_share},
    values,
};

/// Parses a value, given the inherited one. Reports an error and returns `None` if the value is invalid.
type Parse<'k, T> = Box<dyn Fn(&At<'_>, Option<&T>) -> Option<T> + 'k>;
type Show<'k, T> = Box<dyn Fn(&T) -> Option<Shown> + 'k>;
/// Returns JSON Schema keywords without their braces. `@NAME` refers to a definition.
pub(super) type Describe<'k> = Box<dyn Fn(&mut Schema) -> String + 'k>;

pub(crate) struct Kind<'k, T> {
    /// `None` if the calling code parses the key.
    pub(super) parse: Option<Parse<'k, T>>,
    pub(super) show: Show<'k, T>,
    pub(super) schema: Describe<'k>,
    /// What to do if the key is missing, or `None` if it is optional.
    pub(super) if_missing: Option<&'static str>,
}

pub(crate) const STRING: &str = r#""type": "string""#;

/// A value that is not displayed, unless [`Kind::shown`] says how.
pub(crate) fn custom<'k, T: 'k>(
    parse: impl Fn(&At<'_>) -> Option<T> + 'k,
    schema: &'static str,
) -> Kind<'k, T> {
    Kind {
        parse: Some(Box::new(move |at, _| parse(at))),
        show: Box::new(|_| None),
        schema: Box::new(move |_| schema.to_owned()),
        if_missing: None,
    }
}

/// A value that displays itself.
pub(crate) fn plain<'k, T: Display + 'k>(
    parse: impl Fn(&At<'_>) -> Option<T> + 'k,
    schema: &'static str,
) -> Kind<'k, T> {
    custom(parse, schema).shown(|value| Some(leaf(value)))
}

pub(crate) fn boolean<'k>() -> Kind<'k, bool> {
    plain(values::boolean, r#""type": "boolean""#)
}

pub(crate) fn text<'k>() -> Kind<'k, String> {
    plain(|at| at.text().map(str::to_owned), STRING)
}

pub(crate) fn file<'k>() -> Kind<'k, PathBuf> {
    custom(values::file, STRING).shown(|path| Some(leaf(path.display())))
}

pub(crate) fn header<'k>(parse: fn(&At<'_>) -> Option<String>) -> Kind<'k, String> {
    plain(parse, "@header")
}

pub(crate) fn count<'k, T: TryFrom<u32> + Display + 'k>(range: RangeInclusive<u32>) -> Kind<'k, T> {
    let (min, max) = (*range.start(), *range.end());
    plain(move |at| values::count(min..=max)(at)?.try_into().ok(), "")
        .described(move |_| format!(r#""type": "integer", "minimum": {min}, "maximum": {max}"#))
}

pub(crate) fn positive_number<'k>(max: f64) -> Kind<'k, f64> {
    plain(values::positive_number(max), "")
        .described(move |_| format!(r#""type": "number", "exclusiveMinimum": 0, "maximum": {max}"#))
}

pub(crate) fn duration<'k>(range: RangeInclusive<Duration>) -> Kind<'k, Duration> {
    custom(values::duration(range), "@duration").shown(|time| Some(leaf(show_duration(*time))))
}

pub(crate) fn bytes<'k, T: TryFrom<u64> + Into<u64> + Copy + 'k>(
    range: RangeInclusive<u64>,
) -> Kind<'k, T> {
    let parse = values::bytes(range);
    custom(move |at| parse(at)?.try_into().ok(), "@bytes")
        .shown(|size: &T| Some(leaf(show_bytes((*size).into()))))
}

/// A share, as `parse` limits it.
pub(crate) fn share<'k>(parse: fn(&At<'_>) -> Option<f64>) -> Kind<'k, f64> {
    custom(parse, "@share").shown(|share| Some(leaf(show_share(*share))))
}

pub(crate) fn one_of<'k, T: Copy + PartialEq>(words: &'k [(&'static str, T)]) -> Kind<'k, T> {
    let word = |value: &T| {
        words
            .iter()
            .find(|(_, of)| of == value)
            .map(|(word, _)| leaf(word))
    };
    custom(values::one_of(words), "")
        .shown(word)
        .described(|_| {
            format!(
                r#""enum": {:?}"#,
                Vec::from_iter(words.iter().map(|(word, _)| word))
            )
        })
}

/// A mapping with the keys that `keys` runs. Keys that a file omits keep their inherited values. The schema defines it
/// as `name`.
pub(crate) fn section<'k, T: Clone + Default + 'k>(
    name: &'static str,
    keys: impl Fn(&mut T, &mut Keys<'_, '_>) + Copy + 'k,
) -> Kind<'k, T> {
    let parse = move |at: &At<'_>, inherited: Option<&T>| {
        let (mut fields, mut value) = (at.fields()?, inherited.cloned().unwrap_or_default());
        keys(&mut value, &mut Keys::Read(&mut fields));
        fields.finish();
        Some(value)
    };
    Kind {
        parse: Some(Box::new(parse)),
        show: Box::new(move |value| Some(super::show(value, keys))),
        schema: Box::new(move |schema| {
            schema.define(name, &|table| keys(&mut T::default(), table))
        }),
        if_missing: None,
    }
}

/// A key that the calling code parses and displays. `schema` describes it, with `@` standing for `item`.
pub(crate) fn by_hand<'k, T: 'k>(schema: &'static str, item: Kind<'k, T>) -> Kind<'k, ()> {
    let kind = custom(|_| None, "").described(move |all| match ((item.schema)(all), schema) {
        (item, "@") => item,
        (item, _) => schema.replace("{@}", &format!("{{{item}}}")),
    });
    Kind {
        parse: None,
        ..kind
    }
}

impl<'k, T: 'k> Kind<'k, T> {
    /// Parses a value that inherits nothing.
    pub(crate) fn parse(&self, at: &At<'_>) -> Option<T> {
        self.parse.as_ref()?(at, None)
    }

    /// Replaces the parser with one that may call the previous one.
    pub(crate) fn parsed(
        mut self,
        parse: impl Fn(&At<'_>, Option<&T>, &Parse<'k, T>) -> Option<T> + 'k,
    ) -> Self {
        self.parse = self.parse.map(|inner| -> Parse<'k, T> {
            Box::new(move |at, inherited| parse(at, inherited, &inner))
        });
        self
    }

    /// Checks or changes each parsed value.
    pub(crate) fn then(self, next: impl Fn(&At<'_>, T) -> Option<T> + 'k) -> Self {
        self.parsed(move |at, inherited, parse| next(at, parse(at, inherited)?))
    }

    /// Lets `check` report errors and warnings about each parsed value.
    pub(crate) fn inspect(self, check: impl Fn(&At<'_>, &T) + 'k) -> Self {
        self.then(move |at, value| Some(value).inspect(|value| check(at, value)))
    }

    /// Makes a section replace the inherited one as a whole.
    pub(crate) fn whole(self) -> Self {
        self.parsed(|at, _, parse| parse(at, None))
    }

    /// Lets the word `none` stand for the default value.
    pub(crate) fn or_none(self) -> Self
    where
        T: Default,
    {
        self.parsed(|at, inherited, parse| {
            if is_none(at.value) {
                Some(T::default())
            } else {
                parse(at, inherited)
            }
        })
    }

    pub(crate) fn required(self, advice: &'static str) -> Self {
        Self {
            if_missing: Some(advice),
            ..self
        }
    }

    pub(crate) fn shown(self, show: impl Fn(&T) -> Option<Shown> + 'k) -> Self {
        Self {
            show: Box::new(show),
            ..self
        }
    }

    pub(crate) fn shown_if(self, test: impl Fn(&T) -> bool + 'k) -> Self {
        let show = self.show;
        Self {
            show: Box::new(move |value| show(value).filter(|_| test(value))),
            ..self
        }
    }

    pub(crate) fn hidden(self) -> Self {
        self.shown(|_| None)
    }

    /// Displays the value only if it is not the default of its type, such as an empty list.
    pub(crate) fn shown_if_set(self) -> Self
    where
        T: Default + PartialEq,
    {
        self.shown_if(|value| *value != T::default())
    }

    /// Marks a value that the file sets explicitly, for a key that behaves differently then.
    pub(crate) fn fixed(self, is_fixed: bool) -> Self {
        let show = self.show;
        let show = move |value: &T| match show(value) {
            Some(Shown::Leaf(text)) if is_fixed => Some(Shown::Fixed(text)),
            shown => shown,
        };
        Self {
            show: Box::new(show),
            ..self
        }
    }

    pub(crate) fn described(self, schema: impl Fn(&mut Schema) -> String + 'k) -> Self {
        Self {
            schema: Box::new(schema),
            ..self
        }
    }

    pub(crate) fn optional(self) -> Kind<'k, Option<T>> {
        let Self {
            parse,
            show,
            schema,
            if_missing,
        } = self;
        let parse = move |at: &At<'_>, inherited: Option<&Option<T>>| {
            parse.as_ref()?(at, inherited.and_then(Option::as_ref)).map(Some)
        };
        let show = move |value: &Option<T>| show(value.as_ref()?);
        Kind {
            parse: Some(Box::new(parse)),
            show: Box::new(show),
            schema,
            if_missing,
        }
    }

    /// A list of this kind, in the file's order.
    pub(crate) fn items(self) -> Kind<'k, Vec<T>> {
        let Self {
            parse,
            show,
            schema,
            ..
        } = self;
        let show = move |all: &Vec<T>| {
            let texts = all.iter().filter_map(|item| match show(item)? {
                Shown::Leaf(text) => Some(text),
                _ => None,
            });
            Some(leaf(diff::list(&Vec::from_iter(texts))))
        };
        custom(
            move |at| values::items(at, |at| parse.as_ref()?(at, None)),
            "",
        )
        .shown(show)
        .described(move |all| format!(r#""type": "array", "items": {{{}}}"#, schema(all)))
    }

    /// A list of this kind, sorted and without duplicates.
    pub(crate) fn list(self) -> Kind<'k, Vec<T>>
    where
        T: Ord,
    {
        self.items()
            .then(|_, all| Some(Vec::from_iter(std::collections::BTreeSet::from_iter(all))))
    }
}
