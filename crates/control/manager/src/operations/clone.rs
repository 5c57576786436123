//! Makes a new volume from a snapshot, and copies nothing.
//!
//! A clone is stored as its parent is: in a folder of this host, or with copies and a view beside the parent's view.

use std::path::Path;

use uuid::Uuid;

use super::Watcher;
use super::clone_members::CloneMembers;
use super::create::{Content, CopiesRequest, Created, Site};
use super::fill::{self, Remedy};
use crate::options::volume_name;
use crate::{Handle, Kind, ManagerError, Replicated, ViewPlace, VolumeOptions, folder_clone};
use admin::client;
use admin::snapshots::SnapshotFailure;
use crypto::derive::key_check;
use crypto::xts::{XtsKey, XtsKeyError};
use disk_format::{Cipher, Superblock};
use model::{DriveClass, FailureMode, NewMember, OriginSource, SnapshotName};
use view_store::kubernetes::{Source, Spec};
use volume::image::content::VolumeContent;
use volume::origin::NewOrigin;
use volume::{Creation, VolumeError};

/// A request for the clone of a snapshot.
pub struct NewClone<'a> {
    /// The folder for the clone, if the parent is in one folder.
    pub folder: &'a Path,
    /// The name of the clone, if the parent has copies. In a cluster it is `kubernetes:NAMESPACE/NAME`.
    pub name: &'a str,
    /// The id of the clone, if the parent has copies.
    pub id: Uuid,
    /// The source of the clone's key, as for `--key`.
    pub key: &'a str,
    /// `None` for the size of the snapshot.
    pub size_bytes: Option<u64>,
    /// Empty for the members of the parent, or other nodes in place of those that are down.
    pub members: &'a [NewMember],
    /// `None` for the failure mode of the parent.
    pub failure_mode: Option<FailureMode>,
    /// The class of the drives for the copies. `None` for that of the parent.
    pub class: Option<&'a DriveClass>,
}

/// Creates the clone of a snapshot. A clone that would read through too many volumes is filled at once.
///
/// After an error the clone does not exist, unless [`ManagerError::may_have_created`] says so.
pub fn clone(
    parent: &Handle,
    snapshot: &SnapshotName,
    new: &NewClone<'_>,
    progress: &mut dyn Watcher,
) -> Result<Created, ManagerError> {
    check_process(parent, snapshot)?;
    let has_options_for_copies = !new.members.is_empty() || new.failure_mode.is_some() || new.class.is_some();
    if has_options_for_copies && !parent.is_replicated()? {
        return Err(ManagerError::usage(
            "the clone of a volume in one directory is in a directory, too: fill it, then see `sealblk disk replicate`",
        ));
    }
    let plan = ClonePlan::of(parent, snapshot)?;
    let mut options = parent.options()?.with_other_key(Some(new.key.to_owned()));
    let key = options.load_key(None)?.expect("the options name a key");
    plan.check_key(&key)?;

    let mut created = match parent.kind()? {
        Kind::Copies(replicated) => create_copies(replicated, &plan, new, &key, &mut options)?,
        Kind::Folder(_) | Kind::OneCopy(_) => create_folder(&plan, new, &key)?,
    };
    if plan.origin.is_too_deep() {
        log::info!("the parent is itself at the end of a long line of clones: filling the new one now");
        let clone = match &created.site {
            Site::Folder(dir) => Handle::of_folder(dir.clone(), options),
            Site::Nodes(_) => Handle::of_id(created.id, options),
        };
        fill::fill_here(&clone.with_key(Some(key)), Remedy::None, fill::FULL_RATE, progress)
            .map_err(|source| ManagerError::Unfilled { source: Box::new(source) })?;
        created.content = Content::Filled;
    }
    Ok(created)
}

fn create_folder(plan: &ClonePlan, new: &NewClone<'_>, key: &XtsKey) -> Result<Created, ManagerError> {
    let origin = &plan.origin;
    let size_bytes = new.size_bytes.unwrap_or(origin.size_bytes());
    let creation = Creation { size_bytes, sector_size: origin.sector_size(), device: None };
    let id = folder_clone::create(new.folder, creation, Some(key), origin)?;
    Ok(Created { id, site: Site::Folder(new.folder.to_owned()), content: Content::of(Some(origin)) })
}

/// Creates a replicated clone. In a cluster, this changes `options` to name the clone's object.
fn create_copies(
    parent: &Replicated,
    plan: &ClonePlan,
    new: &NewClone<'_>,
    key: &XtsKey,
    options: &mut VolumeOptions,
) -> Result<Created, ManagerError> {
    let parent_view = parent.view()?;
    let tls = parent.host()?.tls;
    let class = new.class.unwrap_or(parent_view.class());
    let members = match new.members {
        [] => CloneMembers::of(&parent_view, new.id, class, options, &tls.current()),
        named => CloneMembers { all: named.to_vec(), absent: Vec::new() },
    };
    let size_bytes = new.size_bytes.unwrap_or(plan.origin.size_bytes());
    let mut spec = plan.complete(Spec::new(size_bytes, plan.origin.sector_size().bytes(), members.all));
    spec.failure_mode = new.failure_mode.unwrap_or(parent_view.failure_mode);
    spec.lease_milliseconds = parent_view.lease_ms;

    let wrong_name = |why: String| ManagerError::Usage(format!("{}: {why}", new.name));
    let mut name = None;
    if parent.object().is_some() {
        let object = volume_name(new.name).map_err(wrong_name)?;
        spec.key = options.key_place(&object)?;
        options.view = Some(ViewPlace::Kubernetes(object));
    } else {
        name = Some(new.name.parse().map_err(|error| wrong_name(format!("{error}")))?);
    }
    let request = CopiesRequest {
        id: new.id,
        name,
        spec: &spec,
        class: class.clone(),
        key: Some(key),
        origin: Some(&plan.origin),
        is_object_new: true,
        absent: members.absent,
    };
    request.carry_out(&tls, options)
}

