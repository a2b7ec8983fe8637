//! Normalises request paths, so that routing and backends see the same path.
//!
//! Following RFC 3986 §6.2.2, normalisation decodes escaped unreserved characters, converts other
//! escapes to upper case, and resolves dot segments. Encoded slashes stay encoded. Repeated slashes
//! may be data (`/fetch/https://a/b`), so they are forwarded, but routing treats them as one, as
//! many backends do.
//!
//! A route may forward the client's original path instead, which signed URLs need. The route is
//! still selected by the normalised path, and the original path must not match a different route.

use std::borrow::Cow;

/// The error for a path with an invalid percent-escape or an encoded NUL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadEscape;

/// Returns the normalised form of `path`, which must start with a slash or be `*`.
///
/// # Errors
///
/// Fails if a `%` is not followed by two hex digits, or is followed by `00`.
#[inline]
pub fn normalise(path: &str) -> Result<Cow<'_, str>, BadEscape> {
    if is_normal(path) {
        return Ok(Cow::Borrowed(path));
    }
    let path = decode_unreserved(path)?;
    Ok(Cow::Owned(if has_dot_segment(&path) {
        resolve_dots(&path)
    } else {
        path
    }))
}

/// Returns the path that routing would use if dot segments were not resolved.
///
/// # Errors
///
/// Fails in the same cases as [`normalise`].
pub fn unresolved(path: &str) -> Result<String, BadEscape> {
    Ok(merged(&decode_unreserved(path)?).into_owned())
}

/// Collapses repeated slashes in a normalised path, giving the form that routes are matched
/// against.
#[inline]
pub fn merged(path: &str) -> Cow<'_, str> {
    if path.as_bytes().windows(2).any(|pair| pair == b"//") {
        Cow::Owned(merge_slashes(path))
    } else {
        Cow::Borrowed(path)
    }
}

/// Returns whether the path has a `.` or `..` segment.
pub fn has_dot_segment(path: &str) -> bool {
    path.split('/').any(|segment| matches!(segment, "." | ".."))
}

/// Returns whether the predicate `holds` is true for any of the ways in which a server might
/// interpret `path`. Each interpretation is first reduced to a [canonical form](fold).
///
/// Servers differ in whether they:
///
/// * decode `%2F` and `%5C`, or decode twice
/// * treat `\` as `/`
/// * strip `;parameters` before or after decoding
/// * end the path at a decoded `?`, `#` or NUL
/// * resolve dot segments
/// * ignore case, a trailing slash, trailing dots, or whitespace around a segment
pub(crate) fn any_reading(path: &str, holds: impl Fn(&str) -> bool) -> bool {
    if is_plain(path) {
        return holds(&merged(path));
    }
    let cut = without_parameters(path);
    let once = decode(path);
    let cut_first = decode(&cut);
    let twice = decode(&once);
    let cut_last = [&once, &twice].map(|path| without_parameters(path));
    let ended = [&once, &twice].map(|path| Some(path.split_once(['?', '#', '\0'])?.0.to_owned()));
    let decoded = [cut, once, twice, cut_first]
        .into_iter()
        .chain(cut_last)
        .chain(ended.into_iter().flatten());
    let mut readings = Vec::from_iter(
        decoded.flat_map(|path| [resolve_dots(&path), resolve_dots(&merged(&path)), path]),
    );
    readings.sort_unstable();
    readings.dedup();
    readings.iter().any(|path| holds(&fold(path)))
}

/// Returns whether `path` starts with `prefix` at a segment boundary. For example, `/pay/1` has the
/// prefix `/pay`, but `/payments` does not.
#[inline]
pub fn has_prefix(path: &str, prefix: &str) -> bool {
    prefix == "/"
        || path
            .strip_prefix(prefix)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Replaces `prefix` at the start of `path` with `to`.
pub fn replace_prefix(path: &str, prefix: &str, to: &str) -> String {
    let rest = path
        .strip_prefix(prefix.trim_end_matches('/'))
        .unwrap_or(path);
    // Avoid producing `//host`, which would point to another host if a backend used the path in a
    // redirect.
    match to {
        "/" => format!("/{}", rest.trim_start_matches('/')),
        to => format!("{to}{rest}"),
    }
}

/// Returns whether all servers interpret the path in the same way, except for repeated slashes.
pub(crate) fn is_plain(path: &str) -> bool {
    let is_plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'/' | b'-' | b'_');
    path.bytes().all(is_plain) && !path.ends_with('/')
}

