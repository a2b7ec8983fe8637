//! Reads and writes Rampmeter's member of the [W3C `baggage`](https://www.w3.org/TR/baggage/) header.
//!
//! The member is `rampmeter=PRIORITY.SERVICE.GROUP`, such as `rampmeter=HIGH.5f3a09c1.77e0`. It has no
//! properties and no character that needs escaping, because tracing libraries disagree about both.

use std::borrow::Cow;

use breaker_core::{Priority, shed::ShedKey};
use http::{HeaderMap, HeaderName, HeaderValue, Uri};

const BAGGAGE: HeaderName = HeaderName::from_static("baggage");
const KEY: &str = "rampmeter";

/// The size up to which every receiver must keep the whole header.
const MAX_MEMBERS: usize = 64;
const MAX_BYTES: usize = 8192;

/// The headers from which tracing libraries read a list of members, and later send it as `baggage`.
const LISTS: [&str; 3] = ["baggage", "correlation-context", "jaeger-baggage"];

/// The headers that tracing libraries read as Rampmeter's member alone.
const SINGLES: [&str; 2] = ["uberctx-rampmeter", "ot-baggage-rampmeter"];

/// The headers that list the headers which a request's signature covers.
const SIGNATURES: [&str; 3] = ["authorization", "signature", "signature-input"];

/// What an agent tells the next agent about a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    pub(crate) priority: Priority,
    pub(crate) group: Option<Group>,
    /// The tag of the service that got the request, and so makes the next call.
    pub(crate) service: u32,
}

/// Stands for a shed key. Its 16 bits are enough to shed evenly, and too few to recover the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Group(u16);

impl Group {
    pub(super) fn of(key: ShedKey) -> Self {
        Self((key.place(ShedKey::of(KEY.as_bytes()), 0) * 65_536.0) as u16)
    }

    pub(crate) fn key(self) -> ShedKey {
        ShedKey::of(&self.0.to_be_bytes())
    }
}

impl Member {
    fn parse(member: &[u8]) -> Option<Self> {
        let (key, rest) = str::from_utf8(member).ok()?.split_once('=')?;
        let value = rest.split(';').next().filter(|_| key.trim() == KEY)?;
        let mut parts = value.trim().split('.');
        let (priority, service) = (parts.next()?, parts.next()?);
        let group = parts
            .next()
            .and_then(|hex| u16::from_str_radix(hex, 16).ok());
        Some(Self {
            priority: Priority::ALL
                .into_iter()
                .find(|one| one.as_str() == priority)?,
            group: group.map(Group),
            service: u32::from_str_radix(service, 16).ok()?,
        })
    }

    fn text(self) -> String {
        let (priority, service) = (self.priority.as_str(), self.service);
        match self.group {
            Some(Group(group)) => format!("{KEY}={priority}.{service:08x}.{group:04x}"),
            None => format!("{KEY}={priority}.{service:08x}"),
        }
    }
}

fn members<'h>(headers: &'h HeaderMap, name: &str) -> impl Iterator<Item = &'h [u8]> + use<'h> {
    let values = headers.get_all(name).into_iter();
    let members = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    members
        .map(<[u8]>::trim_ascii)
        .filter(|one| !one.is_empty())
}

/// Returns a request's member. Of several, the one with the lowest priority counts.
pub fn read(headers: &HeaderMap) -> Option<Member> {
    let all = members(headers, "baggage").filter_map(Member::parse);
    all.max_by_key(|member| member.priority)
}

/// Removes everything that a service's tracing library could pass on as Rampmeter's member. A header
/// without such a member stays unchanged.
pub fn remove(headers: &mut HeaderMap) {
    for name in SINGLES {
        headers.remove(name);
    }
    for name in LISTS {
        if members(headers, name).any(is_ours) {
            let others = Vec::from_iter(members(headers, name).filter(|one| !is_ours(one)));
            let list = others.join(&b',');
            match HeaderValue::from_bytes(&list) {
                Ok(value) if !list.is_empty() => headers.insert(name, value),
                _ => headers.remove(name),
            };
        }
    }
}

/// Replaces a request's member with `member`, if there is room beside the other members. Signed
/// baggage stays unchanged.
pub fn replace(headers: &mut HeaderMap, uri: &Uri, member: Option<Member>) {
    if is_signed(headers, uri) {
        return;
    }
    remove(headers);
    let Some(own) = member.map(Member::text) else {
        return;
    };
    // The member goes first, because libraries with lower limits drop the last ones.
    let all = [own.as_bytes()].into_iter();
    let all = Vec::from_iter(all.chain(members(headers, "baggage")));
    let fits = all.len() <= MAX_MEMBERS;
    let list = all.join(&b',');
    if fits
        && list.len() <= MAX_BYTES
        && let Ok(value) = HeaderValue::from_bytes(&list)
    {
        headers.insert(BAGGAGE, value);
    }
}

