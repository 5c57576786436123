//! Attaches a disk: serves an existing replicated volume of the site on this host.
//!
//! The key is checked before anything is written. Then come the key file, the settings, the wrapped key and the
//! service. For a disk that has its settings already, the command takes the last two steps. So it finishes an
//! interrupted attempt, and it stores the wrapped key of a disk that is older than the wrapping key.
//!
//! The service claims the volume as at any other start: only if no other host has it.

use std::path::PathBuf;

use uuid::Uuid;

use crate::attach_key::DiskKey;
use crate::error::UsageError;
use crate::files::{check_socket_name, is_empty_file, is_taken, remove_file};
use crate::new_settings::{NewSettings, Place, absolute_source, default_group};
use crate::wrapping::stolen::StolenKeys;
use crate::{DiskError, Host, attach_folder, attach_successor, crash};
use crypto::xts::XtsKey;
use keys::wrapped::UnwrapError;
use manager::installed::DiskFile;
use manager::wrapped_keys::WrappedKeys;
use manager::{Handle, Kind, ManagerError, Replicated, deeds, defaults, settings, shared_settings};
use model::{DiskName, ImageFile, NodeName, OriginSource, View};
use view_store::site::AllViews;
use volume::Location;

/// A request to serve an existing volume on this host.
pub struct AttachRequest {
    pub volume: Wanted,
    /// The name of the disk on this host. `None` for the name of the volume.
    pub name: Option<DiskName>,
    /// The source of the key. `None` for the wrapped key, or the disk's usual key file.
    pub key: Option<String>,
    pub no_encryption: bool,
    /// `None` for the [default](default_group).
    pub socket_group: Option<String>,
}

/// A volume as the user has named it.
#[derive(Clone)]
pub enum Wanted {
    Name(DiskName),
    Id(Uuid),
    /// The folder of a volume without copies.
    Folder(PathBuf),
}

/// A disk that has been attached, and whose service runs.
pub struct Attached {
    pub disk: DiskFile,
    /// True if the key is also kept in wrapped form.
    pub is_key_wrapped: bool,
}

/// Attaches a disk, or finishes an interrupted attempt.
pub fn attach(host: &Host, request: &AttachRequest) -> Result<Attached, DiskError> {
    host.systemd.check_running()?;
    let attachment = match &request.volume {
        Wanted::Folder(dir) => return attach_folder::attach(host, request, dir),
        Wanted::Name(name) if is_only_folder(host, name) => {
            return attach_folder::attach(host, request, &host.root.find_folder(name));
        }
        Wanted::Name(name) => Attachment::find(host, request, id_of_name(host, name)?, Some(name))?,
        Wanted::Id(id) => Attachment::find(host, request, *id, None)?,
    };
    let name = &attachment.name;
    let _lock = host.lock_settled(name)?;
    let file = host.root.disk_file(name);
    if is_empty_file(&file) {
        // A command was killed while it wrote the settings.
        let _ = remove_file(&file);
    }
    let is_key_wrapped = if is_taken(&file) { attachment.resume()? } else { attachment.install()? };
    host.journal().end_creation(name)?;
    Ok(Attached { disk: host.read_disk(name)?, is_key_wrapped })
}

/// The views of the volumes that `node` serves, or has served last. Fails unless all views of the site can be read.
pub fn served_by(host: &Host, node: &NodeName) -> Result<Vec<View>, DiskError> {
    let mut all = all_views(host)?;
    if let Some(error) = all.unreadable.pop() {
        return Err(error.into());
    }
    all.views.retain(|view| view.home_node() == Some(node) && !view.is_deleted() && !view.is_kept);
    all.views.sort_by_key(|view| view.name.as_ref().map(DiskName::to_string));
    Ok(all.views)
}

/// The views of the site, without the clones of changes of key that have not become their disks.
fn all_views(host: &Host) -> Result<AllViews, DiskError> {
    host.check_defaults()?;
    let options = host.options.clone().with_defaults()?;
    let mut site = options.view_place()?.site(&options.etcd).expect("the defaults name a directory or an etcd");
    let mut all = site.views()?;
    let site_views = all.views.clone();
    all.views.retain(|view| !view.is_unused_successor(&site_views));
    Ok(all)
}

/// A volume that is to be served as a disk of this host.
struct Attachment<'a> {
    host: &'a Host,
    request: &'a AttachRequest,
    name: DiskName,
    id: Uuid,
}

