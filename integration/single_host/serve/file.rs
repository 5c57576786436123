//! The volume as the file `disk.img`: programs use it like any image, and never at the same time as a guest. Needs
//! root.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Seek, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use rustix::mount::{UnmountFlags, unmount};
use support::configuration::Configuration;
use support::guest::{Guest, Options};
use support::loopback::{LoopDevice, Mount, SmallMemory, fill, run};
use support::pattern::pattern;
use support::served::Served;
use support::volume::{Volume, is_zero};
use support::wait_until;
use tempfile::TempDir;
use vhost::vhost_user::VhostUserFrontend;

pub const SIZE: u64 = 16 << 20;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
pub const MIB: usize = 1 << 20;

support::under_every_engine!(any_range_of_file_is_volume);

/// The folder with the file; unmounted on drop.
pub struct Folder(TempDir);

impl Folder {
    pub fn new() -> Folder {
        Folder(TempDir::new().expect("a directory to mount"))
    }

    pub fn serve(&self, volume: &Volume, more: &[&str]) -> Served {
        Served::start_with(volume, &[&["--mount", self.0.path().to_str().expect("a path")], more].concat())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn image(&self) -> PathBuf {
        self.path("disk.img")
    }

    pub fn open(&self) -> File {
        OpenOptions::new().read(true).write(true).open(self.image()).expect("disk.img opens")
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        while unmount(self.0.path(), UnmountFlags::DETACH).is_ok() {}
    }
}

pub fn read(file: &File, at: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0xa5; len];
    file.read_exact_at(&mut bytes, at).expect("reading disk.img");
    bytes
}

/// The system's error number.
pub fn errno<T>(result: std::io::Result<T>) -> Option<i32> {
    result.err().and_then(|error| error.raw_os_error())
}

fn any_range_of_file_is_volume(configuration: Configuration) {
    let (volume, folder) = (Volume::create(configuration, SIZE), Folder::new());
    let served = folder.serve(&volume, &[]);
    let mut expected = pattern(1, 3 * MIB);
    let file = folder.open();
    file.write_all_at(&expected, 0).unwrap();
    // Parts of sectors, within one and over the borders of several.
    for (at, len) in [(1usize, 1), (511, 2), (4095, 4098), (10_000, 100), (MIB + 7, MIB), (3 * MIB - 3, 3)] {
        let data = pattern(at as u64, len);
        file.write_all_at(&data, at as u64).unwrap();
        expected[at..at + len].copy_from_slice(&data);
        assert!(read(&file, at as u64, len) == data, "{len} bytes at {at}");
    }
    fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 100_001, 300_000).unwrap();
    expected[100_001..400_001].fill(0);
    assert!(read(&file, 0, expected.len()) == expected);
    assert!(is_zero(&read(&file, 3 * MIB as u64, MIB)));
    file.sync_all().unwrap();
    volume.assert_holds(0, &expected);
    drop(file);
    assert!(served.guest().read(0, expected.len()) == expected, "the guest has the same disk");
    served.terminate().assert_clean();
    volume.assert_holds(0, &expected);
}

#[test]
fn file_keeps_size_of_volume() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let _served = folder.serve(&volume, &[]);
    let file = folder.open();
    file.write_all_at(&pattern(1, 2 * MIB), 0).unwrap();
    file.set_len(MIB as u64 + 5).unwrap();
    assert_eq!(file.metadata().unwrap().len(), SIZE);
    assert!(read(&file, 0, MIB + 5) == pattern(1, 2 * MIB)[..MIB + 5]);
    assert!(is_zero(&read(&file, MIB as u64 + 5, MIB)), "what was cut off is discarded");
    file.set_len(SIZE).unwrap();
    assert_eq!(errno(file.set_len(SIZE + 1)), Some(libc::EFBIG));
    assert_eq!(errno(file.write_at(&[1], SIZE)), Some(libc::ENOSPC));
    assert_eq!(file.write_at(&[1; 10], SIZE - 4).unwrap(), 4);
    let room = rustix::fs::statvfs(folder.0.path()).unwrap();
    assert_eq!(room.f_bavail * room.f_frsize, SIZE);
}

