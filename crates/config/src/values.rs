//! Parsers for individual values. Functions that take a range return a
//! parser for that range. On invalid input, a parser reports the error and returns `None`.

use std::{net::SocketAddr, ops::RangeInclusive, path::PathBuf, time::Duration};

use fleet_rules::ids::RegionName;

use crate::{
    host::AddressRange,
    model::Affinity,
    read::At,
    routes::is_host,
    settings::RequestKey,
    tree::Value,
    units::{self, show_bytes, show_duration, show_share},
};

/// Returns a parser for a duration within `range`.
pub(crate) fn duration(range: RangeInclusive<Duration>) -> impl Fn(&At<'_>) -> Option<Duration> {
    move |at| {
        let parsed = match at.value {
            Value::Text(text) => units::duration(text.trim()),
            _ => None,
        };
        if let (Value::Text(text), Some(duration)) = (at.value, parsed)
            && units::has_parts(text)
        {
            at.respell(show_duration(duration));
        }
        let Some(duration) = parsed else {
            return at.refuse(
                "a duration",
                "use a number with ms, s, m or h, for example 30s",
            );
        };
        if range.contains(&duration) {
            return Some(duration);
        }
        let min = show_duration(*range.start());
        let max = show_duration(*range.end());
        at.error(format_args!(
            "{} is out of range: use {min} to {max}",
            show_duration(duration)
        ));
        None
    }
}

/// Parses a share that is above 0 and at most 1.
pub(crate) fn positive_share(at: &At<'_>) -> Option<f64> {
    let share = share(at)?;
    if share > 0.0 {
        return Some(share);
    }
    at.error(format_args!(
        "{} is out of range: use more than 0%, at most 100%",
        at.value
    ));
    None
}

/// Parses a share from 0 to 1, written as a number or a percentage.
pub(crate) fn share(at: &At<'_>) -> Option<f64> {
    let parsed = match at.value {
        Value::Text(text) if text.contains('%') => units::percentage(text.trim()),
        _ => number(at).filter(|number| (0.0..=1.0).contains(number)),
    };
    if at.shown() == "1" {
        at.warn("1 means 100%: write 100%, or 1% for one in a hundred");
    }
    let Some(share) = parsed else {
        return at.refuse(
            "a share",
            "use a percentage such as 50%, or a number from 0 to 1",
        );
    };
    if share <= 1.0 {
        return Some(share);
    }
    at.error(format_args!(
        "{} is out of range: use 0% to 100%",
        show_share(share)
    ));
    None
}

/// Returns a parser for a whole number within `range`.
pub(crate) fn count(range: RangeInclusive<u32>) -> impl Fn(&At<'_>) -> Option<u32> {
    move |at| {
        let min = range.start();
        let max = range.end();
        let Some(number) = whole(at) else {
            return at.refuse("a whole number", format_args!("use {min} to {max}"));
        };
        let in_range = u32::try_from(number).ok().filter(|n| range.contains(n));
        if in_range.is_none() {
            at.error(format_args!(
                "{} is out of range: use {min} to {max}",
                at.shown()
            ));
        }
        in_range
    }
}

/// Parses a number. Quoted numbers are accepted, because templates often produce them.
pub(crate) fn number(at: &At<'_>) -> Option<f64> {
    match at.value {
        Value::Integer(number) => Some(*number as f64),
        Value::Float(number) => {
            crate::slips::thousands(at, *number);
            Some(*number)
        }
        Value::Text(text) => {
            let number = units::number(text.trim())?;
            crate::slips::thousands(at, number);
            at.respell(number);
            Some(number)
        }
        _ => None,
    }
}

/// Parses a whole number. Forms such as `20.0` and `1e+06` are accepted, because spreadsheets and
/// Helm produce them.
pub(crate) fn whole(at: &At<'_>) -> Option<i128> {
    if let Value::Integer(number) = at.value {
        return Some(*number);
    }
    let whole = number(at).filter(|number| number.fract() == 0.0)? as i128;
    at.respell(whole);
    Some(whole)
}

/// Returns a parser for a number that is above 0 and at most `max`.
pub(crate) fn positive_number(max: f64) -> impl Fn(&At<'_>) -> Option<f64> {
    move |at| {
        let Some(number) = number(at) else {
            return at.refuse("a number", format_args!("use more than 0, at most {max}"));
        };
        if number > 0.0 && number <= max {
            return Some(number);
        }
        at.error(format_args!(
            "{number} is out of range: use more than 0, at most {max}"
        ));
        None
    }
}

