//! Logs which copy in sync is slow to answer, since every write of the guest waits for it.
//!
//! A copy that does not answer leaves the in-sync set after the peer timeout. One that answers late, but in time,
//! stays, and only these lines name it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::shared::{Shared, SharedState};
use super::status;
use admin::volume_status::CopyState;
use replication::writer::Time;

/// Detects and logs the copies in sync that stay slow.
#[derive(Debug, Default)]
pub(super) struct SlowCopies {
    checked: Time,
    nodes: BTreeMap<String, Noted>,
}

#[derive(Debug, Default)]
struct Noted {
    /// In how many consecutive checks the node was slow.
    times: u32,
    /// When the log last called the node slow.
    warned: Option<Time>,
    /// True if the last log line about the node says that it is slow.
    is_named: bool,
}

impl SlowCopies {
    /// Checks the copies in sync, once a second.
    pub(super) fn tick(&mut self, shared: &Shared) {
        let now = shared.now();
        if now.since_us(self.checked) < CHECK_US {
            return;
        }
        self.checked = now;
        let status = shared.look(|state: &SharedState| status::of(state, now));
        let in_sync = status.members.iter().filter(|member| member.state == CopyState::InSync);
        let answers: Vec<(&str, u64)> = in_sync.map(|member| (member.node.as_str(), member.answer_us)).collect();
        self.nodes.retain(|node, _| status.members.iter().any(|member| member.node == *node));
        for (node, us) in answers {
            match self.note(now, node, us) {
                Some(Notice::Slow) => log::warn!(
                    "node {node} takes {:.1?} to answer, and all guest writes wait for it: check its disk, its load \
                     and the network",
                    Duration::from_micros(us)
                ),
                Some(Notice::Quick) => log::info!("node {node} answers within {:.1?} again", Duration::from_micros(us)),
                None => {}
            }
        }
    }

    /// Records how long a copy takes to answer, and returns the line to log, if any.
    fn note(&mut self, now: Time, node: &str, us: u64) -> Option<Notice> {
        let noted = self.nodes.entry(node.to_owned()).or_default();
        noted.times = if us >= SLOW_US { noted.times + 1 } else { 0 };
        let may_warn = noted.warned.is_none_or(|warned| now.since_us(warned) >= SILENCE_US);
        if noted.times >= TIMES && !noted.is_named && may_warn {
            noted.warned = Some(now);
            noted.is_named = true;
            return Some(Notice::Slow);
        }
        if noted.is_named && us < SLOW_US / 2 {
            noted.is_named = false;
            return Some(Notice::Quick);
        }
        None
    }
}

/// A log line about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Notice {
    Slow,
    Quick,
}

const CHECK_US: u64 = 1_000_000;
/// The latency from which a copy counts as slow: ten times what a rotating disk takes for a write.
const SLOW_US: u64 = 200_000;
/// After how many slow checks a node is named. By then a short pause is over, and a copy that does not answer at all
/// has left.
const TIMES: u32 = 5;
/// The shortest time between two lines that call a node slow.
const SILENCE_US: u64 = 600 * CHECK_US;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_copy_is_logged_once_and_again_after_ten_minutes() {
        let mut slowness = SlowCopies::default();
        let mut lines = |seconds: std::ops::Range<u64>, us: u64| -> Vec<(u64, Notice)> {
            let note = |second| Some((second, slowness.note(Time(second * CHECK_US), "node-c", us)?));
            seconds.filter_map(note).collect()
        };
        assert_eq!(lines(0..4, 1_400_000), [], "a short pause is not logged");
        assert_eq!(lines(4..5, 1_000), []);
        assert_eq!(lines(5..100, 1_400_000), [(9, Notice::Slow)]);
        assert_eq!(lines(100..101, 1_000), [(100, Notice::Quick)]);
        assert_eq!(lines(101..609, 1_400_000), []);
        assert_eq!(lines(609..2000, 1_400_000), [(609, Notice::Slow)]);
    }
}
