//! The replica's answers to requests on its admin socket.

use std::io;
use std::time::{Instant, SystemTime};

use uuid::Uuid;

use super::refusal_log::Denied;
use super::{ServerState, create, renew, status};
use crate::copy::recorded_view;
use admin::messages::{DriveChange, Failure, Lingering};
use admin::replica::Replica;
use admin::replica_status::ReplicaStatus;
use disk_format::node_root::{copy_dir, former_name};
use model::{DriveId, DriveState, Incarnation};
use process::locks::lock;

impl Replica for ServerState {
    fn status(&self) -> ReplicaStatus {
        status::of(self, SystemTime::now())
    }

    fn release(&self, volume: Uuid, deadline: Instant) -> Result<Option<Incarnation>, Failure> {
        let released = self.drives.of(volume)?.copies.release(volume, deadline);
        let incarnation = released.map_err(|_| "the copy is still in use: try again")?;
        log::info!("volume {volume}: closed the copy for another process of this node");
        Ok(incarnation)
    }

    fn delete(&self, volume: Uuid, deadline: Instant) -> Result<(), Failure> {
        self.delete_copy(volume, deadline)?;
        log::info!("deleted the copy of volume {volume}");
        Ok(())
    }

    fn linger(&self) -> Lingering {
        self.stay.extend();
        Lingering { process: std::process::id(), writers: self.connections.writers() }
    }

    fn change_drive(&self, change: DriveChange) -> Result<(), Failure> {
        match change {
            DriveChange::Set { drive, state } => self.set_drive(drive, state)?,
            DriveChange::Recall(former) => renew::recall(&self.drives, former)?,
            DriveChange::DeleteFormer(former) => {
                let drive = self.drives.sound(former.drive)?;
                create::remove(drive.copies.root(), &drive.copies.root().join(former_name(former)))?;
                drive.measure(&drive.open()?);
                log::info!("deleted a former copy of volume {} on drive {}", former.volume, drive.name());
            }
            DriveChange::SetAside { volume, newest } => renew::make_former(&self.drives, volume, newest)?,
            DriveChange::Forget { volume } => {
                let drive = self.drives.links.drive_of(volume);
                if self.drives.sound(drive).is_err() {
                    self.drives.links.edit()?.unlink_copy(volume, drive)?;
                }
            }
        }
        Ok(())
    }
}

impl ServerState {
    /// Deletes a copy, and keeps what its records say of the drive.
    pub(super) fn delete_copy(&self, volume: Uuid, deadline: Instant) -> Result<(), Denied> {
        let drive = self.drives.of(volume)?;
        let dir = drive.copies.dir(volume);
        if let Ok(Some(view)) = recorded_view(&dir, volume) {
            drive.rot.learn_from(&dir, &view, &self.tls.current().names);
        }
        let _naming = lock(&drive.naming);
        // Upkeep and a command may delete the copy at the same time.
        let entry = copy_dir(self.drives.root_dir(), volume).symlink_metadata();
        if entry.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            return Ok(());
        }
        drive.copies.delete(volume, deadline)?;
        if drive.id.is_root() {
            return Ok(());
        }
        Ok(self.drives.links.edit()?.unlink_copy(volume, drive.id)?)
    }

    fn set_drive(&self, id: DriveId, state: DriveState) -> Result<(), Failure> {
        let reports = self.drives.reports(&self.drives.of_copies()?);
        let drive = reports.iter().find(|drive| drive.id == id).ok_or("this node has no such drive")?;
        if state == DriveState::Removed && id.is_root() {
            return Err("the root has the links to all drives, and can only be drained".into());
        }
        if state == DriveState::Removed && drive.fault.is_none() && drive.copies + drive.former_copies > 0 {
            return Err("the drive works, and still has copies: drain it first".into());
        }
        if state == DriveState::Active && drive.state == DriveState::Closed {
            return Ok(self.drives.open_root()?);
        }
        if state == drive.state {
            return Ok(());
        }
        Ok(self.drives.set_state(id, state)?)
    }
}
