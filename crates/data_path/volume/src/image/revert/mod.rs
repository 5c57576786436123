//! Makes a volume equal to one of its snapshots, by changing only the blocks that differ.
//!
//! A revert has three stages:
//!
//! 1. [`compare`] finds what differs, and how much space the revert needs. It writes nothing.
//! 2. [`reserve`] allocates that space on every copy, by writing the *present* content of those blocks to the top
//!    layer. The disk's content does not change, so this stage can give up when a file system runs short.
//! 3. [`apply`] changes the disk. It only overwrites, zeroes and removes blocks of the top layer, so it needs no more
//!    space.
//!
//! As in an import, the **head** of the disk, its first MiB, is cleared before any other change and is written last. So
//! an interrupted revert never leaves a disk that looks complete. A revert stores no progress: the next one compares
//! again, and finds what is left to do.

mod piece;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;
use std::sync::mpsc;
use std::thread;

use super::content::{Plaintext, VolumeContent, data_error};
use super::{BUFFER_BYTES, HEAD_BYTES, ImageError, Target};
use crate::room::{LittleRoom, RoomGuard};
use block_io::holes::is_zero;
use block_io::pass::{Flight, JobKind, PIECE_BYTES, Pass, Pieces, Stopped, Watcher};
use disk_format::layers::CHANGE_UNIT_BYTES;
use model::Layer;
use piece::Piece;

/// The snapshots that a revert reads.
pub struct Sources<'a> {
    /// The snapshot to revert to. If the volume has grown since, the rest of it becomes zeros.
    pub wanted: &'a mut (dyn VolumeContent + Send),
    /// The newest snapshot, whose content shows through wherever the top layer is empty. `None` if it is the wanted
    /// one.
    pub newest: Option<&'a mut (dyn VolumeContent + Send)>,
    /// The layer that began with the newest snapshot.
    pub top: Layer,
}

/// How a volume differs from the wanted snapshot.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// The total size of the sectors that differ.
    pub differing_bytes: u64,
    /// The total size of the blocks that the wanted snapshot has lost. They are lost in the reverted volume, too.
    pub lost_bytes: u64,
    /// True if the volume has sectors that are neither in the wanted snapshot nor in the newest one.
    has_unsaved_data: bool,
    /// True if the head is not all zeros.
    has_head: bool,
    /// True if the volume differs from the newest snapshot beyond the head.
    body_has_changed: bool,
    /// The space that the revert needs in the present top layer.
    needed_bytes: u64,
    /// The space that the revert needs in a new, empty top layer.
    needed_in_new_layer_bytes: u64,
    /// True if the volume differs from the wanted snapshot beyond the head.
    body_differs: bool,
    /// The offsets of the pieces that the revert has to change.
    pieces: Vec<u64>,
}

