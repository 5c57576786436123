//! The wrapping key of a host, with the earlier ones that a rotation has yet to retire.
//!
//! An earlier key lies beside the file of the present one, as `FILE.ID`. It opens records, and wraps nothing. A *loaded*
//! key, `FILE.loaded-ID`, is one that a user has given the host to open old things. It takes no part in a rotation.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::wrapped::{UnwrapError, WrappedKey};
use crate::{Cluster, KeyError, KeySource};
use crypto::derive::key_check;
use crypto::xts::XtsKey;

/// The public name of a wrapping key. It is written as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct KeyId(u64);

/// A text is not the id of a key.
#[derive(Debug, thiserror::Error)]
#[error("the id of a key has 16 hexadecimal digits")]
pub struct NoKeyId;

/// The wrapping keys of a host.
pub struct KeyRing {
    /// The file of the present key.
    pub file: PathBuf,
    pub present: XtsKey,
    pub earlier: Vec<XtsKey>,
}

/// The content of a record that a ring has opened.
pub struct Unwrapped {
    pub key: XtsKey,
    /// The setting `serial` of the volume's disk.
    pub serial: Option<String>,
    /// True if only an earlier wrapping key opens the record.
    pub is_outdated: bool,
}

impl KeyId {
    pub fn of(key: &XtsKey) -> KeyId {
        let check = key_check(key, Uuid::max());
        KeyId(u64::from_be_bytes(*check.first_chunk().expect("a check has 32 bytes")))
    }
}

impl KeyRing {
    /// Loads the key in a file, and the earlier keys beside it.
    pub fn load(file: &Path) -> Result<KeyRing, KeyError> {
        // A rotation makes the file of the earlier key first. So this order misses no key.
        KeyRing::around(file, load_key(file)?)
    }

    /// As [`load`](Self::load), for a file whose key is read already.
    pub fn around(file: &Path, present: XtsKey) -> Result<KeyRing, KeyError> {
        KeyRing { file: file.to_owned(), present, earlier: Vec::new() }.with_keys_in(earlier_files(file))
    }

    /// A ring of one key, which has no file of its own.
    pub fn of_key(present: XtsKey) -> KeyRing {
        KeyRing { file: PathBuf::new(), present, earlier: Vec::new() }
    }

    /// Adds the loaded keys as earlier ones. Such a ring is only for opening, and proves nothing about the saved file.
    pub fn with_loaded(self) -> Result<KeyRing, KeyError> {
        let files = loaded_files(&self.file);
        self.with_keys_in(files)
    }

