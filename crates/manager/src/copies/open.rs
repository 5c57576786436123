//! Opens a replicated volume, on a node that has a copy or on one that has none.
//!
//! A node with a copy reads from it what the volume is. A node without one asks the members, and stores nothing. Either
//! way the key is checked before this node can become the writer.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::origin::{self, Host};
use super::{ManagerError, Views, lookup};
use block_io::EngineKind;
use block_io::statistics::ClaimRef;
use crypto::derive::WriterKey;
use crypto::xts::XtsKey;
use disk_format::{Cipher, StoreError};
use model::{NodeName, View};
use ownership::copies::{Copies, CopyPlace, Plan, Sharing};
use replication::message::PAYLOAD_BYTES_MAX;
use replication::writer::{self, BelowMin, ResyncRate, StopReason};
use replication_io::writer::{AttachError, ScrubSchedule, Setup};
use tls::{Configs, Reloading};
use volume::{Location, Volume, VolumeError};

/// Which volume to open, and for whom.
pub struct Opening<'a> {
    /// The stored view.
    pub view: &'a View,
    pub views: Views,
    pub key: Option<&'a XtsKey>,
    /// The name of this node.
    pub node: NodeName,
    pub tls: Arc<Reloading>,
    /// The folder of the copy on this node, if that is known. The node has to be a member then.
    pub dir: Option<PathBuf>,
    /// Otherwise the folder in which members keep their copies.
    pub root: &'a Path,
    /// The socket of the virtual machine. Without one it is only the name of the admin socket beside it.
    pub socket: PathBuf,
    /// The claim of a cluster that the volume is for.
    pub claim: Option<ClaimRef>,
    pub options: Options,
    /// Hears why the writer has stopped, if not because of a new one. Requests get no answer from then on.
    pub end: fn(&Location, StopReason),
}

/// How to serve the volume. The defaults are for a program: as `sealblk serve`, but with one queue, and writes fail rather than wait
/// for copies.
pub struct Options {
    /// How to do I/O on the copy of this node. None for what suits it.
    pub engine: Option<EngineKind>,
    pub queues: u16,
    /// How long a copy may take to answer before the volume continues without it.
    pub peer_timeout: Duration,
    pub below_min: BelowMin,
    pub resync_rate: ResyncRate,
    pub scrub: Option<ScrubSchedule>,
    pub sharing: Sharing,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            engine: None,
            queues: 1,
            peer_timeout: Duration::from_secs(3),
            below_min: BelowMin::Error,
            resync_rate: ResyncRate { min: 16 << 20, max: 1 << 30 },
            scrub: None,
            sharing: Sharing::InTurn,
        }
    }
}

/// A volume that this process may claim, and has not.
pub struct Opened {
    pub volume: Arc<Volume>,
    pub copies: Copies,
}

/// Opens a volume. Checks everything that would keep this process from using it, and claims nothing.
pub fn open(opening: Opening<'_>) -> Result<Opened, ManagerError> {
    let Opening { view, views, key, node, tls, dir, root, socket, claim, options, end } = opening;
    let is_member = view.member_on(&node).is_some();
    let copy = match dir {
        Some(dir) => CopyPlace::Always(dir),
        None => CopyPlace::IfMember(root.join(view.volume.to_string())),
    };
    let volume = match &copy {
        CopyPlace::Always(dir) => Volume::of_copy(dir, key)?,
        CopyPlace::IfMember(dir) if is_member => match Volume::of_copy(dir, key) {
            Err(VolumeError::Store(StoreError::NotAVolume { .. })) => {
                return Err(ManagerError::NoCopy { volume: view.volume, node, dir: dir.clone() });
            }
            opened => opened?,
        },
        CopyPlace::IfMember(_) => elsewhere(view, &node, &tls.current(), options.peer_timeout, key)?,
    };
    if view.volume != volume.id() {
        return Err(AttachError::OtherVolume { expected: volume.id(), found: view.volume }.into());
    }
    if let CopyPlace::Always(dir) = &copy
        && !is_member
    {
        return Err(AttachError::NotAMember { node, dir: dir.clone() }.into());
    }
    // The copies of this node are beside each other.
    let root = std::path::absolute(copy.dir()).ok().and_then(|dir| Some(dir.parent()?.to_owned())).unwrap_or_default();
    let way = |record: &_| origin::way(record, &views, &node, &tls, Some(root.clone()));
    let volume = volume.with_origin(view.origin.as_deref(), key, way)?;
    if let Some(reader) = volume.origin() {
        let mut of_parent = socket.as_os_str().to_owned();
        of_parent.push(".parent");
        let host = Host { node: node.clone(), tls: tls.clone(), root, socket: of_parent.into() };
        let (views, id) = (views.clone(), volume.id());
        reader.set_release(Box::new(move |parent, key| {
            host.release(&*views(), id, parent, Some(key)).map_err(io::Error::other)
        }));
    }
    volume.set_size(view.clone().sized(volume.superblock().size_bytes).size_bytes);
    volume.set_claim(claim);
    let signer = key.map(|key| WriterKey::derive(key, volume.id())).transpose()?;
    let (location, volume) = (volume.location().clone(), Arc::new(volume));
    let copies = Copies::new(Plan {
        volume: volume.clone(),
        setup: Setup {
            node,
            engine: options.engine,
            superblock: volume.superblock().clone(),
            tls,
            signer: signer.map(Arc::new),
            // One more is for the fill.
            queues: options.queues + u16::from(view.origin.is_some()),
            opening_time: options.peer_timeout,
            scrub: options.scrub,
            settings: settings(&options),
        },
        views: Box::new(move || views()),
        copy,
        socket,
        sharing: options.sharing,
        end: Box::new(move |reason| end(&location, reason)),
    })?;
    Ok(Opened { volume, copies })
}

/// Opens a volume of which this node has no copy.
fn elsewhere(
    view: &View,
    node: &NodeName,
    configs: &Configs,
    time: Duration,
    key: Option<&XtsKey>,
) -> Result<Volume, ManagerError> {
    log::info!("volume {}: node {node} has no copy, and asks the members", view.volume);
    let volume = Volume::elsewhere(lookup::superblock(view, configs, time)?, key)?;
    if volume.superblock().cipher == Cipher::None && !view.may_write(node, &volume.superblock().writers) {
        let members = view.members.iter().map(|member| member.node.as_str()).collect::<Vec<_>>().join(", ");
        return Err(ManagerError::OnlyMembers { volume: volume.id(), node: node.clone(), members });
    }
    Ok(volume)
}

fn settings(options: &Options) -> writer::WriterSettings {
    let peer_timeout_us = options.peer_timeout.as_micros() as u64;
    writer::WriterSettings {
        peer_timeout_us,
        ping_interval_us: (peer_timeout_us / 6).min(PING_US_MAX),
        below_min: options.below_min,
        store_retry_us: 500_000,
        intent_flush_interval_us: 1_000_000,
        open_regions_max: 256,
        unflushed_bytes_max: 64 << 20,
        copy_chunk_bytes: PAYLOAD_BYTES_MAX,
        copies_in_flight_max: 8,
        scrub_block_bytes: 4096,
        resync_rate: options.resync_rate,
    }
}

const PING_US_MAX: u64 = 500_000;
