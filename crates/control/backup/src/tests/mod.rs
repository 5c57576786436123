//! Backups of disks in memory, in a store in memory.

mod blocks;
mod checks;
mod earlier;
mod formats;
mod hostile;
mod hosts;
mod lines;
mod lost_blocks;
mod marks;
mod packs;
mod scale;
mod stories;
mod unowned;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use uuid::Uuid;

use crate::create::{Created, NewBackup, Present, Source, create};
use crate::review::{Check, GivenUp, Review, Reviewed, review};
use crate::{Archive, BackupError, BackupId, BackupPermit, DAY_S, Destination, Disk, Listed, LostRanges, Objects};
use crate::{OnDamage, PIECE_BYTES, Piece, Provenance, Retention, Spool, Visitor};
use block_io::pass::Unwatched;
use crypto::derive::{WriterKey, writer_public_key};
use crypto::xts::XtsKey;
use model::{Layer, Snapshot};

const VOLUME: Uuid = Uuid::from_u128(7);
const PIECE: usize = PIECE_BYTES as usize;
/// A block and its number in a pack.
const STORED_BLOCK_BYTES: usize = 4100;
/// 2026-12-24, 02:00 UTC.
const NOW_S: u64 = 1_798_077_600;

/// A store of objects in memory.
#[derive(Default)]
struct Memory {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    /// The names of all objects that were asked for.
    fetched: Mutex<Vec<String>>,
    /// The objects that arrive empty the next time they are asked for.
    garbled: Mutex<BTreeSet<String>>,
    /// The objects that the store does not give.
    unreadable: Mutex<BTreeSet<String>>,
    /// True if the store takes no object, not even an empty one, as beyond a quota.
    is_full: AtomicBool,
    /// True if the credentials allow no deletion.
    is_append_only: AtomicBool,
    requests: AtomicUsize,
}

impl Memory {
    fn names(&self) -> Vec<String> {
        self.objects.lock().unwrap().keys().cloned().collect()
    }

    fn names_with(&self, part: &str) -> Vec<String> {
        self.names().into_iter().filter(|name| name.contains(part)).collect()
    }

    fn content(&self, name: &str) -> Option<Vec<u8>> {
        self.objects.lock().unwrap().get(name).cloned()
    }

    fn length(&self, name: &str) -> usize {
        self.objects.lock().unwrap()[name].len()
    }

    fn set(&self, name: &str, content: Vec<u8>) {
        self.objects.lock().unwrap().insert(name.to_owned(), content);
    }

    fn flip_bit(&self, name: &str) {
        let mut content = self.content(name).unwrap();
        let middle = content.len() / 2;
        content[middle] ^= 1;
        self.set(name, content);
    }

    fn archive(&self) -> Archive<'_> {
        Archive::new(self, VOLUME)
    }

    fn finished(&self) -> Vec<BackupId> {
        self.archive().backups().unwrap().finished.into_iter().collect()
    }

    /// How many blocks a backup has stored in its own packs.
    fn blocks_stored_by(&self, created: &Created) -> usize {
        let own = self.names_with(&format!("/pieces/{}/", created.manifest.id));
        own.iter().filter(|name| name.ends_with(".pack")).map(|pack| self.length(pack) / STORED_BLOCK_BYTES).sum()
    }

    /// The names of the blobs of a backup, in the order of its list.
    fn pieces_of(&self, id: BackupId) -> Result<Vec<String>, BackupError> {
        let backup = self.archive().open(id)?;
        backup.list.blobs().map(|blob| Ok(self.archive().blob_name(blob?))).collect()
    }
}

impl Objects for Memory {
    fn put(&self, name: &str, content: &Spool) -> Result<(), BackupError> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        if self.is_full.load(Ordering::Relaxed) {
            return Err(BackupError::Target { target: "memory".to_owned(), source: "quota exceeded".into() });
        }
        self.set(name, content.to_bytes()?.into());
        Ok(())
    }

    fn get(&self, name: &str, bytes_max: u64) -> Result<Spool, BackupError> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.fetched.lock().unwrap().push(name.to_owned());
        match self.content(name) {
            Some(_) if self.unreadable.lock().unwrap().contains(name) => {
                Err(BackupError::Unreadable { object: name.to_owned(), source: "bad sector".into() })
            }
            Some(_) if self.garbled.lock().unwrap().remove(name) => Ok(Vec::new().into()),
            Some(content) if content.len() as u64 > bytes_max => Err(BackupError::oversized(name, bytes_max)),
            Some(content) => Ok(content.into()),
            None => Err(BackupError::Missing { object: name.to_owned() }),
        }
    }

    fn list(&self, directory: &str, visit: &mut Visitor<'_>) -> Result<(), BackupError> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        for (name, content) in self.objects.lock().unwrap().iter().filter(|(name, _)| name.starts_with(directory)) {
            visit(Listed { name, length_bytes: Some(content.len() as u64) })?;
        }
        Ok(())
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        Ok(vec![VOLUME.to_string()])
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        if self.is_append_only.load(Ordering::Relaxed) {
            return Err(BackupError::Target { target: "memory".to_owned(), source: "forbidden".into() });
        }
        self.objects.lock().unwrap().remove(name);
        Ok(())
    }

    fn concurrency(&self) -> usize {
        3
    }
}

