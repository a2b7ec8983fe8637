//! Generates random requests that are valid according to RFC 9112. In all strings in this module,
//! each character represents the byte with the same code.

use std::{cell::Cell, ops::RangeInclusive};

pub(super) const LENGTH: &str = "content-length";
pub(super) const CODING: &str = "transfer-encoding";

/// A request embedded in every generated body. The backend must never see it as a request of its
/// own.
pub(super) const INNER: &str = "GET /inner HTTP/1.1\r\nhost: a.example\r\n\r\n";

/// The characters allowed in a token, with only a sample of the letters and digits (RFC 9110
/// §5.6.2).
const TOKEN: &str = "!#$%&'*+-.^_`|~019abzABZ";

/// A sample of the characters allowed in a path segment or query.
const IN_TARGET: &str = "-_~!$&'()*+,=:@019abzABZ";

/// A sample of the characters allowed in a header value, including non-ASCII bytes.
const IN_VALUE: &str = "az09 \t,;:=\"\\()\u{80}\u{85}\u{a0}\u{ff}";

pub(super) fn bytes(text: &str) -> Vec<u8> {
    let byte = |c| u8::try_from(c).expect("a character for a byte");
    text.chars().map(byte).collect()
}

/// A seeded random number generator (SplitMix64), which makes test cases reproducible.
pub(super) struct Dice(Cell<u64>);

impl Dice {
    pub(super) fn new(seed: u64) -> Self {
        Self(Cell::new(seed))
    }

    pub(super) fn number(&self, range: RangeInclusive<usize>) -> usize {
        self.0.update(|x| x.wrapping_add(0x9e37_79b9_7f4a_7c15));
        let x = self.0.get();
        let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        range.start() + (x ^ (x >> 31)) as usize % (range.end() - range.start() + 1)
    }

    pub(super) fn coin(&self) -> bool {
        self.number(0..=1) == 1
    }

    pub(super) fn pick<T: Clone>(&self, all: &[T]) -> T {
        all[self.number(0..=all.len() - 1)].clone()
    }

    /// Returns a random string made of the characters in `of`.
    pub(super) fn text(&self, of: &str, length: RangeInclusive<usize>) -> String {
        let all: Vec<_> = of.chars().collect();
        (0..self.number(length)).map(|_| self.pick(&all)).collect()
    }

    /// Returns `text` with `more` inserted at a random position.
    pub(super) fn insert(&self, text: &str, more: &str) -> String {
        let at = self.number(0..=text.chars().count());
        let before = text.chars().take(at);
        let after = text.chars().skip(at);
        before.chain(more.chars()).chain(after).collect()
    }

    /// Returns `text` with the case of each letter randomised.
    pub(super) fn case(&self, text: &str) -> String {
        let either = |c: char| self.pick(&[c.to_ascii_lowercase(), c.to_ascii_uppercase()]);
        text.chars().map(either).collect()
    }

    /// Returns up to two random spaces or tabs.
    pub(super) fn space(&self) -> String {
        self.text(" \t", 0..=2)
    }

    /// Returns a random control character other than tab, CR and LF.
    pub(super) fn control(&self) -> String {
        let all = ('\0'..' ')
            .chain(['\x7f'])
            .filter(|c| !"\t\r\n".contains(*c));
        self.text(&all.collect::<String>(), 1..=1)
    }

    /// Returns a random token that has no meaning in HTTP.
    pub(super) fn token(&self) -> String {
        format!("x{}", self.text(TOKEN, 1..=8))
    }

    /// Returns a header line with random case and whitespace, without the line ending (RFC 9112
    /// §5).
    pub(super) fn field(&self, name: &str, value: &str) -> String {
        format!(
            "{}:{}{value}{}",
            self.case(name),
            self.space(),
            self.space()
        )
    }

    /// Returns a random header line that has no meaning in HTTP.
    pub(super) fn other_field(&self) -> String {
        self.field(&self.token(), &self.text(IN_VALUE, 0..=20))
    }

    /// Returns a body that contains a request, surrounded by bytes that look like chunk framing.
    fn content(&self) -> String {
        let noise = || self.text("0\r\n;5a \0\u{ff}", 0..=30);
        let end = self.pick(&["", "\r\n", "0\r\n\r\n"]);
        [&noise(), end, INNER, &noise()].concat()
    }

    /// Returns the size line of a chunk, without the line ending (RFC 9112 §7.1, §7.1.1).
    pub(super) fn chunk_line(&self, size: usize) -> String {
        let extension = |_| {
            let quoted = format!("=\"{}\\\"\"", self.text("a0 ;=,", 0..=6));
            let value = self.pick(&[String::new(), format!("={}", self.token()), quoted]);
            format!("{};{}{}{value}", self.space(), self.space(), self.token())
        };
        let extensions: String = (0..self.pick(&[0, 0, 1, 2])).map(extension).collect();
        self.text("0", 0..=3) + &self.case(&format!("{size:x}")) + &extensions
    }

