//! `sealblk disk add`: creates a disk's key, volume, settings and service at once.
//!
//! The settings come first: the file takes the name, and tells `disk remove` what an interrupted command has left. If
//! a later step fails, the earlier steps are undone.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use uuid::Uuid;

use super::choose_nodes::choose_nodes;
use super::host::{check_socket_name, is_taken, usual_socket, volume_of};
use super::install::{NewSettings, NewVolume, SocketGroupArg, absolute_source, check_defaults};
use super::remove;
use super::unfinished::{NameLock, Unfinished};
use crate::cli::check_config::hidden;
use crate::cli::systemd::{self, Service};
use crate::cli::volume::create::{MEMBER, check_device, member, sector_size_parser};
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, disk_args, key, output, size, usage};
use disk_format::SectorSize;
use manager::installed::{self, DiskFile, VOLUMES};
use manager::operations::clone::{NewClone, clone};
use manager::operations::create::{Image, NewCopies, NewDisk, NewPlace, create};
use manager::wrapped_keys::{self, WrappedKeys};
use manager::{Handle, SnapshotRef};
use model::{DiskName, FailureMode, MEMBERS_MAX, NewMember, SnapshotName};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct AddArgs {
    /// Name of the disk. The socket will be /run/sealblk/NAME, and the service sealblk@NAME
    name: DiskName,
    /// Size of the disk, such as 10G
    #[arg(long, value_parser = size::parse, required_unless_present = "from")]
    size: Option<u64>,
    /// Initial content: a snapshot of another disk as DISK@NAME, or a raw or qcow2 image. The new disk is usable at
    /// once
    #[arg(long, value_name = "ORIGIN", value_parser = origin, conflicts_with = "device", group = "origin")]
    from: Option<Origin>,
    /// Key of the snapshot's volume, in the same forms as --key [default: from the settings of its disk]
    #[arg(long, value_name = "SOURCE", requires = "origin")]
    source_key: Option<String>,
    /// Size of a sector in bytes: 512 or 4096 [default: 512]
    #[arg(long, value_name = "BYTES", value_parser = sector_size_parser(), hide_possible_values = true)]
    sector_size: Option<SectorSize>,
    /// Block device to store the disk on, instead of a sparse file
    #[arg(long, value_name = "PATH", conflicts_with = "nodes")]
    device: Option<PathBuf>,
    /// Use this key instead of a new one: file:PATH, kubernetes:NAMESPACE/NAME or pvc:NAMESPACE/NAME
    #[arg(long, value_name = "SOURCE")]
    key: Option<String>,
    #[command(flatten)]
    socket: SocketGroupArg,
    /// Keep this many copies, on nodes of `sealblk node list`: this host first, then by zone and free space
    #[arg(long, value_name = "COUNT", value_parser = copy_count, group = "nodes")]
    copies: Option<usize>,
    /// Node that keeps a copy, and the address of its replica; repeat it for each copy. Needs
    /// /etc/sealblk/defaults.yaml
    #[arg(long = "member", id = "members", value_name = MEMBER, value_parser = member, group = "nodes")]
    members: Vec<NewMember>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number
    /// [default: soft]
    #[arg(long, value_name = "MODE", requires = "nodes")]
    failure_mode: Option<FailureMode>,
}

const EXAMPLES: &str = "  \
  sealblk disk add vm-7 --size 10G
  sealblk disk add vm-9 --from golden@v1
  sealblk disk add vm-6 --size 10G --copies 3
  sealblk disk add vm-8 --size 10G --member node-a=10.0.0.1:7420 \\
      --member node-b=10.0.0.2:7420 --member node-c=10.0.0.3:7420";

/// The value of `--from`.
#[derive(Clone)]
enum Origin {
    Snapshot(SnapshotRef),
    Image(PathBuf),
}

fn origin(text: &str) -> Result<Origin, String> {
    if !SnapshotRef::is_meant(text) || Path::new(text).exists() {
        return Ok(Origin::Image(text.into()));
    }
    if text.starts_with("kubernetes:") {
        return Err(PARENT_IN_CLUSTER.to_owned());
    }
    text.parse().map(Origin::Snapshot)
}

pub(in crate::cli) fn copy_count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count) if (1..=MEMBERS_MAX).contains(&count) => Ok(count),
        _ => Err(format!("write a number from 1 to {MEMBERS_MAX}")),
    }
}

