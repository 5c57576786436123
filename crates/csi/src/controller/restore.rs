//! Makes a volume from a snapshot: the controller decrypts the ranges that have data, and writes them with the new volume's key.
//!
//! The new `Volume` names its source from its first moment, and how much of it is copied and durable. Invariant: no call reports the
//! volume before that is all. After a restart of the controller, the next call goes on from there.

use std::time::{Duration, Instant};

use tonic::{Code, Status};

use super::ControllerService;
use super::fills::Fill;
use super::opener::Opener;
use super::snapshots::{SnapshotId, no_snapshot, sealed};
use crate::messages::{CapacityRange, VolumeContentSource};
use crate::request::{UNIT_BYTES, missing, no_volume, of_store, required};
use block_io::size::{exact, rounded};
use crypto::derive::key_check;
use crypto::xts::XtsKey;
use provision::in_cluster;
use replication::View;
use replication::view::Snapshot;
use view_store::kubernetes::{Size, Source, Spec, VolumeName};
use volume::image::content::VolumeContent;

/// The id of the snapshot that a request names as the source.
pub fn snapshot_id(source: &VolumeContentSource) -> Result<&str, Status> {
    match (&source.snapshot, source.volume) {
        (Some(snapshot), _) => required("snapshot_id", &snapshot.snapshot_id),
        (None, Some(_)) => Err(Status::invalid_argument("volumes cannot be cloned yet: restore a snapshot instead")),
        (None, None) => Err(missing("volume_content_source.snapshot")),
    }
}

/// A snapshot, and all that is needed to read it.
pub struct Origin {
    id: SnapshotId,
    snapshot: Snapshot,
    /// Of the snapshot's volume, as are the view and the key.
    spec: Spec,
    view: View,
    key: XtsKey,
}

impl Origin {
    /// # Errors
    ///
    /// NOT_FOUND if there is no such snapshot.
    pub fn find(controller: &ControllerService, text: &str) -> Result<Origin, Status> {
        let id = SnapshotId::parse(text).ok_or_else(|| no_snapshot(text))?;
        let (spec, view) = controller.with_copies(&id.volume)?.ok_or_else(|| no_snapshot(text))?;
        let snapshot = sealed(&view, &id.name).ok_or_else(|| no_snapshot(text))?.clone();
        let key = controller.key_of(&id.volume, &spec, view.volume)?;
        Ok(Origin { id, snapshot, spec, view, key })
    }

    /// Makes the spec of an empty volume that of one with this source. `key` is the new volume's.
    ///
    /// # Errors
    ///
    /// OUT_OF_RANGE if it is to be smaller than the snapshot, and INVALID_ARGUMENT for another sector size.
    pub fn adapt(self, new: Spec, range: Option<CapacityRange>, key: &XtsKey) -> Result<Spec, Status> {
        let (id, Snapshot { layer, size_bytes, .. }) = (self.id, self.snapshot);
        let is_open = range.is_none_or(|range| range.required_bytes == 0);
        let size = if is_open { size_bytes.next_multiple_of(UNIT_BYTES) } else { new.size.0 };
        if size < size_bytes || !super::is_in_range(range, size) {
            let what = format!("snapshot {id} has {}, and a volume from it cannot be smaller", exact(size_bytes));
            return Err(Status::out_of_range(what));
        }
        // Partition tables count in sectors.
        if new.sector_size != self.spec.sector_size {
            return Err(Status::invalid_argument(format!(
                "snapshot {id} has sectors of {} bytes: use a StorageClass with that sectorSize",
                self.spec.sector_size
            )));
        }
        // The provisioner can be faster than the controller that replaces a copied annotation.
        if self.spec.has_own_key && key_check(key, self.view.volume) == key_check(&self.key, self.view.volume) {
            return Err(Status::unavailable(
                "the claim names the key of the snapshot's disk, and waits for one of its own",
            ));
        }
        let source = Source { snapshot: id.to_string(), layer, size_bytes, copied_bytes: 0 };
        Ok(Spec { size: Size(size), source: Some(source), ..new })
    }
}

