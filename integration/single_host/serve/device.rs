//! Volumes on block devices. Needs root.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use support::configuration::Configuration;
use support::loopback::{LoopDevice, run};
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::request::{DISCARD, OK, WRITE_ZEROES};
use support::rot::{flip, integrity};
use support::served::{Served, command};
use support::volume::Volume;
use support::wait_until;
use tempfile::TempDir;

const SIZE: u64 = 16 << 20;
const MIB: usize = 1 << 20;

fn folder() -> TempDir {
    TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}

/// The folder of a device is in memory, and the device is not.
#[test]
fn device_is_used_without_the_page_cache() {
    let folder = folder();
    let device = LoopDevice::attach(folder.path(), SIZE, 512);
    let volume = Volume::create_on(&device.path, Configuration::new("auto", true, 512), SIZE);
    let served = Served::start(&volume);
    served.guest().write(0, &pattern(1, MIB));
    let exit = served.terminate();
    exit.assert_clean();
    assert!(exit.stderr.contains("io-uring engine, direct I/O"), "{}", exit.stderr);
}

#[test]
fn snapshot_of_a_served_device_is_refused_for_the_true_reason() {
    let folder = folder();
    let device = LoopDevice::attach(folder.path(), SIZE, 512);
    let volume = Volume::create_on(&device.path, Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let refusal = fail(Command::new(sealblk_program()).args(["volume", "snapshot"]).arg(served.socket()).arg("first"));
    assert!(refusal.contains("cannot have snapshots"), "{refusal}");
    served.terminate().assert_clean();
}

/// Two hosts see the device, and each caches what it has read: its blocks are larger than the volume's sectors.
#[test]
fn machine_that_returns_reads_what_it_has_written_on_another_host() {
    let folder = folder();
    let device = LoopDevice::attach(folder.path(), SIZE, 4096);
    let elsewhere = device.on_another_host();
    let volume = Volume::create_on(&device.path, Configuration::USUAL, SIZE);
    let other = volume.on_another_host(&elsewhere.path);
    let (first, second) = (Served::start(&volume), Served::start(&other));
    let mut guest = first.guest();
    for round in 0..4 {
        let data = pattern(round, MIB);
        guest.write(0, &data);
        guest.stop_queue(0);
        guest.migrate(if round % 2 == 0 { second.socket() } else { first.socket() });
        assert!(guest.read(0, MIB) == data, "round {round}");
    }
    drop(guest);
    for served in [first, second] {
        served.terminate().assert_clean();
    }
}

/// After a start of the host, `/dev/sdb` may be another disk.
#[test]
fn other_device_under_the_name_of_the_first_is_refused() {
    let folders = [folder(), folder()];
    let [device, other] = folders.each_ref().map(|folder| LoopDevice::attach(folder.path(), SIZE, 512));
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let point_to = |device: &LoopDevice| {
        fs::remove_file(volume.data_path()).expect("removing the link");
        symlink(&device.path, volume.data_path()).expect("a link to the device");
    };
    let record = volume.directory().join("device");
    point_to(&device);
    // An earlier version has made the volume. The first process that serves it notes the device.
    Served::start(&volume).terminate().assert_clean();
    assert!(record.exists());
    point_to(&other);
    let refusal = fail(&mut command(&volume, &folders[0].path().join("socket")));
    assert!(refusal.contains("is another device now"), "{refusal}");
    let mut import = Command::new(sealblk_program());
    import.args(["volume", "import"]).arg(volume.directory()).arg(sealblk_program()).args(volume.key_arguments());
    assert!(fail(&mut import).contains("is another device now"));
    assert!(fs::read(&other.path).expect("the other device").iter().all(|&byte| byte == 0));
    // It was copied there.
    fs::remove_file(&record).expect("removing the record");
    Served::start(&volume).terminate().assert_clean();
    point_to(&device);
    assert!(fail(&mut command(&volume, &folders[0].path().join("socket"))).contains("is another device now"));
    succeed(Command::new(sealblk_program()).args(["volume", "delete", "--yes"]).arg(volume.directory()));
    assert!(!volume.directory().exists());
}

#[test]
fn disk_follows_its_sectors_only_to_a_device_that_has_them() {
    let folders = [folder(), folder(), folder()];
    let [old, new, newer] = folders.each_ref().map(|folder| LoopDevice::attach(folder.path(), SIZE, 512));
    let volume = Volume::create_on(&old.path, Configuration::USUAL, SIZE);
    let write = |seed| {
        let served = Served::start(&volume);
        let mut guest = served.guest();
        guest.write(0, &pattern(seed, MIB));
        wait_until("the sums", || {
            let mut status = Command::new(sealblk_program());
            integrity(status.args(["disk", "status"]).arg(served.socket())).unchecked_bytes == Some(0)
        });
        drop(guest);
        served.terminate().assert_clean();
    };
    let copy = |from: &LoopDevice, to: &LoopDevice| fs::write(&to.path, fs::read(&from.path).unwrap()).unwrap();
    let set = |options: &str, device: &LoopDevice| {
        let mut set = Command::new(sealblk_program());
        set.args(["disk", "set"]).arg(volume.directory()).args(options.split(' ')).arg(&device.path);
        set
    };
    write(1);
    copy(&old, &new);
    write(2);
    assert!(fail(&mut set("--yes --device", &new)).contains("differ from the old device"));
    copy(&old, &new);
    let served = Served::start(&volume);
    fail(&mut set("--device", &new));
    served.terminate().assert_clean();
    succeed(&mut set("--device", &new));
    write(3);
    volume.assert_image(&fs::read(&new.path).unwrap(), 0, &pattern(3, MIB));

    // The device is gone, so only the sums can tell.
    copy(&new, &newer);
    let lose_device = || {
        fs::remove_file(volume.data_path()).unwrap();
        symlink("/dev/gone", volume.data_path()).unwrap();
    };
    lose_device();
    assert!(fail(&mut set("--yes --device", &old)).contains("differ from the disk's checksums"));
    flip(&newer.path, 0);
    assert!(fail(&mut set("--device", &newer)).contains("--yes"));
    flip(&newer.path, 0);
    succeed(&mut set("--device", &newer));

    // The same device under another name needs no comparison, and another one cannot be checked without sums.
    succeed(Command::new(sealblk_program()).args(["disk", "set", "--sums", "off"]).arg(volume.directory()));
    lose_device();
    assert!(fail(&mut set("--device", &new)).contains("--yes"));
    succeed(&mut set("--device", &newer));
    let served = Served::start(&volume);
    assert!(served.guest().read(0, MIB) == pattern(3, MIB));
    served.terminate().assert_clean();

    // A device that shares only some identifiers may be the clone of a drive.
    let record = volume.directory().join("device");
    fs::write(&record, fs::read_to_string(&record).unwrap() + "wwid original\n").unwrap();
    assert!(fail(&mut set("--device", &newer)).contains("--yes"));
}

#[test]
fn device_with_a_file_system_is_taken_only_by_force() {
    let folder = folder();
    let device = LoopDevice::attach(folder.path(), SIZE, 512);
    let create = |name: &str, more: &[&str]| {
        let mut create = Command::new(sealblk_program());
        create.args(["volume", "create", "--size", "1M", "--no-encryption", "--device"]).arg(&device.path);
        create.arg(folder.path().join(name)).args(more);
        create
    };
    succeed(&mut create("blank", &[]));
    assert!(fail(&mut create("disk", &[])).contains("blank"));
    succeed(Command::new(sealblk_program()).args(["volume", "delete", "--yes"]).arg(folder.path().join("blank")));
    run(Command::new("mkfs.ext4").args(["-q", "-L", "my data"]).arg(&device.path));
    let refusal = fail(&mut create("disk", &[]));
    assert!(refusal.contains("a file system (ext4)") && refusal.contains("my data"), "{refusal}");
    assert!(!folder.path().join("disk").exists());
    succeed(&mut create("disk", &["--force"]));
    let record = fs::read_to_string(folder.path().join("disk/device")).expect("the record of the device");
    assert!(record.contains("loop-512"), "{record}");
}

/// In a small container, `blkid` is BusyBox's, which ends well whatever it was asked.
#[test]
fn device_with_data_is_taken_only_by_force_without_blkid_of_util_linux() {
    let folder = folder();
    let programs = folder.path().join("programs");
    fs::create_dir(&programs).expect("a directory");
    symlink("/bin/busybox", programs.join("blkid")).expect("a link to BusyBox");
    let device = folder.path().join("device");
    let create = |name: &str| {
        let mut create = Command::new(sealblk_program());
        create.env("PATH", &programs).args(["volume", "create", "--size", "1M", "--no-encryption", "--device"]);
        create.arg(&device).arg(folder.path().join("volumes").join(name));
        create
    };
    fs::create_dir(folder.path().join("volumes")).expect("a directory");
    fs::write(&device, pattern(1, MIB)).expect("a file");
    assert!(fail(&mut create("used")).contains("device has data"));
    fs::write(&device, vec![0; MIB]).expect("a file");
    succeed(&mut create("free"));
}

/// A device zeroes whole blocks only, and refuses other ranges with the error for what it cannot do at all.
#[test]
fn zeroing_a_part_of_a_block_leaves_discards_as_they_are() {
    let folder = folder();
    let device = LoopDevice::attach(folder.path(), SIZE, 4096);
    let volume = Volume::create_on(&device.path, Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    let mut expected = pattern(1, 8 * MIB);
    guest.write(0, &expected);
    guest.flush();
    assert_eq!(guest.ranges(WRITE_ZEROES, &[(4001, 1, 0), (5001, 30, 0)]), OK);
    expected[4001 * 512..4002 * 512].fill(0);
    expected[5001 * 512..5031 * 512].fill(0);
    assert!(guest.read(0, expected.len()) == expected);
    let before = device.used_bytes();
    assert_eq!(guest.ranges(DISCARD, &[(8192, 8192, 0)]), OK);
    guest.flush();
    assert!(device.used_bytes() <= before - 3 * MIB as u64, "{before} bytes are used as before");
    drop(guest);
    served.terminate().assert_clean();
}

#[test]
fn device_that_is_rolled_back_is_read_unless_it_was_given_checksums() {
    for option in ["--force", "--checksums=on"] {
        let folder = folder();
        let device = LoopDevice::attach(folder.path(), SIZE, 512);
        let sealblk = |words: &str| {
            let mut command = Command::new(sealblk_program());
            command.current_dir(folder.path()).arg("volume").args(words.split(' '));
            command
        };
        succeed(sealblk(&format!("create disk --size 1M --no-encryption {option} --device")).arg(&device.path));
        let import = |seed| {
            fs::write(folder.path().join("image"), pattern(seed, MIB)).unwrap();
            succeed(&mut sealblk("import disk image --raw --no-encryption"));
            succeed(&mut sealblk("scrub disk"));
        };
        import(1);
        let snapshot = fs::read(&device.path).unwrap();
        import(2);
        fs::write(&device.path, snapshot).unwrap();
        let export = || sealblk("export disk - --no-encryption");
        if option == "--checksums=on" {
            assert!(fail(&mut export()).contains("such as a rollback by LVM or ZFS"));
            succeed(&mut sealblk("set disk --checksums off"));
        }
        assert!(succeed(&mut export()).stdout == pattern(1, MIB));
    }
}
