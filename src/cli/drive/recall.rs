//! `sealblk drive recall`: makes a former copy this node's copy again. The present copy becomes a former one.
//!
//! A writer would overwrite one side with the other. So the view first records that the copies have diverged.

use std::num::NonZeroU32;
use std::path::Path;

use clap::Args;

use super::{DriveRefusal, RootArg};
use crate::cli::confirm::confirm;
use crate::cli::replica::clean::ViewsArgs;
use crate::cli::volume::recover::plan_text;
use crate::cli::{CliError, TlsArgs, kubelet, output, replica, table, usage};
use admin::client::change_drive;
use admin::messages::DriveChange;
use manager::VolumeOptions;
use manager::local_drives::{LocalFormer, former_copies};
use manager::recovery::{Findings, Plan, Scope, signing_views};
use model::{DriveName, FormerCopy, NodeName, View};
use replication_io::recovery::RecoveryError;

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
    let mut options = VolumeOptions { tls: args.tls.paths(), ..args.views.with_defaults()? }.with_defaults()?;
    let is_in_cluster = options.view.as_ref().is_some_and(|place| place.object().is_some());
    if is_in_cluster && options.tls.is_none() {
        options.tls = kubelet::node_certificate();
    }
    let Some(place) = &options.view else { return Err(CliError::usage("give --view")) };
    let node = former.view.as_ref().and_then(|view| name_in(view, &status.nodes));
    let Some(node) = node else { return Err(CliError::usage("that copy is unreadable, or another node's")) };
    let id = former.copy.volume;
    let views = signing_views(&options, id, options.views(place, id));
    let scope = Scope { chosen: Some(node.clone()), ..Scope::default() };
    let findings = Findings::gather(id, &views, scope, &options.certificate()?.current())?;
    let plan = Plan::recall(&findings, &node, former.copy).map_err(|error| match error {
        RecoveryError::NoView | RecoveryError::OtherDiverged { .. } => CliError::Usage(error.to_string()),
        error => error.into(),
    })?;
    output::show(&plan_text::describe(&plan, &views)?)?;
    confirm(args.yes, "Set this node's present copy aside, and stop the disk until you have chosen a copy?")?;
    plan.store(&views)?;
    output::show(&format!("{disk} does not start until you choose a copy with `sealblk disk recover`\n"))?;
    order(&root, former.copy, &former.drive)?;
    let next = match place.object() {
        Some(object) => format!("`sealblk disk recover kubernetes:{object} --node {node}` in the pod sealblk-tools"),
        None => format!("`sealblk disk recover {id} --node {node}`"),
    };
    output::show(&format!(
        "this node's copy of {disk} is the one on drive {} again\n\
         To go on from it, run {next}\n",
        former.drive
    ))
}

/// Has the replica in `root` recall a former copy. The caller has stored the plan.
pub fn order(root: &Path, former: FormerCopy, drive: &DriveName) -> Result<(), CliError> {
    let refused = |error| CliError::Drive { drive: drive.clone(), reason: DriveRefusal::Replica(error) };
    change_drive(root, DriveChange::Recall(former)).map_err(refused)
}

impl RecallArgs {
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
