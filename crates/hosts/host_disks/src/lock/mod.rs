//! The lock of a host's keys, by which a stolen drive gives none.
//!
//! Each key file is [wrapped](keys::locked) under one *host key*. A TPM, a Tang server or a program *seals* that key, and the
//! drive has only the sealed form. At boot the seal is opened, and the host key stays in memory.
//!
//! Invariant: the stored seal opens every locked file. So a seal is opened once before it is stored, it is stored before any
//! file needs it, and it goes only after the last such file.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | the state of the lock, and the form in which commands store keys |
//! | `locking`, `unlocking` | the commands |
//! | `sealer`, `seal` | the programs that seal, and the file with their result |
//! | `renewal` | seals the host key anew when a server has a new key |
//! | `key_files` | finds the host's key files, and changes their form |
//! | `memory` | the open host key, and the keys that are lent to other users |
//! | `drive` | tells whether a thief could read a file |

mod drive;
mod key_files;
mod locking;
mod memory;
mod renewal;
mod seal;
mod sealer;
mod unlocking;

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::ops::Deref;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use zeroize::Zeroizing;

use crate::error::not_changed;
use crate::files::is_taken;
use crate::{DiskError, Host, Root, Service};
use keys::locked::LockedFile;
use keys::ring::KeyId;
use memory::Memory;
use process::wait::poll_while;
use seal::Seal;

pub use drive::{is_exposed, share_a_drive};
pub use key_files::{PlainKeys, plain_keys};
pub use locking::{LockRequest, Locked, Locking, Recovery};
pub use renewal::renew_seal;
pub use sealer::{Pcrs, SealError, Sealer};
pub use unlocking::{Recovered, lend, open_foreign, open_seal, recover, remove_lock};

/// Why a command for the lock has failed.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("the keys of this host are not locked: see `sealblk key lock --help`")]
    NotLocked,
    #[error("the keys of this host are locked: run `sealblk key unlock`, if need be with --from and the unlock file")]
    Shut,
    #[error("name a new file for the recovery key, and say with --with what seals the host key")]
    Incomplete,
    #[error("{sealer} cannot seal the host key: {source}. {}Nothing was changed", .sealer.advice())]
    NotSealed { sealer: Sealer, source: SealError },
    #[error("{sealer} does not open what it has sealed: {source}. Nothing was changed")]
    NotReopened { sealer: Sealer, source: SealError },
    #[error("{sealer} does not open the host key: {source}")]
    NotOpened { sealer: Sealer, source: SealError },
    #[error("the seal {} is damaged: unlock with --from and the unlock file, and run `sealblk key lock` anew", .0.display())]
    DamagedSeal(PathBuf),
    #[error("the seal {} is of a newer sealblk", .0.display())]
    NewerSeal(PathBuf),
    #[error("{} is no unlock file of `sealblk key lock`", .0.display())]
    NoRecoveryFile(PathBuf),
    #[error(
        "that file has the host key {found}, and this host's is {needed}: the file is mistyped, outdated, or of another host. For \
         the key files of another host, add --foreign"
    )]
    OtherHostKey { found: KeyId, needed: KeyId },
    #[error("only a TPM has PCRs: leave --pcrs out, or add --with tpm2")]
    PcrsWithoutTpm,
    #[error("another command is changing disks or keys: wait for its end")]
    Busy,
}

/// The state of a host's lock.
#[derive(Debug, PartialEq, Eq)]
pub enum LockState {
    /// The host has no seal, and no locked file.
    Plain,
    /// The host has locked files, and no seal that can be read.
    SealLost,
    /// The host key is not open. `failure` is the result of the last attempt.
    Shut { failure: Option<String> },
    /// The host key is open. With a `failure`, the seal would not open at the next boot.
    Open { failure: Option<String>, renewal_failure: Option<String>, opens_at_boot: bool },
}

