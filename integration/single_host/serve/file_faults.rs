//! What programs, crashes and slow disks must not do to the volume by way of `disk.img`. Needs root.

use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, symlink};
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use process::probe;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use support::configuration::Configuration;
use support::guest::{Guest, Options};
use support::loopback::{Frozen, LoopDevice, Mount, SmallMemory, fill};
use support::pattern::pattern;
use support::served::Served;
use support::volume::Volume;
use support::{PATIENCE, wait_until};
use tempfile::TempDir;
use vhost::vhost_user::VhostUserFrontend;
use vhost::{VhostBackend, VhostUserMemoryRegionInfo};

use super::file::{Folder, MIB, SIZE, errno, read};

/// A connection of the folder that outlives the process, as the CSI driver has one.
fn connection(served: &Served) -> OwnedFd {
    let fds = fs::read_dir(format!("/proc/{}/fd", served.pid())).unwrap().flatten();
    let mut devices = fds.filter(|fd| fs::read_link(fd.path()).is_ok_and(|link| link.as_os_str() == "/dev/fuse"));
    let number = devices.next().expect("a connection").file_name().to_str().unwrap().parse().unwrap();
    another(&open_in(served.pid(), number))
}

/// A file that another process has open.
fn open_in(process: u32, number: i32) -> OwnedFd {
    let process = pidfd_open(Pid::from_raw(process as i32).unwrap(), PidfdFlags::empty()).unwrap();
    pidfd_getfd(process, number, PidfdGetfdFlags::empty()).unwrap()
}

fn another(connection: &OwnedFd) -> OwnedFd {
    const FUSE_DEV_IOC_CLONE: u32 = 0x8004_e500;
    let new = File::options().read(true).write(true).open("/dev/fuse").unwrap();
    let present = connection.as_raw_fd() as u32;
    // SAFETY: the kernel reads one number from that address.
    let result = unsafe { libc::ioctl(new.as_raw_fd(), FUSE_DEV_IOC_CLONE as libc::Ioctl, &raw const present) };
    assert_eq!(result, 0);
    new.into()
}

/// Waits until `condition` holds, and returns false if it does not while the disk hangs. The caller then has to free the disk
/// before it fails.
fn comes(condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + PATIENCE;
    while !condition() && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(10));
    }
    condition()
}

/// Starts a process that answers for the folder of one that was killed.
fn continue_with(killed: &Served, volume: &Volume, folder: &Folder, connection: &OwnedFd) -> Served {
    let arguments = ["--mounted", "--mount", folder.path("").to_str().unwrap()].map(str::to_owned);
    killed.start_again_with(volume, &arguments.each_ref().map(String::as_str), Stdio::from(another(connection)))
}

/// Others may have used the volume since, and nothing has made the writes durable.
#[test]
fn file_opened_before_crash_is_neither_synced_nor_truncated() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let mut served = folder.serve(&volume, &[]);
    let connection = connection(&served);
    let file = folder.open();
    file.write_all_at(&pattern(1, MIB), 0).unwrap();
    // Starting a program closes this one's files in it, which would wait for the process that is to start.
    let mut holder = Command::new("sleep").arg("600").stdin(file).spawn().unwrap();
    served.kill();
    let served = continue_with(&served, &volume, &folder, &connection);
    let file = File::from(open_in(holder.id(), 0));
    assert_eq!(errno(file.sync_all()), Some(libc::ESTALE));
    assert_eq!(errno(file.set_len(0)), Some(libc::ESTALE));
    assert_eq!(errno(file.write_at(&[1], 0)), Some(libc::ESTALE));
    assert!(read(&File::open(folder.image()).unwrap(), 0, MIB) == pattern(1, MIB));
    holder.kill().unwrap();
    holder.wait().unwrap();
    // Closing it waits for an answer, as long as there is a connection.
    drop((file, connection));
    served.terminate().assert_clean();
}

/// A pod can ask as soon as the folder is answered, which is before the process has made its socket.
#[test]
fn pod_cannot_take_the_place_of_the_socket() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let mut served = folder.serve(&volume, &[]);
    let connection = connection(&served);
    served.kill();
    fs::remove_file(served.socket()).unwrap();
    symlink(folder.path("blk"), served.socket()).unwrap();
    let place = folder.path("blk");
    let impostor = thread::spawn(move || UnixListener::bind(place));
    // Its request has to be the first.
    wait_until("the impostor's request", || probe::count_blocked_in(std::process::id(), libc::SYS_bind) > 0);
    let served = continue_with(&served, &volume, &folder, &connection);
    assert!(impostor.join().unwrap().is_err());
    served.guest().write(0, &pattern(1, MIB));
    assert_eq!(errno(fs::remove_file(folder.path("blk"))), Some(libc::EPERM));
    drop(connection);
    served.terminate().assert_clean();
}

/// The kernel reports lost writes once, and a later flush would succeed.
#[test]
fn failed_flush_of_closed_file_is_reported_to_next_program() {
    let parent = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let memory = SmallMemory::mount(parent.path().to_owned(), 1 << 20);
    // Sectors smaller than the device's go through the page cache, which takes what the device cannot.
    let device = LoopDevice::attach(&memory.path, SIZE, 4096);
    let (volume, folder) = (Volume::create_on(&device.path, Configuration::USUAL, SIZE), Folder::new());
    let mut served = folder.serve(&volume, &[]);
    memory.fill();
    folder.open().write_all_at(&pattern(1, 4096), 0).unwrap();
    served.wait_for("the failure", |served| served.stderr().contains("disk.img is closed, and not everything"));
    assert_eq!(errno(folder.open().sync_all()), Some(libc::EIO));
    assert_eq!(served.terminate().status.code(), Some(1));
}

