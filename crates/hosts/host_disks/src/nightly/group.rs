//! Takes the snapshots for the nightly backups of one VM.

use std::time::Duration;

use uuid::Uuid;

use super::NightlyDisk;
use super::need::{Need, may_be_in_use};
use crate::freeze::Frozen;
use backup::Target;
use manager::ManagerError;
use manager::operations::backup::group::{self, GroupRequest};
use manager::operations::backup::{BackupJob, BackupRequest, FreezeCommands, Right};
use manager::orders::NoCourier;

/// A disk whose target is open.
pub struct Member<'a> {
    pub disk: &'a mut NightlyDisk,
    pub target: Target,
    pub need: Need,
}

impl Member<'_> {
    /// `None` for a disk without encryption, which never gets a backup.
    fn encrypted_volume(&self) -> Option<Uuid> {
        let volume = &self.disk.volume;
        let is_unencrypted = matches!(volume.key(), Ok(None));
        if is_unencrypted {
            return None;
        }
        volume.id().ok()
    }
}

/// The backups of a group, ready to run.
pub struct Snapshots<'a> {
    /// One for each member.
    pub jobs: Vec<Result<BackupJob<'a>, ManagerError>>,
    /// Why the guest was not frozen or not thawed, or why its snapshots are not of one instant.
    pub failure: Option<String>,
}

/// Takes the snapshots of all members at one instant, while the guest is frozen.
///
/// `absent` has the volumes of the VM's other disks. `note_target` gets each target that is to store a key.
pub fn take_snapshots<'a>(
    members: &'a [Member<'_>],
    mut absent: Vec<Uuid>,
    schedule: &'a str,
    note_target: fn(&Target),
) -> Snapshots<'a> {
    let mut jobs: Vec<_> = members.iter().map(|member| prepare(member, schedule, note_target)).collect();
    let mut failure = None;
    let mut frozen = Vec::new();
    for commands in freeze_commands(members) {
        match Frozen::freeze(commands, Some(FREEZE_LIMIT)) {
            Ok(guest) => frozen.push(guest),
            // A backup as after a power cut is better than none.
            Err(error) => failure = Some(format!("the guest is not frozen for its backup: {error}")),
        }
    }
    let unprepared = members.iter().zip(&jobs).filter(|(_, job)| job.is_err());
    absent.extend(unprepared.filter_map(|(member, _)| member.encrypted_volume()));
    let is_guest_frozen = !frozen.is_empty() && failure.is_none();
    let request = GroupRequest { absent, is_guest_frozen, freeze_guest: &|| () };
    let taken = group::take_snapshots(&mut jobs, request);
    let mut unthawed = None;
    for guest in frozen {
        unthawed = guest.thaw().err().or(unthawed);
    }
    match taken.into_flaw() {
        Some(flaw) if flaw.is_of_earlier_release() => log::warn!("{}", ManagerError::NoInstant(flaw)),
        Some(flaw) => failure = Some(ManagerError::NoInstant(flaw).to_string()),
        None => {}
    }
    failure = unthawed.map(|error| error.to_string()).or(failure);
    Snapshots { jobs, failure }
}

fn prepare<'a>(
    member: &'a Member<'_>,
    schedule: &'a str,
    note_target: fn(&Target),
) -> Result<BackupJob<'a>, ManagerError> {
    let job = BackupJob::prepare(BackupRequest {
        vm: crate::libvirt::definitions::of_volume(&crate::Root::new("/"), &member.disk.volume),
        volume: &member.disk.volume,
        target: &member.target,
        snapshot: None,
        right: Right::Key,
        is_full: false,
        key_is_saved: false,
        // The serving host makes the backup in its own run.
        courier: &NoCourier,
        pvc: None,
        schedule: Some(schedule),
    })?;
    if job.stores_key() || job.is_of_disk() {
        note_target(&member.target);
    }
    Ok(job)
}

/// The different commands of a group. There are none while its VM does not run on this host.
fn freeze_commands<'a>(members: &'a [Member<'_>]) -> Vec<&'a FreezeCommands> {
    let mut all = Vec::new();
    for commands in members.iter().filter_map(|member| member.disk.schedule.freeze.as_ref()) {
        if !all.contains(&commands) {
            all.push(commands);
        }
    }
    if !all.is_empty() && !members.iter().any(|member| may_be_in_use(&member.disk.volume)) {
        all.clear();
    }
    all
}

/// How long a command may take to freeze or to thaw. The other disks of the host wait for it.
const FREEZE_LIMIT: Duration = Duration::from_secs(5 * 60);
