//! Evaluates conditional and range requests against cached responses (RFC 9110 §13 and §14).

use std::ops::Range;

use http::{HeaderMap, header};

use crate::{directives::members, freshness::date};

/// Returns whether the response has an `ETag` or `Last-Modified` header, and can therefore be
/// revalidated.
pub fn has_validator(response: &HeaderMap) -> bool {
    response.contains_key(header::ETAG) || response.contains_key(header::LAST_MODIFIED)
}

/// Returns whether the request's `If-None-Match` or `If-Modified-Since` shows that the client
/// already has this response.
pub fn is_known(request: &HeaderMap, response: &HeaderMap) -> bool {
    let asked = request.get_all(header::IF_NONE_MATCH);
    if asked.iter().next().is_some() {
        let kept = response.get(header::ETAG).map(|tag| opaque(tag.as_bytes()));
        let mut tags = asked.iter().flat_map(|line| members(line.as_bytes()));
        return tags.any(|tag| tag == b"*" || Some(opaque(tag)) == kept);
    }
    let since = date(request, &header::IF_MODIFIED_SINCE);
    let changed = date(response, &header::LAST_MODIFIED);
    let changed = changed.or_else(|| date(response, &header::DATE));
    matches!((since, changed), (Some(since), Some(changed)) if changed <= since)
}

/// Strips the `W/` prefix from an entity tag, because weak comparison ignores it.
fn opaque(tag: &[u8]) -> &[u8] {
    tag.strip_prefix(b"W/").unwrap_or(tag)
}

/// Turns `request` into a revalidation of the cached `response`: replaces the client's
/// `If-None-Match` and `If-Modified-Since` with the response's `ETag` and `Last-Modified` values.
pub fn ask_about(response: &HeaderMap, request: &mut HeaderMap) {
    request.remove(header::IF_NONE_MATCH);
    request.remove(header::IF_MODIFIED_SINCE);
    for (theirs, ours) in [
        (header::ETAG, header::IF_NONE_MATCH),
        (header::LAST_MODIFIED, header::IF_MODIFIED_SINCE),
    ] {
        if let Some(value) = response.get(theirs) {
            request.insert(ours, value.clone());
        }
    }
}

/// Returns whether the backend's 304 response to a client's conditional request also proves that
/// the cached response is current. It does if the 304 (`unchanged`) and the cached response
/// (`kept`) have the same strong `ETag`.
pub fn confirms(unchanged: &HeaderMap, kept: &HeaderMap) -> bool {
    let tag = unchanged.get(header::ETAG);
    let strong = tag.is_some_and(|tag| tag.as_bytes().starts_with(b"\""));
    strong && tag == kept.get(header::ETAG)
}

/// The part of a cached response that a request asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RangeWanted {
    /// The whole body.
    Whole,
    /// The given byte range of the body.
    Bytes(Range<usize>),
    /// A range that lies outside the body, and cannot be satisfied.
    Beyond,
}

/// Returns which part of a `length`-byte body the request asks for. A request for several ranges
/// gets the whole body, because serving them costs more than it saves (CVE-2011-3192).
pub fn part(request: &HeaderMap, response: &HeaderMap, length: usize) -> RangeWanted {
    let mut ranges = request.get_all(header::RANGE).iter();
    let (Some(range), None) = (ranges.next(), ranges.next()) else {
        return RangeWanted::Whole;
    };
    if !is_the_one_it_has_parts_of(request, response) {
        return RangeWanted::Whole;
    }
    read(range.as_bytes(), length).unwrap_or(RangeWanted::Whole)
}

fn is_the_one_it_has_parts_of(request: &HeaderMap, response: &HeaderMap) -> bool {
    let Some(has) = request.get(header::IF_RANGE) else {
        return true;
    };
    let tag = response.get(header::ETAG);
    let strong = has.as_bytes().starts_with(b"\"");
    (strong && tag == Some(has)) || response.get(header::LAST_MODIFIED) == Some(has)
}

