//! `sealblk disk add`: key, volume, settings and service at once.
//!
//! The settings come first: the file takes the name, and tells `disk remove` what an interrupted command has left. If a later step
//! fails, the earlier ones are undone.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use nix::unistd::Group;
use uuid::Uuid;

use super::{OTHER_SOCKETS, is_dead_socket, remove, volume_command};
use crate::cli::check_config::hidden;
use crate::cli::installed::{self, REPLICA, VOLUMES};
use crate::cli::systemd::{self, Service};
use crate::cli::volume::at_snapshot::{named_snapshot, split};
use crate::cli::volume::create::{self, MEMBER};
use crate::cli::volume::named::Named;
use crate::cli::volume::{VolumeCommand, clone};
use crate::cli::{CliError, config, defaults, key, output, serve, size, usage};
use admin::discovery::SERVED;
use keys::KeySource;
use model::{DiskName, FailureMode};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct AddArgs {
    /// Name of the disk. Its socket will be /run/sealblk/NAME, and its service sealblk@NAME
    name: DiskName,
    /// Size of the disk, such as 10G
    #[arg(long, value_parser = size::parse, required_unless_present = "from")]
    size: Option<u64>,
    /// What the disk begins as: a snapshot of another disk as DISK@NAME, or a raw or qcow2 image. It is ready at once
    #[arg(long, value_name = "ORIGIN", value_parser = origin, conflicts_with = "device")]
    from: Option<Origin>,
    /// Size of a sector in bytes: 512 or 4096 [default: 512]
    #[arg(long, value_name = "BYTES", value_parser = ["512", "4096"], hide_possible_values = true)]
    sector_size: Option<String>,
    /// Block device to store the disk on, instead of a sparse file
    #[arg(long, value_name = "PATH", conflicts_with = "members")]
    device: Option<PathBuf>,
    /// Use this key instead of a new one: file:PATH, kubernetes:NAMESPACE/NAME or pvc:NAMESPACE/NAME
    #[arg(long, value_name = "SOURCE")]
    key: Option<String>,
    /// Group that may connect, and so read the disk: the one that QEMU runs as [default: kvm, if this host has it]
    #[arg(long, value_name = "GROUP", value_parser = |text: &str| serve::group(text).map(|_| text.to_owned()))]
    socket_group: Option<String>,
    /// Node that keeps a copy, and the address of its replica; repeat it for each copy. Needs /etc/sealblk/defaults.yaml
    #[arg(long = "member", id = "members", value_name = MEMBER,
          value_parser = |text: &str| create::member(text).map(|_| text.to_owned()))]
    members: Vec<String>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number [default: soft]
    #[arg(long, value_name = "MODE", requires = "members")]
    failure_mode: Option<FailureMode>,
}

const EXAMPLES: &str = "  \
  sealblk disk add vm-7 --size 10G
  sealblk disk add vm-9 --from golden@v1
  sealblk disk add vm-8 --size 10G --member node-a=10.0.0.1:7420 \\
      --member node-b=10.0.0.2:7420 --member node-c=10.0.0.3:7420";

#[derive(Clone)]
enum Origin {
    /// As it was written, and whether its volume is replicated.
    Snapshot(String, bool),
    Image(PathBuf),
}

fn origin(text: &str) -> Result<Origin, String> {
    if split(text).is_none() || Path::new(text).exists() {
        return Ok(Origin::Image(text.into()));
    }
    match named_snapshot(text)?.volume {
        Named::Cluster(_) => Err("a volume of a cluster has its clones there: see `sealblk volume clone`".to_owned()),
        Named::Folder(dir) => Ok(Origin::Snapshot(text.to_owned(), installed::is_copy(&dir))),
        _ => Ok(Origin::Snapshot(text.to_owned(), true)),
    }
}

pub fn run(args: &AddArgs) -> Result<(), CliError> {
    let name = &args.name;
    systemd::check_running()?;
    let (id, source) = (Uuid::new_v4(), args.key_source()?);
    let (file, new_key) = (installed::disk_file(name), args.key.is_none().then(|| installed::key_file(name)));
    args.check_places(new_key.as_deref())?;
    let creation = volume_command(args.creation(&source))?;
    let service = Service::of_disk(name);
    if let Some(Origin::Image(image)) = &args.from
        && let Some(what) = image.canonicalize().ok().and_then(|image| hidden::obstacle(&image, false, &service))
    {
        return Err(CliError::Usage(what));
    }
    let written = write_new(&file, &args.settings(id, &source)?);
    written.map_err(|source| CliError::Open { path: file.clone(), source })?;

    let undo =
        |key: Option<&PathBuf>| [Some(&file), key].into_iter().flatten().for_each(|file| _ = fs::remove_file(file));
    config::read(&file)
        .map_err(CliError::from)
        .and_then(|settings| hidden::check(&file, &settings, &service))
        .inspect_err(|_| undo(None))?;
    if let Some(path) = &new_key {
        key::generate_file(path).inspect_err(|_| undo(None))?;
    }
    let created = match &creation {
        VolumeCommand::Create(creation) => create::create(creation, id),
        VolumeCommand::Clone(creation) => clone::create(creation, id),
        _ => unreachable!("the line begins with one of these"),
    };
    match created {
        Ok(_) => {}
        // `disk remove` needs the settings and the key to delete it.
        Err(error) if create::may_exist(&error) => return Err(left(name, error)),
        Err(error) => {
            undo(new_key.as_ref());
            return Err(error);
        }
    }
    if let Err(error) = service.enable_and_start() {
        if service.disable_and_stop().and_then(|()| remove::delete_volume(&file)).is_err() {
            return Err(left(name, error));
        }
        undo(new_key.as_ref());
        return Err(error);
    }
    let copies = if args.members.is_empty() { String::new() } else { format!(", {} copies", args.members.len()) };
    let size = args.size.map_or("a clone".to_owned(), size::rounded);
    let mut text = format!("disk {name} ({size}{copies}) is served on {}\n", args.socket().display());
    text += &format!("settings  {}\n", file.display());
    if let Some(key) = new_key {
        text += &format!("key       {}. Back it up: without it the disk is lost\n", key.display());
    }
    output::show(&text)
}

