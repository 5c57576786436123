//! The nodes and the volumes of a site, for upkeep and for commands.
//!
//! | module | contents |
//! | --- | --- |
//! | `survey` | asks the nodes which copies they have |
//! | [`placement`] | which nodes get new copies |
//! | [`hosts`] | the records of nodes, and the [`Site`] that a store describes |
//! | [`wishes`] | how many copies each volume of such a site is meant to have |
//! | [`detached`] | which volumes of such a site a person has taken off their hosts |

pub mod detached;
pub mod hosts;
pub mod placement;
mod survey;
pub mod wishes;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use model::{DriveClass, DriveReport, DriveState, NewMember, NodeName, Parent, View, ViewNumber, Zone};
pub use replication_io::drive_choice::is_full;
use replication_io::drive_choice::{self, FULL_BYTES};
use replication_io::measure::margin_bytes;
use replication_io::wire::{InventoryPage, ListedCopy};

/// The nodes and the volumes of a cluster, or of the hosts that share a store of views.
///
/// The views must have been read before the nodes were asked. Otherwise a copy that was made in between would look lost.
#[derive(Clone, Debug, Default)]
pub struct Site {
    pub nodes: BTreeMap<NodeName, Node>,
    pub volumes: Vec<SiteVolume>,
    /// Volumes that were destroyed with their views, and of which a node may still have a copy.
    pub destroyed: HashSet<Uuid>,
    /// Volumes whose stored view is older than that of a copy: see [`Site::find_stale_views`].
    pub stale: HashSet<Uuid>,
    /// The moves of a rebalance.
    pub moves: Vec<Move>,
}

/// A volume with copies, or the view that a deleted volume has left.
#[derive(Clone, Debug)]
pub struct SiteVolume {
    pub view: Arc<View>,
    /// False if upkeep only reports on the volume, and changes nothing.
    pub is_managed: bool,
    /// True if the node of the last writer no longer exists.
    pub is_writer_gone: bool,
    /// The number of copies that the volume is to get. With `None` the number stays as it is.
    pub wanted_copies: Option<usize>,
    /// How long a node has to serve the volume before a copy moves there. With `None` no copy follows.
    pub follow_after: Option<Duration>,
    /// True if a drain or a rebalance asks for the volume's only copy, and no holder of the key has [agreed](crate::deeds::Consent).
    pub lacks_consent: bool,
}

impl SiteVolume {
    /// A volume that upkeep repairs, and otherwise leaves as it is.
    pub fn new(view: Arc<View>) -> SiteVolume {
        SiteVolume {
            view,
            is_managed: true,
            is_writer_gone: false,
            wanted_copies: None,
            follow_after: None,
            lacks_consent: false,
        }
    }
}

/// The wish that one copy of a volume goes to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub volume: Uuid,
    pub from: NodeName,
    pub to: NodeName,
}

impl Move {
    /// Whether a view has the copy on the new node, and no longer on the old one.
    pub fn is_done(&self, view: &View) -> bool {
        view.member_on(&self.from).is_none() && view.member_on(&self.to).is_some()
    }
}

/// A node that keeps copies, or may get some.
#[derive(Clone, Debug)]
pub struct Node {
    /// The address on which the node's replica listens, as HOST:PORT.
    pub address: String,
    /// The addresses that the node has left, and that views may still have.
    pub left_addresses: Vec<String>,
    pub zone: Option<Zone>,
    pub standing: Standing,
    pub drain: Drain,
    pub answer: Answer,
}

/// What the site's administrators have decided for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The node keeps its copies, and takes new ones.
    Open,
    /// The node keeps its copies, and takes no new ones: it is cordoned, or not ready.
    Closed,
    /// All copies are to move off the node.
    Leaving,
    /// The node was deleted. Its replica may still answer.
    Gone,
    /// A view names the node, and nobody has entered it.
    Unlisted,
}

/// How far `kubectl drain` has come with a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Drain {
    #[default]
    None,
    /// The node is cordoned, and a drain has to wait.
    Held,
    /// A drain may pass at any moment.
    Allowed,
    /// A drain has passed. The node may go down at any moment.
    Passed,
}

