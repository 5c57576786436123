//! `sealblk drive recall`: makes a former copy this node's copy again. The present copy becomes a former one.
//!
//! A writer would overwrite one side with the other. So the view first records that the copies have diverged.

use std::num::NonZeroU32;

use clap::Args;

use super::{DriveRefusal, RootArg};
use crate::cli::confirm::confirm;
use crate::cli::replica::clean::ViewsArgs;
use crate::cli::{CliError, TlsArgs, output, replica, table, usage};
use admin::client::change_drive;
use admin::messages::DriveChange;
use manager::VolumeOptions;
use manager::local_drives::{LocalFormer, former_copies};
use manager::recovery::{check_unused, store_divergence, view_to_recover};
use model::{NodeName, View};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RecallArgs {
    /// Name or volume id of the disk, which no process may serve
    disk: String,
    /// Which former copy to take, if the command lists several
    #[arg(long, value_name = "NUMBER")]
    tag: Option<NonZeroU32>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    root: RootArg,
    #[command(flatten)]
    views: ViewsArgs,
    #[command(flatten)]
    tls: TlsArgs,
}

const EXAMPLES: &str = "  \
  sealblk drive recall vm-7
  sealblk drive recall vm-7 --tag 2841137730 --yes";

/// Runs `drive recall`.
pub fn run(args: &RecallArgs) -> Result<(), CliError> {
    let root = args.root.dir();
    let disk = &args.disk;
    let status = replica::ask(&root)?;
    let mut found = former_copies(&root, &status.drives)?;
    found.retain(|former| args.means(former));
    if found.is_empty() {
        return Err(CliError::Usage(format!(
            "this node has no such former copy of {disk}: `sealblk replica status` lists them"
        )));
    }
    output::show(&for_people(&found))?;
    let [former] = &found[..] else { return Err(CliError::usage("name one of these former copies with --tag")) };
    confirm(args.yes, "Set this node's present copy aside, and stop the disk until you have chosen a copy?")?;
    let node = args.halt_volume(former, &status.nodes)?;
    output::show(&format!("{disk} does not start until you choose a copy with `sealblk disk restore-view`\n"))?;
    let id = former.copy.volume;
    let refused = |error| CliError::Drive { drive: former.drive.clone(), reason: DriveRefusal::Replica(error) };
    change_drive(&root, DriveChange::Recall(former.copy)).map_err(refused)?;
    output::show(&format!(
        "this node's copy of {disk} is the one on drive {} again\n\
         To go on from it, run `sealblk disk restore-view {id} --node {node}`, or `sealblk disk salvage {id}` if the copies in sync are lost\n",
        former.drive
    ))
}

impl RecallArgs {
    /// Keeps all writers away from the volume of a former copy. Returns which of this node's `names` the volume knows.
    fn halt_volume(&self, former: &LocalFormer, names: &[String]) -> Result<NodeName, CliError> {
        let options = VolumeOptions { tls: self.tls.paths(), ..self.views.with_defaults()? }.with_defaults()?;
        let Some(place) = &options.view else { return Err(CliError::usage("give --view")) };
        let views = options.views(place, former.copy.volume);
        let Some(stored) = view_to_recover(&views)? else {
            return Err(CliError::usage("the list of copies is lost: run `sealblk disk restore-view` first"));
        };
        let node = former.view.as_ref().and_then(|view| name_in(view, names));
        let Some(node) = node else { return Err(CliError::usage("that copy is unreadable, or another node's")) };
        if let Some(other) = &stored.history.evidence.diverged
            && *other != node
        {
            return Err(CliError::Usage(format!(
                "the copy on node {other} has diverged: run `sealblk disk restore-view` first"
            )));
        }
        check_unused(&stored, &options.certificate()?.current())?;
        store_divergence(&views, &stored, &node)?;
        Ok(node)
    }

    fn means(&self, former: &LocalFormer) -> bool {
        let name = former.view.as_ref().and_then(|view| view.name.as_ref());
        let is_of_disk =
            former.copy.volume.to_string() == self.disk || name.is_some_and(|name| name.as_str() == self.disk);
        is_of_disk && self.tag.is_none_or(|tag| tag == former.copy.tag)
    }
}

fn name_in(view: &View, names: &[String]) -> Option<NodeName> {
    let member = view.present().find(|member| names.iter().any(|name| name == member.node.as_str()))?;
    Some(member.node.clone())
}

fn for_people(found: &[LocalFormer]) -> String {
    let mut rows = vec![["VOLUME", "DRIVE", "LAST VIEW", "TAG"].map(str::to_owned)];
    for LocalFormer { copy, drive, view } in found {
        let view = view.as_ref().map_or("?".to_owned(), |view| view.number.to_string());
        rows.push([copy.volume.to_string(), drive.to_string(), view, copy.tag.to_string()]);
    }
    table::format(&rows)
}
