//! `sealblk disk rekey`: gives a disk a new key under its old name.
//!
//! The [manager](manager::operations::rekey) replaces the volume. This command adds the service, the
//! [key files](super::rekey_keys) and the settings, and keeps the state as [unfinished](super::unfinished):
//!
//! 1. The record is stored, the service is stopped, and the new key is written.
//! 2. The volume is cloned, and the record says so. If this step fails, the attempt is discarded.
//! 3. The clone is filled, and replaces the old volume. The record says so.
//! 4. The keys and the settings change, the service starts, and the record is removed.

use clap::Args;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::host::{has_key_file, not_changed, other_disks, read_disk, user_in_the_way, volume_of};
use super::rekey_keys::KeyFiles;
use super::unfinished::{NameLock, Unfinished};
use crate::cli::confirm::confirm;
use crate::cli::systemd::{self, Service, State};
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::volume::snapshots::named;
use crate::cli::{CliError, disk_args, output, usage};
use device::Serial;
use manager::installed::DiskFile;
use manager::operations::rekey::{Rekeying, Stage};
use manager::operations::snapshots;
use manager::settings_edit::{self, Change};
use manager::wrapped_keys::WrappedKeys;
use manager::{Handle, ManagerError, settings};
use model::DiskName;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RekeyArgs {
    /// Name of the disk, as in /etc/sealblk/disks/NAME.yaml
    #[arg(value_name = "DISK")]
    name: DiskName,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Undo an unfinished key rotation, and keep the old key
    #[arg(long)]
    cancel: bool,
}

const EXAMPLES: &str = "  \
  sealblk disk rekey vm-7
  sealblk disk rekey vm-7 --cancel";

pub fn run(args: &RekeyArgs) -> Result<(), CliError> {
    let name = &args.name;
    systemd::check_running()?;
    let _lock = NameLock::take(name)?;
    let earlier = match Unfinished::find(name)? {
        Some(Unfinished::Rekey(rekey)) => Some(rekey),
        Some(other) => return Err(other.in_the_way()),
        None => None,
    };
    let disk = read_disk(name)?;
    let old = volume_of(&disk)?;
    if args.cancel {
        let Some(earlier) = earlier else { return Err(refusal(name, "no change of its key is under way")) };
        earlier.discard(&old)?;
        return output::print(&format!("disk {name} keeps its key\n"));
    }

    let mut rekey = match earlier {
        Some(earlier) if earlier.can_go_on(&old)? => earlier,
        Some(earlier) => {
            log::info!("beginning anew: the earlier attempt has no clone, or the disk was used since");
            earlier.discard(&old)?;
            Rekey::begin(args, &disk, &old)?
        }
        None => Rekey::begin(args, &disk, &old)?,
    };
    if let Err(error) = rekey.replace_volume(&disk, &old).and_then(|()| rekey.switch_files(&disk)) {
        return Err(CliError::Interrupted { source: Box::new(error), command: Unfinished::Rekey(rekey).command() });
    }
    let started = Service::of_disk(name).enter(rekey.service);
    // A service that does not start needs other help than this command.
    Unfinished::remove(name)?;
    output::show(&rekey.report(&disk))?;
    started
}

/// The state of a change of key.
#[derive(Clone, Serialize, Deserialize)]
pub struct Rekey {
    pub(super) name: DiskName,
    /// The state that the service had, and gets back.
    service: State,
    keys: KeyFiles,
    /// The source of the old key, as the settings had it.
    old_key: String,
    settings: Vec<Change>,
    volume: Rekeying,
    /// True once the clone has replaced the old volume. The settings may name either volume from then on.
    is_replaced: bool,
}

