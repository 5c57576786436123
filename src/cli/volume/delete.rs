//! `sealblk volume delete`: deletes a volume with all its copies.

use clap::Args;

use crate::cli::cluster::ListedCluster;
use crate::cli::confirm::confirm;
use crate::cli::disk::host::this_host;
use crate::cli::disk_args::{DiskArg, VolumeArgs};
use crate::cli::{CliError, output, size, usage};
use disk_format::{Cipher, Superblock};
use host_disks::wrapping::loose_folders;
use keys::names::SYSTEM_NAMESPACE;
use manager::copies::origin::views_of;
use manager::operations::delete::{self, Data, Deleted, KeyUse, Summary};
use manager::{Handle, ManagerError, Replicated, holds};
use model::{NodeName, SnapshotName, View};
use view_store::{ViewStore, ViewStoreError};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct DeleteArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// The key of a replicated volume is lost: leave its copies to `sealblk replica clean` on each node
    #[arg(long, conflicts_with_all = ["key", "no_encryption"])]
    without_key: bool,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume delete disk
  sealblk volume delete 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view file:views --key file:key.yaml \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem";

pub fn run(args: &DeleteArgs) -> Result<(), CliError> {
    // The volume of a PVC is deleted with the PVC, and the folder of a disk with the disk.
    let volume = args.disk.resolve(&args.volume)?.without_pvc();
    let has_copies = |volume: &Handle| volume.is_replicated().unwrap_or(false);
    if !has_copies(&volume) && has_copies(&args.disk.resolve(&args.volume)?) {
        return Err(CliError::usage("that is a PVC: `kubectl delete pvc` deletes it, and its volume"));
    }
    if let Some(disk) = volume.disk()
        && !disk.is_replicated()
    {
        return Err(CliError::IsDisk { name: disk.name.clone() });
    }
    let key_use = if args.without_key { KeyUse::Lost } else { KeyUse::Load };
    let id = if matches!(volume.kind(), Ok(manager::Kind::Folder(_))) { volume.id().ok() } else { None };
    delete_and_tell(&volume, key_use, args.yes)?;
    if let Some(id) = id
        && let manager::Kind::Folder(dir) = volume.kind()?
        && let Err(error) = loose_folders::forget(&this_host().root, dir, id)
    {
        log::debug!("the next rotation will ask for the deleted volume: {error}");
    }
    Ok(())
}

/// Describes a volume, deletes it after the user's confirmation, and says what has become of it.
///
/// Begins anew if the view has changed meanwhile, as it does whenever upkeep compares the copies.
pub fn delete_and_tell(volume: &Handle, key_use: KeyUse, yes: bool) -> Result<(), CliError> {
    for _ in 1..ATTEMPTS {
        match try_to_delete(volume, key_use, yes) {
            Err(CliError::Manager(ManagerError::Changed { .. })) => {
                log::info!("another process has changed the volume, so it is checked again");
            }
            outcome => return outcome,
        }
    }
    try_to_delete(volume, key_use, yes)
}

fn try_to_delete(volume: &Handle, key_use: KeyUse, yes: bool) -> Result<(), CliError> {
    let prepared = delete::prepare(volume, key_use)?;
    let label = prepared.label.clone();
    let mut is_held = false;
    if let Some(summary) = &prepared.summary {
        output::show(&format!("{label}: {}\n", describe(summary)))?;
        confirm(yes, "All its data will be lost. Delete it?")?;
        is_held = hold_for_lost_clones(volume, None)?;
    }
    let lineage = Lineage::read(volume);
    let deleted = prepared.carry_out();
    lineage.tell_controller(volume);
    if let Err(ManagerError::CopiesLeft { done, .. }) = &deleted {
        output::print(&deleted_copies(done))?;
    }
    output::show(&match deleted? {
        Deleted::Gone(destroyed) if volume.is_replicated()? => {
            format!("{}{label} is deleted\n", deleted_copies(&destroyed.nodes))
        }
        Deleted::Gone(destroyed) if destroyed.folder_stays => {
            format!("deleted {label}; its directory is kept, as it has other files or is a mount point\n")
        }
        Deleted::Gone(_) => format!("deleted {label}\n"),
        Deleted::Kept { folder: Some(folder) } => {
            let folder = folder.display();
            format!("deleted {label}. Its clones still read it, in {folder}, which goes with the last of them\n")
        }
        Deleted::Kept { folder: None } if is_held => format!("{label} is deleted\n"),
        Deleted::Kept { folder: None } => {
            format!("{label} is deleted. Its clones still read its copies, which go with the last of them\n")
        }
    })
}

