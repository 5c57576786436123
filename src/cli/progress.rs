//! The progress of long commands, on standard error: a bar on a terminal, and elsewhere a line now and then.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::{duration, one_line, size};
use block_io::pass::{JobMeter, JobStatus, Progress, Watcher};

/// Whether standard error can show bars. A terminal cannot if TERM is not set, or `dumb`.
pub fn has_bars() -> bool {
    !ProgressDrawTarget::stderr().is_hidden()
}

/// Shows the line of a job, as `disk status` has it. The bar disappears when the meter is dropped.
pub struct Meter {
    job: JobMeter,
    /// The node whose copy a resync writes.
    node: Option<String>,
    bar: ProgressBar,
    lines: LineTimer,
}

impl Default for Meter {
    fn default() -> Meter {
        let bar = ProgressBar::no_length().with_style(style(""));
        Meter { job: JobMeter::default(), node: None, bar, lines: LineTimer::start() }
    }
}

impl Watcher for Meter {
    fn advanced(&mut self, progress: Progress) {
        let now = Instant::now();
        self.job.note(progress, now);
        if let Some(status) = self.job.status(now) {
            self.show(&JobStatus { node: self.node.clone(), ..status });
        }
    }

    fn trouble(&mut self, reason: &str) {
        self.job.note_error(reason);
        self.beside(|| log::warn!("{reason}"));
    }
}

impl Meter {
    /// A meter for the resync of the copy on a node.
    pub fn of_copy(node: &str) -> Meter {
        let mut meter = Meter::default();
        meter.node = Some(node.to_owned());
        meter
    }

    /// Shows a job that another process measures.
    pub fn show(&mut self, status: &JobStatus) {
        if !self.bar.is_hidden() {
            draw(&self.bar, status);
        } else if self.lines.is_due(Instant::now()) {
            log::info!("{}", job_line(status));
        }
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
struct LineTimer {
    next: Instant,
}

impl LineTimer {
    fn start() -> LineTimer {
        LineTimer { next: Instant::now() + FIRST_LINE }
    }

    fn is_due(&mut self, now: Instant) -> bool {
        if now < self.next {
            return false;
        }
        self.next = now + LINE_INTERVAL;
        true
    }
}

/// Shows a job in a bar.
pub fn draw(bar: &ProgressBar, status: &JobStatus) {
    bar.set_style(style("{bar:10} {wide_msg}"));
    bar.set_length(status.progress.total_bytes.unwrap_or(u64::MAX));
    bar.set_position(status.progress.done_bytes);
    bar.set_message(job_line(status));
}

/// Describes a job, such as `export: 600 MiB of 2 GiB (29 %), 60 MiB/s, 24 s left`.
pub fn job_line(status: &JobStatus) -> String {
    let Progress { job, done_bytes, total_bytes, .. } = status.progress;
    let mut text = job.to_string();
    if let Some(subject) = status.node.as_ref().or(status.file.as_ref()) {
        text += &format!(" of {subject}");
    }
    text += &format!(": {}", size::rounded(done_bytes));
    if let Some(total_bytes @ 1..) = total_bytes {
        text += &format!(" of {} ({} %)", size::rounded(total_bytes), size::percent(done_bytes, total_bytes));
    }
    if let Some(rate) = status.bytes_per_second {
        text += &format!(", {}/s", size::rounded(rate));
    }
    if let Some(seconds) = status.seconds_left {
        text += &format!(", {} left", duration::rounded(seconds));
    }
    if let Some(error) = &status.last_error {
        text += &format!("; last error: {error}");
    }
    one_line(&text)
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
    use block_io::pass::JobKind;

    #[test]
    fn progress_lines_begin_after_ten_seconds_and_come_once_a_minute() {
        let mut lines = LineTimer::start();
        let begun = lines.next - FIRST_LINE;
        let due = (0..140).filter(|&second| lines.is_due(begun + Duration::from_secs(second)));
        assert_eq!(due.collect::<Vec<_>>(), [10, 70, 130]);
    }

    #[test]
    fn progress_line_has_only_what_is_known() {
        let line = |done_bytes, total_bytes| {
            let begun = Instant::now();
            let now = begun + Duration::from_secs(10);
            let mut meter = JobMeter::default();
            meter.note(Progress::of_data(JobKind::Import, 0, total_bytes), begun);
            meter.note(Progress::of_data(JobKind::Import, done_bytes, total_bytes), now);
            job_line(&meter.status(now).unwrap())
        };
        assert_eq!(line(600 << 20, Some(2 << 30)), "import: 600 MiB of 2 GiB (29 %), 60 MiB/s, 24 s left");
        assert_eq!(line(600 << 20, None), "import: 600 MiB, 60 MiB/s");
        assert_eq!(line(0, Some(1 << 30)), "import: 0 bytes of 1 GiB (0 %), 0 bytes/s");
    }
}
