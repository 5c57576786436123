//! Tells whether the bytes of an upload still leave this host.
//!
//! A whole piece fits into a socket's buffer, so the writes to the socket say nothing about a slow line. The kernel's
//! table of TCP sockets does: it has the bytes that the peer has not yet acknowledged.
//!
//! The HTTP client does not tell which socket a request uses. But the socket of an upload has waiting bytes until the
//! upload is through. So all sockets of this process are candidates, and each one drops out when it is first seen empty.

use std::collections::{HashMap, HashSet};
use std::fs;

/// Watches one upload.
#[derive(Default)]
pub struct Flow {
    /// The sockets that have had waiting bytes at every look. `None` before the first look.
    candidates: Option<Queues>,
}

/// The bytes that wait in each socket, by the socket's inode. Empty sockets are left out.
type Queues = HashMap<u64, u64>;

impl Flow {
    /// Whether bytes may have left since the last call. Always false on a host without `/proc`.
    pub fn has_moved(&mut self) -> bool {
        self.compare(queues_of_process())
    }

    fn compare(&mut self, mut queues: Queues) -> bool {
        let has_moved = match &self.candidates {
            Some(earlier) => {
                queues.retain(|inode, _| earlier.contains_key(inode));
                queues != *earlier
            }
            None => !queues.is_empty(),
        };
        self.candidates = Some(queues);
        has_moved
    }
}

fn queues_of_process() -> Queues {
    let own = sockets_of_process();
    let mut queues = Queues::new();
    for path in ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"] {
        let table = fs::read_to_string(path).unwrap_or_default();
        let rows = table.lines().filter_map(parse_row);
        queues.extend(rows.filter(|(inode, waiting_bytes)| *waiting_bytes > 0 && own.contains(inode)));
    }
    queues
}

/// The inodes of this process's sockets.
fn sockets_of_process() -> HashSet<u64> {
    let Ok(descriptors) = fs::read_dir("/proc/self/fd") else { return HashSet::new() };
    let links = descriptors.flatten().filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
    links.filter_map(|link| link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()).collect()
}

/// The inode of a socket and its waiting bytes, from a row of the table that proc_net(5) describes.
fn parse_row(row: &str) -> Option<(u64, u64)> {
    let columns: Vec<&str> = row.split_whitespace().collect();
    let (waiting_bytes, _received_bytes) = columns.get(4)?.split_once(':')?;
    let waiting_bytes = u64::from_str_radix(waiting_bytes, 16).ok()?;
    let inode = columns.get(9)?.parse().ok()?;
    Some((inode, waiting_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stuck_socket_and_later_uploads_are_no_flow() {
        let mut flow = Flow::default();
        assert!(flow.compare([(1, 900), (2, 900)].into()));
        assert!(flow.compare([(1, 800)].into()));
        assert!(!flow.compare([(1, 800), (2, 500)].into()));
        assert!(flow.compare([(2, 400)].into()));
        assert!(!flow.compare([(1, 300), (2, 300)].into()));
    }
}
