//! Predicts what the tracing library of a service could make of a member that a client has sent.

use std::borrow::Cow;

use super::KEY;

/// Returns whether a chain of lenient libraries could find Rampmeter's key in `member`. Some libraries
/// decode keys, ignore their case, or write a decoded comma back unescaped.
pub(super) fn is_ours(member: &[u8]) -> bool {
    let decoded = decode(member);
    let mut pieces = decoded.split(|byte| *byte == b',');
    pieces.any(|piece| {
        let (key, value) = split_pair(piece);
        let is_visible = |byte: &&u8| byte.is_ascii_graphic() && !b"+\"".contains(byte);
        let visible = key.iter().filter(is_visible);
        // A `%` that is left may begin an escape that only some libraries know, such as `%u0072`.
        (value.is_some() && key.contains(&b'%'))
            || visible.map(u8::to_ascii_lowercase).eq(KEY.bytes())
    })
}

/// Returns whether `member` follows the W3C grammar, and has a key and a value that are not blank. Some
/// libraries discard the whole header if one member does not.
pub(super) fn is_well_formed(member: &[u8]) -> bool {
    let mut pairs = member.split(|byte| *byte == b';').map(split_pair);
    let is_valid =
        |(key, value): (&[u8], Option<&[u8]>)| is_token(key) && value.is_none_or(is_value);
    let is_filled = |(key, value): (&[u8], Option<&[u8]>)| {
        !is_blank(key) && value.is_some_and(|value| !is_blank(value))
    };
    pairs.clone().all(is_valid) && pairs.next().is_some_and(is_filled)
}

/// Returns an upper bound for the size of `member` and its comma after a library has encoded it again.
pub(super) fn encoded_size(member: &[u8]) -> usize {
    let is_safe = |byte: &&u8| byte.is_ascii_alphanumeric() || b"-._".contains(byte);
    let safe = member.iter().filter(is_safe).count();
    safe + "%00".len() * (member.len() - safe) + ",".len()
}

fn split_pair(pair: &[u8]) -> (&[u8], Option<&[u8]>) {
    let mut parts = pair.splitn(2, |byte| *byte == b'=').map(<[u8]>::trim_ascii);
    (parts.next().unwrap_or_default(), parts.next())
}

fn is_token(text: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
    !text.is_empty() && text.iter().all(is_allowed)
}

fn is_value(text: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_graphic() && !b"\"\\".contains(byte);
    let mut escapes = text.split(|byte| *byte == b'%').skip(1);
    text.iter().all(is_allowed)
        && escapes.all(|rest| matches!(rest, [high, low, ..] if byte_of(*high, *low).is_some()))
}

/// Returns whether nothing is left of `text` once libraries have decoded and trimmed it.
fn is_blank(text: &[u8]) -> bool {
    let is_trimmed = |one: char| one.is_whitespace() || one.is_control() || one == '+';
    String::from_utf8_lossy(&decode(text))
        .chars()
        .all(is_trimmed)
}

/// Undoes any number of layers of percent-encoding in one pass, because each library of a chain may
/// undo one.
pub(crate) fn decode(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'%') {
        return Cow::Borrowed(text);
    }
    let mut decoded = Vec::with_capacity(text.len());
    for byte in text {
        decoded.push(*byte);
        while let [.., b'%', high, low] = decoded[..]
            && let Some(byte) = byte_of(high, low)
        {
            decoded.truncate(decoded.len() - "%00".len());
            decoded.push(byte);
        }
    }
    Cow::Owned(decoded)
}

fn byte_of(high: u8, low: u8) -> Option<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    u8::try_from(digit(high)? * 16 + digit(low)?).ok()
}