/// Returns a parser for a size in bytes within `range`.
pub(crate) fn bytes(range: RangeInclusive<u64>) -> impl Fn(&At<'_>) -> Option<u64> {
    move |at| {
        let parsed = match at.value {
            Value::Text(text) if units::bytes(text.trim()).is_some() => units::bytes(text.trim()),
            _ => whole(at).and_then(|number| u64::try_from(number).ok()),
        };
        let Some(bytes) = parsed else {
            return at.refuse(
                "a size",
                "use a number with B, KiB, MiB or GiB, for example 1MiB",
            );
        };
        if range.contains(&bytes) {
            return Some(bytes);
        }
        let min = show_bytes(*range.start());
        let max = show_bytes(*range.end());
        at.error(format_args!(
            "{} is out of range: use {min} to {max}",
            show_bytes(bytes)
        ));
        None
    }
}

/// Returns a parser that accepts one of the keywords in `words`.
pub(crate) fn one_of<T: Copy>(words: &[(&'static str, T)]) -> impl Fn(&At<'_>) -> Option<T> {
    move |at| {
        let found = word(at, at.text()?, words);
        if found.is_none() {
            let words: Vec<_> = words.iter().map(|(word, _)| *word).collect();
            at.error(format_args!(
                "{} is not allowed: use {}",
                at.value,
                words.join(", ")
            ));
        }
        found
    }
}

/// Returns whether `text` equals the keyword `word`, ignoring case and accepting `-` for `_`, as in
/// `Forced-Open`.
pub(crate) fn is_word(text: &str, word: &str) -> bool {
    let same = |(a, b): (u8, u8)| a.eq_ignore_ascii_case(&b) || (a, b) == (b'-', b'_');
    text.len() == word.len() && text.bytes().zip(word.bytes()).all(same)
}

/// Returns the value that `words` pairs with the keyword `text`. If `text` is spelt differently
/// from the keyword, for example in another case, records that it must be replaced with the exact
/// spelling, because older agents accept only that spelling.
pub(crate) fn word<T: Copy>(at: &At<'_>, text: &str, words: &[(&'static str, T)]) -> Option<T> {
    let (word, value) = words.iter().find(|(word, _)| is_word(text, word))?;
    if *word != text {
        at.respell(word);
    }
    Some(*value)
}

/// Parses a boolean, also accepting `yes`, `no`, `on` and `off`.
pub(crate) fn boolean(at: &At<'_>) -> Option<bool> {
    match at.value {
        Value::Bool(value) => return Some(*value),
        Value::Text(text) => {
            let same = |word: &&str| text.eq_ignore_ascii_case(word);
            let value = match () {
                () if ["true", "yes", "on"].iter().any(same) => Some(true),
                () if ["false", "no", "off"].iter().any(same) => Some(false),
                () => None,
            };
            if let Some(value) = value {
                at.respell(value);
                return Some(value);
            }
        }
        _ => {}
    }
    at.refuse("true or false", "use true or false")
}

/// The value of a key that takes `true`, `false` or one other word.
#[derive(Clone, Copy)]
pub(crate) enum BooleanOrWord {
    Boolean(bool),
    Word,
}

pub(crate) fn boolean_or_word(at: &At<'_>, other: &'static str) -> Option<BooleanOrWord> {
    let is_boolean = |text| {
        ["true", "yes", "on", "false", "no", "off"]
            .iter()
            .any(|word| is_word(text, word))
    };
    match at.value {
        Value::Text(text) if !is_boolean(text) => word(at, text, &[(other, BooleanOrWord::Word)])
            .or_else(|| at.refuse("allowed", format_args!("use true, false or {other}"))),
        _ => boolean(at).map(BooleanOrWord::Boolean),
    }
}

/// Parses a header name and converts it to lower case.
pub(crate) fn header_name(at: &At<'_>) -> Option<String> {
    let text = at.text()?;
    if is_token(text) {
        return Some(text.to_ascii_lowercase());
    }
    at.refuse("a header name", "use letters, digits and '-'")
}

