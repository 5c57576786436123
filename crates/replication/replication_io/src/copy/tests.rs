use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use sha2::{Digest as _, Sha256};

use super::*;
use block_io::Errno;
use block_io::buffer::{BUFFER_BYTES_MAX, BufferPool};
use block_io::segments::Segment;
use block_io::zeroing::Zeroing;
use disk_format::{SectorSize, checksum, once_free};
use model::{Member, MemberState, WriterId};
use replication::message::{HashFunction, Hello, Reply};
use replication::replica::{Applied, ConnectionId, FlightId, ReplicaAction};

const CONNECTION: ConnectionId = ConnectionId(7);
const SIZE_BYTES: u64 = 16 << 20;

struct Fixture {
    _folder: tempfile::TempDir,
    dir: PathBuf,
    volume: Uuid,
}

impl Fixture {
    fn new(parent: Option<&str>) -> Fixture {
        let folder = match parent {
            Some(parent) => tempfile::tempdir_in(parent).unwrap(),
            None => tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap(),
        };
        let (dir, volume) = (folder.path().join("copy"), Uuid::new_v4());
        let superblock = Superblock::plain(volume, SIZE_BYTES, SectorSize::Bytes512).unwrap();
        Store::create(&dir, &superblock, None).unwrap();
        Fixture { _folder: folder, dir, volume }
    }

    fn open(&self, kind: EngineKind) -> Arc<OpenCopy> {
        OpenCopy::open(&self.dir, Some(kind)).unwrap()
    }

    fn view(&self, number: u64) -> View {
        let member = Member::example("node-a", MemberState::Behind);
        let writer = Some(WriterId { node: member.node.clone(), attachment: Uuid::nil() });
        let (volume, number) = (self.volume, ViewNumber(number));
        View { volume, number, writer, size_bytes: SIZE_BYTES, ..View::example([member]) }
    }
}

/// An executor that does one request at a time.
struct Disk(Executor<FlightId>);

impl Disk {
    fn one(&mut self, request: &Request, payload: DiskMemory) -> Ended<FlightId> {
        self.0.apply(FlightId(1), request.clone(), payload);
        self.finish().pop().unwrap()
    }

    fn finish(&mut self) -> Vec<Ended<FlightId>> {
        let mut ended = Vec::new();
        while self.0.in_flight() > 0 {
            self.0.drive(&mut ended).unwrap();
            if self.0.in_flight() > 0 {
                self.0.wait(&[]).unwrap();
            }
        }
        ended
    }

    fn filled(&mut self, data: &[u8]) -> DiskMemory {
        let mut buffer = self.0.buffers().take(data.len()).unwrap();
        unsafe_fill(&mut buffer, data);
        DiskMemory::owned(buffer)
    }

    fn write(&mut self, offset: u64, data: &[u8], durable: bool, sparse: bool) -> Result<Applied, i32> {
        let payload = self.filled(data);
        let ended = self.one(&Request::Write { offset, len: data.len() as u32, durable, sparse, layer: None }, payload);
        self.0.buffers().give(ended.buffer.unwrap());
        ended.result
    }

    fn zero(&mut self, offset: u64, len: u64, durable: bool) -> Result<Applied, i32> {
        self.one(&Request::Zero { offset, len, durable, layer: None }, DiskMemory::none()).result
    }

    fn digest(&mut self, offset: u64, len: u32) -> Result<Applied, i32> {
        let ended =
            self.one(&Request::Digest { offset, len, layer: None, hash: HashFunction::Sha256 }, DiskMemory::none());
        assert!(ended.buffer.is_none(), "the bytes of a digest leave the room");
        ended.result
    }