#[test]
fn file_can_be_mapped_into_memory() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let served = folder.serve(&volume, &[]);
    let file = folder.open();
    let (protection, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED);
    // SAFETY: the kernel chooses the address, and the slice ends before the mapping does.
    unsafe {
        let base = mmap(std::ptr::null_mut(), MIB, protection, flags, &file, 0).unwrap();
        std::slice::from_raw_parts_mut(base.cast::<u8>(), MIB).copy_from_slice(&pattern(1, MIB));
        munmap(base, MIB).unwrap();
    }
    drop(file);
    assert!(served.guest().read(0, MIB) == pattern(1, MIB));
    served.guest().write(0, &pattern(2, MIB));
    assert!(fs::read(folder.image()).unwrap()[..MIB] == pattern(2, MIB), "nothing is cached");
}

/// As the importer of KubeVirt does it, and with another name first.
#[test]
fn image_replaces_content_when_file_is_made_anew() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let mut served = folder.serve(&volume, &[]);
    fs::write(folder.image(), pattern(1, SIZE as usize)).unwrap();
    let (raw, qcow2) = (volume.folder().join("image.raw"), volume.folder().join("image.qcow2"));
    fs::write(&raw, [pattern(2, MIB), vec![0; 2 * MIB], pattern(3, MIB)].concat()).unwrap();
    run(Command::new("qemu-img").args(["convert", "-f", "raw", "-O", "qcow2"]).args([&raw, &qcow2]));
    let mut expected = fs::read(&raw).unwrap();
    expected.resize(SIZE as usize, 0);
    for cache in ["none", "writeback"] {
        fs::remove_file(folder.image()).unwrap();
        assert_eq!(fs::read_dir(folder.0.path()).unwrap().count(), 0);
        run(Command::new("qemu-img").args(["convert", "-t", cache, "-O", "raw"]).arg(&qcow2).arg(folder.image()));
        assert!(served.guest().read(0, SIZE as usize) == expected, "{cache}");
        fs::write(folder.image(), pattern(4, SIZE as usize)).unwrap();
    }

    fs::remove_file(folder.image()).unwrap();
    fs::copy(&raw, folder.path("tmpimage")).unwrap();
    assert_eq!(errno(fs::write(folder.path("another"), [1])), Some(libc::EPERM), "there is one volume");
    assert_eq!(errno(fs::create_dir(folder.path("folder"))), Some(libc::EPERM));
    fs::rename(folder.path("tmpimage"), folder.image()).unwrap();
    assert!(served.guest().read(0, SIZE as usize) == expected);
    served.wait_for("the reason", |served| {
        served.stderr().contains("another cannot be made: the directory of disk.img holds")
    });
}

/// CDI's upload server writes a raw image in this way, and gives up if the end of the file is elsewhere.
#[test]
fn new_file_grows_until_it_is_closed() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let served = folder.serve(&volume, &[]);
    fs::write(folder.image(), pattern(1, SIZE as usize)).unwrap();
    fs::remove_file(folder.image()).unwrap();
    let mut file = OpenOptions::new().write(true).create_new(true).open(folder.image()).unwrap();
    let mut expected = Vec::new();
    for (index, piece) in [32 << 10, 500, MIB].into_iter().enumerate() {
        file.write_all(&pattern(index as u64, piece)).unwrap();
        expected.extend(pattern(index as u64, piece));
        assert_eq!(file.seek(std::io::SeekFrom::End(0)).unwrap(), expected.len() as u64);
        expected.resize(expected.len() + (64 << 10), 0);
        file.set_len(expected.len() as u64).unwrap();
        assert_eq!(file.seek(std::io::SeekFrom::End(0)).unwrap(), expected.len() as u64);
    }
    // A program that this one starts has the file open for a moment.
    run(&mut Command::new("true"));
    assert!(fs::read(folder.image()).unwrap() == expected, "others see its end, too");
    let deleted = folder.open();
    file.set_len(40_000).unwrap();
    file.set_len(50_000).unwrap();
    expected.truncate(40_000);
    assert_eq!(errno(file.set_len(SIZE + 1)), Some(libc::EFBIG));
    drop(file);
    expected.resize(SIZE as usize, 0);
    wait_until("the volume's size", || fs::metadata(folder.image()).unwrap().len() == SIZE);
    assert!(fs::read(folder.image()).unwrap() == expected);
    // A program that hangs must not write into the next file.
    fs::remove_file(folder.image()).unwrap();
    fs::write(folder.image(), pattern(5, MIB)).unwrap();
    assert_eq!(errno(deleted.write_at(&[1], 0)), Some(libc::ESTALE));
    drop(deleted);
    expected = pattern(5, MIB);
    expected.resize(SIZE as usize, 0);
    assert!(served.guest().read(0, SIZE as usize) == expected);
    served.terminate().assert_clean();
}

