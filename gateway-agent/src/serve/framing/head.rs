//! Validates the request line and headers of an HTTP/1 request before hyper receives them.
//!
//! hyper accepts forms that other servers interpret differently: lines that end in a bare LF,
//! `Content-Length` together with `Transfer-Encoding`, and repeated `Content-Length` headers. Each
//! of these allows request smuggling, and none is visible after parsing. Invalid characters are
//! also detected here, because hyper would reject them without telling the client why.

use std::ops::Range;

use fleet_config::HostLimits;
use memchr::memchr;

use crate::{
    limits::{Excess, LimitedPart},
    request::validate::Invalid,
    serve::framing::{
        codings::{Codings, is_like},
        target,
    },
};

/// The maximum number of empty lines that are skipped before a request line (RFC 9112 §2.2).
const EMPTY_LINES: u32 = 2;

/// The framing of a request's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Payload {
    /// The body has this length in bytes.
    Length(u64),
    /// The body uses chunked transfer encoding.
    Chunked,
}

/// The parser state for a request head (the request line and headers) that is not complete yet.
#[derive(Debug, Default)]
pub(super) struct Head {
    /// The offset at which the current, unfinished line starts.
    line: usize,
    /// The offset up to which the input has been searched for a line ending, so that the search can
    /// resume there when more bytes arrive.
    seen: usize,
    /// The number of empty lines seen before the request line.
    empty: u32,
    /// The parsed request line, or `None` until that line is complete.
    request_line: Option<RequestLine>,
    fields: u32,
    /// The total size of the header names and values so far, in bytes.
    size: usize,
    length: Option<u64>,
    /// The request's transfer codings, boxed because few requests have any.
    codings: Option<Box<Codings>>,
    upgrade: bool,
    expect: bool,
}

#[derive(Debug)]
struct RequestLine {
    http10: bool,
    /// The byte range of the request target, and the text to replace the target with. Set only if
    /// hyper would reject the original, because it is empty or contains invalid characters.
    target: Option<Box<(Range<usize>, String)>>,
}

/// A complete request head (the request line and headers) that has passed validation.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Whole {
    /// The size of the request head as received, in bytes.
    pub(super) size: usize,
    pub(super) payload: Payload,
    /// Whether the request has an `Upgrade` header.
    pub(super) upgrade: bool,
    /// Whether the request has an `Expect` header, normally `Expect: 100-continue`.
    pub(super) expect: bool,
    /// The rewritten request head to give to hyper, or `None` if the original can be used.
    pub(super) instead: Option<Vec<u8>>,
}

impl Head {
    /// Continues parsing a request head, and returns `None` while it is incomplete. `bytes` must
    /// hold everything received since the start of the request.
    pub(super) fn read(
        &mut self,
        bytes: &[u8],
        limits: &HostLimits,
    ) -> Result<Option<Whole>, Invalid> {
        while let Some(at) = memchr(b'\n', &bytes[self.seen..]) {
            let end = self.seen + at;
            let line = &bytes[self.line..end];
            let line = line
                .strip_suffix(b"\r")
                .ok_or(Invalid::Ambiguous("a line must end in CR LF"))?;
            let begin = std::mem::replace(&mut self.line, end + 1);
            self.seen = end + 1;
            match (&self.request_line, line) {
                (None, []) if self.empty < EMPTY_LINES => self.empty += 1,
                (None, line) => {
                    self.request_line = Some(request_line(line, begin, limits)?);
                }
                (Some(_), []) => return self.whole(bytes).map(Some),
                (Some(_), line) => self.field(line, limits)?,
            }
        }
        self.seen = bytes.len();
        self.check_unfinished(&bytes[self.line..], limits)?;
        Ok(None)
    }

    /// Returns whether any part of a request has been received, not counting leading empty lines.
    pub(super) fn has_begun(&self) -> bool {
        self.request_line.is_some() || self.seen > self.line
    }

