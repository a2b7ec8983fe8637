//! Parses `Cache-Control` and similar headers.
//!
//! An invalid value gets its strictest meaning: an age that is not a number counts as zero, so the
//! response is stale (RFC 9111 §4.2.1). If a directive is repeated, the first occurrence applies.

use std::time::Duration;

use http::{HeaderMap, HeaderName};
use sfv::{BareItem, Dictionary, ListEntry, Parser};

/// The response directives whose value is a number of seconds.
const AGES: [&str; 4] = [
    "max-age",
    "s-maxage",
    "stale-while-revalidate",
    "stale-if-error",
];

/// The largest supported time, in seconds. Longer times are capped at this value (RFC 9111 §1.2.2).
const FOREVER: u32 = 1 << 31;

/// Cache directives of a request or a response. Times are whole seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Directives {
    /// In a response, how long it stays fresh. In a request, the maximum acceptable age of a cached
    /// response.
    pub max_age: Option<Duration>,
    /// How long a response stays fresh in a shared cache.
    pub s_maxage: Option<Duration>,
    /// How much longer a cached response must stay fresh to satisfy the request.
    pub min_fresh: Option<Duration>,
    /// How stale a cached response may be and still satisfy the request.
    pub max_stale: Option<Duration>,
    /// How long a stale response may be served while it is revalidated in the background.
    pub stale_while_revalidate: Option<Duration>,
    /// How long a stale response may be served when the backend cannot provide a newer one.
    pub stale_if_error: Option<Duration>,
    /// Whether the response must not be stored.
    pub no_store: bool,
    /// Whether a cached response must be revalidated before each use.
    pub no_cache: bool,
    /// Whether the response is meant only for the client that requested it.
    pub private: bool,
    /// Whether the response may be served to any client.
    pub public: bool,
    /// Whether the response must never be served stale.
    pub must_revalidate: bool,
    /// Whether shared caches must never serve the response stale.
    pub proxy_revalidate: bool,
    /// Whether the response may be stored only by a cache that understands its status code.
    pub must_understand: bool,
    /// Whether the request must be served from the cache, and never forwarded.
    pub only_if_cached: bool,
    /// The headers listed in a `no-cache` or `private` directive, which must not be stored.
    pub unshared: Vec<HeaderName>,
}

impl Directives {
    /// Parses all lines of a cache control header. Never fails, whatever the input.
    pub fn parse<'a>(lines: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut read = Self::default();
        for member in lines.into_iter().flat_map(members) {
            read.take(member);
        }
        read
    }

    /// Parses the header `name`, or returns `None` if it is missing.
    pub fn of(headers: &HeaderMap, name: &HeaderName) -> Option<Self> {
        let values = headers.get_all(name);
        let present = values.iter().next().is_some();
        present.then(|| Self::parse(values.iter().map(|value| value.as_bytes())))
    }

    /// Parses a structured dictionary (RFC 9651 §3.2), or returns `None` if it is invalid. Members
    /// of the wrong type are ignored.
    pub(crate) fn of_dictionary(field: &[u8]) -> Option<Self> {
        let members: Dictionary = Parser::new(field).parse().ok()?;
        let mut read = Self::default();
        for (name, entry) in members {
            let ListEntry::Item(item) = entry else {
                continue;
            };
            let name = name.as_str();
            match item.bare_item {
                BareItem::Integer(time) if AGES.contains(&name) => {
                    let time = i64::from(time).max(0);
                    read.take(format!("{name}={time}").as_bytes());
                }
                _ if AGES.contains(&name) => {}
                BareItem::Boolean(false) => {}
                BareItem::String(fields) => {
                    read.take(format!("{name}=\"{}\"", fields.as_str()).as_bytes());
                }
                _ => read.take(name.as_bytes()),
            }
        }
        Some(read)
    }

    fn take(&mut self, member: &[u8]) {
        let mut parts = member.splitn(2, |byte| *byte == b'=');
        let name = parts.next().unwrap_or_default();
        let value = parts.next();
        let clean = name.trim_ascii_end();
        // If there is a space before the equals sign, as in `max-age =5`, the directive is still
        // recognised, but its value counts as invalid.
        let value = value.map(|value| if clean == name { value } else { b"?" });
        let is = |word: &str| clean.eq_ignore_ascii_case(word.as_bytes());
        let times = [
            ("max-age", &mut self.max_age),
            ("s-maxage", &mut self.s_maxage),
            ("min-fresh", &mut self.min_fresh),
            ("stale-while-revalidate", &mut self.stale_while_revalidate),
            ("stale-if-error", &mut self.stale_if_error),
        ];
        for (word, time) in times {
            if is(word) {
                time.get_or_insert(seconds(value.unwrap_or_default()));
            }
        }
        if is("max-stale") {
            let any = Duration::from_secs(FOREVER.into());
            self.max_stale.get_or_insert(value.map_or(any, seconds));
        }
        let words = [
            ("no-store", &mut self.no_store),
            ("public", &mut self.public),
            ("must-revalidate", &mut self.must_revalidate),
            ("proxy-revalidate", &mut self.proxy_revalidate),
            ("must-understand", &mut self.must_understand),
            ("only-if-cached", &mut self.only_if_cached),
        ];
        for (word, said) in words {
            *said |= is(word);
        }
        for (word, said) in [
            ("no-cache", &mut self.no_cache),
            ("private", &mut self.private),
        ] {
            if is(word) {
                match value.and_then(fields) {
                    Some(fields) => self.unshared.extend(fields),
                    None => *said = true,
                }
            }
        }
    }
}

