//! The program of the last release, which `make test-upgrade` builds from the history of this repository.

use std::path::{Path, PathBuf};
use std::thread;

/// The program of the last release. Call this in the test's own thread.
///
/// The tiers of tests go by name: a test that runs this program has `last_release` in its path, and no other test has.
pub fn program() -> PathBuf {
    let thread = thread::current();
    let test = thread.name().unwrap_or_default();
    assert!(test.contains("last_release"), "the test {test:?} runs the last release: put `last_release` into its name");
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("the target directory");
    let program = target.join(format!("releases/sealblk-{COMMIT}"));
    assert!(program.exists(), "{} does not exist: run `make test-upgrade`", program.display());
    program
}

/// The commit of the last release.
const COMMIT: &str = "55935a5";
