//! Writes the pieces of a backup to a new volume, which may have another key.
//!
//! From time to time the volume is flushed, and a **bookmark** notes how far it is filled. The next attempt goes on from
//! there: in this process if the copies of the volume were away, or else when the user gives the command again.

use std::fmt::Display;
use std::io;
use std::time::{Duration, Instant};

use super::restore::sector_size;
use crate::operations::CommandJob;
use crate::operations::Watcher;
use crate::{Handle, ManagerError};
use admin::snapshots::now_s;
use backup::{Backup, BackupError, Destination, Hold, LostRanges, OnDamage, PIECE_BYTES, Piece};
use block_io::holes;
use crypto::xts::{Xts, XtsKey};
use process::wait;
use volume::image::Target;
use volume::image::content::Plaintext;

/// The durable note of how far a restore has come.
pub trait Bookmark {
    type Error: From<ManagerError> + Display;

    /// The offset before which the volume has all pieces. This is called after each claim of the volume, and an error
    /// ends the restore.
    fn read(&mut self) -> Result<u64, Self::Error>;

    fn store(&mut self, offset: u64) -> Result<(), Self::Error>;
}

/// The writing of one backup to one volume.
pub struct Filling<'a> {
    backup: &'a Backup<'a>,
    /// The key of the backup.
    key: &'a XtsKey,
    volume: &'a Handle,
    on_damage: OnDamage,
    hold: Hold<'a>,
    /// When the volume last took a write. `None` before the first write.
    written: Option<Instant>,
}

/// Why one attempt has failed.
enum Failure<E> {
    /// The volume could not be claimed or written.
    Volume(ManagerError),
    Other(E),
}

impl<'a> Filling<'a> {
    /// `destination` tells this restore from others of the same volume, and is the same for each attempt.
    pub fn new(
        backup: &'a Backup<'a>,
        key: &'a XtsKey,
        volume: &'a Handle,
        on_damage: OnDamage,
        destination: &str,
    ) -> Filling<'a> {
        let hold = Hold::new(backup.archive, backup.manifest.id, destination);
        Filling { backup, key, volume, on_damage, hold, written: None }
    }

    /// Writes all pieces, durably. No prune deletes the backup from now on, until [`end`](Self::end).
    pub fn run<B: Bookmark>(&mut self, bookmark: &mut B, progress: &mut dyn Watcher) -> Result<LostRanges, B::Error> {
        let manifest = &self.backup.manifest;
        manifest.check_key(self.key).map_err(ManagerError::from)?;
        renew(&mut self.hold);
        // A prune that has not seen the hold has deleted the manifest by now.
        self.backup.archive.manifest(manifest.id).map_err(ManagerError::from)?;
        let progress = &mut CommandJob::on(self.volume.id()?, progress);
        let mut is_told = false;
        loop {
            let error = match self.attempt(bookmark, progress) {
                Ok(lost) => return Ok(lost),
                Err(Failure::Other(error)) => return Err(error),
                Err(Failure::Volume(error)) => error,
            };
            let may_wait = self.written.is_some_and(|written| written.elapsed() < PATIENCE);
            if !may_wait || !self.volume.is_replicated()? {
                return Err(error.into());
            }
            if !std::mem::replace(&mut is_told, true) {
                progress.trouble(&format!("the restore waits for the copies of the new volume: {error}"));
            }
            if !progress.goes_on() {
                return Err(ManagerError::from(BackupError::Stopped).into());
            }
            wait::pause(PAUSE);
        }
    }

    /// Lets a prune delete the backup again.
    pub fn end(self) {
        if let Err(error) = self.hold.release() {
            log::warn!("a prune keeps backup {} for another week: {error}", self.backup.manifest.id);
        }
    }

    fn attempt<B: Bookmark>(
        &mut self,
        bookmark: &mut B,
        progress: &mut dyn Watcher,
    ) -> Result<LostRanges, Failure<B::Error>> {
        let finished = self.volume.write_content(|claimed| self.write(claimed.content(), bookmark, progress));
        let finished = finished.map_err(Failure::Volume)?;
        let lost = finished.outcome?;
        finished.released.map_err(|error| Failure::Volume(BackupError::Disk(error).into()))?;
        Ok(lost)
    }

    fn write<B: Bookmark>(
        &mut self,
        content: &mut dyn Target,
        bookmark: &mut B,
        progress: &mut dyn Watcher,
    ) -> Result<LostRanges, Failure<B::Error>> {
        let other = |error: ManagerError| Failure::Other(error.into());
        let start = bookmark.read().map_err(Failure::Other)?;
        if start > 0 && self.written.is_none() {
            log::info!("going on with the interrupted restore of backup {}", self.backup.manifest.id);
        }
        self.written.get_or_insert_with(Instant::now);
        let cipher = Xts::new(self.key).map_err(|error| other(BackupError::Disk(io::Error::other(error)).into()))?;
        let marks_lost = self.can_mark_lost(content).map_err(other)?;
        let mut writer = Writer {
            marks_lost,
            content,
            cipher,
            sector_bytes: sector_size(self.backup).map_err(other)?.bytes() as usize,
            bookmark,
            hold: &mut self.hold,
            written: &mut self.written,
            reached: start,
            saved: start,
            saved_at: Instant::now(),
            unsaved_bytes: 0,
            unsaved_bytes_max: (self.backup.manifest.contents.pieces / SAVES_MIN).max(8) * PIECE_BYTES,
        };
        match self.backup.read(start, self.on_damage, &mut writer, progress) {
            Ok(lost) => match writer.content.sync() {
                Ok(()) => Ok(lost),
                Err(error) => Err(Failure::Volume(BackupError::Disk(error).into())),
            },
            Err(error @ BackupError::Disk(_)) => Err(Failure::Volume(error.into())),
            Err(error) => {
                // If this fails, the next attempt begins at the bookmark before.
                let _ = writer.save();
                Err(other(error.into()))
            }
        }
    }

    /// Whether the lost blocks of the backup can stay lost in the volume. Only a partial restore goes on without that.
    fn can_mark_lost(&self, content: &dyn Target) -> Result<bool, ManagerError> {
        if self.backup.manifest.contents.lost.is_empty() {
            return Ok(false);
        }
        let Err(error) = content.check_can_mark_lost() else { return Ok(true) };
        if self.on_damage == OnDamage::Skip {
            log::warn!("the lost blocks of the backup read as zeros, because {error}");
            return Ok(false);
        }
        let reason = format!("the backup has lost blocks, and {error}. With --partial, those blocks read as zeros");
        Err(BackupError::Disk(io::Error::other(reason)).into())
    }
}

