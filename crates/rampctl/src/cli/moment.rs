//! Parses the times given to `--since` and `--until`: an age, or a full or partial UTC timestamp.

use std::time::{Duration, SystemTime};

use jiff::{
    Timestamp,
    civil::{DateTime, Time},
    tz::Offset,
};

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
    let text = Vec::from_iter(text.trim_end_matches('Z').split_whitespace()).join("T");
    // The parsers below would ignore an offset.
    if text
        .split_once([':', 'T', 't'])
        .is_some_and(|(_, rest)| rest.contains(['+', '-', '[']))
    {
        return None;
    }
    let utc = |at: DateTime| SystemTime::try_from(Offset::UTC.to_timestamp(at).ok()?).ok();
    if let Ok(at) = text.parse() {
        return utc(at);
    }
    let time: Time = text.parse().ok().filter(|_| text.contains(':'))?;
    let today = Offset::UTC.to_datetime(Timestamp::try_from(now).ok()?);
    let at = utc(today.date().to_datetime(time))?;
    if at > now {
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
            ("2026-11-23  14:02", "2026-11-23T14:02:00Z"),
            ("2026-11-22", "2026-11-22T00:00:00Z"),
            ("14:02", "2026-11-23T14:02:00Z"),
            ("23:10:05", "2026-11-22T23:10:05Z"),
            ("90m", "2026-11-23T13:00:00Z"),
            ("2d", "2026-11-21T14:30:00Z"),
        ] {
            assert_eq!(parse(text, now), Some(at(expected)), "{text}");
        }
        for text in [
            "",
            "soon",
            "25:00",
            "2026-13-01",
            "14",
            "14:02+02:00",
            "2026-11-23T14+02",
        ] {
            assert_eq!(parse(text, now), None, "{text}");
        }
    }
}