/// The views of a volume of the driver and of its ancestors, before a command that may destroy them. Empty for any other volume.
pub(super) struct Lineage(Vec<Relative>);

struct Relative {
    views: Box<dyn ViewStore>,
    last_view: View,
}

impl Lineage {
    pub fn read(volume: &Handle) -> Lineage {
        let mut next = match volume.kind() {
            Ok(manager::Kind::Copies(replicated)) if cluster_of_driver(replicated).is_some() => {
                Some(replicated.store())
            }
            _ => None,
        };
        let mut relatives: Vec<Relative> = Vec::new();
        while let Some(mut views) = next.take()
            && let Ok(last_view) = views.read()
            && relatives.iter().all(|known| known.last_view.volume != last_view.volume)
        {
            next = last_view.parent().and_then(|parent| views_of(&*views, parent).ok()).map(|parent| parent());
            relatives.push(Relative { views, last_view });
        }
        Lineage(relatives)
    }

    /// Lets the controller remove the former copies of the volumes that are gone now, and lets their backups expire.
    pub fn tell_controller(self, volume: &Handle) {
        let Ok(manager::Kind::Copies(replicated)) = volume.kind() else { return };
        let Some(cluster) = cluster_of_driver(replicated) else { return };
        for Relative { mut views, last_view } in self.0 {
            if matches!(views.read(), Err(ViewStoreError::NotFound { .. }))
                && let Err(error) = cluster.note_destroyed(&last_view)
            {
                log::warn!("the former copies and the backups of volume {} stay: {error}", last_view.volume);
            }
        }
    }
}

/// Keeps a `snapshot` of a volume of the driver, or with `None` all snapshots, for the clones that etcd may have lost.
///
/// Returns true if the data is kept for now, and has then told the user.
pub(super) fn hold_for_lost_clones(volume: &Handle, snapshot: Option<&SnapshotName>) -> Result<bool, CliError> {
    let Ok(manager::Kind::Copies(replicated)) = volume.kind() else { return Ok(false) };
    let Some(cluster) = cluster_of_driver(replicated) else { return Ok(false) };
    let mut store = replicated.store();
    let view = store.read().map_err(ManagerError::from)?;
    let Some(hold) = holds::stand_in(&view, snapshot) else { return Ok(false) };
    let are_holds_complete = cluster.restore_holds(replicated)?;
    let reason = match cluster.unheard_node() {
        Some(node) => format!("node {node} answers with all its copies, or is deleted, as that node may have a clone"),
        None if !are_holds_complete => "the controller has asked the copies for their clones".to_owned(),
        None => return Ok(false),
    };
    store.add_hold(&hold).map_err(ManagerError::from)?;
    log::warn!("the data stays until {reason}");
    Ok(true)
}

/// The cluster whose driver has made a volume.
fn cluster_of_driver(volume: &Replicated) -> Option<ListedCluster> {
    volume.place.object().filter(|object| object.namespace() == SYSTEM_NAMESPACE)?;
    ListedCluster::find(&volume.options().cluster.access)
}

/// The words that mention a volume's snapshots at the end of a summary.
pub fn with_snapshots(count: usize) -> String {
    match count {
        0 => String::new(),
        1 => ", and its snapshot".to_owned(),
        _ => format!(", and its {count} snapshots"),
    }
}

fn describe(summary: &Summary) -> String {
    let what = size_and_encryption(summary.superblock.as_ref());
    let snapshots = with_snapshots(summary.snapshots);
    match &summary.data {
        Data::Local { allocated_bytes, device } => {
            let mut text = format!("{what}, {} on disk{snapshots}", size::rounded(*allocated_bytes));
            if let Some(device) = device {
                text += &format!("\nThe content of {} stays.", device.display());
            }
            text
        }
        Data::Missing(error) => format!("{what}, without data: {error}"),
        Data::Copies(nodes) => format!("{what}, with copies on {}{snapshots}", names(nodes)),
    }
}

fn size_and_encryption(superblock: Option<&Superblock>) -> String {
    let Some(superblock) = superblock else { return "of unknown size".to_owned() };
    let encryption = if superblock.cipher == Cipher::None { "not encrypted" } else { "encrypted" };
    format!("{}, {encryption}", size::rounded(superblock.size_bytes))
}

/// A line for the nodes that have deleted their copies, unless there are none.
fn deleted_copies(nodes: &[NodeName]) -> String {
    if nodes.is_empty() { String::new() } else { format!("deleted the copies on {}\n", names(nodes)) }
}

fn names(nodes: &[NodeName]) -> String {
    nodes.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}

/// How often a deletion begins before another process counts as using the volume.
const ATTEMPTS: usize = 3;