pub fn run(args: &AddArgs) -> Result<(), CliError> {
    systemd::check_running()?;
    let _lock = NameLock::take(&args.name)?;
    Unfinished::check_none(&args.name)?;
    let mut addition = Addition::plan(args)?;
    addition.check_names()?;
    addition.check_origin()?;
    addition.choose_members()?;
    addition.carry_out()?;
    output::show(&addition.report())
}

/// A disk that is to be added.
struct Addition<'a> {
    args: &'a AddArgs,
    /// The id of the volume, if it is replicated.
    id: Option<Uuid>,
    /// The nodes for the copies. Empty for a volume in one folder, and for a clone on the nodes of its parent.
    members: Vec<NewMember>,
    parent: Option<Parent>,
    /// The source of the key, as the service finds it from any folder.
    key_source: String,
    /// The key file to create, unless the user has given a key.
    new_key: Option<PathBuf>,
    /// True if the key is also kept wrapped beside the view.
    wraps_key: bool,
    settings_file: PathBuf,
    service: Service,
}

/// The snapshot that the disk is a clone of.
struct Parent {
    volume: Handle,
    snapshot: SnapshotName,
}

impl Addition<'_> {
    fn plan(args: &AddArgs) -> Result<Addition<'_>, CliError> {
        let mut parent = None;
        let mut is_replicated = !args.members.is_empty() || args.copies.is_some();
        if let Some(Origin::Snapshot(snapshot)) = &args.from {
            let options = disk_args::options().with_other_key(args.source_key.clone());
            let volume = Handle::resolve(&snapshot.disk, options)?.without_pvc();
            if volume.disk().is_some_and(|disk| disk.object.is_some()) {
                return Err(CliError::Usage(PARENT_IN_CLUSTER.to_owned()));
            }
            is_replicated |= volume.is_replicated()?;
            parent = Some(Parent { volume, snapshot: snapshot.name.clone() });
        }
        let key_file = installed::key_file(&args.name);
        let key_source = match &args.key {
            Some(text) => absolute_source(text)?,
            None => format!("file:{}", key_file.display()),
        };
        Ok(Addition {
            args,
            id: if is_replicated { Some(Uuid::new_v4()) } else { None },
            members: args.members.clone(),
            parent,
            key_source,
            new_key: if args.key.is_none() { Some(key_file) } else { None },
            wraps_key: is_replicated && WrappedKeys::open(&disk_args::options())?.is_some(),
            settings_file: installed::disk_file(&args.name),
            service: Service::of_disk(&args.name),
        })
    }

    /// Fails if the disk would take a path that is in use, or if its service would lack the host's defaults.
    fn check_names(&self) -> Result<(), CliError> {
        let name = &self.args.name;
        check_socket_name(name)?;
        for path in [self.settings_file.clone(), self.folder(), usual_socket(name)] {
            if is_taken(&path) {
                return Err(CliError::NameTaken { name: name.clone(), path, remedy: "choose another name" });
            }
        }
        if let Some(path) = &self.new_key
            && is_taken(path)
        {
            let remedy = "choose another name, or use that key with --key file:PATH";
            return Err(CliError::NameTaken { name: name.clone(), path: path.clone(), remedy });
        }
        if self.id.is_some() {
            check_defaults()?;
        }
        Ok(())
    }

    /// Fails if the options do not fit the origin, or if the service could not read an image.
    fn check_origin(&self) -> Result<(), CliError> {
        let wrong = |what: &str| Err(CliError::Usage(what.to_owned()));
        match &self.args.from {
            Some(Origin::Snapshot(_)) if self.args.sector_size.is_some() => {
                wrong("a clone has the sectors of its parent: leave --sector-size out")
            }
            Some(Origin::Image(_)) if self.args.source_key.is_some() => {
                wrong("an image has no key: leave --source-key out")
            }
            Some(Origin::Image(image)) => {
                if let Ok(image) = image.canonicalize()
                    && let Some(obstacle) = hidden::obstacle(&image, false, &self.service)
                {
                    return wrong(&obstacle);
                }
                Ok(())
            }
            Some(Origin::Snapshot(_)) | None => Ok(()),
        }
    }

    fn choose_members(&mut self) -> Result<(), CliError> {
        if let Some(count) = self.args.copies
            && let Some(id) = self.id
        {
            self.members = choose_nodes(&self.args.name, id, count)?;
        }
        Ok(())
    }

    fn carry_out(&self) -> Result<(), CliError> {
        self.settings().write()?;
        if let Some(path) = &self.new_key
            && let Err(error) = key::generate_file(path)
        {
            let _ = fs::remove_file(&self.settings_file);
            return Err(error);
        }
        match self.create_volume() {
            Ok(()) => {}
            // `disk remove` needs the settings and the key to delete the volume.
            Err(CliError::Manager(error)) if error.may_have_created() => return Err(self.half_added(error.into())),
            Err(error) => {
                self.remove_settings_and_key();
                return Err(error);
            }
        }
        let Err(error) = self.store_key_and_start() else { return Ok(()) };
        if self.remove_service_and_volume().is_err() {
            return Err(self.half_added(error));
        }
        self.remove_settings_and_key();
        Err(error)
    }

    fn store_key_and_start(&self) -> Result<(), CliError> {
        if self.wraps_key {
            wrapped_keys::store_if_missing(&volume_of(&DiskFile::read_absolute(&self.settings_file)?)?)?;
        }
        self.service.enable_and_start()
    }

    fn create_volume(&self) -> Result<(), CliError> {
        let args = self.args;
        let folder = self.folder();
        if let Some(Parent { volume, snapshot }) = &self.parent {
            let new = NewClone {
                folder: &folder,
                name: args.name.as_str(),
                id: self.id.unwrap_or_default(),
                key: &self.key_source,
                size_bytes: args.size,
                members: &self.members,
                failure_mode: args.failure_mode,
            };
            clone(volume, snapshot, &new, &mut OperationProgress::default())?;
            return Ok(());
        }
        check_device(args.device.as_deref(), &folder)?;
        let place = match self.id {
            None => NewPlace::Folder { dir: &folder, device: args.device.as_deref() },
            Some(id) => NewPlace::Copies(NewCopies {
                id,
                name: Some(args.name.clone()),
                members: &self.members,
                failure_mode: args.failure_mode,
                lease: None,
                writers: &[],
            }),
        };
        let image = match &args.from {
            Some(Origin::Image(path)) => Some(Image { path, is_raw: false }),
            _ => None,
        };
        let mut options = disk_args::options();
        options.key.source = Some(self.key_source.clone());
        create(&NewDisk { size_bytes: args.size, sector_size: args.sector_size, image, place }, options)?;
        Ok(())
    }

    fn remove_service_and_volume(&self) -> Result<(), CliError> {
        self.service.disable_and_stop()?;
        remove::delete_volume(&DiskFile::read_absolute(&self.settings_file)?)?;
        Ok(())
    }

    fn remove_settings_and_key(&self) {
        let _ = fs::remove_file(&self.settings_file);
        if let Some(key) = &self.new_key {
            let _ = fs::remove_file(key);
        }
    }

    fn half_added(&self, error: CliError) -> CliError {
        CliError::HalfAdded { name: self.args.name.clone(), source: Box::new(error) }
    }

    fn settings(&self) -> NewSettings<'_> {
        NewSettings {
            name: &self.args.name,
            volume: match self.id {
                Some(id) => NewVolume::Replicated(id),
                None => NewVolume::Folder(self.folder()),
            },
            socket_group: self.args.socket.group(),
            key: Some(&self.key_source),
            serial: None,
        }
    }

    fn report(&self) -> String {
        let AddArgs { name, size, copies, .. } = self.args;
        let members = &self.members;
        let mut what = size.map_or("a clone".to_owned(), size::rounded);
        if !members.is_empty() {
            what += &format!(", {} copies", members.len());
        }
        let mut text = format!("disk {name} ({what}) is served on {}\n", usual_socket(name).display());
        if copies.is_some() {
            let nodes: Vec<&str> = members.iter().map(|member| member.node.as_str()).collect();
            text += &format!("copies    {}\n", nodes.join(", "));
        }
        text += &format!("settings  {}\n", self.settings_file.display());
        if let Some(key) = &self.new_key {
            let advice = if self.wraps_key { WRAPPED } else { ". Back it up: without it the disk is lost" };
            text += &format!("key       {}{advice}\n", key.display());
        }
        text
    }

    /// The folder of the volume, unless it is replicated.
    fn folder(&self) -> PathBuf {
        Path::new(VOLUMES).join(self.args.name.as_str())
    }
}

const WRAPPED: &str = ", and wrapped beside the view";
const PARENT_IN_CLUSTER: &str = "a volume of a cluster has its clones there: see `sealblk volume clone`";
