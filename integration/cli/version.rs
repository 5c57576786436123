//! The version: the program, its manifests and its documentation have the same one. `.ci/set-version` sets it.

#[path = "../../crates/base/build_info/src/find.rs"]
mod find;

use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::Command;

use find::{git, head_file, of_archive, of_repository};

use crate::Bench;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[test]
fn version_is_the_same_everywhere() {
    let mut found = Command::new("grep");
    found.args(["--recursive", "--only-matching", "--extended-regexp", r"\bsealblk[:-][0-9]+\.[0-9]+\.[0-9]+"]);
    let found = found.args(["README.md", "deploy", "docs"]).current_dir(ROOT).output().unwrap();
    let found = String::from_utf8(found.stdout).unwrap();
    let is_other = |line: &&str| line.rsplit([':', '-']).next() != Some(VERSION);
    assert!(found.lines().count() > 10, "{found}");
    assert_eq!(found.lines().filter(is_other).collect::<Vec<_>>(), [""; 0]);
    for lock in ["Cargo.lock", "fuzz/.cargo-fuzz/Cargo.lock"] {
        let text = fs::read_to_string(Path::new(ROOT).join(lock)).unwrap();
        for name in ["sealblk", "sealblk-build-info", "sealblk-crypto", "sealblk-replication"] {
            let package = format!("name = \"{name}\"\nversion = \"{VERSION}\"\n");
            assert!(text.contains(&package), "{lock} has another version of {name}");
        }
    }
}

#[test]
fn version_option_names_the_commit() {
    let output = String::from_utf8(Bench::new().run("--version")).unwrap();
    let commit = Command::new("git").args(["-C", ROOT, "rev-parse", "--short=12", "HEAD"]).output();
    let commit = commit.ok().filter(|found| found.status.success() && Path::new(ROOT).join(".git").exists());
    let expected = match commit {
        Some(commit) => format!("sealblk {VERSION} ({}", String::from_utf8(commit.stdout).unwrap().trim()),
        None => format!("sealblk {VERSION}"),
    };
    assert!(output.starts_with(&expected), "{output}");
}

#[test]
fn commit_is_known_from_repository_or_archive() {
    let folder = tempfile::tempdir().unwrap();
    let root = &folder.path().join("source");
    fs::create_dir_all(root.join("crates/base/build_info")).unwrap();
    // In a container, the repository may belong to another user.
    chown(root, Some(1234), None).expect("this test needs root");
    let write = |name: &str, text: &str| fs::write(root.join(name), text).unwrap();
    write("crates/base/build_info/archived", "$Format:%H$\n");
    assert_eq!((of_repository(root), of_archive(root), head_file(root)), (None, None, None));

    write(".gitattributes", "/crates/base/build_info/archived export-subst\n");
    let run = |arguments: &str| {
        let settings = ["-c", "user.name=a", "-c", "user.email=a@example.com", "-c", "commit.gpgsign=false"];
        let arguments: Vec<&str> = settings.into_iter().chain(arguments.split(' ')).collect();
        git(root, &arguments).unwrap_or_default()
    };
    fs::create_dir(root.join(".git")).unwrap();
    run("init --quiet");
    run("add .");
    run("commit --quiet --message=first");
    let first = of_repository(root).unwrap();
    assert!(first.len() == 12 && run("rev-parse HEAD").starts_with(&first), "{first}");
    let log = fs::read(head_file(root).unwrap()).unwrap();
    write(".gitattributes", "");
    assert_eq!(of_repository(root).unwrap(), format!("{first}, changed"));
    run("commit --quiet --all --message=second");
    assert_ne!(of_repository(root).unwrap(), first);
    assert_ne!(fs::read(head_file(root).unwrap()).unwrap(), log);

    run("archive --output=../archive.tar HEAD~");
    let unpacked = folder.path().join("unpacked");
    fs::create_dir(&unpacked).unwrap();
    let tar = Command::new("tar").arg("-xf").arg(folder.path().join("archive.tar")).arg("-C").arg(&unpacked).status();
    assert!(tar.unwrap().success());
    assert_eq!((of_repository(&unpacked), of_archive(&unpacked)), (None, Some(first)));
}