/// Why a stage of a revert has ended early.
#[derive(Debug, thiserror::Error)]
pub enum RevertError {
    #[error("it was interrupted")]
    Stopped,
    #[error(transparent)]
    LittleRoom(#[from] LittleRoom),
    #[error(transparent)]
    Image(#[from] ImageError),
}

impl From<Stopped> for RevertError {
    fn from(_: Stopped) -> RevertError {
        RevertError::Stopped
    }
}

impl Comparison {
    /// Returns true if the volume is in a state that a revert from the newest snapshot to the wanted one passes
    /// through.
    ///
    /// The revert can then go on without first saving the present state in a snapshot, and nothing is lost.
    pub fn is_on_its_way(&self) -> bool {
        if self.has_unsaved_data {
            return false;
        }
        // A revert clears the head before it changes the body. So a half-changed body with a head is the guest's work.
        let is_mixture = self.body_has_changed && self.body_differs;
        !(is_mixture && self.has_head)
    }

    /// Adjusts the comparison for a snapshot of the present state having been taken, which begins an empty top layer.
    pub fn above_new_snapshot(self) -> Comparison {
        Comparison { needed_bytes: self.needed_in_new_layer_bytes, ..self }
    }

    /// Checks that every copy has enough free space for the revert.
    pub fn check_room(&self, target: &dyn Target) -> Result<(), LittleRoom> {
        for room in target.rooms() {
            room.check(self.needed_bytes)?;
        }
        Ok(())
    }

    fn add(&mut self, piece: &Piece) {
        let differing_bytes = piece.differing_bytes();
        self.differing_bytes += differing_bytes;
        self.lost_bytes += piece.lost_bytes();
        if piece.is_head() {
            self.has_head = !is_zero(&piece.present);
        } else {
            self.body_differs |= differing_bytes > 0;
            self.body_has_changed |= piece.has_changed();
        }
        self.has_unsaved_data |= piece.has_unsaved_data();
        self.needed_bytes += piece.unreserved().iter().map(|run| run.len() as u64).sum::<u64>();
        self.needed_in_new_layer_bytes += piece.needed_in_new_layer_bytes();
        if !piece.steps().is_empty() {
            self.pieces.push(piece.at);
        }
    }
}

/// Compares `target` with the wanted snapshot. Writes nothing.
///
/// `written` has the offsets of the pieces that were written since that snapshot. Without it, all data is read.
pub fn compare(
    target: &mut dyn Target,
    sources: &mut Sources<'_>,
    written: Option<BTreeSet<u64>>,
    watcher: &mut dyn Watcher,
) -> Result<Comparison, RevertError> {
    let offsets = match written {
        Some(mut written) => {
            // The state of the head tells an interrupted revert from a guest's work.
            written.insert(0);
            Vec::from_iter(written)
        }
        None => pieces_with_data(target)?,
    };
    let mut comparison = Comparison::default();
    for_each_piece(JobKind::Compare, target, sources, &offsets, watcher, |_, piece| {
        comparison.add(piece);
        Ok(())
    })?;
    Ok(comparison)
}

/// Durably allocates all the space that [`apply`] needs, without changing the content of `target`.
///
/// After an error the space is freed again, as far as the volume can still be written.
pub fn reserve(
    target: &mut dyn Target,
    sources: &mut Sources<'_>,
    comparison: &Comparison,
    watcher: &mut dyn Watcher,
) -> Result<(), RevertError> {
    if comparison.needed_bytes == 0 {
        return Ok(());
    }
    let mut reserved = Vec::new();
    let result = reserve_pieces(target, sources, comparison, &mut reserved, watcher);
    if result.is_err()
        && let Err(error) = give_back(target, sources, &reserved)
    {
        log::warn!("the room that the revert has reserved stays in use: {error}");
    }
    result
}

/// Makes `target` durably equal to the wanted snapshot.
///
/// After an error the volume may be a mixture of both states.
pub fn apply(
    target: &mut dyn Target,
    sources: &mut Sources<'_>,
    comparison: &Comparison,
    watcher: &mut dyn Watcher,
) -> Result<(), RevertError> {
    let mut piece = Piece::default();
    if comparison.body_differs {
        piece.read(target, sources, 0)?;
        change(target, |target| clear_head(target, &piece))?;
        change(target, |target| target.sync())?;
    }
    let top = sources.top;
    let body = comparison.pieces.strip_prefix(&[0]).unwrap_or(&comparison.pieces);
    if sources.newest.is_none() {
        remove_pieces(target, top, body, watcher)?;
    } else {
        for_each_piece(JobKind::Revert, target, sources, body, watcher, |target, piece| {
            Ok(change(target, |target| piece.take_steps(target, top))?)
        })?;
    }
    change(target, |target| target.sync())?;

    piece.read(target, sources, 0)?;
    // In reverse, so that the disk's first sector is written last.
    for (run, step) in piece.steps().into_iter().rev() {
        change(target, |target| piece.take_step(target, sources.top, run, step))?;
    }
    Ok(change(target, |target| target.sync())?)
}

/// Removes the pieces at `offsets` from the top layer. That reverts them to the newest snapshot without any read.
fn remove_pieces(
    target: &mut dyn Target,
    top: Layer,
    offsets: &[u64],
    watcher: &mut dyn Watcher,
) -> Result<(), RevertError> {
    let size_bytes = target.volume().size_bytes();
    let mut pass = Pass::new(JobKind::Revert, Some(offsets.len() as u64 * PIECE_BYTES), watcher);
    pass.check()?;
    for &at in offsets {
        change(target, |target| target.remove_top(top, at..size_bytes.min(at + PIECE_BYTES)))?;
        pass.advance_by(PIECE_BYTES)?;
    }
    Ok(())
}

/// Does the work of [`reserve`], and adds the offset of each piece that it writes to `reserved`.
fn reserve_pieces(
    target: &mut dyn Target,
    sources: &mut Sources<'_>,
    comparison: &Comparison,
    reserved: &mut Vec<u64>,
    watcher: &mut dyn Watcher,
) -> Result<(), RevertError> {
    let mut guard = RoomGuard::new();
    for_each_piece(JobKind::Reserve, target, sources, &comparison.pieces, watcher, |target, piece| {
        let runs = piece.unreserved();
        if runs.is_empty() {
            return Ok(());
        }
        guard.allow(runs.iter().map(|run| run.len() as u64).sum(), || target.rooms())?;
        reserved.push(piece.at);
        // Zeros are encrypted like other data, so they take space, too.
        let present = Plaintext { at: piece.at, bytes: &mut piece.present };
        Ok(change(target, |target| target.write_runs(present.parts(runs).collect()))?)
    })?;
    Ok(change(target, |target| target.sync())?)
}

/// Reads the pieces at `offsets`, and gives each to `work`. Another thread reads the snapshots ahead.
fn for_each_piece(
    job: JobKind,
    target: &mut dyn Target,
    sources: &mut Sources<'_>,
    offsets: &[u64],
    watcher: &mut dyn Watcher,
    mut work: impl FnMut(&mut dyn Target, &mut Piece) -> Result<(), RevertError>,
) -> Result<(), RevertError> {
    let size_bytes = target.volume().size_bytes();
    let top = sources.top;
    let mut pass = Pass::new(job, Some(offsets.len() as u64 * PIECE_BYTES), watcher);
    let (done, spare) = mpsc::channel::<Piece>();
    let read_ahead = move |&at: &u64| {
        let mut piece = spare.try_recv().unwrap_or_default();
        piece.read_snapshots(sources, at, size_bytes)?;
        Ok::<_, RevertError>(piece)
    };
    thread::scope(|scope| {
        let flight = Flight::start(scope, 1, offsets.iter().map(read_ahead), Ok).map_err(ImageError::Thread)?;
        pass.check()?;
        while let Some(mut piece) = pass.next_piece(&flight)? {
            piece.read_present(target, top)?;
            work(target, &mut piece)?;
            // After the last piece the memory is of no more use.
            let _ = done.send(piece);
            pass.advance_by(PIECE_BYTES)?;
        }
        Ok(())
    })
}

/// Frees the blocks that were reserved in the pieces at the offsets `reserved`, without changing the content of
/// `target`.
fn give_back(target: &mut dyn Target, sources: &mut Sources<'_>, reserved: &[u64]) -> Result<(), ImageError> {
    let mut piece = Piece::default();
    for &at in reserved {
        piece.read(target, sources, at)?;
        for (run, step) in piece.steps_back() {
            change(target, |target| piece.take_step(target, sources.top, run, step))?;
        }
    }
    change(target, |target| target.sync())
}

/// Makes the head read as zeros. Allocated blocks are overwritten instead of freed, because they are written again at
/// the end.
fn clear_head(target: &mut dyn Target, head: &Piece) -> io::Result<()> {
    for run in head.data_without_room() {
        target.zero(head.placed(&run))?;
    }
    for run in head.data_with_room() {
        target.write_data(head.placed(&run).start, &mut vec![0; run.len()])?;
    }
    Ok(())
}

/// The offsets of the pieces in which any layer may have data.
fn pieces_with_data(target: &mut dyn Target) -> Result<Vec<u64>, ImageError> {
    let size_bytes = target.volume().size_bytes();
    let pieces = Pieces::of(0..size_bytes).found_by(|at| next_piece(target, at));
    pieces.map(|piece| piece.map(|piece| piece.start)).collect()
}

/// Returns the offset of the first piece from `at` on in which any layer may have data, or the volume's size if there
/// is none.
fn next_piece(target: &mut dyn Target, at: u64) -> Result<u64, ImageError> {
    let size_bytes = target.volume().size_bytes();

    let found = target.next_stored(at, size_bytes).map_err(|error| data_error(target.volume(), error))?;
    Ok(if found < size_bytes { found - found % BUFFER_BYTES as u64 } else { size_bytes })
}

/// Runs `make` on the target, and adds the volume's name to its error.
fn change(target: &mut dyn Target, make: impl FnOnce(&mut dyn Target) -> io::Result<()>) -> Result<(), ImageError> {
    make(target).map_err(|error| data_error(target.volume(), error))
}

const _: () = assert!(HEAD_BYTES == BUFFER_BYTES, "the head is the first piece");
const _: () = assert!(CHANGE_UNIT_BYTES == BUFFER_BYTES as u64, "writes are told by the piece");
