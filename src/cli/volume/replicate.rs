//! `sealblk volume replicate`: gives a volume in one folder copies on other nodes.
//!
//! For a disk that is named by its name, the command also writes the volume's id into the settings. That comes last,
//! and the same command finishes what an interrupted one has begun.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use uuid::Uuid;

use super::copy_count;
use crate::cli::disk;
use crate::cli::disk_args::{VolumeArgs, disk_parser};
use crate::cli::member_arg::{self, MEMBER, MemberArg};
use crate::cli::{CliError, duration, output, replica, usage};
use disk_format::Cipher;
use disk_format::node_root::copy_dir;
use manager::copies::create::Maker;
use manager::copies::replicate::{Replication, drive_for_copy};
use manager::installed::{DiskFile, VOLUMES};
use manager::{DiskRef, Handle, ViewPlace, defaults, drive_class, in_cluster, settings};
use model::{DiskName, FailureMode, NewMember};
use process::durable::{Access, Draft, Ownership, ReplaceError};
use replication_io::copy::recorded_view;
use replication_io::replica::leftover::copies_in;
use view_store::ClusterVolume;
use view_store::kubernetes::Spec;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ReplicateArgs {
    /// Name of the disk, or directory of the volume, which no process may serve. The directory becomes this node's
    /// copy, and moves into --root
    #[arg(value_name = "DISK", value_parser = disk_parser())]
    disk: DiskRef,
    /// Node that keeps a copy, with the address of its replica unless the site knows it; repeat it for each copy,
    /// also for this node
    #[arg(long = "member", id = "members", value_name = MEMBER, required_unless_present = "copies")]
    members: Vec<MemberArg>,
    /// Keep this many copies, on nodes of `sealblk node list`: this host first, then by zone and free space
    #[arg(long, value_name = "COUNT", value_parser = disk::add::copy_count, conflicts_with = "members")]
    copies: Option<usize>,
    /// Name of the disk in lists, metrics and commands [default: the disk's or directory's name]
    #[arg(long)]
    name: Option<DiskName>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number
    #[arg(long, value_name = "MODE", default_value = "soft")]
    failure_mode: FailureMode,
    /// How long a writer may answer reads without contact to the other copies
    #[arg(long, value_name = "TIME", default_value = "4s", value_parser = duration::parse)]
    lease: Duration,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume replicate vm-1 --copies 3
  sealblk volume replicate vm-1 --member node-a --member node-b
  sealblk volume replicate disk --root node-a --key file:key.yaml \\
      --member node-a=10.0.0.1:7420 --member node-b=10.0.0.2:7420 \\
      --view file:views --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem";

/// Runs `volume replicate`.
pub fn run(args: &ReplicateArgs) -> Result<(), CliError> {
    let handle = Handle::resolve_unreplicated(&args.disk, args.volume.options())?;
    let options = handle.options_for_copies()?;
    let place = options.view_place()?;
    options.warn_of_unused(false)?;
    let root = options.root();
    let object = place.object().map(|name| in_cluster(name, &options.cluster()));
    let name = args.name_for_view(place)?;

    let mut dir = match handle.disk() {
        Some(disk) => folder_of_disk(disk, place)?,
        None => args.disk.as_path().to_owned(),
    };
    if !disk_format::is_volume(&dir)
        && let Some(id) = moved_volume(root, object.as_ref(), name.as_ref())
    {
        dir = copy_dir(root, id);
    }
    let superblock = disk_format::read_superblock(&dir)?;
    let id = superblock.id;
    if let (Some(_), Some(name)) = (handle.disk(), &name) {
        host_disks::namesakes::check_free(&disk::host::this_host(), name, Some(id))?;
    }
    let own_names = replica::ask(root)?.nodes;
    let drive = drive_for_copy(root, &dir);
    let members = match args.copies {
        Some(count) => copy_count::choose_with(&own_names, &options, id, drive.class(), count)?,
        None => member_arg::resolve(&args.members, &options)?,
    };
    let own = own_member(&members, &own_names)?;
    let key = options.load_key(None)?;
    let configs = options.certificate()?.current();
    drive_class::check_new(drive.class(), &members, &options, &configs)?;

    let mut spec = Spec {
        encrypted: superblock.cipher != Cipher::None,
        failure_mode: args.failure_mode,
        lease_milliseconds: args.lease.as_millis() as u32,
        ..Spec::new(superblock.size_bytes, superblock.sector_size.bytes(), members.clone())
    };
    if let Some(object) = &object {
        spec.key = options.key_place(&object.name)?;
    }
    let replication = Replication {
        dir: &dir,
        root,
        key: key.as_ref(),
        node: &own.node,
        spec: &spec,
        name,
        maker: Maker { name: None, configs: &configs, time_each: TIME_EACH },
    };
    let mut store = options.views(place, id)();
    let copy = replication.carry_out(&mut *store, object.as_ref())?;

    let next = match handle.disk() {
        Some(DiskFile { file, .. }) => {
            write_id(file, id, root).map_err(|source| CliError::SettingsKept { file: file.clone(), source })?;
            if let Err(error) = wrap_key(file, args) {
                log::warn!("only this host has the disk's key, until its upkeep has wrapped it: {error}");
            }
            format!("{} has its id now. Start its service", file.display())
        }
        None => format!("Serve it with `id: {id}` in place of `dir:`"),
    };
    output::show(&format!(
        "volume {id} is replicated, and its copy on this node is {}\n{next}. The other copies sync then\n",
        copy.display()
    ))
}

/// Stores the key of the disk with these settings beside the view, if the host has a wrapping key.
fn wrap_key(settings: &Path, args: &ReplicateArgs) -> Result<(), manager::ManagerError> {
    let volume = Handle::of_disk(DiskFile::read_absolute(settings)?, args.volume.options())?;
    manager::wrapped_keys::store_if_missing(&volume)
}

impl ReplicateArgs {
    /// The name to store in the view: `--name`, or else the name of the disk or the folder. In a cluster a volume has
    /// the name of its object.
    fn name_for_view(&self, place: &ViewPlace) -> Result<Option<DiskName>, CliError> {
        match (place.object(), &self.name) {
            (Some(object), Some(_)) => {
                Err(CliError::Usage(format!("the volume has the name of its object, {object}: leave --name out")))
            }
            (Some(_), None) => Ok(None),
            (None, Some(name)) => Ok(Some(name.clone())),
            (None, None) => Ok(self.disk.as_path().file_name().and_then(|name| name.to_str()?.parse().ok())),
        }
    }
}

/// The member that stands for this node, whose replica has these `names`.
fn own_member<'a>(members: &'a [NewMember], names: &[String]) -> Result<&'a NewMember, CliError> {
    let own = members.iter().find(|member| names.iter().any(|name| name == member.node.as_str()));
    own.ok_or_else(|| CliError::Usage(format!("give a --member for this node, {}, too", names.join(" or "))))
}

