//! `sealblk disk attach`: serves an existing replicated volume of the site on this host.
//!
//! The key is checked before anything is written. Then come the key file, the settings, the wrapped key and the
//! service. For a disk that has its settings already, the command takes the last two steps. So it finishes an
//! interrupted attempt, and it stores the wrapped key of a disk that is older than the wrapping key.
//!
//! The service claims the volume as at any other start: only if no other host has it.

use std::fs;
use std::path::Path;
use std::str::FromStr;

use clap::Args;
use uuid::Uuid;

use super::attach_key::DiskKey;
use super::host::{check_socket_name, is_taken, read_disk, usual_socket};
use super::install::{NewSettings, NewVolume, SocketGroupArg, absolute_source, check_defaults};
use super::unfinished::{NameLock, Unfinished};
use crate::cli::systemd::{self, Service};
use crate::cli::{CliError, disk_args, output, usage};
use admin::client::volume_status;
use admin::volume_status::StatusSource;
use crypto::xts::XtsKey;
use keys::wrapped::UnwrapError;
use manager::installed::{self, DISKS, DiskFile};
use manager::wrapped_keys::WrappedKeys;
use manager::{Handle, Kind, ManagerError, Replicated, VolumeOptions, settings};
use model::{DiskName, ImageFile, OriginSource, View};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct AttachArgs {
    /// Name or id of a replicated volume, as in `sealblk volume list --all`
    #[arg(value_name = "DISK")]
    volume: Wanted,
    /// Name of the disk on this host [default: the volume's name]
    #[arg(long, value_name = "NAME")]
    name: Option<DiskName>,
    /// Key of the volume: file:PATH, kubernetes:NAMESPACE/NAME or pvc:NAMESPACE/NAME [default: its wrapped key, or
    /// /etc/sealblk/keys/NAME.yaml]
    #[arg(long, value_name = "SOURCE")]
    key: Option<String>,
    /// The volume is not encrypted
    #[arg(long, conflicts_with = "key")]
    no_encryption: bool,
    #[command(flatten)]
    socket: SocketGroupArg,
}

const EXAMPLES: &str = "  \
  sealblk disk attach vm-7
  sealblk disk attach vm-7 --key file:/etc/sealblk/keys/backup/vm-7.yaml";

/// A volume as the user has named it.
#[derive(Clone)]
enum Wanted {
    Name(DiskName),
    Id(Uuid),
}

impl FromStr for Wanted {
    type Err = <DiskName as FromStr>::Err;

    fn from_str(text: &str) -> Result<Wanted, Self::Err> {
        match Uuid::try_parse(text) {
            Ok(id) => Ok(Wanted::Id(id)),
            Err(_) => text.parse().map(Wanted::Name),
        }
    }
}

pub fn run(args: &AttachArgs) -> Result<(), CliError> {
    systemd::check_running()?;
    let attachment = Attachment::find(args)?;
    let name = &attachment.name;
    let _lock = NameLock::take(name)?;
    Unfinished::check_none(name)?;
    let file = installed::disk_file(name);
    if matches!(file.symlink_metadata(), Ok(found) if found.is_file() && found.len() == 0) {
        // A command was killed while it wrote the settings.
        let _ = fs::remove_file(&file);
    }
    let is_wrapped = if is_taken(&file) { attachment.resume()? } else { attachment.install()? };
    output::show(&report(&read_disk(name)?, is_wrapped)?)
}

/// A volume that is to be served as a disk of this host.
struct Attachment<'a> {
    args: &'a AttachArgs,
    name: DiskName,
    id: Uuid,
}

