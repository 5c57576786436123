//! Seals the host key anew while the old seal still opens, so that a server may rotate its keys.
//!
//! Invariant: only the server that has just opened the seal gets the host key. For Tang, whose protocol is plain HTTP, the key
//! that has signed the old advertisement must sign the new one.

use std::fs;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use super::memory::Memory;
use super::seal::Seal;
use super::sealer::{command, run};
use super::{LockError, SealError, Sealer};
use crate::{DiskError, Host};

/// Replaces the seal, if its sealer may have a new key. The caller has just opened that seal. The result is noted for the status.
pub fn renew_seal(host: &Host) -> Result<(), DiskError> {
    let renewed = renew(host);
    Memory::of(&host.root).note_renewal(renewed.as_ref().err())?;
    renewed
}

fn renew(host: &Host) -> Result<(), DiskError> {
    let old = Seal::read(&host.root)?.ok_or(LockError::NotLocked)?;
    let memory = Memory::of(&host.root);
    let host_key = memory.get(old.host_key).ok_or(LockError::Shut)?;
    let sealer = match &old.with {
        Sealer::Tpm { .. } if old.pcrs.is_some() => return Ok(()),
        Sealer::Tpm { .. } | Sealer::Program(_) => old.with.clone(),
        Sealer::Tang { url, .. } => match next_thumbprint(url, &old.sealed(), &memory.scratch()) {
            Ok(None) => return Ok(()),
            Ok(thumbprint) => Sealer::Tang { url: url.clone(), thumbprint },
            Err(source) => return Err(LockError::NotSealed { sealer: old.with, source }.into()),
        },
    };
    let mut new = Seal::create(&host_key, sealer, old.pcrs.clone().unwrap_or_default(), &memory.scratch())?;
    // A user who has named no thumbprint still trusts whatever server answers the next `key lock`.
    if matches!(old.with, Sealer::Tang { thumbprint: None, .. }) {
        new.with = old.with.clone();
    }
    new.replace(&old, host, &host_key)
}

/// The thumbprint of the signing key that a Tang server advertises now. `None` while it advertises the keys of a seal.
fn next_thumbprint(url: &str, sealed: &[u8], scratch: &Path) -> Result<Option<String>, SealError> {
    let header = sealed.split(|&byte| byte == b'.').next().unwrap_or_default();
    let old_keys = decode(header)?["clevis"]["tang"]["adv"].take();
    let old_signer = signing_key(&old_keys)?;
    let address = format!("{}/adv/{}", url.trim_end_matches('/'), thumbprint(old_signer, scratch)?);
    let signed = run(command("curl", &["--silent", "--show-error", "--fail", "--globoff", &address]), b"", scratch)?;

    let key_file = scratch.join("tang-signer.jwk");
    fs::write(&key_file, old_signer.to_string())
        .map_err(|source| SealError::NotRun { program: "jose".into(), source })?;
    let payload =
        run(command("jose", &["jws", "ver", "-i-", "-O-", "-k", &key_file.to_string_lossy()]), &signed, scratch);
    let _ = fs::remove_file(&key_file);
    let keys: Value = serde_json::from_slice(&payload?).map_err(|_| SealError::NoAdvertisement)?;
    if keys_in(&old_keys).iter().all(|old| keys_in(&keys).contains(old)) {
        return Ok(None);
    }
    thumbprint(signing_key(&keys)?, scratch).map(Some)
}

fn decode(encoded: &[u8]) -> Result<Value, SealError> {
    let json = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| SealError::NoAdvertisement)?;
    serde_json::from_slice(&json).map_err(|_| SealError::NoAdvertisement)
}

fn keys_in(set: &Value) -> &[Value] {
    set["keys"].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn signing_key(set: &Value) -> Result<&Value, SealError> {
    let verifies = |key: &&Value| key["key_ops"].as_array().is_some_and(|uses| uses.contains(&"verify".into()));
    keys_in(set).iter().find(verifies).ok_or(SealError::NoAdvertisement)
}

fn thumbprint(key: &Value, scratch: &Path) -> Result<String, SealError> {
    let output = run(command("jose", &["jwk", "thp", "-i-", "-a", "S256"]), key.to_string().as_bytes(), scratch)?;
    Ok(String::from_utf8_lossy(output.trim_ascii()).into_owned())
}
