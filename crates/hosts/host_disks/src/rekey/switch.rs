//! Gives a disk a new key while a guest uses it.
//!
//! The command never stops the disk's service. It asks for the switch in its record, and has systemd restart the
//! service. systemd keeps the listener, so the guest waits. Between the two processes it runs [`before_start`]:
//!
//! 1. The request is taken out of the record, so that a failure is not repeated while the guest waits.
//! 2. The volume is cloned, and the record says so. The clone gets the wrapped key and the guest's claim.
//! 3. The old volume is deleted. This is the commit.
//! 4. The clone takes the place of the old volume, and the keys and the settings change.
//!
//! Every start of the service runs that function, also after a crash or a power cut. It takes step 4 if the old volume
//! is deleted, and otherwise leaves the service to the old volume. So the disk comes back without the command, which
//! only waits for the fill, or discards the attempt.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Guest, GuestRefusal, OldDisk, Rekey, RekeyRefusal, serial_of};
use crate::journal::{NameLock, SwitchLock};
use crate::{Caller, DiskError, Host, crash};
use manager::operations::Unwatched;
use manager::operations::rekey::{Absence, RETURN_TIME, await_fill, check_ready, scrub_and_await_backups};
use model::DiskName;
use process::wait::{poll_until, try_poll_until};

/// The part of a [`Rekey`] that only a disk in use has.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Switch {
    guest: Guest,
    phase: Phase,
}

/// How far a switch has come.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Phase {
    /// No start of the service begins the switch. An earlier start may have begun it.
    Unasked,
    /// The next start of the service begins the switch, if the command still waits.
    Asked,
    /// A step has failed with this error. That may have been the commit, which may have taken effect all the same.
    Failed(String),
    /// The settings name the clone and the new key.
    Done,
}

/// Begins or finishes the switch of a disk whose service is about to start. Does nothing for other disks.
///
/// Fails only if the old volume may be deleted while the settings still name it. The service must then try again.
pub fn before_start(host: &Host, name: &DiskName) -> Result<(), DiskError> {
    let _lock = SwitchLock::take(&host.root, name)?;
    crate::relocate::before_start(host, name);
    let mut rekey = match host.journal().rekey_of(name) {
        Ok(Some(rekey)) => rekey,
        Ok(None) => return Ok(()),
        Err(error) => {
            log::warn!("ignoring an unfinished command: {error}");
            return Ok(());
        }
    };
    // The checks of a command that has ended may be out of date.
    let is_awaited = || matches!(NameLock::take(&host.root, name), Err(DiskError::Busy { .. }));
    if rekey.phase() == Some(&Phase::Asked)
        && is_awaited()
        && let Err(error) = rekey.try_switch(host)
    {
        log::warn!("the switch to the new key has failed: {error}");
        if let Err(error) = rekey.enter(host, Phase::Failed(error.to_string())) {
            log::warn!("{error}");
        }
    }
    rekey.finish_if_committed(host)
}

/// Whether a disk has begun to get a new key while it was in use, and the command has not ended.
pub fn has_unfinished_switch(host: &Host, name: &DiskName) -> bool {
    matches!(host.journal().rekey_of(name), Ok(Some(rekey)) if rekey.switch.is_some())
}

/// Waits for a switch that is under way, and withdraws the request for one that is not. Afterwards the settings name the
/// volume that is not deleted.
pub(super) fn settle(host: &Host, name: &DiskName) -> Result<(), DiskError> {
    if !has_unfinished_switch(host, name) {
        return Ok(());
    }
    let lock = SwitchLock::take(&host.root, name)?;
    let Some(mut rekey) = host.journal().rekey_of(name)? else { return Ok(()) };
    if rekey.phase() == Some(&Phase::Asked) {
        rekey.enter(host, Phase::Unasked)?;
    }
    rekey.finish_if_committed(host).map_err(|error| rekey.interrupted(error))?;
    drop(lock);
    await_service(host, name)
}

/// Waits until a service that is being restarted runs, or seems to fail for good.
fn await_service(host: &Host, name: &DiskName) -> Result<(), DiskError> {
    let service = host.service(name);
    let is_settled = || service.property("ActiveState").map(|state| !state.ends_with("activating"));
    try_poll_until(LOOK, START_PATIENCE, is_settled)?;
    Ok(())
}

/// The steps of the command.
impl Rekey {
    /// Changes a new plan into one for a disk that stays in use.
    pub(super) fn plan_switch(&mut self, old: &OldDisk<'_>, guest: Guest) -> Result<(), DiskError> {
        check_ready(&old.volume)?;
        self.volume = self.volume.clone().under_guest();
        self.switch = Some(Switch { guest, phase: Phase::Unasked });
        Ok(())
    }