    /// Encodes `content` as chunks of random sizes, without the terminating chunk.
    pub(super) fn chunks(&self, content: &str) -> String {
        let content: Vec<_> = content.chars().collect();
        let mut rest = &content[..];
        let mut out = String::new();
        while !rest.is_empty() {
            let data;
            (data, rest) = rest.split_at(self.number(1..=rest.len()));
            let line = self.chunk_line(data.len());
            out += &format!("{line}\r\n{}\r\n", String::from_iter(data));
        }
        out
    }
}

/// A generated request, split into parts that a rule can modify.
pub(super) struct Request<'a> {
    dice: &'a Dice,
    /// The bytes sent before the request line.
    pub(super) before: String,
    pub(super) method: String,
    pub(super) target: String,
    pub(super) version: String,
    /// The separators after the method, the target and the version.
    pub(super) gaps: [String; 3],
    /// The header lines, without line endings.
    pub(super) fields: Vec<String>,
    /// The body as it is sent, including any chunk framing.
    pub(super) body: String,
    /// The decoded body that the backend should receive.
    pub(super) content: String,
    /// Whether the connection closes after this request's response.
    pub(super) is_last: bool,
}

impl<'a> Request<'a> {
    /// Generates a request without a body.
    pub(super) fn bare(dice: &'a Dice) -> Self {
        let other = dice.token();
        let methods = ["GET", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", &other];
        let path = format!("/case/{}", dice.text(IN_TARGET, 0..=12));
        let query = format!("?{}%0d%0A", dice.text(IN_TARGET, 0..=12));
        let request = Self {
            dice,
            before: String::new(),
            method: dice.pick(&methods).to_owned(),
            target: path + dice.pick(&["", &query]),
            version: "HTTP/1.1".to_owned(),
            gaps: [" ", " ", "\r\n"].map(str::to_owned),
            fields: (0..dice.number(0..=4))
                .map(|_| dice.other_field())
                .collect(),
            body: String::new(),
            content: String::new(),
            is_last: false,
        };
        request.with(
            "host",
            dice.pick(&["a.example", "A.example:80", "[::1]:8080"]),
        )
    }

    /// Generates a request with a plain body but no `Content-Length` header yet.
    pub(super) fn unannounced(dice: &'a Dice) -> Self {
        let content = dice.content();
        Self {
            body: content.clone(),
            content,
            ..Self::bare(dice)
        }
    }

    /// Generates a request with a chunked body but no `Transfer-Encoding` header yet.
    pub(super) fn unannounced_chunks(dice: &'a Dice) -> Self {
        Self::unannounced(dice).in_chunks(&format!("{}\r\n\r\n", dice.chunk_line(0)))
    }

    /// Generates a request with a `Content-Length` (RFC 9112 §6.2).
    pub(super) fn sized(dice: &'a Dice) -> Self {
        let request = Self::unannounced(dice);
        let length = dice.text("0", 0..=2) + &request.length();
        request.with(LENGTH, &length)
    }

    /// Generates a chunked request (RFC 9112 §7.1).
    pub(super) fn chunked(dice: &'a Dice) -> Self {
        Self::unannounced_chunks(dice).with(CODING, &dice.case("chunked"))
    }

    /// Generates a request with a body that either has a `Content-Length` or is chunked.
    pub(super) fn framed(dice: &'a Dice) -> Self {
        dice.pick(&[Self::sized, Self::chunked])(dice)
    }

    /// Generates a request that may or may not have a body.
    pub(super) fn any(dice: &'a Dice) -> Self {
        dice.pick(&[Self::bare, Self::sized, Self::chunked])(dice)
    }

    /// Encodes the body in chunks, with `end` instead of the terminating chunk.
    pub(super) fn in_chunks(mut self, end: &str) -> Self {
        self.body = self.dice.chunks(&self.content) + end;
        self
    }

    /// Adds a header at a random position.
    pub(super) fn with(self, name: &str, value: &str) -> Self {
        let line = self.dice.field(name, value);
        self.with_line(line)
    }

    /// Adds a raw header line at a random position.
    pub(super) fn with_line(mut self, line: String) -> Self {
        let at = self.dice.number(0..=self.fields.len());
        self.fields.insert(at, line);
        self
    }

    pub(super) fn without_host(mut self) -> Self {
        let is_host = |line: &str| line.to_ascii_lowercase().starts_with("host:");
        self.fields.retain(|line| !is_host(line));
        self
    }

    pub(super) fn changed(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    /// Returns the length of the body in bytes, as a decimal string.
    pub(super) fn length(&self) -> String {
        self.body.chars().count().to_string()
    }

    pub(super) fn text(&self) -> String {
        let Self {
            before,
            method,
            target,
            version,
            body,
            ..
        } = self;
        let [first, second, end] = &self.gaps;
        let fields: String = self.fields.iter().flat_map(|line| [line, "\r\n"]).collect();
        format!("{before}{method}{first}{target}{second}{version}{end}{fields}\r\n{body}")
    }
}