/// What a node has answered in this round.
#[derive(Clone, Debug, Default)]
pub enum Answer {
    /// The node has not answered, or was not asked yet.
    #[default]
    Silent,
    /// The node's replica runs, and is too old to list its copies.
    Outdated,
    /// The node's replica runs, and says in these words that its drive is missing, fails or hangs.
    DriveFault(String),
    Inventory(Inventory),
}

/// The drives and the copies that a node has.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The root, and the drives below it.
    pub drives: Vec<DriveReport>,
    pub copies: HashMap<Uuid, ListedCopy>,
    /// The [former copies](model::FormerCopy) on the sound drives.
    pub former: Vec<ListedCopy>,
    /// False for a replica up to 0.8.0, which knows neither drives nor classes.
    pub knows_drives: bool,
    /// False for a replica up to 0.9.0, whose drives may have recovery records that it does not list.
    pub keeps_records: bool,
    /// The UUID that tells the root from an earlier one. `None` for a replica up to 0.9.0.
    pub root_mark: Option<Uuid>,
}

impl Inventory {
    pub fn of(listed: InventoryPage) -> Inventory {
        let InventoryPage { free_bytes, total_bytes, copies, is_rotting, mut drives, keeps_records, root_mark, .. } =
            listed;
        let knows_drives = !drives.is_empty();
        if !knows_drives {
            // A replica of 0.7 does not tell the size of its file system.
            let known_bytes = copies.iter().fold(free_bytes, |sum, copy| sum.saturating_add(copy.bytes));
            let total_bytes = total_bytes.unwrap_or(known_bytes);
            drives.push(DriveReport {
                free_bytes,
                total_bytes,
                is_rotting,
                copies: copies.len(),
                ..DriveReport::default()
            });
        }
        let (former, present): (Vec<_>, Vec<_>) = copies.into_iter().partition(|copy| copy.former.is_some());
        Inventory {
            drives,
            copies: present.into_iter().map(|copy| (copy.volume, copy)).collect(),
            former,
            knows_drives,
            keeps_records,
            root_mark,
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn of_root(root: DriveReport) -> Inventory {
        Inventory { drives: vec![root], knows_drives: true, keeps_records: true, ..Inventory::default() }
    }

    /// The free space of all sound drives that are meant for copies. One copy has to fit on one of them.
    pub fn free_bytes(&self) -> u64 {
        let open = self.drives.iter().filter(|drive| drive.takes(drive.name.class()));
        open.fold(0, |sum, drive| sum.saturating_add(drive.free_bytes))
    }

    pub fn drive_of(&self, copy: &ListedCopy) -> Option<&DriveReport> {
        self.drives.iter().find(|drive| drive.id == copy.drive)
    }

    /// The present copies that do not open, although their drives work.
    pub fn damaged_copies(&self) -> impl Iterator<Item = &ListedCopy> {
        let is_on_sound_drive = |copy: &&ListedCopy| self.drive_of(copy).is_some_and(|drive| drive.fault.is_none());
        self.copies.values().filter(|copy| copy.is_damaged).filter(is_on_sound_drive)
    }

    /// The present copies, and then the former ones.
    pub fn all_copies(&self) -> impl Iterator<Item = &ListedCopy> {
        self.copies.values().chain(&self.former)
    }
}

impl Site {
    /// Adds the nodes that views name and the site lacks, each with the standing that `standing_of` returns.
    pub fn add_other_members(&mut self, standing_of: impl Fn(&NodeName) -> Standing) {
        for volume in &self.volumes {
            for member in volume.view.present() {
                if !self.nodes.contains_key(&member.node) {
                    let node = Node::new(member.address.clone(), member.zone.clone(), standing_of(&member.node));
                    self.nodes.insert(member.node.clone(), node);
                }
            }
        }
    }

    /// How many nodes take new copies.
    pub fn open_nodes(&self) -> usize {
        self.nodes.values().filter(|node| node.standing == Standing::Open).count()
    }

    /// The members of a view, with the addresses and zones that their nodes have now.
    pub fn members_of(&self, view: &View) -> Vec<NewMember> {
        view.present().map(|member| self.nodes[&member.node].as_member(&member.node)).collect()
    }

    /// Asks upkeep for the copies that volumes are owed, as far as the site has nodes for them.
    pub fn want_owed_copies(&mut self, wishes: &HashMap<Uuid, wishes::CopyWish>) {
        let nodes = self.open_nodes();
        for volume in &mut self.volumes {
            if let Some(count) = wishes.get(&volume.view.volume).and_then(|wish| wish.owed()) {
                let possible = nodes.min(count);
                volume.wanted_copies = (possible > volume.view.wanted_copies()).then_some(possible);
            }
        }
    }

    /// Asks upkeep to give each deleted volume as many copies as the unfilled clones have that read it, directly or through
    /// other clones. No person could change the number of such a volume.
    pub fn want_copies_for_clones(&mut self, is_deleted: impl Fn(&View) -> bool) {
        let mut parents = HashMap::new();
        for SiteVolume { view, .. } in &self.volumes {
            if view.origin.as_ref().is_some_and(|origin| !origin.is_filled())
                && let Some(parent) = view.parent()
            {
                parents.insert(view.volume, parent.volume);
            }
        }
        let mut needed: HashMap<Uuid, usize> = HashMap::new();
        for SiteVolume { view, .. } in self.volumes.iter().filter(|volume| !volume.view.is_kept) {
            let ancestors = std::iter::successors(parents.get(&view.volume), |ancestor| parents.get(ancestor));
            for ancestor in ancestors.take(parents.len()) {
                let most = needed.entry(*ancestor).or_default();
                *most = view.wanted_copies().max(*most);
            }
        }
        for volume in self.volumes.iter_mut().filter(|volume| is_deleted(&volume.view)) {
            // A salvage may have left a debt.
            let needed = needed.get(&volume.view.volume).copied().max(volume.wanted_copies);
            volume.wanted_copies = needed.filter(|copies| *copies > volume.view.wanted_copies());
        }
    }

    /// Finds the volumes whose view has gone back in time, as after a restore of the store from a backup.
    ///
    /// A copy also knows a later view if a writer has stored one during the survey. So `read_again` is asked for the
    /// number that is stored now.
    pub fn find_stale_views<E>(
        &mut self,
        mut read_again: impl FnMut(Uuid) -> Result<Option<ViewNumber>, E>,
    ) -> Result<(), E> {
        // Other nodes than the members count, too: all copies may have moved since.
        let mut latest: HashMap<Uuid, ViewNumber> = HashMap::new();
        for copy in self.nodes.values().filter_map(Node::inventory).flat_map(|inventory| inventory.copies.values()) {
            let Some(position) = copy.position else { continue };
            let number = latest.entry(copy.volume).or_default();
            *number = position.shown.accepted.max(*number);
        }
        for SiteVolume { view, .. } in &self.volumes {
            let accepted = latest.get(&view.volume).copied().unwrap_or_default();
            if accepted > view.number && read_again(view.volume)?.is_some_and(|stored| stored < accepted) {
                self.stale.insert(view.volume);
            }
        }
        Ok(())
    }

    /// Marks the drives on which a view says that a copy keeps rotting. A replica tells that itself only when the copy has
    /// accepted the view, and a replica of 0.8.0 never does.
    pub fn mark_rotting_drives(&mut self, now_s: u64) {
        let mut rotting = Vec::new();
        for SiteVolume { view, .. } in &self.volumes {
            rotting.extend(self.rotting_copies(view, now_s).into_iter().map(|name| (name, view.volume)));
        }
        for (name, volume) in rotting {
            if let Some(Node { answer: Answer::Inventory(Inventory { drives, copies, .. }), .. }) =
                self.nodes.get_mut(&name)
                && let Some(drive) = drives.iter_mut().find(|drive| drive.id == copies[&volume].drive)
            {
                drive.is_rotting = true;
            }
        }
    }

    /// The nodes that have listed a copy of a volume which keeps rotting.
    pub fn rotting_copies(&self, view: &View, now_s: u64) -> Vec<NodeName> {
        let mut nodes = Vec::new();
        for damage in view.upkeep.damage.iter().filter(|damage| damage.keeps_rotting(now_s)) {
            if self.listed(&damage.node, view.volume).is_some_and(|copy| !damage.is_of_earlier_copy(copy.made_s)) {
                nodes.push(damage.node.clone());
            }
        }
        nodes
    }

    /// The volumes that have no view although their creation has ended, each with the nodes of these copies.
    pub fn without_view(&self) -> BTreeMap<Uuid, Vec<&NodeName>> {
        let known: HashSet<Uuid> = self.volumes.iter().map(|volume| volume.view.volume).collect();
        let mut unknown: BTreeMap<Uuid, Vec<&NodeName>> = BTreeMap::new();
        for (name, node) in &self.nodes {
            for copy in node.inventory().iter().flat_map(|inventory| inventory.copies.values()) {
                let was_used = copy.position.is_some_and(|position| position.shown.accepted > ViewNumber(1));
                // The views were read before the nodes were asked, so a volume may be newer than those.
                let was_made = copy.record.is_some() && copy.made_s + CREATION_S < admin::snapshots::now_s();
                if (was_used || was_made) && !known.contains(&copy.volume) {
                    unknown.entry(copy.volume).or_default().push(name);
                }
            }
        }
        unknown
    }

    /// The nodes with a copy or a former copy that [contradicts](View::is_contradicted_by) a view.
    pub fn nodes_contradicting<'a>(&'a self, view: &'a View) -> impl Iterator<Item = &'a NodeName> {
        let contradicts = |copy: &ListedCopy| copy.position.is_some_and(|at| view.is_contradicted_by(at.shown));
        self.nodes.iter().filter_map(move |(name, node)| {
            let inventory = node.inventory()?;
            let former = inventory.former.iter().filter(|copy| copy.volume == view.volume);
            former.chain(inventory.copies.get(&view.volume)).any(contradicts).then_some(name)
        })
    }

    /// Whether a member's copy has noted damage that no writer has followed up.
    pub fn has_new_damage_notes(&self, view: &View) -> bool {
        view.present().any(|member| {
            let followed = view.damage_of(&member.node).map_or(0, |damage| damage.notes);
            self.listed(&member.node, view.volume).is_some_and(|copy| copy.damage_notes > followed)
        })
    }

    /// Whether a writer is connected to a copy of a volume.
    pub fn is_in_use(&self, view: &View) -> bool {
        view.present().filter_map(|member| self.listed(&member.node, view.volume)).any(|copy| copy.is_in_use)
    }

    /// The view of the volume that has this snapshot for its clones. `None` if the volume or the snapshot is lost.
    pub fn view_with(&self, parent: &Parent) -> Option<&View> {
        let mut views = self.volumes.iter().map(|volume| &*volume.view);
        views.find(|view| view.volume == parent.volume && view.snapshots.iter().any(|snapshot| parent.is(snapshot)))
    }

    /// The origin of an unfilled clone, if the site no longer has that snapshot.
    pub fn lost_origin_of<'a>(&self, clone: &'a View) -> Option<&'a Parent> {
        let origin = clone.origin.as_ref().filter(|origin| !origin.is_filled())?;
        origin.parent().filter(|parent| self.view_with(parent).is_none())
    }

