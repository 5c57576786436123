//! Makes a volume equal to one of its snapshots, by changing only the blocks that differ.
//!
//! A revert has three stages:
//!
//! 1. [`compare`] finds what differs, and how much room that needs. It writes nothing.
//! 2. [`reserve`] takes this room on every copy, by writing the *present* content of these blocks to the top layer. The guest's disk
//!    stays as it is, so this stage can give up when a file system runs short.
//! 3. [`apply`] changes the disk. It only overwrites, zeroes and removes blocks of the top layer, so it needs no more room.
//!
//! As in an import, the head of the disk is cleared before the first other change and is written last. So a revert that ends early
//! leaves no disk that looks complete. No record is kept of a revert: the next one compares again, and finds what is left to do.

mod piece;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::ControlFlow;

use super::content::{VolumeContent, data_error};
use super::{BUFFER_BYTES, HEAD_BYTES, ImageError, Progress, Target, data_bytes};
use crate::room::{LittleRoom, RoomGuard};
use block_io::holes::is_zero;
use model::Layer;
use piece::Piece;

/// The snapshots that a revert reads.
pub struct Sources<'a> {
    /// What the volume is to have. Beyond the size of this snapshot, the volume gets zeros.
    pub wanted: &'a mut dyn VolumeContent,
    /// The newest snapshot, which shows where the top layer has nothing. None if that is the wanted one.
    pub newest: Option<&'a mut dyn VolumeContent>,
    /// The layer that began with the newest snapshot.
    pub top: Layer,
}

/// How a volume differs from the wanted snapshot.
#[derive(Debug, Default)]
pub struct Comparison {
    /// The sectors that differ, in bytes.
    pub differing_bytes: u64,
    /// True if the volume has sectors that are neither in the wanted snapshot nor in the newest one.
    has_unsaved_data: bool,
    /// True if the head is not all zeros.
    has_head: bool,
    /// True if the volume differs from the newest snapshot beyond the head.
    body_has_changed: bool,
    /// The room that the revert needs in the present top layer.
    needed_bytes: u64,
    /// The room that it needs in an empty one.
    needed_in_new_layer_bytes: u64,
    /// True if the volume differs from the wanted snapshot beyond the head.
    body_differs: bool,
    /// The starts of the pieces in which the revert has something to do.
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

/// Hears how far a stage is, and may stop it.
pub type Watcher<'a> = &'a mut dyn FnMut(Progress) -> ControlFlow<()>;

impl Comparison {
    /// Whether the volume is in a state that this revert passes on its way from the newest snapshot. Nothing is lost then if the
    /// revert goes on without another snapshot.
    pub fn is_on_its_way(&self) -> bool {
        let is_mixture = self.body_has_changed && self.body_differs;
        !(self.has_unsaved_data || is_mixture && self.has_head)
    }

    /// The comparison that holds after a snapshot of the present state, which begins an empty top layer.
    pub fn above_new_snapshot(self) -> Comparison {
        Comparison { needed_bytes: self.needed_in_new_layer_bytes, ..self }
    }

    /// Checks that every copy has the room for the revert.
    ///
    /// # Errors
    ///
    /// [`LittleRoom`].
    pub fn check_room(&self, target: &dyn Target) -> Result<(), LittleRoom> {
        target.rooms().iter().try_for_each(|room| room.check(self.needed_bytes))
    }

