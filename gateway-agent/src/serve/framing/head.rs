//! Checks an HTTP/1 request header line by line, before hyper gets it.
//!
//! hyper accepts forms that other servers read differently: lines ending in LF alone, a length
//! beside a transfer coding, and repeated lengths. Each of them allows request smuggling, and
//! none is visible after parsing. Characters are checked here as well, since hyper answers
//! invalid ones itself without a reason.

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

/// Empty lines before a request that are skipped (RFC 9112 §2.2).
const EMPTY_LINES: u32 = 2;

/// The framing of a request's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Payload {
    /// So many bytes.
    Length(u64),
    /// Chunks.
    Chunked,
}

/// A partly read header.
#[derive(Debug, Default)]
pub(super) struct Head {
    /// Start of the unfinished line.
    line: usize,
    /// No line end up to here.
    seen: usize,
    /// Empty lines before the request line.
    empty: u32,
    /// Bytes of the request line; `None`: it has not ended.
    request_line: Option<RequestLine>,
    fields: u32,
    /// Names and values in bytes.
    size: usize,
    length: Option<u64>,
    /// Few requests have any.
    codings: Option<Box<Codings>>,
    upgrade: bool,
    expect: bool,
}

#[derive(Debug)]
struct RequestLine {
    http10: bool,
    /// A replacement for a target that is missing or has characters that hyper refuses, with
    /// its position.
    target: Option<Box<(Range<usize>, String)>>,
}

/// A complete and unambiguous header.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Whole {
    /// Its bytes.
    pub(super) size: usize,
    pub(super) payload: Payload,
    /// It has an `Upgrade`.
    pub(super) upgrade: bool,
    /// It has `Expect: 100-continue`.
    pub(super) expect: bool,
    /// The rewritten header for hyper, if needed.
    pub(super) instead: Option<Vec<u8>>,
}

impl Head {
    /// Continues reading. `bytes` starts with the header and includes all earlier bytes.
    /// `None`: incomplete.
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

    /// Whether it has begun, empty lines aside.
    pub(super) fn has_begun(&self) -> bool {
        self.request_line.is_some() || self.seen > self.line
    }

    /// Refuses an incomplete header that is invalid or too long already.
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
        // Its colon, its space and CR are not counted.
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
        // The final size is not known.
        let all = self.size + field;
        let all = || Excess::of_unfinished(LimitedPart::Header, all, limits.max_header_bytes);
        match too_long.or_else(all) {
            Some(excess) => Err(Invalid::TooLarge(excess)),
            None => Ok(()),
        }
    }

    fn field(&mut self, line: &[u8], limits: &HostLimits) -> Result<(), Invalid> {
        let colon = memchr(b':', line).ok_or(Invalid::Ambiguous("a field has no colon"))?;
        let (name, value) = (&line[..colon], &line[colon + 1..]);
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
        // Control characters are allowed only as line ends.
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

/// Bytes of a request line beside its target: a method, two spaces, the version.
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
        // An empty path means `/`.
        [] => Some("/".to_owned()),
        target => target::checked(target, limits)?,
    };
    let at = begin + method + 1..begin + end;
    Ok(RequestLine {
        http10,
        target: other.map(|other| Box::new((at, other))),
    })
}

/// Characters of methods and of fields' names (RFC 9110 §5.6.2).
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

/// Without branches, as it runs for every field name.
fn is_token(name: &[u8]) -> bool {
    name.iter()
        .fold(true, |good, byte| good & TOKEN[usize::from(*byte)])
}

/// Counts control characters except tabs, in pieces of a fixed size, which the compiler
/// vectorises.
fn controls(header: &[u8]) -> u32 {
    let is_one = |byte: &u8| u8::from((*byte < b' ' && *byte != b'\t') | (*byte == 0x7f));
    let count = |piece: &[u8; 32]| u32::from(piece.iter().map(is_one).sum::<u8>());
    let (pieces, rest) = header.as_chunks();
    let mut last = [b' '; 32];
    last[..rest.len()].copy_from_slice(rest);
    pieces.iter().map(count).sum::<u32>() + count(&last)
}

/// Accepts a single number of digits only.
fn length(name: &[u8], value: &[u8]) -> Result<u64, Invalid> {
    const WRONG: Invalid = Invalid::Ambiguous("content-length must be one number");
    let digits = !value.is_empty() && value.iter().all(u8::is_ascii_digit);
    let number = std::str::from_utf8(value).ok().filter(|_| digits);
    let number = number.and_then(|text| text.parse().ok()).ok_or(WRONG)?;
    match name.contains(&b'_') {
        // Servers that read names as CGI does take it for the other.
        true => Err(Invalid::Ambiguous(
            "content_length is too like content-length",
        )),
        false => Ok(number),
    }
}

/// The header with a replaced target and normalised transfer codings.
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
