//! A simulated host: its drives, the copy on each drive, and the replica that has the copy open.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use fastrand::Rng;
use uuid::Uuid;

use super::drives::{RenewalOrder, drive_id};
use manager::site::{Answer, Inventory};
use model::{Checkpoint, DriveState, FlushNumber, Incarnation, MemberState, NodeName, View};
use replication::message::{Examination, Request};
use replication::region::{Regions, Row};
use replication::replica::{Applied, PersistFailure, Replica, ReplicaAction};
use replication_io::wire::ListedCopy;

/// The content of a block. Each write of the guest has a higher value than all before it.
pub type Value = u64;

/// The index of the root among the drives of a host.
pub const ROOT: usize = 0;
pub const BLOCKS: usize = 8;
pub const BLOCK_BYTES: u64 = 512;

pub struct Host {
    pub name: NodeName,
    /// The tick at which the host boots. `None` while it runs.
    pub boots_at: Option<u64>,
    /// The drive that is at the path of the root, and then those that are mounted below it.
    pub drives: Vec<Drive>,
    /// The mounted drive to which the link in the root leads.
    pub link: Option<usize>,
    pub order: Option<RenewalOrder>,
    /// The system's drive, or the data drive while that is not mounted.
    pub other_drive: Drive,
    pub mount: Mount,
    /// An earlier state of the copy, to which the host can be rolled back.
    pub image: Option<StoredCopy>,
    pub replica: Option<Replica>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Mount {
    Mounted,
    /// The data drive is missing, and the replica says so.
    Missing,
    /// The data drive is missing, and the replica takes the system's drive for a new one.
    Unnoticed,
}

#[derive(Default)]
pub struct Drive {
    pub copy: Option<StoredCopy>,
    pub former: BTreeMap<NonZeroU32, StoredCopy>,
    pub state: DriveState,
    pub outage: Option<Outage>,
    pub is_dead: bool,
    pub is_full: bool,
}

/// A fault of a mounted drive that leaves its data intact.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Outage {
    Absent,
    Hanging,
}

#[derive(Clone, Debug)]
pub struct StoredCopy {
    pub blocks: [Value; BLOCKS],
    /// The blocks as a power cut may leave them.
    durable: [Value; BLOCKS],
    rows: Vec<Row>,
    pub checkpoint: Checkpoint,
    last_flush: FlushNumber,
    pub view: View,
    writes: u64,
}

pub fn regions() -> Regions {
    Regions::with_region_bytes(BLOCKS as u64 * BLOCK_BYTES, 2 * BLOCK_BYTES)
}

pub fn block_at(offset: u64) -> usize {
    (offset / BLOCK_BYTES) as usize
}

impl StoredCopy {
    pub fn empty(view: View) -> StoredCopy {
        let rows = vec![Row::default(); regions().count() as usize];
        StoredCopy {
            blocks: [0; BLOCKS],
            durable: [0; BLOCKS],
            rows,
            checkpoint: Checkpoint(0),
            last_flush: FlushNumber::default(),
            view,
            writes: 0,
        }
    }

    pub fn examination(&self) -> Examination {
        let open_regions = self.rows.iter().filter(|row| row.intent).count() as u32;
        Examination {
            view: Box::new(self.view.clone()),
            checkpoint: self.checkpoint,
            noted_s: 0,
            open_regions,
            intact: None,
            merged_for_bytes: None,
        }
    }

    pub fn lose_cache(&mut self, random: &mut Rng) {
        for (durable, cached) in self.durable.iter_mut().zip(self.blocks) {
            if random.bool() {
                *durable = cached;
            }
        }
        self.blocks = self.durable;
    }
}

impl Host {
    pub fn new(name: NodeName) -> Host {
        Host {
            name,
            boots_at: None,
            drives: vec![Drive::default()],
            link: None,
            order: None,
            other_drive: Drive::default(),
            mount: Mount::Mounted,
            image: None,
            replica: None,
        }
    }

    /// Whether the host runs, and its replica has a root that works.
    pub fn is_usable(&self) -> bool {
        self.boots_at.is_none() && self.mount != Mount::Missing && !self.drives[ROOT].is_dead
    }

    /// The index of the drive that has the host's copy.
    pub fn place(&self) -> Option<usize> {
        if self.drives[ROOT].copy.is_some() { Some(ROOT) } else { self.link }
    }

    /// The drive that has the host's copy, or else the root.
    pub fn drive(&self) -> &Drive {
        &self.drives[self.place().unwrap_or(ROOT)]
    }

    pub fn drive_mut(&mut self) -> &mut Drive {
        let index = self.place().unwrap_or(ROOT);
        &mut self.drives[index]
    }

    /// The copy that the replica can read now.
    pub fn copy(&self) -> Option<&StoredCopy> {
        self.drive().copy.as_ref().filter(|_| self.is_usable() && self.drive().is_sound())
    }

