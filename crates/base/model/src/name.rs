//! The names that users give to disks and snapshots.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The name of a disk, such as `vm-7`.
///
/// It is valid as a file name and in the name of a systemd unit, and cannot be mistaken for a path or a volume id.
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
        if !is_name(text) {
            return Err(DiskNameError);
        }
        Ok(Self(text.to_owned()))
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

/// The error for a text that is not a valid [`DiskName`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a disk's name has 1 to {NAME_BYTES_MAX} {NAME_RULE}")]
pub struct DiskNameError;

/// The name of a snapshot, such as `monday` in `vm-7@monday`.
///
/// It is unique within one volume, and follows the same rule as a [`DiskName`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SnapshotName(String);

impl SnapshotName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for SnapshotName {
    type Err = SnapshotNameError;

    fn from_str(text: &str) -> Result<Self, SnapshotNameError> {
        if !is_name(text) {
            return Err(SnapshotNameError);
        }
        Ok(Self(text.to_owned()))
    }
}

impl TryFrom<String> for SnapshotName {
    type Error = SnapshotNameError;

    fn try_from(text: String) -> Result<Self, SnapshotNameError> {
        text.parse()
    }
}

impl From<SnapshotName> for String {
    fn from(name: SnapshotName) -> String {
        name.0
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// The error for a text that is not a valid [`SnapshotName`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a snapshot's name has 1 to {NAME_BYTES_MAX} {NAME_RULE}")]
pub struct SnapshotNameError;

pub(crate) fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    text.len() <= NAME_BYTES_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(is_allowed)
        && Uuid::try_parse(text).is_err()
}

pub(crate) const NAME_BYTES_MAX: usize = 63;
/// What [`is_name`] requires besides the length, as error messages put it.
pub(crate) const NAME_RULE: &str =
    "of the characters a-z, A-Z, 0-9, '-', '_' and '.', begins with a letter or digit, and is no UUID";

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

    #[test]
    fn errors_say_which_kind_of_name_is_invalid() {
        let rule = "name has 1 to 63 of the characters a-z, A-Z, 0-9, '-', '_' and '.', begins with a letter or digit, \
                    and is no UUID";
        assert_eq!("a/b".parse::<DiskName>().unwrap_err().to_string(), format!("a disk's {rule}"));
        assert_eq!("a/b".parse::<SnapshotName>().unwrap_err().to_string(), format!("a snapshot's {rule}"));
    }
}
