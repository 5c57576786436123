//! `sealblk disk recover`: looks at all that is left of a disk, and proposes the best way on.

mod folder;

use std::path::PathBuf;

use clap::Args;
use uuid::Uuid;

use super::backups::{Backups, Shape};
use super::{NO_NODE, RecoverArgs, carry_out, plan_text, rejoin};
use crate::cli::backup::target_of_job;
use crate::cli::confirm::confirm;
use crate::cli::disk::host::this_host;
use crate::cli::drive::recall;
use crate::cli::{CliError, output, replica, site_args, size, usage};
use backup::TargetPlace;
use disk_format::node_root::former_dir;
use health::problem::remedies::recall_in_cluster;
use host_disks::lost::parked_folder;
use manager::handle::is_name_of_other_volume;
use manager::local_drives::{former_copies, inspect};
use manager::recovery::{Advice, Findings, FoundCopy, Plan, find_without_view, has_given_name_up, lost_name};
use manager::site::Site;
use manager::{Handle, Kind, Replicated, installed};
use model::{CopyState, DiskName, NodeName, Parent, ViewNumber};
use replication_io::recovery::RecoveryError;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct GuidedArgs {
    /// Do not wait for nodes and drives that are away, and give up the writes that only they have
    #[arg(long)]
    give_up: bool,
    /// Look for backups here, too: a directory, or s3://BUCKET/PREFIX; repeatable [default: the targets that this host knows]
    #[arg(long = "target", id = "targets", value_name = "TARGET")]
    targets: Vec<TargetPlace>,
    /// Use the backups of this volume, if the command cannot tell which ones are of this disk
    #[arg(long, value_name = "UUID")]
    backup_of: Option<Uuid>,
    /// Directory of this node's copies: the --root of the replica [default: that of the service sealblk-replica]
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    #[command(flatten)]
    common: RecoverArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume recover vm-7
  sealblk volume recover vm-7 --give-up --target /mnt/backups
  sealblk volume recover vm-7 --node node-b";

/// Why the command has changed nothing.
#[derive(Debug, thiserror::Error)]
pub enum Unrecovered {
    #[error("waiting is better, as {0} may come back with later writes. If that cannot happen, add --give-up")]
    Wait(String),
    #[error("the copies have diverged, and only you can tell whose writes matter: add --node with one of {0}")]
    Choose(String),
    #[error("the best copy is a former one, which only its own node can recall: give this command on {0}")]
    OtherNode(NodeName),
    #[error("the best copy is a former one, which only its own node can recall: run `{recall}` on {node}")]
    OtherClusterNode { node: NodeName, recall: String },
    #[error("no usable copy and no backup was found: bring a node or a drive back, or name the backups with --target")]
    NothingLeft,
    #[error("nothing proves which of these backups are of this disk: choose their volume with --backup-of")]
    WhichBackup,
    #[error(
        "the disk cannot read its origin {name}: recover volume {volume} first, but not from a backup. If that cannot be, \
         add --give-up to restore a backup of this disk, or see `sealblk disk fill --without-origin`"
    )]
    OriginLost { name: String, volume: Uuid },
    #[error("the lost folder opens again, so no backup is needed: run `sealblk disk attach {}`", .0.display())]
    Returned(PathBuf),
    #[error(
        "a restore on another host has taken the name of this disk: run `sealblk disk detach {0}`, and attach it again"
    )]
    RestoredElsewhere(DiskName),
    #[error(
        "the volume cannot be read, and a restore has taken the disk's name. If no node will return, run `sealblk volume delete {0}`"
    )]
    Replaced(Uuid),
}

