//! The name by which people know a replicated disk.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The name of a disk. It fits the name of a file and of a systemd unit, and cannot be taken for a path or an id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DiskName(String);

impl DiskName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for DiskName {
    type Err = DiskNameError;

    fn from_str(text: &str) -> Result<Self, DiskNameError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_name = text.len() <= NAME_BYTES_MAX
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.bytes().all(is_allowed)
            && Uuid::try_parse(text).is_err();
        if is_name { Ok(Self(text.to_owned())) } else { Err(DiskNameError) }
    }
}

impl TryFrom<String> for DiskName {
    type Error = DiskNameError;

    fn try_from(text: String) -> Result<Self, DiskNameError> {
        text.parse()
    }
}

impl From<DiskName> for String {
    fn from(name: DiskName) -> String {
        name.0
    }
}

impl fmt::Display for DiskName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a disk's name has 1 to {NAME_BYTES_MAX} of the characters a-z, A-Z, 0-9, '-', '_' and '.', begins with a letter or digit, \
     and is no UUID"
)]
pub struct DiskNameError;

const NAME_BYTES_MAX: usize = 63;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_names_are_neither_paths_nor_ids() {
        for name in ["vm-7", "7", "DB_01.data", &"a".repeat(63)] {
            assert_eq!(name.parse::<DiskName>().unwrap().as_str(), name);
        }
        let id = "6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11";
        for name in ["", ".", "..", "-a", "a/b", "a b", "a@b", "a\n", "ä", id, &"a".repeat(64)] {
            assert!(name.parse::<DiskName>().is_err(), "{name:?}");
        }
    }
}
