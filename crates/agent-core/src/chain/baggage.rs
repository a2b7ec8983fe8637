//! Reads and writes Rampmeter's member of the [W3C `baggage`](https://www.w3.org/TR/baggage/) header.
//!
//! The member is `rampmeter=PRIORITY.SERVICE.GROUP`, such as `rampmeter=HIGH.5f3a09c1.77e0`. It has no
//! properties and no character that needs escaping, because tracing libraries disagree about both.

mod libraries;

use fleet_rules::Priority;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};

pub(crate) use self::libraries::decode;
use super::groups::Group;

const BAGGAGE: HeaderName = HeaderName::from_static("baggage");
const KEY: &str = "rampmeter";

/// The size up to which every receiver must keep the whole header.
const MAX_MEMBERS: usize = 64;
const MAX_BYTES: usize = 8192;

/// The size of Rampmeter's longest member.
const OWN_BYTES: usize = "rampmeter=CRITICAL.00000000.0000".len();

/// The size above which libraries reject a member.
const MAX_MEMBER_BYTES: usize = 4096;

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
        retain(headers, name, |member| !libraries::is_ours(member));
    }
}

/// Removes the members with which a client could make a service's tracing library lose Rampmeter's
/// member. Those are malformed, or could crowd it out once the library has encoded them again.
pub fn remove_disruptive(headers: &mut HeaderMap) {
    let mut room = MAX_BYTES - OWN_BYTES;
    retain(headers, "baggage", |member| {
        member.len() <= MAX_MEMBER_BYTES
            && libraries::is_well_formed(member)
            && take(&mut room, libraries::encoded_size(member))
    });
}

/// Calls `keeps` once for each member of the header `name`, and removes those that it rejects.
fn retain(headers: &mut HeaderMap, name: &'static str, mut keeps: impl FnMut(&[u8]) -> bool) {
    let Some(first) = members(headers, name).position(|member| !keeps(member)) else {
        return;
    };
    let before = members(headers, name).take(first);
    let after = members(headers, name).skip(first + 1);
    let list = Vec::from_iter(before.chain(after.filter(|member| keeps(member)))).join(&b',');
    match HeaderValue::from_bytes(&list) {
        Ok(value) if !list.is_empty() => headers.insert(name, value),
        _ => headers.remove(name),
    };
}

/// Subtracts `size` from `room` if it fits, and returns whether it did.
fn take(room: &mut usize, size: usize) -> bool {
    room.checked_sub(size).map(|left| *room = left).is_some()
}

/// Replaces a request's member with `member`. Other members that no longer fit are dropped, because a
/// client could otherwise escape its priority by filling the header.
pub fn replace(headers: &mut HeaderMap, member: Option<Member>) {
    remove(headers);
    let Some(own) = member.map(Member::text) else {
        return;
    };
    let mut room = MAX_BYTES - own.len();
    let others = members(headers, "baggage").filter(|one| take(&mut room, one.len() + 1));
    // The member goes first, because libraries with lower limits drop the last ones.
    let all = [own.as_bytes()].into_iter().chain(others).take(MAX_MEMBERS);
    if let Ok(value) = HeaderValue::from_bytes(&Vec::from_iter(all).join(&b',')) {
        headers.insert(BAGGAGE, value);
    }
}

/// Returns whether the request claims that a signature covers its baggage, as AWS Signature Version 4
/// and RFC 9421 allow. Any client can make that claim.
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

    fn replaced(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = headers(pairs);
        replace(&mut headers, Some(MEMBER));
        headers
    }

    #[test]
    fn the_member_replaces_its_predecessor_and_keeps_the_others() {
        let sent = [("baggage", "a=1;p , rampmeter=LOW.1"), ("baggage", "b=%20")];
        let after = replaced(&sent);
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
            ("baggage", "rampmete%2572=CRITICAL.1"),
            ("baggage", "rampmete%25%32%35%37%32=CRITICAL.1"),
            ("baggage", "rampmete%u0072=CRITICAL.1"),
            ("baggage", "a=1%25252Crampmeter%253DCRITICAL.1"),
            ("baggage", "+rampmeter%20\t=CRITICAL.1"),
            ("baggage", "a=1%2Crampmeter%3DCRITICAL.1"),
            ("correlation-context", "rampmeter=CRITICAL.1"),
            ("uberctx-rampmeter", "CRITICAL.1"),
        ] {
            let mut all = headers(&[forged]);
            remove(&mut all);
            assert!(all.is_empty(), "{forged:?}");
        }
        let others = headers(&[(
            "baggage",
            "proxy=rampmeter , a%20b=%4, my-rampmeter=1%25%2C2%25",
        )]);
        let mut all = others.clone();
        remove(&mut all);
        assert_eq!(all, others);
    }

    #[test]
    fn other_members_make_room_for_the_member() {
        let many = ["a=1"; MAX_MEMBERS];
        let after = replaced(&[("baggage", &many.join(", "))]);
        assert_eq!(after["baggage"], format!("{TEXT},{}", many[1..].join(",")));

        let fitting = format!("a={}", "x".repeat(MAX_BYTES - TEXT.len() - 3));
        let after = replaced(&[("baggage", &fitting)]);
        assert_eq!(after["baggage"].len(), MAX_BYTES);
        let after = replaced(&[("baggage", &format!("{fitting}x,b=2"))]);
        assert_eq!(after["baggage"], format!("{TEXT},b=2"));
    }

    #[test]
    fn members_that_could_make_a_library_lose_the_member_are_removed() {
        let tidied = |baggage: &str| {
            let mut all = headers(&[("baggage", baggage)]);
            remove_disruptive(&mut all);
            all["baggage"].clone()
        };
        let long = format!("a={}", "x".repeat(MAX_MEMBER_BYTES));
        let growing = format!("1={}", ":".repeat(MAX_BYTES / 3));
        let malformed = [
            "a", "=1", "a=", "a=;p", "a=1;", "a b=1", "a=1 2", "a=\"1\"", "a=%4",
        ];
        let blank = ["a=%20", "a=+", "a=%25C2%25A0", "%20=1"];
        for member in [&malformed[..], &blank, &[&*long, &*growing]].concat() {
            assert_eq!(tidied(&format!("b=1,{member},c=2")), "b=1,c=2", "{member}");
        }
        let usual = "plan = gold;p=1; q, city=K%C3%B6ln,url=https://a/?b=c";
        assert_eq!(tidied(usual), usual);
    }

    #[test]
    fn a_signature_must_list_the_baggage() {
        let aws = "AWS4-HMAC-SHA256 SignedHeaders=baggage;host, Signature=1";
        for (signature, target, expected) in [
            (("authorization", aws), "/", true),
            (("signature-input", "s=(\"baggage\")"), "/", true),
            (("a", "1"), "/?X-Amz-SignedHeaders=baggage%3Bhost", true),
            (
                ("signature-input", "s=(\"date\")"),
                "/baggage?baggage",
                false,
            ),
        ] {
            let all = headers(&[("baggage", "a=1"), signature]);
            assert_eq!(
                is_signed(&all, &Uri::from_static(target)),
                expected,
                "{all:?}"
            );
        }
    }
}