/// Looks at the lock of a host, as root.
pub fn state(root: &Root) -> LockState {
    let memory = Memory::of(root);
    match Seal::read(root) {
        Ok(Some(seal)) if memory.has(seal.host_key) => LockState::Open {
            failure: memory.failure(),
            renewal_failure: memory.renewal_failure(),
            opens_at_boot: is_taken(&root.at_boot(UNLOCKING_SERVICE)),
        },
        Ok(Some(_)) => LockState::Shut { failure: memory.failure() },
        Ok(None) if !key_files::has_locked(root) => LockState::Plain,
        Ok(None) | Err(_) => LockState::SealLost,
    }
}

/// Whether a `key lock` was interrupted while it replaced the host key, so that the earlier unlock file still opens some keys.
pub fn has_earlier_host_key(root: &Root) -> bool {
    matches!(Seal::read(root), Ok(Some(seal)) if seal.has_earlier_keys())
}

/// Whether new keys of this host are locked.
pub fn is_locked(root: &Root) -> bool {
    is_taken(&Seal::path(root))
}

/// The content of a key file as it is to be stored. The lock does not change until this is dropped.
pub struct StoredKey {
    content: Zeroizing<Vec<u8>>,
    _in_use: Option<KeysInUse>,
}

/// Gives the content of a new key file its stored form, which is locked for a file in `/etc/sealblk` of a locked host.
pub fn stored_form(root: &Root, file: &Path, plain: &[u8]) -> Result<StoredKey, DiskError> {
    let mut stored = StoredKey { content: Zeroizing::new(plain.to_vec()), _in_use: None };
    if !key_files::is_own(root, file) {
        return Ok(stored);
    }
    // A user who may not take this lock cannot read a seal either.
    stored._in_use = KeysInUse::share(root).ok();
    if is_locked(root)
        && let Some(seal) = Seal::read(root)?
    {
        let memory = Memory::of(root);
        let host_key = memory.get(seal.host_key).ok_or(LockError::Shut)?;
        stored.content = Zeroizing::new(LockedFile::new(plain, &host_key, memory.dir()).render());
    }
    Ok(stored)
}

impl Deref for StoredKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.content
    }
}

/// A lock that keeps the commands that write, move or remove key files apart from one that changes the form of all.
pub(crate) struct KeysInUse {
    _file: File,
}

impl KeysInUse {
    /// Waits until no command changes the form of the key files.
    pub fn share(root: &Root) -> io::Result<KeysInUse> {
        let file = KeysInUse::open(root)?;
        file.lock_shared()?;
        Ok(KeysInUse { _file: file })
    }

    /// Waits a while until no other command uses the key files. Fails while a rename or a change of key is unfinished, as those
    /// recognize key files by their links.
    fn take_alone(host: &Host) -> Result<KeysInUse, DiskError> {
        let locks = host.root.locks();
        let file = KeysInUse::open(&host.root).map_err(not_changed(&locks))?;
        let is_busy = |locked: &Result<(), TryLockError>| matches!(locked, Err(TryLockError::WouldBlock));
        match poll_while(LOOK_INTERVAL, PATIENCE, || file.try_lock(), is_busy) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(LockError::Busy.into()),
            Err(TryLockError::Error(source)) => return Err(not_changed(&locks)(source)),
        }
        host.journal().check_no_changes()?;
        Ok(KeysInUse { _file: file })
    }

    fn open(root: &Root) -> io::Result<File> {
        DirBuilder::new().recursive(true).mode(0o700).create(root.locks())?;
        // No disk has such a name.
        fs::File::create(root.locks().join(".keys"))
    }
}

fn unlocking_service(host: &Host) -> Service {
    Service::new(host.systemd.clone(), UNLOCKING_SERVICE.to_owned())
}

/// The service that opens the seal at boot.
const UNLOCKING_SERVICE: &str = "sealblk-unlock";
const PATIENCE: Duration = Duration::from_secs(5);
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