/// `cp --update` leaves a file alone that is newer than its source.
#[test]
fn file_has_the_time_of_the_last_write() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let served = folder.serve(&volume, &[]);
    let image = volume.folder().join("image");
    let update = || run(Command::new("cp").arg("--update").arg(&image).arg(folder.image()));
    let time = || fs::metadata(folder.image()).unwrap().modified().unwrap();
    fs::write(&image, pattern(1, MIB)).unwrap();
    // Older than the volume, which is empty.
    File::options().write(true).open(&image).unwrap().set_modified(SystemTime::UNIX_EPOCH + DAY).unwrap();
    update();
    assert!(fs::read(folder.image()).unwrap()[..MIB] == pattern(1, MIB));
    let written = time();
    std::thread::sleep(Duration::from_millis(50));
    assert_eq!(time(), written);
    fs::write(&image, pattern(2, MIB)).unwrap();
    update();
    assert!(fs::read(folder.image()).unwrap()[..MIB] == pattern(2, MIB));
    let written = time();
    let mut guest = served.guest();
    std::thread::sleep(Duration::from_millis(50));
    guest.write(0, &pattern(3, MIB));
    drop(guest);
    assert!(time() > written, "a backup would leave out what the guest has written");
    served.terminate().assert_clean();
}

#[test]
fn copies_of_file_and_into_it_stay_sparse() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let _served = folder.serve(&volume, &[]);
    let image = volume.folder().join("image");
    let file = File::create(&image).unwrap();
    file.set_len(SIZE).unwrap();
    file.write_all_at(&pattern(1, MIB), 4 * MIB as u64).unwrap();
    for sparse in ["always", "never"] {
        run(Command::new("cp").arg(format!("--sparse={sparse}")).arg(&image).arg(folder.image()));
        assert!(fs::read(folder.image()).unwrap() == fs::read(&image).unwrap());
        assert!(volume.allocated_bytes() <= 2 * MIB as u64, "{sparse}: {}", volume.allocated_bytes());
    }
    let file = folder.open();
    assert_eq!(seek(&file, SeekFrom::Data(0)).unwrap(), 4 * MIB as u64);
    assert_eq!(seek(&file, SeekFrom::Hole(4 * MIB as u64)).unwrap(), 5 * MIB as u64);
    assert_eq!(file.metadata().unwrap().blocks() * 512, volume.allocated_bytes());
    // CDI clones by tar, which fails if the file seems to change while it is read.
    let archive = volume.folder().join("tar");
    run(Command::new("tar").arg("-cSf").arg(&archive).arg("-C").arg(folder.0.path()).arg("disk.img"));
    assert!(archive.metadata().unwrap().len() < 2 * MIB as u64);
    run(Command::new("tar")
        .args(["--preserve-permissions", "--no-same-owner", "-xf"])
        .arg(&archive)
        .arg("-C")
        .arg(folder.0.path()));
    assert!(fs::read(folder.image()).unwrap() == fs::read(&image).unwrap());
}

