//! The bars of `disk status --watch` on a terminal.

use std::cell::RefCell;
use std::io::Write;

use indicatif::{MultiProgress, ProgressBar};

use super::status::state_name;
use crate::cli::{one_line, progress};
use admin::volume_status::{CopyState, ReplicationStatus};
use block_io::pass::JobStatus;

/// A line for each copy, and a progress bar for each job.
#[derive(Default)]
pub(super) struct Bars {
    all: MultiProgress,
    of: RefCell<Vec<ProgressBar>>,
}

impl Bars {
    pub(super) fn show(&self, status: &ReplicationStatus, jobs: &[JobStatus]) {
        let mut bars = self.of.borrow_mut();
        let copies = status.present().count();
        for ended in bars.iter().skip(copies + jobs.len()) {
            self.all.remove(ended);
        }
        bars.resize_with(copies + jobs.len(), || self.all.add(ProgressBar::new(1)));
        for (bar, member) in bars.iter().zip(status.present()) {
            let is_offline = member.state != CopyState::InSync && !member.connected;
            bar.set_style(progress::style(if is_offline { "{msg:.red.bold}" } else { "{msg}" }));
            bar.set_message(one_line(&format!("{} {}", member.node, state_name(member, status.source))));
        }
        for (bar, job) in bars[copies..].iter().zip(jobs) {
            progress::draw(bar, job);
        }
    }

    /// Leaves the bars on the terminal, and the cursor below them.
    pub(super) fn leave(self) {
        self.of.borrow().iter().for_each(ProgressBar::abandon);
        let _ = writeln!(std::io::stderr());
    }
}
