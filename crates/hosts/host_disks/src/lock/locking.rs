//! `key lock`: seals a host key, and locks all key files under it.
//!
//! [`Locking::prepare`] changes nothing on the drive. The caller then hands the recovery key out, and has the rest carried out.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use zeroize::Zeroizing;

use super::key_files::{self, KeyFile};
use super::memory::Memory;
use super::seal::Seal;
use super::{KeysInUse, LockError, Pcrs, Sealer, UNLOCKING_SERVICE, unlocking_service};
use crate::error::not_changed;
use crate::files::{is_empty_file, is_taken, write_new};
use crate::systemd::State;
use crate::wrapping::WrappingError;
use crate::{DiskError, Host, key_place};
use crypto::xts::XtsKey;
use keys::generate::new_volume_key;
use keys::locked::{self, LockedFile, RECOVERY_HEADING};
use keys::ring::KeyId;
use process::durable::{OWNER_ONLY, sync_folder_of};
use process::small_file;

/// The arguments of `key lock`.
pub struct LockRequest<'a> {
    /// Where the recovery key of a new host key goes. `None` keeps the present host key.
    pub recovery: Option<Recovery<'a>>,
    /// `None` for the sealer of the present seal.
    pub sealer: Option<Sealer>,
    /// `None` for those of the present seal, or else none.
    pub pcrs: Option<Pcrs>,
}

/// The way by which the user gets the recovery key.
#[derive(Clone, Copy)]
pub enum Recovery<'a> {
    File(&'a Path),
    StandardOutput,
}

/// A lock whose seal has been seen to open, and is not stored yet.
pub struct Locking {
    host: Host,
    memory: Memory,
    host_key: XtsKey,
    seal: Seal,
    /// The host key of the stored seal when the command began.
    replaced: Option<KeyId>,
}

/// The result of `key lock`.
pub struct Locked {
    pub host_key: KeyId,
    pub sealer: Sealer,
    pub had_plain_keys: bool,
}

impl Locking {
    /// Sees that all locked files open, chooses the host key, and seals it.
    pub fn prepare(host: &Host, request: LockRequest<'_>) -> Result<Locking, DiskError> {
        host.systemd.check_running()?;
        let present = Seal::read_unless_damaged(&host.root)?;
        let replaced = present.as_ref().map(|seal| seal.host_key);
        let present_pcrs = present.as_ref().and_then(|seal| seal.pcrs.clone());
        let sealer = request.sealer.or(present.map(|seal| seal.with)).ok_or(LockError::Incomplete)?;
        if request.pcrs.is_some() && !matches!(sealer, Sealer::Tpm { .. }) {
            return Err(LockError::PcrsWithoutTpm.into());
        }
        let pcrs = request.pcrs.or(present_pcrs).unwrap_or_default();
        host.journal().check_no_changes()?;
        check_all_open(&key_files::read_all(&host.root)?)?;
        let memory = Memory::mount(host)?;
        let host_key = match request.recovery {
            Some(Recovery::File(file)) => {
                key_place::check_for_locked(&host.root, file)?;
                key_for(file, &memory)?
            }
            Some(Recovery::StandardOutput) => {
                key_place::check_for_locked(&host.root, Path::new("/dev/stdout"))?;
                new_volume_key()?
            }
            None => memory.get(replaced.ok_or(LockError::Incomplete)?).ok_or(LockError::Shut)?,
        };
        let seal = Seal::create(&host_key, sealer, pcrs, &memory.scratch())?;
        memory.put(&host_key)?;
        Ok(Locking { host: host.clone(), memory, host_key, seal, replaced })
    }

    /// The content of the unlock file.
    pub fn recovery_text(&self) -> Zeroizing<String> {
        let host_name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let mut text = Zeroizing::new(String::with_capacity(RECOVERY_BYTES_MAX));
        *text += &format!("{RECOVERY_HEADING} {} of {}.", self.seal.host_key, host_name.trim());
        *text += " `sealblk key unlock --from FILE` opens that host without its seal.\n";
        *text += &locked::line_of(&self.host_key);
        text
    }