    /// What is read; none for zeros.
    fn read(&mut self, offset: u64, len: u32) -> Result<Option<Vec<u8>>, i32> {
        let ended = self.one(&Request::Read { offset, len, layer: None }, DiskMemory::none());
        let data = ended.buffer.map(|buffer| {
            // SAFETY: the read has filled that many bytes.
            let data = unsafe { std::slice::from_raw_parts(buffer.as_ptr(), len as usize) }.to_vec();
            self.0.buffers().give(buffer);
            data
        });
        assert_eq!(ended.result == Ok(Applied::Done), data.is_some());
        ended.result.map(|_| data)
    }
}

fn unsafe_fill(buffer: &mut block_io::buffer::Buffer, data: &[u8]) {
    assert!(data.len() <= buffer.capacity());
    // SAFETY: the buffer is ours and has room.
    unsafe { std::ptr::copy_nonoverlapping(data.as_ptr(), buffer.as_mut_ptr(), data.len()) };
}

fn pattern(len: usize, seed: u8) -> Vec<u8> {
    (0..len).map(|index| (index / 512) as u8 ^ index as u8 ^ seed | 1).collect()
}

/// On a disk and in memory, with every engine that works here.
fn everywhere(test: impl Fn(&Fixture, EngineKind)) {
    let mut kinds = vec![EngineKind::Inline, EngineKind::Threads];
    if block_io::uring::probe().is_ok() {
        kinds.push(EngineKind::Uring);
    }
    for parent in [None, Some("/dev/shm")] {
        for &kind in &kinds {
            test(&Fixture::new(parent), kind);
        }
    }
}

#[test]
fn writes_are_read_back_and_stored_as_given() {
    everywhere(|fixture, kind| {
        let copy = fixture.open(kind);
        let mut disk = Disk(copy.executor(4).unwrap());
        let data = pattern(BUFFER_BYTES_MAX, 3);
        assert_eq!(disk.read(0, 4096), Ok(None), "a new copy is all zeros");
        assert_eq!(disk.write(512, &data, false, false), Ok(Applied::Done));
        assert_eq!(disk.write(4 << 20, &data[..512], true, false), Ok(Applied::Done));
        assert_eq!(disk.one(&Request::Flush, DiskMemory::none()).result, Ok(Applied::Done));
        assert_eq!(disk.read(512, data.len() as u32).unwrap().unwrap(), data);
        assert_eq!(disk.read(4 << 20, 1024).unwrap().unwrap(), [&data[..512], &[0; 512]].concat());
        let mut stored = vec![0; data.len()];
        std::fs::File::open(fixture.dir.join("data")).unwrap().read_exact_at(&mut stored, 512).unwrap();
        assert_eq!(stored, data);
    });
}

#[test]
fn zeroed_ranges_read_as_zeros_with_every_method() {
    everywhere(|fixture, kind| {
        let copy = fixture.open(kind);
        let mut disk = Disk(copy.executor(4).unwrap());
        let data = pattern(BUFFER_BYTES_MAX, 9);
        for ruled_out in [None, Some(Zeroing::PunchHole), Some(Zeroing::ZeroRange)] {
            if let Some(method) = ruled_out {
                copy.disk.rule_out(method);
            }
            for start in (0..8 << 20).step_by(data.len()) {
                disk.write(start, &data, false, false).unwrap();
            }
            for (offset, len, durable) in [(512, 512, true), (4096, 8192, false), (65536 + 512, (6 << 20) + 512, true)]
            {
                assert_eq!(disk.zero(offset, len, durable), Ok(Applied::Done), "{ruled_out:?}");
                for start in (offset..offset + len).step_by(data.len()) {
                    let step = (offset + len - start).min(data.len() as u64);
                    assert_eq!(disk.read(start, step as u32), Ok(None), "{kind} {ruled_out:?} {start}");
                }
                assert_ne!(disk.read(offset - 512, 512), Ok(None), "{kind} {ruled_out:?}");
                assert_ne!(disk.read(offset + len, 512), Ok(None), "{kind} {ruled_out:?}");
            }
        }
    });
}

