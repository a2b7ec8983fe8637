//! Groups requests that take about as long and fail together: by method and path, identifiers
//! left out. Only hashes are kept, without allocation.

use breaker_core::shed::ShedKey;

/// Segments of a path that are used: deeper ones rarely name another endpoint.
const MAX_SEGMENTS: usize = 8;

/// A segment with this many digits is an identifier: `v1` and `oauth2` have fewer; numbers,
/// dates, UUIDs and hashes have more.
const DIGITS_OF_IDENTIFIER: usize = 3;

/// A longer segment is not shown.
const LONGEST_WORD: usize = 60;

/// Bodies up to this size do not change the kind. Above it, each factor of four is another
/// kind, as uploads take time in proportion to their size.
const SMALL_BODY: u64 = 64 * 1024;

/// Odd, and its bits look random: 2^64 / the golden ratio.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// A kind of requests, hashed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct RequestClass {
    /// Method and path without identifiers: the same at every agent.
    pub url: u64,
    /// The same without its last segment: stands in for URLs that are rarely asked for.
    pub folder: u64,
    /// How large its body is, in steps.
    pub size: u8,
}

impl RequestClass {
    /// The kind of a request by method, path without query, and size of its body; `None`: not
    /// known yet.
    pub fn of(method: &str, path: &str, body: Option<u64>) -> Self {
        let mut url = ShedKey::of(method.as_bytes()).bits();
        let mut folder = url;
        let (mut segment, mut ended) = (Segment::default(), 0);
        for byte in path.bytes().skip(1) {
            if byte != b'/' {
                segment.push(byte);
                continue;
            }
            folder = url;
            url = joined(url, segment.hash());
            (segment, ended) = (Segment::default(), ended + 1);
            if ended == MAX_SEGMENTS {
                break;
            }
        }
        if ended < MAX_SEGMENTS {
            folder = url;
            url = joined(url, segment.hash());
        }
        Self {
            url,
            // No URL of its own.
            folder: joined(folder, 0),
            size: size(body),
        }
    }

    /// Key of the learned latency.
    pub(crate) fn timed(&self) -> u64 {
        joined(self.url, u64::from(self.size))
    }

    /// Key of the latency learned for the whole folder of URLs.
    pub(crate) fn timed_with_neighbours(&self) -> u64 {
        joined(self.folder, u64::from(self.size))
    }
}

/// A kind's name for people, from one of its paths: `/orders/*/items`.
pub(crate) fn without_identifiers(path: &str) -> String {
    let shown = path.split('/').take(MAX_SEGMENTS + 1).map(|text| {
        let mut segment = Segment::default();
        text.bytes().for_each(|byte| segment.push(byte));
        if segment.hash() == SPREAD || text.len() > LONGEST_WORD {
            "*"
        } else {
            text
        }
    });
    Vec::from_iter(shown).join("/")
}

fn joined(hash: u64, next: u64) -> u64 {
    (hash.rotate_left(5) ^ next).wrapping_mul(SPREAD)
}

/// One segment of a path, read once: every request has some.
#[derive(Default)]
struct Segment {
    hash: u64,
    length: usize,
    digits: usize,
}

impl Segment {
    fn push(&mut self, byte: u8) {
        self.hash = joined(self.hash, u64::from(byte));
        self.length += 1;
        self.digits += usize::from(byte.is_ascii_digit());
    }

    fn hash(&self) -> u64 {
        let Self { length, digits, .. } = *self;
        match digits >= DIGITS_OF_IDENTIFIER || (digits > 0 && digits == length) {
            true => SPREAD,
            // An empty one has a hash, too.
            false => self.hash.wrapping_add(1),
        }
    }
}

fn size(body: Option<u64>) -> u8 {
    let Some(bytes) = body else {
        return u8::MAX;
    };
    let more = bytes.div_ceil(SMALL_BODY).saturating_sub(1);
    more.checked_ilog2().map_or(0, |twos| twos as u8 / 2 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(path: &str) -> RequestClass {
        RequestClass::of("GET", path, Some(0))
    }

    #[test]
    fn urls_that_differ_in_an_identifier_are_of_one_kind() {
        for (one, other) in [
            ("/orders/17", "/orders/4711"),
            ("/v1/orders/2026-12-18/lines", "/v1/orders/2025-01-02/lines"),
            (
                "/u/550e8400-e29b-41d4-a716-446655440000",
                "/u/6ba7b810-9dad-11d1-80b4-00c04fd430c8",
            ),
            ("/a/b/c/d/e/f/g/h/i", "/a/b/c/d/e/f/g/h/j"),
        ] {
            assert_eq!(kind(one), kind(other), "{one} {other}");
        }
    }

    #[test]
    fn other_urls_methods_and_sizes_are_not() {
        let paths = [
            "/",
            "/orders",
            "/orders/",
            "/orders/17",
            "/orders/17/lines",
            "/v1/orders",
            "/v2/orders",
            "/shop.v1.Orders/List",
            "/shop.v1.Users/List",
        ];
        let mut kinds: Vec<_> = paths.into_iter().map(kind).collect();
        kinds.push(RequestClass::of("POST", "/orders", Some(0)));
        for size in [Some(1 << 20), Some(1 << 24), None] {
            kinds.push(RequestClass::of("POST", "/orders", size));
        }
        let different = |of: fn(&RequestClass) -> u64| {
            let all: std::collections::HashSet<_> = kinds.iter().map(of).collect();
            all.len()
        };
        assert_eq!(different(RequestClass::timed), kinds.len());
        assert_eq!(
            different(|kind| kind.url),
            kinds.len() - 3,
            "whatever their size"
        );
    }

    #[test]
    fn neighbours_have_one_folder_that_is_no_url() {
        let (paris, rome) = (kind("/wiki/Paris"), kind("/wiki/Rome"));
        assert_ne!(paris.url, rome.url);
        assert_eq!(paris.folder, rome.folder);
        assert_ne!(paris.folder, kind("/wiki").url);
        assert_ne!(paris.folder, kind("/wiki/").url);
    }

    #[test]
    fn sizes_go_up_in_steps_of_four() {
        for (bytes, expected) in [
            (0, 0),
            (65_536, 0),
            (65_537, 1),
            (4 * 65_536, 1),
            (4 * 65_536 + 1, 2),
            (16 * 65_536, 2),
        ] {
            assert_eq!(size(Some(bytes)), expected, "{bytes}");
        }
        assert!(size(Some(u64::MAX)) < u8::MAX);
    }
}
