//! Feature flags, by which `volume.json` and views keep older programs from misreading them.
//!
//! A reader ignores JSON fields that it does not know, and drops them when it writes the record again. So a record that
//! has a field which must not be ignored names a flag in its field `features`. A sealblk that does not know the flag
//! refuses the record, and says that a newer version is needed. Such a record is not damaged.

use std::path::Path;

use serde::Deserialize;

use crate::{StoreError, read_view_record, superblock_file};
use model::{CLASS_FEATURE, DIVERGED_FEATURE, KEPT_FEATURE, ORIGIN_FEATURE, SNAPSHOTS_FEATURE};

/// The features that this sealblk knows.
pub const KNOWN: &[&str] = &[
    crate::layers::FEATURE,
    crate::sums::FEATURE,
    SNAPSHOTS_FEATURE,
    ORIGIN_FEATURE,
    KEPT_FEATURE,
    DIVERGED_FEATURE,
    CLASS_FEATURE,
];

/// The feature flags of a record, parsed without the rest of it.
#[derive(Debug, Deserialize)]
pub struct Features {
    #[serde(default)]
    features: Vec<String>,
}

impl Features {
    pub fn has(&self, name: &str) -> bool {
        self.features.iter().any(|feature| feature == name)
    }

    /// Fails if the record needs a newer sealblk.
    pub fn check(&self) -> Result<(), UnknownFeatures> {
        check(&self.features)
    }
}

/// The feature flags of the volume in `dir`, with those of the last view that it has accepted. Needs no lock.
pub fn of_folder(dir: &Path) -> Result<Features, StoreError> {
    let file = superblock_file(dir);
    let superblock = file.read().map_err(StoreError::io(&file.path(), "read"))?;
    let view = read_view_record(dir)?.unwrap_or_default();
    let mut features = Vec::new();
    // No release opens a damaged record.
    if let Ok(record) = serde_json::from_slice::<Features>(&superblock) {
        features.extend(record.features);
    }
    if let Ok(record) = serde_json::from_slice::<ViewRecord>(&view) {
        features.extend(record.view.features);
    }
    Ok(Features { features })
}

/// A copy's record of its view, of which only the flags are parsed.
#[derive(Deserialize)]
struct ViewRecord {
    view: Features,
}

/// Fails if a record with these feature flags needs a newer sealblk.
pub fn check(features: &[String]) -> Result<(), UnknownFeatures> {
    let unknown: Vec<&str> = features.iter().map(String::as_str).filter(|name| !KNOWN.contains(name)).collect();
    if !unknown.is_empty() {
        return Err(UnknownFeatures { names: unknown.join(", ") });
    }
    Ok(())
}

/// The error for a record that a newer sealblk has written, and that this one must not use.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it needs a newer sealblk, which knows {names:?}")]
pub struct UnknownFeatures {
    names: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_features_are_named() {
        let check = |record: &str| serde_json::from_str::<Features>(record).unwrap().check();
        assert_eq!((check(r#"{"id": 7}"#), check(r#"{"features": []}"#)), (Ok(()), Ok(())));
        let error = check(r#"{"features": ["layers", "keys", "stripes"], "keys": {}}"#).unwrap_err();
        assert_eq!(error.to_string(), r#"it needs a newer sealblk, which knows "keys, stripes""#);
    }
}