/// Parses a setting of the form `header:NAME`, which names the request header that identifies a
/// client.
pub(crate) fn request_key(at: &At<'_>) -> Option<RequestKey> {
    let name = at
        .text()?
        .strip_prefix("header:")
        .filter(|name| is_token(name));
    match name {
        Some(name) => Some(RequestKey::Header(name.to_ascii_lowercase())),
        None => at.refuse("a key", "use header:NAME, for example header:x-api-key"),
    }
}

/// Parses the setting that says how a quota tells clients apart: `client_address` or `header:NAME`.
pub(crate) fn quota_key(at: &At<'_>) -> Option<RequestKey> {
    match at.text()? {
        "client_address" => Some(RequestKey::client_address()),
        text if text.starts_with("header:") => request_key(at),
        _ => at.refuse(
            "a key",
            "use client_address or header:NAME, for example header:x-api-key",
        ),
    }
}

/// Parses the name of the metric to read from backends' ORCA (Open Request Cost Aggregation) load
/// reports, such as `cpu_utilization`.
pub(crate) fn load_metric(at: &At<'_>) -> Option<String> {
    let text = at.text()?;
    let is_known = match text.split_once('.') {
        None => [
            "application_utilization",
            "cpu_utilization",
            "mem_utilization",
        ]
        .contains(&text),
        Some((map, name)) => ["named_metrics", "utilization"].contains(&map) && is_token(name),
    };
    if is_known {
        Some(text.to_owned())
    } else {
        at.refuse(
            "a metric",
            "use application_utilization, cpu_utilization, mem_utilization, utilization.NAME or named_metrics.NAME",
        )
    }
}

/// Parses `affinity`, which is `client_address`, `header:NAME` or `cookie:NAME`.
pub(crate) fn affinity(at: &At<'_>) -> Option<Affinity> {
    match at.text()? {
        "client_address" => Some(Affinity::ClientAddress),
        text if text.starts_with("header:") => {
            let RequestKey::Header(name) = request_key(at)?;
            Some(Affinity::Header(name))
        }
        text => match text.strip_prefix("cookie:").filter(|name| is_token(name)) {
            Some(name) => Some(Affinity::Cookie(name.to_owned())),
            None => at.refuse(
                "an affinity",
                "use client_address, cookie:NAME for a cookie that the agent sets, or \
                 header:NAME for a header that clients send with every request, including the \
                 first",
            ),
        },
    }
}

/// Parses the fully qualified name of a gRPC service.
pub(crate) fn grpc_service(at: &At<'_>) -> Option<String> {
    let text = at.text()?;
    let word = |part: &str| {
        !part.is_empty()
            && part
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
    };
    if text.len() <= MAX_GRPC_SERVICE_BYTES && text.split('.').all(word) {
        return Some(text.to_owned());
    }
    at.refuse(
        "a gRPC service",
        "use its full name, for example shop.v1.Payments; leave it out for the server as a whole",
    )
}

/// The maximum length of a gRPC service name, in bytes.
const MAX_GRPC_SERVICE_BYTES: usize = 200;

/// Parses each item of a list, reporting every invalid item rather than only the first.
pub(crate) fn items<T>(at: &At<'_>, item: impl Fn(&At<'_>) -> Option<T>) -> Option<Vec<T>> {
    let items = at.items()?;
    if items.len() > MAX_LIST {
        at.error(format_args!(
            "{} items: use {MAX_LIST} at most",
            items.len()
        ));
        return None;
    }
    let read: Vec<_> = items.iter().map(item).collect();
    read.into_iter().collect()
}

/// Parses each item of a list, then sorts the items and removes duplicates.
pub(crate) fn list<T: Ord>(at: &At<'_>, item: impl Fn(&At<'_>) -> Option<T>) -> Option<Vec<T>> {
    let mut read = items(at, item)?;
    read.sort_unstable();
    read.dedup();
    Some(read)
}

/// The maximum number of items in a list.
const MAX_LIST: usize = 100;

/// Parses a protocol name for the `Upgrade` header, and converts it to lower case.
pub(crate) fn token(at: &At<'_>) -> Option<String> {
    let text = at.text()?;
    if text.eq_ignore_ascii_case("h2c") {
        at.error("\"h2c\" would let requests bypass every route and limit: leave it out");
        return None;
    }
    if is_token(text) {
        return Some(text.to_ascii_lowercase());
    }
    at.refuse("a protocol name", "use a word such as websocket")
}

