//! The progress of copies that are syncing: their rate, the time left, and a bar for each.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::Write;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar};

use super::status::state_name;
use crate::cli::{duration, one_line, progress, size};
use admin::volume_status::{CopyState, MemberStatus, ReplicationStatus};

/// How fast copies are syncing, measured from one status to the next.
#[derive(Default)]
pub struct Pace {
    nodes: BTreeMap<String, ResyncProgress>,
}

/// The measurement of one copy's resync.
struct ResyncProgress {
    began: Instant,
    /// What the copy lacked at `began`.
    first_bytes: u64,
    /// What the copy lacked at `now`. At most `first_bytes`.
    bytes: u64,
    now: Instant,
}

impl Pace {
    /// Takes a new status into the measurement.
    pub(super) fn note(&mut self, status: &ReplicationStatus, now: Instant) {
        for MemberStatus { node, behind_bytes, .. } in &status.members {
            let bytes = *behind_bytes;
            match self.nodes.get_mut(node) {
                // The guest's writes add to what is left. That lowers the rate, and does not end the measurement.
                Some(progress) if (1..=progress.first_bytes).contains(&bytes) => {
                    progress.bytes = bytes;
                    progress.now = now;
                }
                _ => _ = self.nodes.insert(node.clone(), ResyncProgress { began: now, first_bytes: bytes, bytes, now }),
            }
        }
    }

    /// The text that follows a copy's state: how much the copy lacks and, once they are known, the rate and the time
    /// left.
    pub(super) fn to_go(&self, member: &MemberStatus) -> String {
        if member.behind_bytes == 0 {
            return String::new();
        }
        let mut text = format!(", up to {} to go", size::rounded(member.behind_bytes));
        if let Some((rate, left)) = self.of(&member.node) {
            text += &format!(", {}/s, {} left", size::rounded(rate), duration::rounded(left.as_secs()));
        }
        text
    }

    /// The rate of a node's resync in bytes a second, and the time left at that rate. `None` until there is progress.
    fn of(&self, node: &str) -> Option<(u64, Duration)> {
        let progress = self.nodes.get(node)?;
        let seconds = progress.now.saturating_duration_since(progress.began).as_secs_f64();
        let done = progress.first_bytes - progress.bytes;
        if seconds < 0.5 || done == 0 {
            return None;
        }
        let rate = done as f64 / seconds;
        let left = Duration::try_from_secs_f64(progress.bytes as f64 / rate).unwrap_or(Duration::MAX);
        Some((rate as u64, left))
    }

    fn first_bytes(&self, node: &str) -> u64 {
        match self.nodes.get(node) {
            Some(progress) => progress.first_bytes,
            None => 0,
        }
    }
}

/// A progress bar for each copy.
#[derive(Default)]
pub(super) struct Bars {
    all: MultiProgress,
    of: RefCell<Vec<ProgressBar>>,
}

impl Bars {
    pub(super) fn show(&self, status: &ReplicationStatus, pace: &Pace) {
        let mut bars = self.of.borrow_mut();
        while bars.len() < status.present().count() {
            bars.push(self.all.add(ProgressBar::new(1)));
        }
        for (bar, member) in bars.iter().zip(status.present()) {
            let all = pace.first_bytes(&member.node).max(1);
            bar.set_length(all);
            let is_offline = member.state != CopyState::InSync && !member.connected;
            bar.set_style(progress::style(if is_offline { OFFLINE } else { USUAL }));
            bar.set_position(if is_offline { 0 } else { all - member.behind_bytes.min(all) });
            bar.set_message(one_line(&line(member, status, pace)));
        }
    }

    /// Hides the bars while `say` writes lines to the terminal.
    pub(super) fn beside(&self, say: impl FnOnce()) {
        self.all.suspend(say);
    }

    /// Leaves the bars on the terminal, and the cursor below them.
    pub(super) fn leave(self) {
        self.of.borrow().iter().for_each(ProgressBar::abandon);
        let _ = writeln!(std::io::stderr());
    }
}

/// Describes a copy, such as `node-d syncing, up to 404 MiB to go, 16 MiB/s, 25 s left`.
pub(super) fn line(member: &MemberStatus, status: &ReplicationStatus, pace: &Pace) -> String {
    format!("{} {}{}", member.node, state_name(member, status.source), pace.to_go(member))
}

const USUAL: &str = "{msg:66!} {wide_bar} {percent}%";
const OFFLINE: &str = "{msg:66!.red.bold} {wide_bar} {percent}%";

#[cfg(test)]
mod tests {
    use super::super::status::tests::status;
    use super::*;

    #[test]
    fn time_left_follows_from_progress_also_while_the_guest_writes() {
        let (mut pace, began) = (Pace::default(), Instant::now());
        pace.note(&status(100 << 20), began);
        assert_eq!(pace.of("node-b"), None);
        pace.note(&status(60 << 20), began + Duration::from_secs(4));
        assert_eq!(pace.of("node-b"), Some((10 << 20, Duration::from_secs(6))));
        assert_eq!(pace.of("node-a"), None);
        pace.note(&status(80 << 20), began + Duration::from_secs(5));
        assert_eq!(pace.of("node-b"), Some((4 << 20, Duration::from_secs(20))));
        // It is farther behind than at first: the old rate does not count.
        pace.note(&status(120 << 20), began + Duration::from_secs(6));
        assert_eq!(pace.of("node-b"), None);
    }
}
