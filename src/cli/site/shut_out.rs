//! `sealblk site shut-out`: answers the theft of a host that has had the site's keys.

use std::path::PathBuf;

use clap::Args;

use crate::cli::confirm::confirm;
use crate::cli::disk::host::this_host;
use crate::cli::disk::rekey;
use crate::cli::key::rotate::{self, RotateArgs};
use crate::cli::key::saved_file::{PassphraseArg, is_stream};
use crate::cli::node::remove;
use crate::cli::{CliError, output, shell_word, usage};
use host_disks::Host;
use host_disks::wrapping;
use model::NodeName;
use site_setup::theft::{self, Uninvited};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ShutOutArgs {
    /// Name of the stolen node
    node: NodeName,
    /// New file for the new wrapping key. Only the host that begins the answer needs it
    file: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseArg,
    /// Do not ask for confirmation. The new keys then delete the disks' snapshots without a question
    #[arg(long)]
    yes: bool,
}

const EXAMPLES: &str = "  \
  sealblk site shut-out node-b /media/usb/sealblk-2.key
  ssh root@10.0.0.3 sealblk site shut-out node-b --yes";

pub fn run(args: &ShutOutArgs) -> Result<(), CliError> {
    let host = this_host();
    let node = &args.node;
    if !theft::is_answering(&host, node)? {
        if args.file.as_deref().is_none_or(|file| is_stream(file) || file.symlink_metadata().is_ok()) {
            return Err(CliError::usage(format!(
                "no answer to a theft of {node} is under way on this host: if there was one, it is complete. To begin one, name a file for the new wrapping key that does \
                 not exist yet"
            )));
        }
        begin(&host, args)?;
    }
    let uninvited = theft::replace_authority(&host)?;
    if !uninvited.is_empty() {
        output::print(&format!(
            "Check these addresses, and bring the new authority to each host:\n{}",
            lines(&uninvited)
        ))?;
        return Err(CliError::Unanswered("run this command again after that".to_owned()));
    }
    output::print("all hosts trust only the new authority\n")?;
    rotate_wrapping_key(&host, args)?;
    give_new_keys(&host, args)?;
    output::print(&format!("the keys of {node} open nothing that is written from now on\n"))
}

fn begin(host: &Host, args: &ShutOutArgs) -> Result<(), CliError> {
    let node = &args.node;
    theft::check_can_begin(host, node)?;
    remove::on_this_host(node, args.yes)?;
    confirm(
        args.yes,
        "Replace the authority, the wrapping key and the keys of all disks? That deletes their snapshots.",
    )?;
    Ok(theft::begin(host, node)?)
}

fn rotate_wrapping_key(host: &Host, args: &ShutOutArgs) -> Result<(), CliError> {
    let is_due = theft::has_stolen_key(host)?;
    if is_due && args.file.is_none() {
        return Err(CliError::Unanswered(
            "name a new file for the wrapping key, on the host that has begun".to_owned(),
        ));
    }
    if !is_due && wrapping::ring(host)?.is_none_or(|ring| ring.earlier.is_empty()) {
        return Ok(());
    }
    rotate::run(&RotateArgs {
        file: args.file.clone().filter(|_| is_due),
        targets: Vec::new(),
        forget: Vec::new(),
        forget_node: vec![args.node.clone()],
        passphrase: args.passphrase.clone(),
        yes: args.yes,
        cluster: Default::default(),
    })
}

/// Gives each disk of this host a new key. A disk that fails keeps no other from that.
fn give_new_keys(host: &Host, args: &ShutOutArgs) -> Result<(), CliError> {
    for disk in theft::exposed(host)?.on_this_host {
        if let Err(error) = rekey::give_new_key(&disk, args.yes) {
            log::error!("disk {disk} keeps its key: {error}");
        }
    }
    theft::report_progress(host)?;
    let left = theft::exposed(host)?;
    let mut names: Vec<String> = left.on_this_host.iter().map(ToString::to_string).collect();
    names.extend(left.elsewhere);
    if names.is_empty() {
        return Ok(());
    }
    Err(CliError::Unanswered(format!(
        "these disks have their old keys: {}. Run `sealblk site shut-out {}` on their hosts. Attach a disk without a host here, and run this \
         command again. `sealblk status` has the remedy for a disk that has lost its copies",
        names.join(", "),
        args.node
    )))
}

fn lines(uninvited: &[Uninvited]) -> String {
    let line = |Uninvited { node, is_storage_only, may_have_got_keys }: &Uninvited| {
        let role = if *is_storage_only { "--storage-only" } else { "--with-keys" };
        let remark = if *may_have_got_keys { "    # --with-keys, if you have given this host the keys" } else { "" };
        let address = shell_word(&node.address.to_string());
        format!("  sealblk site invite {} {address} {role} | ssh root@{address} sealblk site join{remark}\n", node.name)
    };
    uninvited.iter().map(line).collect()
}