/// Parses the name of a gRPC status other than `OK` into its numeric code.
pub(crate) fn grpc_code(at: &At<'_>) -> Option<u8> {
    let text = at.text()?;
    let found = GRPC_CODES.iter().position(|name| is_word(text, name));
    match found.and_then(|at| u8::try_from(at + 1).ok()) {
        Some(code) => {
            let name = GRPC_CODES[usize::from(code) - 1];
            if name != text {
                at.respell(name);
            }
            Some(code)
        }
        None => at.refuse(
            "a gRPC status",
            format_args!("use {}", GRPC_CODES.join(", ")),
        ),
    }
}

/// The names of the gRPC status codes, starting with code 1.
pub(crate) const GRPC_CODES: [&str; 16] = [
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// Parses a file path.
pub(crate) fn file(at: &At<'_>) -> Option<PathBuf> {
    let text = at.text()?;
    if text.is_empty() || text.contains('\0') {
        at.refuse("a file", "use a path, for example /etc/rampmeter/ca.pem")
    } else {
        Some(PathBuf::from(text))
    }
}

/// Parses an IP address and port to listen on.
pub(crate) fn address(at: &At<'_>) -> Option<SocketAddr> {
    match at.text()?.parse() {
        Ok(address) => Some(address),
        Err(_) => at.refuse("an address", "use IP:PORT, for example 0.0.0.0:8443"),
    }
}

/// Parses an address range in CIDR notation, or a single address.
pub(crate) fn address_range(at: &At<'_>) -> Option<AddressRange> {
    match AddressRange::parse(at.text()?) {
        Some(range) => Some(range),
        None => at.refuse(
            "a range of addresses",
            "use ADDRESS/BITS, for example 10.0.0.0/8",
        ),
    }
}

/// Parses a trace collector's URL, which must have the form `http://HOST:PORT`.
pub(crate) fn url(at: &At<'_>) -> Option<String> {
    let text = at.text()?;
    match text.strip_prefix("http://") {
        Some(rest) if !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_graphic()) => {
            Some(text.to_owned())
        }
        _ => at.refuse(
            "a collector's URL",
            "use http://HOST:PORT; for TLS, export through a collector on this host",
        ),
    }
}

/// Parses a TLS server name, which is a DNS name or an IP address.
pub(crate) fn server_name(at: &At<'_>) -> Option<String> {
    let text = at.text()?.to_ascii_lowercase();
    if is_host(&text) {
        Some(text.strip_suffix('.').unwrap_or(&text).to_owned())
    } else {
        at.refuse("a host", "use a DNS name or an address")
    }
}

/// Returns whether `text` is a `token` as defined by RFC 9110, with at most 100 characters.
pub(crate) fn is_token(text: &str) -> bool {
    let special = b"!#$%&'*+-.^_`|~";
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || special.contains(&byte);
    (1..=100).contains(&text.len()) && text.bytes().all(allowed)
}

/// Parses a URL path, such as one that a route matches or a health check requests. The path must be
/// printable ASCII starting with a slash, without a query, fragment, dot segments or empty
/// segments, because request paths are normalised to that form before routing.
pub(crate) fn path(at: &At<'_>) -> Option<String> {
    let text = at.text()?;
    let printable = text.bytes().all(|byte| byte.is_ascii_graphic());
    let plain = printable && !text.contains(['?', '#', '*', '\\']);
    let inner = text
        .strip_prefix('/')
        .map(|rest| rest.strip_suffix('/').unwrap_or(rest));
    let normal = inner.is_some_and(|inner| {
        inner.is_empty()
            || inner
                .split('/')
                .all(|part| !matches!(part, "" | "." | ".."))
    });
    if text.len() <= MAX_PATH_BYTES && plain && normal && text != "//" {
        return Some(text.to_owned());
    }
    at.refuse(
        "a path",
        "start with a slash; no query, wildcard, space, empty or dot segment; at most 1024 characters",
    )
}

/// The maximum length of a path in a route. Longer paths would make route tables unreadable.
const MAX_PATH_BYTES: usize = 1024;

pub(crate) fn region(at: &At<'_>) -> Option<RegionName> {
    let name = RegionName::new(at.text()?);
    name.inspect_err(|error| at.error(error)).ok()
}

/// Checks that the YAML key `name` is a valid header name. Errors are reported at the location of
/// `value`, the key's value.
pub(crate) fn field_name(name: &str, value: &At<'_>) -> Option<String> {
    header_name(&At {
        value: &Value::Text(name.to_owned()),
        ..value.clone()
    })
}
