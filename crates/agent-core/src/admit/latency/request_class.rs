//! Groups requests into kinds that have similar latency and tend to fail together. A kind is
//! defined by the method and the path, with identifiers removed. Only hashes are kept, so
//! classifying a request does not allocate.

use fleet_rules::{
    kinds::group_of,
    latency::{Keys, SlowKind, Source},
    shed::ShedKey,
    traffic::Method,
};
use http::{HeaderMap, Uri};

use super::wait_hint::WaitHint;

/// The maximum number of path segments that are hashed to classify a request. Deeper segments are
/// ignored because they rarely select a different API endpoint.
const MAX_SEGMENTS: usize = 8;

/// The minimum number of digits that makes a path segment count as an identifier. `v1` and `oauth2`
/// have fewer; numbers, dates, UUIDs and hashes have more.
const DIGITS_OF_IDENTIFIER: usize = 3;

/// The body size, in bytes, up to which requests are classified without regard to their size.
/// Larger requests are grouped into size classes, each four times as large as the previous one,
/// because upload time is proportional to size.
const SMALL_BODY: u64 = 64 * 1024;

/// The hash multiplier: 2^64 divided by the golden ratio, which is odd and has well-mixed bits.
pub(crate) const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// The multiplier that undoes [`SPREAD`].
const UNSPREAD: u64 = 0xf1de_83e1_9937_733d;

/// The bits of [`RequestClass::folder`] that always come from the parent path.
const PARENT: u64 = 0xffff_ffff;

/// The bits of [`RequestClass::size`] that hold the size class. They are all set if the size is
/// unknown.
const SIZE: u8 = 0x1f;

/// Identifies a kind of request by its method, path and body size. Requests of one kind have
/// similar latency and tend to fail together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct RequestClass {
    /// The hash of the request's method and path, ignoring identifiers such as numbers and UUIDs.
    /// Every agent computes the same hash for a given URL.
    pub url: u64,
    /// The hash of the method and the parent path, which is the path without its last segment. A
    /// URL that is requested too rarely to have its own baseline latency uses the baseline of its
    /// parent path.
    pub folder: u64,
    /// The size class of the request body: 0 for small bodies, and one more for each fourfold
    /// increase in size. Size matters because larger bodies take longer to upload.
    pub size: u8,
}

impl RequestClass {
    /// Classifies a request by its method, its path (without the query) and its body size. `body`
    /// is `None` if the size is not known yet.
    pub fn of(method: &str, path: &str, body: Option<u64>) -> Self {
        let mut url = ShedKey::of(method.as_bytes()).bits();
        let mut folder = url;
        let mut segment = Segment::default();
        let mut ended = 0;
        for byte in path.bytes().skip(1) {
            if byte != b'/' {
                segment.push(byte);
                continue;
            }
            folder = url;
            url = joined(url, segment.hash());
            segment = Segment::default();
            ended += 1;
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
            // Hash in an extra zero, so that a folder's hash never equals that of a real URL.
            folder: joined(folder, 0),
            size: size(body),
        }
    }

    /// Adds the key of the request's route, which is 0 without routes. The request's group takes
    /// the high half of `folder`, which keeps the class small.
    #[must_use]
    pub fn on_route(self, route: u64, method: Method) -> Self {
        let folder = self.folder & PARENT | u64::from(group_of(route, method)) << 32;
        Self { folder, ..self }
    }

    /// Adds what the request says about waiting, or what its route has `declared` in `long_poll`.
    /// The hint takes the high bits of `size`.
    #[must_use]
    pub fn with_wait_hint(
        self,
        declared: Option<bool>,
        grpc: bool,
        (method, uri, headers): (&http::Method, &Uri, &HeaderMap),
    ) -> Self {
        let hint = match declared {
            Some(true) => WaitHint::Declared,
            Some(false) => WaitHint::None,
            None => WaitHint::of(grpc, method, uri, headers),
        };
        let size = (self.size & SIZE) | ((hint as u8) << SIZE.count_ones());
        Self { size, ..self }
    }

    pub(super) fn wait_hint(&self) -> WaitHint {
        match self.size >> SIZE.count_ones() {
            1 => WaitHint::Read,
            2 => WaitHint::Patient,
            3 => WaitHint::Asks,
            4 => WaitHint::Declared,
            _ => WaitHint::None,
        }
    }

    /// Returns the size class without the hint about waiting.
    pub(crate) fn size_class(&self) -> u8 {
        match self.size & SIZE {
            SIZE => u8::MAX,
            known => known,
        }
    }

    /// Returns the group of all requests with this method and route, once the route has been added.
    pub(crate) fn group(&self) -> u32 {
        (self.folder >> 32) as u32
    }

    /// Returns the two kinds that can move to another region: the request's URL and its group.
    pub(crate) fn kinds(&self) -> [u64; 2] {
        [self.url, self.group().into()]
    }

    /// Returns the key under which the baseline latency for this URL and body size is stored.
    pub(crate) fn timed(&self) -> u64 {
        joined(self.url, u64::from(self.size_class()))
    }

    /// Returns the keys of the baselines that a request of this kind on `route` may use.
    pub(crate) fn keys(&self, route: u64, method: Method) -> Keys {
        let size = u64::from(self.size_class());
        let route = joined(joined(route, method as u64 + 1), size);
        let last_segment = joined(route, self.last_segment());
        Keys::new(self.timed(), joined(self.folder, size), last_segment, route)
    }

    pub(crate) fn slow_kind(&self, source: Source) -> SlowKind {
        let last_segment = joined(0, self.last_segment());
        SlowKind::new(source, self.url, joined(0, self.folder), last_segment)
    }

    /// Returns the hash of the path's last segment, in which `url` and `folder` differ.
    fn last_segment(&self) -> u64 {
        (self.url.wrapping_mul(UNSPREAD) ^ self.folder.wrapping_mul(UNSPREAD)) & PARENT
    }
}

/// Returns the hash of `path` if it names a single resource by an identifier, such as `/orders/1234`.
pub(crate) fn resource(path: &str) -> Option<u64> {
    path.split('/')
        .any(is_identifier)
        .then(|| ShedKey::of(path.as_bytes()).bits())
}

fn is_identifier(text: &str) -> bool {
    let mut segment = Segment::default();
    text.bytes().for_each(|byte| segment.push(byte));
    segment.hash() == SPREAD
}

fn joined(hash: u64, next: u64) -> u64 {
    (hash.rotate_left(5) ^ next).wrapping_mul(SPREAD)
}

/// The running hash and character counts of one URL path segment. They let a single pass both hash
/// the segment and detect whether it is an identifier, which matters because this runs for every
/// request.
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
        if digits >= DIGITS_OF_IDENTIFIER || (digits > 0 && digits == length) {
            SPREAD
        } else {
            // Add one to the hash, so that an empty path segment also has a non-zero hash.
            self.hash.wrapping_add(1)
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
        let paris = kind("/wiki/Paris");
        let rome = kind("/wiki/Rome");
        assert_ne!(paris.url, rome.url);
        assert_eq!(paris.folder, rome.folder);
        assert_ne!(paris.folder, kind("/wiki").url);
        assert_ne!(paris.folder, kind("/wiki/").url);
        assert_eq!(paris.last_segment(), kind("/maps/fr/Paris").last_segment());
        assert_eq!(
            paris.last_segment(),
            paris.on_route(7, Method::Get).last_segment()
        );
        assert_ne!(paris.last_segment(), rome.last_segment());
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
        assert!(size(Some(u64::MAX)) < SIZE);
    }
}
