//! The URL or client that evidence blames for failures.

/// The property that failing requests have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OutlierKind {
    /// The requests have the same method and path, ignoring identifiers in the path.
    Url,
    /// The requests come from the same client.
    Caller,
}

/// The single URL or client that causes a backend's failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outlier {
    /// Whether a URL or a client causes the failures.
    pub kind: OutlierKind,
    /// Whether the cause is a group of URLs that are unlike those which the service has served.
    pub is_unfamiliar: bool,
    /// The number of its requests, from its first failure on.
    pub requests: u64,
    /// The number of the blamed URL's or client's requests that failed or were slow.
    pub bad: u64,
}
