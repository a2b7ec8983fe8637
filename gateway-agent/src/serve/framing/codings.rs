//! Validates and normalises the `Transfer-Encoding` header, which must end in `chunked` and list it
//! only once.
//!
//! Other registered codings may precede `chunked`. hyper and the backend receive all codings in a
//! single header with one spelling, so that they cannot disagree about the framing.

use crate::request::validate::Invalid;

/// The canonical spelling of the chunked transfer coding.
pub(crate) const CHUNKED: &str = "chunked";

/// The transfer codings that a request may list before `chunked` in `Transfer-Encoding`. `identity`
/// means no coding, so it is dropped from the forwarded header.
const KNOWN: [&str; 6] = [
    "gzip",
    "x-gzip",
    "deflate",
    "compress",
    "x-compress",
    "identity",
];

const WRONG: Invalid = Invalid::Ambiguous("transfer-encoding must end in 'chunked', once");

/// The transfer codings collected from one request's headers.
#[derive(Debug, Default)]
pub(super) struct Codings {
    fields: u32,
    chunked: bool,
    /// Whether the request has anything other than a single `Transfer-Encoding: chunked` header,
    /// and so needs normalising.
    odd: bool,
    before: Vec<&'static str>,
}

impl Codings {
    /// Adds the codings of one `Transfer-Encoding` header.
    pub(super) fn add(&mut self, name: &[u8], value: &[u8]) -> Result<(), Invalid> {
        if name.contains(&b'_') {
            // Reject a header named `Transfer_Encoding`, because servers that treat `_` as `-`
            // would read it as `Transfer-Encoding`.
            let why = "transfer_encoding is too like transfer-encoding";
            return Err(Invalid::Ambiguous(why));
        }
        self.fields += 1;
        let plain = value.eq_ignore_ascii_case(CHUNKED.as_bytes());
        self.odd |= !plain || self.fields > 1;
        value
            .split(|byte| *byte == b',')
            .try_for_each(|item| self.coding(item))
    }

    fn coding(&mut self, item: &[u8]) -> Result<(), Invalid> {
        let mut parts = item.split(|byte| *byte == b';');
        let name = parts.next().unwrap_or_default().trim_ascii();
        let is_text = |byte: &u8| matches!(byte, b' ' | b'\t' | b'!'..=b'~');
        if self.chunked || !parts.all(|parameter| parameter.iter().all(is_text)) {
            return Err(WRONG);
        }
        if name.eq_ignore_ascii_case(CHUNKED.as_bytes()) {
            self.chunked = true;
            return Ok(());
        }
        let mut known = KNOWN.iter();
        let known = known.find(|known| name.eq_ignore_ascii_case(known.as_bytes()));
        match known {
            Some(&"identity") => {}
            Some(known) if self.before.len() < KNOWN.len() => self.before.push(known),
            _ => return Err(WRONG),
        }
        Ok(())
    }

    /// Checks that the codings end in `chunked`. Returns the normalised header value, or `None` if
    /// the original needs no change.
    pub(super) fn checked(self) -> Result<Option<String>, Invalid> {
        let mut all = self.before;
        all.push(CHUNKED);
        if self.chunked {
            Ok(self.odd.then(|| all.join(", ")))
        } else {
            Err(WRONG)
        }
    }
}

/// Returns whether some servers would treat the two header names as equal. Case is ignored, and CGI
/// treats `_` as `-`.
pub(super) fn is_like(name: &[u8], other: &[u8]) -> bool {
    let same = |(a, b): (&u8, &u8)| a.eq_ignore_ascii_case(b) || (*a == b'_' && *b == b'-');
    name.len() == other.len() && name.iter().zip(other).all(same)
}
