//! `sealblk volume recover`, `restore-view` and `salvage`: recover a volume whose stored view, or whose last copy in sync, is lost.
//!
//! Each prints a [`Plan`], asks, and stores it. `recover` chooses the plan, and the other two are for scripts.

mod backups;
pub mod guided;
pub mod plan_text;

use clap::Args;
use uuid::Uuid;

use crate::cli::cluster::ListedCluster;
use crate::cli::confirm::confirm;
use crate::cli::disk_args::{self, DISK_HELP, disk_parser};
use crate::cli::etcd_args::EtcdArgs;
use crate::cli::key_args::ClusterArgs;
use crate::cli::member_arg::{self, MEMBER, MemberArg};
use crate::cli::{CliError, TlsArgs, output};
use manager::recovery::{Action, Findings, Plan, Scope, check_key_of_object, check_size_of_copy, rejoin_parent};
use manager::site::Site;
use manager::{DiskRef, Handle, Replicated, ViewPlace, Views, VolumeOptions};
use model::NodeName;

/// The arguments of all three commands: which volume, and where to find its copies.
#[derive(Args)]
pub struct RecoverArgs {
    #[arg(value_name = "DISK", value_parser = disk_parser(), help = DISK_HELP, required_unless_present = "id")]
    disk: Option<DiskRef>,
    /// Id of the volume, in place of DISK: the name of its copies' directories
    #[arg(long, value_name = "UUID", conflicts_with = "disk")]
    id: Option<Uuid>,
    /// Where the list of copies is kept: file:DIR, etcd:URL,... or kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE")]
    view: Option<ViewPlace>,
    /// Node that keeps a copy, if the list of copies is lost; repeatable. One node is enough, because its copy lists
    /// the other nodes
    #[arg(long = "member", id = "members", value_name = MEMBER)]
    members: Vec<MemberArg>,
    /// Use the copy on this node instead of the newest one
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    etcd: EtcdArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub const RESTORE_EXAMPLES: &str = "  \
  sealblk volume restore-view vm-7 --member node-a
  sealblk volume restore-view --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view file:views --member node-a=10.0.0.1:7420 \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem
  sealblk volume restore-view --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view kubernetes:vms/disk-0 \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem";

pub const SALVAGE_EXAMPLES: &str = "  \
  sealblk volume salvage vm-7
  sealblk volume salvage --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view file:views --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem \\
      --node node-b";

/// Runs `volume restore-view`, which stores the newest view that the copies know.
pub fn restore(args: &RecoverArgs) -> Result<(), CliError> {
    let volume = args.resolve()?.locate_for_recovery()?;
    let findings = args.gather_from_members(&volume)?;
    match Plan::restore_view(&findings, args.node.as_ref())? {
        Some(plan) => carry_out(&plan, &findings, &volume, args.yes),
        None => {
            rejoin(&findings, &volume.views())?;
            output::show(&format!(
                "volume {}: nothing to restore, as no copy knows a later view than the stored one\n",
                volume.id
            ))
        }
    }
}

/// Runs `volume salvage`, which makes the volume continue from an outdated copy.
pub fn salvage(args: &RecoverArgs) -> Result<(), CliError> {
    let volume = args.resolve()?.locate_for_recovery()?;
    let mut findings = args.gather_from_members(&volume)?;
    findings.discount_damaged_copies();
    carry_out(&Plan::salvage(&findings, args.node.as_ref())?, &findings, &volume, args.yes)
}

/// Prints a plan, asks, and stores it.
fn carry_out(plan: &Plan, findings: &Findings, volume: &Replicated, yes: bool) -> Result<(), CliError> {
    check_size_of_copy(plan, findings, &volume.options().certificate()?.current())?;
    let views = &volume.views_for_recovery();
    let is_salvage = matches!(plan.action, Action::Salvage(_));
    output::show(&plan_text::describe(plan, views)?)?;
    confirm(yes, if is_salvage { "Continue without the lost writes?" } else { "Store it?" })?;
    plan.store(views)?;
    let id = plan.next.volume;
    let advice = if is_salvage { ", and have the guest check its file systems" } else { " as usual" };
    output::show(&format!("volume {id}: view {} is stored. Serve the volume{advice}\n", plan.next.number))?;
    let wanted = plan.before.wanted_copies();
    let left = plan.next.wanted_copies();
    if plan.owed_copies().is_some_and(|wish| crate::cli::copy_wishes::note_debt(volume, wish)) {
        output::show(&format!(
            "It keeps {left} of its {wanted} copies, and upkeep adds the others on the nodes that answer\n"
        ))?;
    } else if plan.action != Action::RestoreView && left < wanted {
        let remedy = format!("sealblk disk set {id} --copies {wanted}");
        output::show(&format!(
            "It keeps only {left} of its {wanted} copies. To get the others back, run `{remedy}`\n"
        ))?;
    }
    Ok(())
}

/// Makes a clone whose view needs no recovery known to its parent, whose view may have needed one.
fn rejoin(findings: &Findings, views: &Views) -> Result<(), CliError> {
    let Some(stored) = &findings.stored else { return Ok(()) };
    output::show(&plan_text::about_origin(views, stored)?)?;
    Ok(rejoin_parent(views, stored)?)
}

impl RecoverArgs {
    fn options(&self) -> VolumeOptions {
        VolumeOptions {
            view: self.view.clone(),
            tls: self.tls.paths(),
            etcd: self.etcd.options(),
            cluster: self.cluster.options(),
            ..disk_args::options()
        }
    }

    fn resolve(&self) -> Result<Handle, CliError> {
        match (&self.disk, self.id) {
            (Some(disk), _) => Ok(Handle::resolve(disk, self.options())?),
            (None, Some(id)) => Ok(Handle::of_id(id, self.options())),
            (None, None) => Err(CliError::usage("name the disk, or give --id")),
        }
    }

    /// Reads the stored view, and asks its members and the nodes of `--member` for their records.
    fn gather_from_members(&self, volume: &Replicated) -> Result<Findings, CliError> {
        let findings = self.gather(volume, None)?;
        if findings.answers.is_empty() {
            return Err(CliError::usage(NO_NODE));
        }
        Ok(findings)
    }

    fn gather(&self, volume: &Replicated, site: Option<Site>) -> Result<Findings, CliError> {
        let configs = volume.options().certificate()?.current();
        let scope =
            Scope { named: member_arg::resolve(&self.members, volume.options())?, chosen: self.node.clone(), site };
        if let Some(cluster) = ListedCluster::find(&volume.options().cluster.access) {
            cluster.check_has_no_other_object(volume)?;
        }
        let findings = Findings::gather(volume.id, &volume.views(), scope, &configs)?;
        if findings.stored.is_none() {
            check_key_of_object(volume, &findings, &configs)?;
        }
        Ok(findings)
    }
}

const NO_NODE: &str = "the list of copies is lost: name a node that has one with --member";