    /// Rejects an incomplete request head early if it is already invalid or too long.
    fn check_unfinished(&self, line: &[u8], limits: &HostLimits) -> Result<(), Invalid> {
        let Some(_) = self.request_line else {
            let begins_well = |byte: &u8| byte.is_ascii_graphic() || *byte == b'\r';
            if !line.first().is_none_or(begins_well) {
                return Err(Invalid::Ambiguous("this is no request line"));
            }
            let target = line.len().saturating_sub(REST_OF_LINE);
            let excess =
                Excess::of_unfinished(LimitedPart::Target, target, limits.max_target_bytes);
            return excess.map_or(Ok(()), |excess| Err(Invalid::TooLarge(excess)));
        };
        // Check the size of the unfinished header line. Three bytes are subtracted because the
        // colon, the space after it and the CR do not count towards the limit.
        let checked = self.check_size(line.len().saturating_sub(3), limits);
        checked.map_err(|unfit| match unfit {
            Invalid::TooLarge(excess) => Invalid::TooLarge(Excess {
                size: None,
                ..excess
            }),
            other => other,
        })
    }

    fn check_size(&self, field: usize, limits: &HostLimits) -> Result<(), Invalid> {
        let too_long = Excess::of(LimitedPart::Field, field, limits.max_field_bytes);
        // Check the total size of the headers so far. The error does not state a size, because more
        // headers may follow.
        let all = self.size + field;
        let all = || Excess::of_unfinished(LimitedPart::Header, all, limits.max_header_bytes);
        match too_long.or_else(all) {
            Some(excess) => Err(Invalid::TooLarge(excess)),
            None => Ok(()),
        }
    }