    /// The drive on which a node has its copy of a volume.
    pub fn drive_of(&self, node: &NodeName, volume: Uuid) -> Option<&DriveReport> {
        self.nodes.get(node)?.inventory()?.drive_of(self.listed(node, volume)?)
    }

    /// The copy of a volume that a node has listed.
    pub fn listed(&self, node: &NodeName, volume: Uuid) -> Option<&ListedCopy> {
        self.nodes.get(node)?.inventory()?.copies.get(&volume)
    }

    /// A node that has listed a copy of a volume.
    pub fn node_with_copy(&self, volume: Uuid) -> Option<&NodeName> {
        self.nodes.keys().find(|node| self.listed(node, volume).is_some())
    }

    /// Whether a node has said that its copy of a volume has no key.
    pub fn is_unencrypted_on(&self, node: &NodeName, volume: Uuid) -> bool {
        self.listed(node, volume).is_some_and(|copy| copy.is_unencrypted)
    }
}

impl Node {
    /// A node that was not asked yet.
    pub fn new(address: String, zone: Option<Zone>, standing: Standing) -> Node {
        Node { address, left_addresses: Vec::new(), zone, standing, drain: Drain::None, answer: Answer::Silent }
    }

    pub fn inventory(&self) -> Option<&Inventory> {
        match &self.answer {
            Answer::Inventory(inventory) => Some(inventory),
            Answer::Silent | Answer::Outdated | Answer::DriveFault(_) => None,
        }
    }

