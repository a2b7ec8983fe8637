//! Formats API values, such as states, rates and times, compactly enough for table cells.

use std::time::{Duration, SystemTime};

use jiff::{RoundMode, Span, SpanRound, Unit};
use prost_types::Timestamp;
use rampmeter_api::v1::{BreakerState, ByPriority, EventKind, Mode, Scope, TripReason, Version};

use crate::style::{Tone, Word};

pub(crate) fn state(state: BreakerState) -> Word {
    match state {
        BreakerState::Closed => Word::new("CLOSED", Tone::Good),
        BreakerState::Open => Word::new("OPEN", Tone::Bad),
        BreakerState::HalfOpen => Word::new("HALF_OPEN", Tone::Warn),
        BreakerState::Unspecified => Word::new("?", Tone::Faint),
    }
}

pub(crate) fn mode(mode: Mode) -> &'static str {
    mode.word()
}

pub(crate) fn scope(scope: Scope, subject: &str) -> String {
    match (scope.word(), subject) {
        ("UNSPECIFIED", _) => "-".to_owned(),
        (scope, "") => scope.to_owned(),
        (scope, subject) => format!("{scope} {subject}"),
    }
}

pub(crate) fn kind(kind: EventKind) -> &'static str {
    kind.word()
}

pub(crate) fn reason(reason: TripReason) -> String {
    reason.word().to_ascii_lowercase().replace('_', " ")
}

pub(crate) fn version(version: Option<Version>) -> String {
    version.map_or("-".to_owned(), |v| format!("{}.{}", v.epoch, v.revision))
}

/// Formats a share from 0 to 1 as a rounded percentage. The result is 0% or 100% only if the share
/// is exactly 0 or 1.
pub(crate) fn percent(share: f64) -> String {
    let rounded = match share * 100.0 {
        p if p > 99.0 && p < 100.0 => (p * 10.0).floor() / 10.0,
        p if p > 0.0 && p < 0.1 => 0.1,
        p if p < 10.0 => (p * 10.0).round() / 10.0,
        p => p.round(),
    };
    format!("{rounded}%")
}

pub(crate) fn admission(share: f64) -> Word {
    let tone = match share {
        s if s >= 1.0 => Tone::Plain,
        s if s > 0.0 => Tone::Warn,
        _ => Tone::Bad,
    };
    Word::new(percent(share), tone)
}

/// Formats a count with a singular or plural noun, as in `1 agent` or `2 agents`.
pub(crate) fn count(count: u32, of: &str) -> String {
    let s = if count == 1 { "" } else { "s" };
    format!("{count} {of}{s}")
}

/// Formats a per-second rate, with one decimal place if it is below 10.
pub(crate) fn rate(rate: f64) -> String {
    match rate {
        0.0 => "0".to_owned(),
        r if r < 10.0 => format!("{r:.1}"),
        r => format!("{r:.0}"),
    }
}

/// Formats the rate of each priority, as in `CRITICAL 40, LOW 60`. Priorities without traffic are
/// omitted.
pub(crate) fn by_priority(rates: &ByPriority) -> String {
    let ByPriority {
        critical,
        high,
        normal,
        low,
    } = *rates;
    let all = [
        ("CRITICAL", critical),
        ("HIGH", high),
        ("NORMAL", normal),
        ("LOW", low),
    ];
    let some = all.iter().filter(|(_, rate)| *rate > 0.0);
    let words: Vec<_> = some
        .map(|(name, of)| format!("{name} {}", rate(*of)))
        .collect();
    words.join(", ")
}

/// Returns the total request rate across all four priorities.
pub(crate) fn total(rates: &ByPriority) -> f64 {
    rates.critical + rates.high + rates.normal + rates.low
}

/// Formats a duration with at most two units, as in `3m 12s`.
pub(crate) fn duration(duration: Duration) -> String {
    let smallest = match duration.as_secs() {
        0 if duration.is_zero() => Unit::Second,
        0 => return format!("{}ms", duration.as_millis().max(1)),
        1..10 if duration.subsec_millis() >= 50 => {
            return format!("{:.1}s", duration.as_secs_f64());
        }
        1..3600 => Unit::Second,
        3600..86_400 => Unit::Minute,
        _ => Unit::Hour,
    };
    let units = SpanRound::new().largest(Unit::Day).smallest(smallest);
    let units = units.mode(RoundMode::Trunc).days_are_24_hours();
    let span = Span::try_from(duration).and_then(|span| span.round(units));
    span.map_or("-".to_owned(), |span| format!("{span:#}"))
}