    fn field(&mut self, line: &[u8], limits: &HostLimits) -> Result<(), Invalid> {
        let colon = memchr(b':', line).ok_or(Invalid::Ambiguous("a field has no colon"))?;
        let name = &line[..colon];
        let value = &line[colon + 1..];
        let value = value.strip_prefix(b" ").unwrap_or(value);
        self.fields += 1;
        let fields = self.fields as usize;
        if let Some(excess) = Excess::of_unfinished(LimitedPart::Fields, fields, limits.max_headers)
        {
            return Err(Invalid::TooLarge(excess));
        }
        self.check_size(name.len() + value.len(), limits)?;
        self.size += name.len() + value.len();
        if matches!(name, [] | [b' ' | b'\t', ..] | [.., b' ' | b'\t']) {
            return Err(Invalid::Ambiguous(
                "a field's name must not be empty or have spaces around it, nor a value go on in the next line",
            ));
        }
        if !is_token(name) {
            let why = "a field's name has a character that names cannot have";
            return Err(Invalid::Ambiguous(why));
        }
        match name.len() {
            6 if is_like(name, b"expect") => self.expect = true,
            7 if is_like(name, b"upgrade") => self.upgrade = true,
            14 if is_like(name, b"content-length") => {
                let length = length(name, value.trim_ascii())?;
                if self.length.replace(length).is_some() {
                    return Err(Invalid::Ambiguous("there is more than one content-length"));
                }
            }
            17 if is_like(name, b"transfer-encoding") => {
                self.codings.get_or_insert_default().add(name, value)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn whole(&mut self, bytes: &[u8]) -> Result<Whole, Invalid> {
        let head = std::mem::take(self);
        let Some(line) = head.request_line else {
            return Err(Invalid::Ambiguous("there is no request line"));
        };
        // Reject the request if it has any control characters besides tabs and the CR LF that ends
        // each line.
        if controls(&bytes[..head.line]) != 2 * (head.fields + head.empty + 2) {
            let why = "there is a control character in the header";
            return Err(Invalid::Ambiguous(why));
        }
        let payload = match (head.codings.is_some(), head.length) {
            (false, length) => Payload::Length(length.unwrap_or(0)),
            (true, Some(_)) => {
                let why = "content-length and transfer-encoding exclude each other";
                return Err(Invalid::Ambiguous(why));
            }
            (true, None) if line.http10 => {
                return Err(Invalid::Ambiguous("HTTP/1.0 has no transfer-encoding"));
            }
            (true, None) => Payload::Chunked,
        };
        let codings = head.codings.map(|codings| codings.checked());
        let codings = codings.transpose()?.flatten();
        let bytes = &bytes[..head.line];
        let as_it_is = codings.is_none() && line.target.is_none();
        Ok(Whole {
            size: bytes.len(),
            payload,
            upgrade: head.upgrade,
            expect: head.expect,
            instead: (!as_it_is).then(|| rewritten(bytes, line.target, codings)),
        })
    }
}

/// The number of bytes by which a request line may exceed the size limit for its target, to leave
/// room for the method, two spaces and the HTTP version.
const REST_OF_LINE: usize = 64;

fn request_line(line: &[u8], begin: usize, limits: &HostLimits) -> Result<RequestLine, Invalid> {
    const WRONG: Invalid =
        Invalid::Ambiguous("the request line must be a method, a target and HTTP/1.1");
    let method = memchr(b' ', line).ok_or(WRONG)?;
    if !line.first().is_some_and(u8::is_ascii_graphic) {
        return Err(WRONG);
    }
    let end = line.len().checked_sub(b" HTTP/1.1".len()).ok_or(WRONG)?;
    if method > REST_OF_LINE / 2 || !is_token(&line[..method]) {
        return Err(WRONG);
    }
    let http10 = match &line[end..] {
        b" HTTP/1.1" => false,
        b" HTTP/1.0" => true,
        _ => return Err(WRONG),
    };
    let target = line.get(method + 1..end).ok_or(WRONG)?;
    let excess = Excess::of(LimitedPart::Target, target.len(), limits.max_target_bytes);
    if let Some(excess) = excess {
        return Err(Invalid::TooLarge(excess));
    }
    let other = match target {
        // Replace an empty request target with `/`, which has the same meaning and which hyper
        // accepts.
        [] => Some("/".to_owned()),
        target => target::checked(target, limits)?,
    };
    let at = begin + method + 1..begin + end;
    Ok(RequestLine {
        http10,
        target: other.map(|other| Box::new((at, other))),
    })
}

/// A lookup table of the characters allowed in methods and header names (RFC 9110 §5.6.2).
static TOKEN: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = b'!';
    while byte <= b'~' {
        table[byte as usize] = !matches!(
            byte,
            b'"' | b'(' | b')' | b',' | b'/' | b':'..=b'@' | b'['..=b']' | b'{' | b'}'
        );
        byte += 1;
    }
    table
};

/// Returns whether `name` contains only the characters allowed in methods and header names. For
/// speed, the loop has no branches, because it runs for every header name.
fn is_token(name: &[u8]) -> bool {
    name.iter()
        .fold(true, |good, byte| good & TOKEN[usize::from(*byte)])
}

/// Counts the control characters other than tabs. The input is processed in fixed-size pieces so
/// that the compiler can vectorise the loop.
fn controls(header: &[u8]) -> u32 {
    let is_one = |byte: &u8| u8::from((*byte < b' ' && *byte != b'\t') | (*byte == 0x7f));
    let count = |piece: &[u8; 32]| u32::from(piece.iter().map(is_one).sum::<u8>());
    let (pieces, rest) = header.as_chunks();
    let mut last = [b' '; 32];
    last[..rest.len()].copy_from_slice(rest);
    pieces.iter().map(count).sum::<u32>() + count(&last)
}

/// Parses a `Content-Length` value, which must be a single number made only of digits.
fn length(name: &[u8], value: &[u8]) -> Result<u64, Invalid> {
    const WRONG: Invalid = Invalid::Ambiguous("content-length must be one number");
    let digits = !value.is_empty() && value.iter().all(u8::is_ascii_digit);
    let number = std::str::from_utf8(value).ok().filter(|_| digits);
    let number = number.and_then(|text| text.parse().ok()).ok_or(WRONG)?;
    if name.contains(&b'_') {
        // Reject a header named `Content_Length`, because servers that treat `_` as `-`, as CGI
        // does, would read it as `Content-Length`.
        Err(Invalid::Ambiguous(
            "content_length is too like content-length",
        ))
    } else {
        Ok(number)
    }
}

/// Returns a copy of the request line and headers in the form that is given to hyper. If set,
/// `target` replaces the request target, and `codings` replaces all `Transfer-Encoding` headers.
fn rewritten(
    head: &[u8],
    target: Option<Box<(Range<usize>, String)>>,
    codings: Option<String>,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(head.len() + 64);
    let mut rest = head;
    if let Some(other) = target {
        let (at, other) = *other;
        out.extend(&head[..at.start]);
        out.extend(other.as_bytes());
        rest = &head[at.end..];
    }
    let Some(codings) = codings else {
        out.extend(rest);
        return out;
    };
    for line in rest.split_inclusive(|byte| *byte == b'\n') {
        let name = memchr(b':', line).map_or(line, |colon| &line[..colon]);
        match line {
            b"\r\n" => {}
            _ if name.eq_ignore_ascii_case(b"transfer-encoding") => {}
            _ => out.extend(line),
        }
    }
    out.extend(b"transfer-encoding: ");
    out.extend(codings.as_bytes());
    out.extend(b"\r\n\r\n");
    out
}
