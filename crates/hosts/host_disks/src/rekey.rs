//! Gives a disk a new key under its old name.
//!
//! The [manager](manager::operations::rekey) replaces the volume. This module adds the service, the
//! [key files](crate::rekey_keys) and the settings, and keeps the state in the [journal](crate::journal). For a disk
//! that is not in use the steps are:
//!
//! 1. The record is stored, the service is stopped, and the new key is written.
//! 2. The volume is cloned, and the record says so. If this step fails, the attempt is discarded.
//! 3. The clone is filled, and replaces the old volume. The record says so.
//! 4. The keys and the settings change, and the service starts.
//! 5. The command sees that the old volume is gone, and removes the record.
//!
//! For a disk with a `guest`, `switch` has other steps in place of the first four.

mod guest;
mod switch;

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::not_changed;
use crate::files::{change_settings, source_of};
use crate::host::has_key_file;
use crate::journal::{CommandLine, NameLock, Unfinished};
use crate::nightly::record::follow_settings;
use crate::rekey_keys::KeyFiles;
use crate::remote_users::host_with_machine;
use crate::systemd::{ServiceError, State};
use crate::users::{InUse, await_reconnection, user_of};
use crate::{Caller, DiskError, Host, crash};
use admin::snapshots::CloneStatus;
use device_layout::Serial;
use manager::installed::DiskFile;
use manager::operations::rekey::{Rekeying, Remains, Stage};
use manager::operations::snapshots;
use manager::settings_edit::{self, Change};
use manager::wrapped_keys::{self, WrappedKeys};
use manager::{Handle, settings};
use model::{DiskName, SnapshotName};
use switch::Switch;

pub use guest::GuestRefusal;
pub(crate) use guest::{Guest, refusal_of_restart};
pub use switch::{before_start, has_unfinished_switch};

/// A change of key that can begin, or go on.
pub struct Rotation<'a> {
    old: OldDisk<'a>,
    rekey: Rekey,
    /// What a new attempt is going to do. `None` if an interrupted attempt goes on, to which the user has agreed.
    pub summary: Option<Summary>,
}

/// What becomes of the keys, the snapshots and the clones of a disk.
pub struct Summary {
    pub keys: FinalKeys,
    /// The other disks of this host that have the old key, and keep it.
    pub disks_with_old_key: Vec<String>,
    /// The snapshots, which are deleted.
    pub snapshots: Vec<SnapshotName>,
    /// The clones, for which the old volume stays.
    pub clones: Vec<CloneStatus>,
    pub is_replicated: bool,
    /// True if a virtual machine or a block device uses the disk, and goes on doing so.
    pub is_in_use: bool,
    /// True if the new key will also be kept in wrapped form.
    pub is_key_wrapped: bool,
    /// True if the old key is kept off this host, which the new one is not.
    pub was_key_elsewhere: bool,
}

/// Where the two keys are at the end.
pub struct FinalKeys {
    pub new: PathBuf,
    /// A path, or the source of a key that is in no file.
    pub old: String,
}

/// A disk that has its new key.
pub struct Rekeyed {
    pub keys: FinalKeys,
    /// True if the new key is also kept in wrapped form.
    pub is_key_wrapped: bool,
    pub other_hosts: OtherHosts,
    /// The result of bringing the service back into its earlier state.
    pub started: Result<(), ServiceError>,
    /// What the old key still opens.
    pub remains: Option<Remains>,
    /// True if the change ends only with the `remains`, for which the same command looks again.
    pub awaits_remains: bool,
}

/// What [`cancel`] has done.
#[derive(Debug, PartialEq, Eq)]
pub enum Cancelled {
    /// The disk keeps its old key.
    Change,
    /// The disk has its new key, and no command waits for the end of the old volume any more.
    WaitForRemains,
}

/// How other hosts with settings for the disk get the new settings and the new key.
pub enum OtherHosts {
    /// The disk has no copies.
    None,
    /// They attach the disk anew, and find the wrapped key.
    Attach,
    /// The operator copies the files.
    CopyFiles,
}

