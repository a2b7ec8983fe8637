//! Entry points for the fuzz targets in `fuzz/`: each feeds untrusted input to a parser and
//! asserts its invariants.

use fleet_config::HostLimits;
use http::{HeaderName, HeaderValue, Request};
use response_cache::directives::Directives;

use crate::{
    request::{field_lists, validate},
    serve::{
        framing::{Framing, Next},
        proxy_protocol,
    },
};

/// Fuzzes request validation and hop-by-hop header removal. The first line of the input holds the
/// method and target, and each further line holds one header.
pub fn request(header: &[u8]) {
    let mut lines = header.split(|byte| *byte == b'\n');
    let first = lines.next().unwrap_or_default();
    let mut words = first.splitn(2, |byte| *byte == b' ');
    let method = words.next();
    let target = words.next();
    let mut request = Request::builder()
        .method(method.unwrap_or_default())
        .uri(target.unwrap_or_default());
    for line in lines.take(200) {
        let mut parts = line.splitn(2, |byte| *byte == b':');
        let name = HeaderName::from_bytes(parts.next().unwrap_or_default());
        let value = HeaderValue::from_bytes(parts.next().unwrap_or_default());
        if let (Ok(name), Ok(value)) = (name, value) {
            request = request.header(name, value);
        }
    }
    let Ok(request) = request.body(()) else {
        return;
    };
    let (mut parts, ()) = request.into_parts();
    if let Ok(target) = validate::inspect(&parts, &HostLimits::default()) {
        assert!(target.path == "*" || target.path.starts_with('/'));
        assert!(!target.path.split('/').any(|segment| segment == ".."));
        let again =
            fleet_config::paths::normalise(&target.path).expect("it was well-formed before");
        assert_eq!(
            again, target.path,
            "normalising a path twice must not change it"
        );
        assert!(!target.host.bytes().any(|byte| byte.is_ascii_uppercase()));
    }
    let named: Vec<HeaderName> = parts
        .headers
        .get_all("connection")
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        .filter_map(|token| HeaderName::from_bytes(token.trim_ascii()).ok())
        .filter(|name| name != "close")
        .collect();
    field_lists::strip_hop_by_hop(&mut parts.headers);
    for name in named.iter().map(HeaderName::as_str).chain(["connection"]) {
        assert!(
            !parts.headers.contains_key(name),
            "the hop-by-hop header {name} was not removed"
        );
    }
}

/// Fuzzes HTTP/1 framing. The same bytes must be accepted regardless of how the input is split into
/// reads.
pub fn framing(bytes: &[u8]) {
    let whole = passed(bytes, bytes.len().max(1));
    for size in [1, 7] {
        assert_eq!(
            passed(bytes, size),
            whole,
            "the result differs when the input is read in chunks of {size} bytes"
        );
    }
}

/// Feeds `bytes` to the HTTP/1 framing check in chunks of `size`, as if every request got an
/// immediate response. Returns the bytes that the check accepted, and a flag that says whether it
/// rejected the rest.
fn passed(bytes: &[u8], size: usize) -> (Vec<u8>, bool) {
    let limits = HostLimits::default();
    let mut framing = Framing::new();
    let mut waiting = Vec::new();
    let mut out = Vec::new();
    for piece in bytes.chunks(size) {
        waiting.extend(piece);
        while !waiting.is_empty() {
            match framing.next(&waiting, u64::MAX, &limits) {
                Next::Pass(count) => {
                    assert!(count > 0, "the parser must make progress");
                    out.extend(waiting.drain(..count));
                }
                Next::Replace(count, instead) => {
                    assert!(count > 0, "the parser must make progress");
                    waiting.drain(..count);
                    out.extend(instead);
                }
                Next::Wait => break,
                Next::Refuse(_) | Next::End => return (out, true),
            }
        }
    }
    (out, false)
}

/// Fuzzes the `Cache-Control` parser. Each line of the input is one header value.
pub fn directives(field: &[u8]) {
    let lines = || field.split(|byte| *byte == b'\n');
    let read = Directives::parse(lines());
    let again = Directives::parse(lines());
    assert_eq!(format!("{read:?}"), format!("{again:?}"));
    if Directives::parse(lines().chain([&b"no-store"[..]])).no_store {
        return;
    }
    // Reaching this point is a bug. An unterminated quoted string may hide later directives on its
    // own line, but never the `no-store` that was appended as a separate line.
    panic!("the parser missed a no-store directive on a line of its own");
}

/// Fuzzes the PROXY protocol parser with an input that consists of just the header.
pub fn proxy_protocol(header: &[u8]) {
    let read = proxy_protocol::parse(header);
    let _ = proxy_protocol::client_speaks_tls(header);
    assert!(read.is_err() || header.len() <= proxy_protocol::MAX_BYTES);
    if read.is_ok() {
        assert!(proxy_protocol::parse(&header[..header.len() - 1]).is_err());
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    #[test]
    fn every_entry_point_accepts_its_seed_inputs() {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus");
        for (name, entry_point) in [
            ("request", super::request as fn(&[u8])),
            ("framing", super::framing),
            ("directives", super::directives),
            ("proxy_protocol", super::proxy_protocol),
        ] {
            let seeds = Vec::from_iter(fs::read_dir(corpus.join(name)).unwrap());
            assert!(!seeds.is_empty(), "{name} has no seed inputs");
            for seed in seeds {
                let path = seed.unwrap().path();
                println!("{}", path.display());
                entry_point(&fs::read(path).unwrap());
            }
        }
    }
}
