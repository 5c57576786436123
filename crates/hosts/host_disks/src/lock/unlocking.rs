//! `key unlock`: opens the host key by its seal or by the unlock file, or makes all key files plain again.

use std::path::Path;

use super::key_files::{self, KeyFile};
use super::locking::check_all_open;
use super::memory::Memory;
use super::seal::Seal;
use super::{KeysInUse, LockError, Sealer, unlocking_service};
use crate::error::not_opened;
use crate::files::shred_file;
use crate::wrapping::WRAPPING_SERVICE;
use crate::{DiskError, Host, Root, Service};
use crypto::xts::XtsKey;
use keys::locked;
use keys::ring::KeyId;
use process::small_file;

/// The state of the seal after the unlock file has opened a host.
pub enum Recovered {
    /// The host has no seal.
    NoSeal,
    SealOpens,
    /// The TPM has sealed the host key anew, for the firmware that the host has now.
    SealedAnew,
    SealFails(LockError),
}

/// Has the sealer open the host key, also if that key is open already. The result is noted for the status.
pub fn open_seal(host: &Host) -> Result<Sealer, DiskError> {
    host.systemd.check_running()?;
    let seal = Seal::read(&host.root)?.ok_or(LockError::NotLocked)?;
    let memory = Memory::mount(host)?;
    let host_key = try_seal(&seal, &memory)?;
    admit(host, &memory, &host_key, Some(&seal))?;
    Ok(seal.with)
}

/// Opens the host key by its unlock file.
pub fn recover(host: &Host, file: &Path) -> Result<Recovered, DiskError> {
    let host_key = read_recovery(host, file)?;
    let found = KeyId::of(&host_key);
    let seal = Seal::read_unless_damaged(&host.root)?;
    let needed = match &seal {
        Some(seal) => vec![seal.host_key],
        None => key_files::read_all(&host.root)?.iter().filter_map(KeyFile::host_key).collect(),
    };
    if !needed.contains(&found) {
        let refusal = needed.first().map_or(LockError::NotLocked, |&needed| LockError::OtherHostKey { found, needed });
        return Err(refusal.into());
    }
    let memory = Memory::mount(host)?;
    admit(host, &memory, &host_key, seal.as_ref())?;
    let Some(seal) = seal else {
        check_all_open(&key_files::read_all(&host.root)?)?;
        return Ok(Recovered::NoSeal);
    };
    // A server that does not open the seal may be another one, so only a person has a server seal anew.
    if matches!(seal.with, Sealer::Tpm { .. }) {
        return seal_anew(host, &memory, &seal, &host_key);
    }
    match try_seal(&seal, &memory) {
        Ok(_) => Ok(Recovered::SealOpens),
        Err(DiskError::Lock(failure)) => Ok(Recovered::SealFails(failure)),
        Err(error) => Err(error),
    }
}

/// Opens the host key of another host until the next boot, for the key files from its drive. Returns the id of that key.
pub fn open_foreign(host: &Host, file: &Path) -> Result<KeyId, DiskError> {
    let host_key = read_recovery(host, file)?;
    admit(host, &Memory::mount(host)?, &host_key, None)?;
    Ok(KeyId::of(&host_key))
}

fn read_recovery(host: &Host, file: &Path) -> Result<XtsKey, DiskError> {
    host.systemd.check_running()?;
    let text = small_file::read(file, 1).map_err(not_opened(file))?;
    let host_key = if keys::has_plain_key(&text) { None } else { locked::key_in_text(&text) };
    Ok(host_key.ok_or_else(|| LockError::NoRecoveryFile(file.to_owned()))?)
}

/// Makes all key files plain, and then removes the seal.
pub fn remove_lock(host: &Host) -> Result<(), DiskError> {
    host.systemd.check_running()?;
    let root = &host.root;
    let _alone = KeysInUse::take_alone(host)?;
    let mut files = key_files::read_all(root)?;
    check_all_open(&files)?;
    key_files::remove_leftovers(root)?;
    files.retain(|file| file.locked.is_some());
    for file in &files {
        file.rewrite(&file.open()?)?;
    }
    shred_file(&Seal::path(root))?;
    unlocking_service(host).disable_and_stop()?;
    let memory = Memory::of(root);
    memory.lend(&[])?;
    memory.keep_only(None)?;
    memory.forget_failure();
    Ok(())
}

/// Lends their keys to the disks that have a user of their own. Such a user never gets the host key.
pub fn lend(root: &Root) -> Result<(), DiskError> {
    Memory::of(root).lend(&key_files::read_named(root))
}

fn try_seal(seal: &Seal, memory: &Memory) -> Result<XtsKey, DiskError> {
    match seal.open(&memory.scratch()) {
        Ok(host_key) => {
            memory.forget_failure();
            Ok(host_key)
        }
        Err(source) => {
            let failure = LockError::NotOpened { sealer: seal.with.clone(), source };
            memory.note_failure(&failure.to_string())?;
            Err(failure.into())
        }
    }
}

fn seal_anew(host: &Host, memory: &Memory, old: &Seal, host_key: &XtsKey) -> Result<Recovered, DiskError> {
    match Seal::create(host_key, old.with.clone(), old.pcrs.clone().unwrap_or_default(), &memory.scratch()) {
        Ok(new) => new.replace(old, host, host_key)?,
        Err(failure) => return Ok(Recovered::SealFails(failure)),
    }
    memory.forget_failure();
    Ok(Recovered::SealedAnew)
}

/// Puts a host key into memory with the earlier ones of its seal, and starts what has waited for them.
fn admit(host: &Host, memory: &Memory, host_key: &XtsKey, seal: Option<&Seal>) -> Result<(), DiskError> {
    let was_open = memory.get(KeyId::of(host_key)).is_some();
    for earlier in seal.iter().flat_map(|seal| seal.earlier_keys(host_key)) {
        memory.put(&earlier)?;
    }
    memory.put(host_key)?;
    lend(&host.root)?;
    if was_open { Ok(()) } else { start_waiting_services(host) }
}

/// Starts the disks that their timers would try again later.
fn start_waiting_services(host: &Host) -> Result<(), DiskError> {
    let mut has_waited = false;
    for disk in host.disks()? {
        let timer = Service::of_unit(host.systemd.clone(), format!("sealblk@{}.timer", disk.name));
        if timer.state()?.is_active {
            Service::new(host.systemd.clone(), format!("sealblk@{}", disk.name)).start_in_background()?;
            has_waited = true;
        }
    }
    if has_waited {
        Service::new(host.systemd.clone(), WRAPPING_SERVICE.to_owned()).start_in_background()?;
    }
    Ok(())
}
