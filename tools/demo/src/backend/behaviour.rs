//! The scripted behaviour of a demo backend: a response, and the set of requests that receive it.
//! All other requests are served normally.

use std::{str::FromStr, time::Duration};

/// What a scripted backend currently does with requests.
#[derive(Debug, Clone, PartialEq)]
pub struct Behaviour {
    /// The response that affected requests receive.
    pub answer: Answer,
    /// The requests that are affected. All others receive a 200 response.
    pub affected: Affected,
}

/// A way in which a scripted backend responds to a request.
#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    /// Responds with 200, or with gRPC status 0 (OK).
    Ok,
    /// Responds with the given HTTP status. A gRPC request receives the equivalent gRPC status.
    Status {
        /// The HTTP status code, from 200 to 599.
        code: u16,
        /// The value of the `Retry-After` header, which is sent in whole seconds.
        retry_after: Option<Duration>,
    },
    /// Responds with 200 after the given delay.
    Slow(Duration),
    /// Responds with 200 after one of a fixed number of workers has processed the request. This
    /// models a real capacity of `workers` / `time` requests per second, with an unbounded queue in
    /// front. A request is processed even if its client has disconnected.
    Work {
        /// The number of requests that are processed concurrently.
        workers: u32,
        /// The processing time of each request.
        time: Duration,
    },
    /// Reads the request and never responds.
    Hang,
    /// Closes the connection without responding.
    Reset,
    /// Closes the port and all open connections, regardless of which requests are affected.
    Refuse,
}

/// The set of requests that receive a scripted response.
#[derive(Debug, Clone, PartialEq)]
pub enum Affected {
    /// All requests.
    Everyone,
    /// A random share of the requests, from 0 to 1.
    Share(f64),
    /// Requests whose [`super::MARK`] header has one of these values. This simulates a broken
    /// network path between some agents and the backend.
    Marked(Vec<String>),
    /// Requests above this rate per second. This simulates a limited capacity.
    Beyond(u32),
}

impl Behaviour {
    /// Serves every request normally.
    pub fn ok() -> Self {
        Self::all(Answer::Ok)
    }

    /// Applies `answer` to all requests.
    pub fn all(answer: Answer) -> Self {
        Self {
            answer,
            affected: Affected::Everyone,
        }
    }

    /// Responds to all requests with the status `code`.
    pub fn status(code: u16) -> Self {
        Self::all(Answer::Status {
            code,
            retry_after: None,
        })
    }

    /// Fails a random `share` of the requests with status 500.
    pub fn flaky(share: f64) -> Self {
        Self {
            affected: Affected::Share(share),
            ..Self::status(500)
        }
    }

    /// Responds with 503 to requests above the rate `per_second`.
    pub fn capacity(per_second: u32) -> Self {
        Self {
            affected: Affected::Beyond(per_second),
            ..Self::status(503)
        }
    }

    /// Processes requests with a fixed number of workers, each of which takes `time` per request.
    pub fn workers(workers: u32, time: Duration) -> Self {
        Self::all(Answer::Work { workers, time })
    }

    /// Closes the connection of requests that came through one of the agents named in `marks`.
    pub fn broken_path<S: Into<String>>(marks: impl IntoIterator<Item = S>) -> Self {
        let marks = marks.into_iter().map(Into::into).collect();
        Self {
            answer: Answer::Reset,
            affected: Affected::Marked(marks),
        }
    }

    /// Returns whether this behaviour closes the backend's port.
    pub fn refuses(&self) -> bool {
        self.answer == Answer::Refuse
    }
}

/// A description of the strings that parse as a [`Behaviour`], for error messages.
pub const WORDS: &str = "ok, a status such as 503 or 503:2s (with Retry-After), refuse, hang, reset, \
     slow:500ms, fail:5%, capacity:100 or workers:40x100ms";

impl FromStr for Behaviour {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("unknown behaviour {text:?}; allowed: {WORDS}");
        let (word, value) = match text.split_once(':') {
            Some((word, value)) => (word, Some(value)),
            None => (text, None),
        };
        Ok(match (word, value) {
            ("ok", None) => Self::ok(),
            ("refuse", None) => Self::all(Answer::Refuse),
            ("hang", None) => Self::all(Answer::Hang),
            ("reset", None) => Self::all(Answer::Reset),
            ("slow", Some(value)) => Self::all(Answer::Slow(duration(value).ok_or_else(wrong)?)),
            ("fail", Some(value)) => Self::flaky(percent(value).ok_or_else(wrong)?),
            ("capacity", Some(value)) => Self::capacity(value.parse().map_err(|_| wrong())?),
            ("workers", Some(value)) => {
                let (workers, time) = value.split_once('x').ok_or_else(wrong)?;
                let workers = workers.parse().ok().filter(|workers| *workers > 0);
                Self::workers(
                    workers.ok_or_else(wrong)?,
                    duration(time).ok_or_else(wrong)?,
                )
            }
            (code, value) => {
                let code = code.parse().ok().filter(|code| (200..600).contains(code));
                let retry_after = value.map(|v| duration(v).ok_or_else(wrong)).transpose()?;
                Self::all(Answer::Status {
                    code: code.ok_or_else(wrong)?,
                    retry_after,
                })
            }
        })
    }
}

pub(super) fn duration(text: &str) -> Option<Duration> {
    let ms = |number: &str, unit: f64| {
        let ms = number.parse::<f64>().ok()? * unit;
        (0.0..=3_600_000.0)
            .contains(&ms)
            .then(|| Duration::from_micros((ms * 1000.0) as u64))
    };
    match text.strip_suffix("ms") {
        Some(number) => ms(number, 1.0),
        None => ms(text.strip_suffix('s')?, 1000.0),
    }
}

fn percent(text: &str) -> Option<f64> {
    let share = text.strip_suffix('%')?.parse::<f64>().ok()? / 100.0;
    (0.0..=1.0).contains(&share).then_some(share)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_say_what_they_mean() {
        let retry = |s| Some(Duration::from_secs(s));
        let status = |code, retry_after| Behaviour::all(Answer::Status { code, retry_after });
        let cases = [
            ("ok", Behaviour::ok()),
            ("503", status(503, None)),
            ("503:2s", status(503, retry(2))),
            (
                "slow:500ms",
                Behaviour::all(Answer::Slow(Duration::from_millis(500))),
            ),
            ("fail:5%", Behaviour::flaky(0.05)),
            ("capacity:100", Behaviour::capacity(100)),
            (
                "workers:40x100ms",
                Behaviour::workers(40, Duration::from_millis(100)),
            ),
            ("refuse", Behaviour::all(Answer::Refuse)),
        ];
        for (text, meaning) in cases {
            assert_eq!(text.parse(), Ok(meaning), "{text}");
        }
    }

    #[test]
    fn other_words_are_refused_with_what_is_allowed() {
        for text in [
            "",
            "okay",
            "99",
            "600",
            "slow",
            "slow:5",
            "slow:-1s",
            "fail:101%",
            "capacity:x",
            "workers:0x1s",
            "workers:4",
            "ok:1",
        ] {
            let error = text.parse::<Behaviour>().expect_err(text);
            assert!(error.contains("allowed: ok, a status"), "{error}");
        }
    }
}
