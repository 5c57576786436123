//! The drives of a simulated node, and the renewal of a copy.

use std::num::NonZeroU32;

use super::*;
use model::{Checkpoint, DriveId, DriveReport, Position, Shown};
use replication_io::drive_choice;
use replication_io::wire::ListedCopy;

/// The drives of one node.
pub struct Drives {
    /// The root comes first. The free space is that without any copies.
    pub all: Vec<DriveReport>,
    /// The drive of each copy that upkeep has made. The others are in the root.
    places: HashMap<Uuid, DriveId>,
    former: Vec<ListedCopy>,
}

impl Drives {
    pub fn new() -> Drives {
        let mut drives = Drives { all: Vec::new(), places: HashMap::new(), former: Vec::new() };
        drives.mount("root");
        drives
    }

    pub fn mount(&mut self, name: &str) {
        let id = DriveId(Uuid::from_u128(self.all.len() as u128));
        self.all.push(DriveReport {
            id,
            name: name.parse().unwrap(),
            free_bytes: DRIVE_BYTES,
            total_bytes: DRIVE_BYTES,
            ..DriveReport::default()
        });
    }

    /// The drive that has the copy of a volume.
    pub fn of(&self, volume: Uuid) -> &DriveReport {
        &self.all[self.places.get(&volume).map_or(0, |id| id.0.as_u128() as usize)]
    }
}

impl SimulatedNode {
    pub fn inventory(&self) -> Inventory {
        let mut inventory =
            Inventory { former: self.drives.former.clone(), knows_drives: true, ..Inventory::default() };
        inventory.copies.extend(self.copies.keys().map(|volume| (*volume, self.list(*volume))));
        for drive in &self.drives.all {
            let used_bytes = inventory.all_copies().filter(|copy| copy.drive == drive.id).map(|copy| copy.bytes).sum();
            inventory.drives.push(DriveReport {
                free_bytes: drive.free_bytes.saturating_sub(used_bytes),
                provisioned_bytes: used_bytes,
                is_rotting: self.is_rotting,
                ..drive.clone()
            });
        }
        inventory
    }

    /// Makes an empty copy, on another drive than `from`.
    pub fn make_copy(&mut self, view: &View, from: Option<DriveId>) {
        let mut drives = self.inventory().drives;
        drives.retain(|drive| Some(drive.id) != from);
        let sized = View { size_bytes: bytes_of(view.volume), ..view.clone() };
        let drive = drive_choice::choose(&drives, &sized).expect("upkeep has seen a drive for the copy");
        self.drives.places.insert(view.volume, drive.id);
        self.copies.insert(view.volume, u64::MAX);
    }

    pub fn delete(&mut self, leftover: &Leftover) {
        match leftover.kind {
            LeftoverKind::Copy | LeftoverKind::Link => _ = self.copies.remove(&leftover.volume),
            LeftoverKind::InTheWay => unreachable!("each old copy can be reused"),
            LeftoverKind::Former(former) => self.drives.former.retain(|copy| copy.as_former() != Some(former)),
        }
    }

    fn list(&self, volume: Uuid) -> ListedCopy {
        let drive = self.drives.of(volume);
        ListedCopy {
            volume,
            bytes: bytes_of(volume),
            drive: drive.id,
            is_damaged: drive.fault.is_some(),
            ..ListedCopy::default()
        }
    }
}

impl World {
    /// Carries out [`MemberRepair::Mirror`], and the switch that follows.
    pub fn mirror(&mut self, index: usize, name: &NodeName, from: DriveId, to: DriveId) {
        let SimulatedVolume { view, moves, .. } = &mut self.volumes[index];
        let node = self.nodes.get_mut(name).unwrap();
        if node.list(view.volume).drive == from {
            node.drives.places.insert(view.volume, to);
            moves.push(format!("{}: {name} mirrors to {}", self.second, node.drives.of(view.volume).name));
        }
    }

    /// Carries out [`MemberRepair::Renew`], if the writer would.
    pub fn renew(&mut self, index: usize, name: &NodeName, from: DriveId, others_min: usize) {
        let SimulatedVolume { view, moves, .. } = &mut self.volumes[index];
        let node = self.nodes.get_mut(name).unwrap();
        let old = node.list(view.volume);
        let is_full = node.inventory().drives.iter().any(|drive| drive.id == from && manager::site::is_full(drive));
        let can_be_spared = (is_full || view.has_passed_renewal_check(name, 0)) && view.in_sync().count() > others_min;
        if old.drive != from || view.member_on(name).is_none() || (view.is_in_sync(name) && !can_be_spared) {
            return;
        }
        set_state(view, name, MemberState::Behind);
        node.make_copy(view, Some(from));
        moves.push(format!("{}: {name} renews on {}", self.second, node.drives.of(view.volume).name));
        if !old.is_damaged {
            let shown =
                Shown { accepted: view.number, attachment: view.writer.as_ref().map(|writer| writer.attachment) };
            let position = Some(Position { shown, checkpoint: Checkpoint(1), has_intents: false });
            node.drives.former.push(ListedCopy { former: Some(NonZeroU32::MIN), position, ..old });
        }
    }
}

/// The volumes have 1 to 4 GiB of data.
fn bytes_of(volume: Uuid) -> u64 {
    (1 + volume.as_u128() as u64 % 4) << 30
}

const DRIVE_BYTES: u64 = 64 << 30;
