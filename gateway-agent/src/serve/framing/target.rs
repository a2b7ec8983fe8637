//! Rewrites a request target into a form that hyper accepts.
//!
//! Some characters are invalid in a URL but common in practice, such as those of JSON in a query.
//! They are percent-encoded instead of rejected, which does not change their meaning for backends.

use std::fmt::Write;

use fleet_config::HostLimits;
use http::Uri;

use crate::{
    limits::{Excess, LimitedPart},
    request::validate::Invalid,
};

/// A lookup table of the bytes that are allowed anywhere in a path or query.
static PLAIN: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = b'!';
    while byte <= b'~' {
        table[byte as usize] = !matches!(byte, b'"' | b'#' | b'<' | b'>' | b'`');
        byte += 1;
    }
    table
};

/// Validates a request target. Returns the percent-encoded target, or `None` if the original needs
/// no change.
pub(super) fn checked(target: &[u8], limits: &HostLimits) -> Result<Option<String>, Invalid> {
    let plain = target.first() == Some(&b'/') && target.iter().all(|b| PLAIN[usize::from(*b)]);
    // A target of ordinary characters needs no further checks, provided that it is within hyper's
    // limit on URI length, which is just under `u16::MAX` bytes.
    if plain && target.len() < usize::from(u16::MAX) - 1 {
        return Ok(None);
    }
    let wrong = |byte: &u8| *byte <= b' ' || *byte == 0x7f;
    if target.iter().any(wrong) {
        let why = "the request target has a space or a control character";
        return Err(Invalid::Ambiguous(why));
    }
    let escaped = escaped(target);
    let excess = Excess::of(LimitedPart::Target, escaped.len(), limits.max_target_bytes);
    if let Some(excess) = excess {
        return Err(Invalid::TooLarge(excess));
    }
    match escaped.parse::<Uri>() {
        Ok(_) if escaped.as_bytes() == target => Ok(None),
        Ok(_) => Ok(Some(escaped)),
        Err(_) => Err(Invalid::Ambiguous("the request target is malformed")),
    }
}

/// Percent-encodes the characters in `target` that hyper rejects. Quotation marks in the path are
/// kept, and so are non-ASCII characters if the whole target is valid UTF-8.
fn escaped(target: &[u8]) -> String {
    let text = std::str::from_utf8(target).is_ok();
    let mut out = String::with_capacity(target.len() + 32);
    let mut query = false;
    // Process the target in pieces, each of which holds valid UTF-8 characters followed by any
    // invalid bytes. Invalid bytes are always percent-encoded.
    for piece in target.utf8_chunks() {
        for character in piece.valid().chars() {
            query |= character == '?';
            let odd = matches!(character, '<' | '>' | '`') || (character == '"' && query);
            if odd || !(text || character.is_ascii()) {
                escape(character.encode_utf8(&mut [0; 4]).as_bytes(), &mut out);
            } else {
                out.push(character);
            }
        }
        escape(piece.invalid(), &mut out);
    }
    out
}

fn escape(bytes: &[u8], out: &mut String) {
    for byte in bytes {
        // Writing to a string cannot fail.
        let _ = write!(out, "%{byte:02X}");
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn what_a_uri_has_no_room_for_is_escaped() {
        for (given, expected) in [
            (&b"/a/b?c={}&d=%22"[..], None),
            (b"*", None),
            (b"http://a.example/x?y", None),
            (b"/a\"b", None),
            // hyper removes the fragment.
            (b"/a#b", None),
            ("/gr\u{fc}n?\u{fc}".as_bytes(), None),
            (b"/a\"b?q={\"a\":1}", Some("/a\"b?q={%22a%22:1}")),
            (b"/<a>`?<b>`", Some("/%3Ca%3E%60?%3Cb%3E%60")),
            (b"/gr\xfcn?\xff", Some("/gr%FCn?%FF")),
            (b"http://a.example/?\"", Some("http://a.example/?%22")),
        ] {
            let found = checked(given, &HostLimits::default());
            let text = String::from_utf8_lossy(given);
            assert_eq!(found.as_ref().map(Option::as_deref), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_targets_are_refused() {
        for given in [
            &b"/a b"[..],
            b" /",
            b"/\x01",
            b"/\x7f",
            b"http://",
            b"/a\tb",
        ] {
            let found = checked(given, &HostLimits::default());
            let text = String::from_utf8_lossy(given);
            assert_matches!(found, Err(Invalid::Ambiguous(_)), "{text}");
        }
        let limits = HostLimits::default();
        let long = "/?".to_owned() + &"\"".repeat(limits.max_target_bytes as usize - 2);
        let found = checked(long.as_bytes(), &limits);
        assert_matches!(found, Err(Invalid::TooLarge(_)));
    }
}
