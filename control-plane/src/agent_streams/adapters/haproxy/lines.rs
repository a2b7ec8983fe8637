//! Parses HAProxy's log lines and agent checks, and formats the responses to agent checks.

use std::time::Duration;

use fleet_config::model;
use fleet_rules::{
    BackendName, FailureKind, OutcomeClass, histogram, shed::ShedKey, weights::Weight,
};
use tokio::time::Instant;

use super::{Refused, pace::Paces};
use crate::agent_streams::adapters::{Message, outcomes::Outcomes};

/// The maximum length of a log line or agent check, in bytes.
pub(super) const LINE_LIMIT: usize = 512;

/// Markers in the names of extra HAProxy `server` lines that point to the same machine as a normal
/// line. A `ramp` server gets requests only while the control plane sets a weight for its region. A
/// `last` server is used only as a last resort.
const RAMP: &str = "ramp";
const LAST: &str = "last";

/// The prefix of the log field that gives the number of bytes received from the client and the size
/// of the whole request.
const UPLOAD: &str = "upload=";

/// The cap on the request durations that are read from a log line.
const LONGEST: Duration = Duration::from_hours(24);

/// Returns the backend that an HAProxy server name refers to. The name has the form
/// `SERVICE/REGION`, optionally followed by a dot and any suffix.
pub(super) fn backend<'c>(config: &'c model::Fleet, server: &str) -> Option<&'c BackendName> {
    let (service, mut region) = server.split_once('/')?;
    let backends = &config.services.get(service)?.backends;
    while !backends.contains_key(region) {
        region = region.rsplit_once('.')?.0;
    }
    Some(&backends.get(region)?.name)
}

fn text(line: &[u8]) -> Result<&str, Refused> {
    if line.len() > LINE_LIMIT {
        return Err((
            Message::Oversized,
            format!("the line is longer than {LINE_LIMIT} bytes"),
        ));
    }
    let line = line.trim_ascii();
    let text = str::from_utf8(line)
        .ok()
        .filter(|_| line.iter().all(|byte| (b' '..=b'~').contains(byte)));
    text.ok_or_else(|| {
        (
            Message::Malformed,
            "the line is not printable ASCII".to_owned(),
        )
    })
}

/// A log line in the format `%b/%s %ST %Tr %Ta %ts %rc`, optionally followed by
/// `upload=RECEIVED/EXPECTED`, and then optionally by the HAProxy's name.
#[derive(Debug, PartialEq)]
pub(super) struct LogLine<'a> {
    pub(super) server: &'a str,
    /// The request's outcome, or `None` if HAProxy itself ended the request.
    class: Option<OutcomeClass>,
    /// Whether the client sent its whole request, or `None` if the log line does not say.
    is_complete: Option<bool>,
    /// The time until the response headers arrived.
    latency: Option<Duration>,
    pub(super) took: Duration,
    /// Whether the request first failed at another server, which the log line does not name.
    pub(super) is_redispatched: bool,
    pub(super) name: &'a str,
}

impl<'a> LogLine<'a> {
    pub(super) fn parse(line: &'a [u8]) -> Result<Self, Refused> {
        let text = text(line)?;
        Self::of_words(text).ok_or_else(|| {
            let wanted = "use `format raw` and log-format \"%b/%s %ST %Tr %Ta %ts %rc\"";
            (
                Message::Malformed,
                format!("{:?}: {wanted}", &text[..text.len().min(80)]),
            )
        })
    }

    fn of_words(text: &'a str) -> Option<Self> {
        let mut words = text.split_ascii_whitespace().peekable();
        let server = words.next().filter(|server| server.contains('/'))?;
        // Define a parser for the log line's next numeric field. A negative number is read as
        // missing, because HAProxy logs -1 for a missing value.
        let mut number = || {
            words
                .next()?
                .parse::<i64>()
                .ok()
                .map(|number| u64::try_from(number).ok())
        };
        let status = number()?;
        let latency = number()?;
        let took = number()?;
        let state: [u8; 2] = words.next()?.as_bytes().try_into().ok()?;
        let retries = words
            .next()
            .filter(|retries| retries.parse::<u32>().is_ok())?;
        let upload = words.next_if(|word| word.starts_with(UPLOAD));
        let is_complete = upload.and_then(is_complete);
        let time = |millis: u64| Duration::from_millis(millis).min(LONGEST);
        let line = Self {
            server,
            class: match (is_complete, state) {
                // The client had not sent its whole request when the server timed out or closed the
                // connection, so do not count this as a server failure.
                (Some(false), [b's' | b'S', b'H']) => Some(OutcomeClass::ClientGone),
                _ => class(
                    status.and_then(|status| status.try_into().ok()),
                    state,
                    latency.is_some(),
                ),
            },
            is_complete,
            is_redispatched: retries.starts_with('+'),
            latency: latency.map(time),
            took: took.map(time).unwrap_or_default(),
            name: words.next().unwrap_or_default(),
        };
        words.next().is_none().then_some(line)
    }