#[test]
fn sparse_write_frees_blocks_of_zeros() {
    everywhere(|fixture, kind| {
        let copy = fixture.open(kind);
        let mut disk = Disk(copy.executor(2).unwrap());
        let ones = pattern(BUFFER_BYTES_MAX, 1);
        disk.write(0, &ones, true, false).unwrap();
        let full = std::fs::metadata(fixture.dir.join("data")).unwrap().blocks();
        // Every second block is zeros: more pieces than the engine may have in flight.
        let mut data = ones.clone();
        data.chunks_mut(8192).for_each(|chunk| chunk[4096..].fill(0));
        assert_eq!(disk.write(0, &data, true, true), Ok(Applied::Done));
        assert_eq!(disk.read(0, data.len() as u32).unwrap().unwrap(), data);
        let sparse = std::fs::metadata(fixture.dir.join("data")).unwrap().blocks();
        assert!(sparse < full, "{kind}: {sparse} blocks of {full}");

        disk.write(0, &ones, true, false).unwrap();
        copy.disk.rule_out(Zeroing::ZeroRange);
        assert_eq!(disk.write(0, &data, false, true), Ok(Applied::Done));
        assert_eq!(disk.read(0, data.len() as u32).unwrap().unwrap(), data);
    });
}

#[test]
fn out_of_range_requests_change_nothing() {
    everywhere(|fixture, kind| {
        let copy = fixture.open(kind);
        let mut disk = Disk(copy.executor(4).unwrap());
        for (offset, len) in [(SIZE_BYTES, 512), (SIZE_BYTES - 512, 1024), (256, 512), (0, 256), (u64::MAX - 511, 512)]
        {
            let data = vec![1; len as usize];
            assert_eq!(disk.write(offset, &data, false, false), Err(libc::EINVAL), "{offset} {len}");
            assert_eq!(disk.zero(offset, len, false), Err(libc::EINVAL));
            assert_eq!(disk.read(offset, len as u32), Err(libc::EINVAL));
        }
        assert_eq!(disk.zero(0, u64::MAX / 512 * 512, false), Err(libc::EINVAL));
        assert_eq!(disk.read(0, 2 * BUFFER_BYTES_MAX as u32), Err(libc::EINVAL));
        let short = disk.filled(&[1; 512]);
        let long = Request::Write { offset: 0, len: 8192, durable: false, sparse: false, layer: None };
        assert_eq!(disk.one(&long, short).result, Err(libc::EINVAL));
        assert_eq!(disk.one(&Request::Ping, DiskMemory::none()).result, Err(libc::EINVAL));
        assert_eq!(std::fs::metadata(fixture.dir.join("data")).unwrap().blocks(), 0);
    });
}

#[test]
fn more_reads_than_buffers_all_end() {
    everywhere(|fixture, kind| {
        let copy = fixture.open(kind);
        let mut disk = Disk(copy.executor(2).unwrap());
        let data = pattern(BUFFER_BYTES_MAX, 5);
        disk.write(0, &data, false, false).unwrap();
        let len = BUFFER_BYTES_MAX as u32;
        let mut left: std::collections::BTreeSet<FlightId> = (0..200).map(FlightId).collect();
        for &id in &left {
            disk.0.apply(id, Request::Read { offset: 0, len, layer: None }, DiskMemory::none());
        }
        let mut ended = Vec::new();
        while disk.0.in_flight() > 0 {
            disk.0.drive(&mut ended).unwrap();
            for ended in ended.drain(..) {
                assert_eq!(ended.result, Ok(Applied::Done));
                assert!(left.remove(&ended.tag));
                disk.0.buffers().give(ended.buffer.unwrap());
            }
            if disk.0.in_flight() > 0 {
                disk.0.wait(&[]).unwrap();
            }
        }
        assert!(left.is_empty());
    });
}