/// Splits a comma-separated list into its trimmed, non-empty members. Commas inside quotes are not
/// separators.
pub(crate) fn members(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut quoted = false;
    let mut escaped = false;
    let parts = line.split(move |byte| {
        let separates = *byte == b',' && !quoted;
        let escapes = quoted && !escaped && *byte == b'\\';
        quoted ^= *byte == b'"' && !escaped;
        escaped = escapes;
        separates
    });
    parts
        .map(<[u8]>::trim_ascii)
        .filter(|member| !member.is_empty())
}

/// Strips the surrounding quotes from a value, if it has any. Escapes are left in place, because no
/// supported directive uses them.
fn unquoted(value: &[u8]) -> &[u8] {
    let inner = value.strip_prefix(b"\"");
    inner
        .and_then(|inner| inner.strip_suffix(b"\""))
        .unwrap_or(value)
}

fn seconds(value: &[u8]) -> Duration {
    Duration::from_secs(number(unquoted(value)).unwrap_or(0).into())
}

/// Parses a non-negative integer that consists only of digits. Large values are capped at
/// [`FOREVER`].
pub(crate) fn number(digits: &[u8]) -> Option<u32> {
    let all = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    let fold = |sum: u32, digit: &u8| {
        let digit = u32::from(digit - b'0');
        sum.saturating_mul(10).saturating_add(digit).min(FOREVER)
    };
    all.then(|| digits.iter().fold(0, fold))
}

/// Parses a directive's list of header names. Returns `None` if the list is empty or has an invalid
/// name, in which case the directive applies to the whole response.
fn fields(value: &[u8]) -> Option<Vec<HeaderName>> {
    let names = members(unquoted(value)).map(HeaderName::from_bytes);
    let names: Vec<_> = names.collect::<Result<_, _>>().ok()?;
    (!names.is_empty()).then_some(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read(lines: &[&str]) -> Directives {
        Directives::parse(lines.iter().map(|line| line.as_bytes()))
    }

    #[test]
    fn ages_are_whole_seconds_and_anything_else_is_stale() {
        for (line, expected) in [
            ("max-age=3600", 3600),
            ("MAX-Age=3600", 3600),
            ("max-age=003600", 3600),
            ("max-age=\"3600\"", 3600),
            ("max-age=99999999999", FOREVER),
            ("max-age=1, max-age=3600", 1),
            ("max-age='3600'", 0),
            ("max-age=3600.0", 0),
            ("max-age=-1", 0),
            ("max-age= 3600", 0),
            ("max-age =3600", 0),
            ("max-age=a100", 0),
            ("max-age", 0),
            ("x=\"max-age=3600\", max-age=1", 1),
            ("x=\"\\\", max-age=3600\", max-age=1", 1),
            ("max-age=1, x=\"max-age=3600\"", 1),
        ] {
            let found = read(&[line]).max_age;
            assert_eq!(found, Some(Duration::from_secs(expected.into())), "{line}");
        }
        assert_eq!(
            read(&["max-age=1", "max-age=2"])
                .max_age
                .map(|d| d.as_secs()),
            Some(1)
        );
        assert_eq!(read(&["smax-age=1", ""]), Directives::default());
    }

    #[test]
    fn max_stale_without_a_time_takes_any() {
        let any = read(&["max-stale"]).max_stale;
        assert_eq!(any, Some(Duration::from_secs(FOREVER.into())));
        assert_eq!(read(&["max-stale=x"]).max_stale, Some(Duration::ZERO));
    }

    #[test]
    fn some_directives_are_about_all_of_it_or_about_fields() {
        let plain = read(&["no-cache, Private"]);
        assert!(plain.no_cache && plain.private && plain.unshared.is_empty());
        let some = read(&["no-cache=\"a, B\"", "private=c"]);
        assert!(!some.no_cache && !some.private);
        assert_eq!(some.unshared, ["a", "b", "c"]);
        // If the list of header names cannot be parsed, the directive applies to the whole
        // response.
        assert!(read(&["no-cache=\"\""]).no_cache && read(&["private=\"a b\""]).private);
    }

    proptest! {
        #[test]
        fn no_bytes_break_the_parser(lines: Vec<Vec<u8>>) {
            Directives::parse(lines.iter().map(Vec::as_slice));
        }

        #[test]
        fn a_prohibition_holds_whatever_other_directives_there_are(extra in "[a-z=,; ]{0,40}") {
            let line = format!("no-store, {extra}");
            prop_assert!(Directives::parse([line.as_bytes()]).no_store);
        }
    }
}
