//! Checks that the fill will succeed, before a clone replaces a volume that is in use. There is no way back afterwards.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use crate::operations::{Watcher, backup};
use crate::orders::{Order, Terms, give};
use crate::{Handle, Kind, ManagerError};
use admin::messages::{ScrubLine, ScrubOutcome, ScrubRequest};
use block_io::pass::JobKind;
use block_io::size;
use disk_format::LockMode;
use disk_format::layers::read_list;
use model::{Member, NodeName};
use process::wait::{FOREVER, try_poll_until};
use replication_io::each;
use replication_io::transport::{self, OpenError};
use volume::Volume;
use volume::room::{LittleRoom, Room};

/// Why a volume cannot get a new key while it is in use.
#[derive(Debug, thiserror::Error)]
pub enum Unready {
    #[error("it still reads its origin: run `sealblk disk fill` for it first")]
    Unfilled,
    #[error("the copy on node {0} is not in sync: see `sealblk disk status`")]
    CopyOutOfSync(NodeName),
    #[error(transparent)]
    NodeAway(OpenError),
    #[error("its data does not fit twice: {0}")]
    LittleRoom(LittleRoom),
    #[error("{} are damaged: see `sealblk disk scrub --repair`", size::rounded(*.bytes))]
    Damaged { bytes: u64 },
    #[error("not all copies could be compared: see `sealblk disk scrub`")]
    Uncompared,
}

/// Checks all that takes no time: the origin, the copies, and the room for a clone.
pub fn check_ready(volume: &Handle) -> Result<(), ManagerError> {
    let rooms = match volume.kind()? {
        Kind::Folder(dir) | Kind::OneCopy(dir) => {
            if read_list(dir)?.origin().is_some() {
                return Err(unready(volume, Unready::Unfilled));
            }
            Room::of_folder(&Volume::on_standby(dir, volume.key()?, LockMode::Shared)?)
        }
        Kind::Copies(replicated) => {
            let view = replicated.view()?;
            if view.origin.is_some() {
                return Err(unready(volume, Unready::Unfilled));
            }
            if let Some(node) = view.copy_out_of_sync() {
                return Err(unready(volume, Unready::CopyOutOfSync(node.clone())));
            }
            let configs = replicated.host()?.tls.current();
            let deadline = Instant::now() + ANSWER_TIME;
            let measure = |Member { node, address, .. }: &Member| {
                let space = transport::measure(address, node, &configs, Some(view.volume), deadline)?;
                Ok(Room::of_copy(node.clone(), space))
            };
            let rooms: Result<Vec<Room>, OpenError> = each(view.present().collect(), measure).into_iter().collect();
            rooms.map_err(|error| unready(volume, Unready::NodeAway(error)))?
        }
    };
    for room in rooms {
        room.check(room.used_bytes()).map_err(|error| unready(volume, Unready::LittleRoom(error)))?;
    }
    Ok(())
}

/// Reads all copies, because a deleted volume has no writer that heals a block. Then waits until no backup runs.
pub fn scrub_and_await_backups(volume: &Handle, progress: &mut dyn Watcher) -> Result<(), ManagerError> {
    let progress = RefCell::new(progress);
    let watcher = |line| {
        if let ScrubLine::Progress { position, size, data } = line {
            progress.borrow_mut().advanced(JobKind::Scrub.at(position, size).with_data(data));
        }
        true
    };
    let order = Order::Scrub(ScrubRequest { repair: false, trust: None, rate: None });
    let outcome: ScrubOutcome = give(volume, &order, Terms { watcher: &watcher, ..Terms::default() })?;
    if outcome.left_bytes > 0 {
        return Err(unready(volume, Unready::Damaged { bytes: outcome.left_bytes }));
    }
    // A single copy is only read.
    if outcome.members.len() > 1 && !outcome.is_equal() {
        return Err(unready(volume, Unready::Uncompared));
    }

    if backup::is_under_way(volume)? {
        progress.borrow_mut().trouble("waiting for the end of a backup");
    }
    let has_ended = || backup::is_under_way(volume).map(|is_under_way| !is_under_way);
    try_poll_until(BACKUP_LOOK, FOREVER, has_ended)?;
    Ok(())
}

fn unready(volume: &Handle, reason: Unready) -> ManagerError {
    ManagerError::UnreadyForKey { place: volume.to_string(), reason: Box::new(reason) }
}

const ANSWER_TIME: Duration = Duration::from_secs(5);
const BACKUP_LOOK: Duration = Duration::from_secs(1);