/// Reduces a path to a canonical (folded) form without the differences that some servers ignore:
/// escapes, case, repeated and trailing slashes, whitespace around a segment, and dots at the end
/// of a segment.
pub(crate) fn fold(path: &str) -> String {
    let mut out = String::new();
    for segment in decode(path)
        .split('/')
        .filter(|segment| !segment.is_empty())
    {
        let name = segment
            .trim_start_matches(is_blank)
            .trim_end_matches(|char| char == '.' || is_blank(char));
        out.push('/');
        out.extend(
            if name.is_empty() { segment } else { name }
                .chars()
                .map(fold_case),
        );
    }
    if out.is_empty() { "/".to_owned() } else { out }
}

/// Returns whether some servers strip this character from the ends of a path segment. U+FFFD is
/// included because it replaces bytes that are not valid UTF-8, such as `%A0`, the no-break space
/// of Latin-1.
fn is_blank(char: char) -> bool {
    char.is_whitespace() || char.is_control() || matches!(char, '\u{FEFF}' | '\u{FFFD}')
}

/// Maps a character to a canonical case. Characters that Java or .NET treat as equal when ignoring
/// case get the same result, such as `i`, `I` and the dotless `ı`.
pub(crate) fn fold_case(char: char) -> char {
    let mut upper = char.to_uppercase();
    let upper = upper.next().filter(|_| upper.len() == 0).unwrap_or(char);
    upper.to_lowercase().next().unwrap_or(char)
}

/// Returns up to two percent-encoded forms in which a client might send the decoded `path`. One has
/// only the escapes that a URL requires, and the other escapes all reserved characters too. A form
/// that equals `path` is omitted. Escapes are in lower case, to match the output of `fold`.
pub(crate) fn encodings(path: &str) -> impl Iterator<Item = String> {
    let optional: [&[u8]; 2] = [b"!$&'()*+,:;=@", b""];
    let differs = move |literal: &&[u8]| !path.bytes().all(|byte| stays_literal(byte, literal));
    optional
        .into_iter()
        .filter(differs)
        .map(move |literal| encode(path, literal))
}

/// Percent-encodes `path`, leaving only slashes, unreserved URL characters and the bytes in
/// `literal` unescaped.
pub(crate) fn encode(path: &str, literal: &[u8]) -> String {
    let mut out = String::with_capacity(path.len());
    for byte in path.bytes() {
        if stays_literal(byte, literal) {
            out.push(byte.into());
        } else {
            let escape = percent_encoding::percent_encode_byte(byte);
            out.extend(escape.chars().map(|char| char.to_ascii_lowercase()));
        }
    }
    out
}

fn stays_literal(byte: u8, literal: &[u8]) -> bool {
    byte == b'/' || is_unreserved(byte) || literal.contains(&byte)
}

fn without_parameters(path: &str) -> String {
    let names = path
        .split('/')
        .map(|segment| segment.split(';').next().unwrap_or_default());
    Vec::from_iter(names).join("/")
}

/// Decodes every percent-escape, and replaces `\` with `/`.
pub(crate) fn decode(path: &str) -> String {
    percent_encoding::percent_decode_str(path)
        .decode_utf8_lossy()
        .replace('\\', "/")
}

fn merge_slashes(path: &str) -> String {
    let mut out = String::with_capacity(path.len());
    for char in path.chars() {
        if char != '/' || !out.ends_with('/') {
            out.push(char);
        }
    }
    out
}

/// A fast check for whether a path is already normalised. It may return false for a few normalised
/// paths, but never returns true for a path that needs normalising.
#[inline]
fn is_normal(path: &str) -> bool {
    let mut previous = 0;
    path.bytes().all(|byte| {
        let suspect = byte == b'%' || (previous == b'/' && byte == b'.');
        previous = byte;
        !suspect
    })
}