impl AddArgs {
    fn is_replicated(&self) -> bool {
        !self.members.is_empty() || matches!(self.from, Some(Origin::Snapshot(_, true)))
    }

    /// The key as the service finds it, in any folder.
    fn key_source(&self) -> Result<String, CliError> {
        let Some(text) = &self.key else { return Ok(format!("file:{}", installed::key_file(&self.name).display())) };
        Ok(match text.parse()? {
            KeySource::File(path) => format!("file:{}", std::path::absolute(&path).unwrap_or(path).display()),
            _ => text.clone(),
        })
    }

    /// Fails if the disk would take a place that is in use, or lacks the defaults.
    fn check_places(&self, new_key: Option<&Path>) -> Result<(), CliError> {
        let name = &self.name;
        if OTHER_SOCKETS.iter().any(|end| name.as_str().ends_with(end)) {
            return Err(CliError::Usage(
                "the other sockets of disks end in .writer and .replace: choose another name".to_owned(),
            ));
        }
        if self.sector_size.is_some() && matches!(self.from, Some(Origin::Snapshot(..))) {
            return Err(CliError::Usage("a clone has the sectors of its parent: leave --sector-size out".to_owned()));
        }
        let exists = |path: &Path| path.symlink_metadata().is_ok();
        let taken =
            |path: &Path, remedy| Err(CliError::NameTaken { name: name.clone(), path: path.to_owned(), remedy });
        let socket = Some(self.socket()).filter(|socket| !is_dead_socket(socket));
        if let Some(path) = [installed::disk_file(name), self.folder()].iter().chain(&socket).find(|path| exists(path))
        {
            return taken(path, "choose another name");
        }
        if let Some(path) = new_key.filter(|path| exists(path)) {
            return taken(path, "choose another name, or use that key with --key file:PATH");
        }
        if self.is_replicated() && defaults::view_of_services()?.is_none() {
            let what = format!("a disk with copies needs `view` and this node's certificate in {}", defaults::DEFAULTS);
            return Err(CliError::Usage(what));
        }
        Ok(())
    }

    /// The arguments of `sealblk volume` that create the volume.
    fn creation(&self, key: &str) -> Vec<OsString> {
        let snapshot = if let Some(Origin::Snapshot(snapshot, _)) = &self.from { Some(snapshot) } else { None };
        let mut words = vec![if snapshot.is_some() { "clone" } else { "create" }.to_owned(), format!("--key={key}")];
        words.extend(self.size.map(|size| format!("--size={size}")));
        words.extend(self.sector_size.iter().map(|bytes| format!("--sector-size={bytes}")));
        words.extend(self.members.iter().map(|member| format!("--member={member}")));
        words.extend(self.failure_mode.iter().map(|mode| format!("--failure-mode={mode}")));
        let mut words: Vec<OsString> = words.into_iter().map(OsString::from).collect();
        words.extend(self.device.iter().flat_map(|device| ["--device".into(), device.into()]));
        if let Some(Origin::Image(image)) = &self.from {
            words.push(format!("--from={}", image.display()).into());
        }
        words.extend(snapshot.into_iter().flat_map(|snapshot| ["--".into(), snapshot.into()]));
        words.push(match snapshot {
            _ if !self.is_replicated() => self.folder().into(),
            Some(_) => self.name.as_str().into(),
            None => format!("--name={}", self.name).into(),
        });
        words
    }

    fn settings(&self, id: Uuid, key: &str) -> Result<String, CliError> {
        let mut settings = Vec::new();
        if !self.is_replicated() {
            settings.push(("dir", self.folder().display().to_string()));
        } else {
            settings.push(("id", id.to_string()));
            let replica = Path::new(REPLICA).exists().then(|| config::read(Path::new(REPLICA))).transpose()?;
            let root = replica.and_then(|mut replica| replica.remove("root")).map(|root| root.value);
            settings.extend(root.filter(|root| root != VOLUMES).map(|root| ("root", root)));
        }
        settings.push(("socket", self.socket().display().to_string()));
        let usual = || Group::from_name(GROUP).ok().flatten().map(|group| group.name);
        settings.extend(self.socket_group.clone().or_else(usual).map(|group| ("socket-group", group)));
        settings.push(("key", key.to_owned()));
        Ok(settings.iter().map(|(name, value)| config::line(name, value)).collect())
    }

    fn folder(&self) -> PathBuf {
        Path::new(VOLUMES).join(self.name.as_str())
    }

    fn socket(&self) -> PathBuf {
        Path::new(SERVED).join(self.name.as_str())
    }
}

fn left(name: &DiskName, error: CliError) -> CliError {
    CliError::HalfAdded { name: name.clone(), source: error.into() }
}

fn write_new(path: &Path, text: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o644).open(path)?;
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    let durable = written.and_then(|()| fs::File::open(path.parent().unwrap_or(path))?.sync_all());
    durable.inspect_err(|_| _ = fs::remove_file(path))
}

/// Debian's QEMU runs in it.
const GROUP: &str = "kvm";
