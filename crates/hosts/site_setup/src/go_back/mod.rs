//! Finds what keeps this host from going back to an earlier release.
//!
//! A release that brings a setting, a value or a feature of the disk format adds it to the tables in [`settings`] and
//! [`volumes`]. Tests check that.

pub mod backups;
pub mod disputes;
pub mod dumps;
pub mod keys;
pub mod settings;
pub mod site;
pub mod volumes;

use std::path::PathBuf;
use std::str::FromStr;
use std::{fmt, io};

use crate::SiteError;
use manager::ManagerError;

/// A release of sealblk. One that only mends faults brings nothing new, so its last number is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    major: u32,
    minor: u32,
}

/// Something on this host that the earlier release cannot use.
pub struct Obstacle {
    /// The disk or the file.
    pub subject: String,
    /// What the earlier release lacks.
    pub what: String,
    pub remedy: Remedy,
}

pub enum Remedy {
    /// The command does this.
    Undo { description: String, work: Box<dyn FnOnce() -> Result<(), GoBackError>> },
    /// A person has to follow this advice.
    ByHand(String),
    /// The host can go back, and a person should know this afterwards.
    Later(String),
}

/// Why an obstacle was not found, or not removed.
#[derive(Debug, thiserror::Error)]
pub enum GoBackError {
    #[error(transparent)]
    Manager(#[from] ManagerError),
    #[error(transparent)]
    Site(#[from] SiteError),
    #[error("cannot open {}: {source}: check its path and permissions", .path.display())]
    Open { path: PathBuf, source: io::Error },
}

impl Release {
    pub const fn minor(minor: u32) -> Release {
        Release { major: 0, minor }
    }
}

/// Parses a version such as `0.8`, `0.8.0`, or that of a Debian package.
impl FromStr for Release {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Release, &'static str> {
        const FORM: &str = "write a version, such as 0.8.0";
        let without_epoch = text.rsplit(':').next().unwrap_or(text);
        let mut numbers = without_epoch.trim_start_matches('v').split(['.', '-', '~', '+']).map(str::parse);
        match (numbers.next(), numbers.next()) {
            (Some(Ok(major)), Some(Ok(minor))) => Ok(Release { major, minor }),
            _ => Err(FORM),
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0", self.major, self.minor)
    }
}