    /// Opens the copy for a writer, unless it is open and has not failed.
    pub fn open(&mut self, random: &mut Rng) -> Option<&mut Replica> {
        if self.drive().outage.is_some() {
            return None;
        }
        if self.replica.as_ref().is_none_or(Replica::has_failed) {
            let copy = self.copy()?;
            let incarnation = Incarnation(Uuid::from_u128(random.u128(..)));
            let mut replica =
                Replica::new(regions(), incarnation, Some(&copy.view), copy.rows.clone(), copy.checkpoint);
            replica.set_last_flush(copy.last_flush);
            self.replica = Some(replica);
        }
        self.replica.as_mut()
    }

    /// Does what the replica asks of its drive, and returns its other actions. `value` is the data of the one request
    /// in flight.
    pub fn work(&mut self, value: &mut Value) -> Vec<ReplicaAction> {
        let mut answers = Vec::new();
        let index = self.place().unwrap_or(ROOT);
        let drive = &mut self.drives[index];
        while let Some(replica) = &mut self.replica {
            let actions = replica.take_actions();
            if actions.is_empty() {
                break;
            }
            for action in actions {
                match action {
                    ReplicaAction::Apply { flight, request, .. } => {
                        replica.applied(flight, drive.apply(&request, value))
                    }
                    ReplicaAction::Persist { .. } if drive.is_dead => replica.not_persisted(PersistFailure::Final(EIO)),
                    ReplicaAction::Persist { rows, checkpoint, view } => {
                        let copy = drive.copy.as_mut().unwrap();
                        for (region, row) in rows {
                            copy.rows[region.0 as usize] = row;
                        }
                        copy.checkpoint = checkpoint.unwrap_or(copy.checkpoint);
                        if let Some(view) = view {
                            copy.view = *view;
                        }
                        replica.persisted();
                    }
                    ReplicaAction::NoteFlush(flush) => drive.copy.as_mut().unwrap().last_flush = flush,
                    answer => answers.push(answer),
                }
            }
        }
        answers
    }

    /// The replica's answer to upkeep.
    pub fn answer(&self, volume: Uuid, is_in_use: bool) -> Answer {
        if self.boots_at.is_some() {
            return Answer::Silent;
        }
        if !self.is_usable() {
            return Answer::DriveFault("its drive fails".to_owned());
        }
        let mut inventory = Inventory { drives: self.reports(), knows_drives: true, ..Inventory::default() };
        if let Some(index) = self.place() {
            let listed = match self.copy() {
                Some(copy) => ListedCopy { is_in_use, ..self.list(copy, index) },
                None => ListedCopy { volume, drive: drive_id(index), is_damaged: true, ..ListedCopy::default() },
            };
            inventory.copies.insert(volume, listed);
        }
        for (index, drive) in self.drives.iter().enumerate().filter(|(_, drive)| drive.is_sound()) {
            for (tag, copy) in &drive.former {
                inventory.former.push(ListedCopy { former: Some(*tag), ..self.list(copy, index) });
            }
        }
        Answer::Inventory(inventory)
    }

    fn list(&self, copy: &StoredCopy, drive: usize) -> ListedCopy {
        let is_added = copy.view.present().any(|member| member.node == self.name && member.state == MemberState::Added);
        ListedCopy {
            volume: copy.view.volume,
            drive: drive_id(drive),
            position: Some(copy.examination().position()),
            written_ns: Some(copy.writes),
            is_unfinished: is_added && copy.checkpoint == Checkpoint(0),
            ..ListedCopy::default()
        }
    }
}

impl Drive {
    pub fn is_sound(&self) -> bool {
        !self.is_dead && self.outage.is_none()
    }

    /// The folder with the volume's name, and the former copies.
    pub fn all_copies(&self) -> impl Iterator<Item = &StoredCopy> {
        self.copy.iter().chain(self.former.values())
    }

    fn apply(&mut self, request: &Request, value: &mut Value) -> Result<Applied, i32> {
        let copy = self.copy.as_mut().unwrap();
        match *request {
            _ if self.is_dead => return Err(EIO),
            Request::Write { .. } if self.is_full => return Err(ENOSPC),
            Request::Write { offset, durable, .. } => {
                copy.writes += 1;
                copy.blocks[block_at(offset)] = *value;
                if durable {
                    copy.durable[block_at(offset)] = *value;
                }
            }
            Request::Read { offset, .. } => *value = copy.blocks[block_at(offset)],
            Request::Digest { offset, .. } => {
                let mut digest = [0; 32];
                digest[..8].copy_from_slice(&copy.blocks[block_at(offset)].to_le_bytes());
                return Ok(Applied::Digest(digest));
            }
            Request::Flush => copy.durable = copy.blocks,
            _ => unreachable!("{request:?}"),
        }
        Ok(Applied::Done)
    }
}

const EIO: i32 = 5;
const ENOSPC: i32 = 28;
