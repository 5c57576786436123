//! `sealblk replica clean`: deletes copies that no volume needs any more.

use std::env;
use std::path::PathBuf;

use clap::Args;

use super::leftovers::{self, OwnCopies};
use crate::cli::confirm::confirm;
use crate::cli::etcd_args::EtcdArgs;
use crate::cli::key_args::ClusterArgs;
use crate::cli::{CliError, disk_args, kubelet, output, usage};
use manager::copies::deletable::{Consent, Deletable, KeepReason, Members, OldCopy, may_delete};
use manager::copies::leftovers::{Judged, Verdict};
use manager::{ViewPlace, VolumeOptions};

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
    /// Also delete old copies that may have data which no other copy has, such as those that a recovery has given up. The last
    /// copy of a volume always stays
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
        let mut options = options.with_default_view()?;
        if matches!(options.view, Some(ViewPlace::Kubernetes(_))) && !has_own_kubeconfig() {
            let given = options.cluster.access.kubeconfig.take();
            options.cluster.access.kubeconfig = given.or(kubelet::kubeconfig().map(PathBuf::from));
        }
        if options.view.is_some() {
            options.warn_of_unused(false)?;
        }
        Ok(options)
    }
}

/// Whether kubectl would find a kubeconfig.
fn has_own_kubeconfig() -> bool {
    env::var_os("KUBECONFIG").is_some() || env::home_dir().is_some_and(|home| home.join(".kube/config").exists())
}

/// Runs `replica clean`.
pub fn run(args: &CleanArgs) -> Result<(), CliError> {
    let options = args.views.with_defaults()?;
    let status = super::ask(&args.root)?;
    let own = OwnCopies::new(&args.root, &status, options);
    let mut found = own.judge_present()?;
    let former = own.judge_former()?;
    output::print(&(leftovers::for_people(&found) + &own.former_for_people(&former)))?;
    found.extend(former);
    found.retain(|copy| args.is_to_delete(copy));
    if found.is_empty() {
        return output::print("no copy can be deleted\n");
    }
    let given_up: Vec<&Judged> = found.iter().filter(|copy| needed_consent(copy) == Consent::GivenUp).collect();
    if !given_up.is_empty() {
        output::print(&format!("--given-up deletes {} of those that are otherwise kept\n", given_up.len()))?;
    }
    for copy in given_up {
        output::show(&own.waiting_clones(copy)?)?;
    }
    let relies_on_members = |copy: &Judged| matches!(copy.verdict.may_delete(Consent::Nothing), Some(Ok(proof)) if !proof.is_of_deleted_volume());
    if found.iter().any(relies_on_members) {
        log::info!(
            "members of 0.10 or later first read all their blocks, which takes time. A copy stays if they miss one"
        );
    }
    confirm(args.yes, &format!("Delete the copies that are not needed ({})?", found.len()))?;
    for copy in &found {
        let volume = copy.volume;
        let proof = match prove(&own, copy)? {
            Ok(proof) => proof,
            Err(reason) => {
                log::warn!("a copy of {volume} stays, as {reason}");
                continue;
            }
        };
        proof.delete(&args.root).map_err(|reason| CliError::CopyKept { volume, reason: Box::new(reason) })?;
        let what = if copy.former.is_some() { "a former copy of " } else { "" };
        output::print(&format!("deleted {what}{volume}\n"))?;
    }
    Ok(())
}

impl CleanArgs {
    fn is_to_delete(&self, copy: &Judged) -> bool {
        let consent = if self.given_up { Consent::GivenUp } else { Consent::Nothing };
        match copy.verdict {
            Verdict::Empty => self.empty,
            _ => matches!(copy.verdict.may_delete(consent), Some(Ok(_))),
        }
    }
}

/// What the user agrees to for a listed copy. That is no loss if the list calls the copy "not needed".
fn needed_consent(copy: &Judged) -> Consent {
    match copy.verdict.may_delete(Consent::Nothing) {
        Some(Err(_)) => Consent::GivenUp,
        _ => Consent::Nothing,
    }
}

/// Makes the proof for a listed copy, whose volume may have changed while the user read the list.
fn prove(own: &OwnCopies, listed: &Judged) -> Result<Result<Deletable, KeepReason>, CliError> {
    if !matches!(listed.verdict, Verdict::Empty) {
        return own.prove(listed, needed_consent(listed));
    }
    let is_still_empty = own.judge_again(listed)?.is_some_and(|copy| matches!(copy.verdict, Verdict::Empty));
    if !is_still_empty {
        return Ok(Err(KeepReason::Changed));
    }
    Ok(may_delete(OldCopy::without_view(listed.volume, listed.former), Members::Gone, Consent::Nothing))
}
