//! Adds a disk: creates its key, volume, settings and service at once.
//!
//! After the journal's record come the settings: the file takes the name, and tells `disk remove` what an interrupted
//! command has left. If a later step fails, the earlier steps are undone.
//!
//! The same request goes on with an interrupted command. It keeps the key and the volume that it finds, and it undoes
//! nothing, as an operator may have used them meanwhile.

use std::path::PathBuf;

use serde_json::json;
use uuid::Uuid;

use crate::choose_nodes::choose_nodes;
use crate::creation::{Creation, Found};
use crate::error::{Remedy, UsageError};
use crate::files::{
    check_socket_name, fingerprint, is_empty_file, is_taken, opens_folder, remove_file, source_of, write_key,
};
use crate::namesakes::{self, Checked, Namesake};
use crate::new_settings::{NewSettings, absolute_source};
use crate::{Caller, DiskError, Host, crash, hidden, remove};
use crypto::xts::XtsKey;
use disk_format::SectorSize;
use keys::generate::new_volume_key;
use manager::installed::DiskFile;
use manager::operations::clone::{NewClone, clone};
use manager::operations::create::{Image, NewCopies, NewDisk, NewPlace, create};
use manager::orders::{Order, Terms, give};
use manager::{Handle, SnapshotRef, VolumeOptions, drive_class, local_drives};
use model::{DiskName, DriveClass, DriveName, FailureMode, NewMember, SnapshotName};

/// A request for a new disk.
#[derive(Clone)]
pub struct AddRequest {
    pub name: DiskName,
    /// `None` for the size of the origin.
    pub size_bytes: Option<u64>,
    pub origin: Option<Origin>,
    /// The source of the key of the origin's volume, unless its disk's settings name it.
    pub source_key: Option<String>,
    pub sector_size: Option<SectorSize>,
    /// `None` for the default.
    pub has_checksums: Option<bool>,
    /// The block device for the sectors, in place of a sparse file.
    pub device: Option<PathBuf>,
    /// True if the device is taken whatever it contains.
    pub may_overwrite_device: bool,
    /// The source of the key. `None` for a new key.
    pub key: Option<String>,
    pub socket_group: Option<String>,
    /// The number of copies, on nodes that the command chooses.
    pub copies: Option<usize>,
    /// The nodes for the copies, if the user has chosen them.
    pub members: Vec<NewMember>,
    pub failure_mode: Option<FailureMode>,
    /// The class of the drives. `None` for that of the parent, or else for the usual place.
    pub class: Option<DriveClass>,
}

/// The first content of a new disk.
#[derive(Clone)]
pub enum Origin {
    Snapshot(SnapshotRef),
    Image(PathBuf),
}

/// A disk that has been added, and is served.
pub struct Added {
    /// The nodes with the copies. Empty for a volume in one folder, and for a clone on the nodes of its parent.
    pub members: Vec<NewMember>,
    /// The drive that has a volume in one folder.
    pub drive: DriveName,
    /// The file with the new key, unless the user has given a key.
    pub new_key: Option<PathBuf>,
    /// True if the key is also kept wrapped beside the view.
    pub is_key_wrapped: bool,
    /// True if the key is in a file outside `/etc/sealblk`, and this host's wrapping key was not used for it.
    pub is_key_kept_elsewhere: bool,
}

/// Adds a disk, or finishes an interrupted command with the same request.
pub fn add(host: &Host, request: &AddRequest, caller: &dyn Caller) -> Result<Added, DiskError> {
    let _lock = host.lock_settled(&request.name)?;
    let mut addition = Addition::plan(host, request, caller)?;
    addition.take_over_interrupted()?;
    if addition.creation.has_volume {
        addition.serve_earlier_volume()?;
    } else {
        addition.check_names()?;
        let checked = addition.check_name_in_site()?;
        addition.check_origin()?;
        addition.choose_place()?;
        addition.carry_out(checked)?;
    }
    let added = addition.end()?;
    crate::links::guard(host, host.read_disk(&request.name)?.dir.as_deref());
    Ok(added)
}

/// A disk that is to be added.
struct Addition<'a> {
    host: &'a Host,
    request: &'a AddRequest,
    caller: &'a dyn Caller,
    creation: Creation,
    parent: Option<Parent>,
    /// The source of the key, as the service finds it from any folder.
    key_source: String,
    key: KeyPlan,
    wraps_key: bool,
}

/// The snapshot that the disk is a clone of.
struct Parent {
    volume: Handle,
    snapshot: SnapshotName,
}