impl Rekey {
    /// Asks the user, and takes steps 1 and 2.
    fn begin(args: &RekeyArgs, disk: &DiskFile, old: &Handle) -> Result<Rekey, CliError> {
        check_unused(&args.name, disk)?;
        let others = other_disks(disk)?;
        let mut rekey = Rekey::plan(&args.name, disk, old, &others)?;
        output::show(&rekey.summary(disk, old, &others)?)?;
        confirm(args.yes, "The disk cannot be used until all its data is copied. Go on?")?;
        // A machine may have started while the user read the question.
        check_unused(&args.name, disk)?;

        rekey.store()?;
        if let Err(error) = rekey.make_clone(disk, old) {
            if let Err(second) = rekey.discard(old) {
                log::warn!("{second}: run `sealblk disk rekey {} --cancel`", args.name);
            }
            return Err(error);
        }
        rekey.store()?;
        Ok(rekey)
    }

    fn plan(name: &DiskName, disk: &DiskFile, old: &Handle, others: &[DiskFile]) -> Result<Rekey, CliError> {
        if let Some(other) = others.iter().find(|other| other.reads_volume_of(disk)) {
            return Err(refusal(name, format!("disk {} has the same volume", other.name)));
        }
        if disk.is_read_only {
            return Err(refusal(name, "it is read-only"));
        }
        let attempt = Uuid::new_v4();
        let old_id = old.id()?;
        let keys = KeyFiles::plan(name, disk, others, attempt, old_id);
        let volume = Rekeying::plan(old, attempt, format!("file:{}", keys.draft.display()), name)?;

        let mut settings =
            vec![Change::set("key", format!("file:{}", keys.new.display())), Change::remove("namespace-key")];
        // The guest may find its disk by the serial number.
        if !disk.settings.contains_key("serial") {
            settings.push(Change::set("serial", serial_of(disk, old_id)));
        }
        if disk.is_replicated() {
            // A wrapping key that cannot be read has to show before the disk is stopped.
            WrappedKeys::open(old.options()?)?;
            settings.push(Change::set("id", attempt));
            if disk.dir.is_some() {
                settings.push(Change::remove("dir"));
                settings.push(Change::set("root", old.options()?.root().display()));
            }
        }
        settings_edit::check(&disk.file, &settings).map_err(not_changed(&disk.file))?;
        Ok(Rekey {
            name: name.clone(),
            service: Service::of_disk(name).state()?,
            keys,
            old_key: disk.key.clone().unwrap_or_default(),
            settings,
            volume,
            is_replaced: false,
        })
    }

    /// Says what becomes of the keys, the snapshots and the clones.
    fn summary(&self, disk: &DiskFile, old: &Handle, others: &[DiskFile]) -> Result<String, CliError> {
        let mut text =
            format!("disk       {}: its data is copied, and takes its space twice until the end\n", self.name);
        text += &format!("new key    {}\n", self.keys.new.display());
        text += &format!("old key    stays, as {}\n", self.old_key_at_the_end());
        if let Some(old_key) = disk.key_file() {
            for other in others.iter().filter(|other| has_key_file(other, &old_key)) {
                text += &format!("           disk {} has the old key, too, and keeps it\n", other.name);
            }
        }
        let list = snapshots::list(old)?;
        let offered = list.snapshots.iter().filter(|snapshot| !snapshot.deleted);
        let names: Vec<&str> = offered.map(|snapshot| snapshot.name.as_str()).collect();
        if names.is_empty() {
            text += "snapshots  none\n";
        } else {
            text += &format!("snapshots  will be DELETED: {}\n", names.join(", "));
        }
        let mut clones = Vec::new();
        for snapshot in &list.snapshots {
            let Some(needed_by) = &snapshot.needed_by else {
                return Err(refusal(&self.name, "its clones cannot be listed now: see `sealblk volume snapshots`"));
            };
            clones.extend_from_slice(needed_by);
        }
        if clones.is_empty() {
            text += "clones     none\n";
        } else {
            text += &format!("clones     go on working: {}\n", named(&clones));
            text += "           until they are filled, the old volume stays for them, and the old key opens it\n";
        }
        if disk.is_replicated() {
            text += "hosts      other hosts with settings for this disk will need the new settings and the new key\n";
        }
        Ok(text)
    }

