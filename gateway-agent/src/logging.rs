//! Sets up the agent's log, which is rate-limited to one line per second for each kind of message.
//! Libraries log every client error, and a single client can cause thousands per second.

use std::{
    collections::HashMap,
    fmt::{self, Debug},
    hash::{DefaultHasher, Hash, Hasher},
    io,
    time::Instant,
};

use parking_lot::Mutex;
use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    EnvFilter,
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::{self, Writer},
    },
    registry::LookupSpan,
};

use crate::telemetry::failure_limit::FailureLimit;

/// The maximum number of distinct log messages that the rate limiter tracks. When the table is
/// full, it forgets the messages that have not occurred in the current second.
const MOST_KINDS: usize = 1000;

/// Installs the global logger, which writes text to standard error.
///
/// # Panics
///
/// Panics if a global logger is already installed.
pub fn start(filter: EnvFilter) {
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(process_setup::has_colours(&io::stderr()))
        .fmt_fields(process_setup::log::EscapedFields::default())
        .event_format(Limited::new(format::format()))
        .with_writer(io::stderr)
        .init();
}

/// Installs the global logger like [`start`], but makes it write one JSON object per line.
///
/// # Panics
///
/// Panics if a global logger is already installed.
pub fn start_json(filter: EnvFilter) {
    let limited = Limited {
        is_json: true,
        ..Limited::new(format::json())
    };
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .fmt_fields(format::JsonFields::new())
        .event_format(limited)
        .with_writer(io::stderr)
        .init();
}

/// A log formatter that drops repeats of a message within the same second. The next line of that
/// kind reports how many were dropped. `debug` and `trace` lines are never dropped.
struct Limited<F> {
    format: F,
    is_json: bool,
    since: Instant,
    kinds: Mutex<HashMap<u64, FailureLimit>>,
}

impl<F> Limited<F> {
    fn new(format: F) -> Self {
        Self {
            format,
            is_json: false,
            since: Instant::now(),
            kinds: Mutex::default(),
        }
    }

    /// Applies the rate limit to a log line whose message has the hash `kind`. Returns `None` if
    /// the line must be dropped. If it may be logged, returns how many lines of that kind were
    /// dropped before it.
    fn let_through(&self, kind: u64) -> Option<u64> {
        let second = self.since.elapsed().as_secs();
        let mut kinds = self.kinds.lock();
        if kinds.len() >= MOST_KINDS {
            kinds.retain(|_, flood| flood.is_of(second));
        }
        // If too many different log messages occur in one second, those that do not fit in the
        // table share a single rate limit, so that the table stays bounded.
        let kind = if kinds.len() < MOST_KINDS || kinds.contains_key(&kind) {
            kind
        } else {
            0
        };
        let flood = kinds.entry(kind).or_insert_with(|| FailureLimit::of(1));
        flood.let_through(second)
    }
}

impl<S, N, F> FormatEvent<S, N> for Limited<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let asked_for = *event.metadata().level() > Level::INFO;
        let left_out = if asked_for {
            Some(0)
        } else {
            self.let_through(kind(event))
        };
        match left_out {
            None => Ok(()),
            Some(0) => self.format.format_event(context, writer, event),
            Some(count) => {
                let mut line = String::new();
                let into = Writer::new(&mut line);
                self.format.format_event(context, into, event)?;
                let line = line.trim_end();
                match line.strip_suffix('}').filter(|_| self.is_json) {
                    Some(open) => writeln!(writer, "{open},\"suppressed\":{count}}}"),
                    None => writeln!(writer, "{line} suppressed={count}"),
                }
            }
        }
    }
}

/// Returns the key by which a log event is rate-limited. The agent's own lines are grouped by their
/// text, which contains only configured names. Lines from libraries may contain client data, so
/// they are grouped by call site.
fn kind(event: &Event<'_>) -> u64 {
    let metadata = event.metadata();
    let mut kind = Kind {
        hasher: DefaultHasher::new(),
        fields: match metadata.target() {
            // Events from the `log` crate share one call site, so group them by their `log.*`
            // fields.
            "log" => "log.",
            target if target.starts_with(env!("CARGO_CRATE_NAME")) => "",
            _ => "none",
        },
    };
    metadata.callsite().hash(&mut kind.hasher);
    event.record(&mut kind);
    kind.hasher.finish()
}