impl<'a> Attachment<'a> {
    /// Finds the name for the disk of a volume. `own_name` is the name by which the user has named the volume.
    fn find(
        host: &'a Host,
        request: &'a AttachRequest,
        id: Uuid,
        own_name: Option<&DiskName>,
    ) -> Result<Attachment<'a>, DiskError> {
        let serving = disk_with_volume(host, id)?;
        let name = match request.name.clone().or(serving.clone()).or(own_name.cloned()) {
            Some(name) => name,
            None => name_in_view(host, id)?,
        };
        (host.options.hooks.found_by_name)(&name, Location::Remote(id));
        let attachment = Attachment { host, request, name, id };
        match serving {
            Some(other) if other != attachment.name => {
                Err(attachment.refusal(AttachRefusal::OtherName { disk: other }))
            }
            _ => Ok(attachment),
        }
    }

    /// Makes a new disk. Returns whether its key is kept wrapped.
    fn install(&self) -> Result<bool, DiskError> {
        self.host.check_defaults()?;
        check_socket_name(&self.name)?;
        let socket = self.host.root.socket(&self.name);
        if is_taken(&socket) {
            return Err(self.refusal(AttachRefusal::SocketTaken { socket }));
        }
        let handle = self.host.volume_by_id(self.id);
        let volume = self.replicated(&handle)?;
        self.check_image(volume, &volume.view()?)?;
        let mut wrapped_keys = WrappedKeys::open(volume.options())?;
        let key = self.find_key(volume, wrapped_keys.as_mut())?;
        check_key(volume, key.as_ref().map(|key| &key.key))?;

        if let Some(key) = &key {
            key.write_file(&self.host.root)?;
        }
        let started = self.write_settings_and_start(volume, key.as_ref(), wrapped_keys);
        if started.is_err()
            && !is_taken(&self.host.root.disk_file(&self.name))
            && let Some(key) = &key
        {
            key.remove_new_file();
        }
        started
    }

    /// `None` for a volume that is not encrypted.
    fn find_key(&self, volume: &Replicated, wrapped: Option<&mut WrappedKeys>) -> Result<Option<DiskKey>, DiskError> {
        if self.request.no_encryption {
            return Ok(None);
        }
        let key = match &self.request.key {
            Some(text) => DiskKey::load(self.host, absolute_source(text)?)?,
            None => DiskKey::find(self.host, &self.name, volume.id, wrapped)?,
        };
        Ok(Some(key))
    }

    /// After an error the settings are removed again, unless the service could not be stopped.
    fn write_settings_and_start(
        &self,
        volume: &Replicated,
        key: Option<&DiskKey>,
        mut wrapped_keys: Option<WrappedKeys>,
    ) -> Result<bool, DiskError> {
        let mut serial = None;
        if let Some(keys) = &mut wrapped_keys
            && let Ok(Some(found)) = keys.get(self.id)
        {
            serial = found.serial;
        }
        let stolen = StolenKeys::of(self.host)?.wrapping;
        let shared = shared_settings::changes_for(volume.options(), self.id, key.map(|key| &key.key), &stolen)?;
        let is_serial_shared = shared.iter().any(|change| change.sets("serial"));
        let unshared_serial = if is_serial_shared { None } else { serial.as_deref() };
        let settings = NewSettings {
            name: &self.name,
            place: Place::Copies(self.id),
            socket_group: self.request.socket_group.as_deref().or(default_group()),
            key: key.map(|key| key.source.as_str()),
            serial: unshared_serial,
        };
        settings.write_with(self.host, &shared)?;
        let started = self.store_key_and_start(volume, key.map(|key| &key.key), wrapped_keys, serial.as_deref());
        if started.is_err() && self.host.service(&self.name).disable_and_stop().is_ok() {
            let _ = remove_file(&self.host.root.disk_file(&self.name));
        }
        started
    }

    /// Goes on with a disk that has its settings, which stay as they are. Returns whether the key is kept wrapped.
    fn resume(&self) -> Result<bool, DiskError> {
        let disk = self.host.read_disk(&self.name)?;
        if disk.replicated_id() != Some(self.id) {
            return Err(self.refusal(AttachRefusal::NameTaken));
        }
        if let Some(group) = self.request.socket_group.as_deref()
            && settings::value(&disk.settings, "socket-group") != Some(group)
        {
            return Err(self.refusal(AttachRefusal::OtherGroup { file: disk.file.clone() }));
        }
        let mut options = self.host.options.clone();
        options.key.source.clone_from(&self.request.key);
        options.key.no_encryption = self.request.no_encryption;
        let handle = Handle::of_disk_by_id(disk.clone(), options)?;
        if handle.is_deleted()? {
            return self.resume_with_successor(&disk);
        }
        let volume = self.replicated(&handle)?;
        let mut wrapped_keys = WrappedKeys::open(volume.options())?;
        if let Some(Ok(Some(found))) = wrapped_keys.as_mut().map(|keys| keys.get(self.id)) {
            DiskKey::restore_file(&self.host.root, &disk, found.key)?;
        }
        check_key(volume, handle.key()?)?;
        self.store_key_and_start(volume, handle.key()?, wrapped_keys, settings::value(&disk.settings, "serial"))
    }

    /// Goes on with a disk whose volume is deleted, if the user has asked for nothing but the disk's name.
    fn resume_with_successor(&self, disk: &DiskFile) -> Result<bool, DiskError> {
        if !matches!(self.request, AttachRequest { volume: Wanted::Name(_), key: None, no_encryption: false, .. }) {
            return Err(self.refusal(AttachRefusal::Deleted { disk: self.name.clone() }));
        }
        attach_successor::follow(self.host, &self.name, disk)?;
        self.host.service(&self.name).enable_and_start()?;
        Ok(true)
    }

    fn store_key_and_start(
        &self,
        volume: &Replicated,
        key: Option<&XtsKey>,
        wrapped_keys: Option<WrappedKeys>,
        serial: Option<&str>,
    ) -> Result<bool, DiskError> {
        let mut is_wrapped = false;
        if let Some(key) = key
            && let Some(mut wrapped_keys) = wrapped_keys
        {
            is_wrapped = self.store_key(volume, key, &mut wrapped_keys, serial)?;
        }
        self.host.service(&self.name).enable_and_start()?;
        Ok(is_wrapped)
    }

    /// Stores the wrapped key, and returns whether the volume has a record that this host can open.
    ///
    /// A record that does not open is replaced only for a user who gives the key, as this host's wrapping key may be
    /// the wrong one.
    fn store_key(
        &self,
        volume: &Replicated,
        key: &XtsKey,
        wrapped_keys: &mut WrappedKeys,
        serial: Option<&str>,
    ) -> Result<bool, DiskError> {
        match wrapped_keys.get(self.id) {
            Ok(Some(found)) if serial.is_none() || found.serial.as_deref() == serial => return Ok(true),
            Ok(None) if self.host.read_disk(&self.name)?.has_key_elsewhere() => return Ok(false),
            Ok(None) if wrapped_keys.is_withdrawn(self.id)? => return Ok(false),
            Ok(_) => {}
            Err(ManagerError::WrappedKey { source: UnwrapError::Damaged | UnwrapError::Mismatch { .. }, .. })
                if self.request.key.is_some() =>
            {
                log::warn!("replacing the wrapped key of {}, which this host's wrapping key does not open", self.name);
            }
            Err(error @ ManagerError::WrappedKey { .. }) => {
                log::warn!("{error}");
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        }
        crash::point();
        wrapped_keys.put(volume, key, serial)?;
        Ok(true)
    }

    /// Fails for a disk that still reads an image on another host.
    fn check_image(&self, volume: &Replicated, view: &View) -> Result<(), DiskError> {
        if let Some(origin) = &view.origin
            && !origin.is_filled()
            && let OriginSource::Image(ImageFile { node: Some(node), .. }) = &origin.source
            && *node != volume.host()?.node
        {
            return Err(self.refusal(AttachRefusal::ImageElsewhere { node: node.clone() }));
        }
        Ok(())
    }

    fn replicated<'h>(&self, handle: &'h Handle) -> Result<&'h Replicated, DiskError> {
        match handle.kind()? {
            Kind::Copies(volume) => Ok(volume),
            Kind::Folder(_) | Kind::OneCopy(_) => Err(self.refusal(AttachRefusal::NoCopies)),
        }
    }

    fn refusal(&self, reason: AttachRefusal) -> DiskError {
        DiskError::NotAttached { name: self.name.clone(), reason }
    }
}

