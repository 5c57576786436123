//! `sealblk disk remove`: stops the service of a disk, and deletes its volume, key and settings.

use std::collections::BTreeSet;

use clap::Args;

use super::host::{Terminal, host_of};
use crate::cli::confirm::confirm;
use crate::cli::volume::delete::with_snapshots;
use crate::cli::volume::snapshots::named;
use crate::cli::{CliError, one_line, output, size, usage, wording};
use host_disks::Host;
use host_disks::erase::{Erasure, FoundBackups};
use host_disks::old_keys;
use host_disks::remove::{self, KeyFate, KeyKept, Removal, RemoveRequest, VolumeFate};
use host_disks::wrapping::ledger::Ledger;
use host_disks::wrapping::{self, site_targets};
use manager::installed::DiskFile;
use model::DiskName;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RemoveArgs {
    /// Name of the disk, as in /etc/sealblk/disks/NAME.yaml
    #[arg(value_name = "DISK")]
    name: DiskName,
    /// Keep the key, which backups of the volume need
    #[arg(long)]
    keep_key: bool,
    /// Keep the data and the key, for example because another host continues to serve the disk
    #[arg(long)]
    keep_volume: bool,
    /// Also make the disk's backups unreadable: delete its wrapped keys in all targets, and its keys from before a rekey
    #[arg(long, conflicts_with_all = ["keep_key", "keep_volume"])]
    pub erase: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

const EXAMPLES: &str = "  \
  sealblk disk remove vm-7
  sealblk disk remove vm-7 --keep-key --yes
  sealblk disk remove vm-7 --erase";

pub fn run(args: &RemoveArgs) -> Result<(), CliError> {
    let host = host_of(&args.name);
    let request = RemoveRequest {
        name: args.name.clone(),
        keep_key: args.keep_key,
        keep_volume: args.keep_volume,
        erases: args.erase,
    };
    if let Ok(settings) = host.read_disk(&args.name) {
        wording::note_settings(&args.name, &settings);
    }
    let removal = remove::plan(&host, &request)?;
    output::show(&summary(&removal))?;
    let remains = Remains::of(&host, &removal);
    output::show(&remains.lines)?;
    confirm(args.yes, &format!("{} Delete it?", consequence(&removal, &remains)))?;
    removal.carry_out(&Terminal)?;
    output::print(&format!("removed disk {}\n", args.name))?;
    if args.erase && has_wrapping_key(&host) {
        output::show(
            "Free blocks, etcd's log and copies of a target may keep a wrapped key. `sealblk key rotate NEW-FILE` makes those useless.\n",
        )?;
    }
    Ok(())
}

/// What becomes of the backups of a disk whose volume is deleted.
#[derive(Default)]
struct Remains {
    lines: String,
    /// True if some backups may stay readable.
    is_readable: bool,
}

impl Remains {
    fn of(host: &Host, removal: &Removal<'_>) -> Remains {
        let mut remains = Remains::default();
        match &removal.erasure {
            Some(erasure) => {
                remains.add_erasure(erasure);
                remains.add("restores", "of its backups on other hosts KEEP the key");
                if removal.disk.is_replicated() {
                    remains.add(
                        "hosts",
                        "each other host that has the disk attached KEEPS the key: run this command there",
                    );
                }
            }
            None if removal.volume == VolumeFate::Deleted => remains.add_untouched(host, &removal.disk),
            None => {}
        }
        remains
    }

    /// Opens no target, as one that hangs must not keep a disk from being removed.
    fn add_untouched(&mut self, host: &Host, disk: &DiskFile) {
        for file in old_keys::files_of(&host.root, disk) {
            self.add_readable("old key", &format!("{} stays", file.display()));
        }
        if !has_wrapping_key(host) || disk.key.is_none() {
            return;
        }
        let mut targets = Ledger::of(&host.root).targets().unwrap_or_default();
        let of_others = site_targets::of_other_hosts(host, &targets).unwrap_or_default();
        targets.extend(of_others.into_iter().map(|other| other.target));
        let places: BTreeSet<String> = targets.into_iter().map(|target| target.place).collect();
        let place = if places.is_empty() { "any target".to_owned() } else { Vec::from_iter(places).join(", ") };
        self.add_readable(
            "backups",
            &format!("in {place} stay, and open with the wrapping key if it has opened them so far. --erase ends that now, and `sealblk backup delete` later"),
        );
    }

    fn add_erasure(&mut self, erasure: &Erasure) {
        for file in &erasure.old_keys {
            self.add("old key", &file.display().to_string());
        }
        for file in &erasure.other_old_keys {
            self.add_readable("old key", &format!("{} STAYS, as it may be of another disk", file.display()));
        }
        if erasure.has_unknown_past {
            self.add_readable("backups", "from before a rekey may STAY: this host does not know all earlier volumes");
        }
        for found in &erasure.erased {
            self.add("backups", &format!("of volume {} in {} lose their wrapped key", found.volume, found.place));
        }
        for FoundBackups { volume, place, .. } in &erasure.related {
            self.add_readable(
                "backups",
                &format!("of volume {volume} in {place} STAY, and have the disk's key, name or serial number: see `sealblk backup delete`"),
            );
        }
        for target in erasure.unreached() {
            self.add_readable("backups", &format!("in {} STAY, as this host does not use that target", target.place));
        }
    }

    fn add_readable(&mut self, subject: &str, text: &str) {
        self.is_readable = true;
        self.add(subject, text);
    }

    fn add(&mut self, subject: &str, text: &str) {
        self.lines += &format!("{subject:<10}{}\n", one_line(text));
    }
}

fn has_wrapping_key(host: &Host) -> bool {
    !matches!(wrapping::ring(host), Ok(None))
}

/// Lists what a removal deletes, and what stays.
pub fn summary(removal: &Removal<'_>) -> String {
    let volume = match &removal.volume {
        VolumeFate::Deleted => describe_volume(&removal.disk),
        VolumeFate::Stays => "stays".to_owned(),
        VolumeFate::CopyStays { copy } => {
            format!("{copy} stays, as it is one copy of a replicated volume, or a backup of one")
        }
    };
    let mut text = format!("data      {volume}\n");
    text += &format!("key       {}\n", describe_key(&removal.key));
    text += &format!("settings  {}\n", removal.disk.file.display());
    if let Some(changes) = removal.service_changes() {
        text += &format!("service   {}\n", changes.display());
    }
    if !removal.clones.is_empty() {
        text += &format!("clones    {}\n", named(&removal.clones));
    }
    text
}

fn describe_volume(disk: &DiskFile) -> String {
    if disk.replicated_id().is_some() {
        return format!("disk {}, with its copies on all nodes and any snapshots", disk.name);
    }
    if let Some(volume) = &disk.object {
        return format!("{volume}, with its copies on all nodes and any snapshots");
    }
    let Some(dir) = &disk.dir else { return "none".to_owned() };
    let Ok(superblock) = disk_format::read_superblock(dir) else {
        return format!("{}, which is not there", dir.display());
    };
    let snapshots = disk_format::layers::read_list(dir).unwrap_or_default().snapshots();
    format!("{}, {}{}", dir.display(), size::rounded(superblock.size_bytes), with_snapshots(snapshots.len()))
}

fn describe_key(key: &KeyFate) -> String {
    match key {
        KeyFate::Deleted(file) => file.display().to_string(),
        KeyFate::OnlyWrapped(file) => format!("{} is deleted; the site keeps the key, wrapped", file.display()),
        KeyFate::Outdated(file) => format!("{} is deleted, as the disk has got a new key", file.display()),
        KeyFate::Stays(KeyKept::Untouched) => "stays".to_owned(),
        KeyFate::Stays(KeyKept::AsAsked(file)) => format!("{} stays", file.display()),
        KeyFate::Stays(KeyKept::Missing(file)) => format!("{} is not there", file.display()),
        KeyFate::Stays(KeyKept::OnlyCopy(file)) => format!("{} stays, as it may be the only copy", file.display()),
        KeyFate::Stays(KeyKept::NotUsual { usual }) => format!("stays, as it is not {}", usual.display()),
        KeyFate::Stays(KeyKept::Shared { disk }) => format!("stays, as disk {disk} has it, too"),
        KeyFate::Stays(KeyKept::OpensOther { dir }) => format!("stays, as it opens {}, too", dir.display()),
    }
}

fn consequence(removal: &Removal<'_>, remains: &Remains) -> &'static str {
    if removal.volume != VolumeFate::Deleted {
        return "Its data stays.";
    }
    if !removal.clones.is_empty() {
        return "Its data stays for its clones, which can read it and its backups until they are filled.";
    }
    match removal.key {
        _ if remains.is_readable => "All its data will be lost, but for the backups that stay.",
        KeyFate::Deleted(_) if removal.erasure.is_some() && removal.disk.is_replicated() => {
            "All its data will be lost, also in all known backups once you have removed the disk on each host that has it attached."
        }
        KeyFate::Deleted(_) if removal.erasure.is_some() => "All its data will be lost, also in all known backups.",
        KeyFate::Deleted(_) => {
            "All its data will be lost. Its backups stay, for whoever has its key or a saved file that opens them."
        }
        KeyFate::OnlyWrapped(_) | KeyFate::Outdated(_) | KeyFate::Stays(_) => "All its data will be lost.",
    }
}
