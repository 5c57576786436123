//! What a crash of an earlier version leaves beside its disks.

use std::fs;
use std::path::Path;

use rustix::fs::{CWD, FileType, Mode, mknodat};
use serde_json::Value;

use crate::copies::check;
use crate::host::{Host, NODES};
use crate::with_each;

/// Sockets, files that were to replace others, a copy that was being made, and notes of processes that have ended.
#[test]
fn unfinished_files_and_sockets_are_ignored() {
    with_each("copies-killed", |host| {
        for node in &NODES[..3] {
            let copy = host.path(node).join(host.volume());
            leave_socket(&host.path(node).join(".control"));
            leave_socket(&copy.join("writer.sock"));
            for file in ["volume.json", "regions", "view.json", "holder", "scrub.json"] {
                leave_half(&copy, file);
            }
            let draft = host.path(node).join(".new-6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11");
            fs::create_dir(&draft).expect("an unfinished copy");
            fs::copy(copy.join("volume.json"), draft.join("volume.json.new")).expect("an unfinished copy");
            // This process has the id of the one that ended, and began at another time.
            fs::write(copy.join("holder"), format!("{} 1\n", std::process::id())).expect("a note");
        }
        leave_half(&host.path("views"), &format!("{}.json", host.volume()));
        check(host, &NODES[..3], "--key file:key.yaml");
    });
}

/// A replica records a view before its region table accepts it.
#[test]
fn copy_whose_recorded_view_is_not_accepted_yet() {
    with_each("copies-behind-killed", |host| {
        let record = |node: &str| host.path(node).join(host.volume()).join("view.json");
        let number = |node| {
            let record: Value = serde_json::from_slice(&fs::read(record(node)).expect("a view")).expect("a view");
            record["view"]["number"].as_u64().expect("a number")
        };
        assert_eq!(number("node-a"), number("node-c") + 1, "this needs the view that follows");
        fs::copy(record("node-a"), record("node-c")).expect("the next view");
        check(host, &NODES[..3], "--key file:key.yaml");
    });
}

/// `volume delete` goes on where it was killed.
#[test]
fn disk_that_was_being_deleted() {
    with_each("folder-512", |host: &mut Host| {
        let file = |name: &str| host.path("volume").join(name);
        fs::rename(file("volume.json"), file("volume.json.deleted")).expect("the first step");
        host.try_run("serve volume --socket disk.sock --key file:key.yaml").expect_err("it serves half a disk");
        host.run("volume delete volume --yes");
        assert!(!host.path("volume").exists(), "the directory is still there");
    });
}

/// A process that is killed leaves its socket. The path may be too long to bind one to it.
fn leave_socket(path: &Path) {
    mknodat(CWD, path, FileType::Socket, Mode::RUSR | Mode::WUSR, 0).expect("a socket");
}

/// Writes the first half of a file under the name that it has before it replaces the old one.
fn leave_half(folder: &Path, name: &str) {
    let content = fs::read(folder.join(name)).unwrap_or_default();
    fs::write(folder.join(format!("{name}.new")), &content[..content.len() / 2]).expect("an unfinished file");
}
