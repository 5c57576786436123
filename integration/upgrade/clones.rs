//! Clones, and what their parents keep for them. [`making::clones`](crate::making::clones) describes the disks.

use std::fs;
use std::path::PathBuf;

use support::snapshots::await_merged;

use crate::content::Content;
use crate::copies::{self, KEY, certify, start_replicas};
use crate::folders::{self, check_snapshot};
use crate::host::{Host, NODES};
use crate::making::clones::{CLONE_KEY, WITHOUT_FILL, copies_options};
use crate::with_each;

#[test]
fn deleted_parent_with_copies_goes_with_its_clone() {
    with_each("copies-clone", check_and_delete_clone_with_copies);
}

#[test]
fn fill_of_a_clone_with_copies_goes_on_and_frees_the_snapshot() {
    with_each("copies-clone-half-filled", |host| {
        start_nodes_of_clone(host);
        let options = copies_options(host);
        let parent = host.parent();
        // A writer drops each deleted snapshot without a hold.
        host.run(&format!("volume snapshot {parent} v2 {KEY} {options}"));
        host.run(&format!("volume delete-snapshot {parent} v2 {KEY} {options}"));

        let clone = host.argument();
        check_exports(host, &clone, &format!("{CLONE_KEY} {options}"));
        host.run(&format!("volume fill {clone} {CLONE_KEY} {options}"));
        for copy in parents_copies(host) {
            await_merged(&copy);
        }
        host.run(&format!("volume delete {parent} --yes {KEY} {options}"));
        check_exports(host, &clone, &format!("{CLONE_KEY} {options}"));
        host.stop_replicas();
        copies::check(host, &NODES[..3], CLONE_KEY);
    });
}

mod tier_host {
    use super::*;

    #[test]
    fn deleted_parent_in_a_folder_goes_with_its_clone() {
        with_each("folder-clone", |host| {
            host.move_to_fixed_place();
            let parent = deleted_folder(host);
            check_snapshot(host, "volume", "monday", CLONE_KEY);
            folders::check(host, &format!("{CLONE_KEY} {WITHOUT_FILL}"));
            assert!(parent.exists(), "the parent has gone before its clone");
            host.run("volume delete volume --yes");
            assert!(!parent.exists(), "the parent is still there");
        });
    }

    #[test]
    fn fill_of_a_clone_in_a_folder_goes_on_and_frees_the_snapshot() {
        with_each("folder-clone-half-filled", |host| {
            host.move_to_fixed_place();
            // This merges all that no hold keeps.
            host.run("volume snapshot parent v2");
            host.run("volume delete-snapshot parent v2 --wait");
            assert!(host.path("parent/layers").exists(), "the snapshot has gone before its clone");
            check_and_fill_folder(host);
            assert!(!host.path("parent/holds").exists(), "the hold is still there");
            host.run("volume delete parent --yes");
            check_snapshot(host, "volume", "monday", CLONE_KEY);
            folders::check(host, CLONE_KEY);
        });
    }

    #[test]
    fn clone_of_an_image_is_filled_and_does_without_it() {
        with_each("folder-clone-of-image", |host| {
            host.move_to_fixed_place();
            check_and_fill_folder(host);
            fs::remove_file(host.path("image.raw")).expect("removing the image");
            check_snapshot(host, "volume", "monday", CLONE_KEY);
            folders::check(host, CLONE_KEY);
        });
    }
}

/// Checks every sector of a clone with copies and of its snapshot. Its deleted parent has to stay until the clone is deleted.
pub fn check_and_delete_clone_with_copies(host: &mut Host) {
    start_nodes_of_clone(host);
    let clone = host.argument();
    let options = format!("{CLONE_KEY} {}", copies_options(host));
    check_snapshot(host, &clone, "monday", &options);
    host.stop_replicas();
    copies::check(host, &NODES[..3], &format!("{CLONE_KEY} {WITHOUT_FILL}"));

    start_replicas(host, &NODES[..3]);
    assert!(parents_copies(host).iter().all(|copy| copy.exists()), "the parent has gone before its clone");
    host.run(&format!("volume delete {clone} --yes {options}"));
    assert!(parents_copies(host).iter().all(|copy| !copy.exists()), "a copy of the parent is still there");
}

fn start_nodes_of_clone(host: &mut Host) {
    host.turn_to_clone();
    certify(host);
    start_replicas(host, &NODES[..3]);
}

fn check_and_fill_folder(host: &Host) {
    check_exports(host, "volume", CLONE_KEY);
    host.run(&format!("volume fill volume {CLONE_KEY}"));
}

/// Exports a clone and its snapshot, and checks every sector.
fn check_exports(host: &Host, clone: &str, options: &str) {
    check_snapshot(host, clone, "monday", options);
    host.run(&format!("volume export {clone} clone.raw {options}"));
    Content::load(&host.path("guest")).check_image(&host.path("clone.raw"));
    fs::remove_file(host.path("clone.raw")).expect("removing the image");
}

fn parents_copies(host: &Host) -> Vec<PathBuf> {
    NODES[..3].iter().map(|node| host.path(node).join(host.parent())).collect()
}

/// The folder of a deleted volume that clones still read.
fn deleted_folder(host: &Host) -> PathBuf {
    let mut entries = fs::read_dir(host.folder()).expect("the directory").map(|entry| entry.expect("an entry"));
    let deleted = entries.find(|entry| entry.file_name().to_string_lossy().starts_with(".deleted-"));
    deleted.expect("a deleted parent").path()
}
