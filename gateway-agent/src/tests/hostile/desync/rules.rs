//! The kinds of requests that the smuggling tests send, each labelled with its section of RFC 9112.
//! Where the RFC lets a server either reject or repair a header, the agent usually rejects it.

use super::grammar::{CODING, Dice, INNER, LENGTH, Request};

/// A rule's name, and the function that generates a test case for it.
pub(super) type Rule = (&'static str, fn(&Dice) -> Request<'_>);

/// Requests that a server must accept.
pub(super) const VALID: &[Rule] = &[
    ("§2.2 an empty line comes first", |d| {
        Request::any(d).changed(|r| r.before = "\r\n".to_owned())
    }),
    ("§3.2.2 the target is absolute", |d| {
        Request::any(d).changed(|r| r.target.insert_str(0, "http://b.example"))
    }),
    ("§5 a name holds that of a framing field", |d| {
        let name = d.pick(&[LENGTH, CODING]);
        let name = d.pick(&[d.token() + name, name.to_owned() + &d.token()]);
        Request::any(d).with(&name, d.pick(&["7", "chunked"]))
    }),
    ("§5 a value holds a framing field", |d| {
        Request::any(d).with(&d.token(), &framing_field(d))
    }),
    ("§6.1 another coding precedes chunked", |d| {
        let first = d.case(d.pick(&["gzip", "deflate", "compress"]));
        let codings = format!("{first}{},{}chunked", d.space(), d.space());
        Request::unannounced_chunks(d).with(CODING, &codings)
    }),
    ("§6.2 a length frames the body", |d| Request::sized(d)),
    ("§6.3 there is no body", |d| Request::bare(d)),
    ("§6.3 the length is zero", |d| {
        Request::bare(d).with(LENGTH, &d.text("0", 1..=3))
    }),
    ("§7.1 chunks frame the body", |d| Request::chunked(d)),
    ("§7.1.2 a trailer follows the chunks", |d| {
        chunks_then(d, &format!("0\r\n{}\r\n\r\n", d.other_field()))
    }),
    ("§9.3 HTTP/1.0 ends its connection", |d| {
        Request::sized(d).changed(|r| (r.version, r.is_last) = ("HTTP/1.0".to_owned(), true))
    }),
    ("§9.6 the client asks to close", |d| {
        let request = Request::any(d).with("connection", &d.case("close"));
        request.changed(|r| r.is_last = true)
    }),
];

