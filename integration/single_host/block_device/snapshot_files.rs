//! `sealblk volume mount`: the files in a snapshot of a guest's disk.

use std::fs;
use std::path::Path;
use std::process::Command;

use block_device::loop_device::LoopSettings;
use rustix::mount::{UnmountFlags, unmount};
use support::configuration::Configuration;
use support::loopback::run;
use support::mapped::{Application, Mapped};
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;
use support::served::Served;
use support::volume::Volume;
use support::wait_until;

const MIB: u64 = 1 << 20;

fn mount(volume: &Volume, dir: &Path) -> Command {
    let mut command = Command::new(sealblk_program());
    command.args(["volume", "mount", &format!("{}@monday", volume.directory().display())]);
    command.arg(dir).args(volume.key_arguments());
    command
}

/// Whether a process of `volume mount` still has the volume.
fn has_process(volume: &Volume) -> bool {
    let pattern = format!("volume mount {}", volume.directory().display());
    Command::new("pgrep").args(["--full", &pattern]).output().unwrap().status.success()
}

/// The guest has flushed its files, and its journal still has to be replayed.
#[test]
fn files_that_a_running_guest_has_flushed_are_shown_until_the_unmount() {
    let volume = Volume::create(Configuration::USUAL, 96 * MIB);
    let served = Served::start(&volume);
    let guest = Mapped::start(served.socket());
    let partition = format!(
        "printf 'label: gpt\\n1M,8M\\n9M,64M\\n73M,16M\\n' | sfdisk -q --no-reread {}",
        guest.device.path().display()
    );
    run(Command::new("sh").args(["-c", &partition]));
    let part = |start, size| {
        let settings =
            LoopSettings { offset: start * MIB, size_bytes: size * MIB, is_temporary: true, ..LoopSettings::default() };
        guest.device.stack(settings).unwrap()
    };

    let [swap, root, boot] = [part(1, 8), part(9, 64), part(73, 16)];
    run(Command::new("mkswap").arg(swap.device.path()));
    run(Command::new("mkfs.ext4").arg("-q").arg(root.device.path()));
    run(Command::new("mkfs.ext2").arg("-q").arg(boot.device.path()));
    run(Command::new("mount").arg(root.device.path()).arg(guest.dir()));
    let application = Application::start(&guest.dir());
    application.await_progress();
    let flushed = application.finish();
    succeed(Command::new(sealblk_program()).args(["volume", "snapshot"]).arg(served.socket()).arg("monday"));
    fs::remove_file(guest.dir().join("file-0")).unwrap();
    rustix::fs::syncfs(fs::File::open(guest.dir()).unwrap()).unwrap();
    let stored = volume.data();

    let dir = volume.folder().join("files");
    fs::create_dir(&dir).unwrap();
    let said = String::from_utf8(succeed(&mut mount(&volume, &dir)).stdout).unwrap();
    assert!(said.contains("mounted partition 2 (ext4, 64 MiB)") && said.contains("also takes partition 3"), "{said}");
    flushed.assert_in(&dir);
    assert!(fs::write(dir.join("new"), "").is_err());
    assert!(run(Command::new("findmnt").arg(&dir)).contains("ro,nosuid,nodev,noexec"));
    wait_until("the unmount", || unmount(&dir, UnmountFlags::empty()).is_ok());
    wait_until("the end of its processes", || !has_process(&volume));
    assert!(volume.data() == stored, "the snapshot has changed");

    assert!(fail(mount(&volume, &dir).args(["--partition", "9"])).contains("there is no partition 9"));
    let refusal = fail(mount(&volume, &dir).args(["--partition", "1"]));
    assert!(refusal.contains("partition 1 is no file system") && refusal.contains("partition 3 (ext2"), "{refusal}");
    wait_until("the end of its processes", || !has_process(&volume));
}

#[test]
fn missing_snapshot_and_missing_folder_are_named() {
    let volume = Volume::create(Configuration::USUAL, MIB);
    assert!(fail(&mut mount(&volume, &volume.folder().join("none"))).contains("none is not a directory"));
    let refusal =
        fail(Command::new(sealblk_program()).args(["volume", "mount", "mistyped@monday"]).arg(volume.folder()));
    assert!(refusal.contains("there is no disk or volume mistyped"), "{refusal}");
    let refusal = fail(&mut mount(&volume, volume.folder()));
    assert!(refusal.contains("was not mounted") && refusal.contains("no snapshot"), "{refusal}");
}
