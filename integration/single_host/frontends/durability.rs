//! When writes are durable, with the cache on and off.
//!
//! A write is durable when the disk under the volume has flushed its own cache. The volume is on a loop device with a
//! flush counter. The file system and the kernel also flush by themselves, so the counts below are bounds.

use std::fs;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use block_io::buffer::{BUFFER_BYTES_MAX, BufferPool};
use block_io::file::{BlockFile, Caching};
use block_io::full_disk::OnFull;
use block_io::segments::Segment;
use block_io::{Completion, Engine, EngineKind, Engines, Errno, Operation};
use disk_format::LockMode;
use support::configuration::Configuration;
use support::guest::{Guest, Options, bit};
use support::loopback::{LoopDevice, Mount, SmallMemory};
use support::pattern::pattern;
use support::request::{DISCARD, OK, WRITE_ZEROES};
use support::served::Served;
use support::volume::Volume;
use tempfile::TempDir;
use vhost::vhost_user::message::VhostUserConfigFlags;
use virtio_bindings::virtio_blk::{VIRTIO_BLK_F_CONFIG_WCE, VIRTIO_BLK_F_FLUSH};
use volume::attachment::Attachment;

const SIZE: u64 = 16 << 20;
const WRITES: u64 = 20;

support::under_every_engine!(
    cache_off_makes_writes_durable,
    cache_off_survives_restart_of_server,
    writes_are_durable_without_flush_feature,
    writes_are_cached_until_flush
);

/// A volume on its own disk.
pub struct Disk {
    // Dropped in this order: the server, then the volume, then its disk.
    pub served: Served,
    volume: Volume,
    mount: Mount,
    _folder: TempDir,
}

impl Disk {
    pub fn new(configuration: Configuration) -> Self {
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let device = LoopDevice::attach(folder.path(), 128 << 20, 512);
        let mount = Mount::ext4(device, folder.path());
        let volume = Volume::create_in(&mount.path, configuration, SIZE);
        Self { served: Served::start(&volume), volume, mount, _folder: folder }
    }

    /// Kills the server; another goes on.
    pub fn serve_anew(&mut self, guest: &mut Guest) {
        self.served.kill();
        self.served = Served::start(&self.volume);
        guest.reconnect(self.served.socket());
    }

    /// Has another server take over.
    pub fn replace_server(self) -> Self {
        Self { served: self.served.replace(&self.volume, &[]), ..self }
    }

    pub fn flushes(&self) -> u64 {
        self.mount.device.flushes()
    }

    /// Checks that each of some writes reaches the disk before it completes.
    pub fn assert_written_through(&self, guest: &mut Guest) {
        for index in 0..WRITES {
            let before = self.flushes();
            guest.write(index * 4096, &pattern(index, 4096));
            assert!(self.flushes() > before, "write {index} was only cached");
        }
        for kind in [DISCARD, WRITE_ZEROES] {
            let before = self.flushes();
            assert_eq!(guest.ranges(kind, &[(8, 8, 0)]), OK);
            assert!(self.flushes() > before, "request {kind} was only cached");
        }
    }
}

fn cache_off_makes_writes_durable(configuration: Configuration) {
    let disk = Disk::new(configuration);
    let mut guest = disk.served.guest();
    guest.write(0, &pattern(1, 128 << 10));
    guest.set_writeback(0, VhostUserConfigFlags::WRITABLE);
    disk.assert_written_through(&mut guest);
    // And back: fewer flushes than writes.
    guest.set_writeback(1, VhostUserConfigFlags::WRITABLE);
    assert_cached(&disk, &mut guest);
}

/// A driver that has turned the cache off sends no flushes, and its front end does not repeat the setting after a
/// reconnect.
fn cache_off_survives_restart_of_server(configuration: Configuration) {
    let mut disk = Disk::new(configuration);
    let mut guest = disk.served.guest();
    guest.write(0, &pattern(1, 128 << 10));
    guest.set_writeback(0, VhostUserConfigFlags::WRITABLE);
    for _ in 0..2 {
        disk.serve_anew(&mut guest);
        disk.assert_written_through(&mut guest);
    }
    // A cache that is turned on is on again with the guest's next flush.
    guest.set_writeback(1, VhostUserConfigFlags::WRITABLE);
    disk.serve_anew(&mut guest);
    guest.flush();
    assert_cached(&disk, &mut guest);
}

/// 5.2.6.2: FLUSH was offered, and neither it nor CONFIG_WCE was taken.
fn writes_are_durable_without_flush_feature(configuration: Configuration) {
    let disk = Disk::new(configuration);
    let untaken = bit(VIRTIO_BLK_F_FLUSH) | bit(VIRTIO_BLK_F_CONFIG_WCE);
    for options in [Options::CLOUD_HYPERVISOR, Options::FIRECRACKER] {
        let mut guest = disk.served.guest_as(options.without(untaken));
        guest.write(0, &pattern(2, 128 << 10));
        disk.assert_written_through(&mut guest);
    }
}

