//! A volume with copies: its view, this node's copy, and the ways to open it.

use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use uuid::Uuid;

use crate::copies::lookup;
use crate::copies::open::{Opened, Opening, Options, open};
use crate::copies::origin::Host;
use crate::copies::snapshot::{Reading, read};
use crate::orders::Refusal;
use crate::{ManagerError, ViewPlace, Views, VolumeOptions, in_cluster, recovery, wrapped_keys};
use crypto::xts::XtsKey;
use disk_format::node_root::copy_dir;
use disk_format::{Cipher, Superblock};
use keys::Cluster;
use model::{SnapshotName, View};
use ownership::copies::Sharing;
use replication::presence::Availability;
use replication_io::own_drive::do_records_hang;
use replication_io::presence;
use view_store::{ClusterVolume, ViewStore, ViewStoreError};
use volume::snapshot::SnapshotContent;

/// A volume with copies on several nodes, and the options by which this process reaches them.
#[derive(Clone)]
pub struct Replicated {
    pub id: Uuid,
    /// Where the view is kept.
    pub place: ViewPlace,
    /// The folder of this node's copy, if the user has named it.
    pub dir: Option<PathBuf>,
    options: VolumeOptions,
    /// This node, once its certificate is read.
    host: OnceLock<Host>,
    /// How this process shares the volume with processes that serve it.
    sharing: Sharing,
}

impl Replicated {
    pub(super) fn new(id: Uuid, place: ViewPlace, dir: Option<PathBuf>, options: VolumeOptions) -> Replicated {
        Replicated { id, place, dir, options, host: OnceLock::new(), sharing: Sharing::InTurn }
    }

    /// Prepares the volume for the CSI driver, which brings its own certificate. The driver borrows a volume only
    /// while no other process has it.
    pub(super) fn for_driver(mut self, host: Host) -> Replicated {
        self.sharing = Sharing::Unserved;
        self.host = OnceLock::from(host);
        self
    }

    /// Whether this process is the CSI driver's controller, beside which no volume is served.
    pub(crate) fn is_for_driver(&self) -> bool {
        matches!(self.sharing, Sharing::Unserved)
    }

    /// The options, filled from the disk's settings and the host's defaults.
    pub fn options(&self) -> &VolumeOptions {
        &self.options
    }

    /// Returns a function that makes connections to the store of the view.
    pub fn views(&self) -> Views {
        self.options.views(&self.place, self.id)
    }

    /// Makes one connection to the store of the view.
    pub fn store(&self) -> Box<dyn ViewStore> {
        self.views()()
    }

    /// The store for the plan of a recovery. In a site it signs that plan, if this host has the volume's key.
    pub fn views_for_recovery(&self) -> Views {
        recovery::signing_views(&self.options, self.id, self.views())
    }

    /// Reads the stored view. Fails for a deleted volume.
    pub fn view(&self) -> Result<View, ManagerError> {
        Ok(self.store().load()?)
    }

    /// Reads the stored view, also that of a deleted volume whose copies stay for its clones.
    pub fn view_even_if_kept(&self) -> Result<View, ManagerError> {
        let mut store = self.store();
        match store.load() {
            Err(ViewStoreError::Kept { .. }) => Ok(store.read()?),
            loaded => Ok(loaded?),
        }
    }

    /// The `Volume` object, if the view is kept in a cluster.
    pub fn object(&self) -> Option<ClusterVolume> {
        Some(in_cluster(self.place.object()?, &self.cluster()))
    }

