//! Describes an HTTP/1 request that was rejected before hyper parsed it. The method, host and path
//! are extracted from the raw bytes so that the request can still appear in the access log.

use crate::{
    request::validate::Invalid,
    telemetry::record::{MAX_HOST, MAX_METHOD, MAX_PATH, cut_bytes},
};

/// The reason why a request was rejected, and the parts of the request that could be read.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) unfit: Invalid,
    pub(crate) method: Box<str>,
    /// The request path, without the query.
    pub(crate) path: Box<str>,
    pub(crate) host: Box<str>,
}

impl Refused {
    /// Extracts the method, host and path from a raw request head, which may be incomplete.
    pub(crate) fn new(unfit: Invalid, header: &[u8]) -> Self {
        let lines = header.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        let mut lines = lines.skip_while(|line| line.is_empty());
        let mut words = lines.next().unwrap_or_default().split(|byte| *byte == b' ');
        let method = words.next().unwrap_or_default();
        let target = words.next().unwrap_or_default();
        let path = target.split(|byte| matches!(byte, b'?' | b'#')).next();
        let host = lines.find_map(|line| {
            let (name, value) = line.split_at_checked(5)?;
            name.eq_ignore_ascii_case(b"host:").then_some(value)
        });
        Self {
            unfit,
            method: cut_bytes(method, MAX_METHOD),
            path: cut_bytes(path.unwrap_or_default(), MAX_PATH),
            host: cut_bytes(host.unwrap_or_default().trim_ascii(), MAX_HOST),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_request_is_logged_without_its_query() {
        for (header, expected) in [
            (
                "\r\nGET /a?secret HTTP/1.1\r\nx: 1\n\r\nHost: a.example\r\n",
                ["GET", "/a", "a.example"],
            ),
            ("\u{16}\u{3}\u{1}", ["\u{16}\u{3}\u{1}", "", ""]),
            ("", ["", "", ""]),
        ] {
            let found = Refused::new(Invalid::Ambiguous("why"), header.as_bytes());
            let found = [&*found.method, &*found.path, &*found.host];
            assert_eq!(found, expected, "{header:?}");
        }
    }
}
