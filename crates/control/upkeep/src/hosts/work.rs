//! Decides which tasks of a plan this host takes, and carries them out.
//!
//! Every host makes the same plan. A host takes a task for a writer if that writer is its own, and a repair if it has
//! the volume's key. Two hosts may begin the same repair. One of them then fails to claim the volume.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use uuid::Uuid;

use super::keys::Keys;
use crate::{Condition, Health, Leftover, Runner, Step, Task, order_writer, run_repair};
use admin::client::volume_status;
use admin::messages::MemberRepair;
use admin::volume_status::StatusSource;
use crypto::derive::WriterKey;
use disk_format::node_root::{copy_dir, drive_of};
use manager::copies::origin::Host;
use manager::repair::Repair;
use manager::{Handle, ManagerError, ViewPlace, Views, VolumeOptions};
use model::{DriveId, NodeName};
use process::locks::lock;
use replication_io::errands::Errands;
use replication_io::permit::WriteRight;

/// What this host has for its work in one round.
pub(super) struct Workshop {
    pub options: VolumeOptions,
    pub place: ViewPlace,
    pub host: Host,
    /// All names in this host's certificate.
    pub names: Vec<NodeName>,
    pub keys: Keys,
}

/// The threads that read superblocks, for each drive.
static READERS: Mutex<BTreeMap<DriveId, Arc<Errands>>> = Mutex::new(BTreeMap::new());

impl Workshop {
    /// Whether this host tries a task.
    pub fn takes(&self, task: &Task, health: &Health) -> bool {
        let is_named = self.names.contains(task.runner.node());
        if matches!(task.runner, Runner::Writer(_)) {
            return is_named;
        }
        if self.cut_off_writer(task).is_some() {
            return true;
        }
        match self.is_encrypted(task.volume) {
            Some(false) => self.names.contains(member_to_run(task, health)),
            Some(true) | None => is_named || self.keys.has_disk_for(task.volume),
        }
    }

    /// Carries out a task that this host [takes](Self::takes).
    pub fn carry_out(&self, task: &Task) -> Result<(), ManagerError> {
        let Runner::Repair { is_writer_lost, .. } = task.runner else {
            return order_writer(&self.writer_of(task.volume)?, &task.step);
        };
        if let Some(writer) = self.cut_off_writer(task) {
            return order_writer(&writer, &task.step);
        }
        let Some(right) = self.right_to(task.volume)? else {
            // A host that has the key gets the first turn.
            if task.failures > 0 {
                log::warn!(
                    "volume {} waits for a host with its key: run `sealblk disk attach` for the volume, or start \
                     sealblk-upkeep on the host that has its disk",
                    task.volume
                );
            }
            return Ok(());
        };
        let repair = Repair {
            views: self.views(task.volume),
            node: self.name_in(task.volume)?,
            tls: self.host.tls.clone(),
            root: self.host.root.clone(),
            right,
            is_writer_lost,
        };
        run_repair(repair, &task.step)
    }

    pub fn delete(&self, leftover: &Leftover) -> Result<(), ManagerError> {
        leftover.delete(&self.host.root, Some(self.views(leftover.volume)), &self.host.tls.current())
    }

    pub fn views(&self, volume: Uuid) -> Views {
        self.options.views(&self.place, volume)
    }

    /// Whether writers of a volume need its key, as this node's copy says. `None` on a node without a readable copy.
    fn is_encrypted(&self, volume: Uuid) -> Option<bool> {
        let dir = copy_dir(&self.host.root, volume);
        // The copy's drive may have begun to hang.
        let errands = lock(&READERS).entry(drive_of(&dir)).or_default().clone();
        let superblock = errands.run(move || disk_format::read_superblock(&dir))?.ok()?;
        Some(superblock.writer_public_key.is_some())
    }

    /// The right by which this host can repair a volume. The key that decrypts the volume is dropped at once.
    fn right_to(&self, volume: Uuid) -> Result<Option<WriteRight>, ManagerError> {
        if self.is_encrypted(volume) == Some(false) {
            return Ok(Some(WriteRight::Certificate));
        }
        let Some(key) = self.keys.load(volume)? else { return Ok(None) };
        Ok(Some(WriteRight::of_key(Some(WriterKey::derive(&key, volume)?))))
    }

    /// The name under which this host is a member of a volume, or else its usual name.
    fn name_in(&self, volume: Uuid) -> Result<NodeName, ManagerError> {
        let view = self.views(volume)().read()?;
        let member = self.names.iter().find(|name| view.member_on(name).is_some());
        Ok(member.unwrap_or(&self.host.node).clone())
    }

    /// This host's writer of a volume whose member has moved. If that member has the only copy in sync, no node sees the writer,
    /// so the plan takes the volume for an idle one.
    fn cut_off_writer(&self, task: &Task) -> Option<PathBuf> {
        if !matches!(task.step, Step::Members(MemberRepair::Readdress { .. })) {
            return None;
        }
        let socket = self.writer_of(task.volume).ok()?;
        is_writer(&socket, task.volume).then_some(socket)
    }

    /// Finds the process of this host that is the writer of a volume.
    fn writer_of(&self, volume: Uuid) -> Result<PathBuf, ManagerError> {
        if let Some(disk) = self.keys.disk(volume)
            && let Some(socket) = &disk.socket
            && is_writer(socket, volume)
        {
            return Ok(socket.clone());
        }
        let found = Handle::of_id(volume, self.options.clone()).process()?;
        let advice = "its `sealblk serve` is not found: that needs a disk's settings file, or a socket in /run/sealblk";
        found.ok_or_else(|| ManagerError::Upkeep(advice.to_owned()))
    }
}

/// Whether the process at this socket is the writer of a volume.
fn is_writer(socket: &Path, volume: Uuid) -> bool {
    let Ok(Some(status)) = volume_status(socket) else { return false };
    status.copies.is_some_and(|copies| copies.source == StatusSource::Writer && copies.volume == volume.to_string())
}

/// The node that repairs a volume without encryption. Only a member may write such a volume, and the writer cannot
/// remove itself. After a failure the next member has its turn.
fn member_to_run<'a>(task: &'a Task, health: &'a Health) -> &'a NodeName {
    let mut members: Vec<&NodeName> = health.nodes_with(Condition::InSync).collect();
    if let Step::Members(MemberRepair::Replace(order)) = &task.step
        && members.len() > 1
    {
        members.retain(|member| **member != order.old);
    }
    // A replacement that has begun is ended by its new member.
    if let Step::CatchUp(node) = &task.step
        && members.contains(&node)
    {
        return node;
    }
    match members.len() {
        0 => task.runner.node(),
        count => members[task.failures as usize % count],
    }
}
