//! Parses and writes the headers of W3C Trace Context level 2
//! (<https://www.w3.org/TR/trace-context-2/>), which identify the calling span and say whether the
//! trace is sampled.
//!
//! Parsing is strict: a header that the specification calls invalid is treated as absent.

use std::fmt;

use http::{HeaderMap, HeaderName, HeaderValue};

pub(crate) const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
pub(crate) const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");

/// The length of a `traceparent` value, which has the form `00-TRACE_ID-SPAN_ID-FLAGS`.
const LENGTH: usize = 55;

/// The maximum number of non-empty members in a `tracestate` header (§3.3.1.1).
const MAX_MEMBERS: usize = 32;

/// A 16-byte trace ID, which is never all zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TraceId(pub(crate) u128);

/// An 8-byte span ID, which is never all zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SpanId(pub(crate) u64);

impl TraceId {
    /// Returns a new ID. `fastrand` has too little state to keep the IDs of a whole fleet apart.
    pub(crate) fn random() -> Self {
        Self(rand::random::<u128>().max(1))
    }
}

impl SpanId {
    pub(crate) fn random() -> Self {
        Self(rand::random::<u64>().max(1))
    }
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Display for SpanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The flags of a `traceparent` header. Only the flags that W3C Trace Context level 2 defines are
/// kept. Unknown flags are sent as zero (§3.2.2.5).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Flags(u8);

impl Flags {
    const SAMPLED: u8 = 0b01;
    /// The flag that says that the right half of the trace ID is random.
    const RANDOM: u8 = 0b10;

    /// Returns the flags for a new trace that the agent starts with a random ID.
    pub(crate) fn fresh(sampled: bool) -> Self {
        Self(Self::RANDOM | if sampled { Self::SAMPLED } else { 0 })
    }

    /// Returns whether the trace's `sampled` flag is set, which means that the calling services may
    /// be recording the trace.
    pub(crate) fn sampled(self) -> bool {
        self.0 & Self::SAMPLED != 0
    }

    /// Returns the flags as the bit field that OTLP uses.
    pub(crate) fn bits(self) -> u8 {
        self.0
    }
}

/// The calling span, as given in a `traceparent` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Parent {
    pub(crate) trace: TraceId,
    pub(crate) span: SpanId,
    pub(crate) flags: Flags,
}

impl Parent {
    /// Reads the calling span from `headers`. Returns `None` if `traceparent` is missing, invalid
    /// or repeated.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        let mut values = headers.get_all(TRACEPARENT).iter();
        let value = values.next()?;
        match values.next() {
            None => Self::parse(value.as_bytes()),
            Some(_) => None,
        }
    }

    /// Parses a `traceparent` header value, or returns `None` if the value is invalid. Later
    /// versions of the format may append fields after a dash. These extra fields are ignored.
    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        let (known, more) = value.split_at_checked(LENGTH)?;
        let dashes = [2, 35, 52].iter().all(|at| known[*at] == b'-');
        let version = hex(&known[..2])?;
        let fits = match version {
            0 => more.is_empty(),
            0xff => false,
            _ => matches!(more.first(), None | Some(b'-')),
        };
        if !(dashes && fits) {
            return None;
        }
        let trace = hex(&known[3..35]).filter(|id| *id != 0)?;
        let span = hex(&known[36..52]).filter(|id| *id != 0)?;
        let flags = hex(&known[53..])?;
        Some(Self {
            trace: TraceId(trace),
            span: SpanId(span as u64),
            flags: Flags(flags as u8 & (Flags::SAMPLED | Flags::RANDOM)),
        })
    }

    /// Formats this span as a version `00` `traceparent` value.
    pub(crate) fn value(&self) -> HeaderValue {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let mut text = [b'-'; LENGTH];
        let mut put = |at: usize, digits: usize, number: u128| {
            for (index, byte) in text[at..at + digits].iter_mut().rev().enumerate() {
                *byte = DIGITS[(number >> (4 * index)) as usize & 15];
            }
        };
        put(0, 2, 0);
        put(3, 32, self.trace.0);
        put(36, 16, self.span.0.into());
        put(53, 2, self.flags.0.into());
        // Hex digits and dashes are always a valid header value, so the fallback is never used.
        HeaderValue::from_bytes(&text).unwrap_or(HeaderValue::from_static("00"))
    }
}

/// Parses a lower-case hexadecimal number of at most 32 digits.
fn hex(digits: &[u8]) -> Option<u128> {
    let mut number = 0;
    for byte in digits {
        let digit = match byte {
            b'0'..=b'9' => byte - b'0',
            b'a'..=b'f' => byte - b'a' + 10,
            _ => return None,
        };
        number = number << 4 | u128::from(digit);
    }
    Some(number)
}

/// Returns whether the `tracestate` header is valid and can be forwarded. An invalid `tracestate`
/// is dropped entirely, but the accompanying `traceparent` is still used (§3.3.1.3).
pub(crate) fn is_valid_state(headers: &HeaderMap) -> bool {
    let values = headers.get_all(TRACESTATE).iter();
    let members = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let members = members.map(<[u8]>::trim_ascii);
    let mut keys: Vec<&[u8]> = Vec::new();
    for member in members.filter(|member| !member.is_empty()) {
        let Some(at) = member.iter().position(|byte| *byte == b'=') else {
            return false;
        };
        let key = &member[..at];
        let value = &member[at + 1..];
        let fresh = keys.len() < MAX_MEMBERS && !keys.contains(&key);
        if !(fresh && is_key(key) && is_value(value)) {
            return false;
        }
        keys.push(key);
    }
    true
}