/// Where the key of the disk comes from.
enum KeyPlan {
    /// The user has named its source.
    Given,
    /// This command writes the key to the disk's key file.
    New(XtsKey),
    /// An interrupted command has written the disk's key file.
    Earlier,
}

impl<'a> Addition<'a> {
    fn plan(host: &'a Host, request: &'a AddRequest, caller: &'a dyn Caller) -> Result<Addition<'a>, DiskError> {
        let mut parent = None;
        let mut is_replicated = !request.members.is_empty() || request.copies.is_some();
        if let Some(Origin::Snapshot(snapshot)) = &request.origin {
            let options = host.options.with_other_key(request.source_key.clone());
            let volume = Handle::resolve(&snapshot.disk, options)?.without_pvc();
            if volume.disk().is_some_and(|disk| disk.object.is_some()) {
                return Err(UsageError::ParentInCluster.into());
            }
            is_replicated |= volume.is_replicated()?;
            parent = Some(Parent { volume, snapshot: snapshot.name.clone() });
        }
        let key_source = match &request.key {
            Some(text) => absolute_source(text)?,
            None => source_of(&host.root.key_file(&request.name)),
        };
        let mut creation = Creation::new(&request.name, request.for_journal(&key_source));
        creation.members = request.members.clone();
        if is_replicated {
            creation.id = Some(Uuid::new_v4());
            creation.parent = parent.as_ref().and_then(|parent| parent.volume.id().ok());
        }
        let mut key = KeyPlan::Given;
        if request.key.is_none() {
            let new_key = new_volume_key()?;
            creation.new_key = Some(fingerprint(&new_key));
            key = KeyPlan::New(new_key);
        }
        let wraps_key = creation.wraps_key(host)?;
        Ok(Addition { host, request, caller, creation, parent, key_source, key, wraps_key })
    }

    /// Takes over what an interrupted command with the same request has made. All else stays, and keeps the name taken.
    fn take_over_interrupted(&mut self) -> Result<(), DiskError> {
        let host = self.host;
        let name = &self.request.name;
        let Some(earlier) = host.journal().creation_of(name) else { return Ok(()) };
        if earlier.request != self.creation.request || !earlier.fits_settings(host) {
            return Ok(());
        }
        if self.has_volume_of(&earlier)? {
            self.creation = Creation { has_volume: true, is_taken_back: false, ..earlier };
            return Ok(());
        }
        if !earlier.has_made_no_volume(host, host.service(name).state()?) && !earlier.has_destroyed_volume(host) {
            return Ok(());
        }
        let key_file = host.root.key_file(name);
        if earlier.new_key.is_some() && is_taken(&key_file) {
            if !earlier.has_made_key_file(host) {
                return Ok(());
            }
            if is_empty_file(&key_file) {
                remove_file(&key_file)?;
            } else {
                self.key = KeyPlan::Earlier;
                self.creation.new_key = earlier.new_key;
            }
        }
        earlier.remove_half_made_volume(host)?;
        remove_file(&host.root.disk_file(name))
    }

    /// Whether an earlier command has made its settings and its volume, and the disk's key opens that volume.
    fn has_volume_of(&self, earlier: &Creation) -> Result<bool, DiskError> {
        let settings = self.host.root.disk_file(&earlier.name);
        if !is_taken(&settings) || is_empty_file(&settings) || earlier.find_volume(self.host)? != Found::Volume {
            return Ok(false);
        }
        if earlier.id.is_some() {
            return Ok(true);
        }
        let key = self.options().load_key(None)?;
        Ok(matches!(key, Some(key) if opens_folder(&key, &earlier.folder(self.host))))
    }

    fn serve_earlier_volume(&mut self) -> Result<(), DiskError> {
        log::info!("finishing the interrupted `sealblk disk add {}`, which has made the volume", self.request.name);
        self.serve().map_err(|error| self.half_added(error))
    }

    /// Fails if the disk would take a path that is in use, or if its service would lack the host's defaults.
    fn check_names(&self) -> Result<(), DiskError> {
        let root = &self.host.root;
        let name = &self.request.name;
        check_socket_name(name)?;
        for path in [root.disk_file(name), root.find_folder(name), root.socket(name)] {
            if is_taken(&path) {
                return Err(DiskError::NameTaken { name: name.clone(), path, remedy: Remedy::OtherName });
            }
        }
        let path = root.key_file(name);
        if matches!(self.key, KeyPlan::New(_)) && is_taken(&path) {
            return Err(DiskError::NameTaken { name: name.clone(), path, remedy: Remedy::OtherNameOrThatKey });
        }
        if self.creation.id.is_some() {
            self.host.check_defaults()?;
        }
        Ok(())
    }

    fn check_name_in_site(&self) -> Result<Checked, DiskError> {
        match namesakes::check_free(self.host, &self.request.name, None) {
            // The choice of nodes names a volume of the site in its own words.
            Err(DiskError::NameInSite { namesake: Namesake::Replicated(_), .. }) if self.request.copies.is_some() => {
                Ok(Checked::InSite)
            }
            checked => checked,
        }
    }

    /// Fails if another host has taken the name meanwhile. Of two hosts that add it at once, at least one sees the other.
    fn confirm_name(&self, checked: Checked) -> Result<(), DiskError> {
        if checked == Checked::OnlyHere {
            return Ok(());
        }
        if self.creation.id.is_none() {
            namesakes::announce(self.host);
        }
        namesakes::check_free(self.host, &self.request.name, self.creation.id).map(drop)
    }

    /// Fails if the options do not fit the origin, or if the service could not read an image.
    fn check_origin(&self) -> Result<(), UsageError> {
        match &self.request.origin {
            Some(Origin::Snapshot(_)) if self.request.sector_size.is_some() => Err(UsageError::SectorSizeOfClone),
            Some(Origin::Image(_)) if self.request.source_key.is_some() => Err(UsageError::KeyOfImage),
            Some(Origin::Image(image)) => {
                if let Ok(image) = image.canonicalize()
                    && let Some(obstacle) = hidden::obstacle(&image, false, &self.host.service(&self.request.name))
                {
                    return Err(UsageError::HiddenImage(obstacle));
                }
                Ok(())
            }
            Some(Origin::Snapshot(_)) | None => Ok(()),
        }
    }

    /// Chooses the nodes for the copies, or the drive for a volume in one folder.
    fn choose_place(&mut self) -> Result<(), DiskError> {
        let class = match (&self.request.class, &self.parent) {
            (None, Some(parent)) => drive_class::of_volume(&parent.volume)?,
            (class, _) => class.clone(),
        };
        if let Some(id) = self.creation.id {
            if let Some(count) = self.request.copies {
                self.creation.members =
                    choose_nodes(self.host, &self.request.name, id, count, &class.unwrap_or_default())?;
            }
        } else if let Some(class) = class {
            self.creation.drive = local_drives::choose(&self.host.root.replica_root(), &class)?;
        }
        Ok(())
    }

    fn carry_out(&mut self, checked: Checked) -> Result<(), DiskError> {
        self.host.journal().store_creation(&self.creation)?;
        if let Err(error) = self.settings().write(self.host) {
            // The record tells the next try that an earlier key is its own.
            if !matches!(self.key, KeyPlan::Earlier) {
                let _ = self.host.journal().end_creation(&self.request.name);
            }
            return Err(error);
        }
        match self.create_key_and_volume() {
            Ok(()) => {}
            // `disk remove` needs the settings and the key to delete the volume.
            Err(DiskError::Manager(error)) if error.may_have_created() => return Err(self.half_added(error.into())),
            Err(error) => return Err(self.undo_files(error)),
        }
        let Err(error) = self.confirm_name(checked).and_then(|()| self.serve()) else { return Ok(()) };
        if self.remove_service_and_volume().is_err() {
            return Err(self.half_added(error));
        }
        let error = self.undo_files(error);
        if checked == Checked::InSite && self.creation.id.is_none() {
            namesakes::announce(self.host);
        }
        Err(error)
    }

    fn create_key_and_volume(&self) -> Result<(), DiskError> {
        if let KeyPlan::New(key) = &self.key {
            write_key(&self.host.root, &self.host.root.key_file(&self.request.name), key)?;
        }
        crash::point();
        match &self.parent {
            Some(parent) => self.create_clone(parent),
            None => self.create_volume(),
        }
    }

    fn create_clone(&self, parent: &Parent) -> Result<(), DiskError> {
        let request = self.request;
        let new = NewClone {
            folder: &self.creation.folder(self.host),
            name: request.name.as_str(),
            id: self.creation.id.unwrap_or_default(),
            key: &self.key_source,
            size_bytes: request.size_bytes,
            members: &self.creation.members,
            failure_mode: request.failure_mode,
            class: if self.creation.id.is_some() { request.class.as_ref() } else { None },
        };
        clone(&parent.volume, &parent.snapshot, &new, &mut *self.caller.progress())?;
        Ok(())
    }

    fn create_volume(&self) -> Result<(), DiskError> {
        let request = self.request;
        let folder = self.creation.folder(self.host);
        if let Some(device) = &request.device
            && !request.may_overwrite_device
        {
            self.caller.check_device(device, &folder)?;
        }
        let place = match self.creation.id {
            None => NewPlace::Folder { dir: &folder, device: request.device.as_deref() },
            Some(id) => NewPlace::Copies(NewCopies {
                id,
                name: Some(request.name.clone()),
                members: &self.creation.members,
                failure_mode: request.failure_mode,
                class: request.class.clone().unwrap_or_default(),
                lease: None,
                writers: &[],
            }),
        };
        let image = match &request.origin {
            Some(Origin::Image(path)) => Some(Image { path, is_raw: false }),
            _ => None,
        };
        let new = NewDisk { size_bytes: request.size_bytes, sector_size: request.sector_size, image, place };
        create(&new, self.options())?;
        Ok(())
    }

    fn serve(&mut self) -> Result<(), DiskError> {
        self.creation.note_volume(self.host)?;
        if let Some(has_checksums) = self.request.has_checksums {
            let disk = DiskFile::read(&self.host.root.disk_file(&self.request.name))?;
            give::<()>(&self.host.volume_of(&disk)?, &Order::SetSums(has_checksums), Terms::default())?;
        }
        self.creation.serve(self.host)
    }

    fn end(self) -> Result<Added, DiskError> {
        let name = &self.request.name;
        self.host.journal().end_creation(name)?;
        let new_key = if self.request.key.is_none() { Some(self.host.root.key_file(name)) } else { None };
        let is_key_kept_elsewhere = self.wraps_key && self.host.read_disk(name)?.has_key_elsewhere();
        Ok(Added {
            is_key_kept_elsewhere,
            members: self.creation.members,
            drive: self.creation.drive,
            new_key,
            is_key_wrapped: self.wraps_key && !is_key_kept_elsewhere,
        })
    }

    fn remove_service_and_volume(&mut self) -> Result<(), DiskError> {
        self.creation.is_taken_back = true;
        if let Err(error) = self.host.journal().store_creation(&self.creation) {
            log::debug!("the same command will not go on if this deletion is interrupted: {error}");
        }
        let name = &self.request.name;
        self.host.service(name).disable_and_stop()?;
        remove::delete_volume(self.host, &self.host.read_disk(name)?, self.caller)?;
        crash::point();
        Ok(())
    }

    /// Removes the key, the record and the settings of a disk that has no volume. Returns the error for the user.
    fn undo_files(&self, error: DiskError) -> DiskError {
        if matches!(self.key, KeyPlan::Earlier) {
            return self.half_added(error);
        }
        let root = &self.host.root;
        let name = &self.request.name;
        if self.creation.has_made_key_file(self.host) {
            let _ = remove_file(&root.key_file(name));
        }
        let _ = self.host.journal().end_creation(name);
        let _ = remove_file(&root.disk_file(name));
        error
    }

    fn half_added(&self, error: DiskError) -> DiskError {
        DiskError::HalfAdded { name: self.request.name.clone(), source: Box::new(error) }
    }

    fn options(&self) -> VolumeOptions {
        let mut options = self.host.options.clone();
        options.key.source = Some(self.key_source.clone());
        options
    }

    fn settings(&self) -> NewSettings<'_> {
        NewSettings {
            name: &self.request.name,
            place: self.creation.place(self.host),
            socket_group: self.request.socket_group.as_deref(),
            key: Some(&self.key_source),
            serial: None,
        }
    }
}

impl AddRequest {
    /// All of the request that shapes the disk.
    fn for_journal(&self, key_source: &str) -> serde_json::Value {
        let absolute = |path: &PathBuf| std::path::absolute(path).as_ref().unwrap_or(path).display().to_string();
        let origin = self.origin.as_ref().map(|origin| match origin {
            Origin::Snapshot(snapshot) => snapshot.to_string(),
            Origin::Image(path) => absolute(path),
        });
        let mut request = json!({
            "command": "add",
            "size_bytes": self.size_bytes,
            "origin": origin,
            "sector_size_bytes": self.sector_size.map(|size| size.bytes()),
            "device": self.device.as_ref().map(absolute),
            "key": key_source,
            "is_key_new": self.key.is_none(),
            "socket_group": self.socket_group,
            "copies": self.copies,
            "members": self.members,
            "failure_mode": self.failure_mode,
        });
        // Without a class, the request equals the one that 0.8.0 has recorded.
        if let Some(class) = &self.class {
            request["class"] = json!(class);
        }
        request
    }
}