struct Kind {
    hasher: DefaultHasher,
    /// Only the log event's fields whose names start with this prefix are hashed into the key by
    /// which the event is rate-limited.
    fields: &'static str,
}

impl Visit for Kind {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name().starts_with(self.fields) {
            format!("{value:?}").hash(&mut self.hasher);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Runs `work` and returns the text that it logged.
    fn logged(work: impl FnOnce()) -> String {
        let lines = Lines::default();
        let into = lines.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(Level::DEBUG)
            .with_ansi(false)
            .event_format(Limited::new(format::format().without_time()))
            .with_writer(move || into.clone())
            .finish();
        tracing::subscriber::with_default(subscriber, work);
        let bytes = lines.0.lock().clone();
        String::from_utf8(bytes).expect("text")
    }

    #[test]
    fn a_flood_of_a_library_is_a_line_a_second_that_says_how_many_there_were() {
        let started = Instant::now();
        let text = logged(|| {
            for client in 0..10_000 {
                tracing::warn!(target: "h2::proto", client, "recv PING ack that we never sent");
                tracing::warn!(target: "h2::proto", client, "this has a place of its own");
            }
        });
        let seconds = started.elapsed().as_secs() as usize + 1;
        for kind in ["recv PING", "a place of its own"] {
            let lines = text.lines().filter(|line| line.contains(kind)).count();
            assert!((1..=seconds).contains(&lines), "{text}");
        }
    }

    #[test]
    fn the_next_line_says_how_many_were_left_out() {
        let limited = Limited::new(());
        assert_eq!(limited.let_through(1), Some(0));
        let left_out = (0..1000)
            .filter(|_| limited.let_through(1).is_none())
            .count();
        assert!(left_out >= 998, "{left_out}");
        let later = Limited {
            since: limited.since - std::time::Duration::from_secs(5),
            ..limited
        };
        assert!(later.let_through(1) > Some(0));
    }

    #[test]
    fn a_json_line_has_that_number_as_a_field() {
        let lines = Lines::default();
        let mut limited = Limited::new(format::json());
        limited.is_json = true;
        let into = lines.clone();
        let subscriber = tracing_subscriber::fmt()
            .event_format(limited)
            .with_writer(move || into.clone())
            .finish();
        let text = || String::from_utf8(lines.0.lock().clone()).unwrap();
        tracing::subscriber::with_default(subscriber, || {
            while !text().contains("suppressed") {
                tracing::warn!("it fails\n}}");
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
        });
        let last: serde_json::Value = serde_json::from_str(text().lines().last().unwrap()).unwrap();
        assert_eq!(last["fields"]["message"], "it fails\n}");
        assert!(last["suppressed"].as_u64() > Some(0), "{last}");
    }

    #[test]
    fn a_flood_of_kinds_is_one_kind() {
        let limited = Limited::new(());
        let began = Instant::now();
        let lines = (1..=100_000).filter(|kind| limited.let_through(*kind).is_some());
        let lines = lines.count();
        let seconds = began.elapsed().as_secs() as usize + 2;
        assert!(lines <= seconds * (MOST_KINDS + 1), "{lines}");
        let kinds = limited.kinds.lock().len();
        assert!(kinds <= MOST_KINDS + 1, "{kinds}");
    }

    #[test]
    fn messages_about_two_things_are_limited_apart_and_debug_is_not_limited() {
        let text = logged(|| {
            for endpoint in ["a", "b", "a", "b"] {
                tracing::warn!(endpoint, "it fails");
                tracing::debug!(endpoint, "tried");
            }
        });
        let count = |what: &str| text.matches(what).count();
        assert!(count("it fails endpoint=\"a\"") >= 1 && count("it fails endpoint=\"b\"") >= 1);
        assert!(count("it fails") < 4, "{text}");
        assert_eq!(count("tried"), 4, "{text}");
    }
}