pub(crate) fn wire_duration(wire: Option<prost_types::Duration>) -> String {
    let known = wire.and_then(|wire| Duration::try_from(wire).ok());
    known.map_or("-".to_owned(), duration)
}

/// Formats a timestamp in UTC, as in `2026-11-23 14:02:11.123`.
pub(crate) fn clock(at: Option<Timestamp>) -> String {
    utc(at, "%F %T%.3f")
}

/// Formats a timestamp in UTC with a `strftime` format.
pub(crate) fn utc(at: Option<Timestamp>, format: &str) -> String {
    let at = at.and_then(|at| jiff::Timestamp::new(at.seconds, at.nanos).ok());
    at.map_or("-".to_owned(), |at| at.strftime(format).to_string())
}

/// Formats the time elapsed since `at`. A future time counts as zero, because the control plane's
/// clock may be ahead of this host's.
pub(crate) fn ago(at: Option<Timestamp>, now: SystemTime) -> String {
    let at = at.and_then(|at| SystemTime::try_from(at).ok());
    at.map_or("-".to_owned(), |at| {
        duration(now.duration_since(at).unwrap_or_default())
    })
}

/// Formats the time remaining until `at`, as in `in 18s`, or `now` if that time has passed.
pub(crate) fn until(at: Option<Timestamp>, now: SystemTime) -> Option<String> {
    let at = SystemTime::try_from(at?).ok()?;
    match at.duration_since(now) {
        Ok(left) if left >= Duration::from_millis(1) => Some(format!("in {}", duration(left))),
        _ => Some("now".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_two_units_at_most() {
        for (ms, expected) in [
            (0, "0s"),
            (7, "7ms"),
            (1_000, "1s"),
            (1_500, "1.5s"),
            (59_999, "59s"),
            (60_000, "1m"),
            (192_000, "3m 12s"),
            (7_380_000, "2h 3m"),
            (93_784_000, "1d 2h"),
        ] {
            assert_eq!(duration(Duration::from_millis(ms)), expected);
        }
    }

    #[test]
    fn a_time_always_has_three_decimals() {
        let at = |nanos| Some(Timestamp { seconds: 61, nanos });
        assert_eq!(clock(at(0)), "1970-01-01 00:01:01.000");
        assert_eq!(clock(at(999_999_999)), "1970-01-01 00:01:01.999");
    }

    #[test]
    fn only_all_and_nothing_are_shown_as_such() {
        for (share, expected) in [
            (0.0, "0%"),
            (0.0001, "0.1%"),
            (0.05, "5%"),
            (0.123, "12%"),
            (0.9999, "99.9%"),
            (1.0, "100%"),
        ] {
            assert_eq!(percent(share), expected);
        }
    }

    #[test]
    fn a_clock_that_is_behind_shows_no_negative_time() {
        let at = Timestamp {
            seconds: 100,
            nanos: 0,
        };
        let before = SystemTime::UNIX_EPOCH + Duration::from_secs(99);
        let after = SystemTime::UNIX_EPOCH + Duration::from_secs(130);
        assert_eq!(ago(Some(at), before), "0s");
        assert_eq!(ago(Some(at), after), "30s");
        assert_eq!(until(Some(at), before).as_deref(), Some("in 1s"));
        assert_eq!(until(Some(at), after).as_deref(), Some("now"));
        assert_eq!(
            (ago(None, after), until(None, after)),
            ("-".to_owned(), None)
        );
    }

    #[test]
    fn every_enum_value_has_a_word_of_its_own() {
        assert_eq!(kind(EventKind::TrialLost), "TRIAL_LOST");
        assert_eq!(reason(TripReason::SlowCallRate), "slow call rate");
        assert_eq!(scope(Scope::Pop, "fra1"), "POP fra1");
        assert_eq!(scope(Scope::Unspecified, ""), "-");
        assert_eq!(mode(Mode::ForcedOpen), "FORCED_OPEN");
    }
}
