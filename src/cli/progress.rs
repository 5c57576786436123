//! The progress of long commands, on standard error: a bar on a terminal, and elsewhere a line now and then.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::{duration, size};

/// Whether standard error can show bars. A terminal cannot if TERM is not set, or `dumb`.
pub fn has_bars() -> bool {
    !ProgressDrawTarget::stderr().is_hidden()
}

/// Shows how many bytes of a long task are done. The bar disappears when the meter is dropped.
pub struct Meter {
    /// The first word of each line, such as `exported`.
    verb: &'static str,
    bar: ProgressBar,
    lines: LineTimer,
}

impl Meter {
    pub fn new(verb: &'static str) -> Meter {
        let bar = ProgressBar::no_length().with_style(style("{bytes} {binary_bytes_per_sec}"));
        Meter { verb, bar, lines: LineTimer::start() }
    }

    /// Updates the progress. `total_bytes` is `None` if the end is not known, as for a pipe.
    pub fn show(&mut self, done_bytes: u64, total_bytes: Option<u64>) {
        if self.bar.is_hidden() {
            if let Some(elapsed) = self.lines.due(Instant::now()) {
                log::info!("{} {}", self.verb, summary(done_bytes, total_bytes, elapsed));
            }
            return;
        }
        if let Some(total_bytes) = total_bytes
            && self.bar.length() != Some(total_bytes)
        {
            self.bar.set_style(style("{wide_bar} {percent}% {bytes}/{total_bytes} {binary_bytes_per_sec} {eta}"));
            self.bar.set_length(total_bytes);
        }
        self.bar.set_position(done_bytes);
    }

    /// Hides the bar while `say` writes lines to the terminal.
    pub fn beside(&self, say: impl FnOnce()) {
        self.bar.suspend(say);
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Decides when to log a line of progress: never for a short command, and once a minute for a long one.
pub struct LineTimer {
    begun: Instant,
    next: Instant,
}

impl LineTimer {
    pub fn start() -> LineTimer {
        let begun = Instant::now();
        LineTimer { begun, next: begun + FIRST_LINE }
    }

    /// The time since the start, if a line is due now.
    pub fn due(&mut self, now: Instant) -> Option<Duration> {
        if now < self.next {
            return None;
        }
        self.next = now + LINE_INTERVAL;
        Some(now - self.begun)
    }
}

/// Formats a line of progress, such as `600 MiB of 2 GiB (29 %), 60 MiB/s, 24 s left`.
fn summary(done_bytes: u64, total_bytes: Option<u64>, elapsed: Duration) -> String {
    let rate = done_bytes / elapsed.as_secs().max(1);
    let done = size::rounded(done_bytes);
    let speed = size::rounded(rate);
    let Some(total_bytes @ 1..) = total_bytes else { return format!("{done}, {speed}/s") };
    let percent = size::percent(done_bytes, total_bytes);
    let mut text = format!("{done} of {} ({percent} %), {speed}/s", size::rounded(total_bytes));
    if let Some(seconds) = total_bytes.saturating_sub(done_bytes).checked_div(rate) {
        text += &format!(", {} left", duration::rounded(seconds));
    }
    text
}

/// The style of a bar, from a template of the crate `indicatif`.
pub fn style(template: &'static str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is constant")
}

const FIRST_LINE: Duration = Duration::from_secs(10);
const LINE_INTERVAL: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_lines_begin_after_ten_seconds_and_come_once_a_minute() {
        let mut lines = LineTimer::start();
        let begun = lines.begun;
        let due = (0..140).filter(|&second| lines.due(begun + Duration::from_secs(second)).is_some());
        assert_eq!(due.collect::<Vec<_>>(), [10, 70, 130]);
    }

    #[test]
    fn progress_line_has_only_what_is_known() {
        let line = |done, total| summary(done, total, Duration::from_secs(10));
        assert_eq!(line(600 << 20, Some(2 << 30)), "600 MiB of 2 GiB (29 %), 60 MiB/s, 24 s left");
        assert_eq!(line(600 << 20, None), "600 MiB, 60 MiB/s");
        assert_eq!(line(0, Some(1 << 30)), "0 bytes of 1 GiB (0 %), 0 bytes/s");
        assert_eq!(line(0, Some(0)), "0 bytes, 0 bytes/s");
    }
}
