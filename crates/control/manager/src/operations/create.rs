//! Creates a volume, in a folder or with copies, empty or as the clone of an image.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use uuid::Uuid;

use crate::copies::create::{Maker, NewVolume};
use crate::options::{own_name, warn_of_no_effect};
use crate::{Handle, Kind, ManagerError, ViewPlace, VolumeOptions, drive_class, folder_clone, in_cluster};
use crypto::xts::XtsKey;
use disk_format::SectorSize;
use model::{DiskName, DriveClass, FailureMode, NewMember, NodeName};
use tls::Reloading;
use view_store::ClusterVolume;
use view_store::kubernetes::Spec;
use volume::origin::NewOrigin;
use volume::{Creation, Volume};

/// A request for a new volume.
pub struct NewDisk<'a> {
    /// `None` takes the size from the image, or from an existing `Volume` object.
    pub size_bytes: Option<u64>,
    /// `None` means 512 bytes, or the sector size of an existing `Volume` object.
    pub sector_size: Option<SectorSize>,
    pub image: Option<Image<'a>>,
    pub place: NewPlace<'a>,
}

/// The image that a new volume begins as.
#[derive(Clone, Copy)]
pub struct Image<'a> {
    pub path: &'a Path,
    /// True if the bytes of the file are the disk, even if they look like qcow2.
    pub is_raw: bool,
}

/// Where a new volume is stored.
pub enum NewPlace<'a> {
    /// In one folder. The sectors are on `device` if that is given.
    Folder {
        dir: &'a Path,
        device: Option<&'a Path>,
    },
    Copies(NewCopies<'a>),
}

/// The copies of a new replicated volume.
pub struct NewCopies<'a> {
    pub id: Uuid,
    pub name: Option<DiskName>,
    /// Empty if an existing `Volume` object describes the volume.
    pub members: &'a [NewMember],
    pub class: DriveClass,
    /// `None` for the default.
    pub failure_mode: Option<FailureMode>,
    /// `None` for the default.
    pub lease: Option<Duration>,
    /// The nodes without a copy that may serve a volume that is not encrypted.
    pub writers: &'a [NodeName],
}

/// A volume that has just been created.
pub struct Created {
    pub id: Uuid,
    pub site: Site,
    pub content: Content,
}

/// Where a volume is stored. Displays as `in FOLDER` or `on NODE, NODE`.
pub enum Site {
    Folder(PathBuf),
    Nodes(Vec<NodeName>),
}

/// What a new volume contains.
pub enum Content {
    /// Zeros, or whatever its block device contains.
    Empty,
    /// It reads from the image or snapshot of this name until it is filled.
    Reads(String),
    /// It is a clone that was filled at once.
    Filled,
}

/// Creates a volume. After an error it does not exist, unless [`ManagerError::may_have_created`] says so.
pub fn create(new: &NewDisk<'_>, options: VolumeOptions) -> Result<Created, ManagerError> {
    match &new.place {
        NewPlace::Folder { dir, device } => create_folder(new, dir, *device, &options),
        NewPlace::Copies(copies) => create_copies(new, copies, &options.with_defaults()?),
    }
}

/// Deletes the copies that an interrupted creation has left on these nodes. The caller has seen that the volume has no view.
/// A copy that was ever served stays. Copies that may be left cause only a warning.
pub fn discard_empty_copies(volume: &Handle, members: &[NewMember]) -> Result<(), ManagerError> {
    let Kind::Copies(replicated) = volume.kind()? else { return Ok(()) };
    let id = replicated.id;
    let warn = |reason: &str| {
        log::warn!("nodes may have empty copies of volume {id}: {reason}. Run `sealblk replica clean --empty` there");
    };
    if members.is_empty() {
        warn("its nodes are not on record");
        return Ok(());
    }
    let tls = replicated.host()?.tls;
    let outsider = outsider_name(&tls, members)?;
    let maker = Maker { name: outsider.as_ref(), configs: &tls.current(), time_each: TIME_EACH };
    // An order to delete a copy contains neither the size nor the sector size.
    let spec = Spec::new(1 << 20, 512, members.to_vec());
    match NewVolume::plan(id, &spec, volume.key()?, maker)?.discard() {
        Err(ManagerError::CopiesLeft { left, .. }) => warn(&crate::reasons(&left)),
        discarded => discarded?,
    }
    Ok(())
}