/// Runs `disk recover`.
pub fn run(args: &GuidedArgs) -> Result<(), CliError> {
    let name: Option<DiskName> = args.common.disk.as_ref().and_then(|disk| disk.to_string().parse().ok());
    let disk = name.as_ref().and_then(|name| this_host().read_disk(name).ok());
    if let Some(dir) = disk.filter(|disk| !disk.is_replicated()).and_then(|disk| disk.dir) {
        return args.recover_folder(&dir, name);
    }
    let handle = args.common.resolve();
    if let Ok(Ok(Kind::Folder(dir))) = handle.as_ref().map(Handle::kind)
        && disk_format::is_volume(dir)
    {
        return args.recover_folder(dir, None);
    }
    match (handle.and_then(|handle| Ok(handle.locate_for_recovery()?)), name) {
        (Ok(volume), name) => args.recover_copies(&volume, name),
        (Err(error), Some(name)) => args.recover_unknown(name, error),
        (Err(error), None) => Err(error),
    }
}

impl GuidedArgs {
    fn recover_copies(&self, volume: &Replicated, name: Option<DiskName>) -> Result<(), CliError> {
        let findings = self.gather(volume)?;
        let advice = findings.advise(None);
        let has_copy_in_sync = matches!(advice, Advice::NothingToDo | Advice::RestoreView(_));
        if has_copy_in_sync && let Some(copy) = self.chosen_copy(&findings)?.filter(|copy| copy.state.may_be_given_up())
        {
            return self.use_copy(volume, &findings, &copy);
        }
        match advice {
            Advice::NothingToDo => {
                if self.common.node.is_some() {
                    log::warn!("--node changes nothing, as no recovery has given that node's present copy up");
                }
                rejoin(&findings, &volume.views())?;
                if let Some(origin) =
                    findings.lost_origin(&volume.views(), &volume.options().certificate()?.current())?
                {
                    let view = findings.newest_view();
                    if view.is_some_and(has_given_name_up) {
                        return Err(Unrecovered::Replaced(volume.id).into());
                    }
                    output::show(&describe_ways_back(&findings, object_of(volume).as_deref()))?;
                    let backups = self.backups(Some(volume.id), name.or_else(|| view?.name.clone()));
                    return self.recover_orphan(origin, &backups, Shape::of(view, &findings.site));
                }
                output::show(&(list(&findings) + &describe_sound(&findings, object_of(volume).as_deref())))?;
                if let Some(stored) = &findings.stored {
                    output::show(&plan_text::waiting_clones(&volume.views(), stored)?)?;
                }
                let was_recovered =
                    findings.newest_view().is_some_and(|view| view.history.recovered != ViewNumber::NONE);
                if was_recovered || !self.targets.is_empty() {
                    output::show(&self.backups(Some(volume.id), name).describe_beside_disk(was_recovered))?;
                }
                Ok(())
            }
            Advice::RestoreView(plan) => {
                self.check_nobody_is_awaited(&findings)?;
                carry_out(&plan, &findings, volume, self.common.yes)
            }
            Advice::Choose(sides) => match self.chosen_copy(&findings)? {
                Some(copy) => self.use_copy(volume, &findings, &copy),
                None if let [only] = &sides[..]
                    && findings.awaited_nodes().is_empty() =>
                {
                    self.use_copy(volume, &findings, only)
                }
                None => {
                    output::show(&list(&findings))?;
                    Err(Unrecovered::Choose(joined(sides.iter().map(|copy| &copy.node))).into())
                }
            },
            Advice::UseCopy(_) | Advice::UseBackup | Advice::NothingLeft => {
                self.recover_with_loss(volume, &findings, name)
            }
        }
    }

