//! The health of a volume: what its view says of each copy, checked against what the nodes have answered.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::count::CountObstacle;
use crate::drives::{DriveKey, DriveWait};
use crate::needs::Case;
use manager::site::{Answer, Site, is_nearly_full};
use model::{CopyState, DriveReport, Member, MemberState, NodeName, Position, View};

/// The copies that a volume really has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// How many copies the volume is meant to have.
    pub wanted: usize,
    /// One entry for each member.
    pub copies: Vec<CopyHealth>,
    /// Why the copies on some nodes are not in sync, as far as that is known.
    pub causes: BTreeMap<NodeName, Cause>,
    /// The copies of the parent, for a clone that is not filled yet.
    pub origin: Option<CopyCount>,
    /// The number of copies of the weakest ancestor that a clone still reads, if the clone itself has more.
    pub weak_origin_copies: Option<usize>,
    /// How many bytes a scrub has found wrong and could not repair, or no copy can read.
    pub wrong_bytes: u64,
    /// The nodes whose copies keep rotting.
    pub rotting: Vec<NodeName>,
    /// What upkeep does about the volume. `None` if there is nothing to do.
    pub outlook: Option<Outlook>,
}

/// The silent nodes and the faulty drives that are not expected back.
pub(crate) struct Lost<'a> {
    pub nodes: HashSet<&'a NodeName>,
    pub drives: HashSet<DriveKey>,
}

/// The condition of the copy on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyHealth {
    pub node: NodeName,
    pub condition: Condition,
}

/// The condition of a member's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Condition {
    /// The node has the copy, and the view calls it in sync.
    InSync,
    /// The node has the copy, which lacks writes.
    Behind,
    /// The node answers, and has no such copy.
    Missing,
    /// The node has the copy, and no writer can open it.
    Damaged,
    /// The node or its drive does not answer, and may return.
    Away,
    /// The node or its drive does not answer. The node was deleted, or has been away for too long.
    Lost,
}

/// Why a copy does not come into sync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The replica says in these words that its drive is missing, fails or hangs.
    Drive(String),
    Full,
    /// The volume is served, and its writer has no connection with the copy.
    Unconnected,
    /// The resync has made no progress for the whole delay.
    Stalled,
    /// The view calls the copy in sync, and the copy's records show that it is old.
    WentBack,
    /// The copy belongs to a history that a recovery has given up.
    GivenUp,
    /// The node is no member, and keeps a copy that a rebuild must not overwrite.
    InTheWay,
}

/// How many copies of a volume are in sync and answer, of how many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyCount {
    pub in_sync: usize,
    pub wanted: usize,
}

/// What upkeep does about a volume that lacks a copy, or has one on a node that is leaving.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outlook {
    Repairing,
    /// A command has seen that the volume needs a repair, and that no host has begun one.
    Due,
    /// The nodes are busy with other repairs, or a command has the volume.
    Queued,
    /// A node is away, and its copy is not replaced yet.
    AwaitsReturn,
    /// A resync makes no progress, and its copy is not replaced yet.
    Stuck,
    /// The copy on this node has writes that the copies in sync lack.
    Diverged(NodeName),
    /// A former copy on this node has such writes.
    FormerAhead(NodeName),
    /// A copy knows a later view than the stored one.
    StaleView,
    /// Too many nodes are away for any copy to be replaced.
    Halted,
    /// No node can take a new copy.
    NoNode,
    /// The copy on this node has to leave its drive, and cannot yet.
    DriveWaits(NodeName, DriveWait),
    /// The volume cannot get the number of copies that was asked for.
    CountUnmet(CountObstacle),
    /// The only copy is to leave this node, and no holder of the volume's key has agreed.
    NoConsent(NodeName),
    /// No copy in sync answers.
    NoSource,
    /// The replica on this node is too old to take part in a repair.
    Outdated(NodeName),
    /// The last attempt, on this node, has failed or never began.
    Failing(NodeName),
    /// The volume is not upkeep's to repair.
    Unmanaged,
}

