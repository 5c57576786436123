//! `sealblk volume rename` for volumes in folders, with their parents and clones.

use std::fs;
use std::process::Command;

use support::clones::{assert_reads, golden};
use support::killed::{is_killed, strace_arguments};
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;

use super::Host;

/// `golden` is the parent of `middle`, which is the parent of `vm`.
fn family() -> Host {
    let host = Host::with_golden(512);
    host.clone("golden", "middle");
    host.run("middle", "snapshot middle@v1");
    host.clone("middle", "vm");
    host
}

/// Renames a volume, and gives the file with its key the new name, too.
fn rename(host: &Host, old: &str, new: &str) {
    succeed(&mut host.volume(&format!("rename {old} {new}")));
    fs::copy(host.path("keys").join(old), host.path("keys").join(new)).unwrap();
}

#[test]
fn renamed_family_reads_its_origins_and_goes_with_its_last_clone() {
    let host = family();
    rename(&host, "middle", "second");
    rename(&host, "golden", "first");
    fs::create_dir(host.path("below")).unwrap();
    succeed(&mut host.volume("rename vm below/vm"));
    succeed(&mut host.volume("rename below/vm third"));
    fs::remove_dir(host.path("below")).expect("no link is left there");
    fs::copy(host.path("keys/vm"), host.path("keys/third")).unwrap();
    assert_eq!(host.volumes(), ["first", "second", "third"]);
    host.assert_has("third", &golden());
    assert!(host.run("first", "snapshots first").contains("/second, filled to 0 %"));

    // Another volume takes an old name, and the parent is deleted.
    host.run("golden", "create golden --size 1M");
    host.delete("first");
    rename(&host, "second", "last");
    host.delete("last");
    host.assert_has("third", &golden());
    host.run("third", "fill third");
    assert_eq!(host.volumes(), ["golden", "third"]);
}

fn sorted(mut names: [&str; 3]) -> [&str; 3] {
    names.sort_unstable();
    names
}

#[test]
fn parent_can_be_deleted_after_a_killed_rename() {
    let host = Host::with_golden(512);
    host.clone("golden", "vm");
    let mut strace = Command::new("strace");
    // The third flush follows the move of the folder.
    strace.args(strace_arguments("fsync", 3)).arg(sealblk_program());
    strace.args(["volume", "rename", "golden", "other"]).current_dir(host.0.path());
    assert!(is_killed(&strace.output().unwrap()));
    assert_eq!(fs::read_link(host.path("vm/origin")).unwrap(), host.path("golden"));

    succeed(&mut host.volume("delete other --yes"));
    host.assert_has("vm", &golden());
    host.delete("vm");
    assert_eq!(host.volumes(), [""; 0]);
}

#[test]
fn renamed_backups_leave_the_family_of_their_originals_alone() {
    let host = family();
    succeed(Command::new("cp").args(["--archive", "middle", "backup"]).current_dir(host.0.path()));
    succeed(&mut host.volume("rename backup monday"));
    assert_eq!(fs::read_link(host.path("vm/origin")).unwrap(), host.path("middle"));
    assert!(host.run("golden", "snapshots golden").contains("/middle, filled to 0 %"));
}

#[test]
fn rename_that_cannot_work_changes_nothing() {
    let host = family();
    let refusal = |words: &str| fail(&mut host.volume(&format!("rename {words}")));
    std::os::unix::fs::symlink("vm", host.path("link")).unwrap();
    assert!(refusal("link other").contains("it is a link"));
    fs::remove_file(host.path("link")).unwrap();
    assert!(refusal("vm middle").contains("/middle exists"));
    assert!(refusal("vm vm/inside").contains("inside the directory"));
    assert!(refusal("vm middle/inside").contains("in its parent's directory"));
    assert!(refusal("vm nowhere/vm").contains("No such file"));
    assert!(refusal("nothing other").contains("nothing"));

    let (served, mut guest) = host.serve("vm", &[]);
    assert!(refusal("vm other").contains("process"));
    assert!(refusal("golden other").contains("/vm, and knows only the old name"));
    assert_reads(&mut guest, &golden());
    drop(guest);
    drop(served);

    fs::rename(host.path("middle"), host.path("away")).unwrap();
    assert!(refusal("golden other").contains("/middle was not found, and would lose its origin"));
    assert!(refusal("vm other").contains("/middle@v1 was not found"));
    fs::rename(host.path("away"), host.path("middle")).unwrap();
    assert_eq!(host.volumes(), ["golden", "middle", "vm"]);

    host.delete("golden");
    let kept = host.volumes().remove(0);
    assert!(refusal(&format!("{kept} golden")).contains("it is deleted"));
    host.assert_has("vm", &golden());
}

#[test]
fn snapshot_that_does_not_exist_is_deleted_only_with_if_exists() {
    let host = Host::with_golden(512);
    assert!(host.run("golden", "delete-snapshot golden@v1 --if-exists").contains("deleted snapshot v1"));
    assert!(fail(&mut host.volume("delete-snapshot golden@v1")).contains("no snapshot v1"));
    assert_eq!(host.run("golden", "delete-snapshot golden v1 --if-exists --wait"), "golden has no snapshot v1\n");
    assert!(fail(&mut host.volume("delete-snapshot nothing@v1 --if-exists")).contains("nothing is neither"));
}

mod tier_long {
    use super::*;

    #[test]
    fn killed_rename_leaves_the_family_whole_and_is_finished_by_the_same_command() {
        let host = family();
        let mut names = ["middle", "other"];
        for call in 1.. {
            let [old, new] = names;
            let mut strace = Command::new("strace");
            strace.args(strace_arguments("fsync", call)).arg(sealblk_program());
            strace.args(["volume", "rename", old, new]).current_dir(host.0.path());
            if !is_killed(&strace.output().unwrap()) {
                assert!(call > 5, "only {call} points were tried");
                break;
            }
            host.assert_has("vm", &golden());
            assert!(host.run("golden", "snapshots golden").contains("filled to 0 %"), "call {call}");
            let has_ended = host.volumes() == sorted(["golden", new, "vm"]);
            if !has_ended {
                succeed(&mut host.volume(&format!("rename {old} {new}")));
            }
            assert_eq!(host.volumes(), sorted(["golden", new, "vm"]), "call {call}");
            host.assert_has("vm", &golden());
            assert!(host.run("golden", "snapshots golden").contains(&format!("/{new}, filled to 0 %")), "call {call}");
            names.reverse();
        }
    }
}
