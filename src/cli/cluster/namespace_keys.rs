//! `sealblk key rotate-namespace` and `sealblk key verify`: replace and check the keys of a Kubernetes namespace.

use std::fmt::Write;

use clap::Args;

use super::CommandError;
use crate::cli::key_args::ClusterArgs;
use crate::cli::{CliError, output, usage};
use keys::Namespace;
use keys::cluster::rotation;
use keys::cluster::verification::{self, KeyFinding, KeyReport};

#[derive(Args)]
#[command(after_help = usage::examples(ROTATE_EXAMPLES))]
pub struct RotateArgs {
    /// The namespace
    namespace: Namespace,
    #[command(flatten)]
    cluster: ClusterArgs,
}

const ROTATE_EXAMPLES: &str = "  \
  sealblk key rotate-namespace vms
  sealblk key rotate-namespace vms --kubeconfig admin.conf --context production";

#[derive(Args)]
#[command(after_help = usage::examples(VERIFY_EXAMPLES))]
pub struct VerifyArgs {
    /// The namespace
    namespace: Namespace,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

const VERIFY_EXAMPLES: &str = "  \
  sealblk key verify vms
  sealblk key verify vms --json";

pub fn rotate(args: RotateArgs) -> Result<(), CliError> {
    let rotation = rotation::rotate(&args.namespace, &args.cluster.cluster())?;
    let how = if rotation.resumed { "finished an earlier rotation" } else { "key replaced" };
    let mut text = String::new();
    for (secret, reason) in &rotation.left {
        let _ = writeln!(text, "{secret}  {reason}");
    }
    let namespace = &args.namespace;
    let count = rotation.wrapped_anew;
    let _ = writeln!(text, "namespace {namespace}: {how}; {count} volume keys wrapped under the new key");
    output::show(&text)?;
    match rotation.left.len() {
        0 => Ok(()),
        count => Err(CommandError::KeysLeft { namespace: namespace.clone(), count }.into()),
    }
}

pub fn verify(args: VerifyArgs) -> Result<(), CliError> {
    let report = verification::verify(&args.namespace, &args.cluster.cluster())?;
    let text = if args.json { output::json(&report) } else { for_people(&report) };
    output::print(&text)?;
    match report.problems() {
        0 => Ok(()),
        problems => Err(CommandError::BadKeys { namespace: args.namespace.clone(), problems }.into()),
    }
}

fn for_people(report: &KeyReport) -> String {
    let mut text = String::new();
    for KeyFinding { secret, form, problem } in &report.volume_keys {
        let result = problem.as_deref().unwrap_or("ok");
        let _ = writeln!(text, "{secret}  {form:7}  {result}");
    }
    let count = report.volume_keys.len();
    let namespace = &report.namespace;
    let _ =
        writeln!(text, "namespace {namespace}: {count} volume keys, {} of them cannot be decrypted", report.problems());
    if report.old_namespace_keys > 0 {
        let _ = writeln!(
            text,
            "{} old namespace keys are kept for volume keys that could not be wrapped under the new one: `sealblk key rotate-namespace {namespace}` tries again",
            report.old_namespace_keys
        );
    }
    if report.rotation_unfinished {
        let _ = writeln!(
            text,
            "a rotation of the namespace's key is not finished: `sealblk key rotate-namespace {namespace}` continues it"
        );
    }
    text
}
