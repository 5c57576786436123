//! Which devices are formatted, and what is checked before a mount.

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;

use block_device::DeviceError;
use block_device::file_system::{FileSystem, FileSystemType, Past};
use block_device::tools::Tools;
use support::configuration::Configuration;
use support::loopback::run;
use support::mapped::Mapped;
use support::nodes::succeed;
use support::paths::sealblk_program;
use support::served::Served;
use support::volume::Volume;
use support::wait_until;

const SIZE: u64 = 320 << 20;

/// Fields are dropped in this order.
struct Fixture {
    mapped: Mapped,
    served: Served,
    _volume: Volume,
    tools: Tools,
}

impl Fixture {
    fn start() -> Fixture {
        let volume = Volume::create(Configuration::USUAL, SIZE);
        let served = Served::start(&volume);
        Fixture { mapped: Mapped::start(served.socket()), served, _volume: volume, tools: Tools::default() }
    }

    fn file_system(&self, kind: FileSystemType) -> FileSystem<'_> {
        FileSystem { kind, device: self.mapped.device, tools: &self.tools }
    }

    fn format(&self, kind: FileSystemType) -> Result<bool, DeviceError> {
        self.file_system(kind).format_if_empty("id", || Past::Unknown)
    }

    fn write(&self, offset: u64, bytes: &[u8]) {
        let device = self.mapped.open();
        device.write_all_at(bytes, offset).unwrap();
        device.sync_all().unwrap();
    }

    fn total_bytes(&self) -> u64 {
        let found = rustix::fs::statvfs(self.mapped.dir()).unwrap();
        found.f_blocks * found.f_frsize
    }
}

#[test]
fn empty_device_is_formatted_once_and_its_file_system_fills_a_grown_device() {
    for (kind, other) in [(FileSystemType::Ext4, FileSystemType::Xfs), (FileSystemType::Xfs, FileSystemType::Ext4)] {
        let fixture = Fixture::start();
        let dir = fixture.mapped.dir();
        assert!(fixture.format(kind).unwrap());
        fixture.file_system(kind).mount(&dir, &["noexec".to_owned()]).unwrap();
        assert!(run(Command::new("findmnt").arg(&dir)).contains("noexec"));
        fs::write(dir.join("kept"), "text").unwrap();
        let before = fixture.total_bytes();
        fixture.mapped.unmount();

        assert!(matches!(fixture.format(other), Err(DeviceError::OtherContent { .. })));
        assert!(!fixture.format(kind).unwrap());
        succeed(Command::new(sealblk_program()).args(["volume", "resize"]).arg(fixture.served.socket()).arg("640M"));
        wait_until("a larger device", || fixture.mapped.device.size_bytes().unwrap() == 2 * SIZE);
        fixture.file_system(kind).mount(&dir, &[]).unwrap();
        assert_eq!(fs::read_to_string(dir.join("kept")).unwrap(), "text");
        assert!(fixture.total_bytes() > before + SIZE * 9 / 10, "{kind:?}");
    }
}

/// A file system whose superblock is destroyed has no signature either.
#[test]
fn device_with_one_written_byte_is_not_formatted() {
    let fixture = Fixture::start();
    fixture.write(SIZE - 5000, &[1]);
    assert!(matches!(fixture.format(FileSystemType::Ext4), Err(DeviceError::Unformatted { .. })));
    let content = fs::read(fixture.mapped.device.path()).unwrap();
    let written = content.chunks(4096).filter(|block| **block != [0; 4096]);
    assert_eq!(written.flatten().filter(|byte| **byte != 0).count(), 1);
}

#[test]
fn interrupted_format_is_repeated_for_its_own_volume_only() {
    let fixture = Fixture::start();
    fixture.write(1 << 20, b"what mkfs has left");
    fixture.write(SIZE - 4096, b"sealblk is formatting volume di\n");
    assert!(matches!(fixture.format(FileSystemType::Ext4), Err(DeviceError::Unformatted { .. })));
    fixture.write(SIZE - 4096, b"sealblk is formatting volume id\n");
    assert!(fixture.format(FileSystemType::Ext4).unwrap());
    assert!(!fixture.format(FileSystemType::Ext4).unwrap());
}

#[test]
fn damaged_ext4_is_not_mounted() {
    let fixture = Fixture::start();
    fixture.format(FileSystemType::Ext4).unwrap();
    for damage in ["clri <2>", "ssv state 2"] {
        run(Command::new("debugfs").args(["-w", "-R", damage]).arg(fixture.mapped.device.path()));
    }
    let refusal = fixture.file_system(FileSystemType::Ext4).mount(&fixture.mapped.dir(), &[]).unwrap_err();
    assert!(matches!(refusal, DeviceError::Damaged { .. }), "{refusal}");
}

/// Another node has formatted the volume, with tools that are newer than this host's.
#[test]
fn ext4_that_is_too_new_for_the_tools_is_mounted_unless_it_has_an_error() {
    let fixture = Fixture::start();
    fixture.format(FileSystemType::Ext4).unwrap();
    let change = |request| run(Command::new("debugfs").args(["-w", "-R", request]).arg(fixture.mapped.device.path()));
    let mount = || fixture.file_system(FileSystemType::Ext4).mount(&fixture.mapped.dir(), &[]);
    change("feature FEATURE_C25");
    mount().unwrap();
    fixture.mapped.unmount();
    change("ssv state 3");
    assert!(matches!(mount(), Err(DeviceError::OldTools)));
}