/// Why a disk keeps its key.
#[derive(Debug, thiserror::Error)]
pub enum RekeyRefusal {
    #[error(transparent)]
    InUse(InUse),
    #[error(transparent)]
    Guest(GuestRefusal),
    /// The start of the service could not switch to the clone. Only the text of its error has reached this process.
    #[error("{0}")]
    NotSwitched(String),
    #[error("disk {other} has the same volume")]
    SameVolume { other: String },
    #[error("it is read-only")]
    ReadOnly,
    #[error("its clones cannot be listed now: see `sealblk disk snapshots`")]
    ClonesUnknown,
    #[error("no change of its key is under way")]
    NothingToCancel,
}

/// Finds the interrupted attempt that can go on, or plans a new one. An attempt that cannot go on is discarded.
pub fn prepare<'a>(host: &'a Host, name: &DiskName) -> Result<Rotation<'a>, DiskError> {
    prepare_with(host, name, guest::find)
}

/// Finds the guest of a disk. Fails if the disk has a user that could not go on with a new key.
pub(crate) type FindGuest = fn(&Host, &DiskFile) -> Result<Option<Guest>, DiskError>;

/// As [`prepare`], with another way to find the guest.
pub(crate) fn prepare_with<'a>(host: &'a Host, name: &DiskName, find: FindGuest) -> Result<Rotation<'a>, DiskError> {
    let mut old = OldDisk::open(host, name, find)?;
    if let Some(earlier) = old.interrupted.take() {
        if earlier.can_go_on(&old)? {
            return Ok(Rotation { old, rekey: earlier, summary: None });
        }
        log::info!("beginning anew: the earlier attempt has no clone, or the disk was used since");
        earlier.discard(&old)?;
    }
    await_reconnection(&host.service(name), &old.disk).map_err(|user| old.refusal(RekeyRefusal::InUse(user)))?;
    let guest = old.guest()?;
    let others = host.other_disks(&old.disk)?;
    let mut rekey = Rekey::plan(&old, &others)?;
    if let Some(guest) = guest {
        rekey.plan_switch(&old, guest)?;
    }
    let summary = rekey.summary(&old, &others)?;
    Ok(Rotation { old, rekey, summary: Some(summary) })
}

/// Whether a change of key has begun for a disk, and has not seen the old data go.
pub fn is_unfinished(host: &Host, name: &DiskName) -> bool {
    let journal = host.journal();
    matches!(journal.rekey_of(name), Ok(Some(_))) || matches!(journal.remains_of(name), Ok(Some(_)))
}

/// Takes an interrupted attempt back, so that the disk keeps its key.
pub fn cancel(host: &Host, name: &DiskName) -> Result<Cancelled, DiskError> {
    let old = OldDisk::open(host, name, guest::find)?;
    match &old.interrupted {
        Some(earlier) if earlier.awaits_remains => host.journal().end_remains(name).map(|()| Cancelled::WaitForRemains),
        Some(earlier) => earlier.discard(&old).map(|()| Cancelled::Change),
        None => Err(old.refusal(RekeyRefusal::NothingToCancel)),
    }
}

