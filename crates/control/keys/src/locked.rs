//! Key files that are locked: their content is wrapped under the key of their host.
//!
//! The host key is never stored in the clear on a drive. While a host is unlocked, that key is a file in memory, which only
//! root can read. A locked file names that file, so every reader of keys opens it without a setting.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use uuid::Uuid;
use zeroize::Zeroizing;

use crate::KeyError;
use crate::ring::KeyId;
use crypto::wrap::Wrapping;
use crypto::xts::{KEY_BYTES, XtsKey};
use process::alloc::Wiping;
use process::small_file::{self, Content};

/// The content of a locked file. No field is secret.
#[derive(Serialize, Deserialize)]
pub struct LockedFile {
    /// The version of the format.
    locked: u32,
    /// The file that has the host key while the host is unlocked. Its name is the id of that key.
    host_key: PathBuf,
    /// The length of the plain content, that content, and zeros, wrapped and in base64.
    wrapped: String,
}

/// Why a locked file does not open.
#[derive(Debug, thiserror::Error)]
pub enum Shut {
    #[error("its host key {0} is not open: run `sealblk key unlock`, if need be with --from and the unlock file")]
    NoHostKey(KeyId),
    #[error("only root and the service of its disk can open it")]
    NotPermitted,
    #[error("it is damaged: restore it from a backup")]
    Damaged,
    #[error("it has format {0}, of a newer sealblk")]
    Newer(u32),
}

impl LockedFile {
    /// Whether the content of a key file is locked.
    pub fn is_locked(content: &[u8]) -> bool {
        content.starts_with(BEGINNING)
    }

    /// Locks the content of a key file. `memory` is the directory in which the host key is while the host is unlocked.
    pub fn new(plain: &[u8], host_key: &XtsKey, memory: &Path) -> LockedFile {
        let length = u64::try_from(plain.len()).expect("a small file");
        let mut padded = Zeroizing::new(vec![0; (LENGTH_BYTES + plain.len()).next_multiple_of(PADDED_BYTES)]);
        padded[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        padded[LENGTH_BYTES..][..plain.len()].copy_from_slice(plain);
        LockedFile {
            locked: FORMAT,
            host_key: host_key_file(memory, KeyId::of(host_key)),
            wrapped: STANDARD.encode(wrapping(host_key).wrap(&padded)),
        }
    }

    pub fn parse(content: &[u8]) -> Result<LockedFile, Shut> {
        let file: LockedFile = serde_json::from_slice(content).map_err(|_| Shut::Damaged)?;
        if file.locked > FORMAT {
            return Err(Shut::Newer(file.locked));
        }
        file.host_key_id()?;
        Ok(file)
    }

    /// The file as it is stored.
    pub fn render(&self) -> Vec<u8> {
        let mut content = serde_json::to_vec(self).expect("a record of strings and numbers");
        content.push(b'\n');
        content
    }

    pub fn host_key_id(&self) -> Result<KeyId, Shut> {
        let name = self.host_key.file_name().and_then(|name| name.to_str());
        name.and_then(|name| name.parse().ok()).ok_or(Shut::Damaged)
    }

    /// The file in memory in which root lends the plain content to a user who may read this file.
    pub fn lent_file(&self) -> PathBuf {
        let digest: String = Sha256::digest(&self.wrapped).iter().map(|byte| format!("{byte:02x}")).collect();
        self.host_key.with_file_name(digest).with_extension(LENT_SUFFIX)
    }

    /// The plain content.
    pub fn open(&self) -> Result<Content, Shut> {
        match small_file::read(&self.host_key, 1) {
            Ok(bytes) => self.open_with(&XtsKey::from_bytes(&bytes).map_err(|_| Shut::Damaged)?),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                small_file::read(&self.lent_file(), 1).map_err(|_| Shut::NotPermitted)
            }
            Err(_) => Err(Shut::NoHostKey(self.host_key_id()?)),
        }
    }

    /// The plain content, by this host key.
    pub fn open_with(&self, host_key: &XtsKey) -> Result<Content, Shut> {
        let wrapped = STANDARD.decode(&self.wrapped).map_err(|_| Shut::Damaged)?;
        let padded = wrapping(host_key).unwrap(&wrapped).ok_or(Shut::Damaged)?;
        let (length, rest) = padded.split_first_chunk::<LENGTH_BYTES>().ok_or(Shut::Damaged)?;
        let length = usize::try_from(u64::from_le_bytes(*length)).map_err(|_| Shut::Damaged)?;
        Ok(Zeroizing::new(rest.get(..length).ok_or(Shut::Damaged)?.to_vec()))
    }
}