    /// Has the service switch to the clone, and returns the record after that. An attempt that fails is discarded.
    pub(super) fn have_switched(mut self, old: &OldDisk<'_>, caller: &dyn Caller) -> Result<Rekey, DiskError> {
        let OldDisk { host, name, .. } = old;
        scrub_and_await_backups(&old.volume, &mut *caller.progress())?;
        check_ready(&old.volume)?;
        self.store(host)?;
        let restarted = self.ask_and_restart(old);

        settle(host, name)?;
        let Some(rekey) = host.journal().rekey_of(name)? else { return Err(old.refusal(not_begun())) };
        if rekey.is_replaced {
            // systemd repeats a start that has failed.
            return match restarted {
                Err(error) if !host.service(name).state()?.is_active => Err(rekey.interrupted(error)),
                _ => Ok(rekey),
            };
        }
        rekey.discard_or_warn(old);
        match rekey.phase() {
            Some(Phase::Failed(reason)) => Err(old.refusal(RekeyRefusal::NotSwitched(reason.clone()))),
            _ => restarted.and(Err(old.refusal(not_begun()))),
        }
    }

    fn ask_and_restart(&mut self, old: &OldDisk<'_>) -> Result<(), DiskError> {
        self.keys.generate(&old.host.root, &old.disk)?;
        let lock = SwitchLock::take(&old.host.root, &self.name)?;
        self.enter(old.host, Phase::Asked)?;
        drop(lock);
        // The clone inherits the last claim, which is the guest's only while the guest runs. From now on, any restart
        // switches before its process can claim the volume.
        let is_same_guest = old.guest()? == self.switch.as_ref().map(|switch| switch.guest);
        if !is_same_guest {
            return Err(old.refusal(RekeyRefusal::Guest(GuestRefusal::Stopped)));
        }
        Ok(old.host.service(&self.name).restart_keeping_sockets()?)
    }

    /// Waits until the guest is back on the old volume after a restart. The next attempt would otherwise take the disk
    /// for unused, and stop its service.
    pub(super) fn await_guest(&self, old: &OldDisk<'_>) {
        let Some(Switch { guest, .. }) = &self.switch else { return };
        poll_until(LOOK, RETURN_TIME, || guest.absence() == Absence::Ended || matches!(old.guest(), Ok(Some(_))));
    }

    /// Waits until the clone that has replaced the old volume is filled.
    pub(super) fn await_fill(&self, host: &Host, caller: &dyn Caller) -> Result<(), DiskError> {
        let Some(Switch { guest, .. }) = &self.switch else { return Ok(()) };
        let new = host.volume_of(&host.read_disk(&self.name)?)?;
        // Another host may have taken the disk over, and removed it or given it yet another key.
        if new.is_deleted()? {
            return Ok(());
        }
        crash::point();
        Ok(await_fill(&new, || guest.absence(), &mut *caller.progress())?)
    }
}

/// The steps between two processes of the service. The caller has the [`SwitchLock`].
impl Rekey {
    /// Takes steps 1 to 3.
    fn try_switch(&mut self, host: &Host) -> Result<(), DiskError> {
        self.enter(host, Phase::Unasked)?;
        let disk = host.read_disk(&self.name)?;
        let old = host.volume_of(&disk)?;
        crash::point();
        self.volume.make_clone(&old, &mut Unwatched)?;
        self.store(host)?;
        crash::point();
        self.volume.store_wrapped_key(&old, &serial_of(&disk, self.volume.old_id))?;
        crash::point();
        self.volume.bequeath(&old)?;
        crash::point();
        Ok(self.volume.commit(&old)?)
    }

    /// Takes step 4 if the old volume is deleted.
    fn finish_if_committed(&mut self, host: &Host) -> Result<(), DiskError> {
        if matches!(self.phase(), None | Some(Phase::Done)) || self.volume.new_id.is_none() {
            return Ok(());
        }
        let disk = host.read_disk(&self.name)?;
        if !self.is_replaced {
            let old = host.volume_of(&disk)?;
            if !self.volume.is_committed(&old)? {
                return Ok(());
            }
            crash::point();
            self.volume.take_place(&old)?;
            self.is_replaced = true;
            self.store(host)?;
        }
        self.switch_files(&disk)?;
        self.enter(host, Phase::Done)?;
        log::info!("disk {} has switched to its new key", self.name);
        Ok(())
    }

    fn phase(&self) -> Option<&Phase> {
        self.switch.as_ref().map(|switch| &switch.phase)
    }

    /// Stores the record with another phase.
    fn enter(&mut self, host: &Host, phase: Phase) -> Result<(), DiskError> {
        if let Some(switch) = &mut self.switch {
            switch.phase = phase;
        }
        self.store(host)
    }
}

fn not_begun() -> RekeyRefusal {
    RekeyRefusal::NotSwitched("its service has not switched to the new key: see its journal".to_owned())
}

/// How long a command waits for a service that systemd is starting.
const START_PATIENCE: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(100);
