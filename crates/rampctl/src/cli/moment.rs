//! Parses the times given to `--since` and `--until`: an age, or a full or partial UTC timestamp.

use std::time::{Duration, SystemTime};

use prost_types::Timestamp;

const DAY: Duration = Duration::from_secs(24 * 3600);

pub(super) fn moment(text: &str) -> Result<SystemTime, String> {
    parse(text.trim(), SystemTime::now()).ok_or_else(|| {
        "use a time in UTC, such as 14:02 or \"2026-11-23 14:02:11\", or an age, such as 2h or 3d"
            .to_owned()
    })
}

/// Parses an age such as `2h`, counted back from `now`, or a UTC timestamp. A time of day without a
/// date means its most recent occurrence, and missing parts of the time are zero.
fn parse(text: &str, now: SystemTime) -> Option<SystemTime> {
    if let Some(ago) = fleet_config::parse_duration(text) {
        return now.checked_sub(ago);
    }
    if let Some(days) = text.strip_suffix('d') {
        return now.checked_sub(DAY.checked_mul(days.trim_end().parse().ok()?)?);
    }
    let text = text.trim_end_matches('Z');
    let (date, time) = match text.split_once([' ', 'T']) {
        Some((date, time)) => (Some(date), time.trim_start()),
        None if text.contains(':') => (None, text),
        None => (Some(text), "00:00"),
    };
    let seconds = if time.matches(':').count() == 1 {
        ":00"
    } else {
        ""
    };
    let today = Timestamp::from(now).to_string();
    let day = date.or_else(|| today.get(..10))?;
    let at: Timestamp = format!("{day}T{time}{seconds}Z").parse().ok()?;
    let at = SystemTime::try_from(at).ok()?;
    if date.is_none() && at > now {
        at.checked_sub(DAY)
    } else {
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_the_tables_show_them_and_shorter() {
        let at = |text: &str| SystemTime::try_from(text.parse::<Timestamp>().unwrap()).unwrap();
        let now = at("2026-11-23T14:30:00Z");
        for (text, expected) in [
            ("2026-11-23 14:02:11.123", "2026-11-23T14:02:11.123Z"),
            ("2026-11-23T14:02:11Z", "2026-11-23T14:02:11Z"),
            ("2026-11-23 14:02", "2026-11-23T14:02:00Z"),
            ("2026-11-22", "2026-11-22T00:00:00Z"),
            ("14:02", "2026-11-23T14:02:00Z"),
            ("23:10:05", "2026-11-22T23:10:05Z"),
            ("90m", "2026-11-23T13:00:00Z"),
            ("2d", "2026-11-21T14:30:00Z"),
        ] {
            assert_eq!(parse(text, now), Some(at(expected)), "{text}");
        }
        for text in ["", "soon", "25:00", "2026-13-01", "14"] {
            assert_eq!(parse(text, now), None, "{text}");
        }
    }
}