/// QEMU has up to 64 requests in flight. The kubelet looks at the folder when it ends a pod.
#[test]
fn folder_answers_while_many_writes_wait_for_room() {
    let (parent, folder) = (TempDir::new().unwrap(), Folder::new());
    let disk = SmallMemory::mount(parent.path().to_owned(), 4 << 20);
    let volume = Volume::create_in(&disk.path, Configuration::USUAL, SIZE);
    let mut served = folder.serve(&volume, &[]);
    let file = folder.open();
    file.write_all_at(&pattern(1, MIB), 0).unwrap();
    let filling = fill(&disk.path);
    thread::scope(|scope| {
        let write = |index: u64| file.write_all_at(&pattern(index, 65536), 8 * MIB as u64 + index * 65536);
        let writers: Vec<_> = (0..16).map(|index| scope.spawn(move || write(index))).collect();
        let more: Vec<_> = (0..48).map(|index| scope.spawn(move || write(index % 16))).collect();
        served.wait_for("the full disk", |served| served.stderr().contains("the disk is full"));
        let all_wait = comes(|| probe::count_blocked_in(std::process::id(), libc::SYS_pwrite64) >= 64);
        let image = folder.image();
        let looked = thread::spawn(move || fs::metadata(image).map(|found| found.len()));
        let has_answered = comes(|| looked.is_finished());
        fs::remove_file(filling).unwrap();
        writers.into_iter().chain(more).for_each(|writer| writer.join().unwrap().unwrap());
        assert!(all_wait, "some writes have not waited");
        assert!(has_answered, "all threads that answer the kernel wait for room");
    });
    drop(file);
    served.terminate().assert_clean();
}

/// A virtual machine monitor hangs as long as it has no answer.
#[test]
fn guest_is_refused_while_closed_file_waits_for_disk() {
    let parent = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mount = Mount::ext4(LoopDevice::attach(parent.path(), 64 << 20, 512), parent.path());
    let (volume, folder) = (Volume::create_in(&mount.path, Configuration::USUAL, SIZE), Folder::new());
    let served = folder.serve(&volume, &[]);
    let file = folder.open();
    file.write_all_at(&pattern(1, MIB), 0).unwrap();
    let mut guest = Guest::negotiate(served.socket(), Options::CLOUD_HYPERVISOR);
    guest.set_up();
    let frozen = Frozen::freeze(&mount.path);
    drop(file);
    thread::scope(|scope| {
        let started = scope.spawn(|| guest.frontend.set_vring_enable(0, true));
        let has_answered = comes(|| started.is_finished());
        drop(frozen);
        assert!(has_answered, "the guest waits for the disk");
        assert!(started.join().unwrap().is_err());
    });
    wait_until("the end of the program's claim", || guest.frontend.set_vring_enable(0, true).is_ok());
    drop(guest);
    assert!(served.guest().read(0, MIB) == pattern(1, MIB));
    served.terminate().assert_clean();
}

/// The process would wait for its own answer to a page fault, and could not be killed.
#[test]
fn file_is_no_guest_memory() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let served = folder.serve(&volume, &[]);
    let file = folder.open();
    let guest = Guest::negotiate(served.socket(), Options::CLOUD_HYPERVISOR);
    let region = VhostUserMemoryRegionInfo {
        guest_phys_addr: 0,
        memory_size: SIZE,
        userspace_addr: 0x7000_0000,
        mmap_offset: 0,
        mmap_handle: file.as_raw_fd(),
    };
    assert!(guest.frontend.set_mem_table(&[region]).is_err());
    drop(guest);
    served.guest().write(0, &pattern(1, MIB));
    served.terminate().assert_clean();
}

/// Each waits a moment for a guest that has just left, and may not keep a thread from others each time.
#[test]
fn many_programs_are_refused_together_while_guest_runs() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let served = folder.serve(&volume, &[]);
    let mut guest = served.guest();
    let file = File::open(folder.image()).unwrap();
    thread::scope(|scope| {
        let read = || errno(file.read_at(&mut [0; 512], 0));
        let readers: Vec<_> = (0..500).map(|_| scope.spawn(read)).collect();
        wait_until("all answers", || readers.iter().all(|reader| reader.is_finished()));
        readers.into_iter().for_each(|reader| assert_eq!(reader.join().unwrap(), Some(libc::EBUSY)));
    });
    guest.write(0, &pattern(1, MIB));
    drop(guest);
    wait_until("the end of the guest's claim", || file.read_at(&mut [0; 512], 0).is_ok());
    served.terminate().assert_clean();
}

#[test]
fn programs_can_neither_fill_the_log_nor_forge_its_lines() {
    let (volume, folder) = (Volume::create(Configuration::USUAL, SIZE), Folder::new());
    let mut served = folder.serve(&volume, &[]);
    let forge = || {
        assert_eq!(errno(File::create(folder.path("a\nforged by a file\x1b[31m"))), Some(libc::EPERM));
        for _ in 0..100 {
            read(&File::open(folder.image()).unwrap(), 0, 512);
            assert_eq!(errno(fs::create_dir(folder.path("folder"))), Some(libc::EPERM));
        }
    };
    thread::scope(|scope| {
        let named = thread::Builder::new().name("a\nforged\x1b".to_owned());
        named.spawn_scoped(scope, forge).unwrap().join().unwrap();
    });
    served.wait_for("its log", |served| served.stderr().contains("reads the volume as a file"));
    let log = served.terminate().stderr;
    assert!(log.lines().count() < 40, "{log}");
    assert!(!log.lines().any(|line| line.starts_with("forged")) && !log.contains('\x1b'), "{log}");
}