#[test]
fn file_and_guest_exclude_each_other() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let mut served = folder.serve(&volume, &[]);
    let mut guest = served.guest();
    guest.write(0, &pattern(1, MIB));
    // KubeVirt opens the file to see whether it may use O_DIRECT, also while the machine runs.
    let file = OpenOptions::new().read(true).write(true).custom_flags(libc::O_DIRECT).open(folder.image()).unwrap();
    assert_eq!(errno(file.read_at(&mut [0; 512], 0)), Some(libc::EBUSY));
    assert_eq!(errno(file.write_at(&[0; 512], 0)), Some(libc::EBUSY));
    assert_eq!(errno(file.set_len(0)), Some(libc::EBUSY));
    assert_eq!(errno(fs::remove_file(folder.image())), Some(libc::EBUSY));
    served.wait_for("the reason", |served| {
        served.stderr().contains("cannot use disk.img: the volume is in use by a virtual")
    });
    assert!(!served.stderr().contains("stop the virtual machine"), "that also happens in a healthy migration");
    assert!(guest.read(0, MIB) == pattern(1, MIB));
    drop(guest);

    wait_until("the end of the guest's claim", || file.write_at(&pattern(2, MIB), 0).is_ok());
    let mut refused = Guest::negotiate(served.socket(), Options::CLOUD_HYPERVISOR);
    refused.set_up();
    assert!(refused.frontend.set_vring_enable(0, true).is_err());
    served.wait_for("the reason", |served| served.stderr().contains("which has its file disk.img open"));
    drop(file);
    refused.frontend.set_vring_enable(0, true).expect("the file is closed");
    drop(refused);
    assert!(served.guest().read(0, MIB) == pattern(2, MIB));
    served.terminate().assert_clean();
}

#[test]
fn paused_guest_goes_on_unless_file_was_written() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let mut served = folder.serve(&volume, &[]);
    let mut guest = served.guest();
    guest.write(0, &pattern(1, MIB));
    guest.enable(0, false);
    assert!(fs::read(folder.image()).unwrap()[..MIB] == pattern(1, MIB));
    guest.enable(0, true);
    assert!(guest.read(0, MIB) == pattern(1, MIB));
    guest.enable(0, false);
    folder.open().write_all_at(&[0], 0).unwrap();
    assert!(guest.frontend.set_vring_enable(0, true).is_err());
    served.wait_for("the reason", |served| served.stderr().contains("has changed the disk since this one used it"));
}

#[test]
fn program_gets_error_or_waits_while_disk_is_full() {
    for (action, fails) in [("error", true), ("suspend", false)] {
        let (parent, folder) = (TempDir::new().unwrap(), Folder::new());
        let disk = SmallMemory::mount(parent.path().to_owned(), 4 << 20);
        let volume = Volume::create_in(&disk.path, Configuration::USUAL, SIZE);
        let mut served = folder.serve(&volume, &["--on-full", action]);
        let file = folder.open();
        file.write_all_at(&pattern(1, MIB), 0).unwrap();
        let filling = fill(&disk.path);
        if fails {
            assert_eq!(errno(file.write_at(&pattern(2, MIB), 8 * MIB as u64)), Some(libc::ENOSPC));
            fs::remove_file(filling).unwrap();
            file.write_all_at(&pattern(2, MIB), 8 * MIB as u64).unwrap();
        } else {
            std::thread::scope(|scope| {
                let written = scope.spawn(|| file.write_all_at(&pattern(2, MIB), 8 * MIB as u64));
                served.wait_for("the full disk", |served| served.stderr().contains("the disk is full"));
                assert!(read(&file, 0, MIB) == pattern(1, MIB), "others go on");
                fs::remove_file(filling).unwrap();
                written.join().unwrap().unwrap();
            });
        }
        assert!(read(&file, 8 * MIB as u64, MIB) == pattern(2, MIB));
        drop(file);
        served.terminate().assert_clean();
    }
}

