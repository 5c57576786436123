//! `sealblk volume replicate`: gives a volume in one folder copies on other nodes.
//!
//! A disk that is named by its name also gets the volume's id into its settings. That comes last, and the same command finishes
//! what an interrupted one has begun.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use uuid::Uuid;

use super::create::{MEMBER, TIME_EACH, check_name, member};
use super::spec_key::key_place;
use crate::cli::installed::{DiskFile, VOLUMES};
use crate::cli::view_args::EtcdArgs;
use crate::cli::view_args::OfPlace;
use crate::cli::{CliError, KeyArgs, TlsArgs, ViewPlace, by_name, config, defaults, duration, output, usage};
use admin::client::replica_status;
use block_io::replace::{Draft, OWNER_ONLY};
use disk_format::Cipher;
use manager::copies::create::Maker;
use manager::copies::replicate::Replication;
use manager::in_cluster;
use model::{DiskName, FailureMode, NewMember};
use replication_io::copy::recorded_view;
use replication_io::replica::leftover::copies_in;
use view_store::kubernetes::Spec;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ReplicateArgs {
    /// Name of the disk, or folder of the volume, which no process may serve. The folder becomes this node's copy, and moves into --root
    dir: PathBuf,
    /// Node that keeps a copy, the address of its replica, and perhaps the node's zone; repeat it for each copy, also for this node
    #[arg(long = "member", id = "members", value_name = MEMBER, value_parser = member, required = true)]
    members: Vec<NewMember>,
    /// Where to keep the list of copies: file:DIR, etcd:URL,... or, as a new Volume object, kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE")]
    view: ViewPlace,
    /// Name of the disk in lists, metrics and commands [default: the disk's or folder's name]
    #[arg(long)]
    name: Option<DiskName>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number
    #[arg(long, value_name = "MODE", default_value = "soft")]
    failure_mode: FailureMode,
    /// How long a writer may answer reads without contact to the other copies
    #[arg(long, value_name = "TIME", default_value = "4s", value_parser = duration::parse)]
    lease: Duration,
    /// Where the replica of this node keeps its copies
    #[arg(long, value_name = "DIR", default_value = VOLUMES)]
    root: PathBuf,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    etcd: EtcdArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume replicate vm-1 \\
      --member node-a=10.0.0.1:7420 --member node-b=10.0.0.2:7420
  sealblk volume replicate disk --root node-a --key file:key.yaml \\
      --member node-a=10.0.0.1:7420 --member node-b=10.0.0.2:7420 \\
      --view file:views --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem";

pub fn run(args: &ReplicateArgs) -> Result<(), CliError> {
    let ReplicateArgs { members, view: place, root, etcd, .. } = args;
    args.key.check_cluster(false, Some(place))?;
    etcd.check(Some(place));
    check_name(args.name.as_ref(), place)?;
    let object =
        if let ViewPlace::Kubernetes(name) = place { Some(in_cluster(name, &args.key.cluster())) } else { None };
    let of_argument = || args.dir.file_name()?.to_str()?.parse().ok().filter(|_| object.is_none());
    let name = args.name.clone().or_else(of_argument);
    let file = args
        .dir
        .to_str()
        .and_then(|text| by_name::settings_file(text).or_else(|| by_name::settings_file_of_folder(text)));
    let mut dir = file.as_ref().map_or_else(|| Ok(args.dir.clone()), |file| folder_of_disk(file, place))?;
    if !disk_format::is_volume(&dir) {
        // An earlier try may have moved it.
        let id = match &object {
            Some(object) => object.volume_id().ok().flatten(),
            None => name.as_ref().and_then(|name| unserved_copy(root, name)),
        };
        dir = id.map_or(dir, |id| root.join(id.to_string()));
    }
    let superblock = disk_format::read_superblock(&dir)?;
    let replica = replica_status(root).map_err(|source| CliError::ReplicaStatus { root: root.clone(), source })?;
    let own_names = replica.ok_or_else(|| CliError::NoReplica { root: root.clone() })?.nodes;
    let Some(own) = members.iter().find(|member| own_names.iter().any(|name| name == member.node.as_str())) else {
        return Err(CliError::Usage(format!("give a --member for this node, {}, too", own_names.join(" or "))));
    };
    let (key, cluster, configs) = (args.key.load()?, args.key.cluster(), args.tls.open()?.current());
    let source = args.key.source()?;
    let spec = Spec {
        encrypted: superblock.cipher != Cipher::None,
        key: object.as_ref().and_then(|object| key_place(&object.name, source)),
        failure_mode: args.failure_mode,
        lease_milliseconds: args.lease.as_millis() as u32,
        ..Spec::new(superblock.size_bytes, superblock.sector_size.bytes(), members.clone())
    };
    let replication = Replication {
        dir: &dir,
        root,
        key: key.as_ref(),
        node: &own.node,
        spec: &spec,
        name,
        maker: Maker { name: None, configs: &configs, time_each: TIME_EACH },
    };
    let id = superblock.id;
    let copy = replication.carry_out(&mut *place.of(id, &cluster, etcd), object.as_ref())?;
    let next = match file {
        Some(file) => {
            write_id(&file, id, root).map_err(|source| CliError::SettingsKept { file: file.clone(), source })?;
            format!("{} has its id now. Start its service", file.display())
        }
        None => format!("Serve it with `id: {id}` in place of `dir:`"),
    };
    output::show(&format!(
        "volume {id} is replicated, and its copy on this node is {}\n{next}. The other copies sync then\n",
        copy.display()
    ))
}

/// The folder of a disk. Fails unless its service can serve the volume once that has its view at `place`.
fn folder_of_disk(file: &Path, place: &ViewPlace) -> Result<PathBuf, CliError> {
    let (disk, settings) = (DiskFile::read_absolute(file)?, config::read(file)?);
    let wrong = |line, what| CliError::Config { file: file.to_owned(), line, what };
    for name in ["on-full", "read-only"] {
        if let Some(setting) = settings.get(name).filter(|setting| config::boolean(&setting.value) != Some(false)) {
            return Err(wrong(
                Some(setting.referenced.line()),
                format!("a disk with copies has no `{name}`: take it out"),
            ));
        }
    }
    if defaults::view_of_services()?.as_ref() != Some(place) {
        return Err(CliError::Usage(format!(
            "the disk's service needs this `view` and a certificate in {}: or name its folder, and change its settings yourself",
            defaults::DEFAULTS
        )));
    }
    disk.folder().ok_or_else(|| wrong(None, "it names no folder".to_owned()))
}

/// The one copy of this name that has never had a writer.
fn unserved_copy(root: &Path, name: &DiskName) -> Option<Uuid> {
    let views = copies_in(root).ok()?.into_iter().filter_map(|(id, dir)| recorded_view(&dir, id).ok()?);
    let mut views = views.filter(|view| view.name.as_ref() == Some(name) && view.writer.is_none());
    views.next().filter(|_| views.next().is_none()).map(|view| view.volume)
}

/// Replaces `dir` in the settings of a disk. The other lines, the owner and the permissions stay.
fn write_id(file: &Path, id: Uuid, root: &Path) -> io::Result<()> {
    let (file, root) = (file.canonicalize()?, std::path::absolute(root)?);
    let content = config::read_content(&file)?;
    let old = file.metadata()?;
    let mut setting = config::line("id", &id.to_string());
    if root != Path::new(VOLUMES) {
        let root = root.to_str().ok_or_else(|| io::Error::other("the path of --root is not UTF-8"))?;
        setting += &config::line("root", root);
    }
    let mut text = Vec::new();
    for line in content.split_inclusive(|byte| *byte == b'\n') {
        let is_dir = line.strip_prefix(b"dir").is_some_and(|rest| rest.trim_ascii_start().starts_with(b":"));
        text.extend_from_slice(if is_dir { setting.as_bytes() } else { line });
    }
    let fill = |new: &mut fs::File| {
        fchown(&*new, Some(old.uid()), Some(old.gid()))?;
        new.set_permissions(old.permissions())?;
        new.write_all(&text)
    };
    let (dir, name) = (file.parent().unwrap_or(&file), file.file_name().unwrap_or_default().to_string_lossy());
    let mut draft = Draft::write(dir, &name, OWNER_ONLY, fill).map_err(|error| error.into_parts().1)?;
    if !DiskFile::read(draft.new_path()).is_ok_and(|disk| disk.id == Some(id) && disk.dir.is_none()) {
        return Err(io::Error::other("write `dir: FOLDER` on a line of its own"));
    }
    draft.sync().and_then(|()| draft.install()).map_err(|error| error.into_parts().1)
}
