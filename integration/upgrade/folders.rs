//! Disks in one folder.

use std::fs;
use std::os::unix::fs::symlink;

use support::guest::Guest;

use crate::content::Content;
use crate::host::Host;
use crate::making::SNAPSHOTS;
use crate::with_each;

/// Exports the stored snapshots of a disk, and checks every sector.
pub fn check_snapshots(host: &Host, disk: &str, options: &str) {
    for name in SNAPSHOTS {
        check_snapshot(host, disk, name, options);
    }
}

/// The same for one snapshot.
pub fn check_snapshot(host: &Host, disk: &str, name: &str, options: &str) {
    host.run(&format!("volume export {disk}@{name} snapshot.raw {options}"));
    Content::load(&host.path(format!("guest-at-{name}"))).check_image(&host.path("snapshot.raw"));
    fs::remove_file(host.path("snapshot.raw")).expect("removing the image");
}

mod tier_host {
    use super::*;

    #[test]
    fn disk_with_sectors_of_512_bytes() {
        with_each("folder-512", |host| check(host, "--key file:key.yaml"));
    }

    #[test]
    fn disk_with_sectors_of_4096_bytes_and_a_wrapped_key() {
        with_each("folder-4096", |host| check(host, "--key file:key.yaml --namespace-key first.yaml"));
    }

    /// As `volume create --device` makes it.
    #[test]
    fn disk_whose_sectors_are_elsewhere() {
        with_each("folder-512", |host| {
            let (data, sectors) = (host.path("volume/data"), host.path("sectors"));
            fs::rename(&data, &sectors).expect("moving the sectors");
            symlink(&sectors, &data).expect("a link to them");
            check(host, "--key file:key.yaml");
        });
    }

    #[test]
    fn disk_without_encryption() {
        with_each("folder-not-encrypted", |host| check(host, "--no-encryption"));
    }

    /// Its key is in a file of 64 bytes.
    #[test]
    fn disk_whose_process_was_killed() {
        with_each("folder-killed", |host| check(host, "--key file:key"));
    }

    #[test]
    fn grown_disk() {
        with_each("folder-grown", |host| check(host, "--key file:key.yaml"));
    }

    #[test]
    fn disk_with_snapshots_and_an_unfinished_merge() {
        with_each("folder-snapshots", |host| {
            check_snapshots(host, "volume", "--key file:key.yaml");
            check(host, "--key file:key.yaml");
            check_snapshots(host, "volume", "--key file:key.yaml");
        });
    }

    #[test]
    fn disk_can_be_enlarged_exported_and_deleted() {
        with_each("folder-512", |host| {
            host.run("volume resize volume 20M");
            host.run("volume export volume disk.raw --key file:key.yaml");
            assert_eq!(host.path("disk.raw").metadata().expect("the image").len(), 20 << 20);
            Content::load(&host.path("guest")).check_image(&host.path("disk.raw"));
            host.run("volume delete volume --yes");
            assert!(!host.path("volume").exists(), "the directory is still there");
        });
    }
}

/// Reads every sector, changes some, and reads all again by another process.
pub fn check(host: &mut Host, key: &str) {
    let mut content = Content::load(&host.path("guest"));
    host.run("volume info volume");
    for _ in 0..2 {
        let served = host.serve(&format!("volume {key}"));
        let mut guest = Guest::connect(&served.socket);
        content.check(&mut guest);
        content.write(&mut guest, 8192, 4096);
        drop(guest);
        served.stop();
    }
}
