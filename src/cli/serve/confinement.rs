//! Lists what `serve` needs after its start. The [sandbox](process::sandbox) forbids everything else.

use std::path::{Path, PathBuf};

use super::{ServeArgs, origin};
use crate::cli::{CliError, cluster};
use manager::{ViewPlace, VolumeOptions};
use ownership::copies::is_closed_to_user;
use ownership::service::Service;
use process::sandbox::{self, Needs, Network};

/// What a process has to reach, besides the files of its volume.
pub(super) enum Reach {
    /// Nothing: the volume is in one folder.
    Folder,
    /// The replicas and the view, to read a snapshot.
    Reader(VolumeOptions),
    /// The replicas and the view, to write the volume.
    Writer {
        options: VolumeOptions,
        /// The folder above this node's copy. The replica removes the copy's folder when the node leaves the volume,
        /// and makes a new one there if the node becomes a member again.
        root: Option<PathBuf>,
    },
}

/// Restricts this process. Its sockets and the volume are open, and it has read no byte from a virtual machine.
pub(super) fn confine(args: &ServeArgs, service: &Service, reach: &Reach) -> Result<(), CliError> {
    if args.tuning.no_sandbox {
        log::warn!("this process keeps all privileges: --no-sandbox");
        return Ok(());
    }
    let mut needs = needs(service, reach);
    needs.sockets = folder_of(&args.disk.socket);
    needs.reads.extend(origin::paths(service.volume())?);
    drop_covered_files(&mut needs.reads);
    drop_covered_files(&mut needs.writes);
    Ok(sandbox::enter(&needs)?)
}

/// Drops the files whose folder is listed, too. A rule keeps a deleted file's space for as long as the sandbox exists, and the
/// virtual machine keeps the sandbox, by the memory that this process has made for it.
fn drop_covered_files(paths: &mut Vec<PathBuf>) {
    let listed = paths.clone();
    let is_file = |path: &Path| path.symlink_metadata().is_ok_and(|metadata| metadata.is_file());
    let is_covered = |path: &Path| listed.iter().any(|folder| path.parent() == Some(folder));
    paths.retain(|path| !(is_file(path) && is_covered(path)));
}

fn needs(service: &Service, reach: &Reach) -> Needs {
    let own_files = service.volume().paths();
    match reach {
        Reach::Folder if service.read_only() => Needs { reads: own_files, ..Needs::of(Network::Local) },
        Reach::Folder => Needs { writes: own_files, ..Needs::of(Network::Local) },
        Reach::Reader(options) => {
            let mut needs = for_other_nodes(options);
            needs.reads.extend(own_files);
            needs.reads.extend(folder_of_views(options));
            needs.reads.extend(Some(options.root().to_owned()).filter(|root| needs.reads_only_listed && root.exists()));
            needs
        }
        Reach::Writer { options, root } => Needs {
            writes: own_files.into_iter().filter(|path| !is_closed_to_user(path)).collect(),
            writes_later: root.clone(),
            writes_mounted: folder_of_views(options),
            ..for_other_nodes(options)
        },
    }
}

/// What a process needs to connect to the replicas and to the store of the view.
fn for_other_nodes(options: &VolumeOptions) -> Needs {
    let mut needs = Needs::of(Network::Connecting);
    if let Some(tls) = &options.tls {
        needs.reads.extend([tls.cert.clone(), tls.key.clone(), tls.ca.clone()]);
        needs.reads.extend(tls.crl.clone());
    }
    needs.reads.extend(options.etcd.files());
    let access = &options.cluster.access;
    needs.reads.extend(access.kubeconfig.clone());
    needs.runs_programs = matches!(options.view, Some(ViewPlace::Kubernetes(_))) && cluster::runs_programs(access);
    if let Some(folder) = folder_of_site_certificate(options) {
        needs.reads.push(folder.to_owned());
        needs.reads_only_listed = true;
    }
    needs
}

/// The folder with the certificate of a site whose etcd has IP addresses. Such a process needs no file that is replaced elsewhere,
/// and so can be kept from the keys of the site and of other disks.
fn folder_of_site_certificate(options: &VolumeOptions) -> Option<&'static Path> {
    let folder = Path::new("/etc/sealblk/tls");
    let Some(ViewPlace::Etcd(endpoints)) = &options.view else { return None };
    let tls = options.tls.as_ref()?;
    let mut files = [tls.cert.clone(), tls.key.clone(), tls.ca.clone()]
        .into_iter()
        .chain(tls.crl.clone())
        .chain(options.etcd.files());
    let is_in_folder = |file: PathBuf| file.parent() == Some(folder) && !file.is_symlink();
    (endpoints.have_ip_addresses() && files.all(is_in_folder)).then_some(folder)
}

fn folder_of_views(options: &VolumeOptions) -> Option<PathBuf> {
    match &options.view {
        Some(ViewPlace::Folder(dir)) => Some(dir.clone()),
        _ => None,
    }
}

fn folder_of(socket: &Path) -> Option<PathBuf> {
    let dir = socket.parent()?;
    Some(if dir.as_os_str().is_empty() { ".".into() } else { dir.into() })
}
