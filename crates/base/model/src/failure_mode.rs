//! The failure mode of a replicated volume: how many copies must be in sync for writes to go on.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::MEMBERS_MAX;

/// How many copies must be in sync for a write, named as by the StorageOS label `storageos.com/failure-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum FailureMode {
    /// All copies.
    Hard,
    /// All copies but one, and at least one.
    Soft,
    /// One copy.
    AlwaysOn,
    /// This many copies, or all if there are fewer.
    AtLeast(u8),
}

impl FailureMode {
    /// How many of `members` copies must be in sync; at least one.
    pub fn in_sync_min(self, members: usize) -> usize {
        let wanted = match self {
            Self::Hard => members,
            Self::Soft => members.saturating_sub(1),
            Self::AlwaysOn => 1,
            Self::AtLeast(count) => usize::from(count).min(members),
        };
        wanted.max(1)
    }
}

impl FromStr for FailureMode {
    type Err = FailureModeError;

    fn from_str(text: &str) -> Result<Self, FailureModeError> {
        match text {
            "hard" => Ok(Self::Hard),
            "soft" => Ok(Self::Soft),
            "alwayson" => Ok(Self::AlwaysOn),
            _ => match text.parse() {
                Ok(count) if (1..=MEMBERS_MAX).contains(&usize::from(count)) => Ok(Self::AtLeast(count)),
                _ => Err(FailureModeError),
            },
        }
    }
}

impl fmt::Display for FailureMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hard => f.write_str("hard"),
            Self::Soft => f.write_str("soft"),
            Self::AlwaysOn => f.write_str("alwayson"),
            Self::AtLeast(count) => count.fmt(f),
        }
    }
}

impl TryFrom<String> for FailureMode {
    type Error = FailureModeError;

    fn try_from(text: String) -> Result<Self, FailureModeError> {
        text.parse()
    }
}

impl From<FailureMode> for String {
    fn from(mode: FailureMode) -> String {
        mode.to_string()
    }
}

/// The error for a text that is not a valid [`FailureMode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("write hard, soft, alwayson, or how many copies must be in sync (1 to {MEMBERS_MAX})")]
pub struct FailureModeError;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_mode_sets_the_minimum_in_sync() {
        for (text, members, min) in [
            ("hard", 3, 3),
            ("hard", 1, 1),
            ("soft", 3, 2),
            ("soft", 2, 1),
            ("soft", 1, 1),
            ("alwayson", 5, 1),
            ("2", 3, 2),
            ("3", 2, 2),
        ] {
            let mode: FailureMode = text.parse().unwrap();
            assert_eq!(mode.in_sync_min(members), min, "{text} of {members}");
            assert_eq!(mode.to_string(), text);
        }
        for text in ["", "0", "9", "Hard", "-1", "1.5"] {
            assert!(text.parse::<FailureMode>().is_err(), "{text:?}");
        }
    }
}
