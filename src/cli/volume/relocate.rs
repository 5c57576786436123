//! `sealblk volume move`: has the volume's writer replace a copy, and watches that.
//!
//! The view records the replacement, so the move ends even if this command is killed.
//!
//! A host of 0.8.0 takes no such order from another host, and does not tell what holds a replacement up. There the command
//! adds a member, and removes the old one afterwards. It ends a move that 0.8.0 has left half done in the same way.

use clap::Args;

use super::comparison::{self, Doubt, OnDamage};
use super::copy_watch::{CopiesReport, CopyWatch};
use super::integrity;
use super::members::{self, SpecArgs, copy_on, refused};
use crate::cli::disk_args::DiskArg;
use crate::cli::member_arg::{MEMBER, MemberArg};
use crate::cli::{CliError, output, usage};
use admin::messages::MemberRepair;
use admin::volume_status::StatusSource;
use manager::Handle;
use manager::orders::Order;
use model::{NewMember, NodeName};
use replication::writer::ReplaceMember;
use view_store::ClusterVolume;

#[derive(Args)]
#[command(after_help = usage::examples(MOVE_EXAMPLES))]
pub struct MoveArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// The node that has the copy
    from: NodeName,
    /// The node that gets the copy, with the address of its replica unless the site knows it
    #[arg(value_name = MEMBER)]
    to: MemberArg,
    #[command(flatten)]
    spec: SpecArgs,
}

const MOVE_EXAMPLES: &str = "  \
  sealblk volume move vm-7 node-c node-e
  sealblk volume move disk.sock node-c node-e=10.0.0.5:7420 \\
      --volume kubernetes:vms/disk-0";

/// Runs `volume move`.
pub fn run(args: &MoveArgs) -> Result<(), CliError> {
    let MoveArgs { disk, from, to, spec } = args;
    let to = &to.resolve(&spec.options())?;
    if *from == to.node {
        return Err(CliError::usage("name two different nodes"));
    }
    let mut handle = spec.resolve(&disk.disk)?;
    let before = CopiesReport::of(&handle)?;
    let is_copy_of_writer = before.copies.writer.as_deref() == Some(from.as_str());
    let stays_in_reach = !is_copy_of_writer || handle.outlast_own_copy();
    let can_watch = stays_in_reach && before.integrity.replacements.is_some();
    let object = spec.object(&handle, &before.copies)?;
    let relocation = Relocation { handle: &handle, object: object.as_ref(), from, to, before };

    relocation.check()?;
    relocation.begin(can_watch)?;
    let watched = CopyWatch::new(&handle, &to.node).until_it_replaces(from);
    if let Err(CliError::Manager(_)) = &watched {
        log::warn!("the move has begun, and is not undone: see `sealblk disk status`, or give the command again");
    }
    watched?;
    let after = CopiesReport::of(&handle)?;
    if copy_on(&after.copies, from).is_some() {
        relocation.remove_old_copy()?;
    }
    members::update_spec(object.as_ref())?;
    let fate = members::fate_of_copy(&after.copies, from, members::resolve);
    output::print(&format!("moved the copy from node {from} to node {}: {fate}\n", to.node))?;
    integrity::fail_if_lost(&handle, integrity::lost_bytes(&handle))
}

/// The move of one copy.
struct Relocation<'a> {
    handle: &'a Handle,
    object: Option<&'a ClusterVolume>,
    from: &'a NodeName,
    to: &'a NewMember,
    /// The copies at the start of the command.
    before: CopiesReport,
}

impl Relocation<'_> {
    /// Fails unless the move can begin, or an earlier command has begun it.
    fn check(&self) -> Result<(), CliError> {
        let Relocation { handle, from, before, .. } = self;
        let to = &self.to.node;
        let reason = match (copy_on(&before.copies, from), copy_on(&before.copies, to)) {
            (Some(_), None) => return Ok(()),
            (Some(_), Some(new)) if new.joining || before.replacement(from, to).is_some() => return Ok(()),
            (Some(_), Some(_)) => {
                let advice = format!("To have one copy fewer, use `sealblk disk remove-member {handle} {from}`");
                format!("node {to} has a copy already. {advice}")
            }
            (None, Some(_)) => {
                // The writer cannot change the spec when it ends a move.
                members::update_spec(self.object)?;
                format!("node {from} has no copy, and node {to} has one: an earlier move may have ended by itself")
            }
            (None, None) => format!("node {from} has no copy"),
        };
        Err(refused(handle, reason))
    }

    /// Adds the new copy unless it exists: as a replacement, if this command can watch one to its end.
    fn begin(&self, can_watch: bool) -> Result<(), CliError> {
        members::warn_of_zones(&self.before.copies, Some(self.to), Some(self.from));
        if copy_on(&self.before.copies, &self.to.node).is_some() {
            return Ok(());
        }
        if !can_watch {
            return members::add_member(self.handle, self.object, self.to);
        }
        members::declare(self.handle, self.object, self.to)?;
        let replace = ReplaceMember { old: self.from.clone(), new: self.to.clone(), is_planned: true };
        members::change(self.handle, &Order::Repair(MemberRepair::Replace(replace)))?;
        members::update_spec(self.object)
    }

    /// Ends a move that the view does not record. The new copy is in sync.
    fn remove_old_copy(&self) -> Result<(), CliError> {
        let Relocation { handle, from, to, .. } = *self;
        // In a repair, the new copy and a rotten source could outvote the old copy.
        if self.may_have_copied_damage()
            && let Err(doubt) = comparison::check_staying(handle, std::slice::from_ref(&to.node), OnDamage::Report)
        {
            if matches!(doubt, Doubt::Damage) || CopiesReport::of(handle)?.is_in_sync(from) {
                let disk = handle.to_string();
                return Err(CliError::HalfMoved {
                    disk,
                    from: from.clone(),
                    to: to.node.clone(),
                    doubt: doubt.to_string(),
                });
            }
            log::warn!("{doubt}");
        }
        members::change(handle, &Order::RemoveMember(from.clone()))
    }

    /// Whether the new copy may have got damage that the old copy does not have.
    fn may_have_copied_damage(&self) -> bool {
        let CopiesReport { copies, integrity, .. } = &self.before;
        let has_several_copies = copies.present().filter(|member| !member.joining).count() > 1;
        // Only a writer has asked the copies.
        let is_checked =
            copies.source == StatusSource::Writer && integrity.sums && integrity.unchecked_bytes == Some(0);
        has_several_copies && !is_checked
    }
}