impl Health {
    /// Judges the copies of a volume.
    pub(crate) fn of(view: &View, site: &Site, lost: &Lost<'_>, now_s: u64) -> Health {
        let mut copies = Vec::new();
        let mut causes = BTreeMap::new();
        for member in view.present() {
            let cause = cause(member, view, site);
            let condition = match cause {
                Some(Cause::WentBack) => Condition::Behind,
                Some(Cause::GivenUp) => Condition::Damaged,
                _ => condition(member, view, site, lost),
            };
            copies.push(CopyHealth { node: member.node.clone(), condition });
            causes.extend(cause.map(|cause| (member.node.clone(), cause)));
        }
        Health {
            wanted: view.wanted_copies(),
            copies,
            causes,
            origin: None,
            weak_origin_copies: None,
            wrong_bytes: view.wrong_bytes(),
            rotting: site.rotting_copies(view, now_s),
            outlook: None,
        }
    }

    /// The nodes whose copies have this condition.
    pub fn nodes_with(&self, condition: Condition) -> impl Iterator<Item = &NodeName> {
        self.copies.iter().filter(move |copy| copy.condition == condition).map(|copy| &copy.node)
    }

    pub fn count(&self) -> CopyCount {
        CopyCount { in_sync: self.nodes_with(Condition::InSync).count().min(self.wanted), wanted: self.wanted }
    }

    /// Whether every member's copy is in sync and answers.
    pub fn is_whole(&self) -> bool {
        self.copies.iter().all(|copy| copy.condition == Condition::InSync)
    }

    /// The condition of the copy on `node`, if that is a member.
    pub fn condition_of(&self, node: &NodeName) -> Option<Condition> {
        self.copies.iter().find(|copy| copy.node == *node).map(|copy| copy.condition)
    }

    /// Says what is wrong with the volume, and what upkeep does about it. Empty if all is well.
    pub fn remarks(&self) -> String {
        let mut remarks = Vec::new();
        for CopyHealth { node, condition } in &self.copies {
            if let Some(cause) = self.causes.get(node) {
                remarks.push(format!("{node}: {cause}"));
            } else if *condition != Condition::InSync {
                remarks.push(format!("{node} {condition}"));
            }
        }
        for (node, cause) in &self.causes {
            if self.condition_of(node).is_none() {
                remarks.push(format!("{node}: {cause}"));
            }
        }
        if let Some(origin) = self.origin
            && !origin.is_complete()
        {
            remarks.push(format!("the origin has {} of {} copies", origin.in_sync, origin.wanted));
        }
        for node in &self.rotting {
            remarks.push(format!("{node}: the copy keeps rotting"));
        }
        if self.wrong_bytes > 0 {
            remarks.push(format!("a scrub could not repair {}", block_io::size::rounded(self.wrong_bytes)));
        }
        if let Some(outlook) = &self.outlook {
            remarks.push(outlook.to_string());
        }
        remarks.join("; ")
    }
}

/// Collects the health of all volumes, and adds to each unfilled clone how many copies its origin has.
pub(crate) fn with_origins(cases: Vec<Case<'_>>) -> HashMap<Uuid, Health> {
    let mut counts = HashMap::new();
    let mut parents = HashMap::new();
    for case in &cases {
        counts.insert(case.view().volume, case.health.count());
        if let Some(parent) = case.view().parent()
            && case.view().origin.as_ref().is_some_and(|origin| !origin.is_filled())
        {
            parents.insert(case.view().volume, parent.volume);
        }
    }
    let mut all = HashMap::new();
    for Case { volume, mut health, .. } in cases {
        // The clone of a clone needs the whole line. The weakest volume of that line stands for it.
        let mut line: Vec<CopyCount> = Vec::new();
        let mut clone = volume.view.volume;
        while let Some(parent) = parents.get(&clone)
            && let Some(count) = counts.get(parent)
            && line.len() <= parents.len()
        {
            line.push(*count);
            clone = *parent;
        }
        health.weak_origin_copies =
            line.iter().map(|count| count.wanted).min().filter(|&fewest| fewest < health.wanted);
        health.origin = line.into_iter().min_by_key(|count| (count.is_complete(), count.in_sync));
        all.insert(volume.view.volume, health);
    }
    all
}

