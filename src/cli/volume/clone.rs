//! `sealblk volume clone`: makes a new volume from a snapshot, and copies nothing.

use std::path::Path;

use clap::Args;
use uuid::Uuid;

use super::create::report;
use super::operation_progress::OperationProgress;
use crate::cli::disk_args::VolumeArgs;
use crate::cli::member_arg::{self, MEMBER, MemberArg};
use crate::cli::{CliError, size, usage};
use manager::operations::clone::{NewClone, clone};
use manager::{Handle, SnapshotRef};
use model::{DriveClass, FailureMode};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct CloneArgs {
    /// The snapshot. DISK is the name of a disk, or its directory, its socket, its id, or kubernetes:NAMESPACE/NAME
    #[arg(value_name = "DISK@NAME")]
    snapshot: SnapshotRef,
    /// Directory to create for the clone. For a replicated clone: the clone's name, or in a cluster
    /// kubernetes:NAMESPACE/NAME
    new: String,
    /// Size of the clone, if it is to be larger than the snapshot
    #[arg(long, value_parser = size::parse)]
    size: Option<u64>,
    /// Key of the snapshot's volume, in the same forms as --key [default: from the disk's settings, or from its Volume
    /// object]
    #[arg(long, value_name = "SOURCE", help_heading = "Key")]
    source_key: Option<String>,
    /// Node that keeps a copy of the clone, and the address of its replica; repeat it for each copy [default: the
    /// parent's nodes]
    #[arg(long = "member", id = "members", value_name = MEMBER, help_heading = "Replication")]
    members: Vec<MemberArg>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number
    /// [default: the parent's mode]
    #[arg(long, value_name = "MODE", help_heading = "Replication")]
    failure_mode: Option<FailureMode>,
    /// Keep the copies on drives of this class [default: the parent's class]
    #[arg(long, help_heading = "Replication")]
    class: Option<DriveClass>,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume clone golden@v1 vm-7 --key file:vm-7.yaml \\
      --source-key file:golden.yaml
  sealblk volume clone golden@v1 vm-8 --key file:vm-8.yaml --size 40G \\
      --member node-c --member node-d";

pub fn run(args: &CloneArgs) -> Result<(), CliError> {
    let options = args.volume.options();
    let Some(key) = &options.key.source else {
        return Err(CliError::Usage("a clone is encrypted, with a key of its own: give --key".to_owned()));
    };
    let parent = Handle::resolve(&args.snapshot.disk, options.with_other_key(args.source_key.clone()))?;
    let members = member_arg::resolve(&args.members, &options)?;
    let new = NewClone {
        folder: Path::new(&args.new),
        name: &args.new,
        id: Uuid::new_v4(),
        key,
        size_bytes: args.size,
        members: &members,
        class: args.class.as_ref(),
        failure_mode: args.failure_mode,
    };
    let created = clone(&parent, &args.snapshot.name, &new, &mut OperationProgress::default())?;
    report(&created)
}