/// The folder of a disk. Fails unless the disk's service can serve the volume once its view is at `place`.
fn folder_of_disk(disk: &DiskFile, place: &ViewPlace) -> Result<PathBuf, CliError> {
    for name in ["on-full", "read-only"] {
        if let Some(setting) = disk.settings.get(name)
            && settings::boolean(&setting.value) != Some(false)
        {
            let what = format!("a disk with copies has no `{name}`: take it out");
            return Err(settings::mistake(&disk.file, setting, what).into());
        }
    }
    if defaults::view_of_services()?.as_ref() != Some(place) {
        return Err(CliError::Usage(format!(
            "the disk's service needs this `view` and a certificate in {}: or name its directory, and change its settings \
             yourself",
            defaults::DEFAULTS
        )));
    }
    let no_folder =
        || CliError::Config { file: disk.file.clone(), line: None, what: "it names no directory".to_owned() };
    disk.folder().ok_or_else(no_folder)
}

/// The id of the volume whose folder an interrupted attempt has moved into `root`.
fn moved_volume(root: &Path, object: Option<&ClusterVolume>, name: Option<&DiskName>) -> Option<Uuid> {
    if let Some(object) = object {
        return object.volume_id().ok()?;
    }
    let name = name?;
    let mut found = Vec::new();
    for (id, dir) in copies_in(root).ok()? {
        // A volume that has had a writer is in use already.
        if let Ok(Some(view)) = recorded_view(&dir, id)
            && view.name.as_ref() == Some(name)
            && view.writer.is_none()
        {
            found.push(id);
        }
    }
    match found[..] {
        [id] => Some(id),
        _ => None,
    }
}

/// Replaces `dir` in the settings of a disk. The other lines, the owner and the permissions stay.
fn write_id(file: &Path, id: Uuid, root: &Path) -> io::Result<()> {
    let (file, root) = (file.canonicalize()?, std::path::absolute(root)?);
    let content = settings::read_content(&file)?;
    let old = file.metadata()?;
    let mut setting = settings::line("id", &id.to_string());
    if root != Path::new(VOLUMES) {
        let root = root.to_str().ok_or_else(|| io::Error::other("the path of --root is not UTF-8"))?;
        setting += &settings::line("root", root);
    }
    let mut text = Vec::new();
    for line in content.split_inclusive(|byte| *byte == b'\n') {
        let is_dir = line.strip_prefix(b"dir").is_some_and(|rest| rest.trim_ascii_start().starts_with(b":"));
        text.extend_from_slice(if is_dir { setting.as_bytes() } else { line });
    }
    let access = Access::Owned(Ownership::of(&old));
    let (dir, name) = (file.parent().unwrap_or(&file), file.file_name().unwrap_or_default().to_string_lossy());
    let mut draft = Draft::write(dir, &name, access, |new| new.write_all(&text)).map_err(ReplaceError::into_source)?;
    if !DiskFile::read(draft.new_path()).is_ok_and(|disk| disk.id == Some(id) && disk.dir.is_none()) {
        return Err(io::Error::other("write `dir: FOLDER` on a line of its own"));
    }
    draft.sync().and_then(|()| draft.install()).map_err(ReplaceError::into_source)
}

/// How long a node may take to create its copy.
const TIME_EACH: Duration = Duration::from_secs(15);