    /// Recovers a volume of which no copy in sync answers.
    fn recover_with_loss(
        &self,
        volume: &Replicated,
        findings: &Findings,
        name: Option<DiskName>,
    ) -> Result<(), CliError> {
        let view = findings.newest_view();
        let is_replaced = view.is_some_and(has_given_name_up);
        let name = name.or_else(|| view?.name.clone());
        let mut targets = self.targets.clone();
        if volume.place.object().is_some() {
            targets.extend(target_of_job().filter(|target| !self.targets.contains(target)));
        }
        let backed_up = self.backup_of.unwrap_or(volume.id);
        let backups = if is_replaced { Backups::default() } else { Backups::find(Some(backed_up), name, &targets) };
        let advice = match self.chosen_copy(findings)? {
            Some(copy) => Advice::UseCopy(Box::new(copy)),
            None => findings.advise(backups.newest_s()),
        };
        let awaited = findings.awaited_nodes();
        let must_wait = !awaited.is_empty() && !self.give_up;
        if must_wait || !matches!(advice, Advice::UseCopy(_)) {
            output::show(&list(findings))?;
        }
        output::show(&backups.describe())?;
        if let (Advice::UseCopy(copy), Some(view)) = (&advice, view) {
            output::show(&backups.describe_unseen(view, copy))?;
        }
        match advice {
            Advice::UseCopy(copy) if must_wait => {
                let until = plan_text::complete_until(&copy);
                output::show(&format!(
                    "The best that is left is the copy on {}, without the writes after {until}.\n",
                    copy.node
                ))?;
                Err(Unrecovered::Wait(joined(awaited)).into())
            }
            Advice::UseCopy(copy) => self.use_copy(volume, findings, &copy),
            Advice::UseBackup if must_wait => {
                output::show("The best that is left is the backup.\n")?;
                Err(Unrecovered::Wait(joined(awaited)).into())
            }
            Advice::UseBackup => backups.restore(Shape::of(view, &findings.site), self.common.yes),
            _ if is_replaced => Err(Unrecovered::Replaced(volume.id).into()),
            _ if !backups.is_empty() => Err(Unrecovered::WhichBackup.into()),
            _ if findings.site.nodes.is_empty() => Err(CliError::usage(NO_NODE)),
            _ => Err(Unrecovered::NothingLeft.into()),
        }
    }

    /// Recovers a sound clone that cannot read its `origin`.
    fn recover_orphan(&self, origin: Parent, backups: &Backups, shape: Shape) -> Result<(), CliError> {
        output::show(&backups.describe())?;
        if !self.give_up || backups.is_empty() {
            return Err(Unrecovered::OriginLost { name: origin.name, volume: origin.volume }.into());
        }
        backups.restore(shape, self.common.yes)
    }

    /// Makes the volume go on from a copy. A former copy is recalled first.
    fn use_copy(&self, volume: &Replicated, findings: &Findings, copy: &FoundCopy) -> Result<(), CliError> {
        let views = volume.views_for_recovery();
        let yes = self.common.yes;
        let Some(former) = &copy.former else {
            return carry_out(&Plan::from_copy_on(findings, &copy.node)?, findings, volume, yes);
        };
        let root = self.root();
        if !former_dir(&root, former.copy).is_dir() {
            output::show(&list(findings))?;
            let node = copy.node.clone();
            return Err(CliError::from(match object_of(volume) {
                Some(object) => Unrecovered::OtherClusterNode { node, recall: recall_in_cluster(volume.id, &object) },
                None => Unrecovered::OtherNode(node),
            }));
        }
        // Without a stored view no writer can start, so there is nothing to halt.
        let plan = findings.stored.as_ref().map(|_| Plan::recall(findings, &copy.node, former.copy)).transpose()?;
        output::show(&match &plan {
            Some(plan) => plan_text::describe(plan, &views)?,
            None => list(findings),
        })?;
        let until = plan_text::complete_until(copy);
        output::show(&format!(
            "With the former copy, writes after {until} are LOST: have the guest check its file systems.\n"
        ))?;
        confirm(yes, "Recall the former copy? That deletes nothing, and a second question follows.")?;
        if let Some(plan) = plan {
            plan.store(&views)?;
        }
        recall::order(&root, former.copy, &former.drive)?;
        let findings = self.gather(volume)?;
        carry_out(&Plan::from_copy_on(&findings, &copy.node)?, &findings, volume, yes)
    }