    fn with_keys_in(mut self, files: Vec<PathBuf>) -> Result<KeyRing, KeyError> {
        for path in files {
            match load_key(&path) {
                Ok(key) if self.has(KeyId::of(&key)) => {}
                Ok(key) => self.earlier.push(key),
                // A rotation that ends removes the file, and then overwrites it under its readers.
                Err(_) if matches!(path.try_exists(), Ok(false)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self)
    }

    /// The id of the present key.
    pub fn id(&self) -> KeyId {
        KeyId::of(&self.present)
    }

    pub fn earlier_ids(&self) -> Vec<KeyId> {
        self.earlier.iter().map(KeyId::of).collect()
    }

    /// All keys, the present one first.
    pub fn keys(&self) -> impl Iterator<Item = &XtsKey> {
        [&self.present].into_iter().chain(&self.earlier)
    }

    pub fn has(&self, id: KeyId) -> bool {
        self.get(id).is_some()
    }

    pub fn get(&self, id: KeyId) -> Option<&XtsKey> {
        self.keys().find(|key| KeyId::of(key) == id)
    }

    /// Makes the record of a volume's key.
    pub fn wrap(&self, volume: Uuid, key: &XtsKey, serial: Option<&str>) -> Vec<u8> {
        let mut record = WrappedKey::new(&self.present, volume, key);
        record.wrapping_key = Some(self.id());
        record.serial = serial.map(str::to_owned);
        record.render()
    }

    /// Opens the record of a volume's key.
    pub fn open(&self, volume: Uuid, content: &[u8]) -> Result<Unwrapped, UnwrapError> {
        let record = WrappedKey::parse(content)?;
        for (position, wrapping_key) in self.keys().enumerate() {
            match record.open(wrapping_key, volume) {
                Ok(key) => return Ok(Unwrapped { key, serial: record.serial, is_outdated: position > 0 }),
                Err(UnwrapError::Mismatch { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        match record.wrapping_key {
            Some(needed) if !self.has(needed) => Err(UnwrapError::Mismatch { needed: Some(needed) }),
            _ => Err(UnwrapError::Mismatch { needed: None }),
        }
    }

    /// Makes a record anew if only an earlier key opens it. Returns `None` for any other record, also a foreign one.
    pub fn rewrap(&self, volume: Uuid, content: &[u8]) -> Result<Option<Vec<u8>>, UnwrapError> {
        match self.open(volume, content) {
            Ok(found) if found.is_outdated => Ok(Some(self.wrap(volume, &found.key, found.serial.as_deref()))),
            Ok(_) | Err(UnwrapError::Mismatch { .. } | UnwrapError::Damaged) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Loads one wrapping key.
pub fn load_key(file: &Path) -> Result<XtsKey, KeyError> {
    KeySource::File(file.to_owned()).load(None, &Cluster::default())
}

/// The path at which a key stays when another one takes its `file`.
pub fn earlier_file(file: &Path, id: KeyId) -> PathBuf {
    beside(file, "", id)
}

/// The path of a loaded key, beside the `file` of the present one.
pub fn loaded_file(file: &Path, id: KeyId) -> PathBuf {
    beside(file, LOADED, id)
}

fn beside(file: &Path, kind: &str, id: KeyId) -> PathBuf {
    let mut path = without_links(file).into_os_string();
    path.push(format!(".{kind}{id}"));
    path.into()
}

/// The files of the earlier keys beside a file. Empty if this user may not list the directory.
pub fn earlier_files(file: &Path) -> Vec<PathBuf> {
    all_beside(file, "")
}

/// As [`earlier_files`], for the loaded keys.
pub fn loaded_files(file: &Path) -> Vec<PathBuf> {
    all_beside(file, LOADED)
}

fn all_beside(file: &Path, kind: &str) -> Vec<PathBuf> {
    let file = without_links(file);
    let is_of_kind = |path: &PathBuf| {
        let id = path.extension().and_then(|end| end.to_str()?.strip_prefix(kind)?.parse::<KeyId>().ok());
        id.is_some() && path.file_stem() == file.file_name()
    };
    let entries = file.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
    entries.map(|entry| entry.path()).filter(is_of_kind).collect()
}

/// The path of the file itself, if the path is a link.
pub fn without_links(file: &Path) -> PathBuf {
    file.canonicalize().unwrap_or_else(|_| file.to_owned())
}

impl From<u64> for KeyId {
    fn from(number: u64) -> KeyId {
        KeyId(number)
    }
}

impl From<KeyId> for u64 {
    fn from(id: KeyId) -> u64 {
        id.0
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for KeyId {
    type Err = NoKeyId;

    fn from_str(text: &str) -> Result<KeyId, NoKeyId> {
        let id = KeyId(u64::from_str_radix(text, 16).map_err(|_| NoKeyId)?);
        if id.to_string() == text { Ok(id) } else { Err(NoKeyId) }
    }
}

impl From<KeyId> for String {
    fn from(id: KeyId) -> String {
        id.to_string()
    }
}

impl TryFrom<String> for KeyId {
    type Error = NoKeyId;

    fn try_from(text: String) -> Result<KeyId, NoKeyId> {
        text.parse()
    }
}

const LOADED: &str = "loaded-";

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: Uuid = Uuid::from_bytes([7; 16]);

    fn bytes_from(first: u8) -> Vec<u8> {
        (first..first + 64).collect()
    }

    fn key_from(first: u8) -> XtsKey {
        XtsKey::from_bytes(&bytes_from(first)).unwrap()
    }

    #[test]
    fn earlier_key_that_is_destroyed_while_it_is_read_is_passed_over() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key.yaml");
        fs::write(&file, bytes_from(0)).unwrap();
        let earlier = earlier_file(&file, KeyId(1));
        assert!(std::process::Command::new("mkfifo").arg(&earlier).status().unwrap().success());
        let loading = std::thread::spawn(move || KeyRing::load(&file).map(|ring| ring.earlier.len()));
        let mut pipe = fs::File::create(&earlier).unwrap();
        fs::remove_file(&earlier).unwrap();
        std::io::Write::write_all(&mut pipe, &[0; 660]).unwrap();
        drop(pipe);
        assert_eq!(loading.join().unwrap().unwrap(), 0);
    }

    #[test]
    fn earlier_key_opens_a_record_until_that_is_wrapped_anew() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key.yaml");
        fs::write(&file, bytes_from(0)).unwrap();
        let old = KeyRing::load(&file).unwrap();
        let record = old.wrap(VOLUME, &key_from(100), Some("serial"));

        fs::rename(&file, earlier_file(&file, old.id())).unwrap();
        fs::write(&file, bytes_from(1)).unwrap();
        fs::write(dir.path().join("key.yaml.bak"), bytes_from(2)).unwrap();
        let ring = KeyRing::load(&file).unwrap();
        assert_eq!(ring.earlier_ids(), [old.id()]);
        assert!(ring.open(VOLUME, &record).unwrap().is_outdated);

        let rewrapped = ring.rewrap(VOLUME, &record).unwrap().unwrap();
        let found = ring.open(VOLUME, &rewrapped).unwrap();
        assert_eq!(found.key.bytes(), key_from(100).bytes());
        assert_eq!((found.serial.as_deref(), found.is_outdated), (Some("serial"), false));
        assert!(matches!(old.open(VOLUME, &rewrapped), Err(UnwrapError::Mismatch { .. })));
        assert!(old.rewrap(VOLUME, &rewrapped).unwrap().is_none());
    }
}
