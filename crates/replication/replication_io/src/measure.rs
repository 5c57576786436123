//! Measures the copies of a volume: how much room their file systems have, and when they were written last.
//!
//! Nothing is claimed or locked, so this works while another process serves the volume.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use uuid::Uuid;

use super::errands::Errands;
use super::wire::FreeSpace;
use super::{each, transport};
use crate::copy::shared_replica::SharedReplica;
use crate::own_drive::OwnDrive;
use admin::snapshots::SnapshotList;
use disk_format::{DamageNotes, LockMode, Store, StoreError, sums};
use model::{Member, NodeName, View};
use tls::Configs;

/// Measures the copies of one volume.
pub struct Measuring<'a> {
    pub volume: Uuid,
    /// The name of this node.
    pub node: &'a NodeName,
    /// The folder of the copy on this node, which is measured without its replica.
    pub dir: Option<&'a Path>,
    /// That copy, if this process has it open.
    pub open: Weak<SharedReplica>,
    pub configs: &'a Arc<Configs>,
    /// How long a replica may take to answer.
    pub timeout: Duration,
}

/// The free space and the modification time of one copy.
#[derive(Clone, Debug)]
pub struct Measurement {
    pub node: NodeName,
    pub space: FreeSpace,
    /// The copy's [`Store::modified`], converted to this node's clock. `None` if the copy cannot tell.
    pub modified: Option<SystemTime>,
}

/// Why a copy was not measured.
#[derive(Debug, thiserror::Error)]
pub enum MeasureError {
    #[error(transparent)]
    Remote(#[from] transport::OpenError),
    #[error(transparent)]
    Own(#[from] StoreError),
    #[error("its drive does not answer")]
    Hanging,
}

impl MeasureError {
    /// Whether the copy's node has answered, and has not got at the copy's files.
    pub fn is_of_files(&self) -> bool {
        match self {
            MeasureError::Remote(error) => matches!(error, transport::OpenError::Refused { .. }) && !error.is_too_old(),
            MeasureError::Own(_) => true,
            MeasureError::Hanging => false,
        }
    }

    fn is_denied(&self) -> bool {
        matches!(self, MeasureError::Own(error) if error.is_denied())
    }
}

impl Measuring<'_> {
    /// Measures the copies of all `members` in parallel. Copies that do not answer are left out.
    pub fn copies(&self, members: Vec<Member>) -> Vec<Measurement> {
        self.try_copies(members).into_iter().flatten().collect()
    }

    /// As [`copies`](Self::copies), with a result for each member.
    pub fn try_copies(&self, members: Vec<Member>) -> Vec<Result<Measurement, MeasureError>> {
        each(members, |member| {
            self.copy(&member)
                .inspect_err(|error| log::debug!("cannot measure the copy on node {}: {error}", member.node))
        })
    }

    fn copy(&self, member: &Member) -> Result<Measurement, MeasureError> {
        let asked = SystemTime::now();
        let ask_replica = || {
            let deadline = Instant::now() + self.timeout;
            transport::measure(&member.address, &member.node, self.configs, Some(self.volume), deadline)
        };
        let space = match self.dir {
            Some(dir) if member.node == *self.node => match own_folder(dir, self.open.clone()) {
                // A writer's sandbox does not cover a drive that was mounted after its start.
                Err(error) if error.is_denied() => ask_replica()?,
                measured => measured?,
            },
            _ => ask_replica()?,
        };
        let modified = modified_by_own_clock(&space, asked, SystemTime::now());
        Ok(Measurement { node: member.node.clone(), space, modified })
    }
}

/// Measures the copy on this node, unless its drive hangs.
fn own_folder(dir: &Path, open: Weak<SharedReplica>) -> Result<FreeSpace, MeasureError> {
    static ERRANDS: Errands = Errands::new();
    let dir = dir.to_owned();
    let measure = move || Ok(with_open_copy(folder(&dir)?, open.upgrade().as_deref()));
    ERRANDS.run(measure).unwrap_or(Err(MeasureError::Hanging))
}

/// Adds to the measurement of a folder what only the process knows that has the copy `open`.
pub(crate) fn with_open_copy(space: FreeSpace, open: Option<&SharedReplica>) -> FreeSpace {
    let Some(copy) = open.map(SharedReplica::copy) else { return space };
    FreeSpace { lacks_files: copy.has_unlinked_files(), has_sums: space.has_sums && !copy.has_given_sums_up(), ..space }
}

/// Lists the snapshots of `view`, with their space in this node's copy in `dir`.
///
/// If the copy's drive hangs, the list has no sizes, and names the drive as the obstacle of any merge.
pub fn snapshots(view: &View, dir: Option<&Path>) -> SnapshotList {
    let unmeasured = SnapshotList::of(view.committed_snapshots(), None);
    let Some(drive) = dir.map(OwnDrive::of) else { return unmeasured };
    let view = view.clone();
    let measure = move |dir: &Path| SnapshotList::of(view.committed_snapshots(), Some(dir));
    let measured = drive.check().and_then(|()| drive.run(measure));
    measured.unwrap_or_else(|hangs| SnapshotList { merge_obstacle: Some(hangs.to_string()), ..unmeasured })
}

/// Measures the volume or the copy in the folder `dir`.
pub fn folder(dir: &Path) -> Result<FreeSpace, StoreError> {
    let store = Store::open(dir, LockMode::Inspect)?;
    let sectors = store.sector_file();
    // The sectors may be in a file on another file system.
    let place = if sectors.path().is_file() { sectors.path() } else { dir };
    Ok(FreeSpace {
        copy_bytes: store.allocated_bytes()?,
        modified_ns: store.modified().and_then(nanoseconds),
        clock_ns: nanoseconds(SystemTime::now()),
        made_s: made_s(dir),
        has_sums: sums::has_sums(dir)? && !sums::are_missing(dir)?,
        unchecked_bytes: sums::unchecked_bytes(dir).ok(),
        damage: DamageNotes::read(dir),
        size_max_bytes: store.size_max_bytes().ok(),
        ..file_system(place)?
    })
}

/// When the copy in `dir` was made, in seconds since 1970. Without the time of the folder's birth, this is when its
/// superblock was last written.
pub(crate) fn made_s(dir: &Path) -> Option<u64> {
    let born = dir.metadata().and_then(|folder| folder.created());
    let written = dir.join(disk_format::SUPERBLOCK_FILE).metadata().and_then(|file| file.modified());
    let made = born.into_iter().chain(written).min()?;
    Some(made.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs())
}

/// Measures the file system that `path` is on.
pub fn file_system(path: &Path) -> Result<FreeSpace, StoreError> {
    let failed =
        |errno: rustix::io::Errno| StoreError::Io { action: "measure", path: path.to_owned(), source: errno.into() };
    let status = rustix::fs::statvfs(path).map_err(failed)?;
    Ok(FreeSpace {
        free_bytes: status.f_bavail.saturating_mul(status.f_frsize),
        total_bytes: Some(status.f_blocks.saturating_mul(status.f_frsize)),
        ..FreeSpace::default()
    })
}

/// The space that bulk writers leave to the guests on a file system of this size: a twentieth, and at most 4 GiB.
pub fn margin_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 20).min(4 << 30)
}