    /// Recovers a disk that this host does not know, as the `error` says.
    fn recover_unknown(&self, name: DiskName, error: CliError) -> Result<(), CliError> {
        let options = self.common.options().with_defaults()?;
        let site = site_args::survey(&options)?;
        let live = || site.volumes.iter().map(|known| &*known.view).filter(|view| !view.is_deleted() && !view.is_kept);
        let named: Vec<Uuid> =
            live().filter(|view| view.name.as_ref() == Some(&name)).map(|view| view.volume).collect();
        let id = match named[..] {
            [] if site.nodes.is_empty() => None,
            [] => find_without_view(&site, &name, &options.certificate()?.current())?
                .or_else(|| self.former_without_view(&site, &name)),
            [id] if is_name_of_other_volume(name.as_str(), id) => {
                return Err(Unrecovered::RestoredElsewhere(name).into());
            }
            [id] => Some(id),
            _ => return Err(error),
        };
        if let Some(id) = id {
            return self.recover_copies(&Handle::of_id(id, options).locate_for_recovery()?, Some(name));
        }
        let parked = parked_folder(&this_host(), &name);
        if let Some(dir) = parked.as_ref().filter(|dir| inspect(dir).is_ok()) {
            return Err(Unrecovered::Returned(dir.clone()).into());
        }
        let backups = self.backups(None, Some(name.clone()));
        if backups.is_empty() {
            return Err(error);
        }
        output::show(&format!(
            "Neither this host nor its site has a disk {name}. If another host serves one without copies, answer no.\n"
        ))?;
        output::show(&backups.describe())?;
        // An earlier attempt may have freed the name.
        let shape = match live().find(|view| view.name == Some(lost_name(view, &name))) {
            None if let Some(dir) = parked => Shape::of_folder(&dir, &self.root()),
            lost => Shape::of(lost, &site),
        };
        backups.restore(shape, self.common.yes)
    }

    /// The volume of this name whose view is lost, and of which this node has a former copy.
    fn former_without_view(&self, site: &Site, name: &DiskName) -> Option<Uuid> {
        let drives = replica::ask(&self.root()).ok()?.drives;
        let views = former_copies(&self.root(), &drives).ok()?.into_iter().filter_map(|former| former.view);
        let mut named = views.filter(|view| view.name.as_ref() == Some(name)).map(|view| view.volume);
        named.find(|id| site.volumes.iter().all(|known| known.view.volume != *id))
    }

    /// Fails while a member may come back with a later view, unless the user gives it up.
    fn check_nobody_is_awaited(&self, findings: &Findings) -> Result<(), CliError> {
        let awaited = findings.awaited_nodes();
        if awaited.is_empty() || self.give_up {
            return Ok(());
        }
        output::show(&(list(findings) + "The stored list of copies is lost or outdated.\n"))?;
        Err(Unrecovered::Wait(joined(awaited)).into())
    }

    fn backups(&self, volume: Option<Uuid>, name: Option<DiskName>) -> Backups {
        Backups::find(self.backup_of.or(volume), name, &self.targets)
    }

    fn root(&self) -> PathBuf {
        self.root.clone().unwrap_or_else(installed::replica_root)
    }

    fn gather(&self, volume: &Replicated) -> Result<Findings, CliError> {
        let mut findings = self.common.gather(volume, Some(site_args::survey(volume.options())?))?;
        findings.discount_damaged_copies();
        Ok(findings)
    }

    /// The copy that `--node` means.
    fn chosen_copy(&self, findings: &Findings) -> Result<Option<FoundCopy>, RecoveryError> {
        let Some(node) = &self.common.node else { return Ok(None) };
        match findings.best_on(node) {
            Some(copy) => Ok(Some(copy)),
            None if findings.copy_on(node).is_some() => Err(RecoveryError::Unfinished { node: node.clone() }),
            None => Err(RecoveryError::NotThere { node: node.clone() }),
        }
    }
}

