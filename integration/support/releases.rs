//! Earlier releases: what each has stored, and the program of the last one, which `make test-upgrade` builds.

use std::path::PathBuf;
use std::process::Command;
use std::{fs, thread};

use crate::archive;
use crate::loopback::run;
use crate::paths::{repository, target_folder};

/// The program of the last release. Call this in the test's own thread.
///
/// The tiers of tests go by name: a test that runs this program has `last_release` in its path, and no other test has.
pub fn program() -> PathBuf {
    let thread = thread::current();
    let test = thread.name().unwrap_or_default();
    assert!(test.contains("last_release"), "the test {test:?} runs the last release: put `last_release` into its name");
    let program = target_folder().join(format!("releases/sealblk-{COMMIT}"));
    assert!(program.exists(), "{} does not exist: run `make test-upgrade`", program.display());
    program
}

/// A file of the repository, as the last release has it.
pub fn file(path: &str) -> String {
    let mut git = Command::new("git");
    // The clone may belong to another user than the test.
    git.args(["-c", "safe.directory=*", "show"]).arg(format!("{COMMIT}:{path}"));
    run(git.current_dir(repository()))
}

/// The archive of this name of each release that has stored one. Fails if no release has.
pub fn archives(name: &str) -> Vec<PathBuf> {
    let releases = fs::read_dir(repository().join("integration/upgrade/stored")).expect("the releases");
    let mut archives: Vec<_> = releases.map(|release| archive::of(&release.expect("a release").path(), name)).collect();
    archives.retain(|archive| archive.exists());
    archives.sort();
    assert!(!archives.is_empty(), "no release has stored {name}");
    archives
}

/// The commit of the last release.
pub const COMMIT: &str = "de26e3ea";