impl Attachment<'_> {
    /// Finds the volume, and the name of its disk. A replicated disk of this host comes before the site's names.
    fn find(args: &AttachArgs) -> Result<Attachment<'_>, CliError> {
        let (id, own_name) = match &args.volume {
            Wanted::Name(name) => (id_of_name(name)?, Some(name.clone())),
            Wanted::Id(id) => (*id, None),
        };
        let serving = disk_with_volume(id)?;
        let name = match args.name.clone().or(serving.clone()).or(own_name) {
            Some(name) => name,
            None => name_in_view(id)?,
        };
        let attachment = Attachment { args, name, id };
        match serving {
            Some(other) if other != attachment.name => Err(attachment.refusal(format!("disk {other} has that volume"))),
            _ => Ok(attachment),
        }
    }

    /// Makes a new disk. Returns whether its key is kept wrapped.
    fn install(&self) -> Result<bool, CliError> {
        check_defaults()?;
        check_socket_name(&self.name)?;
        let socket = usual_socket(&self.name);
        if is_taken(&socket) {
            return Err(self.refusal(format!("{} exists: choose another name with --name", socket.display())));
        }
        let options = VolumeOptions { root: Some(installed::replica_root()), ..disk_args::options() };
        let handle = Handle::of_id(self.id, options);
        let volume = self.replicated(&handle)?;
        self.check_image(volume, &volume.view()?)?;
        let mut wrapped_keys = WrappedKeys::open(volume.options())?;
        let key = self.find_key(volume, wrapped_keys.as_mut())?;
        check_key(volume, key.as_ref().map(|key| &key.key))?;

        if let Some(key) = &key {
            key.write_file()?;
        }
        let started = self.write_settings_and_start(volume, key.as_ref(), wrapped_keys);
        if started.is_err()
            && !is_taken(&installed::disk_file(&self.name))
            && let Some(key) = &key
        {
            key.remove_new_file();
        }
        started
    }

    /// `None` for a volume that is not encrypted.
    fn find_key(&self, volume: &Replicated, wrapped: Option<&mut WrappedKeys>) -> Result<Option<DiskKey>, CliError> {
        if self.args.no_encryption {
            return Ok(None);
        }
        let key = match &self.args.key {
            Some(text) => DiskKey::load(absolute_source(text)?)?,
            None => DiskKey::find(&self.name, volume.id, wrapped)?,
        };
        Ok(Some(key))
    }

    /// After an error the settings are removed again, unless the service could not be stopped.
    fn write_settings_and_start(
        &self,
        volume: &Replicated,
        key: Option<&DiskKey>,
        mut wrapped_keys: Option<WrappedKeys>,
    ) -> Result<bool, CliError> {
        let mut serial = None;
        if let Some(keys) = &mut wrapped_keys
            && let Ok(Some(found)) = keys.get(self.id)
        {
            serial = found.serial;
        }
        let settings = NewSettings {
            name: &self.name,
            volume: NewVolume::Replicated(self.id),
            socket_group: self.args.socket.group(),
            key: key.map(|key| key.source.as_str()),
            serial: serial.as_deref(),
        };
        settings.write()?;
        let started = self.store_key_and_start(volume, key.map(|key| &key.key), wrapped_keys, serial.as_deref());
        if started.is_err() && Service::of_disk(&self.name).disable_and_stop().is_ok() {
            let _ = fs::remove_file(installed::disk_file(&self.name));
        }
        started
    }

    /// Goes on with a disk that has its settings, which stay as they are. Returns whether the key is kept wrapped.
    fn resume(&self) -> Result<bool, CliError> {
        let disk = read_disk(&self.name)?;
        if disk.replicated_id() != Some(self.id) {
            return Err(self.refusal("this host has another disk of that name: choose a name with --name".to_owned()));
        }
        if let Some(group) = self.args.socket.given()
            && settings::value(&disk.settings, "socket-group") != Some(group)
        {
            return Err(self.refusal(format!("it has its settings: change `socket-group` in {}", disk.file.display())));
        }
        let mut options = disk_args::options();
        options.key.source.clone_from(&self.args.key);
        options.key.no_encryption = self.args.no_encryption;
        let handle = Handle::of_disk_by_id(disk.clone(), options)?;
        if handle.is_deleted()? {
            let advice = format!("run `sealblk disk detach {}` first", self.name);
            return Err(self.refusal(format!("its settings name a volume that was deleted or has a new key: {advice}")));
        }
        let volume = self.replicated(&handle)?;
        let wrapped_keys = WrappedKeys::open(volume.options())?;
        check_key(volume, handle.key()?)?;
        self.store_key_and_start(volume, handle.key()?, wrapped_keys, settings::value(&disk.settings, "serial"))
    }

    fn store_key_and_start(
        &self,
        volume: &Replicated,
        key: Option<&XtsKey>,
        wrapped_keys: Option<WrappedKeys>,
        serial: Option<&str>,
    ) -> Result<bool, CliError> {
        let mut is_wrapped = false;
        if let Some(key) = key
            && let Some(mut wrapped_keys) = wrapped_keys
        {
            is_wrapped = self.store_key(volume, key, &mut wrapped_keys, serial)?;
        }
        Service::of_disk(&self.name).enable_and_start()?;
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
    ) -> Result<bool, CliError> {
        match wrapped_keys.get(self.id) {
            Ok(Some(found)) if serial.is_none() || found.serial.as_deref() == serial => return Ok(true),
            Ok(_) => {}
            Err(ManagerError::WrappedKey { source: UnwrapError::Damaged | UnwrapError::Mismatch, .. })
                if self.args.key.is_some() =>
            {
                log::warn!("replacing the wrapped key of {}, which this host's wrapping key does not open", self.name);
            }
            Err(error @ ManagerError::WrappedKey { .. }) => {
                log::warn!("{error}");
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        }
        wrapped_keys.put(volume, key, serial)?;
        Ok(true)
    }

    /// Fails for a disk that still reads an image on another host.
    fn check_image(&self, volume: &Replicated, view: &View) -> Result<(), CliError> {
        if let Some(origin) = &view.origin
            && !origin.is_filled()
            && let OriginSource::Image(ImageFile { node: Some(node), .. }) = &origin.source
            && *node != volume.host()?.node
        {
            return Err(
                self.refusal(format!("it still reads an image on node {node}: run `sealblk volume fill` there"))
            );
        }
        Ok(())
    }

    fn replicated<'h>(&self, handle: &'h Handle) -> Result<&'h Replicated, CliError> {
        match handle.kind()? {
            Kind::Copies(volume) => Ok(volume),
            Kind::Folder(_) | Kind::OneCopy(_) => Err(self.refusal("it has no copies".to_owned())),
        }
    }

    fn refusal(&self, reason: String) -> CliError {
        CliError::NotAttached { name: self.name.to_string(), reason }
    }
}

