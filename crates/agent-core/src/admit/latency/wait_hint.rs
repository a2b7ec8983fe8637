//! Reads what a request says about waiting. The client of a long poll must ask the backend to wait,
//! so most protocols show it in the operation's name, in a parameter or in the deadline.

use std::time::Duration;

use http::{HeaderMap, HeaderName, Method, Uri};

use crate::classify::grpc_timeout;

const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The header that names the operation in the JSON protocols of AWS.
const AMZ_TARGET: HeaderName = HeaderName::from_static("x-amz-target");

/// A longer deadline may be meant to outlast the time for which a backend holds a long poll.
const LONG_DEADLINE: Duration = Duration::from_secs(45);

/// The first words of the names of remote procedures that wait for an event.
const VERBS: [&str; 5] = ["Poll", "LongPoll", "Watch", "Wait", "ReceiveMessage"];

/// The last path segments, and the values of query parameters, that name a long poll.
const SEGMENTS: [&str; 5] = ["poll", "longpoll", "long-poll", "long_poll", "wait"];
const VALUES: [&str; 3] = ["longpoll", "longpolling", "polling"];

/// How likely a request is to be a long poll, before anything is known about its backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WaitHint {
    /// The request is no long poll.
    None,
    /// The request is a GET, so its baseline may reveal a long poll.
    Read,
    /// The client is prepared for a long wait, which it may also be for long work.
    Patient,
    /// The client asks the backend to wait.
    Asks,
    /// The route has `long_poll: true`.
    Declared,
}

impl WaitHint {
    /// Reads the hint of a request whose route declares nothing.
    pub(crate) fn of(grpc: bool, method: &Method, uri: &Uri, headers: &HeaderMap) -> Self {
        let header = |name| headers.get(name)?.to_str().ok();
        let name = uri.path().rsplit('/').next().unwrap_or_default();
        if grpc {
            let deadline = header(GRPC_TIMEOUT).and_then(grpc_timeout);
            return match deadline {
                _ if has_verb(name) => Self::Asks,
                Some(deadline) if deadline > LONG_DEADLINE => Self::Patient,
                _ => Self::None,
            };
        }
        if is_among(name, &SEGMENTS) {
            Self::Asks
        } else if method == Method::GET {
            let parameters = uri.query().into_iter().flat_map(|query| query.split('&'));
            parameters
                .map(Self::of_parameter)
                .fold(Self::Read, Ord::max)
        } else {
            let operation = header(AMZ_TARGET).and_then(|target| target.rsplit('.').next());
            if operation.is_some_and(has_verb) {
                Self::Asks
            } else {
                Self::None
            }
        }
    }

    fn of_parameter(parameter: &str) -> Self {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        let asks = name == "watch" || begins_with(name, "wait") || begins_with(name, "Wait");
        if is_among(value, &["0", "0s", "false"]) {
            Self::Read
        } else if asks || is_among(value, &VALUES) {
            Self::Asks
        } else if name == "timeout" || name == "index" {
            Self::Patient
        } else {
            Self::Read
        }
    }
}

fn has_verb(name: &str) -> bool {
    VERBS.iter().any(|verb| begins_with(name, verb))
}

/// Returns whether `word` is the first word of a name in camel case or snake case.
fn begins_with(name: &str, word: &str) -> bool {
    name.strip_prefix(word)
        .is_some_and(|rest| !rest.starts_with(|next: char| next.is_ascii_lowercase()))
}

fn is_among(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| text.eq_ignore_ascii_case(word))
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn a_get_asks_to_wait_in_its_path_or_its_query() {
        for (target, expected) in [
            ("/v1/kv/app?index=17&wait=60000ms", WaitHint::Asks),
            ("/api/v1/pods?resourceVersion=9&watch=true", WaitHint::Asks),
            ("/v2/keys/app?waitIndex=7", WaitHint::Asks),
            ("/?Action=ReceiveMessage&WaitTimeSeconds=20", WaitHint::Asks),
            ("/db/_changes?feed=longpoll", WaitHint::Asks),
            ("/rooms/7/poll", WaitHint::Asks),
            ("/sync?since=9&timeout=30000", WaitHint::Patient),
            ("/api/v1/pods?watch=false", WaitHint::Read),
            ("/watch?v=17&waitlist=1", WaitHint::Read),
            ("/poll/17", WaitHint::Read),
        ] {
            let uri = Uri::from_static(target);
            let hint = WaitHint::of(false, &Method::GET, &uri, &HeaderMap::new());
            assert_eq!(hint, expected, "{target}");
        }
    }

    #[test]
    fn a_call_asks_to_wait_by_its_name_and_is_patient_by_its_deadline() {
        for (target, name, value, expected) in [
            ("/a.B/PollTaskQueue", GRPC_TIMEOUT, "5S", WaitHint::Asks),
            ("/a.B/GetHistory", GRPC_TIMEOUT, "65S", WaitHint::Patient),
            ("/a.B/Pollinate", GRPC_TIMEOUT, "30S", WaitHint::None),
            ("/", AMZ_TARGET, "AmazonSQS.ReceiveMessage", WaitHint::Asks),
            ("/?wait=1", AMZ_TARGET, "AmazonSQS.Send", WaitHint::None),
        ] {
            let grpc = name == GRPC_TIMEOUT;
            let headers = HeaderMap::from_iter([(name, HeaderValue::from_static(value))]);
            let hint = WaitHint::of(grpc, &Method::POST, &Uri::from_static(target), &headers);
            assert_eq!(hint, expected, "{target}");
        }
    }
}
