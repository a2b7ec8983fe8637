//! `Transfer-Encoding`, which ends in `chunked`, once.
//!
//! Other registered codings may precede it; the message is still chunked. hyper and the backend
//! get them in one field and one form.

use crate::request::validate::Invalid;

/// The usual spelling.
pub(crate) const CHUNKED: &str = "chunked";

/// Codings of content; the last is none, and left out.
const KNOWN: [&str; 6] = [
    "gzip",
    "x-gzip",
    "deflate",
    "compress",
    "x-compress",
    "identity",
];

const WRONG: Invalid = Invalid::Ambiguous("transfer-encoding must end in 'chunked', once");

/// The codings of one header.
#[derive(Debug, Default)]
pub(super) struct Codings {
    fields: u32,
    chunked: bool,
    /// Other than one plain field `chunked`.
    odd: bool,
    before: Vec<&'static str>,
}

impl Codings {
    /// Takes one more field.
    pub(super) fn add(&mut self, name: &[u8], value: &[u8]) -> Result<(), Invalid> {
        if name.contains(&b'_') {
            // Servers that treat `_` as `-` would confuse them.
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

    /// The normalised field, if it differs.
    pub(super) fn checked(self) -> Result<Option<String>, Invalid> {
        let mut all = self.before;
        all.push(CHUNKED);
        match self.chunked {
            true => Ok(self.odd.then(|| all.join(", "))),
            false => Err(WRONG),
        }
    }
}

/// Whether servers may treat both names as equal: case is ignored, and CGI treats `_` as `-`.
pub(super) fn is_like(name: &[u8], other: &[u8]) -> bool {
    let same = |(a, b): (&u8, &u8)| a.eq_ignore_ascii_case(b) || (*a == b'_' && *b == b'-');
    name.len() == other.len() && name.iter().zip(other).all(same)
}
