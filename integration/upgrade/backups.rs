//! Targets with backups: how a version makes them, and that today's program restores, verifies, continues and prunes them.
//!
//! A stored target has one backup for each day of [`DAYS`]. The file `guest-at-DAY` says what that backup holds.

use std::fs;

use serde_json::Value;
use support::guest::Guest;

use crate::content::Content;
use crate::copies::{certify, start_replicas};
use crate::host::{Host, NODES, tls};
use crate::making::{ENCRYPTED, Replicated, connect, write_everywhere, write_key};
use crate::with_each;

mod tier_host {
    use super::*;

    #[test]
    fn backups_of_a_disk_in_a_folder() {
        with_each("backups-folder", |host| check(host, "volume target"));
    }

    #[test]
    fn backups_of_a_disk_with_copies() {
        with_each("backups-copies", |host| {
            certify(host);
            start_replicas(host, &NODES[..3]);
            check(host, &copies_and_target(host));
        });
    }
}

/// Restores each stored backup. Then adds a backup of the disk, which has to outlast the stored ones that it builds on.
fn check(host: &Host, disk_and_target: &str) {
    host.run(&format!("backup verify target {KEY}"));
    let stored = list(host);
    assert_eq!(stored.len(), DAYS.len(), "{stored:?}");
    for (backup, day) in stored.iter().zip(DAYS) {
        assert_restores(host, backup, &format!("guest-at-{day}"));
    }

    host.run(&format!("backup create {disk_and_target} {KEY}"));
    host.run("backup prune target --keep-last 1");
    host.run(&format!("backup verify target {KEY}"));
    let kept = list(host);
    assert_eq!(kept.len(), 1, "{kept:?}");
    assert_restores(host, &kept[0], "guest");
}

/// The backups in the target as `VOLUME@BACKUP`, oldest first.
fn list(host: &Host) -> Vec<String> {
    let listed: Vec<Value> = serde_json::from_str(&host.run("backup list target --json")).expect("a list in JSON");
    let name = |entry: &Value| {
        let volume = entry["volume"].as_str().expect("the id of a volume");
        let backup = entry["backup"].as_str().expect("the name of a backup");
        format!("{volume}@{backup}")
    };
    listed.iter().map(name).collect()
}

fn assert_restores(host: &Host, backup: &str, content_file: &str) {
    host.run(&format!("backup restore {backup} target --dir restored {KEY}"));
    host.run(&format!("volume export restored restored.raw {KEY}"));
    Content::load(&host.path(content_file)).check_image(&host.path("restored.raw"));
    fs::remove_dir_all(host.path("restored")).expect("removing the volume");
    fs::remove_file(host.path("restored.raw")).expect("removing the image");
}

/// Makes a disk in a folder, and its backups.
pub fn make_of_folder(host: &mut Host) {
    write_key(host, "key.yaml", "");
    host.run(&format!("volume create volume --size 16M {KEY}"));
    let served = host.serve(&format!("volume {KEY}"));
    let mut guest = connect(&served);
    let mut content = Content::default();
    write_everywhere(&mut guest, &mut content);
    write_between_backups(host, &format!("volume target {KEY}"), &mut guest, &mut content);
    drop(guest);
    served.stop();
    content.save(&host.path("guest"));
}

/// Makes a disk with three copies, and its backups.
pub fn make_of_copies(host: &mut Host) {
    let mut disk = Replicated::start(host, ENCRYPTED, &[""; 3]);
    let arguments = format!("{} {KEY}", copies_and_target(host));
    write_between_backups(host, &arguments, &mut disk.guest, &mut disk.content);
    disk.stop(host);
}

/// Makes a backup for each day. From one to the next, pieces stay, change, appear and become empty.
fn write_between_backups(host: &Host, disk_and_target: &str, guest: &mut Guest, content: &mut Content) {
    fs::create_dir(host.path("target")).expect("a directory for backups");
    for (piece, day) in (8..).zip(DAYS) {
        let offset = piece << 20;
        content.write(guest, offset, 4096);
        host.run(&format!("backup create {disk_and_target}"));
        content.save(&host.path(format!("guest-at-{day}")));
        content.zero(guest, offset, 4096);
        content.write(guest, 0, 512);
    }
    guest.flush();
}

/// The arguments that name the volume with copies on its first node, and the target.
fn copies_and_target(host: &Host) -> String {
    format!("{} target {} --root node-a {}", host.volume(), host.view(), tls("node-a"))
}

const DAYS: [&str; 3] = ["monday", "tuesday", "wednesday"];
const KEY: &str = "--key file:key.yaml";
