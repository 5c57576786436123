//! The words for times, which all settings and options share.

use std::time::Duration;

use crate::settings;

/// Parses a whole number with a unit, such as `30s`, `7 days` or `1y`. A year has 365 days.
pub fn parse(text: &str) -> Option<Duration> {
    let digits = text.find(|c: char| !c.is_ascii_digit())?;
    let (number, unit) = text.split_at(digits);
    let milliseconds = match unit.trim_start() {
        "ms" => 1,
        "s" | "second" | "seconds" => 1000,
        "m" | "minute" | "minutes" => 60_000,
        "h" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => DAY_MS,
        "w" | "week" | "weeks" => 7 * DAY_MS,
        "y" | "year" | "years" => 365 * DAY_MS,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(milliseconds).map(Duration::from_millis)
}

/// Whether a text says that something is not to happen: `never`, or `off` and the other words of YAML for false.
pub fn is_never(text: &str) -> bool {
    text.eq_ignore_ascii_case("never") || settings::boolean(text) == Some(false)
}

pub const DAY: Duration = Duration::from_millis(DAY_MS);
/// The delay that stands for `never`.
pub const NEVER: Duration = Duration::from_millis(100 * 365 * DAY_MS);
const DAY_MS: u64 = 86_400_000;

/// Formats a time with one unit: `45 s`, `12 minutes`, `3 hours` or `5 days`.
pub fn rounded(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} minutes", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}
