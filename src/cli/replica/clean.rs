//! `sealblk replica clean`: deletes copies that no volume needs any more.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use uuid::Uuid;

use crate::cli::confirm::confirm;
use crate::cli::key_args::ClusterArgs;
use crate::cli::view_args::EtcdArgs;
use crate::cli::view_args::OfPlace;
use crate::cli::{CliError, ViewPlace, output, size, usage};
use admin::client::{delete_copy, replica_status};
use admin::messages::ChangeResult;
use manager::copies::leftovers::{Judged, Verdict, judge_copies};
use model::NodeName;
use replication_io::replica::leftover::{Leftover, copies_in};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct CleanArgs {
    /// Folder of the copies: the --root of the replica
    #[arg(value_name = "DIR", default_value = "/var/lib/sealblk")]
    root: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Delete empty copies without a list of copies, too, as a failed `volume create` leaves them. Not while a volume is being
    /// created, nor if this node has volumes whose lists are elsewhere
    #[arg(long)]
    empty: bool,
    #[command(flatten)]
    views: ViewsArgs,
}

const EXAMPLES: &str = "  \
  sealblk replica clean /var/lib/sealblk --view file:views
  sealblk replica clean /var/lib/sealblk --view file:views --yes";

/// Where the views of a node's volumes are kept.
#[derive(Args)]
pub struct ViewsArgs {
    /// Where the lists of copies are kept: file:DIR, etcd:URL,... or, for the copy of one volume, kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE", group = "view_place")]
    pub view: Option<ViewPlace>,
    #[command(flatten)]
    etcd: EtcdArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub fn run(args: &CleanArgs) -> Result<(), CliError> {
    let status = replica_status(&args.root);
    let status = status.map_err(|source| CliError::ReplicaStatus { root: args.root.clone(), source })?;
    let status = status.ok_or_else(|| CliError::NoReplica { root: args.root.clone() })?;
    let found = args.views.judge_copies(&args.root, &status.nodes)?;
    output::print(&for_people(&found))?;
    let is_leftover = |copy: &Judged| match copy.verdict {
        Verdict::Leftover(_) => true,
        Verdict::Empty => args.empty,
        Verdict::Needed | Verdict::Unknown(_) => false,
    };
    let leftovers: Vec<Uuid> = found.iter().filter(|copy| is_leftover(copy)).map(|copy| copy.volume).collect();
    if leftovers.is_empty() {
        return output::print("no copy can be deleted\n");
    }
    confirm(args.yes, &format!("Delete the copies that are not needed ({})?", leftovers.len()))?;
    // The volumes may have changed while the user read the list.
    for copy in args.views.judge_copies(&args.root, &status.nodes)? {
        if !is_leftover(&copy) || !leftovers.contains(&copy.volume) {
            continue;
        }
        let deleted = delete_copy(&args.root, copy.volume);
        match deleted.map_err(|source| CliError::ReplicaStatus { root: args.root.clone(), source })? {
            Some(ChangeResult::Done) => output::print(&format!("deleted {}\n", copy.volume))?,
            Some(ChangeResult::Failed { reason }) => return Err(CliError::CopyKept { volume: copy.volume, reason }),
            None => return Err(CliError::NoReplica { root: args.root.clone() }),
        }
    }
    Ok(())
}

impl ViewsArgs {
    /// Compares the copies below `root` with the stored views. `names` are those of this node.
    ///
    /// # Errors
    ///
    /// [`CliError`] if the folder or the views cannot be read.
    pub fn judge_copies(&self, root: &Path, names: &[String]) -> Result<Vec<Judged>, CliError> {
        let Some(place) = &self.view else { return Err(CliError::Usage("give --view".to_owned())) };
        self.cluster.check(false, Some(place));
        self.etcd.check(Some(place));
        let names: Vec<NodeName> = names.iter().filter_map(|name| name.parse().ok()).collect();
        let copies = copies_in(root).map_err(|source| CliError::Open { path: root.to_owned(), source })?;
        let views = |volume| -> manager::Views {
            let (place, cluster, etcd) = (place.clone(), self.cluster.cluster(), self.etcd.clone());
            std::sync::Arc::new(move || place.of(volume, &cluster, &etcd))
        };
        Ok(judge_copies(copies, &names, views)?)
    }
}

/// The copies that are not needed, or may not be. One line each.
pub fn for_people(copies: &[Judged]) -> String {
    let mut text = String::new();
    for Judged { volume, name, allocated_bytes, verdict } in copies {
        let why = match verdict {
            Verdict::Needed => continue,
            Verdict::Leftover(Leftover::Deleted) => "not needed: its volume was deleted",
            Verdict::Leftover(Leftover::Removed) => "not needed: this node was removed from its volume",
            Verdict::Empty => "never used, and its list of copies is not there: `replica clean --empty` deletes it",
            Verdict::Unknown(reason) => &format!("kept: {reason}"),
        };
        let used = allocated_bytes.map_or_else(|| "?".to_owned(), size::rounded);
        let name = name.as_ref().map_or(String::new(), |name| format!("{name}: "));
        let _ = writeln!(text, "  {volume}   {used:>8}   {name}{why}");
    }
    text
}
