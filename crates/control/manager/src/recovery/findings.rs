//! What is left of a volume.

use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::stored::{check_may_return, view_to_recover};
use crate::deeds::{Registry, Witnesses};
use crate::site::{Answer, Site, Standing};
use crate::{ManagerError, Views};
use model::{
    CopyState, DiskName, DriveName, DriveState, FormerCopy, Member, NewMember, NodeName, Position, View, ViewNumber,
};
use replication::message::Examination;
use replication_io::recovery::{self, NodeAnswer};
use replication_io::transport::{self, OpenError};
use replication_io::wire::{ListedCopy, OpeningRefusal, RefusalCode};
use tls::Configs;

/// All that is known of a volume before its recovery.
pub struct Findings {
    pub volume: Uuid,
    /// The stored view. `None` if it is lost.
    pub stored: Option<View>,
    /// The records of each node's present copy.
    pub answers: Vec<NodeAnswer>,
    /// The nodes, with the copies and former copies that they have listed.
    pub site: Arc<Site>,
}

/// The nodes that are asked besides the members.
#[derive(Default)]
pub struct Scope {
    /// The nodes that the user has named with their addresses.
    pub named: Vec<NewMember>,
    /// A node that may have been removed from the view.
    pub chosen: Option<NodeName>,
    /// A surveyed site, of which each node with a copy is asked. With it, so is each removed member.
    pub site: Option<Site>,
}

/// A copy or former copy, or a node that should have one.
#[derive(Clone, Debug)]
pub struct FoundCopy {
    pub node: NodeName,
    pub former: Option<FoundFormer>,
    /// The state by the newest view.
    pub state: CopyState,
    pub records: Result<CopyRecords, Unusable>,
}

/// Why a copy is of no use now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    #[error("has no copy of this volume")]
    Missing,
    #[error("{0}")]
    Unexamined(String),
}

/// Where a node keeps a former copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundFormer {
    pub copy: FormerCopy,
    pub drive: DriveName,
}

/// What a copy says of itself. Times are in seconds since 1970, by its node's clock.
#[derive(Clone, Debug)]
pub struct CopyRecords {
    pub position: Position,
    /// The node of the last writer, if that is known.
    pub writer: Option<NodeName>,
    /// The copy has every write from before this time. 0 stands for its creation.
    pub complete_s: Option<u64>,
    /// The time of the last write, also of one by a resync or a merge.
    pub written_s: Option<u64>,
    /// How many regions were being written.
    pub open_regions: u32,
}

impl Findings {
    /// Reads the stored view, and asks its members and the nodes of `scope`.
    pub fn gather(volume: Uuid, views: &Views, scope: Scope, configs: &Configs) -> Result<Findings, ManagerError> {
        let mut stored = view_to_recover(views)?;
        let witnesses = match Registry::of_store(&*views())? {
            Some(mut registry) => registry.witnesses(volume)?,
            None => None,
        };
        if let Some(witnesses) = &witnesses {
            let has_choice = scope.chosen.is_some();
            let is_forged = |view: &mut View| {
                !witnesses.have_signed(view) && witnesses.discredit(view, &witnesses.hear(view, configs), has_choice)
            };
            if let Some(View { number, .. }) = stored.take_if(is_forged) {
                log::warn!(
                    "the stored view {number} counts as lost: no key has signed it, and the copies do not confirm it"
                );
            }
        }
        let members: &[Member] = stored.as_ref().map_or(&[], |view| &view.members);
        let mut nodes = scope.named;
        let mut site = Site::default();
        if let Some(surveyed) = scope.site {
            site = surveyed;
            site.survey_more(members.iter().map(Member::as_new), configs);
            let with_copy = site.nodes.iter().filter(|(name, _)| site.listed(name, volume).is_some());
            nodes.extend(with_copy.map(|(name, node)| node.as_member(name)));
        }
        nodes.extend(stored.iter().flat_map(View::present).map(Member::as_new));
        nodes.extend(members.iter().filter(|member| scope.chosen.as_ref() == Some(&member.node)).map(Member::as_new));
        if stored.is_none() {
            nodes.extend(witnesses.iter().flat_map(Witnesses::members));
        }
        let mut to_ask: Vec<(NodeName, String)> = Vec::new();
        for NewMember { node, address, .. } in &nodes {
            if to_ask.iter().all(|(other, _)| other != node) {
                to_ask.push((node.clone(), address.clone()));
            }
        }
        let mut answers = recovery::examine_copies(to_ask, volume, configs, ANSWER_TIME);
        if let Some(witnesses) = &witnesses {
            witnesses.discount_beside(stored.as_ref(), &mut answers, scope.chosen.as_ref());
        }
        let copies = answers.iter().flat_map(|answer| &answer.result);
        nodes.extend(copies.flat_map(|copy| copy.view.present()).map(Member::as_new));
        // Of two addresses of a node, the first one counts.
        site.survey_more(nodes.into_iter().rev(), configs);
        if let Some(stored) = &stored {
            check_may_return(views, stored, &site)?;
        }
        Ok(Findings { volume, stored, answers, site: Arc::new(site) })
    }

    /// Replaces the answers of the copies that no writer could open by that fault. A dead drive still gives its records from the
    /// kernel's caches, and so does a copy without its data.
    pub fn discount_damaged_copies(&mut self) {
        for answer in self.answers.iter_mut().filter(|answer| answer.result.is_ok()) {
            if let Some(fault) = fault_of(&self.site, &answer.node, self.volume) {
                let refusal = OpeningRefusal::new(RefusalCode::Damaged, &fault);
                answer.result = Err(OpenError::Refused { node: answer.node.clone(), refusal });
            }
        }
    }