#[test]
fn borrowed_memory_is_written_and_read_in_place() {
    everywhere(|fixture, kind| {
        let copy = fixture.open(kind);
        let mut disk = Disk(copy.executor(2).unwrap());
        let mut own = BufferPool::new(BUFFER_BYTES_MAX).take(8192).unwrap();
        unsafe_fill(&mut own, &pattern(8192, 2));
        let memory = Segment::new(own.as_ptr(), 8192);
        let write = Request::Write { offset: 4096, len: 8192, durable: false, sparse: true, layer: None };
        // SAFETY: `own` outlives the executor's use of it, and nobody else touches it.
        let ended = disk.one(&write, unsafe { DiskMemory::borrowed(memory) });
        assert!(ended.result == Ok(Applied::Done) && ended.buffer.is_none());
        unsafe_fill(&mut own, &[0; 8192]);
        // SAFETY: as above.
        let ended =
            disk.one(&Request::Read { offset: 4096, len: 8192, layer: None }, unsafe { DiskMemory::borrowed(memory) });
        assert!(ended.result == Ok(Applied::Done) && ended.buffer.is_none());
        // SAFETY: the read has filled it and is over.
        assert_eq!(unsafe { std::slice::from_raw_parts(own.as_ptr(), 8192) }, pattern(8192, 2));
    });
}

#[test]
fn failed_sync_is_final() {
    everywhere(|fixture, kind| {
        let copy = fixture.open(kind);
        let mut disk = Disk(copy.executor(4).unwrap());
        disk.write(0, &pattern(512, 1), false, false).unwrap();
        copy.disk.note_loss(Errno(libc::EIO));
        assert_eq!(disk.one(&Request::Flush, DiskMemory::none()).result, Err(libc::EIO));
        assert_eq!(disk.write(0, &[2; 512], true, false), Err(libc::EIO));
        assert_eq!(disk.zero(0, 512, false), Err(libc::EIO));
        assert!(disk.read(0, 512).unwrap().is_some());
        assert!(copy.sync().is_err());
    });
}

#[test]
fn views_and_rows_survive_reopening() {
    let fixture = Fixture::new(None);
    let first = fixture.open(EngineKind::Inline);
    assert_eq!(first.replica().accepted(), ViewNumber::NONE);
    let row = Row { written: ViewNumber(4).into(), intent: true };
    first.persist(&[(RegionIndex(2), row)], None, Some(&fixture.view(4))).unwrap();
    let low = Row { written: ViewNumber(4).into(), intent: false };
    first.persist(&[(RegionIndex(0), low)], Some(Checkpoint(7)), None).unwrap();
    assert!(first.persist(&[], None, Some(&fixture.view(3))).is_err(), "a lower view");
    let error = OpenCopy::open(&fixture.dir, None).err().unwrap();
    assert!(error.to_string().contains("in use"), "{error}");
    let incarnation = first.incarnation();
    drop(first);
    record_view(&fixture.dir, &fixture.view(3)).unwrap();
    let error = OpenCopy::open(&fixture.dir, None).err().unwrap();
    assert!(matches!(error, CopyError::ViewLost { .. }), "{error}");
    record_view(&fixture.dir, &fixture.view(4)).unwrap();

    let second = fixture.open(EngineKind::Inline);
    assert_ne!(second.incarnation(), incarnation);
    let replica = second.replica();
    assert_eq!(replica.accepted(), ViewNumber(4));
    assert_eq!(replica.rows(), [low, Row::default(), row, Row::default()]);
    assert_eq!(replica.welcome().checkpoint, Checkpoint(7));
}