impl Rotation<'_> {
    /// Takes all steps that are left.
    pub fn carry_out(self, caller: &dyn Caller) -> Result<Rekeyed, DiskError> {
        let Rotation { old, mut rekey, summary } = self;
        let is_new = summary.is_some();
        let mut started = Ok(());
        if rekey.switch.is_some() {
            if is_new {
                rekey = rekey.have_switched(&old, caller)?;
            }
            follow_settings(&old.host.root, &rekey.name);
            rekey.await_fill(old.host, caller).map_err(|error| rekey.interrupted(error))?;
        } else if !rekey.awaits_remains {
            if is_new {
                if let Some(node) = host_with_machine(old.host, &old.disk)? {
                    return Err(old.refusal(RekeyRefusal::InUse(InUse::Elsewhere { node })));
                }
                rekey.begin(&old, caller)?;
            }
            let replaced = rekey.replace_volume(&old, caller).and_then(|()| rekey.switch_files(&old.disk));
            replaced.map_err(|error| rekey.interrupted(error))?;
            follow_settings(&old.host.root, &rekey.name);
            // A service that does not start needs other help than this command.
            started = old.host.service(&rekey.name).enter(rekey.service);
        }
        let remains = rekey.end(old.host).map_err(|error| rekey.interrupted(error))?;
        let is_key_wrapped = old.has_wrapping_key();
        let awaits_remains = rekey.ends_with_remains();
        let other_hosts = old.other_hosts();
        Ok(Rekeyed { keys: rekey.final_keys(), is_key_wrapped, other_hosts, started, remains, awaits_remains })
    }
}

/// A disk as its settings were when this command took its lock.
struct OldDisk<'a> {
    host: &'a Host,
    name: DiskName,
    disk: DiskFile,
    volume: Handle,
    /// The journal's record of an earlier attempt.
    interrupted: Option<Rekey>,
    find_guest: FindGuest,
    _lock: NameLock,
}

impl<'a> OldDisk<'a> {
    fn open(host: &'a Host, name: &DiskName, find_guest: FindGuest) -> Result<OldDisk<'a>, DiskError> {
        let lock = host.lock(name)?;
        switch::settle(host, name)?;
        let mut interrupted = match host.journal().change_of(name)? {
            Some(Unfinished::Rekey(rekey)) => Some(*rekey),
            Some(other) => return Err(other.in_the_way()),
            None => None,
        };
        let disk = host.read_disk(name)?;
        let volume = host.volume_of(&disk)?;
        if interrupted.is_none() {
            // The settings may have been replaced by hand since.
            interrupted = host.journal().remains_of(name)?.filter(|rekey| rekey.volume.new_id == volume.id().ok());
        }
        Ok(OldDisk { host, name: name.clone(), disk, volume, interrupted, find_guest, _lock: lock })
    }

    /// The guest that goes on using the disk. `None` if the disk is not in use.
    fn guest(&self) -> Result<Option<Guest>, DiskError> {
        let guest = (self.find_guest)(self.host, &self.disk)?;
        if guest.is_none() {
            self.check_unused()?;
        }
        Ok(guest)
    }

    fn check_unused(&self) -> Result<(), DiskError> {
        match user_of(&self.host.root, &self.disk)? {
            Some(user) => Err(self.refusal(RekeyRefusal::InUse(user))),
            None => Ok(()),
        }
    }

    fn has_wrapping_key(&self) -> bool {
        matches!(wrapped_keys::ring_of(&self.host.options), Ok(Some(_)))
    }

    fn other_hosts(&self) -> OtherHosts {
        if !self.disk.is_replicated() {
            return OtherHosts::None;
        }
        match WrappedKeys::open(&self.host.options) {
            Ok(Some(_)) => OtherHosts::Attach,
            Ok(None) | Err(_) => OtherHosts::CopyFiles,
        }
    }

    fn refusal(&self, reason: RekeyRefusal) -> DiskError {
        DiskError::NotRekeyed { name: self.name.clone(), reason }
    }
}

/// The journal's record of a change of key.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Rekey {
    pub name: DiskName,
    /// The state that the service had, and gets back.
    service: State,
    keys: KeyFiles,
    /// The source of the old key, as the settings had it.
    old_key: String,
    settings: Vec<Change>,
    volume: Rekeying,
    /// True once the clone has replaced the old volume. The settings may name either volume from then on.
    is_replaced: bool,
    /// Set if the disk stays in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    switch: Option<Switch>,
    /// True once only the last step is left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    awaits_remains: bool,
}

impl Rekey {
    /// The command line that goes on with this attempt.
    pub fn command(&self) -> CommandLine {
        CommandLine::Rekey { name: self.name.clone() }
    }

