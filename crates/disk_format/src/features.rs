//! Features: what a reader of `volume.json` or of a view has to know.
//!
//! A reader ignores members that it does not know, and leaves them out when it writes the record again. What must not be
//! ignored has a name in the member `features`. A sealblk that does not know the name refuses the record and says that
//! a newer one is needed. That is no damage.

use serde::Deserialize;

use model::{KEPT_FEATURE, ORIGIN_FEATURE, SNAPSHOTS_FEATURE};

/// The features that this sealblk knows.
const KNOWN: &[&str] = &[crate::layers::FEATURE, SNAPSHOTS_FEATURE, ORIGIN_FEATURE, KEPT_FEATURE];

/// The part of a record that names features.
#[derive(Debug, Deserialize)]
pub struct Features {
    #[serde(default)]
    features: Vec<String>,
}

impl Features {
    /// Fails if the record needs a newer sealblk.
    ///
    /// # Errors
    ///
    /// [`UnknownFeatures`].
    pub fn check(&self) -> Result<(), UnknownFeatures> {
        check(&self.features)
    }
}

/// Fails if a record with these features needs a newer sealblk.
///
/// # Errors
///
/// [`UnknownFeatures`].
pub fn check(features: &[String]) -> Result<(), UnknownFeatures> {
    let unknown: Vec<&str> = features.iter().map(String::as_str).filter(|name| !KNOWN.contains(name)).collect();
    if unknown.is_empty() { Ok(()) } else { Err(UnknownFeatures { names: unknown.join(", ") }) }
}

/// A newer sealblk has written a record that this one must not use.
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