fn writes_are_cached_until_flush(configuration: Configuration) {
    let disk = Disk::new(configuration);
    for options in [Options::CLOUD_HYPERVISOR, Options::FIRECRACKER] {
        let mut guest = disk.served.guest_as(options);
        guest.write(0, &pattern(3, 1 << 20));
        guest.flush();
        assert_cached(&disk, &mut guest);
        for index in 0..5 {
            guest.write(index * 4096, &pattern(index, 4096));
            let before = disk.flushes();
            guest.flush();
            assert!(disk.flushes() > before, "flush {index} reached no disk");
        }
    }
    // The last front end left without a flush: ending the server is one.
    disk.served.guest().write(0, &pattern(9, 4096));
    let before = disk.flushes();
    disk.served.terminate().assert_clean();
    assert!(disk.mount.device.flushes() > before);
    disk.volume.assert_holds(0, &pattern(9, 4096));
}

/// Checks that overwrites are cached.
pub fn assert_cached(disk: &Disk, guest: &mut Guest) {
    let before = disk.flushes();
    for index in 0..4 * WRITES {
        guest.write(index % 16 * 4096, &pattern(index, 4096));
    }
    let flushed = disk.flushes() - before;
    assert!(flushed < WRITES, "{flushed} flushes in {} writes", 4 * WRITES);
}

/// The page cache accepts writes that the disk then refuses. The kernel reports that once to each open file.
#[test]
fn writeback_error_is_reported_to_every_queue() {
    for kind in [EngineKind::Uring, EngineKind::Threads, EngineKind::Inline] {
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let memory = SmallMemory::mount(folder.path().to_owned(), 1 << 20);
        let device = LoopDevice::attach(&memory.path, 16 << 20, 4096);
        memory.fill();
        let file = Arc::new(BlockFile::open(&device.path, false, 512).expect("the device"));
        assert_eq!(file.caching(), Caching::Buffered);
        let engines = Engines::new(kind, file).expect("the engine works here");
        let mut queues = [(); 2].map(|()| engines.engine(8).expect("an engine"));
        let mut buffer = BufferPool::new(BUFFER_BYTES_MAX).take(4096).expect("a buffer");
        // SAFETY: the buffer holds as much, and lives until `ended` has returned.
        let written = unsafe {
            queues[0].submit(
                Operation::Write { offset: 0, durable: false },
                &[Segment::new(buffer.as_mut_ptr(), 4096)],
                0,
            );
            ended(&mut *queues[0])
        };
        assert_eq!(written.result, Ok(()), "{kind}: the cache takes it");
        for queue in &mut queues {
            // SAFETY: no memory is involved.
            unsafe { queue.submit(Operation::Sync, &[], 1) };
            let flushed = ended(&mut **queue);
            assert!(flushed.result.is_err(), "{kind}: a flush ended well: {flushed:?}");
        }
    }
}

/// On a network file system, ENOSPC for a write may mean that earlier writes are lost. Then the server must not wait
/// for space.
#[test]
fn enospc_does_not_hide_writeback_error() {
    for is_lost in [false, true] {
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let volume = Volume::create(Configuration::new("inline", false, 512), SIZE);
        let opened = volume::Volume::open(volume.directory(), None, LockMode::Exclusive).expect("the volume");
        let memory = SmallMemory::mount(folder.path().to_owned(), 1 << 20);
        let device = LoopDevice::attach(&memory.path, 16 << 20, 4096);
        memory.fill();
        let file = Arc::new(BlockFile::open_buffered(&device.path, true).expect("the device"));
        if is_lost {
            let other = fs::File::options().write(true).open(&device.path).expect("the device");
            other.write_all_at(&[1; 4096], 0).expect("the cache takes it");
            other.sync_data().expect_err("there is no room for it");
        }
        let engines = Engines::made_by(Box::new(|_| Ok(Box::new(NoRoom::default()))), file);
        let attachment = Arc::new(Attachment::with_engines(opened, engines, false).on_full(OnFull::Suspend));
        let mut queue = attachment.queue(8).expect("a queue");
        let mut data = [2; 4096];
        // SAFETY: the data outlives the queue's use of it: the engine does nothing with it.
        unsafe { queue.write(1, 0, &[Segment::new(data.as_mut_ptr(), data.len())], false) };
        let mut ended = Vec::new();
        (0..3).for_each(|_| queue.drive(&mut ended).expect("driving it"));
        assert_eq!(ended.len(), usize::from(is_lost), "it waits if it is alone");
        queue.flush(2);
        (0..3).for_each(|_| queue.drive(&mut ended).expect("driving it"));
        let flush = ended.iter().find(|ended| ended.token == 2).expect("flushes do not wait");
        assert_eq!(flush.result.is_err(), is_lost, "{flush:?}");
    }
}

/// Fails every write with ENOSPC, and everything else succeeds.
#[derive(Default)]
struct NoRoom(Vec<Completion>);

impl Engine for NoRoom {
    unsafe fn submit(&mut self, operation: Operation, _: &[Segment], token: u64) {
        let is_write = matches!(operation, Operation::Write { .. });
        self.0.push(Completion { token, result: if is_write { Err(Errno(libc::ENOSPC)) } else { Ok(()) } });
    }

    fn drive(&mut self, completions: &mut Vec<Completion>) -> std::io::Result<()> {
        completions.append(&mut self.0);
        Ok(())
    }

    fn in_flight(&self) -> usize {
        self.0.len()
    }

    fn wait(&mut self, _: &[BorrowedFd<'_>]) -> std::io::Result<()> {
        Ok(())
    }
}

/// How the operation in flight ends.
fn ended(queue: &mut dyn Engine) -> Completion {
    let mut completions = Vec::new();
    while completions.is_empty() {
        queue.wait(&[]).expect("waiting for it");
        queue.drive(&mut completions).expect("what has ended");
    }
    completions[0]
}
