//! `sealblk backup restore`: makes a new disk from a backup.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use uuid::Uuid;

use super::partial::{self, PartialArg};
use super::{RestoreTargetArg, restore_group};
use crate::cli::disk::add::{copy_count, usual_copies};
use crate::cli::disk::host::this_host;
use crate::cli::disk::install::SocketGroupArg;
use crate::cli::disk::restored::RestoredDisk;
use crate::cli::disk_args::VolumeArgs;
use crate::cli::key::saved_file;
use crate::cli::member_arg::{self, MEMBER, MemberArg};
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, copy_wishes, output, usage};
use backup::{Archive, Backup, LostRanges, Manifest, OnDamage, Target, TargetPlace};
use crypto::xts::XtsKey;
use host_disks::libvirt::definitions;
use host_disks::lost::{self, Loss};
use host_disks::restore::RestoreRequest;
use host_disks::wrapping::{UnopenedArchive, loose_folders, stolen};
use keys::ring::{KeyId, KeyRing};
use manager::operations::backup::VmDefinition;
use manager::operations::backup::{
    BackupRef, Found, RestoredCopies, RestoredVolume, find, restore_copies, restore_folder,
};
use manager::site::wishes::CopyWish;
use manager::wrapped_keys::{self, WrappedKeys};
use manager::{Handle, ManagerError, VolumeOptions};
use model::{DiskName, DriveClass, FailureMode, NewMember};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RestoreArgs {
    /// Name or volume id of the disk, for its newest backup; or DISK@BACKUP, as `sealblk backup list` shows it
    #[arg(value_name = "DISK", required_unless_present = "all")]
    backup: Option<BackupRef>,
    #[command(flatten)]
    pub(super) target: RestoreTargetArg,
    /// Restore each disk of this target that this host does not have, from its newest backup
    #[arg(long, value_name = "TARGET", conflicts_with_all = ["backup", "name", "dir", "key"])]
    pub(super) all: Option<TargetPlace>,
    /// Also restore the disks that were backed up at the same instant. With --dir, each gets a directory in DIR
    #[arg(long, conflicts_with_all = ["all", "name"])]
    group: bool,
    /// Name of the new disk [default: the name in the backup]
    #[arg(long, conflicts_with = "dir")]
    name: Option<DiskName>,
    /// Only make a volume in this new directory, without settings and service. This needs no root
    #[arg(long, value_name = "DIR", conflicts_with_all = ["nodes", "socket_group"])]
    pub(super) dir: Option<PathBuf>,
    /// Keep this many copies, on nodes of `sealblk node list` [default: as for `sealblk disk add`]
    #[arg(long, value_name = "COUNT", value_parser = copy_count, group = "nodes")]
    copies: Option<usize>,
    /// Node that keeps a copy, with the address of its replica unless the site knows it; repeat it for each copy
    #[arg(long = "member", id = "members", value_name = MEMBER, group = "nodes")]
    members: Vec<MemberArg>,
    /// Keep the disk in one directory of this host, also on a site
    #[arg(long, conflicts_with = "nodes")]
    no_copies: bool,
    /// Keep the disk on drives of this class [default: the class in the backup]
    #[arg(long, conflicts_with = "dir")]
    class: Option<DriveClass>,
    /// Set by `disk recover`, which has seen what drives are left.
    #[arg(skip)]
    pub ignores_class_of_backup: bool,
    #[arg(skip)]
    pub wish: RestoredWish,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number
    /// [default: soft]
    #[arg(long, value_name = "MODE", requires = "nodes", conflicts_with = "dir")]
    failure_mode: Option<FailureMode>,
    /// Only make the replicated volume, without settings and service on this host
    #[arg(long, requires = "nodes", conflicts_with_all = ["dir", "socket_group"])]
    no_service: bool,
    /// The saved wrapping key that opens the key in the target [default: this host's wrapping key]
    #[arg(long, value_name = "FILE", conflicts_with = "key")]
    wrapping_key: Option<PathBuf>,
    #[command(flatten)]
    partial: PartialArg,
    #[command(flatten)]
    socket: SocketGroupArg,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk backup restore vm-1 /mnt/backups
  sealblk backup restore db-system /mnt/backups --group
  sealblk backup restore --all /mnt/backups
  sealblk backup restore vm-1 s3://backups --key file:vm-1.yaml --copies 3
  sealblk backup restore vm-1@20261224T020000Z-5f0c93a1 /mnt/backups \\
      --wrapping-key sealblk.key --name vm-1-old";

/// Where a restored volume gets the number of copies from that it is meant to have.
#[derive(Clone, Copy, Default)]
pub enum RestoredWish {
    #[default]
    OfOptions,
    /// `disk recover` has chosen the options by the nodes that are left, and no person has.
    Inherited(Option<CopyWish>),
}

impl RestoredWish {
    fn note(self, volume: Uuid, copies: usize, is_chosen: bool) {
        match self {
            RestoredWish::OfOptions => copy_wishes::note_new(volume, copies, is_chosen),
            RestoredWish::Inherited(Some(wish)) => _ = copy_wishes::note(volume, wish),
            RestoredWish::Inherited(None) => {}
        }
    }
}

impl RestoreArgs {
    /// Reads the saved file, if the user has named one.
    pub(super) fn given_ring(&self) -> Result<Option<KeyRing>, CliError> {
        self.wrapping_key.as_deref().map(saved_file::read_ring).transpose()
    }
}

/// Runs `backup restore`. `loss` says when a disk gives its name up for the restore.
pub fn run(args: &RestoreArgs, loss: Loss) -> Result<(), CliError> {
    let wanted = args.backup.as_ref().ok_or_else(|| CliError::usage("name the disk, or give --all"))?;
    if args.group {
        return restore_group::run(args, wanted);
    }
    let target = args.target.open(None)?;
    let found = find(&target, wanted)?;
    if wanted.id.is_none() && found.archive.manifest(found.id).is_ok_and(|newest| newest.provenance.group.is_some()) {
        log::warn!("{wanted} was backed up together with other disks: --group restores all from one instant");
    }
    let destination = args.dir.as_deref().map_or(Destination::Disk { name: None }, Destination::Directory);
    restore(args, destination, &target, &found, args.given_ring()?.as_ref(), loss)
}

/// What a restore makes.
#[derive(Clone, Copy)]
pub(super) enum Destination<'a> {
    Directory(&'a Path),
    /// A disk of this host. Without `name` and `--name`, it gets the name in the backup.
    Disk {
        name: Option<&'a str>,
    },
}

/// Restores one backup. `given` has the keys of `--wrapping-key`.
pub(super) fn restore(
    args: &RestoreArgs,
    destination: Destination<'_>,
    target: &Target,
    found: &Found<'_>,
    given: Option<&KeyRing>,
    loss: Loss,
) -> Result<(), CliError> {
    let backup = found.archive.open(found.id).map_err(|error| match error {
        _ if error.is_of_one_object() => {
            CliError::Backups(format!("{error}. Name another backup as DISK@BACKUP: see `sealblk backup verify`"))
        }
        _ => error.into(),
    })?;
    let mut options = args.volume.options();
    let mut own_key = if options.key.source.is_some() { options.load_key(None)? } else { None };
    // A restored folder takes the saved file as its key, and so do its backups.
    let as_wrapping_key = own_key.take_if(|key| is_wrapping_key_of(found.archive, key)).map(KeyRing::of_key);
    let given = given.or(as_wrapping_key.as_ref());
    if as_wrapping_key.is_some() {
        options.key.source = None;
    }
    let key = if options.key.source.is_some() { own_key } else { wrapped_key(&options, given, target, found.archive)? };
    let key = key.ok_or_else(|| missing_key(target, found.archive, &backup.manifest))?;
    backup.manifest.check_key(&key)?;
    let wrapping_keys = wrapped_keys::archive::wrapping_keys(found.archive).unwrap_or_default();
    if stolen::note_return(&this_host(), &key, &wrapping_keys).unwrap_or(false) {
        log::warn!(
            "the key of this backup was stolen with a host: run `sealblk disk rekey` before the disk gets new data"
        );
    }
    remember_target(args, target, found.archive);
    options.key.loaded = Some(Arc::new(key.try_clone().map_err(ManagerError::from)?));
    let what = format!("{}@{}", backup.manifest.disk.name, found.id);
    let on_damage = args.partial.on_damage();
    let list_lost =
        |skipped: &LostRanges| partial::list_lost(&what, &skipped.clone().joined_with(&backup.manifest.contents.lost));
    let name = match destination {
        Destination::Disk { name } => new_name(args, name.unwrap_or(&backup.manifest.disk.name))?,
        Destination::Directory(dir) => {
            let own_key = key.try_clone().map_err(ManagerError::from)?;
            let lost = restore_folder(&backup, dir, key, on_damage, &mut OperationProgress::catching_signals())?;
            output::show(&format!("restored {what} in {}\n", dir.display()))?;
            if options.key.source.is_none() {
                store_key(&options, given, dir, &own_key)?;
            }
            list_lost(&lost)?;
            return partial::into_result(&backup.manifest, &lost);
        }
    };
    lost::make_way(&this_host(), &name, loss, &key)?;
    let class = class_of(args, &backup.manifest);
    let has_choice = args.copies.is_some() || !args.members.is_empty() || args.no_copies;
    let copies = if has_choice { args.copies } else { usual_copies(&this_host(), &name)? };
    let named = member_arg::resolve(&args.members, &options)?;
    if args.no_service {
        let members = match copies {
            Some(count) => RestoredDisk::choose_nodes(&name, count, class.unwrap_or(DriveClass::DEFAULT))?,
            None => named,
        };
        let RestoredVolume { id, lost } = make_copies(args, &members, &backup, &name, &options)?;
        args.wish.note(id, members.len(), has_choice);
        output::show(&format!("restored {what} as volume {name}, with the id {id}\n"))?;
        if options.key.source.is_none() {
            store_key_in_site(&options, id)?;
        }
        list_lost(&lost)?;
        return partial::into_result(&backup.manifest, &lost);
    }
    let is_replicated = copies.is_some() || !args.members.is_empty();
    let vm = VmDefinition::of_backup(&backup.manifest.disk, &key);
    // What --partial has made must not pass for a whole restore.
    let attempt = match on_damage {
        OnDamage::Fail => found.id.to_string(),
        OnDamage::Skip => format!("{} in part", found.id),
    };
    let has_wrapped_key = wrapped_keys::archive::wrapping_keys(found.archive).is_ok_and(|ids| !ids.is_empty());
    let disk = RestoredDisk::prepare(&RestoreRequest {
        name: &name,
        backup: Some(&attempt),
        is_replicated,
        node_count: copies,
        class,
        options: &options,
        key: &key,
        unwrapped_source: backup.manifest.disk.key.as_deref().filter(|_| !has_wrapped_key),
    })?;
    let mut id = None;
    let mut lost = LostRanges::default();
    let had_volume = disk.has_volume();
    if had_volume {
        log::info!("finishing the interrupted restore, which has made the volume");
    } else if is_replicated {
        let members = if copies.is_some() { disk.nodes() } else { &named };
        let restored = make_copies(args, members, &backup, &name, &options)?;
        args.wish.note(restored.id, members.len(), has_choice);
        id = Some(restored.id);
        lost = restored.lost;
    } else {
        lost = restore_folder(&backup, &disk.folder(), key, on_damage, &mut OperationProgress::catching_signals())?;
    }
    // The service may fail to start, and no later command knows these ranges.
    list_lost(&lost)?;
    let report = disk.serve(id, args.socket.group())?;
    output::show(&format!("restored {what}\n{report}"))?;
    if vm.is_some() {
        host_disks::namesakes::note_restore(&this_host(), &name, backup.manifest.disk.volume)?;
    }
    match vm.map(|vm| definitions::give_back(&this_host().root, &vm)) {
        Some(Ok(file)) => {
            output::show(&format!("VM        {}: read it, and give it to `virsh define`\n", file.display()))?
        }
        Some(Err(error)) => log::warn!("the definition of the disk's VM is not restored: {error}"),
        None => {}
    }
    if had_volume && on_damage == OnDamage::Skip {
        return Err(CliError::PartlyRestored(
            "the restore may lack ranges, which its earlier attempt has listed".into(),
        ));
    }
    partial::into_result(&backup.manifest, &lost)
}

/// The key that the target has, or else the site. `None` if no wrapping key opens one.
fn wrapped_key(
    options: &VolumeOptions,
    given: Option<&KeyRing>,
    target: &Target,
    archive: Archive<'_>,
) -> Result<Option<XtsKey>, CliError> {
    if let Some(ring) = given {
        let key = wrapped_keys::archive::get(ring, archive)?;
        // A rotation has to reach the target if the file is this host's.
        if key.is_some() && is_of_host(options, ring) {
            super::note_target(target);
        }
        return Ok(key);
    }
    let Some(ring) = wrapped_keys::ring_of(options)? else { return Ok(None) };
    if let Some(key) = wrapped_keys::archive::get(&ring.with_loaded()?, archive)? {
        super::note_target(target);
        return Ok(Some(key));
    }
    Ok(wrapped_keys::load(options, archive.volume)?)
}

/// Remembers a target with wrapped keys for the day on which a user loads their file, and later rotates that key.
fn remember_target(args: &RestoreArgs, target: &Target, archive: Archive<'_>) {
    if !wrapped_keys::archive::wrapping_keys(archive).is_ok_and(|ids| !ids.is_empty()) {
        return;
    }
    if args.dir.is_none() && matches!(wrapped_keys::ring_of(&this_host().options), Ok(None)) {
        super::note_target(target);
    }
    super::hear_of(target);
}

/// Whether an archive has its key under this one. A user may also have taken one key for both purposes.
fn is_wrapping_key_of(archive: Archive<'_>, key: &XtsKey) -> bool {
    let is_own =
        archive.newest_usable_manifest().is_ok_and(|newest| newest.is_some_and(|one| one.check_key(key).is_ok()));
    !is_own && wrapped_keys::archive::wrapping_keys(archive).is_ok_and(|ids| ids.contains(&KeyId::of(key)))
}

/// Whether this host has the key of a saved file, if only as a loaded one.
fn is_of_host(options: &VolumeOptions, given: &KeyRing) -> bool {
    wrapped_keys::opening_ring_of(options).is_ok_and(|own| own.is_some_and(|own| own.has(given.id())))
}

/// Gives a restored folder its key in wrapped form, as it has no other.
fn store_key(options: &VolumeOptions, given: Option<&KeyRing>, dir: &Path, key: &XtsKey) -> Result<(), CliError> {
    let foreign = given.filter(|ring| !is_of_host(options, ring));
    let own = if foreign.is_some() { None } else { wrapped_keys::ring_of(options)? };
    let Some(ring) = foreign.or(own.as_ref()) else { return Ok(()) };
    wrapped_keys::folder::put(ring, dir, key, None)?;
    let noted = loose_folders::note(&this_host(), dir);
    if foreign.is_some() {
        return output::show(
            "It opens with that saved file, so KEEP the file also after a rotation, unless you load it here with `sealblk key load`. `serve` and `disk export` also take it as \
             --key file:FILE, if `key save` has written it without a passphrase.\n",
        );
    }
    if given.is_some_and(|given| given.id() != ring.id()) {
        output::show(&format!("It opens with this host's wrapping key {}, and needs no --key here.\n", ring.id()))?;
    }
    if let Err(error) = noted {
        log::warn!("no rotation reaches {}, which needs the wrapping key {}: {error}", dir.display(), ring.id());
    }
    Ok(())
}

/// Gives a restored volume with copies its key in wrapped form, as it has no other.
fn store_key_in_site(options: &VolumeOptions, volume: Uuid) -> Result<(), CliError> {
    if WrappedKeys::open(options)?.is_none() {
        log::warn!(
            "this host has no wrapping key, so only the key in the backup opens the volume: restore without --no-service, or \
             after `sealblk key load FILE`"
        );
        return Ok(());
    }
    let key = options.load_key(None)?;
    Ok(wrapped_keys::store_on_request(&Handle::of_id(volume, options.clone()).with_key(key))?)
}

fn missing_key(target: &Target, archive: Archive<'_>, manifest: &Manifest) -> CliError {
    let earlier =
        manifest.disk.key.as_ref().map(|source| format!(". At the backup it was {source}")).unwrap_or_default();
    if archive.are_keys_withdrawn().unwrap_or(false) {
        return CliError::Usage(format!(
            "the disk was erased, or its wrapped key was taken out of the target: only its own key opens the backup, with --key{earlier}"
        ));
    }
    let file = match UnopenedArchive::of(target, archive, &manifest.disk.name) {
        Ok(unopened) if !unopened.needed.is_empty() => saved_file::describe_needed(&unopened),
        _ => "the file that was saved for these backups".to_owned(),
    };
    CliError::Usage(format!(
        "this backup needs {file}: load that with `sealblk key load FILE`, or give it as --wrapping-key. Without one, give the disk's key with --key{earlier}"
    ))
}

fn new_name(args: &RestoreArgs, earlier: &str) -> Result<DiskName, CliError> {
    if let Some(name) = &args.name {
        return Ok(name.clone());
    }
    earlier.parse().map_err(|_| CliError::Usage(format!("{earlier} cannot be the name of a disk: give --name")))
}

fn class_of<'a>(args: &'a RestoreArgs, manifest: &'a Manifest) -> Option<&'a DriveClass> {
    let of_backup = if args.ignores_class_of_backup { None } else { manifest.disk.class.as_ref() };
    args.class.as_ref().or(of_backup)
}

fn make_copies(
    args: &RestoreArgs,
    members: &[NewMember],
    backup: &Backup<'_>,
    name: &DiskName,
    options: &VolumeOptions,
) -> Result<RestoredVolume, CliError> {
    let class = class_of(args, &backup.manifest).unwrap_or(DriveClass::DEFAULT);
    let copies = RestoredCopies { name, members, class, failure_mode: args.failure_mode };
    Ok(restore_copies(backup, &copies, options, args.partial.on_damage(), &mut OperationProgress::catching_signals())?)
}