    fn can_go_on(&self, old: &Handle) -> Result<bool, CliError> {
        Ok(self.is_replaced || self.volume.stage(old)? != Stage::Stale)
    }

    fn make_clone(&mut self, disk: &DiskFile, old: &Handle) -> Result<(), CliError> {
        Service::of_disk(&self.name).disable_and_stop()?;
        self.keys.generate(disk)?;
        Ok(self.volume.make_clone(old, &mut OperationProgress::default())?)
    }

    /// Takes step 3.
    fn replace_volume(&mut self, disk: &DiskFile, old: &Handle) -> Result<(), CliError> {
        if self.is_replaced {
            return Ok(());
        }
        // The service may have been started again after an interruption.
        if self.volume.stage(old)? != Stage::OldDeleted {
            check_unused(&self.name, disk)?;
        }
        Service::of_disk(&self.name).disable_and_stop()?;
        self.volume.store_wrapped_key(old, &serial_of(disk, self.volume.old_id))?;
        self.volume.fill(old, &mut OperationProgress::default())?;
        self.volume.replace_old(old)?;
        self.is_replaced = true;
        self.store()
    }

    fn switch_files(&self, disk: &DiskFile) -> Result<(), CliError> {
        self.keys.swap()?;
        settings_edit::rewrite(&disk.file, &self.settings).map_err(not_changed(&disk.file))
    }

    /// Takes everything back that the attempt has done. The new key goes only after the data that depends on it.
    fn discard(&self, old: &Handle) -> Result<(), CliError> {
        if self.is_replaced || self.volume.stage(old)? == Stage::OldDeleted {
            let source = Box::new(CliError::PastReturn { name: self.name.clone() });
            return Err(CliError::Interrupted { source, command: Unfinished::Rekey(self.clone()).command() });
        }
        self.volume.discard(old)?;
        self.keys.discard()?;
        Service::of_disk(&self.name).restore(self.service);
        Unfinished::remove(&self.name)
    }

    fn store(&self) -> Result<(), CliError> {
        Unfinished::Rekey(self.clone()).store()
    }

    fn old_key_at_the_end(&self) -> String {
        match &self.keys.retired {
            Some(path) => path.display().to_string(),
            None => self.old_key.trim_start_matches("file:").to_owned(),
        }
    }

    fn report(&self, disk: &DiskFile) -> String {
        let new_key = self.keys.new.display();
        let mut text = format!("disk {} has a new key\n", self.name);
        text += &format!("new key    {new_key}. Back it up: without it the disk is lost\n");
        text += &format!("old key    {}. Destroy it once no backup needs it\n", self.old_key_at_the_end());
        if disk.is_replicated() && matches!(WrappedKeys::open(&disk_args::options()), Ok(Some(_))) {
            text += &format!(
                "On other hosts with settings for this disk: run `sealblk disk detach {0}` and \
                 `sealblk disk attach {0}`\n",
                self.name
            );
        } else if disk.is_replicated() {
            text += &format!(
                "On other hosts with settings for this disk: copy {} and the new key there, and restart sealblk@{}\n",
                disk.file.display(),
                self.name
            );
        }
        text
    }
}

/// The serial number of a disk. By default it comes from the volume's id.
fn serial_of(disk: &DiskFile, volume: Uuid) -> String {
    match settings::value(&disk.settings, "serial") {
        Some(serial) => serial.to_owned(),
        None => volume.simple().to_string()[..Serial::BYTES].to_owned(),
    }
}

fn check_unused(name: &DiskName, disk: &DiskFile) -> Result<(), CliError> {
    match user_in_the_way(disk)? {
        Some(reason) => Err(refusal(name, reason)),
        None => Ok(()),
    }
}

fn refusal(name: &DiskName, reason: impl ToString) -> CliError {
    ManagerError::NotRekeyed { place: name.to_string(), reason: reason.to_string() }.into()
}
