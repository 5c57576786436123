//! Opens a replicated volume, on a node that has a copy or on a node that has none.
//!
//! A node with a copy reads the superblock from that copy. A node without a copy asks the members for the superblock,
//! and stores nothing. Either way the key is checked before this node can become the writer.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::origin::{self, Host};
use super::{ManagerError, Views, lookup};
use crate::deeds::KeyedViews;
use crate::holds::ViewClones;
use crate::orders::site::SiteMachines;
use block_io::EngineKind;
use block_io::statistics::PvcRef;
use crypto::derive::WriterKey;
use crypto::xts::XtsKey;
use disk_format::node_root::copy_dir;
use disk_format::{Cipher, StoreError};
use model::{NodeName, View};
use ownership::copies::{Copies, CopyPlace, Plan, Sharing};
use replication::message::PAYLOAD_BYTES_MAX;
use replication::open_limit::OpenLimit;
use replication::writer::{self, BelowMin, ResyncRate, StopReason};
use replication_io::permit::WriteRight;
use replication_io::presence::reports_loss;
use replication_io::writer::{AttachError, ScrubSchedule, Setup};
use tls::Reloading;
use volume::{Location, Volume, VolumeError};

/// The arguments of [`open`]: a replicated volume, and the process that wants to use it.
pub struct Opening<'a> {
    /// The stored view.
    pub view: &'a View,
    pub views: Views,
    pub key: Option<&'a XtsKey>,
    /// The name of this node.
    pub node: NodeName,
    pub tls: Arc<Reloading>,
    /// The folder of the copy on this node, if the user has named it. The node has to be a member then.
    pub dir: Option<PathBuf>,
    /// The folder in which this node keeps its copies. Used only without `dir`.
    pub root: &'a Path,
    /// The socket of the virtual machine. The admin socket is named after this path, also if no machine will connect.
    pub socket: PathBuf,
    /// The PVC that the volume belongs to.
    pub pvc: Option<PvcRef>,
    pub options: Options,
    /// Called when the writer stops for another reason than a new writer. Requests get no answer from then on.
    pub end: fn(&Location, StopReason),
}

/// How the writer serves the volume. The defaults suit a command: one queue, and writes fail if too few copies are
/// in sync.
pub struct Options {
    /// The I/O engine for the copy on this node. `None` chooses the engine that suits the disk.
    pub engine: Option<EngineKind>,
    pub queues: u16,
    /// See [`Setup::poll_limit`].
    pub poll_limit: Duration,
    /// How long a copy may take to answer before the volume continues without that copy.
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
            poll_limit: Duration::ZERO,
            peer_timeout: Duration::from_secs(3),
            below_min: BelowMin::Error,
            resync_rate: ResyncRate { min: 16 << 20, max: 1 << 30 },
            scrub: None,
            sharing: Sharing::InTurn,
        }
    }
}

/// An open replicated volume that this process has not claimed yet.
pub struct Opened {
    pub volume: Arc<Volume>,
    pub copies: Copies,
}

/// Opens a volume. Checks everything that would keep this process from using the volume, and claims nothing.
pub fn open(opening: Opening<'_>) -> Result<Opened, ManagerError> {
    let copy = match &opening.dir {
        Some(dir) => CopyPlace::Always(dir.clone()),
        None => CopyPlace::IfMember(copy_dir(opening.root, opening.view.volume)),
    };
    let volume = opening.unlock(&copy)?;
    let volume = opening.connect_origin(volume, &copy)?;

    let Opening { view, views, key, node, tls, socket, pvc, options, end, .. } = opening;
    let sized_view = view.clone().sized(volume.superblock().size_bytes);
    let volume = volume.with_size(sized_view.size_bytes);
    volume.set_pvc(pvc);
    let right = WriteRight::of_key(writer_key(key, volume.id())?);
    let checked_views = KeyedViews::of_writer(views.clone(), right.signer(), tls.clone());
    checked_views.check(view)?;
    let machines = Box::new(SiteMachines { views: views.clone(), tls: tls.clone(), volume: volume.id() });
    let fill_queues = u16::from(view.origin.is_some());
    let setup = Setup {
        node,
        engine: options.engine,
        superblock: volume.superblock().clone(),
        tls,
        right,
        queues: options.queues + fill_queues,
        poll_limit: options.poll_limit,
        opening_time: options.peer_timeout,
        scrub: options.scrub,
        settings: writer_settings(&options),
    };
    let location = volume.location().clone();
    let volume = Arc::new(volume);
    let copies = Copies::new(Plan {
        volume: volume.clone(),
        setup,
        clones: Box::new(ViewClones(views)),
        views: Box::new(move || checked_views.store()),
        machines,
        copy,
        socket,
        sharing: options.sharing,
        end: Box::new(move |reason| end(&location, reason)),
    })?;
    Ok(Opened { volume, copies })
}