fn create_folder(
    new: &NewDisk<'_>,
    dir: &Path,
    device: Option<&Path>,
    options: &VolumeOptions,
) -> Result<Created, ManagerError> {
    options.warn_of_unused(false)?;
    let origin = new.open_image(None)?;
    let Some(size_bytes) = new.size_with(origin.as_ref()) else { return Err(ManagerError::usage("give --size")) };
    let creation = Creation { size_bytes, sector_size: new.sector_size(), device };
    let key = options.load_key(None)?;
    let id = match &origin {
        Some(origin) => folder_clone::create(dir, creation, key.as_ref(), origin)?,
        None => Volume::create(dir, creation, key.as_ref())?.id,
    };
    Ok(Created { id, site: Site::Folder(dir.to_owned()), content: Content::of(origin.as_ref()) })
}

fn create_copies(new: &NewDisk<'_>, copies: &NewCopies<'_>, options: &VolumeOptions) -> Result<Created, ManagerError> {
    let place = options.view_place()?;
    options.warn_of_unused(false)?;
    check_name(copies.name.as_ref(), place)?;
    if !copies.writers.is_empty() && !options.key.no_encryption {
        warn_of_no_effect("--writer");
    }
    let tls = options.certificate()?;
    // Only this node can read the image, so the clone's record names this node.
    let image_node = if new.image.is_some() { Some(own_name(&tls)?) } else { None };
    let origin = new.open_image(image_node)?;

    let object = place.object().map(|name| in_cluster(name, &options.cluster()));
    let is_described_here = !copies.members.is_empty();
    let description = match (&object, new.size_with(origin.as_ref())) {
        (_, Some(size_bytes)) if is_described_here => copies.describe(size_bytes, new.sector_size(), options)?,
        (Some(object), None) => Description::of_object(object, new, options)?,
        _ => {
            return Err(ManagerError::usage(
                "give --size and --member, or neither of them and the --view of an existing Volume object",
            ));
        }
    };
    let request = CopiesRequest {
        id: copies.id,
        name: copies.name.clone(),
        spec: &description.spec,
        class: copies.class.clone(),
        key: description.key.as_ref(),
        origin: origin.as_ref(),
        is_object_new: is_described_here,
        absent: Vec::new(),
    };
    request.carry_out(&tls, options)
}

impl NewDisk<'_> {
    fn sector_size(&self) -> SectorSize {
        self.sector_size.unwrap_or(SectorSize::Bytes512)
    }

    fn size_with(&self, origin: Option<&NewOrigin>) -> Option<u64> {
        self.size_bytes.or(origin.map(NewOrigin::size_bytes))
    }

    fn open_image(&self, node: Option<NodeName>) -> Result<Option<NewOrigin>, ManagerError> {
        let Some(image) = self.image else { return Ok(None) };
        let origin = NewOrigin::of_image(image.path, image.is_raw, self.sector_size(), node);
        origin.map(Some).map_err(ManagerError::Image)
    }
}

/// The spec and the key of a new replicated volume.
struct Description {
    spec: Spec,
    key: Option<XtsKey>,
}

impl NewCopies<'_> {
    fn describe(
        &self,
        size_bytes: u64,
        sector_size: SectorSize,
        options: &VolumeOptions,
    ) -> Result<Description, ManagerError> {
        let key = options.load_key(None)?;
        let mut spec = Spec::new(size_bytes, sector_size.bytes(), self.members.to_vec());
        spec.encrypted = key.is_some();
        spec.writers = self.writers.to_vec();
        if let Some(failure_mode) = self.failure_mode {
            spec.failure_mode = failure_mode;
        }
        if let Some(lease) = self.lease {
            spec.lease_milliseconds = lease.as_millis() as u32;
        }
        if let Some(object) = options.view_place()?.object() {
            spec.key = options.key_place(object)?;
        }
        Ok(Description { spec, key })
    }
}

impl Description {
    /// Reads the description from a `Volume` object that has no copies yet.
    fn of_object(
        object: &ClusterVolume,
        new: &NewDisk<'_>,
        options: &VolumeOptions,
    ) -> Result<Description, ManagerError> {
        if new.sector_size.is_some() {
            return Err(ManagerError::usage("the sector size comes from the Volume object: leave --sector-size out"));
        }
        let (spec, view) = object.read()?;
        if view.is_some() {
            return Err(ManagerError::VolumeExists { volume: object.name.clone() });
        }
        if let Some(source) = &spec.source {
            return Err(ManagerError::Usage(format!(
                "volume {} is a clone of {}, and would be empty. If it was in use, see `sealblk disk recover`. \
                 Otherwise remove its object, and clone again",
                object.name, source.snapshot
            )));
        }
        if let Some(holder) = &spec.pvc {
            return Err(ManagerError::Usage(format!(
                "volume {} is that of the PVC {}/{}, which would get an empty disk: run `sealblk site recover`",
                object.name, holder.namespace, holder.name
            )));
        }
        let key = options.key_of_spec(&object.name, &spec, None)?;
        Ok(Description { spec, key })
    }
}