/// The id of the volume that a replicated disk of this host has, or else of the site's volume of this name.
fn id_of_name(name: &DiskName) -> Result<Uuid, CliError> {
    if let Ok(disk) = DiskFile::read(&installed::disk_file(name))
        && let Some(id) = disk.replicated_id()
    {
        return Ok(id);
    }
    check_defaults()?;
    let options = disk_args::options().with_defaults()?;
    let mut site = options.view_place()?.site(&options.etcd).expect("the defaults name a directory or an etcd");
    let all = site.views()?;
    for error in &all.unreadable {
        log::warn!("{error}");
    }
    let mut ids = Vec::new();
    for view in &all.views {
        if view.name.as_ref() == Some(name) && !view.is_deleted() && !view.is_kept {
            ids.push(view.volume);
        }
    }
    let reason = match ids[..] {
        [id] => return Ok(id),
        [] => "the site has no replicated volume of that name: see `sealblk volume list --all`".to_owned(),
        _ => {
            let ids: Vec<String> = ids.iter().map(Uuid::to_string).collect();
            format!("several volumes have that name: give one of the ids {}", ids.join(", "))
        }
    };
    Err(CliError::NotAttached { name: name.to_string(), reason })
}

fn name_in_view(id: Uuid) -> Result<DiskName, CliError> {
    check_defaults()?;
    let options = disk_args::options().with_defaults()?;
    let view = options.views(options.view_place()?, id)().load()?;
    let reason = "its volume has no name: give one with --name".to_owned();
    view.name.ok_or(CliError::NotAttached { name: id.to_string(), reason })
}

/// The disk of this host that serves a volume. Settings that cannot be read are skipped, as no service runs with them.
fn disk_with_volume(id: Uuid) -> Result<Option<DiskName>, CliError> {
    for file in installed::disk_files(Path::new(DISKS))? {
        if let Ok(disk) = DiskFile::read(&file)
            && disk.replicated_id() == Some(id)
        {
            return Ok(disk.name.parse().ok());
        }
    }
    Ok(None)
}

/// Checks the key, and all else that would keep this host from serving the volume. Claims nothing.
fn check_key(volume: &Replicated, key: Option<&XtsKey>) -> Result<(), CliError> {
    volume.open(key)?;
    Ok(())
}

/// Asks the disk's service whether it has the volume, and describes the disk.
fn report(disk: &DiskFile, is_wrapped: bool) -> Result<String, CliError> {
    let name = &disk.name;
    let socket = disk.socket.clone().unwrap_or_default();
    let status = volume_status(&socket).map_err(|source| ManagerError::Silent { place: socket.clone(), source })?;
    let Some(status) = status else { return Err(ManagerError::NoneServed { socket }.into()) };
    let socket = socket.display();
    let mut text = match status.copies {
        Some(copies) if copies.source == StatusSource::Standby => {
            let writer = copies.writer.map_or("no node".to_owned(), |node| format!("node {node}"));
            format!(
                "disk {name} is on standby on {socket}: {writer} had it last. A VM here gets the disk once no \
                 other VM uses it\n"
            )
        }
        _ => format!("disk {name} is served on {socket}\n"),
    };
    text += &format!("settings  {}\n", disk.file.display());
    if let Some(source) = &disk.key {
        let key = source.trim_start_matches("file:");
        let wrapped = if is_wrapped { ", and wrapped beside the view" } else { "" };
        text += &format!("key       {key}{wrapped}\n");
    }
    Ok(text)
}
