//! A simulated host: its drives, the copy on each drive, and the replica that has the copy open.

use fastrand::Rng;
use uuid::Uuid;

use crate::upkeep::{Answer, Inventory};
use model::{Checkpoint, DriveReport, FlushNumber, Incarnation, MemberState, NodeName, View};
use replication::message::{Examination, Request};
use replication::region::{Regions, Row};
use replication::replica::{Applied, PersistFailure, Replica, ReplicaAction};
use replication_io::wire::ListedCopy;

/// The content of a block. Each write of the guest has a higher value than all before it.
pub type Value = u64;

pub const BLOCKS: usize = 8;
pub const BLOCK_BYTES: u64 = 512;

pub struct Host {
    pub name: NodeName,
    /// The tick at which the host boots. `None` while it runs.
    pub boots_at: Option<u64>,
    /// The drive that is at the path of the copies.
    pub drive: Drive,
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
    pub is_dead: bool,
    pub is_full: bool,
}

#[derive(Clone, Debug)]
pub struct StoredCopy {
    pub blocks: [Value; BLOCKS],
    /// The blocks as a power cut may leave them.
    durable: [Value; BLOCKS],
    rows: Vec<Row>,
    pub checkpoint: Checkpoint,
    last_flush: FlushNumber,
    view: View,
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
            drive: Drive::default(),
            other_drive: Drive::default(),
            mount: Mount::Mounted,
            image: None,
            replica: None,
        }
    }

    /// Whether the host runs, and its replica has a drive that works.
    pub fn is_usable(&self) -> bool {
        self.boots_at.is_none() && self.mount != Mount::Missing && !self.drive.is_dead
    }

    /// The copy that the replica can read now.
    pub fn copy(&self) -> Option<&StoredCopy> {
        self.drive.copy.as_ref().filter(|_| self.is_usable())
    }

    /// Opens the copy for a writer, unless it is open and has not failed.
    pub fn open(&mut self, random: &mut Rng) -> Option<&mut Replica> {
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
        while let Some(replica) = &mut self.replica {
            let actions = replica.take_actions();
            if actions.is_empty() {
                break;
            }
            for action in actions {
                match action {
                    ReplicaAction::Apply { flight, request, .. } => {
                        replica.applied(flight, self.drive.apply(&request, value))
                    }
                    ReplicaAction::Persist { .. } if self.drive.is_dead => {
                        replica.not_persisted(PersistFailure::Final(EIO))
                    }
                    ReplicaAction::Persist { rows, checkpoint, view } => {
                        let copy = self.drive.copy.as_mut().unwrap();
                        for (region, row) in rows {
                            copy.rows[region.0 as usize] = row;
                        }
                        copy.checkpoint = checkpoint.unwrap_or(copy.checkpoint);
                        if let Some(view) = view {
                            copy.view = *view;
                        }
                        replica.persisted();
                    }
                    ReplicaAction::NoteFlush(flush) => self.drive.copy.as_mut().unwrap().last_flush = flush,
                    answer => answers.push(answer),
                }
            }
        }
        answers
    }

    /// The replica's answer to upkeep.
    pub fn answer(&self, is_in_use: bool) -> Answer {
        if self.boots_at.is_some() {
            return Answer::Silent;
        }
        if !self.is_usable() {
            return Answer::DriveFault("its drive fails".to_owned());
        }
        let total_bytes = 1 << 30;
        let free_bytes = if self.drive.is_full { 0 } else { total_bytes };
        let mut inventory = Inventory::of_root(DriveReport { free_bytes, total_bytes, ..DriveReport::default() });
        if let Some(copy) = self.copy() {
            let is_added =
                copy.view.present().any(|member| member.node == self.name && member.state == MemberState::Added);
            let listed = ListedCopy {
                volume: copy.view.volume,
                is_in_use,
                position: Some(copy.examination().position()),
                written_ns: Some(copy.writes),
                is_unfinished: is_added && copy.checkpoint == Checkpoint(0),
                ..ListedCopy::default()
            };
            inventory.copies.insert(listed.volume, listed);
        }
        Answer::Inventory(inventory)
    }
}

impl Drive {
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
