//! `sealblk replica clean`: deletes copies that no volume needs any more.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use uuid::Uuid;

use super::former::{self, JudgedFormer};
use crate::cli::confirm::confirm;
use crate::cli::etcd_args::EtcdArgs;
use crate::cli::key_args::ClusterArgs;
use crate::cli::{CliError, disk_args, output, size, usage};
use admin::client::{change_drive, delete_copy};
use admin::messages::{ChangeResult, DriveChange};
use manager::copies::leftovers::{self, Judged, Verdict};
use manager::{ViewPlace, VolumeOptions};
use model::{DiskName, FormerCopy, NodeName};
use replication_io::replica::leftover::{Leftover, copies_in};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct CleanArgs {
    /// Directory of the copies: the --root of the replica
    #[arg(value_name = "DIR", default_value = "/var/lib/sealblk")]
    root: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Also delete empty copies that have no list of copies, which a failed `volume create` leaves behind. Do not use
    /// this while a volume is being created, or if this node stores volumes whose lists are kept elsewhere
    #[arg(long)]
    empty: bool,
    /// Also delete the copies that `disk salvage` or `disk restore-view` has given up, and those that were replaced
    /// after a crash of all copies. They may have writes that no other copy has
    #[arg(long)]
    given_up: bool,
    #[command(flatten)]
    views: ViewsArgs,
}

const EXAMPLES: &str = "  \
  sealblk replica clean /var/lib/sealblk --view file:views
  sealblk replica clean /var/lib/sealblk --view file:views --yes";

/// Where the views of a node's volumes are kept.
#[derive(Args)]
pub struct ViewsArgs {
    /// Where the lists of copies are kept: file:DIR, etcd:URL,... or, for the copy of one volume,
    /// kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE")]
    pub view: Option<ViewPlace>,
    #[command(flatten)]
    etcd: EtcdArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl ViewsArgs {
    /// The options, with the place of the views from the host's defaults unless it is given.
    pub fn with_defaults(&self) -> Result<VolumeOptions, CliError> {
        let options = VolumeOptions {
            view: self.view.clone(),
            etcd: self.etcd.options(),
            cluster: self.cluster.options(),
            ..disk_args::options()
        };
        let options = options.with_default_view()?;
        if options.view.is_some() {
            options.warn_of_unused(false)?;
        }
        Ok(options)
    }
}

/// Runs `replica clean`.
pub fn run(args: &CleanArgs) -> Result<(), CliError> {
    let options = args.views.with_defaults()?;
    let status = super::ask(&args.root)?;
    let nodes = status.nodes;
    let found = judge_copies(&args.root, &nodes, &options)?;
    let former = former::judge(&args.root, &status.drives, &options)?;
    output::print(&(for_people(&found) + &former::for_people(&former)))?;
    let leftovers = args.leftovers(&found);
    let former_leftovers = args.former_leftovers(&former);
    let count = leftovers.len() + former_leftovers.len();
    if count == 0 {
        return output::print("no copy can be deleted\n");
    }
    confirm(args.yes, &format!("Delete the copies that are not needed ({count})?"))?;
    // The volumes may have changed while the user read the list.
    for volume in args.leftovers(&judge_copies(&args.root, &nodes, &options)?) {
        if leftovers.contains(&volume) {
            delete(&args.root, volume)?;
        }
    }
    for copy in args.former_leftovers(&former::judge(&args.root, &status.drives, &options)?) {
        if former_leftovers.contains(&copy) {
            delete_former(&args.root, copy)?;
        }
    }
    Ok(())
}

impl CleanArgs {
    /// The volumes whose copies this command deletes.
    fn leftovers(&self, copies: &[Judged]) -> Vec<Uuid> {
        copies.iter().filter(|copy| self.deletes(&copy.verdict)).map(|copy| copy.volume).collect()
    }

    /// The former copies that this command deletes.
    fn former_leftovers(&self, copies: &[JudgedFormer]) -> Vec<FormerCopy> {
        copies.iter().filter(|copy| self.deletes(&copy.verdict)).map(|copy| copy.former.copy).collect()
    }

    fn deletes(&self, verdict: &Verdict) -> bool {
        match verdict {
            Verdict::Leftover(_) => true,
            Verdict::Empty => self.empty,
            Verdict::GivenUp | Verdict::Foreign => self.given_up,
            Verdict::Needed | Verdict::Unknown(_) => false,
        }
    }
}

/// Has the replica delete its copy of a volume.
fn delete(root: &Path, volume: Uuid) -> Result<(), CliError> {
    match delete_copy(root, volume) {
        Ok(Some(ChangeResult::Done)) => output::print(&format!("deleted {volume}\n")),
        Ok(Some(ChangeResult::Failed { reason })) => Err(CliError::CopyKept { volume, reason }),
        Ok(None) => Err(CliError::NoReplica { root: root.to_owned() }),
        Err(source) => Err(CliError::ReplicaStatus { root: root.to_owned(), source }),
    }
}

fn delete_former(root: &Path, copy: FormerCopy) -> Result<(), CliError> {
    let volume = copy.volume;
    match change_drive(root, DriveChange::DeleteFormer(copy)) {
        Ok(()) => output::print(&format!("deleted a former copy of {volume}\n")),
        Err(error) => Err(CliError::CopyKept { volume, reason: error.to_string() }),
    }
}

/// Compares the copies below `root` with the stored views. `names` are the names of this node.
pub fn judge_copies(root: &Path, names: &[String], options: &VolumeOptions) -> Result<Vec<Judged>, CliError> {
    let Some(place) = &options.view else { return Err(CliError::usage("give --view")) };
    let names: Vec<NodeName> = names.iter().filter_map(|name| name.parse().ok()).collect();
    let copies = copies_in(root).map_err(|source| CliError::Open { path: root.to_owned(), source })?;
    Ok(leftovers::judge_copies(copies, &names, |volume| options.views(place, volume))?)
}

/// Lists the copies that are not needed, or may not be needed, one in a line.
pub fn for_people(copies: &[Judged]) -> String {
    let mut text = String::new();
    for Judged { volume, name, allocated_bytes, verdict } in copies {
        let why = match verdict {
            Verdict::Needed => continue,
            Verdict::Leftover(Leftover::Deleted) => "not needed: its volume was deleted",
            Verdict::Leftover(Leftover::Removed) => "not needed: this node was removed from its volume",
            Verdict::GivenUp => "it may have writes that were given up: only `replica clean --given-up` deletes it",
            Verdict::Foreign => "it is another node's, and may be the last: only `replica clean --given-up` deletes it",
            Verdict::Empty => "never used, and its list of copies is not there: `replica clean --empty` deletes it",
            Verdict::Unknown(reason) => &format!("kept: {reason}"),
        };
        let used = size::rounded_or(*allocated_bytes, "?");
        let _ = writeln!(text, "  {volume}   {used:>8}   {}{why}", name_before(name.as_ref()));
    }
    text
}

/// The name of a volume with a colon, to begin a remark. Empty for a volume without a name.
pub fn name_before(name: Option<&DiskName>) -> String {
    match name {
        Some(name) => format!("{name}: "),
        None => String::new(),
    }
}