/// A replicated volume that is described in full, and can be created.
pub(super) struct CopiesRequest<'a> {
    pub id: Uuid,
    pub name: Option<DiskName>,
    pub spec: &'a Spec,
    pub class: DriveClass,
    pub key: Option<&'a XtsKey>,
    pub origin: Option<&'a NewOrigin>,
    /// In a cluster: true if the `Volume` object has yet to be made.
    pub is_object_new: bool,
    /// The members that get their copies later, if the volume can be written without them.
    pub absent: Vec<NodeName>,
}

impl CopiesRequest<'_> {
    /// Makes the copies, and stores the view at the place that the options name.
    pub fn carry_out(self, tls: &Reloading, options: &VolumeOptions) -> Result<Created, ManagerError> {
        let outsider = outsider_name(tls, &self.spec.members)?;
        if let Some(node) = &outsider
            && self.key.is_none()
        {
            let what = format!("only a member can create a volume without encryption, and this is node {node}");
            return Err(ManagerError::Usage(what));
        }
        let configs = tls.current();
        let maker = Maker { name: outsider.as_ref(), configs: &configs, time_each: TIME_EACH };
        let new = NewVolume::plan(self.id, self.spec, self.key, maker)?;
        let new = new.named(self.name.clone()).cloning(self.origin, self.key)?;
        let mut present = self.spec.members.clone();
        present.retain(|member| !self.absent.contains(&member.node));
        let new = new.of_class(self.class.clone()).without(self.absent);
        new.check_nodes()?;
        drive_class::check_new(&self.class, &present, options, &configs)?;

        let place = options.view_place()?;
        let object = place.object().map(|name| in_cluster(name, &options.cluster()));
        if let Some(object) = &object {
            if self.is_object_new {
                object.create(self.spec)?;
            }
            object.protect()?;
        }
        let mut store = options.views(place, self.id)();
        let created = match new.announced.parent() {
            Some(_) => options.host()?.create(&new, &mut *store, self.key),
            None => new.create(&mut *store),
        };
        if let Err(error) = created {
            // The same command can be given again only if the object that this call has made is gone.
            if let Some(object) = &object
                && self.is_object_new
                && !matches!(error, ManagerError::FirstView { .. })
                && let Err(error) = object.withdraw()
            {
                log::warn!("{error}");
            }
            return Err(error);
        }
        let nodes = self.spec.members.iter().map(|member| member.node.clone()).collect();
        Ok(Created { id: self.id, site: Site::Nodes(nodes), content: Content::of(self.origin) })
    }
}

/// The name of this node, if it is none of these members. Replicas take orders from a member, or from a node that
/// names itself and has the key.
pub(super) fn outsider_name(tls: &Reloading, members: &[NewMember]) -> Result<Option<NodeName>, ManagerError> {
    let configs = tls.current();
    if members.iter().any(|member| configs.names.has(member.node.as_str())) {
        return Ok(None);
    }
    own_name(tls).map(Some)
}

/// Fails if a name is given, and the place of the view cannot keep names.
pub fn check_name(name: Option<&DiskName>, place: &ViewPlace) -> Result<(), ManagerError> {
    if name.is_some()
        && let Some(object) = place.object()
    {
        return Err(ManagerError::Usage(format!("the volume has the name of its object, {object}: leave --name out")));
    }
    Ok(())
}

impl Content {
    pub(super) fn of(origin: Option<&NewOrigin>) -> Content {
        match origin {
            Some(origin) => Content::Reads(origin.source().to_string()),
            None => Content::Empty,
        }
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Site::Folder(dir) => write!(f, "in {}", dir.display()),
            Site::Nodes(nodes) => {
                let names: Vec<&str> = nodes.iter().map(NodeName::as_str).collect();
                write!(f, "on {}", names.join(", "))
            }
        }
    }
}

/// How long a node may take to create a copy.
pub const TIME_EACH: Duration = Duration::from_secs(15);
