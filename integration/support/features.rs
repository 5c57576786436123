//! The features of stored records. A release refuses a record that names a feature which it does not know: see `docs/format.md`.

use std::fs;
use std::path::Path;

use serde_json::Value;

/// The features that a `volume.json`, a `view.json` or the file of a view names.
pub fn features(record: &Path) -> Vec<String> {
    let text = fs::read(record).unwrap_or_else(|error| panic!("{}: {error}", record.display()));
    let record: Value = serde_json::from_slice(&text).expect("a record in JSON");
    let record = record.get("view").unwrap_or(&record);
    match record.get("features") {
        Some(names) => serde_json::from_value(names.clone()).expect("names of features"),
        None => Vec::new(),
    }
}

/// The features of a record that every release since 0.2 opens.
pub const NO_FEATURES: [&str; 0] = [];
