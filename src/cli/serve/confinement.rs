//! What `serve` does after its start. The [sandbox](process::sandbox) ends the rest.

use std::path::PathBuf;

use super::{ServeArgs, origin};
use crate::cli::{CliError, ViewPlace, cluster};
use ownership::service::Service;
use process::sandbox::{self, Needs, Network};

/// Restricts this process. Its sockets and the volume are open, and it has read no byte from a virtual machine.
/// `reads_view` is given for the snapshot of a replicated volume.
pub fn confine(args: &ServeArgs, service: &Service, reads_view: Option<&ViewPlace>) -> Result<(), CliError> {
    if args.tuning.no_sandbox {
        log::warn!("this process keeps all privileges: --no-sandbox");
        return Ok(());
    }
    let mut needs = needs(args, service, reads_view);
    needs.reads.extend(origin::paths(service.volume())?);
    Ok(sandbox::enter(&needs)?)
}

fn needs(args: &ServeArgs, service: &Service, reads_view: Option<&ViewPlace>) -> Needs {
    let replication = &args.replication;
    let own = service.volume().paths();
    let sockets = args.disk.socket.parent().map(|dir| if dir.as_os_str().is_empty() { ".".into() } else { dir.into() });
    if !args.is_replicated() && reads_view.is_none() {
        let (writes, reads) = if service.read_only() { (Vec::new(), own) } else { (own, Vec::new()) };
        return Needs { writes, reads, sockets, ..Needs::of(Network::Local) };
    }
    // The replica removes the folder of a copy, and makes a new one if this node becomes a member of the volume again.
    let copies = match &args.dir {
        Some(dir) => std::path::absolute(dir).ok().and_then(|dir| dir.parent().map(PathBuf::from)),
        None => Some(replication.root.clone()),
    };
    let view = reads_view.or(replication.view.as_ref());
    let views = view.and_then(|place| if let ViewPlace::Folder(dir) = place { Some(dir) } else { None });
    let certificates = replication.tls.files().into_iter().chain(replication.etcd.files());
    let access = args.key.cluster().access;
    let in_cluster = replication.volume.is_some() || matches!(view, Some(ViewPlace::Kubernetes(_)));
    let reads = certificates.chain(access.kubeconfig.clone());
    let runs_programs = in_cluster && cluster::runs_programs(&access);
    let connects = Needs { sockets, runs_programs, ..Needs::of(Network::Connecting) };
    match reads_view {
        Some(_) => Needs { reads: reads.chain(own).chain(views.cloned()).collect(), ..connects },
        None => Needs {
            writes: own,
            writes_later: copies,
            writes_mounted: views.cloned(),
            reads: reads.collect(),
            ..connects
        },
    }
}