/// Finds what the answer of a member's node holds against its copy.
fn cause(member: &Member, view: &View, site: &Site) -> Option<Cause> {
    let node = site.nodes.get(&member.node)?;
    if let Some(fault) = node.drive_fault() {
        return Some(Cause::Drive(fault.to_owned()));
    }
    let copy = site.listed(&member.node, view.volume)?;
    let drive = site.drive_of(&member.node, view.volume);
    if let Some(DriveReport { name, fault: Some(fault), .. }) = drive {
        return Some(Cause::Drive(format!("its drive {name} {fault}")));
    }
    let is_in_sync = matches!(member.state, MemberState::InSync(_));
    match view.classify(&member.node, copy.position) {
        _ if copy.is_damaged => return None,
        CopyState::Abandoned => return Some(Cause::GivenUp),
        // Which side is the older one is for a person to say.
        _ if view.diverged().is_some() => return None,
        CopyState::RolledBack => return Some(Cause::WentBack),
        CopyState::Diverged | CopyState::Foreign if is_in_sync => return Some(Cause::WentBack),
        CopyState::InSync if copy.position.is_some_and(|position| lags_at_rest(position, view, site)) => {
            return Some(Cause::WentBack);
        }
        _ => {}
    }
    if !is_in_sync && drive.is_some_and(is_nearly_full) {
        return Some(Cause::Full);
    }
    None
}

/// Whether a copy lacks checkpoints of another copy in sync. While a writer notes checkpoints, the nodes' answers are of
/// different moments, and the writer compares the copies itself.
fn lags_at_rest(position: Position, view: &View, site: &Site) -> bool {
    let mut lags = false;
    for member in view.present().filter(|member| matches!(member.state, MemberState::InSync(_))) {
        let Some(copy) = site.listed(&member.node, view.volume) else { continue };
        let Some(other) = copy.position else { continue };
        if copy.is_in_use || other.shown.accepted > view.number {
            return false;
        }
        let is_kin = view.classify(&member.node, Some(other)).is_of_history();
        lags |= is_kin && position.checkpoint.is_far_behind(other.checkpoint);
    }
    lags
}

fn condition(member: &Member, view: &View, site: &Site, lost: &Lost<'_>) -> Condition {
    let is_view_doubted = view.diverged().is_some() || site.stale.contains(&view.volume);
    let as_in_view = match member.state {
        MemberState::InSync(_) if is_view_doubted => Condition::Behind,
        MemberState::InSync(_) => Condition::InSync,
        MemberState::Behind | MemberState::Added | MemberState::Retired => Condition::Behind,
    };
    match site.nodes.get(&member.node).map(|node| &node.answer) {
        None | Some(Answer::Silent | Answer::DriveFault(_)) if lost.nodes.contains(&member.node) => Condition::Lost,
        None | Some(Answer::Silent | Answer::DriveFault(_)) => Condition::Away,
        Some(Answer::Outdated) => as_in_view,
        Some(Answer::Inventory(inventory)) => match inventory.copies.get(&view.volume) {
            None => Condition::Missing,
            Some(copy) if inventory.drive_of(copy).is_some_and(|drive| drive.fault.is_some()) => {
                if lost.drives.contains(&DriveKey::of(&member.node, copy.drive)) {
                    Condition::Lost
                } else {
                    Condition::Away
                }
            }
            Some(copy) if copy.is_damaged => Condition::Damaged,
            Some(_) => as_in_view,
        },
    }
}

impl Condition {
    /// Whether waiting does not bring the copy back.
    pub fn is_lost(self) -> bool {
        matches!(self, Condition::Missing | Condition::Damaged | Condition::Lost)
    }
}

impl CopyCount {
    pub fn is_complete(self) -> bool {
        self.in_sync >= self.wanted
    }
}

