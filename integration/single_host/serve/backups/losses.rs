//! Bad days of a target: pieces vanish and rot, a drive is not mounted, a status cannot be read, strays appear.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use support::configuration::Configuration;
use support::loopback::{self, LoopDevice, Mount};
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;
use support::pattern::pattern;

use super::{CREATE, Disk, MIB};

const PACK_BYTES: usize = 8 * MIB;

impl Disk {
    /// The files of the pieces in the target.
    pub(super) fn pieces(&self) -> Vec<PathBuf> {
        let mut pieces = self.objects();
        pieces.retain(|object| object.to_string_lossy().contains("/pieces/") && !object.ends_with("list"));
        pieces
    }

    pub(super) fn packs(&self) -> Vec<PathBuf> {
        let mut packs = self.objects();
        packs.retain(|object| object.extension().is_some_and(|suffix| suffix == "pack"));
        packs
    }

    /// The file of the pack with this index, in the one backup of the target. The list begins with two maps.
    fn pack(&self, index: usize) -> PathBuf {
        let list = self.objects().into_iter().find(|object| object.ends_with("list")).unwrap();
        let digest = &fs::read(&list).unwrap()[(2 + index) * 52 + 20..][..32];
        list.with_file_name(digest.iter().map(|byte| format!("{byte:02x}")).collect::<String>()).with_extension("pack")
    }

    /// A disk that is not served, and whose data fills so many packs.
    pub(super) fn with_packs(count: usize) -> Disk {
        let mut disk = Disk::new(Configuration::USUAL);
        disk.run(&format!("volume resize volume {} --key file:key", count * PACK_BYTES));
        disk.content.resize(count * PACK_BYTES, 0);
        disk.import(&pattern(1, count * PACK_BYTES));
        disk
    }

    /// Runs a script in a mount namespace of its own, in which `sealblk` is the program.
    pub(super) fn in_namespace(&self, script: &str) -> String {
        let script = format!("sealblk() {{ {} \"$@\"; }}\n{script}", sealblk_program());
        let mut shell = Command::new("unshare");
        shell.args(["--mount", "sh", "-ec", &script]).current_dir(self.volume.folder()).envs(self.variables.clone());
        String::from_utf8(succeed(&mut shell).stdout).unwrap()
    }
}

pub(super) fn flip_bit(file: &Path) {
    let mut content = fs::read(file).unwrap();
    content[300] ^= 1;
    fs::write(file, content).unwrap();
}

#[test]
fn next_backup_mends_pieces_that_are_missing_or_that_verify_has_found_damaged() {
    let disk = Disk::with_packs(4);
    let first = disk.back_up();
    fs::remove_file(disk.pack(0)).unwrap();
    fs::write(disk.pack(1), "").unwrap();
    flip_bit(&disk.pack(2));
    assert!(fail(&mut disk.command("backup verify TARGET")).contains("1 of 1 backups cannot be restored"));
    assert!(disk.run("backup list TARGET").contains("DAMAGED"));

    let report = &disk.json(CREATE)[0];
    assert_eq!(
        (report["mended_pieces"].as_u64(), report["read_bytes"].as_u64()),
        (Some(3), Some(3 * PACK_BYTES as u64))
    );
    disk.assert_restores(&first.name, &first.content);
    disk.run("backup verify TARGET");
    let listed = &disk.json("backup list TARGET")[0];
    assert!(listed["problem"].is_null() && listed["verified_s"].is_u64(), "{listed}");
}

#[test]
fn damaged_backup_is_restored_in_part_on_request_and_goes_on_where_it_stopped() {
    let mut disk = Disk::with_packs(8);
    let made = disk.back_up();
    flip_bit(&disk.pack(5));
    fs::remove_file(disk.pack(6)).unwrap();
    let early = disk.pack(0);
    let restore = format!("backup restore {} TARGET --key file:key --dir restored", made.name);
    assert!(fail(&mut disk.command(&restore)).contains("Add --partial"));

    // The restore needs no piece again that it has written, and no prune takes the others away.
    disk.import(&pattern(2, MIB));
    disk.back_up();
    assert!(fail(&mut disk.command("backup prune TARGET --keep-last 1")).contains("have damaged backups"));
    fs::remove_file(early).unwrap();
    let output = disk.command(&format!("{restore} --partial")).output().unwrap();
    let said = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(3), "{said}");
    assert!(
        said.ends_with(&format!(
            "restored\nlost {}: {} bytes at offset {}\n",
            made.name,
            2 * PACK_BYTES,
            5 * PACK_BYTES
        )),
        "{said}"
    );
    let mut expected = made.content;
    expected[5 * PACK_BYTES..7 * PACK_BYTES].fill(0);
    assert!(succeed(&mut disk.command("volume export restored - --key file:key")).stdout == expected);
    assert!(disk.run("backup prune TARGET --keep-last 1").contains("keeps 1 of 2"));
}

