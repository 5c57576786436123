//! `sealblk drive recall`: makes a former copy this node's copy again. The present copy becomes a former one.

use std::num::NonZeroU32;

use clap::Args;

use super::{DriveRefusal, RootArg};
use crate::cli::confirm::confirm;
use crate::cli::{CliError, output, replica, table, usage};
use admin::client::change_drive;
use admin::messages::DriveChange;
use manager::local_drives::{LocalFormer, former_copies};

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
}

const EXAMPLES: &str = "  \
  sealblk drive recall vm-7
  sealblk drive recall vm-7 --tag 2841137730 --yes";

/// Runs `drive recall`.
pub fn run(args: &RecallArgs) -> Result<(), CliError> {
    let root = args.root.dir();
    let disk = &args.disk;
    let mut found = former_copies(&root, &replica::ask(&root)?.drives)?;
    found.retain(|former| args.means(former));
    if found.is_empty() {
        return Err(CliError::Usage(format!(
            "this node has no such former copy of {disk}: `sealblk replica status` lists them"
        )));
    }
    output::show(&for_people(&found))?;
    let [former] = &found[..] else { return Err(CliError::usage("name one of these former copies with --tag")) };
    confirm(args.yes, "Set this node's present copy aside, and use this one?")?;
    let refused = |error| CliError::Drive { drive: former.drive.clone(), reason: DriveRefusal::Replica(error) };
    change_drive(&root, DriveChange::Recall(former.copy)).map_err(refused)?;
    output::show(&format!(
        "this node's copy of {disk} is the one on drive {} again\n\
         Run `sealblk disk salvage` if the copies in sync are lost, or `sealblk disk restore-view` if they lack its writes\n",
        former.drive
    ))
}

impl RecallArgs {
    fn means(&self, former: &LocalFormer) -> bool {
        let name = former.view.as_ref().and_then(|view| view.name.as_ref());
        let is_of_disk =
            former.copy.volume.to_string() == self.disk || name.is_some_and(|name| name.as_str() == self.disk);
        is_of_disk && self.tag.is_none_or(|tag| tag == former.copy.tag)
    }
}

fn for_people(found: &[LocalFormer]) -> String {
    let mut rows = vec![["VOLUME", "DRIVE", "LAST VIEW", "TAG"].map(str::to_owned)];
    for LocalFormer { copy, drive, view } in found {
        let view = view.as_ref().map_or("?".to_owned(), |view| view.number.to_string());
        rows.push([copy.volume.to_string(), drive.to_string(), view, copy.tag.to_string()]);
    }
    table::format(&rows)
}
