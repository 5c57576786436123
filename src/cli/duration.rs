//! Durations on the command line, and in texts for people.

use std::time::Duration;

pub use manager::times::rounded;
use manager::times::{self, DAY};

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

/// Parses a time of any length.
pub fn read(text: &str) -> Result<Duration, String> {
    times::parse(text).ok_or_else(|| "write a whole number with ms, s, m, h, d, w or y, such as 30s".to_owned())
}

/// Parses a time with `parse`, or a word for never.
fn or_never(text: &str, parse: fn(&str) -> Result<Duration, String>) -> Result<Duration, String> {
    if times::is_never(text) {
        return Ok(times::NEVER);
    }
    parse(text).map_err(|advice| format!("{advice}, or never"))
}

/// Parses a delay of at most a day, or `never`.
pub fn parse_delay(text: &str) -> Result<Duration, String> {
    or_never(text, parse)
}

/// Parses a delay of a second to a year, or `never`.
pub fn parse_long_delay(text: &str) -> Result<Duration, String> {
    or_never(text, parse_interval)
}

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
    fn every_setting_for_a_time_takes_the_same_words() {
        let parses = |command: &str, option: &str, value: &str| {
            let line = format!("sealblk {command} --{option}={value}");
            <crate::cli::Cli as clap::Parser>::try_parse_from(line.split(' ')).is_ok()
        };
        let serve = "serve d --socket s";
        let settings =
            [(serve, "scrub-every"), (serve, "backup-verify"), ("upkeep", "scrub-every"), ("upkeep", "replace-after")];
        for (command, option) in settings {
            for value in ["off", "never", "false", "2w", "1y", "3days", "48h"] {
                assert!(parses(command, option, value), "{option} {value}");
            }
            assert!(!parses(command, option, "soon") && !parses(command, option, "0d"));
        }
        assert!(parses(serve, "fill-after", "never") && parses(serve, "fill-after", "off"));
        assert_eq!(parse_interval("2w"), Ok(14 * DAY));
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