impl Opening<'_> {
    /// Gets the superblock, and checks the key against it.
    fn unlock(&self, copy: &CopyPlace) -> Result<Volume, ManagerError> {
        let is_member = self.view.member_on(&self.node).is_some();
        let volume = match copy {
            CopyPlace::Always(dir) | CopyPlace::IfMember(dir) if is_member => self.unlock_own_copy(dir)?,
            CopyPlace::Always(dir) => Volume::of_copy(dir, self.key)?,
            CopyPlace::IfMember(_) => self.unlock_without_copy()?,
        };
        if self.view.volume != volume.id() {
            return Err(AttachError::OtherVolume { expected: volume.id(), found: self.view.volume }.into());
        }
        if let CopyPlace::Always(dir) = copy
            && !is_member
        {
            return Err(AttachError::NotAMember { node: self.node.clone(), dir: dir.clone() }.into());
        }
        Ok(volume)
    }

    /// Gets the superblock from the copy on this node, or from the other copies if this one hangs or is damaged.
    fn unlock_own_copy(&self, dir: &Path) -> Result<Volume, ManagerError> {
        let has_others = self.view.is_in_sync_beside(&self.node);
        if lookup::must_bypass_own_drive(self.view, &self.node, dir, &self.tls) {
            return self.unlock_without_copy();
        }
        match Volume::of_copy(dir, self.key) {
            Err(VolumeError::Store(error)) if has_others && self.is_own_copy_lost(dir, &error) => {
                self.unlock_without_copy()
            }
            Err(VolumeError::Store(StoreError::NotAVolume { .. })) => {
                Err(ManagerError::NoCopy { volume: self.view.volume, node: self.node.clone(), dir: dir.to_owned() })
            }
            opened => Ok(opened?),
        }
    }

    /// Whether `error` shows that the copy in `dir` is of no use. A missing folder may also be a mistake in the settings.
    fn is_own_copy_lost(&self, dir: &Path, error: &StoreError) -> bool {
        let is_missing = dir.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if is_missing { reports_loss(self.view, &self.node, &self.tls.current()) } else { error.is_fault_of_copy() }
    }

    fn unlock_without_copy(&self) -> Result<Volume, ManagerError> {
        let Opening { view, node, .. } = self;
        log::info!("volume {}: node {node} has no copy, and asks the members", view.volume);
        let superblock = lookup::superblock(view, &self.tls.current(), self.options.peer_timeout)?;
        let volume = Volume::elsewhere(superblock, self.key)?;
        let is_encrypted = volume.superblock().cipher != Cipher::None;
        if is_encrypted || view.may_write(node, &volume.superblock().writers) {
            return Ok(volume);
        }
        let members: Vec<&str> = view.present().map(|member| member.node.as_str()).collect();
        Err(ManagerError::OnlyMembers { volume: volume.id(), node: node.clone(), members: members.join(", ") })
    }

    /// Lets a clone read its origin, and release its parent at the end of the fill. Other volumes are unchanged.
    fn connect_origin(&self, volume: Volume, copy: &CopyPlace) -> Result<Volume, ManagerError> {
        let root = root_of(copy.dir()).unwrap_or_default();
        let way = |record: &_| origin::way(record, &self.views, &self.node, &self.tls, Some(root.clone()));
        let volume = volume.with_origin(self.view.origin.as_deref(), self.key, way)?;
        let Some(reader) = volume.origin() else { return Ok(volume) };

        let mut parent_socket = self.socket.as_os_str().to_owned();
        parent_socket.push(".parent");
        let host = Host { node: self.node.clone(), tls: self.tls.clone(), root, socket: parent_socket.into() };
        let views = self.views.clone();
        let id = volume.id();
        reader
            .set_release(Box::new(move |parent, key| host.release(&views, id, parent, key).map_err(io::Error::other)));
        Ok(volume)
    }
}

/// The folder that contains the copy `dir`, and the other copies of this node beside it.
pub(super) fn root_of(dir: &Path) -> Option<PathBuf> {
    let absolute = std::path::absolute(dir).ok()?;
    Some(absolute.parent()?.to_owned())
}

/// The key by which a process proves to the replicas that it has the volume's key. `None` without encryption.
pub(super) fn writer_key(key: Option<&XtsKey>, volume: Uuid) -> Result<Option<WriterKey>, ManagerError> {
    let Some(key) = key else { return Ok(None) };
    Ok(Some(WriterKey::derive(key, volume)?))
}

pub fn writer_settings(options: &Options) -> writer::WriterSettings {
    let peer_timeout_us = options.peer_timeout.as_micros() as u64;
    writer::WriterSettings {
        peer_timeout_us,
        ping_interval_us: (peer_timeout_us / 6).min(PING_US_MAX),
        below_min: options.below_min,
        store_retry_us: 500_000,
        intent_flush_interval_us: 1_000_000,
        busy_writes: 1000,
        open_limit: OpenLimit::DEFAULT,
        unflushed_bytes_max: 64 << 20,
        copy_chunk_bytes: PAYLOAD_BYTES_MAX,
        copies_in_flight_max: 16,
        scrub_block_bytes: 4096,
        resync_rate: options.resync_rate,
    }
}

/// The longest time between two pings of a copy.
const PING_US_MAX: u64 = 500_000;
