//! `sealblk serve DISK@NAME`: serves a snapshot for reading, beside the process that serves its volume.

use std::os::fd::BorrowedFd;

use clap::Command;
use clap::builder::Resettable;

use super::{Attached, ServeArgs, origin};
use crate::cli::CliError;
use crate::cli::volume::at_snapshot::{NamedSnapshot, named_snapshot, split};
use crate::cli::volume::claimed::ClaimArgs;
use ownership::service::Service;
use ownership::snapshot::ServedSnapshot;

/// The rules of `serve` for a command line that names a snapshot. Its argument may be an id, and only a writer uses most options.
pub fn rules(serve: Command) -> Command {
    let serve = serve.mut_arg("dir", |dir| dir.value_name("VOLUME@NAME").conflicts_with_all(OF_WRITERS));
    let serve = serve.mut_arg("view", |view| view.conflicts_with(Resettable::Reset));
    ["root", "node"].into_iter().fold(serve, |serve, id| serve.mut_arg(id, |option| option.requires(Resettable::Reset)))
}

const OF_WRITERS: [&str; 10] = [
    "on_full",
    "take_over",
    "one_node",
    "moves",
    "peer_timeout",
    "below_min",
    "scrub_every",
    "fill_after",
    "resync_rate_max",
    "resync_rate_min",
];

/// The snapshot that the command line names, if it does.
pub(super) fn named(args: &ServeArgs) -> Result<Option<NamedSnapshot>, CliError> {
    let text = args.dir.as_deref().and_then(|dir| dir.to_str()).filter(|text| split(text).is_some());
    text.map(|text| named_snapshot(text).map_err(|why| CliError::Usage(format!("{text}: {why}")))).transpose()
}

/// Opens a snapshot. Claims nothing.
pub(super) fn attach(
    args: &ServeArgs,
    snapshot: &NamedSnapshot,
    stop: Option<BorrowedFd<'_>>,
) -> Result<Attached, CliError> {
    let of = &args.replication;
    let copies = ClaimArgs::new(of.view.clone(), of.tls.clone(), of.etcd.clone(), of.root.clone());
    let (content, view) = copies.read_snapshot(snapshot, &args.key, of.node.clone(), stop)?;
    let volume = content.shared_volume().clone();
    origin::paths(&volume)?;
    let served = ServedSnapshot::new(&content);
    let served = served.map_err(|source| CliError::Serve { volume: volume.location().clone(), source })?;
    let service = Service::new(volume, true, Box::new(served));
    Ok(Attached { service, means: format!("snapshot {}, read-only", snapshot.name), copies: None, reads_view: view })
}
