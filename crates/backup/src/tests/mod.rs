//! Backups of disks in memory, in a store in memory.

mod formats;
mod hosts;
mod stories;

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;

use uuid::Uuid;

use crate::create::{Created, NewBackup, Present, Source, create};
use crate::{Archive, BackupError, BackupId, BackupPermit, Disk, Objects, PIECE_BYTES, Watcher};
use crypto::derive::{WriterKey, writer_public_key};
use crypto::xts::XtsKey;
use model::{Layer, Snapshot};

const VOLUME: Uuid = Uuid::from_u128(7);
const PIECE: usize = PIECE_BYTES as usize;
/// 2026-12-24, 02:00 UTC.
const NOW_S: u64 = 1_798_077_600;

/// A store of objects in memory.
#[derive(Default)]
struct Memory(Mutex<BTreeMap<String, Vec<u8>>>);

impl Memory {
    fn names(&self) -> Vec<String> {
        self.0.lock().unwrap().keys().cloned().collect()
    }
}

impl Objects for Memory {
    fn put(&self, name: &str, content: Vec<u8>) -> Result<(), BackupError> {
        self.0.lock().unwrap().insert(name.to_owned(), content);
        Ok(())
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let content = self.0.lock().unwrap().get(name).cloned();
        content.ok_or_else(|| BackupError::Missing { object: name.to_owned() })
    }

    fn list(&self, directory: &str) -> Result<Vec<String>, BackupError> {
        Ok(self.names().into_iter().filter(|name| name.starts_with(directory)).collect())
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        Ok(vec![VOLUME.to_string()])
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.0.lock().unwrap().remove(name);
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
}

impl Image {
    fn new(bytes: Vec<u8>) -> Image {
        let name = "backup-00000000-00000000".parse().unwrap();
        let snapshot =
            Snapshot { layer: Layer(1), name, taken_s: NOW_S, size_bytes: bytes.len() as u64, committed: None };
        Image { snapshot, bytes, changed: None }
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
        ciphertext.copy_from_slice(&self.bytes[offset as usize..][..ciphertext.len()]);
        Ok(())
    }

    fn next_data(&self, offset: u64) -> io::Result<u64> {
        Ok(offset)
    }

    fn changed_pieces(&self, _base: &Snapshot) -> io::Result<Option<Vec<bool>>> {
        Ok(self.changed.clone())
    }
}

struct Unwatched;

impl Watcher for Unwatched {
    fn advance(&mut self, _done_bytes: u64, _total_bytes: u64) -> bool {
        true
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
        writer_public_key: writer_public_key(key, VOLUME),
        key: None,
        key_is_saved: false,
        pvc: None,
    };
    NewBackup {
        disk,
        source: image,
        permit,
        is_full: false,
        now_s: NOW_S,
        look_at_volume: &|| Ok(Present { snapshots: Vec::new(), now_s: u64::MAX }),
    }
}

fn back_up(objects: &dyn Objects, image: &Image) -> Result<Created, BackupError> {
    create(objects, request(image, &key(0), &permit(&key(0))), &mut Unwatched)
}

fn restore(objects: &dyn Objects, id: BackupId) -> Result<Vec<u8>, BackupError> {
    let backup = Archive::new(objects, VOLUME).open(id)?;
    backup.manifest.check_key(&key(0))?;
    let mut bytes = vec![0; backup.manifest.snapshot.size_bytes as usize];
    backup.read(&mut Unwatched, |piece| {
        bytes[piece.offset as usize..][..piece.ciphertext.len()].copy_from_slice(&piece.ciphertext);
        Ok(())
    })?;
    Ok(bytes)
}