/// Requests whose headers two servers might interpret differently.
pub(super) const AMBIGUOUS: &[Rule] = &[
    ("§2.2 the request line ends in CR or LF alone", |d| {
        Request::any(d).changed(|r| r.gaps[2] = half_a_line_end(d).to_owned())
    }),
    ("§2.2 CR or LF alone precedes a framing field", |d| {
        let line = d.other_field() + half_a_line_end(d) + &framing_field(d);
        Request::unannounced_chunks(d).with_line(line)
    }),
    ("§2.2 LF alone ends the header", |d| {
        let end = d.pick(&["\n\n", "\r\n\n", "\n\r\n"]);
        Request::bare(d).with_line(d.other_field() + end + INNER)
    }),
    ("§2.2 whitespace follows the request line", |d| {
        let line = d.text(" \t", 1..=2) + &framing_field(d);
        Request::unannounced_chunks(d).changed(|r| r.fields.insert(0, line))
    }),
    ("§2.3 the version is malformed", |d| {
        let more = d.insert("HTTP/1.1", &d.text("01.+x", 1..=2));
        let version = d.pick(&[&more, "http/1.1", "HTTP/1", "HTTP/1.", "HTTP1.1", ""]);
        Request::any(d).changed(|r| r.version = version.to_owned())
    }),
    ("§3 other whitespace parts the request line", |d| {
        let gap = d.text("\t\x0b\x0c\r", 1..=2);
        let gap = d.pick(&[d.insert(&gap, " "), gap, "  ".to_owned()]);
        Request::any(d).changed(|r| r.gaps[d.number(0..=1)] = gap)
    }),
    ("§3.1 the method is no token", |d| {
        Request::any(d).changed(|r| r.method = d.insert(&r.method, &not_in_a_token(d)))
    }),
    ("§3.2 the target holds a space or a control", |d| {
        let wrong = d.pick(&[" ", "\t", "\r", "\n", &d.control()]).to_owned();
        Request::any(d).changed(|r| r.target = d.insert(&r.target, &wrong))
    }),
    ("§3.2 there is no host", |d| Request::any(d).without_host()),
    ("§3.2 there are two hosts", |d| {
        Request::any(d).with("host", d.pick(&["a.example", "b.example", ""]))
    }),
    ("§3.2 the host is malformed", |d| {
        let host = format!("a{}b.example", d.text(" \t/\\@?#:", 1..=1));
        Request::any(d).without_host().with("host", &host)
    }),
    ("§5 a line has no colon or no name", |d| {
        let line = d.pick(&[framing_field(d).replace(':', " "), d.field("", "7")]);
        Request::any(d).with_line(line)
    }),
    ("§5 a name is no token", |d| {
        let name = d.insert(d.pick(&[LENGTH, CODING, "x-other"]), &not_in_a_token(d));
        Request::any(d).with(&name, d.pick(&["7", "chunked"]))
    }),
    ("§5 a value holds a control", |d| {
        Request::any(d).with(&d.token(), &d.insert("text", &d.control()))
    }),
    ("§5.1 whitespace precedes a colon", |d| {
        let colon = d.text(" \t", 1..=2) + ":";
        Request::unannounced_chunks(d).with_line(framing_field(d).replace(':', &colon))
    }),
    ("§5.2 a line is folded", |d| {
        let fold = format!("\r\n{}", d.text(" \t", 1..=2));
        let within = framing_field(d).replace(':', &format!(":{fold}"));
        let behind = d.other_field() + &fold + &framing_field(d);
        Request::unannounced_chunks(d).with_line(d.pick(&[within, behind]))
    }),
    ("§6.1 HTTP/1.0 has a coding", |d| {
        Request::chunked(d).changed(|r| r.version = "HTTP/1.0".to_owned())
    }),
    ("§6.1 chunked comes twice", |d| {
        list(Request::unannounced_chunks(d), d, CODING, ["chunked"; 2])
    }),
    ("§6.1 a coding only resembles chunked", |d| {
        let stray = d.pick(&[d.control(), d.text("x-\"'\u{85}\u{a0}", 1..=1)]);
        Request::unannounced_chunks(d).with(CODING, &d.insert("chunked", &stray))
    }),
    ("§6.3 chunked is not the last coding", |d| {
        let last = d.pick(&["gzip", "identity", &d.token()]).to_owned();
        let request = Request::unannounced_chunks(d);
        if d.coin() {
            request.with(CODING, d.pick(&[&last, ""]))
        } else {
            list(request, d, CODING, ["chunked", &last])
        }
    }),
    ("§6.3 a length stands beside chunked", |d| {
        let request = Request::chunked(d);
        let length = d.pick(&[request.length(), d.number(0..=9).to_string()]);
        request.with(LENGTH, &length)
    }),
    ("§6.3 a coding stands beside a length", |d| {
        Request::sized(d).with(CODING, d.pick(&["chunked", "identity", "gzip", ""]))
    }),
    ("§6.3 there are two lengths", |d| {
        let request = Request::unannounced(d);
        let mut lengths = [
            request.length(),
            d.pick(&[request.length(), "0".to_owned()]),
        ];
        lengths.rotate_left(d.number(0..=1));
        list(request, d, LENGTH, [&lengths[0], &lengths[1]])
    }),
    ("§6.3 the length is no number", |d| {
        let request = Request::unannounced(d);
        let length = no_number(d, &request.length());
        request.with(LENGTH, &length)
    }),
    ("§6.3 the length overflows", |d| {
        let request = Request::unannounced(d);
        let length = (1_u128 << d.number(64..=100)) + request.body.chars().count() as u128;
        request.with(LENGTH, &length.to_string())
    }),
    ("§11.2 a framing field has _ for -", |d| {
        Request::any(d).with_line(framing_field(d).replace('-', "_"))
    }),
];

/// Requests that a server may either accept or reject.
pub(super) const ODD: &[Rule] = &[
    ("§2.2 many empty lines come first", |d| {
        Request::any(d).changed(|r| r.before = "\r\n".repeat(d.number(2..=5)))
    }),
    ("§2.3 the minor version is higher", |d| {
        Request::any(d).changed(|r| r.version = format!("HTTP/1.{}", d.number(2..=9)))
    }),
    ("§3.2 the target holds what no URI has", |d| {
        Request::any(d).changed(|r| r.target += &d.text("\"<>`{}|^#?\u{85}\u{ff}", 1..=4))
    }),
    ("§6.1 the codings have an unusual form", |d| {
        let first = d
            .pick(&["", "identity", "gzip;q=1", "x-gzip", &d.token()])
            .to_owned();
        let last = d.pick(&["chunked", "chunked;a=b", "chunked,"]);
        list(Request::unannounced_chunks(d), d, CODING, [&first, last])
    }),
    ("§7.1.2 the trailer holds a framing field", |d| {
        let request = chunks_then(d, &format!("0\r\n{}\r\n\r\n", framing_field(d)));
        request.with("trailer", &format!("{LENGTH}, {CODING}"))
    }),
    ("§9.3 Connection names a field that is needed", |d| {
        Request::framed(d).with("connection", d.pick(&[LENGTH, CODING, "host"]))
    }),
];

