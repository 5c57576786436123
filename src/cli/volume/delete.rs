//! `sealblk volume delete`: deletes a volume with all its copies.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use uuid::Uuid;

use super::claimed::ClaimArgs;
use super::named::{Named, VolumePlace, named_by_itself, or_path};
use super::spec_key::spec_key;
use crate::cli::confirm::confirm;
use crate::cli::{CliError, KeyArgs, ViewPlace, by_name, output, size, usage};
use crypto::xts::XtsKey;
use disk_format::{self, Cipher, LockMode, Store, StoreError, Superblock};
use keys::cluster::secret_of_volume;
use manager::copies::delete::{Deleted, Deletion};
use manager::{ManagerError, in_cluster};
use model::NodeName;
use ownership::folder::clones;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct DeleteArgs {
    /// Folder of the volume. For a replicated one: its name or id, the folder of a copy, or kubernetes:NAMESPACE/NAME
    #[arg(value_name = "VOLUME", value_parser = or_path(named_by_itself))]
    volume: Named,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// The key of a replicated volume is lost: leave its copies to `sealblk replica clean` on each node
    #[arg(long, conflicts_with_all = ["key", "no_encryption"], requires = "tls_cert")]
    without_key: bool,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    copies: ClaimArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume delete disk
  sealblk volume delete 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view file:views --key file:key.yaml \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem";

pub fn run(args: &DeleteArgs) -> Result<(), CliError> {
    // A claim is deleted in its cluster.
    match args.copies.copies.place(&args.volume, &args.key)? {
        VolumePlace::Folder(dir) => folder(&dir, args.yes),
        VolumePlace::Copies { view, id, .. } => copies(args, &view, id),
    }
}

fn folder(dir: &Path, yes: bool) -> Result<(), CliError> {
    if let Some(name) = dir.to_str().filter(|text| by_name::settings_file(text).is_some()) {
        return Err(CliError::IsDisk { name: name.to_owned() });
    }
    if !disk_format::is_interrupted(dir) {
        let (superblock, data) = match Store::open(dir, LockMode::Inspect) {
            Ok(store) => {
                let device = store.device().map(|device| format!("\nThe content of {} stays.", device.display()));
                let used = size::rounded(store.allocated_bytes()?);
                let snapshots = with_snapshots(store.layers()?.snapshots().len());
                (store.superblock().clone(), format!("{used} on disk{snapshots}{}", device.unwrap_or_default()))
            }
            Err(
                error @ (StoreError::NoData { .. }
                | StoreError::OtherDevice { .. }
                | StoreError::UnidentifiedDevice { .. }
                | StoreError::DataTooShort { .. }),
            ) => (disk_format::read_superblock(dir)?, format!("without data: {error}")),
            Err(error) => return Err(error.into()),
        };
        if disk_format::read_view_record(dir)?.is_some() {
            return Err(CliError::OneCopy { dir: dir.to_owned() });
        }
        output::print(&format!("{}: {}, {data}\n", dir.display(), describe(Some(&superblock))))?;
        confirm(yes, DELETE)?;
    }
    let was_kept = clones::is_kept(dir);
    let is_gone = match clones::delete(dir)? {
        clones::Deleted::Gone { with_folder } => with_folder,
        clones::Deleted::Kept(_) if was_kept => return Err(StoreError::Held { dir: dir.to_owned() }.into()),
        clones::Deleted::Kept(kept) => {
            let (dir, kept) = (dir.display(), kept.display());
            return output::show(&format!(
                "deleted {dir}. Its clones still read it, in {kept}, which goes with the last of them\n"
            ));
        }
    };
    let rest = if is_gone { "" } else { "; its folder is kept, as it has other files or is a mount point" };
    output::print(&format!("deleted {}{rest}\n", dir.display()))
}

/// The end of a summary before a deletion.
pub fn with_snapshots(count: usize) -> String {
    match count {
        0 => String::new(),
        1 => ", and its snapshot".to_owned(),
        _ => format!(", and its {count} snapshots"),
    }
}

fn copies(args: &DeleteArgs, place: &ViewPlace, id: Uuid) -> Result<(), CliError> {
    let cluster = args.key.cluster();
    let host = args.copies.host()?;
    let (configs, mut views) = (host.tls.current(), args.copies.views(place, id, &args.key)());
    let mut deletion = Deletion::begin(views.read()?, &configs, TIME_EACH)?;
    let key = if args.without_key { None } else { key(args, place, deletion.superblock.as_ref())? };
    if !args.without_key {
        deletion.unlock(key.as_ref())?;
    }
    let Deletion { stored, superblock, .. } = &deletion;
    if !stored.is_deleted() {
        let present =
            |found: Superblock| Superblock { size_bytes: stored.clone().sized(found.size_bytes).size_bytes, ..found };
        let what = describe(superblock.clone().map(present).as_ref());
        output::print(&format!(
            "volume {id}: {what}, with copies on {}{}\n",
            names(stored.present().map(|member| &member.node)),
            with_snapshots(stored.committed_snapshots().count()),
        ))?;
        confirm(args.yes, DELETE)?;
    }
    let (in_sync, copies) = (stored.in_sync().count(), stored.present().count());
    let deleted = host.delete(deletion, &mut *views, key.as_ref());
    if let Ok(Deleted::Gone(done)) | Err(ManagerError::CopiesLeft { done, .. }) = &deleted
        && !done.is_empty()
    {
        output::print(&format!("deleted the copies on {}\n", names(done)))?;
    }
    if deleted? == Deleted::Kept {
        if let ViewPlace::Kubernetes(name) = place {
            // So that its key stays, too.
            in_cluster(name, &cluster).keep_for_snapshots()?;
        }
        if in_sync < copies {
            log::warn!(
                "only {in_sync} of its {copies} copies are in sync, and those of a deleted volume do not catch up: run `sealblk \
                 volume fill` for its clones"
            );
        }
        return output::print(&format!(
            "volume {id} is deleted. Its clones still read its copies, which go with the last of them\n"
        ));
    }
    if let ViewPlace::Kubernetes(name) = place {
        let volume = in_cluster(name, &cluster);
        // First the key, as nothing leads to it once the object is gone.
        if volume.spec()?.claim.is_some() {
            secret_of_volume::remove(name.parts(), &cluster)?;
        }
        volume.delete(id)?;
    }
    output::print(&format!("volume {id} is deleted\n"))
}

/// The volume's key, which shows the replicas that this process may delete the copies.
fn key(args: &DeleteArgs, place: &ViewPlace, found: Option<&Superblock>) -> Result<Option<XtsKey>, CliError> {
    match place {
        _ if found.is_some_and(|found| found.cipher == Cipher::None) => Ok(None),
        ViewPlace::Kubernetes(name) if !args.key.is_key() => {
            spec_key(name, &in_cluster(name, &args.key.cluster()).spec()?, &args.key, None)
        }
        _ if args.key.is_key() || found.is_none() => args.key.load(),
        _ => Err(CliError::Usage("the volume is encrypted: give --key, or --without-key if it is lost".to_owned())),
    }
}

fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeName>) -> String {
    nodes.into_iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}

fn describe(superblock: Option<&Superblock>) -> String {
    let Some(superblock) = superblock else { return "of unknown size".to_owned() };
    let encryption = if superblock.cipher == Cipher::None { "not encrypted" } else { "encrypted" };
    format!("{}, {encryption}", size::rounded(superblock.size_bytes))
}

const DELETE: &str = "All its data will be lost. Delete it?";
/// How long a node may take to answer.
const TIME_EACH: Duration = Duration::from_secs(20);
