//! The drives of a node: their names and classes, and what a replica reports of them.
//!
//! A drive is its node's own matter. A view names only the [class](crate::View::class) that all its copies keep to.

use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::history::is_default;
use crate::name::{NAME_BYTES_MAX, NAME_RULE, is_name};

/// The feature flag of a view with another class than the default one. An earlier release would drop the class.
pub const CLASS_FEATURE: &str = "drive-class";

/// A kind of drive, such as `nvme` or `hdd`. Administrators choose the names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DriveClass(Cow<'static, str>);

impl DriveClass {
    /// The class of a node's root, and of each volume that names none.
    pub const DEFAULT: &DriveClass = &DriveClass(Cow::Borrowed("default"));

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn is_default(&self) -> bool {
        self == DriveClass::DEFAULT
    }
}

impl Default for DriveClass {
    fn default() -> DriveClass {
        DriveClass::DEFAULT.clone()
    }
}

impl FromStr for DriveClass {
    type Err = DriveNameError;

    fn from_str(text: &str) -> Result<DriveClass, DriveNameError> {
        if is_name(text) { Ok(DriveClass(text.to_owned().into())) } else { Err(DriveNameError::Class) }
    }
}

impl TryFrom<String> for DriveClass {
    type Error = DriveNameError;

    fn try_from(text: String) -> Result<DriveClass, DriveNameError> {
        text.parse()
    }
}

impl From<DriveClass> for String {
    fn from(class: DriveClass) -> String {
        class.0.into_owned()
    }
}

impl fmt::Display for DriveClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// The name of a drive, which is the place at which it is mounted.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum DriveName {
    /// The replica's root folder, written `root`.
    #[default]
    Root,
    /// The mount point `ROOT/_drives/CLASS/NAME`, written `CLASS/NAME`.
    Mounted { class: DriveClass, name: String },
}

impl DriveName {
    pub fn class(&self) -> &DriveClass {
        match self {
            DriveName::Root => DriveClass::DEFAULT,
            DriveName::Mounted { class, .. } => class,
        }
    }
}

impl FromStr for DriveName {
    type Err = DriveNameError;

    fn from_str(text: &str) -> Result<DriveName, DriveNameError> {
        match text.split_once('/') {
            None if text == "root" => Ok(DriveName::Root),
            Some((class, name)) if is_name(name) || Uuid::try_parse(name).is_ok() => {
                Ok(DriveName::Mounted { class: class.parse()?, name: name.to_owned() })
            }
            _ => Err(DriveNameError::Drive),
        }
    }
}

impl TryFrom<String> for DriveName {
    type Error = DriveNameError;

    fn try_from(text: String) -> Result<DriveName, DriveNameError> {
        text.parse()
    }
}

impl From<DriveName> for String {
    fn from(name: DriveName) -> String {
        name.to_string()
    }
}

impl fmt::Display for DriveName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DriveName::Root => f.pad("root"),
            DriveName::Mounted { class, name } => f.pad(&format!("{class}/{name}")),
        }
    }
}

/// The error for a text that names no class or no drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DriveNameError {
    #[error("a class of drives has 1 to {NAME_BYTES_MAX} {NAME_RULE}")]
    Class,
    #[error(
        "a drive is written `root` or CLASS/NAME, with a NAME of 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' and '.'"
    )]
    Drive,
}

/// The identity of a drive on its node, wherever the drive is mounted. Cloned nodes may have the same ids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DriveId(pub Uuid);

impl DriveId {
    /// The id that stands for the replica's root folder.
    pub const ROOT: DriveId = DriveId(Uuid::nil());

    pub fn is_root(&self) -> bool {
        *self == DriveId::ROOT
    }
}

/// Whether a drive is meant to have copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DriveState {
    /// The drive keeps its copies, and takes new ones.
    #[default]
    Active,
    /// All copies are to move off the drive.
    Draining,
    /// The same, even if a volume has only one copy in sync meanwhile.
    ForceDraining,
    /// The drive is not expected back. Its node forgets it once it is unmounted and no copy is awaited on it.
    Removed,
    /// The drive keeps its copies, and takes no new ones: it is a root on the system's drive, beside mounted drives.
    #[serde(other)]
    Closed,
}

impl DriveState {
    /// Whether all copies have to move off the drive.
    pub fn is_leaving(self) -> bool {
        matches!(self, DriveState::Draining | DriveState::ForceDraining | DriveState::Removed)
    }
}

/// One drive, as its node's replica reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveReport {
    pub id: DriveId,
    /// A drive that is away keeps its last name, which a new drive may have, too.
    pub name: DriveName,
    pub state: DriveState,
    /// Why the drive can keep no copies, as the end of a sentence, such as `is not mounted`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// The sum of the sizes of the volumes that have a copy on the drive.
    pub provisioned_bytes: u64,
    /// How many copies the drive has, or had when it failed.
    pub copies: usize,
    /// How many [former copies](FormerCopy) the drive has.
    pub former_copies: usize,
    #[serde(rename = "rotting", default, skip_serializing_if = "is_default")]
    pub is_rotting: bool,
}

impl DriveReport {
    /// Whether the drive takes new copies of this class, as far as it has room.
    pub fn takes(&self, class: &DriveClass) -> bool {
        self.state == DriveState::Active && self.fault.is_none() && self.name.class() == class
    }
}

/// A copy that its node has set aside, because the node has made the copy anew on another drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FormerCopy {
    pub volume: Uuid,
    pub drive: DriveId,
    /// A random number that tells the former copies of one volume apart.
    pub tag: NonZeroU32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_of_a_drive_is_no_way_out_of_its_folder() {
        for good in ["root", "nvme/a", "default/WD-40.1", "hdd/1658bed5-03ab-4a27-9f49-ce2c2d96f846"] {
            assert_eq!(good.parse::<DriveName>().unwrap().to_string(), good);
        }
        for bad in ["", "a", "../a", "a/..", "a/b/c", "/a", "a/", ".ids/a", "a/b c"] {
            assert!(bad.parse::<DriveName>().is_err(), "{bad}");
        }
    }
}
