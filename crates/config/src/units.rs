//! Parses and formats durations, sizes and shares in the notation of the fleet file.

use std::time::Duration;

/// Parses a duration such as `30s`, `1.5m`, `250ms`, `2h` or `1m30s`, rounded to whole
/// milliseconds.
pub fn duration(text: &str) -> Option<Duration> {
    let mut rest = text;
    let mut total = 0.0;
    let mut above = f64::INFINITY;
    while !rest.is_empty() {
        let unit_at = rest.find(|c: char| c.is_ascii_alphabetic())?;
        let (number, from) = rest.split_at(unit_at);
        let end = from.find(|c: char| !c.is_ascii_alphabetic());
        let (unit, after) = from.split_at(end.unwrap_or(from.len()));
        let millis = match unit {
            "ms" => 1.0,
            "s" => 1_000.0,
            "m" => 60_000.0,
            "h" => 3_600_000.0,
            _ => return None,
        };
        // Units must go from largest to smallest, because `30s1m` is probably a typo.
        if millis >= above {
            return None;
        }
        above = millis;
        total += plain_number(number.trim_end())? * millis;
        rest = after.trim_start();
    }
    // Reject durations longer than about a century. That bound exceeds every setting's range and is
    // far from overflowing.
    (above.is_finite() && total < 3.2e12).then(|| Duration::from_millis(total.round() as u64))
}

/// Returns whether a duration has several units, as in `1m30s`.
pub(crate) fn has_parts(text: &str) -> bool {
    let unit_ends = |pair: &[u8]| pair[0].is_ascii_alphabetic() && !pair[1].is_ascii_alphabetic();
    text.trim().as_bytes().windows(2).any(unit_ends)
}

/// Parses a size such as `64KiB`, `1MiB` or `512B` into bytes.
pub(crate) fn bytes(text: &str) -> Option<u64> {
    let unit_at = text.find(|c: char| c.is_ascii_alphabetic())?;
    let (number, unit) = text.split_at(unit_at);
    let unit = match unit {
        "B" => 1_u64,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        _ => return None,
    };
    let bytes = plain_number(number.trim_end())? * unit as f64;
    (bytes < 1e15).then_some(bytes.round() as u64)
}

/// Parses a percentage into a fraction, so that `50%` becomes 0.5.
pub(crate) fn percentage(text: &str) -> Option<f64> {
    Some(plain_number(text.strip_suffix('%')?.trim_end())? / 100.0)
}

/// Parses a share such as `50%` or `0.5` into a value from 0 to 1.
pub fn share(text: &str) -> Option<f64> {
    let share = percentage(text).or_else(|| plain_number(text))?;
    (share <= 1.0).then_some(share)
}

/// Parses digits with at most one decimal point. Signs, exponents, `inf` and `nan` are rejected.
fn plain_number(text: &str) -> Option<f64> {
    let plain = text.starts_with(|c: char| c.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_digit() || c == '.');
    plain.then(|| text.parse().ok()).flatten()
}

/// Parses a number such as `20`, `0.5` or `1e+06`. A leading zero, as in `010`, is rejected because
/// some parsers read it as octal.
pub(crate) fn number(text: &str) -> Option<f64> {
    let (digits, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let zero_in_front = digits.len() > 1 && digits.starts_with('0') && !digits.starts_with("0.");
    let power: i32 = exponent.parse().ok()?;
    let plain = plain_number(digits).is_some() && !zero_in_front && power.abs() < 100;
    plain.then(|| text.parse().ok()).flatten()
}

/// Formats a duration in the largest unit that represents it exactly.
pub fn show_duration(duration: Duration) -> String {
    match duration.as_millis() {
        0 => "0s".to_owned(),
        ms if ms % 3_600_000 == 0 => format!("{}h", ms / 3_600_000),
        ms if ms % 60_000 == 0 => format!("{}m", ms / 60_000),
        ms if ms % 1_000 == 0 => format!("{}s", ms / 1_000),
        ms => format!("{ms}ms"),
    }
}

/// Formats a size in the largest unit that represents it exactly.
pub(crate) fn show_bytes(bytes: u64) -> String {
    match bytes {
        0 => "0B".to_owned(),
        b if b % (1 << 30) == 0 => format!("{}GiB", b >> 30),
        b if b % (1 << 20) == 0 => format!("{}MiB", b >> 20),
        b if b % (1 << 10) == 0 => format!("{}KiB", b >> 10),
        b => format!("{b}B"),
    }
}

/// Formats a share as a percentage.
pub(crate) fn show_share(share: f64) -> String {
    let percent = (share * 1e6).round() / 1e4;
    format!("{percent}%")
}