#[test]
fn bare_mount_point_takes_no_backup_while_drives_take_turns() {
    let disk = Disk::with_data();
    let said = disk.in_namespace(
        "back_up() { sealblk backup create volume target --key file:key --key-is-saved 2>&1; }
        mkdir one two
        for drive in one two one; do mount --bind $drive target; back_up; umount target; done
        mkdir three; mount --bind -o ro three target; back_up && exit 1; umount target
        back_up && exit 1
        test -z \"$(ls target)\"
        cp -a one/* target
        back_up

        export XDG_STATE_HOME=$PWD/state
        sealblk volume snapshot volume monday; mkdir named; mount -t tmpfs none named
        sealblk backup create volume@monday named --key file:key; umount named
        sealblk backup create volume@monday named --key file:key && exit 1

        mkdir listed; ln -s . link
        echo \"nas:/backups $PWD/link/listed nfs nofail 0 0\" > fstab
        mkdir upper; cp fstab upper; mount -t overlay -o lowerdir=upper:/etc overlay /etc
        sealblk backup create volume listed --key file:key 2>&1 && exit 1
        true",
    );
    assert_eq!(said.matches("backed up volume@").count(), 5, "{said}");
    assert!(said.contains("target, and no backup goes to the drive below it") && said.contains("/etc/fstab"), "{said}");
}

#[test]
fn failed_status_of_any_file_costs_no_backup() {
    let mut disk = Disk::with_data();
    let first = disk.back_up();
    disk.import(&pattern(2, MIB));
    let second = disk.back_up();
    let before = disk.objects();
    for directory in ["backups", "pieces"] {
        let archive = fs::read_dir(disk.path("target")).unwrap().next().unwrap().unwrap().path();
        let mut strace = Command::new("strace");
        strace.args(["-fqq", "-o", "trace", "-e", "trace=newfstatat", "-e", "inject=newfstatat:error=EIO", "-P"]);
        strace.arg(archive.join(directory)).arg(sealblk_program()).args(["backup", "prune", "target", "--keep-last=7"]);
        strace.current_dir(disk.volume.folder()).output().unwrap();
        assert!(fs::read_to_string(disk.path("trace")).unwrap().contains("INJECTED"));
        assert_eq!(disk.objects(), before);
    }
    for made in [first, second] {
        disk.assert_restores(&made.name, &made.content);
    }
}

#[test]
fn strays_stop_neither_a_backup_nor_the_work_on_another_disk() {
    let disk = Disk::with_data();
    disk.run("volume create other --size 1M --key file:key");
    for name in ["volume", "other"].repeat(2) {
        disk.run(&format!("backup create {name} TARGET --key file:key"));
    }
    let listed = disk.json("backup list TARGET --disk volume");
    let archive = format!("target/{}", listed[0]["volume"].as_str().unwrap());
    disk.in_namespace(&format!(
        "touch target/00000000-0000-0000-0000-000000000001
        cd {archive}
        truncate -s 1T backups/{newest}.manifest backups/20990101T000000Z-00000000.claim
        mkfifo backups/20990102T000000Z-00000000.manifest
        ln -s nowhere backups/20990103T000000Z-00000000.claim
        ln -s . pieces/loop
        touch \"$(printf 'pieces/\\377')\" backups/Thumbs.db",
        newest = listed[1]["backup"].as_str().unwrap()
    ));
    let made = disk.back_up();
    disk.assert_restores("volume", &made.content);
    disk.run("backup prune TARGET --keep-last 1");
    assert_eq!(disk.json("backup list TARGET").as_array().unwrap().len(), 2);
    disk.run("backup verify TARGET");
}

#[test]
fn copy_of_a_directory_has_backups_of_its_own() {
    let mut disk = Disk::with_data();
    disk.back_up();
    succeed(Command::new("cp").args(["--archive", "volume", "stale"]).current_dir(disk.volume.folder()));
    disk.import(&pattern(2, MIB));
    let live = disk.back_up();
    let said = succeed(&mut disk.command("backup create stale TARGET --key file:key")).stderr;
    assert!(String::from_utf8(said).unwrap().contains("does not continue"));
    disk.run("backup prune TARGET --keep-last 1");
    let said = fail(&mut disk.command("backup restore volume TARGET --key file:key --dir restored"));
    assert!(said.contains(&live.name) && said.contains("/stale)"), "{said}");
    disk.assert_restores(&live.name, &live.content);
}

#[test]
fn protected_backup_stays_until_its_protection_ends() {
    let disk = Disk::with_data();
    let name = format!("volume@{}", disk.json(&format!("{CREATE} --protect"))[0]["backup"].as_str().unwrap());
    disk.back_up();
    assert!(disk.run("backup prune TARGET --keep-last 1").contains("keeps 2 of 2"));
    assert!(fail(&mut disk.command(&format!("backup delete {name} TARGET"))).contains("is protected"));
    disk.run(&format!("backup unprotect {name} TARGET"));
    disk.run(&format!("backup protect {name} TARGET"));
    assert!(disk.run("backup list TARGET").contains("protected"));
    disk.run(&format!("backup unprotect {name} TARGET"));
    assert!(fail(&mut disk.command("backup prune TARGET --keep-last 0")).contains("would delete all backups but one"));
    assert!(disk.run("backup prune TARGET --keep-last 1").contains("keeps 1 of 2"));
}

#[test]
fn rot_that_a_check_has_found_in_a_full_ext4_costs_no_whole_backup() {
    let mut disk = Disk::with_data();
    let folder = disk.volume.folder().to_owned();
    let mount = Mount::ext4(LoopDevice::attach(&folder, 64 << 20, 512), &folder);
    disk.target = mount.path.display().to_string();
    let files_with = |pattern: &str| loopback::run(Command::new("find").arg(&mount.path).args(["-path", pattern]));
    let whole = disk.back_up();
    disk.import(&pattern(2, MIB));
    let rotten = disk.back_up();
    let id = rotten.name.split_once('@').unwrap().1;
    flip_bit(Path::new(files_with(&format!("*/{id}/*.pack")).trim()));
    let filler = loopback::fill(&mount.path);

    assert!(fail(&mut disk.command("backup verify TARGET")).contains("is full"));
    fail(&mut disk.command("backup prune TARGET --keep-last 1"));
    disk.assert_restores(&whole.name, &whole.content);

    fs::remove_file(filler).unwrap();
    fail(&mut disk.command("backup verify TARGET"));
    assert_eq!(files_with("*.sound").lines().count(), 2);
}