    /// Writes the unlock file, and reads it back. A file that has this key already stays as it is.
    pub fn save_recovery(&self, file: &Path) -> Result<(), DiskError> {
        let has_key = || key_in(file).is_some_and(|key| KeyId::of(&key) == self.seal.host_key);
        if has_key() {
            return Ok(());
        }
        if is_empty_file(file) {
            fs::remove_file(file).map_err(not_changed(file))?;
        }
        write_new(file, self.recovery_text().as_bytes(), OWNER_ONLY).map_err(not_changed(file))?;
        if has_key() { Ok(()) } else { Err(WrappingError::NotReadBack(file.to_owned()).into()) }
    }

    /// Stores the seal, and locks the key files.
    pub fn carry_out(mut self) -> Result<Locked, DiskError> {
        let root = &self.host.root;
        let _alone = KeysInUse::take_alone(&self.host)?;
        let is_seal_unchanged = Seal::read_unless_damaged(root)?.map(|seal| seal.host_key) == self.replaced;
        if !is_seal_unchanged || !self.memory.has(self.seal.host_key) {
            return Err(LockError::Busy.into());
        }
        let mut files = key_files::read_all(root)?;
        check_all_open(&files)?;
        key_files::remove_leftovers(root)?;
        files.retain(|file| file.host_key() != Some(self.seal.host_key));
        let earlier_ids: BTreeSet<KeyId> = files.iter().filter_map(KeyFile::host_key).collect();
        let earlier: Option<Vec<XtsKey>> = earlier_ids.iter().map(|&id| self.memory.get(id)).collect();
        let earlier = earlier.ok_or(LockError::Shut)?;

        self.enable_service()?;
        self.seal.set_earlier_keys(&self.host_key, &earlier);
        self.seal.store(root)?;
        for file in &files {
            file.rewrite(&LockedFile::new(&file.open()?, &self.host_key, self.memory.dir()).render())?;
        }
        if self.seal.has_earlier_keys() {
            self.seal.set_earlier_keys(&self.host_key, &[]);
            self.seal.store(root)?;
        }

        self.memory.lend(&key_files::read_named(root))?;
        self.memory.keep_only(Some(self.seal.host_key))?;
        self.memory.forget_failure();
        unlocking_service(&self.host).restart()?;
        let had_plain_keys = files.iter().any(|file| file.locked.is_none());
        Ok(Locked { host_key: self.seal.host_key, sealer: self.seal.with, had_plain_keys })
    }

    /// Has the seal opened at each boot, also after a power cut right now.
    fn enable_service(&self) -> Result<(), DiskError> {
        unlocking_service(&self.host).enter(State { is_enabled: true, is_active: false })?;
        let link = self.host.root.at_boot(UNLOCKING_SERVICE);
        sync_folder_of(&link).map_err(not_changed(&link))
    }
}

pub(super) fn check_all_open(files: &[KeyFile]) -> Result<(), DiskError> {
    files.iter().try_for_each(|file| file.open().map(drop))
}

/// The host key for an unlock file: a new one, or the one that the same command has written there before.
fn key_for(file: &Path, memory: &Memory) -> Result<XtsKey, DiskError> {
    if !is_taken(file) || is_empty_file(file) {
        return Ok(new_volume_key()?);
    }
    let own = key_in(file).filter(|key| memory.has(KeyId::of(key)));
    own.ok_or_else(|| WrappingError::FileExists(file.to_owned()).into())
}

fn key_in(file: &Path) -> Option<XtsKey> {
    if !file.is_file() {
        return None;
    }
    locked::key_in_text(&small_file::read(file, 1).ok()?)
}

const RECOVERY_BYTES_MAX: usize = 512;