#[test]
fn table_that_is_put_back_in_place_gets_no_newer_header() {
    for changes in 1..4 {
        let fixture = Fixture::new(None);
        let copy = fixture.open(EngineKind::Inline);
        copy.persist(&[], Some(Checkpoint(1)), Some(&fixture.view(4))).unwrap();
        let file = fixture.dir.join(disk_format::REGIONS_FILE);
        let old = std::fs::read(&file).unwrap();
        for checkpoint in 2..2 + changes {
            copy.persist(&[], Some(Checkpoint(checkpoint)), None).unwrap();
            assert!(!copy.has_unlinked_files());
        }
        std::fs::write(&file, old).unwrap();
        assert!(copy.has_unlinked_files());
        assert!(matches!(copy.persist(&[], Some(Checkpoint(9)), None), Err(PersistError::Final(_))));
        assert!(matches!(copy.persist(&[], None, Some(&fixture.view(5))), Err(PersistError::Final(_))));
        drop(copy);
        assert!(
            matches!(OpenCopy::open(&fixture.dir, None), Err(CopyError::Overwritten { .. })),
            "the restore may go on"
        );
        std::fs::remove_file(fixture.dir.join("restoring")).unwrap();
        assert_eq!(fixture.open(EngineKind::Inline).replica().welcome().checkpoint, Checkpoint(1));
    }
}

#[test]
fn copy_with_a_replaced_file_stays_open_while_in_sync_and_then_looks_older() {
    for (name, is_given_up) in [(disk_format::DATA_FILE, true), (disk_format::REGIONS_FILE, false)] {
        let fixture = Fixture::new(None);
        let copy = fixture.open(EngineKind::Inline);
        let view = |number, state| {
            let members = vec![Member::example("node-a", state), Member::example("node-b", MemberState::Behind)];
            View { members, ..fixture.view(number) }
        };
        copy.persist(&[], Some(Checkpoint(9)), Some(&view(4, MemberState::InSync(copy.incarnation())))).unwrap();
        std::fs::copy(fixture.dir.join(name), fixture.dir.join("new")).unwrap();
        std::fs::rename(fixture.dir.join("new"), fixture.dir.join(name)).unwrap();
        assert!(copy.has_unlinked_files());
        assert!(matches!(copy.persist(&[], Some(Checkpoint(9)), None), Err(PersistError::Unlinked(_))));
        if is_given_up {
            assert!(matches!(
                copy.persist(&[], None, Some(&view(5, MemberState::Behind))),
                Err(PersistError::Final(_))
            ));
        }
        drop(copy);
        assert!(matches!(OpenCopy::open(&fixture.dir, None), Err(CopyError::Overwritten { .. })));

        let mut table = once_free(|| {
            let regions = Regions::of(SIZE_BYTES);
            RegionTableFile::open(&fixture.dir, fixture.volume, regions.region_bytes(), regions.count())
        });
        restore_mark::clear(&fixture.dir, &mut table, Some(&view(4, MemberState::Behind))).unwrap();
        drop(table);
        let copy = fixture.open(EngineKind::Inline);
        assert_eq!(copy.replica().welcome().checkpoint, Checkpoint(6));
        assert!(copy.replica().rows().iter().all(|row| row.intent == is_given_up));
    }
}

#[test]
fn table_that_is_put_back_between_a_write_and_its_checkpoint_is_noticed() {
    let fixture = Fixture::new(None);
    let copy = fixture.open(EngineKind::Inline);
    copy.persist(&[], Some(Checkpoint(1)), Some(&fixture.view(4))).unwrap();
    let file = fixture.dir.join(disk_format::REGIONS_FILE);
    let old = std::fs::read(&file).unwrap();
    let row = |intent| [(RegionIndex(2), Row { written: ViewNumber(4).into(), intent })];
    copy.persist(&row(true), None, None).unwrap();
    std::fs::write(&file, old).unwrap();
    assert!(matches!(copy.persist(&row(false), Some(Checkpoint(2)), None), Err(PersistError::Final(_))));
}

#[test]
fn view_recorded_before_crash_is_accepted_on_open() {
    let fixture = Fixture::new(None);
    let rows = [
        (RegionIndex(1), Row { written: ViewNumber(4).into(), intent: true }),
        (RegionIndex(2), Row { written: ViewNumber(3).into(), intent: false }),
    ];
    fixture.open(EngineKind::Inline).persist(&rows, None, Some(&fixture.view(4))).unwrap();
    record_view(&fixture.dir, &fixture.view(6)).unwrap();
    let copy = fixture.open(EngineKind::Inline);
    assert_eq!(copy.replica().accepted(), ViewNumber(6));
    assert_eq!(copy.replica().rows()[1], Row { written: ViewNumber(6).into(), intent: true });
    assert_eq!(copy.replica().rows()[2], rows[1].1);
    drop(copy);
    assert_eq!(RegionTableFile::peek_accepted(&fixture.dir, fixture.volume).unwrap(), 6);
}