impl Outlook {
    /// One word for programs, such as the label of a metric.
    pub fn name(&self) -> &'static str {
        match self {
            Outlook::Repairing => "repairing",
            Outlook::Due => "due",
            Outlook::Queued => "queued",
            Outlook::AwaitsReturn => "awaits-return",
            Outlook::Stuck => "stuck",
            Outlook::Diverged(_) | Outlook::FormerAhead(_) => "diverged",
            Outlook::StaleView => "stale-view",
            Outlook::Halted => "halted",
            Outlook::NoNode => "no-node",
            Outlook::DriveWaits(..) => "drive-waits",
            Outlook::CountUnmet(_) => "count-unmet",
            Outlook::NoConsent(_) => "no-consent",
            Outlook::NoSource => "no-source",
            Outlook::Outdated(_) => "outdated",
            Outlook::Failing(_) => "failing",
            Outlook::Unmanaged => "unmanaged",
        }
    }
}

impl fmt::Display for Condition {
    /// Completes a sentence that begins with the node's name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Condition::InSync => "is in sync",
            Condition::Behind => "is not in sync",
            Condition::Missing => "has no copy",
            Condition::Damaged => "has a damaged copy",
            Condition::Away => "does not answer",
            Condition::Lost => "is lost",
        })
    }
}

impl fmt::Display for Cause {
    /// Completes a remark that begins with the node's name and a colon.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Cause::Drive(fault) => fault,
            Cause::Full => "its drive is full",
            Cause::Unconnected => "the writer is not connected to its copy, see `sealblk disk status`",
            Cause::Stalled => "its copy makes no progress",
            Cause::WentBack => "its copy has returned to an earlier state",
            Cause::InTheWay => {
                "it keeps an old copy that may have other writes, and takes a new one once upkeep has set that aside"
            }
            Cause::GivenUp => "its copy was given up by a recovery, and stays as a former copy beside a new one",
        })
    }
}

impl fmt::Display for CopyCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.in_sync, self.wanted)
    }
}

impl fmt::Display for Outlook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outlook::Repairing => f.write_str("a repair is under way"),
            Outlook::Due => f.write_str(
                "a repair is due: if it does not begin, see the log of upkeep on a host with the volume's key, or that of a cluster's controller",
            ),
            Outlook::Queued => f.write_str("the repair waits for its turn"),
            Outlook::AwaitsReturn => f.write_str("a copy is replaced if its node or drive stays away"),
            Outlook::Stuck => f.write_str("the repair is stuck, and the copy is replaced if that lasts"),
            Outlook::FormerAhead(node) => write!(f, "a former copy on {node} has writes that all copies lack: see `sealblk disk recover`"),
            Outlook::Diverged(node) => write!(f, "the copies have DIVERGED, and {node} has other data than the rest: see `sealblk disk recover`"),
            Outlook::StaleView => f.write_str("the list of copies is outdated, and the disk cannot start: see `sealblk disk recover`"),
            Outlook::Halted => f.write_str("no copy is replaced while half of the nodes do not answer"),
            Outlook::NoNode => f.write_str("no node can take a new copy: add a node or a drive, or make room"),
            Outlook::DriveWaits(node, wait) => write!(f, "the copy on {node} cannot leave its drive, as {wait}"),
            Outlook::CountUnmet(obstacle) => write!(f, "the number of copies cannot be changed, as {obstacle}"),
            Outlook::NoConsent(node) => write!(f, "its only copy leaves {node} after `sealblk node drain {node}` on a host with its key"),
            Outlook::NoSource => {
                f.write_str("no copy in sync answers: bring a node or a drive back, or see `sealblk disk recover`")
            }
            Outlook::Outdated(node) => write!(f, "the repair waits until sealblk is upgraded on {node}"),
            Outlook::Failing(node) => {
                write!(f, "the repair on {node} has failed, and is tried again: see the log there")
            }
            Outlook::Unmanaged => f.write_str("the CSI driver has not made the volume, and does not repair it"),
        }
    }
}
