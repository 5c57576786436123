//! How many copies a volume gets, and how many of them a write needs: as its StorageClass and its PVC say.
//!
//! Both can use the names of StorageOS, with the meaning that these had there:
//!
//! | | |
//! | --- | --- |
//! | `storageos.com/replicas` | the copies beside the first one |
//! | `storageos.com/failure-mode` | how many of *those* a write needs: `hard` (all), `soft` (all but one, and at least one), `alwayson` (none) or a number |
//!
//! With `storageos.com/replicas` and no failure mode, the mode is `hard`. The labels of a PVC win over the parameters
//! of its class.

use std::collections::BTreeMap;

use model::{FailureMode, MEMBERS_MAX};

/// What the class and the PVC have said so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Redundancy {
    copies: Option<usize>,
    failure_mode: Option<Mode>,
    /// True if the number of copies comes from `storageos.com/replicas`.
    is_storageos: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Named(FailureMode),
    /// At least one copy beside the first, and all but one of these.
    SoftOfStorageOs,
}

impl Redundancy {
    /// Applies a parameter of a StorageClass. Returns false if the parameter is about something else. For a wrong
    /// value, the error says which values are allowed.
    pub fn take(&mut self, name: &str, value: &str) -> Result<bool, String> {
        match name {
            "replicas" => {
                self.copies = Some(parse_copies(value)?);
                self.is_storageos = false;
            }
            "failureMode" => {
                let mode = value.parse().map_err(|_| "hard, soft, alwayson or a number")?;
                self.failure_mode = Some(Mode::Named(mode));
            }
            REPLICAS => {
                self.copies = Some(copies_of_storageos(value)?);
                self.is_storageos = true;
            }
            FAILURE_MODE => self.failure_mode = Some(mode_of_storageos(value)?),
            // Copies are not compressed, and are spread over zones.
            "storageos.com/nocompress" if TRUE.contains(&value) => {}
            "storageos.com/nocompress" => return Err("true: volumes are not compressed".to_owned()),
            "storageos.com/topology-aware" if TRUE.contains(&value) => {}
            "storageos.com/topology-aware" => return Err("true: copies are always spread over zones".to_owned()),
            "storageos.com/topology-key" if value == ZONE => {}
            "storageos.com/topology-key" => return Err(format!("{ZONE}, by which copies are spread")),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Applies the labels of a PVC. Only labels with the names of StorageOS count. The error is a message for users.
    pub fn with_labels(mut self, labels: &BTreeMap<String, String>) -> Result<Redundancy, String> {
        for (name, value) in labels.iter().filter(|(name, _)| name.starts_with("storageos.com/")) {
            self.take(name, value)
                .map_err(|allowed| format!("label {name} of the PVC is {value:?}, and not {allowed}"))?;
        }
        Ok(self)
    }

    /// Applies what a volume has really had.
    pub fn with_exactly(self, copies: Option<usize>, failure_mode: Option<FailureMode>) -> Redundancy {
        let copies = copies.filter(|copies| (1..=MEMBERS_MAX).contains(copies)).or(self.copies);
        Redundancy { copies, failure_mode: failure_mode.map(Mode::Named).or(self.failure_mode), ..self }
    }

    /// How many copies the volume has.
    pub fn copies(&self) -> usize {
        self.copies.unwrap_or(COPIES_DEFAULT)
    }

    pub fn failure_mode(&self) -> FailureMode {
        match self.failure_mode {
            Some(Mode::Named(mode)) => mode,
            Some(Mode::SoftOfStorageOs) if self.copies() == 2 => FailureMode::AtLeast(2),
            None if self.is_storageos => FailureMode::Hard,
            Some(Mode::SoftOfStorageOs) | None => FailureMode::Soft,
        }
    }
}

/// Parses the parameter `replicas`. The error says which values are allowed.
pub fn parse_copies(text: &str) -> Result<usize, String> {
    let count = text.parse().ok().filter(|count| (1..=MEMBERS_MAX).contains(count));
    count.ok_or_else(|| format!("a number from 1 to {MEMBERS_MAX}"))
}

/// The number of copies that a value of [`REPLICAS`] stands for. The error says which values are allowed.
pub fn copies_of_storageos(text: &str) -> Result<usize, String> {
    let replicas = number(text).ok_or_else(|| format!("a number from 0 to {REPLICAS_MAX}"))?;
    Ok(replicas + 1)
}

/// The error for fewer copies than each write needs.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the volume's failure mode needs {needed} copies for each write, so the volume cannot have only {copies}")]
pub struct TooFewCopies {
    needed: u8,
    copies: usize,
}

/// Fails if a volume with this many copies would break the promise of its failure mode.
pub fn check_copies(copies: usize, mode: FailureMode) -> Result<(), TooFewCopies> {
    match mode {
        FailureMode::AtLeast(needed) if copies < usize::from(needed) => Err(TooFewCopies { needed, copies }),
        _ => Ok(()),
    }
}

/// Whether a value of [`FAILURE_MODE`] needs as many of a volume's copies as its mode does.
pub fn means_mode(text: &str, mode: FailureMode, copies: usize) -> bool {
    let Ok(named) = mode_of_storageos(text) else { return false };
    let by_label = Redundancy { copies: Some(copies), failure_mode: Some(named), is_storageos: true };
    by_label.failure_mode().in_sync_min(copies) == mode.in_sync_min(copies)
}

/// Parses a truth value as StorageOS does.
pub fn parse_bool(text: &str) -> Option<bool> {
    if FALSE.contains(&text) {
        return Some(false);
    }
    TRUE.contains(&text).then_some(true)
}

/// Parses a failure mode of StorageOS. The error says which values are allowed.
fn mode_of_storageos(text: &str) -> Result<Mode, String> {
    match text {
        "hard" => Ok(Mode::Named(FailureMode::Hard)),
        "soft" => Ok(Mode::SoftOfStorageOs),
        "alwayson" => Ok(Mode::Named(FailureMode::AlwaysOn)),
        _ => match number(text) {
            Some(replicas) => Ok(Mode::Named(FailureMode::AtLeast(replicas as u8 + 1))),
            None => Err(format!("hard, soft, alwayson or a number from 0 to {REPLICAS_MAX}")),
        },
    }
}

/// Parses a number of replicas, as StorageOS counts them.
fn number(text: &str) -> Option<usize> {
    text.parse().ok().filter(|number| *number <= REPLICAS_MAX)
}

/// What Go's `strconv.ParseBool` takes for true.
pub const TRUE: [&str; 6] = ["1", "t", "T", "TRUE", "true", "True"];
const FALSE: [&str; 6] = ["0", "f", "F", "FALSE", "false", "False"];
const COPIES_DEFAULT: usize = 3;
/// The label or parameter by which a copy follows its volume to the node that serves it.
pub const DATA_LOCALITY: &str = "storageos.com/automatic-data-locality";
pub const REPLICAS: &str = "storageos.com/replicas";
pub const FAILURE_MODE: &str = "storageos.com/failure-mode";
/// The most replicas that StorageOS allowed.
const REPLICAS_MAX: usize = 5;
const ZONE: &str = "topology.kubernetes.io/zone";

#[cfg(test)]
mod tests {
    use super::*;

    fn of(class: &[(&str, &str)], labels: &[(&str, &str)]) -> Result<(usize, usize), String> {
        let mut redundancy = Redundancy::default();
        for (name, value) in class {
            assert!(redundancy.take(name, value)?, "{name}");
        }
        let labels = labels.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        let redundancy = redundancy.with_labels(&labels)?;
        Ok((redundancy.copies(), redundancy.failure_mode().in_sync_min(redundancy.copies())))
    }

    /// Copies in all, and how many of them a write needs.
    #[test]
    fn names_of_storageos_have_their_old_meaning() {
        for (class, labels, expected) in [
            (&[][..], &[][..], (3, 2)),
            (&[("replicas", "2")], &[], (2, 1)),
            (&[(REPLICAS, "2")], &[], (3, 3)),
            (&[(REPLICAS, "0")], &[], (1, 1)),
            (&[(REPLICAS, "2"), (FAILURE_MODE, "soft")], &[], (3, 2)),
            (&[(REPLICAS, "1"), (FAILURE_MODE, "soft")], &[], (2, 2)),
            (&[(REPLICAS, "2"), (FAILURE_MODE, "alwayson")], &[], (3, 1)),
            (&[(REPLICAS, "3"), (FAILURE_MODE, "1")], &[], (4, 2)),
            (&[(REPLICAS, "2"), (FAILURE_MODE, "0")], &[], (3, 1)),
            (&[("replicas", "3"), ("failureMode", "soft")], &[(REPLICAS, "1")], (2, 1)),
            (&[("replicas", "3")], &[(REPLICAS, "1"), ("storageos.com/pvc", "x"), ("app", "db")], (2, 2)),
            (&[], &[(FAILURE_MODE, "hard")], (3, 3)),
        ] {
            assert_eq!(of(class, labels), Ok(expected), "{class:?} {labels:?}");
        }
    }

    #[test]
    fn what_cannot_be_kept_is_refused_by_name() {
        for (name, value) in [
            (REPLICAS, "6"),
            (REPLICAS, "-1"),
            (FAILURE_MODE, "none"),
            (FAILURE_MODE, "6"),
            ("storageos.com/nocompress", "false"),
            ("storageos.com/topology-aware", "false"),
            ("storageos.com/topology-key", "rack"),
        ] {
            let refusal = of(&[], &[(name, value)]).unwrap_err();
            assert!(refusal.contains(name) && refusal.contains(value), "{refusal}");
            assert!(of(&[(name, value)], &[]).is_err());
        }
    }
}
