//! The nights of a large disk. `TIB` gives its size.

use std::fs;
use std::time::Instant;

use super::*;
use crate::blob::{BlobKind, BlobName};
use crate::digest::Digest;
use crate::list::ListWriter;
use crate::part::{Entry, PART_PIECES, Part};
use crate::{Contents, Manifest};

/// A target that lists the pieces of a first backup in format 1 without having their content.
struct Large {
    first: BackupId,
    pieces: u64,
    objects: Mutex<BTreeMap<String, Spool>>,
}

impl Large {
    fn with_first_backup(snapshot: &Snapshot) -> Large {
        let first = BackupId::new(NOW_S, 0).unwrap();
        let target = Large { first, pieces: snapshot.size_bytes / PIECE_BYTES, objects: Mutex::default() };
        let mut list = ListWriter::default();
        for (number, first) in (0..).zip((0..target.pieces).step_by(PART_PIECES)) {
            let indexes = first..target.pieces.min(first + PART_PIECES as u64);
            let sources = (0..).zip(indexes).map(|(detail, index)| Entry { name: target.piece(index), detail });
            list.append(&Part { number, maps: Vec::new(), sources: sources.collect() }).unwrap();
        }
        let list = list.finish().unwrap();
        let contents = Contents {
            list_sha256: list.sha256(),
            pieces: target.pieces,
            entries: None,
            added_bytes: 0,
            read_s: NOW_S,
            lost: LostRanges::default(),
        };
        let permit = permit(&key(0));
        let disk = request(&Image::of_marks(&[1]), &key(0), &permit).disk;
        let manifest = Manifest::new(first, disk, snapshot.clone(), contents, &permit).for_pieces(&list, &permit);
        let archive = Archive::new(&target, VOLUME);
        target.put(&archive.claim_name(first), &Vec::new().into()).unwrap();
        target.put(&archive.list_name(first), list.stored()).unwrap();
        target.put(&archive.manifest_name(first), &manifest.encode(&permit).into()).unwrap();
        target
    }

    fn piece(&self, index: u64) -> BlobName {
        BlobName { owner: self.first, digest: Digest::blake3(&index.to_le_bytes()), kind: BlobKind::Piece }
    }
}

impl Objects for Large {
    fn put(&self, name: &str, content: &Spool) -> Result<(), BackupError> {
        // A pack of one block comes in a buffer for 256, which a real target does not keep.
        let kept = if name.ends_with(".pack") { content.to_bytes()?.to_vec().into() } else { content.clone() };
        self.objects.lock().unwrap().insert(name.to_owned(), kept);
        Ok(())
    }

    fn get(&self, name: &str, _bytes_max: u64) -> Result<Spool, BackupError> {
        let content = self.objects.lock().unwrap().get(name).cloned();
        content.ok_or_else(|| BackupError::Missing { object: name.to_owned() })
    }

    fn list(&self, directory: &str, visit: &mut Visitor<'_>) -> Result<(), BackupError> {
        if directory.ends_with("/pieces/") {
            let first = self.first.to_string();
            for index in 0..self.pieces {
                let name = format!("{directory}{first}/{}", self.piece(index).digest);
                visit(Listed { name: &name, length_bytes: Some(256 + PIECE_BYTES) })?;
            }
        }
        for (name, content) in self.objects.lock().unwrap().iter().filter(|(name, _)| name.starts_with(directory)) {
            visit(Listed { name, length_bytes: Some(content.length_bytes()) })?;
        }
        Ok(())
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        Ok(vec![VOLUME.to_string()])
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.objects.lock().unwrap().remove(name);
        Ok(())
    }

    fn concurrency(&self) -> usize {
        8
    }
}

/// A full disk, in which one piece of every [`STRIDE`] has changed.
struct Sprinkled(Snapshot);

impl Source for Sprinkled {
    fn snapshot(&self) -> &Snapshot {
        &self.0
    }

    fn read(&self, offset: u64, ciphertext: &mut [u8]) -> io::Result<()> {
        ciphertext.fill(0);
        ciphertext[..8].copy_from_slice(&(!offset).to_le_bytes());
        Ok(())
    }

    fn next_data(&self, offset: u64) -> io::Result<u64> {
        Ok(offset)
    }

    fn changed_pieces(&self, _base: &Snapshot) -> io::Result<Option<Vec<bool>>> {
        Ok(Some((0..self.0.size_bytes / PIECE_BYTES).map(|index| index % STRIDE == 0).collect()))
    }

    fn changed_blocks(&self, _base: &Snapshot, _part: u32) -> io::Result<Option<Vec<bool>>> {
        Ok(None)
    }
}

/// The most memory that this process has had, from proc_pid_status(5).
fn peak_mib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB")).unwrap();
    kib.trim().parse::<u64>().unwrap() / 1024
}

mod tier_long {
    use super::*;

    #[test]
    fn night_of_a_large_disk_takes_little_memory() {
        let tebibytes: f64 = std::env::var("TIB").map_or(TIB, |size| size.parse().expect("a size in TiB"));
        let pieces = (tebibytes * f64::from(1 << 20)) as u64;
        let small = Image::of_marks(&[1]);
        let source = Sprinkled(Snapshot { size_bytes: pieces * PIECE_BYTES, ..small.snapshot.clone() });
        let target = Large::with_first_backup(&source.0);

        let began = Instant::now();
        let permit = permit(&key(0));
        let created =
            create(&target, NewBackup { source: &source, ..request(&small, &key(0), &permit) }, &mut Unwatched);
        let created = created.unwrap();
        assert_eq!(
            (created.manifest.contents.pieces, created.read_bytes),
            (pieces, pieces.div_ceil(STRIDE) * PIECE_BYTES)
        );
        let retention = Some("last=1".parse().unwrap());
        let known_list = created.base_list;
        let request = Review {
            check: Check::Presence,
            retention,
            is_dry_run: false,
            now_s: NOW_S,
            known_list,
            given_up: GivenUp::default(),
        };
        let reviewed = review(Archive::new(&target, VOLUME), request, &mut Unwatched).unwrap();
        assert!(reviewed.has_whole(created.manifest.id));
        assert_eq!(reviewed.swept, Some(crate::review::Swept::Deleted { pieces: pieces.div_ceil(STRIDE) as usize }));
        println!("{tebibytes} TiB: {} MiB of memory, {:.0?}", peak_mib(), began.elapsed());
        assert!(peak_mib() < 512);
    }
}

/// The list of such a disk outgrows the memory, and its pieces fill several batches.
const TIB: f64 = 0.32;
const STRIDE: u64 = 10_007;