/// Converts the modification time of a copy to this node's clock. The copy was measured between `asked` and `answered`.
///
/// If both clocks agree, the result is the same at each call. Otherwise it is corrected, and errs towards the present.
fn modified_by_own_clock(space: &FreeSpace, asked: SystemTime, answered: SystemTime) -> Option<SystemTime> {
    let modified = SystemTime::UNIX_EPOCH + Duration::from_nanos(space.modified_ns?);
    let clock = SystemTime::UNIX_EPOCH + Duration::from_nanos(space.clock_ns?);
    if modified == SystemTime::UNIX_EPOCH || (asked..=answered).contains(&clock) {
        return Some(modified);
    }
    let age = clock.duration_since(modified).unwrap_or_default();
    answered.checked_sub(age)
}

pub(crate) fn nanoseconds(time: SystemTime) -> Option<u64> {
    time.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_of_a_node_with_a_wrong_clock_is_corrected() {
        let at = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let convert = |modified_s: u64, clock_s: u64| {
            let space = FreeSpace {
                modified_ns: nanoseconds(at(modified_s)),
                clock_ns: nanoseconds(at(clock_s)),
                ..FreeSpace::default()
            };
            modified_by_own_clock(&space, at(1000), at(1002))
        };
        assert_eq!(convert(900, 1001), Some(at(900)));
        assert_eq!(convert(400, 500), Some(at(902)));
        assert_eq!(convert(1900, 2000), Some(at(902)));
        assert_eq!(convert(0, 500), Some(at(0)), "a new copy");
        assert_eq!(modified_by_own_clock(&FreeSpace::default(), at(1000), at(1002)), None, "an older replica");
    }
}