    fn add(&mut self, piece: &Piece) {
        let differing_bytes = piece.differing_bytes();
        self.differing_bytes += differing_bytes;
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

    /// Tells the watcher that `done` of the pieces are done.
    fn report(&self, done: usize, watcher: Watcher<'_>) -> Result<(), RevertError> {
        let total_bytes = Some((self.pieces.len() * BUFFER_BYTES) as u64);
        report(Progress { done_bytes: (done * BUFFER_BYTES) as u64, total_bytes }, watcher)
    }
}

/// Compares `target` with the wanted snapshot. Writes nothing.
pub fn compare(
    target: &mut dyn Target,
    sources: &mut Sources<'_>,
    watcher: Watcher<'_>,
) -> Result<Comparison, RevertError> {
    let size_bytes = target.volume().size_bytes();
    let total_bytes = data_bytes(0..size_bytes, |at| next_piece(target, at))?;
    let mut comparison = Comparison::default();
    let mut piece = Piece::default();
    let mut done_bytes = 0;
    let mut at = next_piece(target, 0)?;
    while at < size_bytes {
        report(Progress { done_bytes, total_bytes: Some(total_bytes.max(done_bytes)) }, watcher)?;
        piece.read(target, sources, at)?;
        comparison.add(&piece);
        done_bytes += BUFFER_BYTES as u64;
        at = next_piece(target, at + BUFFER_BYTES as u64)?;
    }
    Ok(comparison)
}

/// Takes all the room that [`apply`] needs, durably. The content of `target` stays as it is.
///
/// # Errors
///
/// [`RevertError`]. The room is given back then, as far as the volume can still be written.
pub fn reserve(
    target: &mut dyn Target,
    sources: &mut Sources<'_>,
    comparison: &Comparison,
    watcher: Watcher<'_>,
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
/// # Errors
///
/// [`RevertError`]. The volume may be a mixture of both states.
pub fn apply(
    target: &mut dyn Target,
    sources: &mut Sources<'_>,
    comparison: &Comparison,
    watcher: Watcher<'_>,
) -> Result<(), RevertError> {
    let mut piece = Piece::default();
    if comparison.body_differs {
        piece.read(target, sources, 0)?;
        change(target, |target| clear_head(target, &piece))?;
        change(target, |target| target.sync())?;
    }
    for (done, &at) in comparison.pieces.iter().enumerate().filter(|(_, at)| **at > 0) {
        comparison.report(done, watcher)?;
        piece.read(target, sources, at)?;
        for (run, step) in piece.steps() {
            change(target, |target| piece.take_step(target, sources.top, run, step))?;
        }
    }
    change(target, |target| target.sync())?;

    piece.read(target, sources, 0)?;
    // The first sector last.
    for (run, step) in piece.steps().into_iter().rev() {
        change(target, |target| piece.take_step(target, sources.top, run, step))?;
    }
    Ok(change(target, |target| target.sync())?)
}

/// Adds the start of each piece that it writes to `reserved`.
fn reserve_pieces(
    target: &mut dyn Target,
    sources: &mut Sources<'_>,
    comparison: &Comparison,
    reserved: &mut Vec<u64>,
    watcher: Watcher<'_>,
) -> Result<(), RevertError> {
    let mut guard = RoomGuard::new();
    let mut piece = Piece::default();
    for (done, &at) in comparison.pieces.iter().enumerate() {
        comparison.report(done, watcher)?;
        piece.read(target, sources, at)?;
        let runs = piece.unreserved();
        if runs.is_empty() {
            continue;
        }
        guard.allow(runs.iter().map(|run| run.len() as u64).sum(), || target.rooms())?;
        reserved.push(at);
        for run in runs {
            // Zeros are sealed like other data, so they take room, too.
            let start = piece.placed(&run).start;
            change(target, |target| target.write_data(start, &mut piece.present[run]))?;
        }
    }
    Ok(change(target, |target| target.sync())?)
}

/// Frees the reserved blocks of some pieces. The content of `target` stays as it is.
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

/// Makes the head read as zeros. Blocks that have their room keep it, as they are written again at the end.
fn clear_head(target: &mut dyn Target, head: &Piece) -> io::Result<()> {
    for run in head.data_without_room() {
        target.zero(head.placed(&run))?;
    }
    for run in head.data_with_room() {
        target.write_data(head.placed(&run).start, &mut vec![0; run.len()])?;
    }
    Ok(())
}

/// The start of the first piece from `at` on in which any layer may have data. Elsewhere all snapshots have zeros.
fn next_piece(target: &mut dyn Target, at: u64) -> Result<u64, ImageError> {
    let size_bytes = target.volume().size_bytes();
    if at >= size_bytes {
        return Ok(size_bytes);
    }
    let found = target.next_stored(at, size_bytes).map_err(|error| data_error(target.volume(), error))?;
    Ok(if found < size_bytes { found - found % BUFFER_BYTES as u64 } else { size_bytes })
}

/// Makes a change, and names the volume in its error.
fn change(target: &mut dyn Target, make: impl FnOnce(&mut dyn Target) -> io::Result<()>) -> Result<(), ImageError> {
    make(target).map_err(|error| data_error(target.volume(), error))
}

fn report(progress: Progress, watcher: Watcher<'_>) -> Result<(), RevertError> {
    match watcher(progress) {
        ControlFlow::Continue(()) => Ok(()),
        ControlFlow::Break(()) => Err(RevertError::Stopped),
    }
}

const _: () = assert!(HEAD_BYTES == BUFFER_BYTES, "the head is the first piece");