    /// Reclassifies a timeout as the client's fault if both of these hold:
    ///
    /// * The log line does not say whether the client sent its whole request.
    /// * The server is still responding to other clients at its normal rate.
    ///
    /// Call this for every log line, because it also counts successful responses in `paces` to
    /// measure that rate.
    pub(super) fn check_timeout(&mut self, paces: &mut Paces, now: Instant) {
        match self.class {
            Some(OutcomeClass::Success) => {
                paces.count_response(self.server, self.latency.unwrap_or(self.took), now);
            }
            Some(OutcomeClass::Failure(FailureKind::Timeout))
                if self.is_complete.is_none() && paces.is_kept(self.server, self.took, now) =>
            {
                self.class = Some(OutcomeClass::ClientGone);
            }
            _ => {}
        }
    }

    /// Returns whether the request reached no server, which HAProxy logs as `<NOSRV>` or `<STATS>`.
    pub(super) fn reached_no_server(&self) -> bool {
        self.server.ends_with('>')
    }

    pub(super) fn add_to(&self, sum: &mut Outcomes) {
        let Some(class) = self.class else {
            sum.refused += 1;
            return;
        };
        sum.sent += 1;
        sum.waited += self.took;
        let machine: String = self
            .server
            .split('.')
            .filter(|part| ![RAMP, LAST].contains(part))
            .collect();
        sum.count_at(
            ShedKey::of(machine.as_bytes()),
            (class == OutcomeClass::Success).into(),
            matches!(class, OutcomeClass::Failure(_)).into(),
        );
        match class {
            OutcomeClass::Success => sum.served += 1,
            OutcomeClass::Overload => sum.overloads += 1,
            OutcomeClass::ClientGone => sum.client_gone += 1,
            OutcomeClass::Failure(kind) => {
                sum.failed += 1;
                *match kind {
                    FailureKind::Connect => &mut sum.kinds.connect,
                    FailureKind::Timeout => &mut sum.kinds.timeout,
                    FailureKind::Reset => &mut sum.kinds.reset,
                    FailureKind::Http5xx | FailureKind::Grpc => &mut sum.kinds.http_5xx,
                } += 1;
            }
        }
        if let Some(latency) = self.latency {
            *sum.latency
                .entry(histogram::bucket(latency.as_micros() as u64) as u32)
                .or_default() += 1;
        }
    }
}

/// Returns whether the log field `upload=RECEIVED/EXPECTED` shows that the client sent its whole
/// request. Returns `None` if HAProxy logged `-` for an unknown size, as it does for a chunked
/// body.
fn is_complete(word: &str) -> Option<bool> {
    let (received, expected) = word.strip_prefix(UPLOAD)?.split_once('/')?;
    Some(received.parse::<u64>().ok()? >= expected.parse().ok()?)
}

/// Classifies a request by HAProxy's termination state, which says who ended the request and in
/// which phase.
fn class(status: Option<u16>, state: [u8; 2], has_header: bool) -> Option<OutcomeClass> {
    let failure = |kind| Some(OutcomeClass::Failure(kind));
    match state {
        // Classify the request by its HTTP status if it ended normally, or if a timeout or the
        // client cut off the response body. A timeout during the body is not a failure, because a
        // body such as an event stream may be idle by design.
        [b'-', _] | [b'C' | b'c' | b's', b'D' | b'L'] => status.map(OutcomeClass::of_http_status),
        [b'C' | b'c', _] => Some(OutcomeClass::ClientGone),
        [b'S' | b's', b'C'] => failure(FailureKind::Connect),
        [b's', b'H'] => failure(FailureKind::Timeout),
        // HAProxy aborted the request because the client sent a bad upload or one of HAProxy's own
        // response rules applied. Count it as a success, because the backend is not at fault.
        [b'P', b'H'] if has_header || status != Some(502) => Some(OutcomeClass::Success),
        [b'S', b'D' | b'L'] | [b'S' | b'P', b'H'] => failure(FailureKind::Reset),
        _ => None,
    }
}