    /// The cluster of keys and `Volume` objects.
    pub fn cluster(&self) -> Cluster<'static> {
        self.options.cluster()
    }

    /// The folder of this node's copy. It does not exist on a node that is no member.
    pub fn copy_dir(&self) -> PathBuf {
        match &self.dir {
            Some(dir) => dir.clone(),
            None => copy_dir(self.options.root(), self.id),
        }
    }

    /// Reads the superblock from this node's copy, or else asks the other nodes for this time. If none of them answers, this
    /// waits for a drive that hangs.
    pub(crate) fn superblock(&self, time: Duration) -> Result<Superblock, ManagerError> {
        if !do_records_hang(&self.copy_dir())
            && let Some(own) = self.own_superblock()
        {
            return Ok(own);
        }
        let asked = lookup::superblock(&self.view_even_if_kept()?, &self.host()?.tls.current(), time);
        Ok(asked.or_else(|error| self.own_superblock().ok_or(error))?)
    }

    fn own_superblock(&self) -> Option<Superblock> {
        disk_format::read_superblock(&self.copy_dir()).ok().filter(|superblock| superblock.id == self.id)
    }

    /// This node, with its certificate.
    pub fn host(&self) -> Result<Host, ManagerError> {
        if let Some(host) = self.host.get() {
            return Ok(host.clone());
        }
        let host = self.options.host()?;
        Ok(self.host.get_or_init(|| host).clone())
    }

    /// Asks the copies of the stored `view` whether the volume has a writer, and whether its guest runs.
    pub fn availability(&self, view: &View) -> Result<Availability, ManagerError> {
        let host = self.host()?;
        let (availability, _) = presence::ask(view, &host.node, &self.copy_dir(), &host.tls.current(), ANSWER_TIME);
        Ok(availability)
    }

    /// Opens the volume for a command, and checks the key. The volume is not claimed yet.
    pub fn open(&self, key: Option<&XtsKey>) -> Result<Opened, ManagerError> {
        let host = self.host()?;
        let socket = match self.sharing {
            // The driver opens many volumes at once, and each needs an admin socket of its own.
            Sharing::Unserved => host.socket.with_file_name(Uuid::new_v4().simple().to_string()),
            _ => host.socket,
        };
        open(Opening {
            view: &self.view()?,
            views: self.views(),
            key,
            node: host.node,
            tls: host.tls,
            dir: self.dir.clone(),
            root: &host.root,
            socket,
            pvc: None,
            options: Options { sharing: self.sharing, ..Options::default() },
            end: self.options.hooks.writer_stopped,
        })
    }

    /// Opens a snapshot that the stored view lists now, for reading.
    pub fn read_snapshot(&self, name: &SnapshotName, key: Option<&XtsKey>) -> Result<SnapshotContent, ManagerError> {
        let host = self.host()?;
        read(Reading {
            view: &self.view()?,
            views: Some(self.views()),
            name,
            key,
            node: host.node,
            tls: host.tls,
            dir: Some(self.copy_dir()),
        })
    }

    /// Whether neither the options nor a `Volume` object say where the key is.
    pub(super) fn lacks_key_source(&self) -> bool {
        self.options.key.is_missing() && self.place.object().is_none()
    }

    /// Loads the key from the site's wrapped keys. Returns `None` if this node's copy is trusted, and shows that there is no key.
    pub(super) fn load_key_of_site(&self, trusts_copy: bool) -> Result<Option<XtsKey>, ManagerError> {
        let is_unencrypted = || self.own_superblock().is_some_and(|superblock| superblock.cipher == Cipher::None);
        if trusts_copy && !do_records_hang(&self.copy_dir()) && is_unencrypted() {
            return Ok(None);
        }
        if let Some(key) = wrapped_keys::load(&self.options, self.id)? {
            return Ok(Some(key));
        }
        if !trusts_copy {
            return self.options.load_key(None);
        }
        // Only this node's copy can tell, so this waits for its drive.
        if is_unencrypted() {
            return Ok(None);
        }
        Err(ManagerError::Usage(format!("give --key SOURCE or --no-encryption: {}", Refusal::NoKey)))
    }

    /// Loads the key from the source that the options name, or else the spec of the `Volume` object.
    pub(super) fn load_key(&self, stop: Option<BorrowedFd<'_>>) -> Result<Option<XtsKey>, ManagerError> {
        match self.object() {
            Some(object) => self.options.key_of_spec(&object.name, &object.spec()?, stop),
            None => self.options.load_key(stop),
        }
    }
}

/// How long a copy may take to say what it knows of the writer.
const ANSWER_TIME: Duration = Duration::from_secs(3);