/// What a clone needs to know of its parent's snapshot. Making the plan stores nothing.
pub struct ClonePlan {
    /// The snapshot with the parent's key, which the clone will store under its own key.
    pub origin: NewOrigin,
    /// The snapshot as the spec of a `Volume` object names it. `None` outside of a cluster.
    source: Option<Source>,
    parent: Superblock,
    /// Names the snapshot in messages.
    label: String,
}

impl ClonePlan {
    /// Opens a snapshot with the parent's key. Fails with [`VolumeError::Unfit`] if the volume can have no clones.
    pub fn of(parent: &Handle, snapshot: &SnapshotName) -> Result<ClonePlan, ManagerError> {
        let label = format!("{parent}@{snapshot}");
        let names = ParentNames::of(parent, &label)?;
        let key = match parent.key() {
            Ok(Some(key)) => key,
            Ok(None) => return Err(unfit(&label, NOT_ENCRYPTED)),
            Err(ManagerError::Usage(_)) => {
                return Err(ManagerError::usage("give the key of the snapshot's volume with --source-key"));
            }
            Err(error) => return Err(error),
        };
        let content = parent.read_snapshot(snapshot)?;
        let found = content.snapshot();
        let source = names.object.as_ref().map(|object| Source {
            snapshot: format!("{object}@{snapshot}"),
            layer: found.layer,
            size_bytes: found.size_bytes,
            copied_bytes: found.size_bytes,
        });
        let origin = NewOrigin::of_snapshot(&content, copy_of(key)?, &names.disk, names.object);
        Ok(ClonePlan { origin, source, parent: content.volume().superblock().clone(), label })
    }

    /// Names the snapshot in the spec of the clone.
    pub fn complete(&self, spec: Spec) -> Spec {
        Spec { source: self.source.clone(), ..spec }
    }

    /// Fails if the key for the clone is the parent's key.
    fn check_key(&self, key: &XtsKey) -> Result<(), ManagerError> {
        if self.parent.key_check == Some(key_check(key, self.parent.id)) {
            return Err(unfit(&self.label, "it would have the same key: make one with `sealblk key generate`"));
        }
        Ok(())
    }
}

/// How a clone's record names the parent.
struct ParentNames {
    /// For people.
    disk: String,
    /// The parent's `Volume` object.
    object: Option<String>,
}

impl ParentNames {
    /// Fails for a volume that can have no clones, as far as that shows without its key.
    fn of(parent: &Handle, label: &str) -> Result<ParentNames, ManagerError> {
        let replicated = match parent.kind()? {
            Kind::Copies(replicated) => replicated,
            Kind::OneCopy(dir) => return Err(ManagerError::OneCopy { dir: dir.clone() }),
            Kind::Folder(dir) => {
                if disk_format::read_superblock(dir)?.cipher == Cipher::None {
                    return Err(unfit(label, NOT_ENCRYPTED));
                }
                let dir = dir.canonicalize().unwrap_or_else(|_| dir.clone());
                return Ok(ParentNames { disk: dir.display().to_string(), object: None });
            }
        };
        let view = replicated.view()?;
        if view.snapshots.is_empty() {
            return Err(unfit(label, NO_SNAPSHOTS));
        }
        if let Some(origin) = &view.origin
            && matches!(origin.source, OriginSource::Image(_))
        {
            return Err(unfit(label, READS_IMAGE));
        }
        let object = replicated.store().object();
        let disk = match (view.name, &object) {
            (Some(name), _) => name.to_string(),
            (None, Some(object)) => object.clone(),
            (None, None) => replicated.id.to_string(),
        };
        Ok(ParentNames { disk, object })
    }
}

/// Fails if a process of version 0.5 serves the parent. That process would merge the snapshot when it is deleted.
fn check_process(parent: &Handle, snapshot: &SnapshotName) -> Result<(), ManagerError> {
    // The CSI driver serves the volumes of a cluster, and its controller takes care of old processes.
    if let Kind::Copies(replicated) = parent.kind()?
        && replicated.object().is_some()
    {
        return Ok(());
    }
    let Some(process) = parent.process()? else { return Ok(()) };
    let Ok(list) = client::snapshots(&process) else { return Ok(()) };
    if list.snapshots.iter().all(|snapshot| snapshot.needed_by.is_some()) {
        return Ok(());
    }
    let reason = "its process does not list clones: see its log, and reload its service";
    Err(ManagerError::Snapshots { place: format!("{parent}@{snapshot}"), source: SnapshotFailure::other(reason) })
}

fn copy_of(key: &XtsKey) -> Result<XtsKey, ManagerError> {
    match XtsKey::from_bytes(key.bytes()) {
        Ok(copy) => Ok(copy),
        Err(XtsKeyError::Memory(error)) => Err(error.into()),
        Err(error) => unreachable!("the bytes are those of a valid key: {error}"),
    }
}

fn unfit(snapshot: &str, reason: &str) -> ManagerError {
    VolumeError::Unfit { origin: snapshot.to_owned(), reason: reason.to_owned() }.into()
}

const NOT_ENCRYPTED: &str = "that volume is not encrypted: use `sealblk disk export` and `import`";
const NO_SNAPSHOTS: &str =
    "that volume has no snapshots: `sealblk disk snapshot` takes one, if the volume is encrypted";
const READS_IMAGE: &str = "that still reads its image on one node: run `sealblk disk fill` for it first";
