//! Request smuggling tests, which check that the agent and its backend agree on where each HTTP/1
//! request ends.
//!
//! [`grammar`] generates valid requests from a seed, and each of the [`rules`] varies or violates
//! one part of RFC 9112. Every body contains the text of a request, and another request follows on
//! the same connection. A wrong request boundary therefore shows up as an extra or missing request.

mod grammar;
mod rules;

use self::{
    grammar::{Dice, Request, bytes},
    rules::Rule,
};
use super::{
    super::rig::Rig,
    recorder::{Received, Record, Recorder},
};

/// The number of seeds, and so of test cases, per rule.
const SEEDS: u64 = 40;

/// The request sent after each test case on the same connection.
const NEXT: &str = "GET /next HTTP/1.1\r\nhost: a.example\r\nconnection: close\r\n\r\n";

/// What the client and the backend received in one test case.
struct Seen {
    /// Everything that the client received until the agent closed the connection.
    answers: String,
    records: Vec<Record>,
}

impl Seen {
    fn statuses(&self) -> Vec<&str> {
        let starts = self.answers.match_indices("HTTP/1.");
        let statuses = starts.filter_map(|(at, _)| self.answers.get(at + 9..at + 12));
        // Skip matches that are not status lines, because an error message may mention an HTTP
        // version.
        statuses.filter(|s| s.parse::<u16>().is_ok()).collect()
    }

    fn received(&self) -> Vec<&Received> {
        self.records.iter().flat_map(|r| &r.whole).collect()
    }

    /// Returns whether the client received a single 400 and the backend received no complete
    /// request.
    fn is_broken_off(&self) -> bool {
        self.statuses() == ["400"] && self.received().is_empty()
    }

    /// Returns whether the client received a single 400 and the backend received nothing at all.
    fn is_refused(&self) -> bool {
        self.statuses() == ["400"] && self.records.is_empty()
    }

    /// Returns whether the backend received exactly `request` with its body, followed by the next
    /// request unless the connection closes first.
    fn is_forwarded(&self, request: &Request<'_>) -> bool {
        let received = self.received();
        let came = |start: &str, content: &str| {
            let is_it = |r: &&Received| r.head.starts_with(start) && r.content == bytes(content);
            usize::from(received.iter().any(is_it))
        };
        let next = usize::from(!request.is_last);
        came(&format!("{} /case", request.method), &request.content) == 1
            && came("GET /next ", "") == next
            && self.records.iter().map(Record::requests).sum::<usize>() == 1 + next
            && received.iter().all(|r| has_one_reading(&r.head))
            && self.statuses() == vec!["200"; 1 + next]
    }
}

/// Returns whether a request head is unambiguous: well-formed lines, one `Host`, and at most one
/// `Content-Length` or `Transfer-Encoding`.
fn has_one_reading(head: &str) -> bool {
    let head = head.to_ascii_lowercase().replace('_', "-");
    let lines: Vec<_> = head.trim_end_matches("\r\n").split("\r\n").collect();
    let is_plain = |line: &&str| !line.contains(|c: char| c.is_ascii_control() && c != '\t');
    let is_field = |line: &&str| {
        let name = line.split_once(':').map_or("", |(name, _)| name);
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic())
    };
    let count = |name| lines.iter().filter(|line| line.starts_with(name)).count();
    lines.iter().all(is_plain)
        && lines[1..].iter().all(is_field)
        && count("host:") == 1
        && count("content-length:") + count("transfer-encoding:") <= 1
}

/// Sends the test cases of all `rules`, and reports the first failing case of each rule.
async fn check(rules: &[Rule], is_right: impl Fn(&Seen, &Request<'_>) -> bool) {
    let mut wrong = Vec::new();
    for (rule, draw) in rules {
        let backend = Recorder::start().await;
        let rig = Rig::in_front_of(backend.address, "");
        for seed in 1..=SEEDS {
            println!("{rule}: seed {seed}");
            let dice = Dice::new(seed);
            let request = draw(&dice);
            let sent = request.text() + NEXT;
            let mut client = rig.client().await;
            client.write_bytes(&bytes(&sent)).await;
            let answers = client.rest().await;
            let records = backend.take();
            let seen = Seen { answers, records };
            if !is_right(&seen, &request) {
                let passed: Vec<_> = seen.records.iter().map(Record::text).collect();
                wrong.push(format!(
                    "{rule}: seed {seed}\n sent {sent:?}\n passed {passed:?}\n answered {:?}",
                    seen.answers
                ));
                break;
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test]
async fn a_valid_request_reaches_the_backend_once_and_whole() {
    check(rules::VALID, Seen::is_forwarded).await;
}

#[tokio::test]
async fn an_ambiguous_header_gets_400_and_no_byte_reaches_the_backend() {
    check(rules::AMBIGUOUS, |seen, _| seen.is_refused()).await;
}

#[tokio::test]
async fn an_odd_request_is_refused_or_reaches_the_backend_once_and_whole() {
    check(rules::ODD, |seen, request| {
        seen.is_refused() || seen.is_forwarded(request)
    })
    .await;
}

#[tokio::test]
async fn a_malformed_chunk_gets_400_and_its_request_never_ends_at_the_backend() {
    check(rules::MALFORMED_CHUNKS, |seen, _| seen.is_broken_off()).await;
}
