//! Parses YAML into a generic tree that records the line of every key and value.
//!
//! The file is not deserialised directly into typed structs, because that would stop at the first
//! error.

mod earlier;

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{
    DuplicateKeyPolicy, Error, Location, NonFiniteFloatPolicy, Spanned, TagPolicy,
    UserMessageFormatter,
};

use crate::{
    error::ConfigErrors,
    secrets,
    spelling::{Span, misleading_note},
};

/// The maximum size of a fleet file in bytes, chosen so that it fits into one gRPC message to an
/// agent.
pub const MAX_FILE_BYTES: usize = 4 << 20;
/// The maximum number of keys and values in a file. It allows 10,000 services with 40 keys and
/// values each, plus a margin.
const MAX_NODES: usize = 500_000;
/// The maximum depth to which YAML may be nested in a fleet file. The most deeply nested valid
/// setting is at depth 8.
const MAX_DEPTH: usize = 32;
/// The maximum number of parser events that YAML aliases may expand to, so that a small file cannot
/// expand into a huge one.
const MAX_ALIAS_EVENTS: usize = 200_000;

/// A YAML value with its location in the file.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Node {
    pub(crate) line: u64,
    pub(crate) span: Span,
    pub(crate) value: Value,
}

/// A YAML value.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    /// The entries of a mapping in file order, including duplicate keys.
    Map(Vec<Entry>),
}

/// One key of a mapping, with its value.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Entry {
    pub(crate) key: String,
    /// The line of the key.
    pub(crate) line: u64,
    pub(crate) span: Span,
    pub(crate) node: Node,
}

impl fmt::Display for Value {
    /// Formats the value for error messages, shortened and on one line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("nothing"),
            Self::Bool(value) => value.fmt(f),
            Self::Integer(value) => value.fmt(f),
            Self::Float(value) => value.fmt(f),
            Self::Text(text) if let Some(url) = secrets::hide_in_url(text) => {
                write!(f, "\"{:.80}\"", url.escape_debug().to_string())
            }
            Self::Text(text) if text.chars().count() > 80 => {
                let start: String = text.chars().take(80).collect();
                write!(f, "{start:?}…")
            }
            Self::Text(text) => write!(f, "{text:?}"),
            Self::List(_) => f.write_str("a list"),
            Self::Map(_) => f.write_str("a mapping"),
        }
    }
}

/// Parses a file, which must contain a single YAML document.
pub(crate) fn read(text: &str, source: &str) -> Result<Node, ConfigErrors> {
    if text.len() > MAX_FILE_BYTES {
        let message = format!(
            "the file has {} bytes: at most {MAX_FILE_BYTES} (4 MiB) are allowed",
            text.len()
        );
        return Err(ConfigErrors::single(source, 0, message));
    }
    let mut file = parse(text, false).or_else(|error| {
        earlier::parse_tags(text, &error).ok_or_else(|| syntax_error(&error, text, source))
    })?;
    earlier::narrow_integers(&mut file, text);
    Ok(file)
}

/// Runs the YAML parser. Unless `underscores` is set, `1_000` is text.
fn parse(text: &str, underscores: bool) -> Result<Node, Error> {
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_nodes: MAX_NODES,
            max_depth: MAX_DEPTH,
            max_recorded_anchor_events: MAX_ALIAS_EVENTS,
            // Do not limit the number of aliases per anchor, because it is normal for every service
            // to use the same anchor. `MAX_ALIAS_EVENTS` already stops aliases from expanding into
            // a huge document.
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! {
            max_total_replayed_events: MAX_ALIAS_EVENTS,
        },
        // Let duplicate keys through, so that they are reported later together with all other
        // errors.
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
        strict_booleans: true,
        leading_zero_numbers_as_strings: true,
        allow_numeric_underscores: underscores,
        tag_policy: TagPolicy::RejectUnsupported,
        with_snippet: false,
    };
    serde_saphyr::from_str_with_options(text, options)
}

fn syntax_error(error: &serde_saphyr::Error, file: &str, source: &str) -> ConfigErrors {
    let location = error.location().map(|at| (at.line(), at.column()));
    let text = match error.original_error() {
        Error::Budget { .. }
        | Error::AliasReplayLimitExceeded { .. }
        | Error::AliasReplayStackDepthExceeded { .. } => format!(
            "the file is too large once its aliases are expanded: the limits are {MAX_NODES} \
             values, {MAX_DEPTH} levels of nesting, and {MAX_ALIAS_EVENTS} values through aliases"
        ),
        Error::UnsupportedTag { .. } => {
            "YAML tags are not supported: put a value that starts with ! in quotation marks"
                .to_owned()
        }
        // Show the YAML parser's own message only for the kinds of error listed here, because their
        // messages never quote the file. Messages for other errors might quote a secret.
        Error::Eof { .. }
        | Error::ExternalMessage { .. }
        | Error::FoldedBlockScalarMustIndentContent { .. }
        | Error::InvalidScalar { .. }
        | Error::MergeValueNotMapOrSeqOfMaps { .. }
        | Error::MultipleDocuments { .. }
        | Error::NullIntoString { .. }
        | Error::Unexpected { .. }
        | Error::UnknownAnchor { .. } => error.render_with_formatter(&UserMessageFormatter),
        _ => "this is not a valid YAML key or value: put it in quotation marks".to_owned(),
    };
    let Some((line, column)) = location else {
        return ConfigErrors::single(source, 0, text.replace('\n', " "));
    };
    let suffix = format!(" at line {line}, column {column}");
    let text = text
        .strip_suffix(&suffix)
        .unwrap_or(&text)
        .replace('\n', " ");
    let typed = (line as usize).checked_sub(1);
    let typed = typed.and_then(|index| file.lines().nth(index));
    let character = typed.map(misleading_note).unwrap_or_default();
    ConfigErrors::single(source, line, format!("column {column}: {text}{character}"))
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let spanned = Spanned::<Value>::deserialize(deserializer)?;
        Ok(Self {
            line: spanned.defined.line(),
            span: span(spanned.defined),
            value: spanned.value,
        })
    }
}

fn span(at: Location) -> Span {
    let bytes = at.span().byte_offset().zip(at.span().byte_len());
    let in_file = |(start, length)| {
        let start = u32::try_from(start).ok()?;
        let end = start + u32::try_from(length).ok()?;
        Some(Span { start, end })
    };
    bytes.and_then(in_file).unwrap_or_default()
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Integer(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::Integer(value.into()))
    }

    fn visit_i128<E>(self, value: i128) -> Result<Value, E> {
        Ok(Value::Integer(value))
    }

    /// `earlier::narrow_integers` replaces a value of this size, so it need not be exact.
    fn visit_u128<E>(self, value: u128) -> Result<Value, E> {
        Ok(Value::Integer(value.try_into().unwrap_or(i128::MAX)))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Value::Float(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::Text(value.to_owned()))
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(Value::Text(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        list.shrink_to_fit();
        Ok(Value::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Vec::new();
        while let Some((key, node)) = entries.next_entry::<Spanned<String>, Node>()? {
            map.push(Entry {
                line: key.defined.line(),
                span: span(key.defined),
                key: key.value,
                node,
            });
        }
        map.shrink_to_fit();
        Ok(Value::Map(map))
    }
}