/// Returns whether `key` is a valid `tracestate` key: 1 to 256 allowed characters, starting with a
/// letter or digit.
fn is_key(key: &[u8]) -> bool {
    let starts = |part: &[u8]| matches!(part.first(), Some(b'a'..=b'z' | b'0'..=b'9'));
    let rest = |byte: &u8| {
        matches!(
            byte,
            b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'*' | b'/' | b'@'
        )
    };
    starts(key) && key.len() <= 256 && key.iter().all(rest)
}

/// Returns whether `value` is a valid `tracestate` value: 1 to 256 printable characters other than
/// `,` and `=`. Spaces around a list member must already be trimmed.
fn is_value(value: &[u8]) -> bool {
    let printable = |byte: &u8| matches!(byte, b' '..=b'~') && !matches!(byte, b',' | b'=');
    (1..=256).contains(&value.len()) && value.iter().all(printable)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GOOD: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    fn sampled(value: &str) -> Option<bool> {
        Parent::parse(value.as_bytes()).map(|parent| parent.flags.sampled())
    }

    #[test]
    fn a_parent_is_read_strictly() {
        let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
        let span = "00f067aa0ba902b7";
        for (value, expected) in [
            (GOOD.to_owned(), Some(true)),
            (format!("00-{trace}-{span}-00"), Some(false)),
            (format!("00-{trace}-{span}-ff"), Some(true)),
            (format!("00-{trace}-{span}-fe"), Some(false)),
            // Values from later versions of the format.
            (format!("01-{trace}-{span}-01"), Some(true)),
            (format!("cc-{trace}-{span}-01-what-ever"), Some(true)),
            (format!("cc-{trace}-{span}-01-"), Some(true)),
            (format!("cc-{trace}-{span}-01.what"), None),
            (format!("cc-{trace}-{span}-011"), None),
            (format!("cc-{trace}-{span}-0"), None),
            // Values that are invalid in every version.
            (String::new(), None),
            (format!("ff-{trace}-{span}-01"), None),
            (format!("00-{trace}-{span}-01-"), None),
            (format!("00-{trace}-{span}-0"), None),
            (format!("00-{trace}-{span}-0g"), None),
            (format!("0-{trace}-{span}-01x"), None),
            (format!("00_{trace}-{span}-01"), None),
            (format!("00-{trace}_{span}-01"), None),
            (GOOD.to_uppercase(), None),
            (format!(" {GOOD}"), None),
            (format!("00-{}-{span}-01", "0".repeat(32)), None),
            (format!("00-{trace}-{}-01", "0".repeat(16)), None),
            (format!("00-{trace}0-{span}-1"), None),
        ] {
            assert_eq!(sampled(&value), expected, "{value}");
        }
    }

    #[test]
    fn two_parents_are_none() {
        let mut headers = HeaderMap::new();
        headers.append(TRACEPARENT, HeaderValue::from_static(GOOD));
        assert!(Parent::of(&headers).is_some());
        headers.append(TRACEPARENT, HeaderValue::from_static(GOOD));
        assert_eq!(Parent::of(&headers), None);
    }

    fn valid(values: &[&str]) -> bool {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(TRACESTATE, HeaderValue::from_str(value).expect("a value"));
        }
        is_valid_state(&headers)
    }

    #[test]
    fn a_state_is_valid_whole_or_not_at_all() {
        let many = |count: usize| {
            let members: Vec<_> = (0..count).map(|n| format!("k{n}=v")).collect();
            members.join(",")
        };
        for (values, expected) in [
            (vec![], true),
            (vec![""], true),
            (vec!["a=1"], true),
            (vec!["a=1 , b=2,, \tc=x y"], true),
            (vec!["a=1", "b=2"], true),
            (vec!["1a@b-c_d*e/f=~"], true),
            (vec!["a=1", "a=2"], false),
            (vec!["a=1,a=2"], false),
            (vec!["a"], false),
            (vec!["=1"], false),
            (vec!["a="], false),
            (vec!["a=1=2"], false),
            (vec!["A=1"], false),
            (vec!["a =1"], false),
            (vec!["@a=1"], false),
            (vec!["a=1,b"], false),
            (vec![&many(32)], true),
            (vec![&many(33)], false),
            (vec![&format!("{}=1", "a".repeat(256))], true),
            (vec![&format!("{}=1", "a".repeat(257))], false),
            (vec![&format!("a={}", "1".repeat(256))], true),
            (vec![&format!("a={}", "1".repeat(257))], false),
        ] {
            assert_eq!(valid(&values), expected, "{values:?}");
        }
    }

    proptest! {
        #[test]
        fn anything_is_read_or_refused(value in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _ = Parent::parse(&value);
            if let Ok(value) = HeaderValue::from_bytes(&value) {
                let _ = is_valid_state(&HeaderMap::from_iter([(TRACESTATE, value)]));
            }
        }

        #[test]
        fn almost_valid_values_are_read_or_refused(
            at in 0..55usize, byte in any::<u8>(), more in "[-0-9a-f]{0,8}",
        ) {
            let mut value = format!("{GOOD}{more}").into_bytes();
            value[at] = byte;
            if let Some(parent) = Parent::parse(&value) {
                prop_assert_eq!(Parent::parse(parent.value().as_bytes()), Some(parent));
            }
        }

        #[test]
        fn a_written_value_is_read(trace in 1..=u128::MAX, span in 1..=u64::MAX, sampled: bool) {
            let flags = Flags::fresh(sampled);
            let parent = Parent { trace: TraceId(trace), span: SpanId(span), flags };
            let value = parent.value();
            prop_assert_eq!(Parent::parse(value.as_bytes()), Some(parent));
            let bits = flags.bits();
            prop_assert_eq!(
                value.to_str().expect("text"),
                format!("00-{}-{}-{bits:02x}", parent.trace, parent.span)
            );
        }
    }
}
