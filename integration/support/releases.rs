//! Earlier releases: what each has stored, and the program of the last one, which `make test-upgrade` builds.

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use crate::archive;
use crate::loopback::run;
use crate::paths::{repository, target_folder, this_test};

/// A release whose program tests run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Release {
    pub version: &'static str,
    commit: &'static str,
    /// The text in the path of each test that runs this release. `.ci/tier` builds the program for such tests.
    name_in_tests: &'static str,
}

impl Release {
    pub const LAST: Release = Release { version: "0.9.0", commit: COMMIT, name_in_tests: "last_release" };
    /// The last release without drives and disputes. Only long tests run it.
    pub const V0_8: Release = Release { version: "0.8.0", commit: "de26e3ea", name_in_tests: "release_0_8" };

    /// The program. Call this in the test's own thread.
    pub fn program(self) -> PathBuf {
        let Release { version, commit, name_in_tests } = self;
        let test = this_test();
        assert!(test.contains(name_in_tests), "the test {test:?} runs {version}: put `{name_in_tests}` into its name");
        let program = target_folder().join(format!("releases/sealblk-{commit}"));
        assert!(program.exists(), "{} does not exist: run `.ci/build-release {commit}`", program.display());
        program
    }

    /// A file of the repository, as this release has it.
    pub fn file(self, path: &str) -> String {
        let mut git = Command::new("git");
        // The clone may belong to another user than the test.
        git.args(["-c", "safe.directory=*", "show"]).arg(format!("{}:{path}", self.commit));
        run(git.current_dir(repository()))
    }
}

/// The [program](Release::program) of the last release.
pub fn program() -> PathBuf {
    Release::LAST.program()
}

/// The archive of this name of each release that has stored one. Fails if no release has.
pub fn archives(name: &str) -> Vec<PathBuf> {
    let releases = fs::read_dir(repository().join("integration/upgrade/stored")).expect("the releases");
    let mut archives: Vec<_> = releases.map(|release| archive::of(&release.expect("a release").path(), name)).collect();
    archives.retain(|archive| archive.exists());
    archives.sort();
    let is_of = |archive: &PathBuf, commit| archive.parent().is_some_and(|folder| folder.ends_with(commit));
    if is_sample() && archives.iter().any(|archive| is_of(archive, COMMIT)) {
        archives.retain(|archive| is_of(archive, FIRST_COMMIT) || is_of(archive, COMMIT));
    }
    assert!(!archives.is_empty(), "no release has stored {name}");
    archives
}

/// Whether tests leave out the releases between the first and the last, as in the gate.
pub fn is_sample() -> bool {
    env::var("SAMPLE").is_ok_and(|value| value == "1")
}

/// The commit of the last release.
pub const COMMIT: &str = "64ee339e";
const FIRST_COMMIT: &str = "71dd0b3";