/// The plain form of what was read from the key file at `path`.
pub fn opened(path: &Path, content: Content) -> Result<Content, KeyError> {
    if !LockedFile::is_locked(&content) {
        return Ok(content);
    }
    let plain = LockedFile::parse(&content).and_then(|file| file.open());
    plain.map_err(|reason| KeyError::Locked { path: path.to_owned(), reason })
}

/// The file that has a host key while it is open.
pub fn host_key_file(memory: &Path, id: KeyId) -> PathBuf {
    memory.join(id.to_string())
}

/// A host key as one line of base64, as sealing programs get it.
pub fn line_of(host_key: &XtsKey) -> Zeroizing<String> {
    let mut line = Zeroizing::new(String::with_capacity(2 * KEY_BYTES));
    STANDARD.encode_string(host_key.bytes(), &mut line);
    line.push('\n');
    line
}

/// The host key in a text with such a line. The line may be broken, or be joined with others.
pub fn key_in_text(text: &[u8]) -> Option<XtsKey> {
    let _wiping = Wiping::start();
    let text = small_file::as_utf8(text);
    let lines = text.split(|byte| matches!(byte, b'\n' | b'\r')).map(<[u8]>::trim_ascii);
    let is_base64 = |line: &&[u8]| line.iter().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(byte));
    let joined: Vec<u8> = lines.filter(is_base64).flatten().copied().collect();
    let key_in = |encoded: &[u8]| XtsKey::from_bytes(&STANDARD.decode(encoded).ok()?).ok();
    key_in(&joined).or_else(|| text.split(u8::is_ascii_whitespace).find_map(key_in))
}

fn wrapping(host_key: &XtsKey) -> Wrapping<'_> {
    Wrapping { key: host_key, volume: Uuid::nil(), context: CONTEXT }
}

/// The beginning of an unlock file.
pub const RECOVERY_HEADING: &str = "# sealblk host key";
/// The suffix of the files that [`LockedFile::lent_file`] names.
pub const LENT_SUFFIX: &str = "lent";
const FORMAT: u32 = 1;
const BEGINNING: &[u8] = br#"{"locked":"#;
const CONTEXT: &[u8] = b"locked file";
const LENGTH_BYTES: usize = 8;
const PADDED_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::ring::load_key;

    fn key_from(first: u8) -> XtsKey {
        XtsKey::from_bytes(&Vec::from_iter(first..first + 64)).unwrap()
    }

    #[test]
    fn locked_file_has_the_documented_format() {
        let file = LockedFile::new(b"plain", &key_from(0), Path::new("/run/sealblk.unlocked"));
        // Made with Python's `cryptography`, as `docs/format.md` describes it.
        let expected = r#"{"locked":1,"host_key":"/run/sealblk.unlocked/a4a78a53633e66e9","wrapped":"YMRGyo6u5ltA5snmjzNJ38bdBqo4auDm"}"#;
        assert_eq!(String::from_utf8(file.render()).unwrap().trim_end(), expected);
    }

    #[test]
    fn locked_key_is_read_only_while_its_host_key_is_open() {
        let memory = tempfile::tempdir().unwrap();
        let host_key = key_from(0);
        let path = memory.path().join("vm.yaml");
        fs::write(&path, LockedFile::new(key_from(64).bytes(), &host_key, memory.path()).render()).unwrap();
        assert!(matches!(load_key(&path), Err(KeyError::Locked { reason: Shut::NoHostKey(_), .. })));

        let open = host_key_file(memory.path(), KeyId::of(&host_key));
        fs::write(&open, host_key.bytes()).unwrap();
        assert_eq!(load_key(&path).unwrap().bytes(), key_from(64).bytes());
        fs::write(&open, key_from(1).bytes()).unwrap();
        assert!(matches!(load_key(&path), Err(KeyError::Locked { reason: Shut::Damaged, .. })));
    }

    #[test]
    fn host_key_is_found_in_text_as_people_save_it() {
        let line = line_of(&key_from(0));
        let (start, end) = line.split_at(64);
        let text = format!("# a comment\r\n  {start}\r\n{end}\r\n");
        let utf16: Vec<u8> = "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        let joined = format!("Welcome\n# a comment {}", *line);
        for saved in [line.as_bytes(), text.as_bytes(), joined.as_bytes(), &utf16] {
            assert_eq!(key_in_text(saved).unwrap().bytes(), key_from(0).bytes());
        }
        assert!(key_in_text(b"").is_none());
        assert!(key_in_text(start.as_bytes()).is_none());
    }
}