/// A snapshot in memory.
struct Image {
    snapshot: Snapshot,
    bytes: Vec<u8>,
    /// What it says about its changes since any other snapshot.
    changed: Option<Vec<bool>>,
    /// The offsets of the blocks that cannot be read.
    lost: Vec<u64>,
}

impl Image {
    fn new(bytes: Vec<u8>) -> Image {
        let name = "backup-00000000-00000000".parse().unwrap();
        let snapshot =
            Snapshot { layer: Layer(1), name, taken_s: NOW_S, size_bytes: bytes.len() as u64, committed: None };
        Image { snapshot, bytes, changed: None, lost: Vec::new() }
    }

    /// An image with one piece for each of `marks`. Each piece begins with a sector of that byte, and the last piece is
    /// only that sector.
    fn of_marks(marks: &[u8]) -> Image {
        let mut bytes = vec![0; (marks.len() - 1) * PIECE + 512];
        for (index, &mark) in marks.iter().enumerate() {
            bytes[index * PIECE..][..512].fill(mark);
            bytes[index * PIECE] = mark.wrapping_mul(index as u8 + 1);
        }
        Image::new(bytes)
    }
}

impl Source for Image {
    fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    fn read(&self, offset: u64, ciphertext: &mut [u8]) -> io::Result<()> {
        if self.lost.iter().any(|block| (offset..offset + ciphertext.len() as u64).contains(block)) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        ciphertext.copy_from_slice(&self.bytes[offset as usize..][..ciphertext.len()]);
        Ok(())
    }

    fn is_loss(&self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::InvalidData
    }

    fn next_data(&self, offset: u64) -> io::Result<u64> {
        Ok(offset)
    }

    fn changed_pieces(&self, _base: &Snapshot) -> io::Result<Option<Vec<bool>>> {
        Ok(self.changed.clone())
    }

    fn changed_blocks(&self, _base: &Snapshot, _part: u32) -> io::Result<Option<Vec<bool>>> {
        Ok(None)
    }
}

fn key(first: u8) -> XtsKey {
    let bytes: [u8; 64] = std::array::from_fn(|index| first.wrapping_add(index as u8));
    XtsKey::from_bytes(&bytes).unwrap()
}

fn permit(key: &XtsKey) -> BackupPermit {
    BackupPermit::issue(&WriterKey::derive(key, VOLUME).unwrap(), VOLUME).unwrap()
}

fn request<'a>(image: &'a Image, key: &XtsKey, permit: &'a BackupPermit) -> NewBackup<'a> {
    let disk = Disk {
        volume: VOLUME,
        name: "vm-1".to_owned(),
        sector_size_bytes: 512,
        class: None,
        vm: None,
        writer_public_key: writer_public_key(key, VOLUME),
        key: None,
        key_is_saved: false,
        pvc: None,
    };
    NewBackup {
        disk,
        provenance: Provenance::default(),
        source: image,
        permit,
        is_full: false,
        now_s: NOW_S,
        is_of_target: &crate::snapshot_name::is_of_backup,
        look_at_volume: &|| Ok(Present { snapshots: Vec::new(), now_s: u64::MAX }),
    }
}

fn back_up(objects: &dyn Objects, image: &Image) -> Result<Created, BackupError> {
    create(objects, request(image, &key(0), &permit(&key(0))), &mut Unwatched)
}

fn restore(objects: &dyn Objects, id: BackupId) -> Result<Vec<u8>, BackupError> {
    let backup = Archive::new(objects, VOLUME).open(id)?;
    backup.manifest.check_key(&key(0))?;
    let mut restored = Restored::for_bytes(backup.manifest.snapshot.size_bytes as usize);
    assert_eq!(backup.read(0, OnDamage::Fail, &mut restored, &mut Unwatched)?, LostRanges::default());
    Ok(restored.bytes)
}

/// A restored disk in memory.
struct Restored {
    bytes: Vec<u8>,
    reached: u64,
    lost: Vec<std::ops::Range<u64>>,
}

impl Restored {
    fn for_bytes(size_bytes: usize) -> Restored {
        Restored { bytes: vec![0; size_bytes], reached: 0, lost: Vec::new() }
    }
}

impl Destination for Restored {
    fn write(&mut self, pieces: Vec<Piece>) -> Result<(), BackupError> {
        for piece in pieces {
            self.bytes[piece.offset as usize..][..piece.ciphertext.len()].copy_from_slice(&piece.ciphertext);
            self.lost.extend(piece.lost);
        }
        Ok(())
    }

    fn reach(&mut self, offset: u64) -> Result<(), BackupError> {
        self.reached = offset;
        Ok(())
    }
}

/// Prunes as the command does.
fn prune(objects: &dyn Objects, rules: &str) -> Result<Reviewed, BackupError> {
    prune_giving_up(objects, rules, GivenUp::default())
}

fn prune_giving_up(objects: &dyn Objects, rules: &str, given_up: GivenUp) -> Result<Reviewed, BackupError> {
    let retention = Some(rules.parse().unwrap());
    let request =
        Review { check: Check::Unrecorded, retention, is_dry_run: false, now_s: NOW_S, known_list: None, given_up };
    review(Archive::new(objects, VOLUME), request, &mut Unwatched)
}

fn day(number: u64) -> u64 {
    NOW_S + number * DAY_S
}

/// The seeds of a random test: `SEEDS` of them, from `FIRST_SEED` on.
fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let first = number("FIRST_SEED").unwrap_or(0);
    first..first + seeds::count("SEEDS", default_count)
}