/// Returns whether a signature covers the request's baggage, as AWS Signature Version 4 and RFC 9421
/// allow.
pub fn is_signed(headers: &HeaderMap, uri: &Uri) -> bool {
    let lists_it = |text: &[u8]| {
        let mut words = text.windows("baggage".len());
        words.any(|word| word.eq_ignore_ascii_case(b"baggage"))
    };
    let mut values = SIGNATURES
        .into_iter()
        .flat_map(|name| headers.get_all(name));
    let mut parameters = uri.query().unwrap_or_default().split('&');
    headers.contains_key(BAGGAGE)
        && (values.any(|value| lists_it(value.as_bytes()))
            || parameters.any(|one| one.contains("SignedHeaders=") && lists_it(one.as_bytes())))
}

/// Returns whether a lenient parser could find Rampmeter's key in `member`. Some libraries decode
/// keys, ignore their case, or write a decoded comma back unescaped.
fn is_ours(member: &[u8]) -> bool {
    let decoded = decode(member);
    let mut pieces = decoded.split(|byte| *byte == b',');
    pieces.any(|piece| {
        let key = piece.split(|byte| *byte == b'=').next().unwrap_or_default();
        let is_visible = |byte: &&u8| byte.is_ascii_graphic() && !b"+\"".contains(byte);
        let visible = key.iter().filter(is_visible);
        visible.map(u8::to_ascii_lowercase).eq(KEY.bytes())
    })
}

/// Undoes percent-encoding.
pub(crate) fn decode(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'%') {
        return Cow::Borrowed(text);
    }
    let (mut decoded, mut rest) = (Vec::with_capacity(text.len()), text);
    while let [first, after @ ..] = rest {
        let hex = after.get(..2).filter(|_| *first == b'%');
        let byte = hex.and_then(|hex| u8::from_str_radix(str::from_utf8(hex).ok()?, 16).ok());
        decoded.push(byte.unwrap_or(*first));
        rest = &after[if byte.is_some() { 2 } else { 0 }..];
    }
    Cow::Owned(decoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: Member = Member {
        priority: Priority::High,
        group: Some(Group(0x77e0)),
        service: 0xc1,
    };
    const TEXT: &str = "rampmeter=HIGH.000000c1.77e0";

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, value.parse().expect("a value"));
        }
        headers
    }

    fn replaced(pairs: &[(&'static str, &str)], target: &'static str) -> HeaderMap {
        let mut headers = headers(pairs);
        replace(&mut headers, &Uri::from_static(target), Some(MEMBER));
        headers
    }

    #[test]
    fn the_member_replaces_its_predecessor_and_keeps_the_others() {
        let sent = [("baggage", "a=1;p , rampmeter=LOW.1"), ("baggage", "b=%20")];
        let after = replaced(&sent, "/");
        assert_eq!(after["baggage"], format!("{TEXT},a=1;p,b=%20"));
        assert_eq!(read(&after), Some(MEMBER));
    }

    #[test]
    fn the_lowest_valid_member_counts() {
        for (baggage, expected) in [
            ("a=1, rampmeter = LOW.1 ;p", Some(Priority::Low)),
            ("rampmeter=LOW.1,rampmeter=HIGH.1", Some(Priority::Low)),
            ("rampmeter=HIGH.1.2.later", Some(Priority::High)),
            ("rampmeter=URGENT.1,rampmeter=HIGH,rampmeter", None),
            ("my-rampmeter=HIGH.1", None),
        ] {
            let found = read(&headers(&[("baggage", baggage)]));
            assert_eq!(found.map(|one| one.priority), expected, "{baggage}");
        }
    }

    #[test]
    fn no_spelling_of_the_member_survives_removal() {
        for forged in [
            ("baggage", "RampMeter=CRITICAL.1"),
            ("baggage", "rampmete%72=CRITICAL.1"),
            ("baggage", "+rampmeter%20\t=CRITICAL.1"),
            ("baggage", "a=1%2Crampmeter%3DCRITICAL.1"),
            ("correlation-context", "rampmeter=CRITICAL.1"),
            ("uberctx-rampmeter", "CRITICAL.1"),
        ] {
            let mut all = headers(&[forged]);
            remove(&mut all);
            assert!(all.is_empty(), "{forged:?}");
        }
        let others = headers(&[("baggage", "proxy=rampmeter , my-rampmeter=%4")]);
        let mut all = others.clone();
        remove(&mut all);
        assert_eq!(all, others);
    }

    #[test]
    fn full_or_signed_baggage_stays_unchanged() {
        let many = ["a=1"; MAX_MEMBERS].join(", ");
        let long = format!("a={}", "x".repeat(MAX_BYTES - TEXT.len() - 2));
        let aws = "AWS4-HMAC-SHA256 SignedHeaders=baggage;host, Signature=1";
        let own = ("baggage", "rampmeter=LOW.1");
        for (sent, target) in [
            (&[("baggage", &*many)][..], "/"),
            (&[("baggage", &*long)], "/"),
            (&[own, ("authorization", aws)], "/"),
            (&[own, ("signature-input", "s=(\"baggage\")")], "/"),
            (&[own], "/?X-Amz-SignedHeaders=baggage%3Bhost"),
        ] {
            assert_eq!(replaced(sent, target), headers(sent));
        }
        let fitting = replaced(&[("baggage", &long[1..])], "/baggage?baggage");
        assert_eq!(fitting["baggage"].len(), MAX_BYTES);
    }
}
