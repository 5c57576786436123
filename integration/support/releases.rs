//! The programs of earlier releases, which `make releases` builds from the history of this repository.

use std::path::{Path, PathBuf};

/// The release before this one.
pub const LAST: &str = "8ee7167";
/// The last release without snapshots, and without names of volumes.
pub const WITHOUT_SNAPSHOTS: &str = "ed44270";
/// The last release whose driver made volumes in the namespace of their claim.
pub const BESIDE_CLAIMS: &str = "a3b39f5";

/// The program of the release with this commit.
pub fn program(commit: &str) -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("the target folder");
    let program = target.join(format!("releases/sealblk-{commit}"));
    assert!(program.exists(), "{} does not exist: run `make releases`", program.display());
    program
}