/// `tar` writes 512 bytes at a time. They reach the volume together.
#[test]
fn small_writes_are_read_back_and_durable() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let served = folder.serve(&volume, &[]);
    let (file, other) = (folder.open(), folder.open());
    let mut expected = pattern(1, 3 * MIB);
    for (index, piece) in expected.chunks(512).enumerate() {
        file.write_all_at(piece, index as u64 * 512).unwrap();
    }
    assert!(read(&other, 0, expected.len()) == expected, "others see them at once");
    // Over each other, and beside larger ones.
    for index in 0..200_u64 {
        let (at, len) = (index * 37 % 9000, [100, 512, 5000][index as usize % 3]);
        let data = pattern(index, len);
        file.write_all_at(&data, at).unwrap();
        expected[at as usize..at as usize + len].copy_from_slice(&data);
    }
    assert!(read(&other, 0, expected.len()) == expected);
    file.write_all_at(&[7; 10], 5).unwrap();
    expected[5..15].fill(7);
    served.terminate().assert_clean();
    volume.assert_holds(0, &expected);
}

/// A program must not read bytes that another has overwritten, also if they were read ahead.
#[test]
fn small_reads_see_every_write() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let served = folder.serve(&volume, &[]);
    let (writer, reader) = (folder.open(), File::open(folder.image()).unwrap());
    let mut expected = pattern(1, MIB);
    writer.write_all_at(&expected, 0).unwrap();
    for turn in 0..400_u64 {
        for piece in 0..8 {
            let at = (turn * 700 % 500_000 + piece * 512) as usize;
            assert!(read(&reader, at as u64, 512) == expected[at..at + 512], "turn {turn}");
        }
        // Small ones that are joined, larger ones, and holes.
        let at = (turn * 700 % 500_000 + 600) as usize;
        match turn % 4 {
            0 => fallocate(&writer, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at as u64, 5000).unwrap(),
            1 => writer.write_all_at(&pattern(turn, 5000), at as u64).unwrap(),
            _ => pattern(turn, 5000).chunks(500).enumerate().for_each(|(index, piece)| {
                writer.write_all_at(piece, (at + index * 500) as u64).unwrap();
            }),
        }
        let data = if turn % 4 == 0 { vec![0; 5000] } else { pattern(turn, 5000) };
        expected[at..at + 5000].copy_from_slice(&data);
        assert!(read(&reader, at as u64, 512) == expected[at..at + 512], "after turn {turn}");
    }
    drop((writer, reader));
    served.terminate().assert_clean();
    volume.assert_holds(0, &expected);
}

#[test]
fn failed_small_write_is_reported_by_fsync_or_close() {
    let (parent, folder) = (TempDir::new().unwrap(), Folder::new());
    let disk = SmallMemory::mount(parent.path().to_owned(), 4 << 20);
    let volume = Volume::create_in(&disk.path, Configuration::USUAL, SIZE);
    let served = folder.serve(&volume, &["--on-full", "error"]);
    let file = folder.open();
    file.write_all_at(&pattern(1, MIB), 0).unwrap();
    let filling = fill(&disk.path);
    let write = |at: u64| file.write_at(&[1; 512], 8 * MIB as u64 + at);
    // The volume's disk is full when the first one comes. The next ones are answered before they are written.
    assert_eq!(errno(write(0)), Some(libc::ENOSPC));
    write(512).unwrap();
    assert_eq!(errno(file.sync_all()), Some(libc::ENOSPC));
    // Another program must not take the error away, and nothing that follows may hide that bytes are missing.
    drop(File::open(folder.image()).unwrap());
    assert_eq!(errno(write(1024)), Some(libc::ENOSPC));
    assert_eq!(errno(file.sync_all()), Some(libc::ENOSPC));
    // SAFETY: nothing else has this descriptor.
    let closed = unsafe { libc::close(file.into_raw_fd()) };
    assert_eq!((closed, std::io::Error::last_os_error().raw_os_error()), (-1, Some(libc::ENOSPC)));
    fs::remove_file(filling).unwrap();
    wait_until("a file without the error", || {
        let file = folder.open();
        file.write_all_at(&[1; 1024], 8 * MIB as u64).is_ok() && file.sync_all().is_ok()
    });
    served.terminate().assert_clean();
}