/// Its view has no size and names the writers, and its rows have numbers of views in place of stamps.
#[test]
fn copy_of_first_release_gets_present_form() {
    let fixture = Fixture::new(None);
    drop(fixture.open(EngineKind::Inline));
    let regions = Regions::of(SIZE_BYTES);
    let table =
        || once_free(|| RegionTableFile::open(&fixture.dir, fixture.volume, regions.region_bytes(), regions.count()));
    table().set_accepted(4, &[(0, 3 << 1), (2, 4 << 1 | 1)]).unwrap();
    let mut view = serde_json::to_value(View { size_bytes: 0, ..fixture.view(4) }).unwrap();
    view["writers"] = vec!["node-x"].into();
    let record = checksum::append(format!("{{\n  \"format\": 1,\n  \"view\": {view},\n").into_bytes());
    replace_view_record(&fixture.dir, &record).unwrap();
    assert_eq!(recorded_view(&fixture.dir, fixture.volume).unwrap(), Some(fixture.view(4)));
    assert_eq!(read_superblock(&fixture.dir).unwrap().writers, ["node-x"], "known before the copy is opened");

    let copy = fixture.open(EngineKind::Inline);
    let row = |view, intent| Row { written: ViewNumber(view).into(), intent };
    let rows = [row(3, false), Row::default(), row(4, true), Row::default()];
    assert_eq!(copy.replica().rows(), rows);
    copy.persist(&[], None, Some(&fixture.view(5))).unwrap();
    drop(copy);
    assert_eq!(read_superblock(&fixture.dir).unwrap().writers, ["node-x"], "another view has taken the place");
    assert_eq!(table().rows(), rows.map(Row::to_bits));
}

#[test]
fn damaged_view_record_without_a_spare_is_refused() {
    let fixture = Fixture::new(None);
    fixture.open(EngineKind::Inline).persist(&[], None, Some(&fixture.view(4))).unwrap();
    let path = fixture.dir.join("view.json");
    let good = std::fs::read(&path).unwrap();
    std::fs::remove_file(fixture.dir.join("view.json.spare")).unwrap();
    // Such as a digit of its number, which would have every writer of a lower view refused.
    for position in 0..good.len() {
        let mut damaged = good.clone();
        damaged[position] ^= 1;
        std::fs::write(&path, &damaged).unwrap();
        let opened = recorded_view(&fixture.dir, fixture.volume);
        assert!(matches!(opened, Err(CopyError::ViewRecord { .. })), "byte {position}");
    }
    for other in [&b"{}"[..], &serde_json::to_vec(&fixture.view(4)).unwrap()] {
        std::fs::write(&path, other).unwrap();
        assert!(matches!(OpenCopy::open(&fixture.dir, None), Err(CopyError::ViewRecord { .. })));
    }
    std::fs::write(&path, &good).unwrap();
    fixture.open(EngineKind::Inline);
}

#[test]
fn missing_region_table_is_an_error_after_first_view() {
    let fixture = Fixture::new(None);
    fixture.open(EngineKind::Inline);
    let table = fixture.dir.join("regions");
    std::fs::remove_file(&table).unwrap();
    // Nothing was written to it by then.
    fixture.open(EngineKind::Inline).persist(&[], None, Some(&fixture.view(4))).unwrap();
    let kept = std::fs::read(&table).unwrap();
    std::fs::remove_file(&table).unwrap();
    let error = OpenCopy::open(&fixture.dir, None).err().unwrap();
    assert!(matches!(error, CopyError::Table(RegionTableError::Missing { .. })), "{error}");
    assert!(!table.exists(), "an empty one in its place would pass for a copy that has nothing");
    std::fs::write(&table, kept).unwrap();
    assert_eq!(fixture.open(EngineKind::Inline).replica().accepted(), ViewNumber(4));
}