/// `NAMESPACE/NAME` of a volume's object, in a cluster.
fn object_of(volume: &Replicated) -> Option<String> {
    Some(volume.place.object()?.to_string())
}

fn list(findings: &Findings) -> String {
    let mut text = format!("volume {}\n", findings.volume);
    let diverged = findings.stored.as_ref().and_then(|view| view.diverged());
    for copy in findings.copies() {
        let state = match copy.state {
            CopyState::Behind | CopyState::RolledBack if diverged == Some(&copy.node) => ": DIVERGED",
            CopyState::InSync => ": in sync",
            CopyState::Diverged | CopyState::Foreign => ": DIVERGED",
            CopyState::Abandoned => ": given up",
            CopyState::Behind | CopyState::RolledBack | CopyState::Superseded => ": outdated",
            CopyState::Disputed | CopyState::Unaccounted => ": not in use, and may have other writes",
            CopyState::Newer | CopyState::Unreadable => "",
        };
        text += &format!("{}{state}\n", plan_text::describe_copy(&copy));
    }
    text
}

/// Says what is left to do for a volume that has a copy in sync. `object` is its `Volume` in a cluster.
fn describe_sound(findings: &Findings, object: Option<&str>) -> String {
    let in_sync = findings.copies().into_iter().find(|copy| copy.state == CopyState::InSync);
    if let Some(forged) = findings.answers.iter().find(|answer| manager::deeds::is_discounted(answer))
        && let Some(sound) = in_sync
    {
        return format!(
            "The copy on {} has a forged list of copies, and keeps the disk from starting. To go on without that list, run\n\
             sealblk disk restore-view {} --node {}\n",
            forged.node, findings.volume, sound.node
        );
    }
    let mut text = "Nothing to recover: a copy in sync answers.\n".to_owned();
    let Some(view) = &findings.stored else { return text };
    let good = findings.copies().iter().filter(|copy| copy.state == CopyState::InSync).count();
    if good < view.wanted_copies() {
        text += "Waiting is better: upkeep rebuilds the other copies, and `sealblk status` says what that needs.\n";
    }
    text += &describe_ways_back(findings, object);
    for lost in findings.site.volumes.iter().map(|known| &known.view).filter(|other| !other.is_deleted()) {
        if let Some(name) =
            view.name.as_ref().map(|name| lost_name(lost, name)).filter(|name| lost.name.as_ref() == Some(name))
        {
            text += &format!(
                "This disk was restored in the place of {name}. `sealblk disk recover {name}` shows what is left of that.\n"
            );
        }
    }
    if view.wrong_bytes() > 0 {
        let wrong = size::rounded(view.wrong_bytes());
        let disk = object.map_or(view.volume.to_string(), |object| format!("kubernetes:{object}"));
        text += &format!(
            "But {wrong} are lost or differ: bring old drives back, and run `sealblk disk scrub {disk} --repair`.\n"
        );
    }
    text
}

/// Says how to go back to each copy that a recovery has given up.
fn describe_ways_back(findings: &Findings, object: Option<&str>) -> String {
    let mut text = String::new();
    for FoundCopy { node, former, state, .. } in findings.copies() {
        if former.is_some() && (state.may_be_given_up() || state == CopyState::Disputed) {
            let recall = match object {
                Some(object) => recall_in_cluster(findings.volume, object),
                None => format!("sealblk drive recall {}", findings.volume),
            };
            let way = format!(
                "To go back to the former copy on {node}, and give up the writes since then, stop the disk and run `{recall}` there.\n"
            );
            if !text.contains(&way) {
                text += &way;
            }
        } else if state.may_be_given_up() {
            text +=
                &format!("To go back to the copy on {node}, and give up the writes since then, add --node {node}.\n");
        }
    }
    text
}

fn joined<'a>(nodes: impl IntoIterator<Item = &'a NodeName>) -> String {
    nodes.into_iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}
