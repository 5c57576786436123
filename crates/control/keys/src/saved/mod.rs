//! The file in which a person keeps a wrapping key.
//!
//! The file has the key twice: as a Secret manifest, which all releases read, and in a comment as a *short form*, which a
//! person can type. Either form is found in any text around it.
//!
//! Invariant: a form counts only if its check fits. So a file that is mistyped or cut short is never another key.

mod short_form;
mod text;

use std::path::Path;

use hmac::Mac;
use zeroize::Zeroizing;

use crate::KeyError;
use crate::generate::{KeyRequest, manifest_of};
use crate::ring::KeyId;
use crate::secret::{self, HMAC_BYTES, IV_BYTES, NamespaceKey};
use crypto::xts::{KEY_BYTES, XtsKey};
use process::alloc::Wiping;
use text::Letters;

pub use short_form::new_wrapping_key;

/// A wrapping key that was found in a file.
pub struct SavedKey {
    pub key: XtsKey,
    /// True if sealblk has written the file as that of a wrapping key. Other files come from `sealblk key generate`.
    pub is_labelled: bool,
}

/// The file of a wrapping key, as hosts keep it.
pub fn for_host(key: &XtsKey) -> Result<Zeroizing<String>, KeyError> {
    render(key, "")
}

/// The file of a wrapping key for a person. `origin` is a sentence that names the day and the site.
pub fn for_person(key: &XtsKey, origin: &str) -> Result<Zeroizing<String>, KeyError> {
    let _wiping = Wiping::start();
    let comment = Zeroizing::new(format!(
        "# {origin}\n# It opens encrypted disks and their backups, so keep it secret. The next line alone is enough:\n# {}\n",
        *short_form::of(key)
    ));
    render(key, &comment)
}

fn render(key: &XtsKey, comment: &str) -> Result<Zeroizing<String>, KeyError> {
    let _wiping = Wiping::start();
    let request = KeyRequest { namespace_keys: Some(NamespaceKey::generate()?.into()), ..KeyRequest::default() };
    let manifest = manifest_of(key, &request)?;
    let heading = format!("# sealblk wrapping key {}. `sealblk key load FILE` gives it to a new host.", KeyId::of(key));
    Ok(Zeroizing::new(format!("{heading}\n{comment}{}", *manifest)))
}

/// Finds the wrapping key in the content of a file. `path` stands for that content in errors.
pub fn find(path: &Path, content: &[u8]) -> Result<SavedKey, KeyError> {
    let _wiping = Wiping::start();
    let letters = Letters::of(content);
    let is_labelled = letters.has("sealblk wrapping key") || letters.has(short_form::BEGINNING);
    if !is_labelled && letters.has(DISK_HEADING) {
        return Err(KeyError::OfDisk { path: path.to_owned() });
    }
    let mut keys = short_form::find_all(&letters);
    keys.extend(keys_of_manifests(&letters));
    keys.sort_by_key(KeyId::of);
    keys.dedup_by_key(|key| KeyId::of(key));
    if keys.len() > 1 {
        return Err(KeyError::SeveralKeys { path: path.to_owned(), found: keys.len() });
    }
    let key = match keys.pop() {
        Some(key) => key,
        None if is_labelled || is_text_of_raw_length(content) => {
            return Err(KeyError::Mistyped { path: path.to_owned() });
        }
        None => crate::volume_key(path, content, None)?,
    };
    Ok(SavedKey { key, is_labelled })
}

/// Finds the bytes of a file that `age` has encrypted, with or without its armor. `None` for any other content.
pub fn find_encrypted(content: &[u8]) -> Option<Vec<u8>> {
    if content.starts_with(b"age-encryption.org/") {
        return Some(content.to_vec());
    }
    let letters = Letters::of(content);
    let armored = letters.after("BEGIN AGE ENCRYPTED FILE").next()?;
    let (encoded, _) = armored.split_once("ENDAGEENCRYPTEDFILE").unwrap_or((armored, ""));
    Some(text::decode(encoded).map(|bytes| bytes.to_vec()).unwrap_or_default())
}

/// The keys in the fields `key` that a field `hmac`, or the id in the heading, confirms.
fn keys_of_manifests(letters: &Letters) -> Vec<XtsKey> {
    let ivs = letters.values("iv", IV_BYTES);
    let hmacs = letters.values("hmac", HMAC_BYTES);
    let mut keys = Vec::new();
    for bytes in letters.values("key", KEY_BYTES) {
        let Ok(key) = XtsKey::from_bytes(&bytes) else { continue };
        let fits = |iv: &[u8]| hmacs.iter().any(|hmac| secret::mac(iv, &bytes).verify_slice(hmac).is_ok());
        if letters.has(&KeyId::of(&key).to_string()) || ivs.iter().any(|iv| fits(iv)) {
            keys.push(key);
        }
    }
    keys
}

/// Whether some words would pass for a raw key by their length.
fn is_text_of_raw_length(content: &[u8]) -> bool {
    let is_text = content.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
    content.len() == KEY_BYTES && is_text && content.trim_ascii_end().iter().any(u8::is_ascii_whitespace)
}

/// The first line of the key file of a host's disk.
pub(crate) const DISK_HEADING: &str = "# sealblk key of one disk";

#[cfg(test)]
mod tests;