impl ControllerService {
    /// Returns when a volume has all of its source.
    ///
    /// # Errors
    ///
    /// ABORTED while the copying goes on. NOT_FOUND if the source is gone: then so is the volume, as Kubernetes does not know of it.
    pub(super) fn fill(&self, volume: &VolumeName, key: XtsKey) -> Result<(), Status> {
        // A fill that ends between the two must not be started again.
        let running = self.fills.of(volume);
        let (spec, view) =
            self.with_copies(volume)?.ok_or_else(|| Status::aborted("the volume was deleted meanwhile"))?;
        let is_wanted = running.is_some() || spec.is_being_filled();
        let Some(source) = spec.source.filter(|_| is_wanted) else { return Ok(()) };
        let fill = match running {
            Some(fill) => fill,
            None => {
                let origin = Origin::find(self, &source.snapshot).and_then(|origin| {
                    if origin.snapshot.layer == source.layer { Ok(origin) } else { Err(no_snapshot(&source.snapshot)) }
                });
                let origin = match origin {
                    Err(gone) if gone.code() == Code::NotFound => {
                        return self.destroy(volume, view, Some(&key)).and(Err(gone));
                    }
                    origin => origin?,
                };
                let (opener, name) = (self.opener.clone(), volume.clone());
                self.fills
                    .start(volume, origin.id.clone(), move |fill| copy(&opener, &origin, (&name, &view, &key), fill))?
            }
        };
        match self.fills.wait(&fill, CALL_TIME) {
            // After other codes, the provisioner would forget a volume whose claim is deleted.
            Some(result) => result.map_err(|error| Status::unavailable(error.message())),
            None => Err(Status::aborted(format!(
                "volume {volume} is being filled from its snapshot, and has {} of {}",
                rounded(fill.reached_bytes().max(source.copied_bytes)),
                rounded(source.size_bytes)
            ))),
        }
    }
}

/// Copies what the volume lacks.
fn copy(
    opener: &Opener,
    origin: &Origin,
    (name, view, key): (&VolumeName, &View, &XtsKey),
    fill: &Fill,
) -> Result<(), Status> {
    let began = Instant::now();
    let object = in_cluster(name, &opener.cluster);
    let mut from = opener.read(&origin.id, &origin.view, &origin.key)?;
    let claimed = opener.open(name, view, key)?.claim();
    let mut claimed = claimed.map_err(|error| Status::unavailable(error.to_string()))?;
    // Only under the claim is it certain that no other controller has finished, and that no guest has written since.
    let source =
        object.spec().map_err(of_store).and_then(|spec| spec.source.ok_or_else(|| no_volume(&name.to_string())));
    let copied = source.and_then(|Source { copied_bytes, size_bytes, .. }| {
        let note = |bytes| object.note_copied(bytes).map_err(of_store);
        copy_data(&mut from, &mut claimed.content, copied_bytes..size_bytes, fill, note)
    });
    let released = claimed.release().map_err(unwritten);
    copied.and(released)?;
    object.note_copied(origin.snapshot.size_bytes).map_err(of_store)?;
    log::info!("filled volume {name} from snapshot {} in {:.1?}", origin.id, began.elapsed());
    Ok(())
}

/// Copies the data in a range, where the target has zeros or the same data. `note` hears how far it is durable, short of the end.
fn copy_data(
    from: &mut impl VolumeContent,
    to: &mut impl VolumeContent,
    range: std::ops::Range<u64>,
    fill: &Fill,
    note: impl Fn(u64) -> Result<(), Status>,
) -> Result<(), Status> {
    let unread = |error| Status::unavailable(format!("cannot read the snapshot: {error}"));
    let mut buffer = vec![0; PIECE_BYTES];
    let (mut at, mut unflushed_bytes, mut noted) = (range.start, 0, Instant::now());
    while at < range.end {
        fill.reach(at)?;
        at = from.next_data(at, range.end).map_err(unread)?;
        let piece = &mut buffer[..(range.end - at).min(PIECE_BYTES as u64) as usize];
        if piece.is_empty() {
            break;
        }
        from.read(at, piece).map_err(unread)?;
        to.write(at, piece).map_err(unwritten)?;
        (at, unflushed_bytes) = (at + piece.len() as u64, unflushed_bytes + piece.len());
        if unflushed_bytes >= UNFLUSHED_BYTES_MAX && at < range.end {
            to.sync().map_err(unwritten)?;
            unflushed_bytes = 0;
            if noted.elapsed() >= NOTE_INTERVAL {
                // Only a restart needs the note, and the copying needs no API server.
                note(at).unwrap_or_else(|error| log::debug!("{}", error.message()));
                noted = Instant::now();
            }
        }
    }
    to.sync().map_err(unwritten)
}

fn unwritten(error: std::io::Error) -> Status {
    Status::unavailable(format!("cannot write the new volume: {error}"))
}

/// How long a call waits for the copying. The provisioner gives it a minute.
const CALL_TIME: Duration = Duration::from_secs(30);
const PIECE_BYTES: usize = 4 << 20;
/// The writer keeps these in memory.
const UNFLUSHED_BYTES_MAX: usize = 16 << 20;
const NOTE_INTERVAL: Duration = Duration::from_secs(10);
