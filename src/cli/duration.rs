//! Durations on the command line, and in texts for people.

use std::time::Duration;

/// Parses a time of at most a day: a whole number with `ms`, `s`, `m`, `h` or `d`, or what [`rounded`] writes.
pub fn parse(text: &str) -> Result<Duration, String> {
    let duration = read(text)?;
    if duration <= DAY { Ok(duration) } else { Err("give at most 24h".to_owned()) }
}

/// Parses how long other nodes may take to answer. That is at least 100 ms, so that each node has a chance.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    let duration = parse(text)?;
    if duration >= PATIENCE_MIN { Ok(duration) } else { Err("give at least 100ms".to_owned()) }
}

/// Parses the interval of a task that runs regularly: a second to a year.
pub fn parse_interval(text: &str) -> Result<Duration, String> {
    let duration = read(text)?;
    let fits = (INTERVAL_MIN..=INTERVAL_MAX).contains(&duration);
    if fits { Ok(duration) } else { Err("give 1s to 366d".to_owned()) }
}

/// Formats a time with one unit: `45 s`, `12 minutes`, `3 hours` or `5 days`.
pub fn rounded(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} minutes", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Parses a time of any length.
pub fn read(text: &str) -> Result<Duration, String> {
    let refused = || "write a whole number with ms, s, m, h or d, such as 30s".to_owned();
    let digits = text.find(|c: char| !c.is_ascii_digit()).ok_or_else(refused)?;
    let (number, unit) = text.split_at(digits);
    let number: u64 = number.parse().map_err(|_| refused())?;
    let milliseconds = match unit.trim_start() {
        "ms" => 1,
        "s" | "second" | "seconds" => 1000,
        "m" | "minute" | "minutes" => 60_000,
        "h" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => 86_400_000,
        _ => return Err(refused()),
    };
    number.checked_mul(milliseconds).map(Duration::from_millis).ok_or_else(refused)
}

const DAY: Duration = Duration::from_secs(24 * 3600);
const PATIENCE_MIN: Duration = Duration::from_millis(100);
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(366 * 24 * 3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed() {
        assert_eq!(parse("30s"), Ok(Duration::from_secs(30)));
        assert_eq!(parse("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(parse("0s"), Ok(Duration::ZERO));
        assert_eq!(parse("24h"), Ok(DAY));
        assert_eq!(parse("1d"), Ok(DAY));
        assert_eq!(parse_timeout("100ms"), Ok(Duration::from_millis(100)));
        assert!(["0s", "99ms", "2d"].iter().all(|text| parse_timeout(text).is_err()));
        for text in ["", "30", "s", "-1s", "1.5s", "1 ", "2d", "25h", "1w", "99999999999999999999s", "1S"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn intervals_are_a_second_to_a_year() {
        assert_eq!(parse_interval("7d"), Ok(7 * DAY));
        assert_eq!(parse_interval("1s"), Ok(Duration::from_secs(1)));
        assert!(parse_interval("0s").is_err() && parse_interval("999ms").is_err() && parse_interval("367d").is_err());
    }

    #[test]
    fn times_are_read_as_they_are_printed() {
        for seconds in [45, 720, 3 * 3600, 5 * 86_400] {
            assert_eq!(parse_interval(&rounded(seconds)), Ok(Duration::from_secs(seconds)));
        }
    }

    #[test]
    fn times_are_displayed_with_one_unit() {
        let shown = [0, 119, 3_599, 172_799, 200_000].map(rounded);
        assert_eq!(shown, ["0 s", "119 s", "59 minutes", "47 hours", "2 days"]);
    }
}