/// Parses a `Range` header, or returns `None` if it is not a valid single byte range.
fn read(range: &[u8], length: usize) -> Option<RangeWanted> {
    let range = str::from_utf8(range).ok()?;
    let (first, last) = range.strip_prefix("bytes=")?.trim().split_once('-')?;
    // Accept only digits, because `parse` would also accept a leading plus sign.
    let number = |digits: &str| {
        let digits_only = digits.bytes().all(|byte| byte.is_ascii_digit());
        digits_only.then(|| digits.parse::<usize>().unwrap_or(usize::MAX))
    };
    let bytes = match (first, last) {
        ("", "") => return None,
        ("", suffix) => length.saturating_sub(number(suffix)?)..length,
        (first, "") => number(first)?..length,
        (first, last) => {
            let first = number(first)?;
            let last = number(last)?;
            if last < first {
                return None;
            }
            first..last.saturating_add(1).min(length)
        }
    };
    Some(if bytes.start < bytes.end {
        RangeWanted::Bytes(bytes)
    } else {
        RangeWanted::Beyond
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn headers(fields: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, value.parse().expect("a value"));
        }
        headers
    }

    #[test]
    fn a_client_has_it_already_by_tag_or_else_by_date() {
        const EARLY: &str = "Mon, 23 Nov 2026 09:00:00 GMT";
        const LATE: &str = "Mon, 23 Nov 2026 10:00:00 GMT";
        for (request, response, expected) in [
            (
                &[("if-none-match", "\"a\"")][..],
                &[("etag", "\"a\"")][..],
                true,
            ),
            (&[("if-none-match", "W/\"a\"")], &[("etag", "\"a\"")], true),
            (
                &[("if-none-match", "\"b\", \"a\"")],
                &[("etag", "W/\"a\"")],
                true,
            ),
            (&[("if-none-match", "\"b\"")], &[("etag", "\"a\"")], false),
            (&[("if-none-match", "*")], &[], true),
            (
                &[("if-none-match", "\"a,b\"")],
                &[("etag", "\"a,b\"")],
                true,
            ),
            (
                &[("if-none-match", "\"b\""), ("if-modified-since", LATE)],
                &[("etag", "\"a\""), ("last-modified", EARLY)],
                false,
            ),
            (
                &[("if-modified-since", LATE)],
                &[("last-modified", EARLY)],
                true,
            ),
            (
                &[("if-modified-since", EARLY)],
                &[("last-modified", LATE)],
                false,
            ),
            (&[("if-modified-since", LATE)], &[("date", LATE)], true),
            (
                &[("if-modified-since", "soon")],
                &[("last-modified", EARLY)],
                false,
            ),
            (&[], &[("etag", "\"a\"")], false),
        ] {
            let found = is_known(&headers(request), &headers(response));
            assert_eq!(found, expected, "{request:?} {response:?}");
        }
    }

    #[test]
    fn a_part_is_one_range_of_what_the_client_has() {
        for (range, expected) in [
            ("bytes=0-1", RangeWanted::Bytes(0..2)),
            ("bytes=4-", RangeWanted::Bytes(4..10)),
            ("bytes=-3", RangeWanted::Bytes(7..10)),
            ("bytes=-30", RangeWanted::Bytes(0..10)),
            ("bytes=5-99999999999999999999999", RangeWanted::Bytes(5..10)),
            ("bytes=10-", RangeWanted::Beyond),
            ("bytes=-0", RangeWanted::Beyond),
            ("bytes=0-1,3-4", RangeWanted::Whole),
            ("bytes=5-4", RangeWanted::Whole),
            ("bytes=-", RangeWanted::Whole),
            ("bytes=+1-2", RangeWanted::Whole),
            ("lines=1-2", RangeWanted::Whole),
        ] {
            let request = headers(&[("range", range)]);
            assert_eq!(part(&request, &HeaderMap::new(), 10), expected, "{range}");
        }
        for (has, expected) in [
            ("\"a\"", RangeWanted::Bytes(0..2)),
            ("\"b\"", RangeWanted::Whole),
            ("W/\"a\"", RangeWanted::Whole),
        ] {
            let request = headers(&[("range", "bytes=0-1"), ("if-range", has)]);
            let response = headers(&[("etag", "\"a\"")]);
            assert_eq!(part(&request, &response, 10), expected, "{has}");
        }
    }

    proptest! {
        #[test]
        fn no_range_reaches_beyond_its_body(range in "bytes=[0-9-]{0,24}", length in 0_usize..100) {
            if let Some(RangeWanted::Bytes(bytes)) = read(range.as_bytes(), length) {
                prop_assert!(bytes.start < bytes.end && bytes.end <= length);
            }
        }
    }
}