    pub fn is_silent(&self) -> bool {
        matches!(self.answer, Answer::Silent)
    }

    /// Whether the node may have copies that it has not shown: it does not answer, or a drive that nobody has given up is faulty.
    pub fn may_hide_copies(&self) -> bool {
        let is_away = |drive: &DriveReport| drive.fault.is_some() && drive.state != DriveState::Removed;
        self.inventory().is_none_or(|inventory| inventory.drives.iter().any(is_away))
    }

    /// What is wrong with the node's root, if its replica has said so.
    pub fn drive_fault(&self) -> Option<&str> {
        if let Answer::DriveFault(fault) = &self.answer { Some(fault) } else { None }
    }

    /// The drives that the node has listed.
    pub fn drives(&self) -> &[DriveReport] {
        self.inventory().map_or(&[], |inventory| &inventory.drives)
    }

    /// The drive that has most room for a new copy of this class.
    pub fn best_drive(&self, class: &DriveClass) -> Option<&DriveReport> {
        drive_choice::best(self.drives(), class)
    }

    /// The closed root, if a copy of this class may go there for want of another drive.
    pub fn closed_root(&self, class: &DriveClass) -> Option<&DriveReport> {
        drive_choice::closed_root(self.drives(), class)
    }

    /// Whether a new copy would be on a drive that keeps rotting. The node then gets it only if no other node can take it.
    pub fn is_rotting(&self, class: &DriveClass) -> bool {
        self.best_drive(class).is_some_and(|drive| drive.is_rotting)
    }