/// Whether the usual folder of a name has a volume without copies, and no replicated volume has that name.
fn is_only_folder(host: &Host, name: &DiskName) -> bool {
    if !disk_format::is_volume(&host.root.find_folder(name)) {
        return false;
    }
    matches!(
        id_of_name(host, name),
        Err(DiskError::NotAttached { reason: AttachRefusal::Unknown, .. }
            | DiskError::Usage(UsageError::NoDefaults { .. }))
    )
}

/// The id of the volume that a replicated disk of this host has, or else of the site's volume of this name.
fn id_of_name(host: &Host, name: &DiskName) -> Result<Uuid, DiskError> {
    if let Ok(disk) = DiskFile::read(&host.root.disk_file(name))
        && let Some(id) = disk.replicated_id()
    {
        return Ok(id);
    }
    id_in_site(host, name)
}

/// The id of the site's only volume of this name.
pub(crate) fn id_in_site(host: &Host, name: &DiskName) -> Result<Uuid, DiskError> {
    let all = all_views(host)?;
    for error in &all.unreadable {
        log::warn!("{error}");
    }
    let named: Vec<&View> = all.views.iter().filter(|view| crate::namesakes::has_name(view, name.as_str())).collect();
    let reason = match named[..] {
        [view] => {
            deeds::check_name(&host.options.clone().with_defaults()?, view)?;
            return Ok(view.volume);
        }
        [] => AttachRefusal::Unknown,
        _ => AttachRefusal::Ambiguous { ids: named.iter().map(|view| view.volume).collect() },
    };
    Err(DiskError::NotAttached { name: name.clone(), reason })
}

