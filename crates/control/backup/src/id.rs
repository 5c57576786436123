//! The name of a backup.

use std::fmt;
use std::io;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};

/// The name of a backup, such as `20261224T020000Z-5f0c93a1`: when it began, and a random number.
///
/// Later backups of a volume sort after earlier ones, as values and as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct BackupId {
    begun: Timestamp,
    random: u32,
}

impl BackupId {
    /// Returns `None` for a time beyond the year 9999.
    pub(crate) fn new(begun_s: u64, random: u32) -> Option<BackupId> {
        let begun = Timestamp::from_second(begun_s.try_into().ok()?).ok()?;
        Some(BackupId { begun, random })
    }

    /// Makes an id that sorts after `last`, even if this host's clock is behind.
    pub(crate) fn after(last: Option<BackupId>, now_s: u64) -> io::Result<BackupId> {
        let begun_s = now_s.max(last.map_or(0, |last| last.begun_s() + 1));
        // A seed has to decide the order of two ids with the same time.
        #[cfg(test)]
        let random = fastrand::u32(..);
        #[cfg(not(test))]
        let random = getrandom::u32().map_err(io::Error::other)?;
        BackupId::new(begun_s, random).ok_or_else(|| io::Error::other("the clock is beyond the year 9999"))
    }

    /// The time in the id, in seconds since 1970. It is too late if a clock has ever been ahead.
    pub fn begun_s(self) -> u64 {
        self.begun.as_second().unsigned_abs()
    }

    /// Whether an unfinished backup with this id is taken for dead.
    pub(crate) fn is_too_old_to_run(self, now_s: u64) -> bool {
        now_s.saturating_sub(self.begun_s()) > crate::DAY_S
    }

    fn begun(self) -> DateTime {
        Offset::UTC.to_datetime(self.begun)
    }

    pub(crate) fn random(self) -> u32 {
        self.random
    }

    fn parse(text: &str) -> Option<BackupId> {
        let (time, random) = text.split_once('-')?;
        let time = DateTime::strptime(TIME_FORMAT, time).ok()?;
        let begun_s = Offset::UTC.to_timestamp(time).ok()?.as_second().try_into().ok()?;
        let id = BackupId::new(begun_s, u32::from_str_radix(random, 16).ok()?)?;
        // Each id has one spelling, because it is part of the names of objects.
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.begun().strftime(TIME_FORMAT), self.random)
    }
}

impl FromStr for BackupId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<BackupId, &'static str> {
        BackupId::parse(text).ok_or("a backup has a name such as 20261224T020000Z-5f0c93a1: see `sealblk backup list`")
    }
}

impl From<BackupId> for String {
    fn from(id: BackupId) -> String {
        id.to_string()
    }
}

impl TryFrom<String> for BackupId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<BackupId, &'static str> {
        text.parse()
    }
}

const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
