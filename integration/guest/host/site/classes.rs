//! Disks of a class, with the package: first on a host alone, then in a site of which only one data drive is left.

use support::guest::Guest;
use support::pattern::pattern;

use super::hosts::{A, D, Site, patiently};

#[test]
fn disks_keep_to_their_class_and_one_data_drive_brings_the_site_back() {
    let mut site = Site::boot();
    let is_on_drive =
        |host, disk| site.run(host, &format!("sealblk disk info {disk}")).contains("drive         nvme/a");
    site.run(A, &format!("mkdir -p {DRIVE} /srv/backups"));
    assert!(site.fail(A, "sealblk disk add local --size 4M --class nvme").contains("no mounted drive"));
    for host in [A, D] {
        site.run(host, &format!("mkdir -p {DRIVE} && mount -t tmpfs -o size=512M,mode=700 tmpfs {DRIVE}"));
    }
    assert!(site.run(A, "sealblk drive list").contains("nvme/a  active"));
    site.run(A, "sealblk disk add local --size 4M --class nvme && sealblk disk rekey local --yes");
    site.run(A, "sealblk disk snapshot local@v1 && sealblk disk add clone --from local@v1");
    site.run(A, "sealblk backup create local /srv/backups --key-is-saved");
    site.run(A, "sealblk backup restore local /srv/backups --name back --key file:/etc/sealblk/keys/local.yaml");
    site.run(A, "sealblk disk rename back restored");
    assert!(["local", "clone", "restored"].into_iter().all(|disk| is_on_drive(A, disk)));
    site.run(A, &format!("sealblk disk remove clone --yes && test ! -e {DRIVE}/clone"));

    site.run(A, "sealblk site init node-a 10.0.0.1");
    assert!(site.fail(A, "sealblk disk add vm --size 4M --class hdd").contains("no drive of the class hdd"));
    site.run(A, "sealblk disk add vm --size 4M --class nvme && sealblk disk rekey vm --yes");
    assert!(is_on_drive(A, "vm"));
    let mut guest = Guest::connect(&site.socket(A, "vm"));
    guest.write(0, &pattern(1, 4096));
    guest.flush();
    drop(guest);
    site.run(A, "sealblk disk snapshot vm@latest && systemctl stop sealblk@vm sealblk@local sealblk@restored");
    let search = format!("grep -q latest {DRIVE}/.site-dump.json");
    patiently("dump on the drive", || site.output(A, &search).status.success());

    // This also wraps the keys of the disks that are older than the site.
    site.run(A, "sealblk key save - | ssh 10.0.0.4 'umask 077 && cat >/root/site.key'");
    site.run(A, &format!("systemctl stop sealblk-site sealblk-replica && tar -cS {DRIVE} | ssh 10.0.0.4 tar -xC /"));
    site.hosts[A].cut_power();
    site.run(D, "sealblk key load /root/site.key && sealblk site recover 10.0.0.4 --yes");
    site.run(D, "sealblk disk attach vm && sealblk disk attach local");
    assert!(site.run(D, "sealblk disk status vm").contains("class         nvme"));
    assert!(Guest::connect(&site.socket(D, "vm")).read(0, 4096) == pattern(1, 4096));
}

const DRIVE: &str = "/var/lib/sealblk/_drives/nvme/a";