    fn plan(old: &OldDisk<'_>, others: &[DiskFile]) -> Result<Rekey, DiskError> {
        let OldDisk { host, name, disk, .. } = old;
        if let Some(other) = others.iter().find(|other| other.reads_volume_of(disk)) {
            return Err(old.refusal(RekeyRefusal::SameVolume { other: other.name.clone() }));
        }
        if disk.is_read_only {
            return Err(old.refusal(RekeyRefusal::ReadOnly));
        }
        let attempt = Uuid::new_v4();
        let old_id = old.volume.id()?;
        let keys = KeyFiles::plan(name, host.root.key_file(name), disk, others, attempt, old_id);
        let volume = Rekeying::plan(&old.volume, attempt, source_of(&keys.draft), name)?;

        let mut settings = vec![Change::set("key", source_of(&keys.new)), Change::remove("namespace-key")];
        // The guest may find its disk by the serial number.
        if !disk.settings.contains_key("serial") {
            settings.push(Change::set("serial", serial_of(disk, old_id)));
        }
        let options = old.volume.options()?;
        // A wrapping key that cannot be read has to show before the disk is stopped.
        wrapped_keys::ring_of(options)?;
        if disk.is_replicated() {
            settings.push(Change::set("id", attempt));
            if disk.dir.is_some() {
                settings.push(Change::remove("dir"));
                settings.push(Change::set("root", options.root().display()));
            }
        }
        settings_edit::check(&disk.file, &settings).map_err(not_changed(&disk.file))?;
        Ok(Rekey {
            name: name.clone(),
            service: host.service(name).wanted_state()?,
            keys,
            old_key: disk.key.clone().unwrap_or_default(),
            settings,
            volume,
            is_replaced: false,
            switch: None,
            awaits_remains: false,
        })
    }

    fn summary(&self, old: &OldDisk<'_>, others: &[DiskFile]) -> Result<Summary, DiskError> {
        let mut disks_with_old_key = Vec::new();
        if let Some(old_key) = old.disk.key_file() {
            for other in others.iter().filter(|other| has_key_file(other, &old_key)) {
                disks_with_old_key.push(other.name.clone());
            }
        }
        let mut offered = Vec::new();
        let mut clones = Vec::new();
        for snapshot in snapshots::list(&old.volume)?.snapshots {
            let Some(needed_by) = snapshot.needed_by else { return Err(old.refusal(RekeyRefusal::ClonesUnknown)) };
            clones.extend(needed_by);
            if !snapshot.deleted {
                offered.push(snapshot.name);
            }
        }
        Ok(Summary {
            keys: self.final_keys(),
            disks_with_old_key,
            snapshots: offered,
            clones,
            is_replicated: old.disk.is_replicated(),
            is_in_use: self.switch.is_some(),
            is_key_wrapped: old.has_wrapping_key(),
            was_key_elsewhere: old.disk.has_key_elsewhere(),
        })
    }

    fn can_go_on(&self, old: &OldDisk<'_>) -> Result<bool, DiskError> {
        if self.is_replaced {
            return Ok(true);
        }
        // The guest has gone on with the old volume.
        if self.switch.is_some() {
            return Ok(false);
        }
        Ok(self.volume.stage(&old.volume)? != Stage::Stale)
    }

    /// Takes steps 1 and 2.
    fn begin(&mut self, old: &OldDisk<'_>, caller: &dyn Caller) -> Result<(), DiskError> {
        // A machine may have started while the user read the summary.
        old.check_unused()?;
        self.store(old.host)?;
        if let Err(error) = self.make_clone(old, caller) {
            self.discard_or_warn(old);
            return Err(error);
        }
        self.store(old.host)
    }

    fn make_clone(&mut self, old: &OldDisk<'_>, caller: &dyn Caller) -> Result<(), DiskError> {
        old.host.service(&self.name).disable_and_stop()?;
        self.keys.generate(&old.host.root, &old.disk)?;
        crash::point();
        Ok(self.volume.make_clone(&old.volume, &mut *caller.progress())?)
    }