#[test]
fn replica_actions_lead_from_hello_to_durable_write() {
    let fixture = Fixture::new(None);
    let copy = fixture.open(EngineKind::Inline);
    let mut disk = Disk(copy.executor(4).unwrap());
    let view = fixture.view(1);
    let writer = view.writer.clone().unwrap();
    let hello = Hello { volume: fixture.volume, view: view.number, writer, session: 1, channel: 0, proof: None };
    copy.replica().hello(CONNECTION, &hello);
    assert!(matches!(copy.replica().take_actions()[..], [ReplicaAction::Welcome(CONNECTION, _)]));

    let persist = |copy: &OpenCopy| {
        let actions = copy.replica().take_actions();
        let [ReplicaAction::Persist { rows, checkpoint, view }] = &actions[..] else { panic!("{actions:?}") };
        copy.persist(rows, *checkpoint, view.as_deref()).unwrap();
        copy.replica().persisted();
    };
    copy.replica().request(CONNECTION, view.number, 1, Request::Accept(Box::new(view.clone())));
    persist(&copy);
    copy.replica().take_actions();
    let write = Request::Write { offset: 4 << 20, len: 512, durable: true, sparse: false, layer: None };
    copy.replica().request(CONNECTION, view.number, 2, write.clone());
    persist(&copy);
    let actions = copy.replica().take_actions();
    let [ReplicaAction::Apply { connection: CONNECTION, id: 2, flight, request }] = &actions[..] else {
        panic!("{actions:?}")
    };
    assert_eq!(*request, write);
    let payload = disk.filled(&[1; 512]);
    let ended = disk.one(&write, payload);
    copy.replica().applied(*flight, ended.result);
    let actions = copy.replica().take_actions();
    assert_eq!(actions, [ReplicaAction::Reply { connection: CONNECTION, id: 2, reply: Reply::Done }]);
    drop((disk, copy));
    let copy = fixture.open(EngineKind::Inline);
    assert_eq!(copy.replica().rows()[1], Row { written: ViewNumber(1).into(), intent: true });
}

#[test]
fn digest_of_hole_equals_digest_of_zeros() {
    everywhere(|fixture, kind| {
        let copy = fixture.open(kind);
        let mut disk = Disk(copy.executor(8).unwrap());
        let digest = |bytes: &[u8]| Ok(Applied::Digest(Sha256::digest(bytes).into()));
        assert_eq!(disk.digest(0, 8192), digest(&[0; 8192]), "of a hole");
        let mut data = pattern(16384, 9);
        data[4096..12288].fill(0);
        for sparse in [true, false] {
            disk.write(0, &data, false, sparse).unwrap();
            assert_eq!(disk.digest(0, 16384), digest(&data), "sparse: {sparse}");
            assert_eq!(disk.digest(512, 4096), digest(&data[512..4608]), "of a part, sparse: {sparse}");
        }
        assert_eq!(disk.digest(0, 0), Err(libc::EINVAL));
        assert_eq!(disk.digest(SIZE_BYTES, 512), Err(libc::EINVAL));
        // More at once than there are buffers for wait for one another.
        for id in 0..200 {
            let request =
                Request::Digest { offset: 0, len: BUFFER_BYTES_MAX as u32, layer: None, hash: HashFunction::Sha256 };
            disk.0.apply(FlightId(id), request, DiskMemory::none());
        }
        data.resize(BUFFER_BYTES_MAX, 0);
        let ended = disk.finish();
        assert_eq!(ended.len(), 200);
        assert!(ended.iter().all(|ended| ended.result == digest(&data) && ended.buffer.is_none()));
    });
}