    /// Whether the node keeps its copies, and a cordon keeps new ones away.
    pub fn is_cordoned(&self) -> bool {
        self.standing == Standing::Closed && self.drain != Drain::None
    }

    /// Whether all copies have to move off the node.
    pub fn is_leaving(&self) -> bool {
        matches!(self.standing, Standing::Leaving | Standing::Gone)
    }

    /// Whether the node should answer. A node that is drained or removed may be switched off. `copies` is the number of
    /// volumes that have the node as a member.
    pub fn is_expected(&self, copies: usize) -> bool {
        match self.standing {
            Standing::Open | Standing::Closed => true,
            Standing::Leaving | Standing::Unlisted => copies > 0,
            Standing::Gone => false,
        }
    }

    /// The free space of the node's best drive. The error says why the node can take no copy of a new volume.
    pub fn room_for_new_volume(&self, class: &DriveClass) -> Result<u64, String> {
        match &self.answer {
            Answer::Silent => Err("does not answer".to_owned()),
            Answer::Outdated => Err("has a replica of an older sealblk".to_owned()),
            Answer::DriveFault(fault) => Err(format!("says that {fault}")),
            Answer::Inventory(_) => match self.best_drive(class) {
                None => Err(format!("has no drive of the class {class} that takes copies")),
                Some(drive) if drive.free_bytes < NEW_VOLUME_BYTES_MIN => {
                    Err(format!("has only {} free", block_io::size::rounded(drive.free_bytes)))
                }
                Some(drive) => Ok(drive.free_bytes),
            },
        }
    }

    /// The node as a new member of a volume.
    pub fn as_member(&self, name: &NodeName) -> NewMember {
        NewMember { node: name.clone(), address: self.address.clone(), zone: self.zone.clone() }
    }
}

/// Whether a drive has [too little room](is_short_of_room) for a rebuild to go on.
pub fn is_nearly_full(drive: &DriveReport) -> bool {
    drive.fault.is_none() && is_short_of_room(drive.free_bytes, drive.total_bytes)
}

/// Whether half of the margin of a file system is used up. A rebuild begins only if it leaves the whole margin.
pub(crate) fn is_short_of_room(free_bytes: u64, total_bytes: u64) -> bool {
    free_bytes < FULL_BYTES.max(margin_bytes(total_bytes) / 2)
}

/// A new copy takes almost no space. But a node with less than this would stop the guest's first writes.
const NEW_VOLUME_BYTES_MIN: u64 = 256 << 20;
/// The longest time between reading the views and asking the nodes, in seconds.
const CREATION_S: u64 = 10;