    /// Takes step 3.
    fn replace_volume(&mut self, old: &OldDisk<'_>, caller: &dyn Caller) -> Result<(), DiskError> {
        if self.is_replaced {
            return Ok(());
        }
        // The service may have been started again after an interruption.
        if self.volume.stage(&old.volume)? != Stage::OldDeleted {
            old.check_unused()?;
        }
        old.host.service(&self.name).disable_and_stop()?;
        crash::point();
        self.volume.store_wrapped_key(&old.volume, &serial_of(&old.disk, self.volume.old_id))?;
        crash::point();
        self.volume.fill(&old.volume, &mut *caller.progress())?;
        crash::point();
        self.volume.replace_old(&old.volume)?;
        self.is_replaced = true;
        self.store(old.host)
    }

    fn switch_files(&self, disk: &DiskFile) -> Result<(), DiskError> {
        self.keys.swap()?;
        change_settings(&disk.file, &self.settings)
    }

    /// Whether the change ends only with the old data. Scripts for release 0.8.0 rely on an earlier end for a disk that is not in use.
    fn ends_with_remains(&self) -> bool {
        self.switch.is_some() || self.awaits_remains
    }

    /// Takes step 5. While the change waits for old data, a record stays that lets other commands work.
    fn end(&self, host: &Host) -> Result<Option<Remains>, DiskError> {
        let new = host.volume_of(&host.read_disk(&self.name)?)?;
        let old_key = match &self.keys.retired {
            Some(path) => source_of(path),
            None => self.old_key.clone(),
        };
        crash::point();
        let remains = self.volume.clear_remains(&new, &old_key)?;
        if remains.is_some() && self.ends_with_remains() {
            host.journal().store_remains(&Rekey { switch: None, awaits_remains: true, ..self.clone() })?;
        } else {
            host.journal().end_remains(&self.name)?;
        }
        host.journal().end_change(&self.name)?;
        Ok(remains)
    }

    /// Takes everything back that the attempt has done. The new key goes only after the data that depends on it.
    fn discard(&self, old: &OldDisk<'_>) -> Result<(), DiskError> {
        if self.is_replaced || self.volume.stage(&old.volume)? == Stage::OldDeleted {
            return Err(self.interrupted(DiskError::PastReturn { name: self.name.clone() }));
        }
        self.await_guest(old);
        crash::point();
        self.volume.discard(&old.volume)?;
        self.keys.discard()?;
        if self.switch.is_none() {
            old.host.service(&self.name).restore(self.service);
        }
        old.host.journal().end_change(&self.name)
    }

    /// As [`discard`](Self::discard), for a command that fails anyway.
    fn discard_or_warn(&self, old: &OldDisk<'_>) {
        if let Err(error) = self.discard(old) {
            log::warn!("{error}: run `sealblk disk rekey {} --cancel`", self.name);
        }
    }

    fn store(&self, host: &Host) -> Result<(), DiskError> {
        host.journal().store_change(&Unfinished::Rekey(Box::new(self.clone())))
    }

    fn interrupted(&self, error: DiskError) -> DiskError {
        DiskError::Interrupted { source: Box::new(error), command: self.command() }
    }

    fn final_keys(&self) -> FinalKeys {
        let old = match &self.keys.retired {
            Some(path) => path.display().to_string(),
            None => self.old_key.trim_start_matches("file:").to_owned(),
        };
        FinalKeys { new: self.keys.new.clone(), old }
    }
}

/// The serial number of a disk. By default it comes from the volume's id.
fn serial_of(disk: &DiskFile, volume: Uuid) -> String {
    match settings::value(&disk.settings, "serial") {
        Some(serial) => serial.to_owned(),
        None => default_serial(volume),
    }
}

pub(crate) fn default_serial(volume: Uuid) -> String {
    volume.simple().to_string()[..Serial::BYTES].to_owned()
}
