//! Draws requests that the grammar of RFC 9112 allows. In all text here, a character stands for
//! the byte of its number.

use std::{cell::Cell, ops::RangeInclusive};

pub(super) const LENGTH: &str = "content-length";
pub(super) const CODING: &str = "transfer-encoding";

/// Each content holds this, which must never become a request.
pub(super) const INNER: &str = "GET /inner HTTP/1.1\r\nhost: a.example\r\n\r\n";

/// The characters of a token, with few of the letters and digits (RFC 9110 §5.6.2).
const TOKEN: &str = "!#$%&'*+-.^_`|~019abzABZ";

/// Some characters of a path's segment and of a query.
const IN_TARGET: &str = "-_~!$&'()*+,=:@019abzABZ";

/// Some characters of a field's value, with bytes beyond ASCII.
const IN_VALUE: &str = "az09 \t,;:=\"\\()\u{80}\u{85}\u{a0}\u{ff}";

pub(super) fn bytes(text: &str) -> Vec<u8> {
    let byte = |c| u8::try_from(c).expect("a character for a byte");
    text.chars().map(byte).collect()
}

/// Random choices that a seed repeats (SplitMix64).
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

    /// Text of these characters.
    pub(super) fn text(&self, of: &str, length: RangeInclusive<usize>) -> String {
        let all: Vec<_> = of.chars().collect();
        (0..self.number(length)).map(|_| self.pick(&all)).collect()
    }

    /// The text with `more` at any place.
    pub(super) fn insert(&self, text: &str, more: &str) -> String {
        let at = self.number(0..=text.chars().count());
        let (before, after) = (text.chars().take(at), text.chars().skip(at));
        before.chain(more.chars()).chain(after).collect()
    }

    /// The text with each letter in either case.
    pub(super) fn case(&self, text: &str) -> String {
        let either = |c: char| self.pick(&[c.to_ascii_lowercase(), c.to_ascii_uppercase()]);
        text.chars().map(either).collect()
    }

    /// Optional whitespace.
    pub(super) fn space(&self) -> String {
        self.text(" \t", 0..=2)
    }

    /// A control character other than a tab and those of a line's end.
    pub(super) fn control(&self) -> String {
        let all = ('\0'..' ')
            .chain(['\x7f'])
            .filter(|c| !"\t\r\n".contains(*c));
        self.text(&all.collect::<String>(), 1..=1)
    }

    /// A token that means nothing to HTTP.
    pub(super) fn token(&self) -> String {
        format!("x{}", self.text(TOKEN, 1..=8))
    }

    /// A field line without its end (§5).
    pub(super) fn field(&self, name: &str, value: &str) -> String {
        format!(
            "{}:{}{value}{}",
            self.case(name),
            self.space(),
            self.space()
        )
    }

    /// A field that means nothing to HTTP.
    pub(super) fn other_field(&self) -> String {
        self.field(&self.token(), &self.text(IN_VALUE, 0..=20))
    }

    /// A request between bytes that look like framing.
    fn content(&self) -> String {
        let noise = || self.text("0\r\n;5a \0\u{ff}", 0..=30);
        let end = self.pick(&["", "\r\n", "0\r\n\r\n"]);
        [&noise(), end, INNER, &noise()].concat()
    }

    /// The first line of a chunk, without its end (§7.1, §7.1.1).
    pub(super) fn chunk_line(&self, size: usize) -> String {
        let extension = |_| {
            let quoted = format!("=\"{}\\\"\"", self.text("a0 ;=,", 0..=6));
            let value = self.pick(&[String::new(), format!("={}", self.token()), quoted]);
            format!("{};{}{}{value}", self.space(), self.space(), self.token())
        };
        let extensions: String = (0..self.pick(&[0, 0, 1, 2])).map(extension).collect();
        self.text("0", 0..=3) + &self.case(&format!("{size:x}")) + &extensions
    }

    /// The content in chunks of any size, without the last chunk.
    pub(super) fn chunks(&self, content: &str) -> String {
        let content: Vec<_> = content.chars().collect();
        let (mut rest, mut out) = (&content[..], String::new());
        while !rest.is_empty() {
            let data;
            (data, rest) = rest.split_at(self.number(1..=rest.len()));
            let line = self.chunk_line(data.len());
            out += &format!("{line}\r\n{}\r\n", String::from_iter(data));
        }
        out
    }
}

/// A request whose parts a rule may change.
pub(super) struct Request<'a> {
    dice: &'a Dice,
    /// What comes before the request line.
    pub(super) before: String,
    pub(super) method: String,
    pub(super) target: String,
    pub(super) version: String,
    /// What follows the method, the target and the version.
    pub(super) gaps: [String; 3],
    /// Lines without their ends.
    pub(super) fields: Vec<String>,
    /// The body as it is sent.
    pub(super) body: String,
    /// What the body means.
    pub(super) content: String,
    /// The connection ends after its answer.
    pub(super) is_last: bool,
}

impl<'a> Request<'a> {
    /// A request without a body.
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

    /// A request with a plain body, which no field announces yet.
    pub(super) fn unannounced(dice: &'a Dice) -> Self {
        let content = dice.content();
        Self {
            body: content.clone(),
            content,
            ..Self::bare(dice)
        }
    }

    /// A request with a chunked body, which no field announces yet.
    pub(super) fn unannounced_chunks(dice: &'a Dice) -> Self {
        Self::unannounced(dice).in_chunks(&format!("{}\r\n\r\n", dice.chunk_line(0)))
    }

    /// A request with a `Content-Length` (§6.2).
    pub(super) fn sized(dice: &'a Dice) -> Self {
        let request = Self::unannounced(dice);
        let length = dice.text("0", 0..=2) + &request.length();
        request.with(LENGTH, &length)
    }

    /// A chunked request (§7.1).
    pub(super) fn chunked(dice: &'a Dice) -> Self {
        Self::unannounced_chunks(dice).with(CODING, &dice.case("chunked"))
    }

    /// A request with a body of either framing.
    pub(super) fn framed(dice: &'a Dice) -> Self {
        dice.pick(&[Self::sized, Self::chunked])(dice)
    }

    /// A request with or without a body.
    pub(super) fn any(dice: &'a Dice) -> Self {
        dice.pick(&[Self::bare, Self::sized, Self::chunked])(dice)
    }

    /// Sends its content in chunks, and then `end` in place of the last chunk.
    pub(super) fn in_chunks(mut self, end: &str) -> Self {
        self.body = self.dice.chunks(&self.content) + end;
        self
    }

    /// Adds a field at any place.
    pub(super) fn with(self, name: &str, value: &str) -> Self {
        let line = self.dice.field(name, value);
        self.with_line(line)
    }

    /// Adds a line at any place.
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

    /// The bytes of its body, in digits.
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
