//! Finds the commit of a source tree. The test is in `integration/cli/version.rs`, as it needs git.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The commit that is checked out in `root`, and whether files differ from it.
pub fn of_repository(root: &Path) -> Option<String> {
    git(root, &["describe", "--always", "--exclude=*", "--abbrev=12", "--dirty=, changed"])
}

/// A file that changes with every commit.
pub fn head_file(root: &Path) -> Option<PathBuf> {
    let path = |name| git(root, &["rev-parse", "--git-path", name]).map(|path| root.join(path));
    // The second one only changes with the branch. There is no log if the repository is set to keep none.
    ["logs/HEAD", "HEAD"].into_iter().filter_map(path).find(|path| path.exists())
}

/// What git says about the repository of this folder. An archive may have been unpacked inside of another repository.
#[allow(clippy::disallowed_methods, reason = "runs in the compiler, and in a test")]
pub fn git(root: &Path, arguments: &[&str]) -> Option<String> {
    if !root.join(".git").exists() {
        return None;
    }
    // In a container, the repository may belong to another user than this process, and git refuses such a one by itself.
    let trusted = format!("safe.directory={}", root.canonicalize().ok()?.display());
    let output = Command::new("git").arg("-C").arg(root).args(["-c", &trusted]).args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    (output.status.success() && !text.is_empty()).then(|| text.trim().to_owned())
}

/// The commit that `git archive` has written into a source archive.
pub fn of_archive(root: &Path) -> Option<String> {
    let text = fs::read_to_string(root.join("crates/base/build_info/archived")).ok()?;
    text.get(..12).filter(|commit| commit.bytes().all(|byte| byte.is_ascii_hexdigit())).map(str::to_owned)
}