/// Decrypts pieces, writes them, and moves the bookmark.
struct Writer<'a, 'b, B> {
    content: &'a mut dyn Target,
    /// False if lost blocks become zeros.
    marks_lost: bool,
    cipher: Xts,
    sector_bytes: usize,
    bookmark: &'a mut B,
    hold: &'a mut Hold<'b>,
    written: &'a mut Option<Instant>,
    /// All pieces before this offset are written.
    reached: u64,
    /// The offset in the bookmark, and when it was stored.
    saved: u64,
    saved_at: Instant,
    unsaved_bytes: u64,
    unsaved_bytes_max: u64,
}

impl<B: Bookmark> Writer<'_, '_, B> {
    fn save(&mut self) -> io::Result<()> {
        if self.reached > self.saved {
            self.content.sync()?;
            if let Err(error) = self.bookmark.store(self.reached) {
                log::warn!("the progress of the restore is not noted: {error}");
            }
            self.saved = self.reached;
        }
        self.saved_at = Instant::now();
        self.unsaved_bytes = 0;
        Ok(())
    }
}

impl<B: Bookmark> Destination for Writer<'_, '_, B> {
    fn write(&mut self, mut pieces: Vec<Piece>) -> Result<(), BackupError> {
        let mut writes = Vec::new();
        for Piece { offset, ciphertext: sectors, lost } in &mut pieces {
            for range in lost {
                sectors[(range.start - *offset) as usize..(range.end - *offset) as usize].fill(0);
            }
            decrypt(&self.cipher, self.sector_bytes, *offset, sectors);
            self.unsaved_bytes += sectors.len() as u64;
            writes.push(Plaintext { at: *offset, bytes: sectors });
        }
        self.content.write_pieces(writes)?;
        if self.marks_lost {
            for range in pieces.into_iter().flat_map(|piece| piece.lost) {
                self.content.mark_lost(range)?;
            }
        }
        renew(self.hold);
        Ok(())
    }

    fn reach(&mut self, offset: u64) -> Result<(), BackupError> {
        self.reached = self.reached.max(offset);
        if self.unsaved_bytes >= self.unsaved_bytes_max || self.saved_at.elapsed() >= SAVE_INTERVAL {
            let has_advanced = self.reached > self.saved;
            self.save()?;
            if has_advanced {
                *self.written = Some(Instant::now());
            }
        }
        Ok(())
    }
}

/// A target that may only be read is enough for a restore.
fn renew(hold: &mut Hold<'_>) {
    if let Err(error) = hold.renew(now_s()) {
        log::warn!("nothing keeps a prune from deleting this backup during the restore: {error}");
    }
}

/// Decrypts sectors in place. A sector of zeros is a hole, and stays as it is.
fn decrypt(cipher: &Xts, sector_bytes: usize, offset: u64, sectors: &mut [u8]) {
    let runs: Vec<holes::Run> = holes::runs(sectors, sector_bytes).filter(|run| !run.hole).collect();
    for run in runs {
        let first_sector = (offset + run.range.start as u64) / sector_bytes as u64;
        cipher.decrypt(&mut sectors[run.range], sector_bytes, first_sector);
    }
}

/// How long a restore waits for the copies of its volume. A host reboots within that time.
const PATIENCE: Duration = Duration::from_secs(10 * 60);
const PAUSE: Duration = Duration::from_secs(1);
/// The bookmark moves at least so many times during a restore, and at least once in each interval.
const SAVES_MIN: u64 = 8;
const SAVE_INTERVAL: Duration = Duration::from_secs(20);
