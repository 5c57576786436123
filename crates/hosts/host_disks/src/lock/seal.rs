//! The file with the sealed host key.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{KeysInUse, LockError, Pcrs, SealError, Sealer};
use crate::error::{not_changed, not_opened};
use crate::{DiskError, Host, Root, crash};
use crypto::xts::XtsKey;
use keys::ring::KeyId;
use keys::wrapped::WrappedKey;
use process::durable::replace;

/// A host key in sealed form. Only root may read it, as a Tang server opens it for anyone.
#[derive(Serialize, Deserialize)]
pub(super) struct Seal {
    format: u32,
    pub host_key: KeyId,
    pub with: Sealer,
    /// What a TPM has bound the seal to. Release 0.9.0 has left that to systemd, and has not noted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pcrs: Option<Pcrs>,
    /// The output of the sealer, in base64.
    sealed: String,
    /// The host keys under which some files are still locked, wrapped under the sealed one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    earlier: Vec<WrappedKey>,
}

impl Seal {
    pub fn path(root: &Root) -> PathBuf {
        root.settings().join(FILE)
    }

    /// Seals a host key, and sees that the seal opens. `scratch` is a directory in memory for the sealer.
    pub fn create(host_key: &XtsKey, sealer: Sealer, pcrs: Pcrs, scratch: &Path) -> Result<Seal, LockError> {
        let is_unbound = matches!(sealer, Sealer::Tpm { .. }) && pcrs == Pcrs::default();
        match Seal::create_bound(host_key, sealer.clone(), pcrs.clone(), scratch) {
            // systemd 252 makes a seal without a register, and then refuses to open it.
            Err(LockError::NotReopened { .. }) if is_unbound => {
                Ok(Seal { pcrs: Some(pcrs), ..Seal::create_bound(host_key, sealer, Pcrs::unused(), scratch)? })
            }
            created => created,
        }
    }

    fn create_bound(host_key: &XtsKey, sealer: Sealer, pcrs: Pcrs, scratch: &Path) -> Result<Seal, LockError> {
        let sealed = match sealer.seal(host_key, &pcrs, scratch) {
            Ok(sealed) => STANDARD.encode(sealed),
            Err(source) => return Err(LockError::NotSealed { sealer, source }),
        };
        let pcrs = matches!(sealer, Sealer::Tpm { .. }).then_some(pcrs);
        let seal =
            Seal { format: FORMAT, host_key: KeyId::of(host_key), with: sealer, pcrs, sealed, earlier: Vec::new() };
        match seal.open(scratch) {
            Ok(_) => Ok(seal),
            Err(source) => Err(LockError::NotReopened { sealer: seal.with, source }),
        }
    }

    /// Reads the seal of a host. `None` if the host has none.
    pub fn read(root: &Root) -> Result<Option<Seal>, DiskError> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let path = Seal::path(root);
        let content = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(not_opened(&path))?,
        };
        if serde_json::from_slice::<Head>(&content).is_ok_and(|head| head.format > FORMAT) {
            return Err(LockError::NewerSeal(path).into());
        }
        Ok(Some(serde_json::from_slice(&content).map_err(|_| LockError::DamagedSeal(path))?))
    }

    /// As [`read`](Self::read), but a damaged seal counts as none.
    pub fn read_unless_damaged(root: &Root) -> Result<Option<Seal>, DiskError> {
        match Seal::read(root) {
            Err(DiskError::Lock(LockError::DamagedSeal(_))) => Ok(None),
            read => read,
        }
    }

    /// Replaces the seal of a host, durably.
    pub fn store(&self, root: &Root) -> Result<(), DiskError> {
        let path = Seal::path(root);
        let content = serde_json::to_vec_pretty(self).map_err(|error| not_changed(&path)(error.into()))?;
        crash::point();
        replace(&root.settings(), FILE, &content).map_err(|error| not_changed(&path)(error.into_source()))
    }

    /// Has the sealer open the host key.
    pub fn open(&self, scratch: &Path) -> Result<XtsKey, SealError> {
        let key = self.with.open(&self.sealed(), scratch)?;
        if KeyId::of(&key) == self.host_key { Ok(key) } else { Err(SealError::NoKey) }
    }

    /// The output of the sealer.
    pub fn sealed(&self) -> Vec<u8> {
        STANDARD.decode(&self.sealed).unwrap_or_default()
    }

    /// Stores this seal in the place of an `old` one of the same host key, unless a command has changed that meanwhile.
    pub fn replace(mut self, old: &Seal, host: &Host, host_key: &XtsKey) -> Result<(), DiskError> {
        let _alone = KeysInUse::take_alone(host)?;
        let present = Seal::read(&host.root)?.filter(|seal| seal.sealed == old.sealed).ok_or(LockError::Busy)?;
        self.set_earlier_keys(host_key, &present.earlier_keys(host_key));
        self.store(&host.root)
    }

    pub fn has_earlier_keys(&self) -> bool {
        !self.earlier.is_empty()
    }

    /// The earlier host keys that this seal keeps.
    pub fn earlier_keys(&self, host_key: &XtsKey) -> Vec<XtsKey> {
        self.earlier.iter().filter_map(|wrapped| wrapped.open(host_key, Uuid::nil()).ok()).collect()
    }

    pub fn set_earlier_keys(&mut self, host_key: &XtsKey, earlier: &[XtsKey]) {
        self.earlier = earlier.iter().map(|key| WrappedKey::new(host_key, Uuid::nil(), key)).collect();
    }
}

const FILE: &str = "sealed-host-key.json";
const FORMAT: u32 = 1;
