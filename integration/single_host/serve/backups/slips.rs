//! Targets that look other than they are: one whose manifests are away, and a drive behind the page cache.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

use support::loopback::{LoopDevice, Mount};
use support::nodes::{fail, succeed};
use support::pattern::pattern;

use super::{Disk, MIB};

#[test]
fn prune_keeps_the_pieces_of_vanished_backups_until_it_is_asked() {
    let disk = Disk::with_data();
    let backup = disk.back_up();
    let archive = fs::read_dir(disk.path("target")).unwrap().next().unwrap().unwrap().path();
    fs::rename(archive.join("backups"), disk.path("aside")).unwrap();
    let said = fail(&mut disk.command("backup prune TARGET --keep-last 7"));
    assert!(said.contains("pieces of 1 backup without a manifest"), "{said}");
    fs::rename(disk.path("aside"), archive.join("backups")).unwrap();
    disk.assert_restores(&backup.name, &backup.content);

    fs::remove_dir_all(archive.join("backups")).unwrap();
    let remedy = said.split_once("To delete them: sealblk ").unwrap().1.split_once("    #").unwrap().0;
    let said = String::from_utf8(succeed(&mut disk.command(remedy)).stdout).unwrap();
    assert!(said.contains("deleted the pieces of 1 backup without a manifest"), "{said}");
    let owners = fs::read_dir(archive.join("pieces")).unwrap();
    assert_eq!(owners.flat_map(|owner| fs::read_dir(owner.unwrap().path()).unwrap()).count(), 0);
}

#[test]
fn one_vanished_backup_is_given_up_and_the_other_returns() {
    let mut disk = Disk::with_data();
    let lost = disk.back_up();
    disk.import(&pattern(2, MIB));
    let away = disk.back_up();
    let archive = fs::read_dir(disk.path("target")).unwrap().next().unwrap().unwrap().path();
    fs::rename(archive.join("backups"), disk.path("aside")).unwrap();
    let volume = archive.file_name().unwrap().display();
    let (_, id) = lost.name.split_once('@').unwrap();

    disk.run(&format!("backup delete {volume}@{id} TARGET"));

    assert!(!archive.join(format!("pieces/{id}/list")).exists());
    succeed(Command::new("cp").arg("--archive").arg(disk.path("aside/.")).arg(archive.join("backups")));
    disk.assert_restores(&away.name, &away.content);
}

#[test]
fn verify_reads_the_drive_and_not_the_page_cache() {
    let mut disk = Disk::with_data();
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let device = LoopDevice::attach(folder.path(), 32 << 20, 512);
    let drive = File::options().read(true).write(true).open(&device.backing).unwrap();
    let file_system = Mount::ext4(device, folder.path());
    disk.target = file_system.path.display().to_string();
    disk.back_up();
    disk.run("backup verify TARGET");

    let mut ciphertext = [0; 512];
    File::open(disk.volume.data_path()).unwrap().read_exact_at(&mut ciphertext, 0).unwrap();
    let mut content = vec![0; 32 * MIB];
    drive.read_exact_at(&mut content, 0).unwrap();
    let offset = content.windows(32).position(|bytes| bytes == &ciphertext[..32]).expect("a piece on the drive");
    drive.write_all_at(b"rot", offset as u64).unwrap();
    drive.sync_all().unwrap();
    drop(drive);
    assert!(!disk.command("backup verify TARGET").output().unwrap().status.success());
}