#[test]
fn writes_of_synchronous_file_are_durable() {
    let (parent, folder) = (TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap(), Folder::new());
    let disk = Mount::ext4(LoopDevice::attach(parent.path(), 128 << 20, 512), parent.path());
    let volume = Volume::create_in(&disk.path, Configuration::USUAL, SIZE);
    let served = folder.serve(&volume, &[]);
    folder.open().write_all_at(&pattern(1, MIB), 0).unwrap();
    let file = OpenOptions::new().write(true).custom_flags(libc::O_DSYNC).open(folder.image()).unwrap();
    for len in [512, 4096] {
        for index in 0..10 {
            let before = disk.device.flushes();
            file.write_all_at(&pattern(index, len), index * 4096).unwrap();
            assert!(disk.device.flushes() > before, "write {index} of {len} bytes was only cached");
        }
    }
    drop(file);
    served.terminate().assert_clean();
}

#[test]
fn folder_of_killed_process_fails_until_next_one_mounts_it() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let mut served = folder.serve(&volume, &[]);
    let file = folder.open();
    file.write_all_at(&pattern(1, MIB), 0).unwrap();
    served.kill();
    wait_until("an error", || errno(file.read_at(&mut [0], 0)) == Some(libc::ENOTCONN));
    let missing = fs::write(folder.image(), [1]).unwrap_err();
    assert_eq!(missing.kind(), ErrorKind::NotConnected, "nothing lands beneath");
    let served = folder.serve(&volume, &[]);
    assert!(fs::read(folder.image()).unwrap()[..MIB] == pattern(1, MIB));
    served.terminate().assert_clean();
}

#[test]
fn replaced_process_hands_folder_over_unless_file_is_in_use() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let mount = folder.0.path().to_str().unwrap();
    let mut served = folder.serve(&volume, &[]);
    // As a pod has it, which would not see another mount.
    let inside = File::open(folder.0.path()).unwrap();
    let image = PathBuf::from(format!("/proc/self/fd/{}/disk.img", std::os::fd::AsRawFd::as_raw_fd(&inside)));
    fs::write(&image, pattern(1, MIB)).unwrap();

    let file = folder.open();
    file.write_all_at(&pattern(2, MIB), 0).unwrap();
    let refused = served.begin_successor(&volume, &["--mount", mount]).wait();
    assert!(!refused.status.success() && refused.stderr.contains("which has its file disk.img open"), "{refused:?}");
    assert!(read(&file, 0, MIB) == pattern(2, MIB));
    drop(file);

    for round in 3..6 {
        served = served.replace(&volume, &["--mount", mount]);
        served.wait_for("its log", |served| served.stderr().contains("ready"));
        fs::write(&image, pattern(round, MIB)).unwrap();
        assert!(served.guest().read(0, MIB) == pattern(round, MIB));
    }
    served.terminate().assert_clean();
}

#[test]
fn stopped_process_makes_open_file_durable() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let served = folder.serve(&volume, &[]);
    let file = folder.open();
    file.write_all_at(&pattern(1, MIB), 0).unwrap();
    served.terminate().assert_clean();
    assert!(file.write_at(&[1], 0).is_err());
    volume.assert_holds(0, &pattern(1, MIB));
}

#[test]
fn folder_with_content_is_not_mounted() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    fs::write(folder.path("kept"), "kept").unwrap();
    let arguments = ["--mount", folder.0.path().to_str().unwrap()];
    let exit = Served::start(&volume).begin_successor(&volume, &arguments).wait();
    assert!(!exit.status.success() && exit.stderr.contains("it has to be an empty directory"), "{exit:?}");
    assert_eq!(fs::read_to_string(Path::new(&folder.path("kept"))).unwrap(), "kept");
}