/// An agent check, with which an HAProxy asks for the state and weight of one server. It has the
/// form `SERVICE/REGION`, optionally followed by the HAProxy's name.
#[derive(Debug, PartialEq)]
pub(super) struct AgentCheck<'a> {
    pub(super) server: &'a str,
    pub(super) name: &'a str,
}

impl<'a> AgentCheck<'a> {
    pub(super) fn parse(line: &'a [u8]) -> Result<Self, Refused> {
        match Vec::from_iter(text(line)?.split_ascii_whitespace())[..] {
            [server] if server.contains('/') => Ok(Self { server, name: "" }),
            [server, name] if server.contains('/') => Ok(Self { server, name }),
            _ => Err((
                Message::Malformed,
                "use agent-send \"SERVICE/REGION\\n\"".to_owned(),
            )),
        }
    }

    /// Formats the response to this HAProxy agent check. `weight` is `None` while HAProxy's own
    /// configuration applies.
    ///
    /// The response avoids undoing an operator's manual changes:
    ///
    /// * `ready` would end an operator's maintenance mode, so it is sent only for servers with
    ///   `ramp` in their name.
    /// * A weight would replace an operator's weight, so other servers get a weight only if the
    ///   control plane has changed it (`is_changed`).
    pub(super) fn answer(&self, weight: Option<Weight>, is_changed: bool) -> String {
        match (
            percent(weight),
            self.server.split('.').any(|part| part == RAMP),
        ) {
            (Some(percent), true) => format!("ready up {percent}%\n"),
            (None, true) => "maint\n".to_owned(),
            (None, false) if weight.is_some_and(|weight| weight.is_out) => {
                "down #Rampmeter\n".to_owned()
            }
            // Report the server as up, with its weight. If its region should get no traffic, send
            // 100% rather than 0%, so that HAProxy can still use a backup server in that region.
            (percent, false) if is_changed => format!("up {}%\n", percent.unwrap_or(100)),
            (_, false) => "up\n".to_owned(),
        }
    }
}

