//! The log of a command that waits for upkeep to move copies: how much is left, and what keeps a copy back.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::cli::{output, size};
use manager::site::hosts::{Reading, label};
use model::{ClaimKind, NodeName, View};
use upkeep::hosts::Judge;

/// A copy that has still to move.
pub struct Transfer<'a> {
    pub view: &'a View,
    pub from: &'a NodeName,
    /// `None` if upkeep chooses the node. Equal to `from` while that node makes its copy anew on another drive.
    pub to: Option<&'a NodeName>,
}

/// What the log has said so far.
pub struct Progress {
    left: Left,
    changed: Instant,
    logged: Instant,
    obstacles: BTreeSet<String>,
}

/// How much has still to move.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Left {
    copies: usize,
    bytes: u64,
}

impl Progress {
    pub fn new() -> Progress {
        let now = Instant::now();
        Progress { left: Left::default(), changed: now, logged: now, obstacles: BTreeSet::new() }
    }

    pub fn log(&mut self, reading: &Reading, transfers: &[Transfer<'_>]) {
        let bytes = transfers.iter().map(|transfer| bytes_to_move(reading, transfer)).fold(0, u64::saturating_add);
        let left = Left { copies: transfers.len(), bytes };
        if left != self.left {
            self.changed = Instant::now();
            if left.copies != self.left.copies || self.logged.elapsed() >= LINE_INTERVAL {
                let unit = if left.copies == 1 { "copy" } else { "copies" };
                log::info!("{} {unit} to move, with {}", left.copies, size::rounded(left.bytes));
                self.logged = Instant::now();
            }
            self.left = left;
        }
        let mut obstacles = find_obstacles(reading, transfers, self.changed.elapsed() >= STALL_TIME);
        // The end of an obstacle is progress.
        if !self.obstacles.is_subset(&obstacles) {
            self.changed = Instant::now();
            obstacles = find_obstacles(reading, transfers, false);
        }
        for obstacle in obstacles.difference(&self.obstacles) {
            log::warn!("{}", output::printable(obstacle));
        }
        self.obstacles = obstacles;
    }
}

/// The bytes that the largest copy of a volume takes.
pub fn largest_copy_bytes(reading: &Reading, view: &View) -> u64 {
    view.present().map(|member| bytes_on(reading, view, &member.node)).max().unwrap_or(0)
}

/// The bytes of a copy, less those that have reached its new node.
fn bytes_to_move(reading: &Reading, Transfer { view, from, to }: &Transfer<'_>) -> u64 {
    let arrived = match view.replacement_of(from) {
        Some(pair) => bytes_on(reading, view, &pair.new),
        None if *to == Some(from) => bytes_on(reading, view, from),
        None => 0,
    };
    largest_copy_bytes(reading, view).saturating_sub(arrived)
}

fn bytes_on(reading: &Reading, view: &View, node: &NodeName) -> u64 {
    reading.site.listed(node, view.volume).map_or(0, |copy| copy.bytes)
}

/// A sentence for each volume that cannot move. `is_stalled` is true if nothing has moved for a while.
fn find_obstacles(reading: &Reading, transfers: &[Transfer<'_>], is_stalled: bool) -> BTreeSet<String> {
    let plan = reading.judge();
    let mut obstacles = BTreeSet::new();
    for &Transfer { view, from, to } in transfers {
        let health = plan.health.get(&view.volume);
        let outlook = health.and_then(|health| health.outlook.as_ref());
        let is_copied = view.replacement_of(from).is_some_and(|pair| view.is_in_sync(&pair.new));
        let is_away = |node: &&NodeName| reading.site.nodes.get(*node).is_none_or(|node| node.inventory().is_none());
        if let Some(node) = to.filter(is_away) {
            obstacles.insert(format!("waiting for node {node}, which does not list its copies"));
            continue;
        }
        let obstacle = match (outlook, server_of(reading, view)) {
            (Some(outlook), _) => outlook.to_string(),
            (None, _) if !is_stalled => continue,
            (None, _) if to.is_some() && health.is_some_and(|health| !health.count().is_complete()) => {
                "its move waits until all its copies are in sync: see `sealblk status`".to_owned()
            }
            (None, _) if reading.site.listed(from, view.volume).is_some_and(|copy| copy.mirror.is_some()) => {
                "it is being copied to another drive".to_owned()
            }
            (None, _) if view.awaited_renewal_check().is_some() => "its copies are being compared first".to_owned(),
            (None, _) if is_copied && view.awaited_comparisons().next().is_some() => {
                "the old copy stays until the copies are compared. If they differ, see `sealblk disk scrub`".to_owned()
            }
            (None, _) if !is_copied && !view.upkeep.lost.is_empty() => {
                "it has lost blocks, which a new copy takes only with checksums and a later release than 0.8.0: see `sealblk \
                 disk status`"
                    .to_owned()
            }
            (None, Some(server)) if server == from && is_copied => {
                "a volume without encryption keeps its copy on the node that serves it: serve it on another".to_owned()
            }
            (None, Some(server)) => format!("nothing moves: see `journalctl -u sealblk-upkeep` on {server}, whose upkeep has to be of this release, like the service of the disk"),
            (None, None) => "nothing moves: sealblk-upkeep has to run on a host with the volume's key".to_owned(),
        };
        obstacles.insert(format!("{}: {obstacle}", label(view)));
    }
    obstacles
}

/// The node of the `sealblk serve` that is connected to a volume's copies.
pub fn server_of<'a>(reading: &Reading, view: &'a View) -> Option<&'a NodeName> {
    let mut copies = view.present().filter_map(|member| reading.site.listed(&member.node, view.volume));
    if view.claim_kind() != Some(ClaimKind::Service) || !copies.any(|copy| copy.is_in_use) {
        return None;
    }
    Some(&view.writer.as_ref()?.node)
}

const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// After this time without progress, the command names the volumes that it waits for.
pub const STALL_TIME: Duration = Duration::from_secs(30);