fn decode_unreserved(path: &str) -> Result<String, BadEscape> {
    let mut out = String::with_capacity(path.len());
    let mut rest = path;
    while let Some((plain, escaped)) = rest.split_once('%') {
        out.push_str(plain);
        let digits = escaped.get(..2).ok_or(BadEscape)?;
        if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(BadEscape);
        }
        match u8::from_str_radix(digits, 16).map_err(|_| BadEscape)? {
            0 => return Err(BadEscape),
            byte if is_unreserved(byte) => out.push(byte.into()),
            _ => {
                out.push('%');
                out.push_str(&digits.to_ascii_uppercase());
            }
        }
        rest = &escaped[2..];
    }
    out.push_str(rest);
    Ok(out)
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Removes dot segments as in RFC 3986 §5.2.4. An empty segment is treated like any other.
fn resolve_dots(path: &str) -> String {
    let mut out = String::with_capacity(path.len());
    let mut directory = false;
    for segment in path.split('/').skip(1) {
        directory = matches!(segment, "." | "..");
        match segment {
            "." => {}
            ".." => out.truncate(out.rfind('/').unwrap_or(0)),
            name => {
                out.push('/');
                out.push_str(name);
            }
        }
    }
    if directory || out.is_empty() {
        out.push('/');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn paths_have_one_form() {
        for (given, expected) in [
            ("/", "/"),
            ("*", "*"),
            ("/a/b", "/a/b"),
            ("/a/b/", "/a/b/"),
            ("//a///b", "//a///b"),
            ("//a//./b/", "//a//b/"),
            ("/a//../b", "/a/b"),
            ("/a//..", "/a/"),
            ("/a/b//../..", "/a/"),
            ("/get/http://a/%62", "/get/http://a/b"),
            ("/a/./b/.", "/a/b/"),
            ("/a/../b", "/b"),
            ("/a/..", "/"),
            ("/../../etc/passwd", "/etc/passwd"),
            ("/a/%2e%2E/b", "/b"),
            ("/%61dmin", "/admin"),
            ("/a%2fb", "/a%2Fb"),
            ("/a/..%2fb", "/a/..%2Fb"),
            ("/a/%252e%252e/b", "/a/%252e%252e/b"),
            ("/.well-known/x", "/.well-known/x"),
            ("/a/...", "/a/..."),
        ] {
            assert_eq!(normalise(given).as_deref(), Ok(expected), "{given}");
        }
    }

    #[test]
    fn escapes_that_are_none_are_refused() {
        for path in ["/%", "/%4", "/%zz", "/%+1", "/a%00", "/%é1"] {
            assert_eq!(normalise(path), Err(BadEscape), "{path}");
        }
    }

    #[test]
    fn to_routes_slashes_in_a_row_are_one() {
        for (given, expected) in [
            ("/", "/"),
            ("//", "/"),
            ("//admin///x", "/admin/x"),
            ("/a//", "/a/"),
        ] {
            assert_eq!(merged(given), expected, "{given}");
        }
    }

    #[test]
    fn a_path_as_it_came_keeps_its_dot_segments() {
        for (given, expected) in [
            ("//%61/../b", "/a/../b"),
            ("/a/%2e%2E/b%2fc", "/a/../b%2Fc"),
        ] {
            assert_eq!(unresolved(given).as_deref(), Ok(expected), "{given}");
        }
    }

    /// A straightforward reference implementation of RFC 3986 §5.2.4, working on whole segments.
    fn naive(path: &str) -> String {
        let mut kept: Vec<&str> = Vec::new();
        let mut segments = path.split('/').skip(1).peekable();
        while let Some(segment) = segments.next() {
            match segment {
                "." => {}
                ".." => drop(kept.pop()),
                name => kept.push(name),
            }
            if matches!(segment, "." | "..") && segments.peek().is_none() {
                kept.push("");
            }
        }
        format!("/{}", kept.join("/"))
    }

    proptest! {
        #[test]
        fn plain_paths_agree_with_the_naive_way(path in "/(\\.|/|a|b){0,12}") {
            prop_assert_eq!(normalise(&path).expect("no escapes"), naive(&path));
        }

        #[test]
        fn the_normal_form_is_stable_and_hides_nothing(
            path in "/(\\.|/|a|%2e|%2E|%2f|%61|%25|%C3%A9){0,12}"
        ) {
            let once = normalise(&path).expect("good escapes").into_owned();
            prop_assert_eq!(&*normalise(&once).expect("good escapes"), &once);
            prop_assert!(once.starts_with('/'));
            prop_assert!(!merged(&once).contains("//"));
            prop_assert!(!once.split('/').any(|s| s == "." || s == ".."));
            prop_assert!(!once.contains("%2E") && !once.contains("%61"));
        }
    }
}