fn name_in_view(host: &Host, id: Uuid) -> Result<DiskName, DiskError> {
    host.check_defaults()?;
    let options = host.options.clone().with_defaults()?;
    let view = options.views(options.view_place()?, id)().load()?;
    deeds::check_name(&options, &view)?;
    view.name.ok_or(DiskError::Nameless { volume: id })
}

/// The disk of this host that serves a volume.
fn disk_with_volume(host: &Host, id: Uuid) -> Result<Option<DiskName>, DiskError> {
    for disk in host.disks()? {
        if disk.replicated_id() == Some(id) {
            return Ok(disk.name.parse().ok());
        }
    }
    Ok(None)
}

/// Checks the key, and all else that would keep this host from serving the volume. Claims nothing.
fn check_key(volume: &Replicated, key: Option<&XtsKey>) -> Result<(), DiskError> {
    volume.open(key)?;
    Ok(())
}

/// Why a disk was not attached.
#[derive(Debug, thiserror::Error)]
pub enum AttachRefusal {
    #[error("the site has no replicated volume of that name: see `sealblk disk list --all`")]
    Unknown,
    #[error("several volumes have that name: give one of the ids {}", list(.ids))]
    Ambiguous { ids: Vec<Uuid> },
    #[error("it has no copies")]
    NoCopies,
    #[error("it is one copy of a replicated volume: give its name or its id, or see `sealblk site recover`")]
    OneCopy,
    #[error("its restore has not ended, so it lacks data: repeat that restore, if need be with --partial")]
    UnfinishedRestore,
    #[error("it is deleted, and stays only for its clones")]
    OnlyForClones,
    #[error("{0}. If you do not need its data, run `sealblk volume delete` for it")]
    Faulty(Box<manager::local_drives::FolderFault>),
    #[error("disk {disk} has the same volume")]
    OtherName { disk: DiskName },
    #[error("this host has another disk of that name: choose a name with --name")]
    NameTaken,
    #[error("{} exists: choose another name with --name", .socket.display())]
    SocketTaken { socket: PathBuf },
    #[error("it has its settings: change `socket-group` in {}", .file.display())]
    OtherGroup { file: PathBuf },
    #[error("its settings name a volume that was deleted or has a new key: run `sealblk disk detach {disk}` first")]
    Deleted { disk: DiskName },
    #[error("it still reads an image on node {node}: run `sealblk disk fill` there")]
    ImageElsewhere { node: NodeName },
    #[error("{missing}, and there is no {}: give its key with --key file:PATH", .file.display())]
    NoKey { missing: NoWrappedKey, file: PathBuf },
    #[error("{} and {} have other keys: move one of them away", .usual.display(), .second.display())]
    KeyFilesTaken { usual: PathBuf, second: PathBuf },
}

/// Why the key of a volume does not come from beside its view.
#[derive(Debug, thiserror::Error)]
pub enum NoWrappedKey {
    #[error("{} names no `wrapping-key` (see `sealblk key load`)", defaults::DEFAULTS)]
    NoWrappingKey,
    #[error("the volume has no wrapped key")]
    NoRecord,
    #[error(transparent)]
    Unopened(Box<ManagerError>),
}

fn list(ids: &[Uuid]) -> String {
    let ids: Vec<String> = ids.iter().map(Uuid::to_string).collect();
    ids.join(", ")
}