    /// The view with the highest number, among the stored one and those of the copies.
    pub fn newest_view(&self) -> Option<&View> {
        recovery::newest_view(self.stored.as_ref(), &self.answers)
    }

    /// The records of the present copy on a node.
    pub fn copy_on(&self, node: &NodeName) -> Option<&Examination> {
        self.answers.iter().find(|answer| answer.node == *node)?.result.as_ref().ok()
    }

    /// The present copies, and then the former ones.
    pub fn copies(&self) -> Vec<FoundCopy> {
        let mut copies: Vec<FoundCopy> = self.answers.iter().map(|answer| self.present_copy(answer)).collect();
        for (name, node) in &self.site.nodes {
            let Some(inventory) = node.inventory() else { continue };
            for listed in inventory.former.iter().filter(|listed| listed.volume == self.volume) {
                let drive = inventory.drive_of(listed).map(|drive| drive.name.clone()).unwrap_or_default();
                let position = if listed.is_damaged { None } else { listed.position };
                copies.push(FoundCopy {
                    node: name.clone(),
                    former: listed.as_former().map(|copy| FoundFormer { copy, drive }),
                    state: self.newest_view().map_or(CopyState::Newer, |view| view.classify_former(position)),
                    records: position
                        .map(|position| CopyRecords::of_former(listed, position))
                        .ok_or_else(|| Unusable::Unexamined(DAMAGED.to_owned())),
                });
            }
        }
        copies
    }

    /// The members whose copies are out of reach, and whose nodes or drives nobody has given up.
    pub fn awaited_nodes(&self) -> Vec<&NodeName> {
        // Without any view, each node may be a member.
        let Some(view) = self.newest_view() else {
            return self.site.nodes.keys().filter(|node| self.may_return(node)).collect();
        };
        let members = view.present().map(|member| &member.node);
        members.filter(|node| self.copy_on(node).is_none() && self.may_return(node)).collect()
    }

    fn may_return(&self, name: &NodeName) -> bool {
        let Some(node) = self.site.nodes.get(name) else { return true };
        let Answer::Inventory(inventory) = &node.answer else { return node.standing != Standing::Gone };
        let Some(copy) = inventory.copies.get(&self.volume) else { return false };
        match inventory.drive_of(copy) {
            Some(drive) if drive.fault.is_some() => drive.state != DriveState::Removed,
            _ => !copy.is_damaged,
        }
    }

    fn present_copy(&self, NodeAnswer { node, result }: &NodeAnswer) -> FoundCopy {
        let position = result.as_ref().ok().map(Examination::position);
        let records = match result {
            Ok(copy) => Ok(CopyRecords::of(copy, self.site.listed(node, self.volume))),
            Err(OpenError::Refused { refusal, .. }) if refusal.code() == RefusalCode::NoSuchVolume => {
                Err(Unusable::Missing)
            }
            Err(error) => Err(Unusable::Unexamined(error.to_string())),
        };
        let state = self.newest_view().map_or(CopyState::Unreadable, |view| view.classify(node, position));
        FoundCopy { node: node.clone(), former: None, state, records }
    }
}

impl CopyRecords {
    fn of(copy: &Examination, listed: Option<&ListedCopy>) -> CopyRecords {
        // The first release notes neither that time nor a history.
        let is_new = copy.view.writer.is_none() || copy.view.number == ViewNumber(1);
        let is_noted = copy.noted_s > 0 || is_new || !copy.view.history.is_empty();
        CopyRecords {
            position: copy.position(),
            writer: copy.view.writer.as_ref().map(|writer| writer.node.clone()),
            complete_s: is_noted.then_some(copy.noted_s),
            written_s: listed.and_then(written_s),
            open_regions: copy.open_regions,
        }
    }

    fn of_former(listed: &ListedCopy, position: Position) -> CopyRecords {
        let complete_s = (listed.noted_s > 0).then_some(listed.noted_s);
        CopyRecords { position, writer: None, complete_s, written_s: written_s(listed), open_regions: 0 }
    }
}

/// Finds the volume with this name among those of a surveyed site that have copies and no view.
pub fn find_without_view(site: &Site, name: &DiskName, configs: &Configs) -> Result<Option<Uuid>, ManagerError> {
    let mut named = Vec::new();
    for (volume, nodes) in site.without_view() {
        let examine = |node: &NodeName| {
            transport::examine(&site.nodes[node].address, node, configs, volume, Instant::now() + ANSWER_TIME)
        };
        if nodes.into_iter().flat_map(examine).any(|(copy, _)| copy.view.name.as_ref() == Some(name)) {
            named.push(volume);
        }
    }
    match named[..] {
        [one, other, ..] => {
            Err(ManagerError::Usage(format!("volumes {one} and {other} have had the name {name}: give one as --id")))
        }
        _ => Ok(named.pop()),
    }
}

fn written_s(listed: &ListedCopy) -> Option<u64> {
    Some(Duration::from_nanos(listed.written_ns?).as_secs())
}

/// Why no writer could open the copy on a node.
fn fault_of(site: &Site, node: &NodeName, volume: Uuid) -> Option<String> {
    if let Some(fault) = site.nodes.get(node)?.drive_fault() {
        return Some(fault.to_owned());
    }
    let drive = site.drive_of(node, volume)?;
    if let Some(fault) = &drive.fault {
        return Some(format!("its drive {} {fault}", drive.name));
    }
    site.listed(node, volume)?.is_damaged.then(|| DAMAGED.to_owned())
}

const DAMAGED: &str = "the copy is damaged, and does not open";
/// How long a node may take to answer.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(5);
