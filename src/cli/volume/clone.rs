//! `sealblk volume clone`: makes a new volume from a snapshot, and copies nothing.
//!
//! The clone is of the parent's kind: in a folder of this host, or replicated with its view beside the parent's.

use std::path::Path;

use clap::Args;
use uuid::Uuid;

use super::at_snapshot::{NamedSnapshot, OfCopies, named_snapshot};
use super::claimed::{ClaimArgs, key_at};
use super::create::{MEMBER, NewCopies, member, needs};
use super::fill::{self, Remedy};
use super::holder::{Disk, Holder};
use super::named::{Named, VolumePlace};
use super::spec_key::key_place;
use crate::cli::view_args::volume_name;
use crate::cli::{CliError, KeyArgs, ViewPlace, output, size, usage};
use admin::client;
use admin::snapshots::{SnapshotFailure, SnapshotStatus};
use crypto::derive::key_check;
use crypto::xts::XtsKey;
use disk_format::Cipher;
use manager::folder_clone;
use manager::in_cluster;
use model::{FailureMode, Member, NewMember, OriginSource, Snapshot};
use view_store::kubernetes::{self, Spec};
use volume::image::content::VolumeContent;
use volume::origin::NewOrigin;
use volume::snapshot::SnapshotContent;
use volume::{Creation, VolumeError};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct CloneArgs {
    /// The snapshot. VOLUME is the name of a disk or the folder of its volume. For a replicated one: the folder of the copy on this
    /// node, its id, or kubernetes:NAMESPACE/NAME
    #[arg(value_name = "VOLUME@NAME", value_parser = named_snapshot)]
    snapshot: NamedSnapshot,
    /// Folder to create for the clone. For a replicated one: its name, or in a cluster kubernetes:NAMESPACE/NAME
    new: String,
    /// Size of the clone, if it is to be larger than the snapshot
    #[arg(long, value_parser = size::parse)]
    size: Option<u64>,
    /// Key of the snapshot's volume, in the same forms as --key [default: from the disk's settings, or from its Volume object]
    #[arg(long, value_name = "SOURCE", help_heading = "Key")]
    source_key: Option<String>,
    #[command(flatten)]
    key: KeyArgs,
    /// Node that keeps a copy of the clone, and the address of its replica; repeat it for each copy [default: those of the parent]
    #[arg(long = "member", id = "members", value_name = MEMBER, value_parser = member, help_heading = "Replication")]
    members: Vec<NewMember>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number [default: as the parent]
    #[arg(long, value_name = "MODE", help_heading = "Replication")]
    failure_mode: Option<FailureMode>,
    #[command(flatten)]
    copies: ClaimArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume clone golden@v1 vm-7 --key file:vm-7.yaml \\
      --source-key file:golden.yaml
  sealblk volume clone golden@v1 vm-8 --key file:vm-8.yaml --size 40G \\
      --member node-c=10.0.0.3:7420 --member node-d=10.0.0.4:7420";

pub fn run(args: &CloneArgs) -> Result<(), CliError> {
    output::show(&create(args, Uuid::new_v4())?)
}

/// Creates the clone, which gets this id if it is replicated. Returns lines for the user.
pub fn create(args: &CloneArgs, id: Uuid) -> Result<String, CliError> {
    if !args.key.is_key() {
        return Err(CliError::Usage("a clone is encrypted, with a key of its own: give --key".to_owned()));
    }
    let source_key = args.key.with_source(args.source_key.clone());
    let place = args.copies.place(&args.snapshot.volume, &args.key)?;
    args.check_process()?;
    match place {
        VolumePlace::Folder(parent) => in_folder(args, &parent, &source_key),
        VolumePlace::Copies { view, id: parent, dir } => {
            let stored = args.copies.view(&view, parent, &args.key)?;
            let secret = match &view {
                _ if stored.snapshots.is_empty() => return Err(args.unfit(NO_SNAPSHOTS)),
                ViewPlace::Kubernetes(_) => key_at(&view, &source_key, None)?,
                _ => Some(load(&source_key)?),
            };
            let secret = secret.ok_or_else(|| args.unfit(NOT_ENCRYPTED))?;
            if stored.origin.as_ref().is_some_and(|origin| matches!(origin.source, OriginSource::Image(_))) {
                return Err(
                    args.unfit("that still reads its image on one node: run `sealblk volume fill` for it first")
                );
            }
            let (key, node) = (&source_key, None);
            let copies =
                OfCopies { args: &args.copies, place: &view, id: parent, dir, key, secret: Some(&secret), node };
            let content = copies.read(&args.snapshot.name)?;
            let object = args.copies.views(&view, parent, key)().object();
            let disk = stored.name.clone().map(String::from).or(object.clone()).unwrap_or_else(|| parent.to_string());
            let key = args.own_key(&content)?;
            let Snapshot { layer, size_bytes, .. } = *content.snapshot();
            let source = object.as_ref().map(|object| kubernetes::Source {
                snapshot: format!("{object}@{}", args.snapshot.name),
                layer,
                size_bytes,
                copied_bytes: size_bytes,
            });
            let origin = NewOrigin::of_snapshot(&content, secret, &disk, object);
            let members = if args.members.is_empty() {
                stored.present().map(Member::as_new).collect()
            } else {
                args.members.clone()
            };
            let spec = Spec {
                failure_mode: args.failure_mode.unwrap_or(stored.failure_mode),
                lease_milliseconds: stored.lease_ms,
                source,
                ..Spec::new(args.size.unwrap_or(origin.size_bytes()), origin.sector_size().bytes(), members)
            };
            replicated(args, id, view, spec, (&origin, &key))
        }
    }
}

fn in_folder(args: &CloneArgs, parent: &Path, source_key: &KeyArgs) -> Result<String, CliError> {
    if !args.members.is_empty() || args.failure_mode.is_some() {
        let what =
            "the clone of a volume in one folder is in a folder, too: fill it, then see `sealblk volume replicate`";
        return Err(CliError::Usage(what.to_owned()));
    }
    if disk_format::read_superblock(parent)?.cipher == Cipher::None {
        return Err(args.unfit(NOT_ENCRYPTED));
    }
    if disk_format::read_view_record(parent)?.is_some() {
        return Err(CliError::OneCopy { dir: parent.to_owned() });
    }
    let (dir, secret) = (Path::new(&args.new), load(source_key)?);
    let content = SnapshotContent::in_folder(parent, &args.snapshot.name, Some(&secret))?;
    let key = args.own_key(&content)?;
    let disk = parent.canonicalize().unwrap_or_else(|_| parent.to_owned());
    let origin = NewOrigin::of_snapshot(&content, secret, &disk.to_string_lossy(), None);
    let size_bytes = args.size.unwrap_or(origin.size_bytes());
    let creation = Creation { size_bytes, sector_size: origin.sector_size(), device: None };
    let id = folder_clone::create(dir, creation, Some(&key), &origin)?;
    let remark = remark(&origin, || fill::folder(dir, Some(&key), Remedy::None))?;
    Ok(format!("created volume {id} in {}\n{remark}", dir.display()))
}

/// `parent` is the place of the parent's view.
fn replicated(
    args: &CloneArgs,
    id: Uuid,
    parent: ViewPlace,
    mut spec: Spec,
    (origin, key): (&NewOrigin, &XtsKey),
) -> Result<String, CliError> {
    let wrong = |why: String| CliError::Usage(format!("{}: {why}", args.new));
    let (place, name, object) = match parent {
        ViewPlace::Kubernetes(_) => {
            let name = volume_name(&args.new).map_err(wrong)?;
            spec.key = key_place(&name, args.key.source()?);
            (ViewPlace::Kubernetes(name.clone()), None, Some(in_cluster(&name, &args.key.cluster())))
        }
        place => (place, Some(args.new.parse().map_err(|error| wrong(format!("{error}")))?), None),
    };
    let (host, mut views) = (args.copies.host()?, args.copies.views(&place, id, &args.key)());
    let new = NewCopies { id, spec: &spec, key: Some(key), name, origin: Some(origin), host: Some(&host) };
    let created = new.create(&host.tls, &mut *views, object.as_ref().map(|object| (object, true)))?;
    let fill = || fill::copies(args.copies.open_with(place, id, None, &args.key, Some(key))?, Remedy::None);
    Ok(created + &remark(origin, fill)?)
}

/// Fills a clone that would read through too many volumes. Returns a line for the user.
fn remark(origin: &NewOrigin, fill: impl FnOnce() -> Result<(), CliError>) -> Result<String, CliError> {
    if !origin.is_too_deep() {
        return Ok(needs(origin));
    }
    log::info!("the parent is itself at the end of a long line of clones: filling the new one now");
    fill().map_err(|source| CliError::Unfilled { source: source.into() })?;
    Ok("it is filled\n".to_owned())
}

fn load(source_key: &KeyArgs) -> Result<XtsKey, CliError> {
    let key = if source_key.is_key() { source_key.load()? } else { None };
    key.ok_or_else(|| CliError::Usage("give the key of the snapshot's volume with --source-key".to_owned()))
}

impl CloneArgs {
    fn own_key(&self, parent: &SnapshotContent) -> Result<XtsKey, CliError> {
        let (key, parent) = (self.key.as_one_of_two().load()?.expect("--key is given"), parent.volume());
        if parent.superblock().key_check == Some(key_check(&key, parent.id())) {
            return Err(self.unfit("it would have the same key: make one with `sealblk key generate`"));
        }
        Ok(key)
    }

    /// Fails if an older process serves the parent, which would merge the snapshot when that is deleted.
    fn check_process(&self) -> Result<(), CliError> {
        // A volume of a cluster is served by the CSI driver, whose controller takes care of that.
        let volume = Some(&self.snapshot.volume).filter(|volume| !matches!(volume, Named::Cluster(_)));
        let holder = volume.map(|volume| Disk { volume, key: &self.key, copies: &self.copies }.holder()).transpose()?;
        let Some(Holder::Process(place)) = holder else { return Ok(()) };
        let list = client::snapshots(&place).ok().flatten().and_then(Result::ok).unwrap_or_default();
        if list.snapshots.iter().any(|SnapshotStatus { needed_by, .. }| needed_by.is_none()) {
            let reason = "its process does not list clones: if that is an older sealblk, reload its service";
            return Err(CliError::Snapshots {
                place: self.snapshot.to_string(),
                source: SnapshotFailure::other(reason),
            });
        }
        Ok(())
    }

    fn unfit(&self, reason: &str) -> CliError {
        VolumeError::Unfit { origin: self.snapshot.to_string(), reason: reason.to_owned() }.into()
    }
}

const NOT_ENCRYPTED: &str = "that volume is not encrypted: use `sealblk volume export` and `import`";
const NO_SNAPSHOTS: &str =
    "that volume has no snapshots, and gets none unless it is encrypted: see `sealblk volume snapshot`";