/// Converts a region's share of traffic to the percentage that is sent to HAProxy as a weight,
/// which is at least 1. Returns `None` if the region should get no requests.
pub(super) fn percent(weight: Option<Weight>) -> Option<u8> {
    weight
        .filter(|weight| weight.share > 0.0 && weight.refused < 1.0)
        .map(|weight| (weight.share * 100.0).round().max(1.0) as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_line_counts_as_at_an_agent() {
        use FailureKind::*;
        use OutcomeClass::*;
        for (end, class) in [
            ("200 3 4 -- 0", Some(Success)),
            ("404 3 4 -- +1 lb1", Some(Success)),
            ("429 3 4 -- 0", Some(Overload)),
            ("503 3 4 -- 0", Some(Overload)),
            ("500 3 4 -- 0", Some(Failure(Http5xx))),
            ("503 -1 3004 SC 3", Some(Failure(Connect))),
            ("504 -1 30001 sH 0", Some(Failure(Timeout))),
            ("502 -1 1 SH 0", Some(Failure(Reset))),
            ("200 3 9 SD 0", Some(Failure(Reset))),
            ("200 3 30000 sD 0", Some(Success)),
            ("400 -1 300 PH 0", Some(Success)),
            ("502 3 4 PH 0", Some(Success)),
            ("502 -1 4 PH 0", Some(Failure(Reset))),
            ("-1 -1 900 CH 0", Some(ClientGone)),
            ("200 3 900 CD 0", Some(Success)),
            ("503 -1 900 sQ 0", None),
            ("504 -1 30001 sH 0 upload=66/1062", Some(ClientGone)),
            ("502 -1 9000 SH 0 upload=66/1062 lb1", Some(ClientGone)),
            ("504 -1 30001 sH 0 upload=1062/1062", Some(Failure(Timeout))),
            ("504 -1 30001 sH 0 upload=72/- lb1", Some(Failure(Timeout))),
            ("503 -1 3004 SC 3 upload=66/1062", Some(Failure(Connect))),
        ] {
            let line = format!("pay/east {end}\n");
            assert_eq!(
                LogLine::parse(line.as_bytes()).unwrap().class,
                class,
                "{end}"
            );
        }
    }

    #[test]
    fn a_timeout_beside_normal_responses_counts_only_if_its_request_was_complete() {
        let mut paces = Paces::default();
        let start = Instant::now();
        let mut class_at = |second, end: &str| {
            let text = format!("pay/east {end}");
            let mut line = LogLine::parse(text.as_bytes()).unwrap();
            line.check_timeout(&mut paces, start + Duration::from_secs(second));
            line.class.unwrap()
        };
        for second in 0..=60 {
            class_at(second, "200 3 4 -- 0");
        }
        let timeout = OutcomeClass::Failure(FailureKind::Timeout);
        assert_eq!(class_at(60, "504 -1 30001 sH 0"), OutcomeClass::ClientGone);
        assert_eq!(
            class_at(60, "504 -1 30001 sH 0 upload=9/-"),
            OutcomeClass::ClientGone
        );
        assert_eq!(class_at(60, "504 -1 30001 sH 0 upload=9/9"), timeout);
        assert_eq!(class_at(90, "504 -1 30001 sH 0"), timeout);
    }

    #[test]
    fn other_lines_are_refused() {
        let long = format!("pay/{} 200 3 4 -- 0", "x".repeat(LINE_LIMIT));
        assert_eq!(
            LogLine::parse(long.as_bytes()).unwrap_err().0,
            Message::Oversized
        );
        for line in [
            "",
            "pay/east 200",
            "pay 200 3 4 -- 0",
            "pay/east ok 3 4 -- 0",
            "pay/east 200 3 4 ---- 0",
            "pay/east 200 3 4 -- 0 a b",
            "pay/\u{1b}[2J 200 3 4 -- 0",
            "<134>Dec 31 09:00:00 haproxy[7]: pay/east 200 3 4 -- 0",
        ] {
            assert_eq!(
                LogLine::parse(line.as_bytes()).unwrap_err().0,
                Message::Malformed,
                "{line:?}"
            );
        }
        assert!(
            ["", "east", "pay/east a b"]
                .iter()
                .all(|line| AgentCheck::parse(line.as_bytes()).is_err())
        );
    }

    #[test]
    fn a_servers_name_is_a_region_with_any_end_behind_a_dot() {
        let file = "pops: {p: {region_order: [eu, eu.west]}}\nservices: {pay: {routes: [{path_prefix: /}], backends: \
                    {eu: {endpoints: ['http://a']}, eu.west: {endpoints: ['http://b']}}}}";
        let config = model::Fleet::parse_lenient(file, "test").unwrap();
        let region = |server| backend(&config, server).map(BackendName::region);
        let servers = [
            "pay/eu",
            "pay/eu.2.ramp",
            "pay/eu.west",
            "pay/eu.west.1",
            "pay/eu2",
            "shop/eu",
        ];
        assert_eq!(
            servers.map(region),
            [
                Some("eu"),
                Some("eu"),
                Some("eu.west"),
                Some("eu.west"),
                None,
                None
            ]
        );
    }

    #[test]
    fn a_server_goes_down_only_if_its_region_is_out_and_another_takes_its_requests() {
        let answers = |weight: Option<(f64, bool)>| {
            let weight = weight.map(|(share, is_out)| Weight {
                share,
                is_out,
                ..Default::default()
            });
            ["pay/east", "pay/east.ramp.2"].map(|server| {
                AgentCheck { server, name: "" }
                    .answer(weight, true)
                    .trim()
                    .to_owned()
            })
        };
        assert_eq!(answers(None), ["up 100%", "maint"]);
        assert_eq!(answers(Some((0.0, true))), ["down #Rampmeter", "maint"]);
        assert_eq!(answers(Some((1.0, true))), ["up 100%", "ready up 100%"]);
        assert_eq!(answers(Some((0.0, false))), ["up 100%", "maint"]);
        assert_eq!(answers(Some((0.3, false))), ["up 30%", "ready up 30%"]);
    }
}