/// Requests with valid headers but invalid chunked encoding.
pub(super) const MALFORMED_CHUNKS: &[Rule] = &[
    ("§7.1 a size is no number", |d| {
        then_chunk(d, &no_number(d, "5"), "\r\n", "\r\n")
    }),
    ("§7.1 whitespace precedes or parts a size", |d| {
        let size = d.text("0", 0..=1) + &d.text(" \t", 1..=2) + "5";
        then_chunk(d, &size, "\r\n", "\r\n")
    }),
    ("§7.1 a size overflows", |d| {
        let size = format!("{:x}", (1_u128 << d.number(64..=100)) + 5);
        then_chunk(d, &size, "\r\n", "\r\n")
    }),
    ("§7.1 a size's line ends in CR or LF alone", |d| {
        then_chunk(d, &d.chunk_line(5), half_a_line_end(d), "\r\n")
    }),
    ("§7.1 no CR LF follows the data", |d| {
        let end = d.pick(&["", "\r", "\n", "\n\r", "xx", "x\r\n"]);
        then_chunk(d, &d.chunk_line(5), "\r\n", end)
    }),
    ("§7.1.1 an extension holds CR or LF alone", |d| {
        let extension = d.insert(d.pick(&["a=b", "a=\"b\""]), half_a_line_end(d));
        then_chunk(d, &format!("5;{extension}"), "\r\n", "\r\n")
    }),
    ("§7.1.2 a trailer's line ends in CR or LF alone", |d| {
        let line = d.pick(&[String::new(), d.other_field()]);
        chunks_then(d, &format!("0\r\n{line}{}{INNER}", half_a_line_end(d)))
    }),
    ("§7.1.2 a request stands in place of the trailer", |d| {
        chunks_then(d, &format!("{}\r\n{INNER}", d.chunk_line(0)))
    }),
];

fn half_a_line_end(d: &Dice) -> &'static str {
    d.pick(&["\r", "\n"])
}

/// Returns a valid `Content-Length` or `Transfer-Encoding` header line.
fn framing_field(d: &Dice) -> String {
    let length = d.number(0..=9).to_string();
    d.pick(&[d.field(LENGTH, &length), d.field(CODING, "chunked")])
}

/// Returns a character that is invalid in a token and does not end a header name.
fn not_in_a_token(d: &Dice) -> String {
    d.pick(&[
        d.control(),
        d.text("\"(),/;<=>?@[\\]{}\u{85}\u{a0}\u{ff}", 1..=1),
    ])
}

/// Returns an invalid spelling of `number` that a lenient parser might accept.
fn no_number(d: &Dice, number: &str) -> String {
    let stray = d.pick(&[d.control(), d.text("+-._,g\u{85}\u{a0}", 1..=1)]);
    match d.number(0..=5) {
        0 => String::new(),
        1 => format!("{}{number}", d.pick(&["+", "-", "0x"])),
        _ => d.insert(number, &stray),
    }
}

/// Adds two values in order, either as one comma-separated header or as two headers.
fn list<'a>(request: Request<'a>, d: &Dice, name: &str, [a, b]: [&str; 2]) -> Request<'a> {
    if d.coin() {
        request.with(name, &format!("{a}{},{}{b}", d.space(), d.space()))
    } else {
        request.with_line(d.field(name, a) + "\r\n" + &d.field(name, b))
    }
}

/// Generates a chunked request with `end` instead of the terminating chunk.
fn chunks_then<'a>(d: &'a Dice, end: &str) -> Request<'a> {
    Request::chunked(d).in_chunks(end)
}

/// Generates a chunked request with an extra five-byte chunk that uses the given size line and line
/// endings.
fn then_chunk<'a>(d: &'a Dice, line: &str, line_end: &str, data_end: &str) -> Request<'a> {
    chunks_then(d, &format!("{line}{line_end}words{data_end}0\r\n\r\n"))
}
