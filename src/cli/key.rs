//! `sealblk key`: the wrapping key of a host or a cluster, a host's lock, new keys as Secret manifests, and the keys of a Kubernetes namespace.

pub(super) mod load;
mod lock;
mod reach;
pub(super) mod rotate;
pub(super) mod saved_file;
mod watch;
pub(super) mod wrapping;

use std::io::Write;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::cluster::WholeCluster;
use super::disk::host::{is_host, this_host};
use super::key_args::ClusterArgs;
use super::{CliError, cluster, output, usage};
use keys::generate::{self, KeyRequest, Namespace, PvcLabel};
use manager::VolumeOptions;
use manager::options::{is_in_cluster, namespace_source};
use process::durable::{self, Access, FolderSync};

#[derive(Subcommand)]
pub enum KeyCommand {
    /// Write the one file that brings all disks or PVCs back: the wrapping key. A host or a cluster without such a key gets one
    Save(wrapping::SaveArgs),
    /// Give a new host or cluster the saved wrapping key. Beside another key, the file only opens old disks and backups
    Load(load::LoadArgs),
    /// Replace the wrapping key on all hosts or drives and in all backup targets, and destroy the earlier one
    Rotate(rotate::RotateArgs),
    /// Wrap the keys that this host's disks and their backups lack. That also happens each night
    #[command(after_help = usage::examples(wrapping::WRAP_EXAMPLES))]
    Wrap(wrapping::WrapArgs),
    /// Delete the wrapped key of a disk whose key file is outside /etc/sealblk, also in its backups
    #[command(after_help = usage::examples(wrapping::UNWRAP_EXAMPLES))]
    Unwrap(wrapping::UnwrapArgs),
    /// Keep this host's keys off its drive: encrypt them under a host key that a TPM, a Tang server or a program seals
    Lock(lock::LockArgs),
    /// Open the host key of a locked host, which also happens at each boot
    Unlock(lock::UnlockArgs),
    /// Open the host key, and check its seal each day. The service sealblk-unlock runs this
    #[command(hide = true)]
    Watch,
    /// Lend their keys to the disks of a locked host that have a user of their own. The services of disks run this
    #[command(hide = true)]
    Lend,
    /// Create a volume key, and a namespace key unless one is given, as Secret manifests
    Generate(GenerateArgs),
    /// Rotate the key of a namespace, and wrap the namespace's volume keys with the new key
    RotateNamespace(cluster::RotateArgs),
    /// Check that every volume key in a namespace can be decrypted
    Verify(cluster::VerifyArgs),
}

#[derive(Args)]
#[command(after_help = usage::examples(GENERATE_EXAMPLES))]
pub struct GenerateArgs {
    /// Namespace of the Secret
    #[arg(long, value_name = "NS")]
    namespace: Option<Namespace>,
    /// PVC that the key is for
    #[arg(long, value_name = "NAME")]
    pvc: Option<PvcLabel>,
    /// Leave the unencrypted key out of the Secret. Using the volume then requires the namespace's key as well
    #[arg(long, requires = "namespace_key")]
    wrapped_only: bool,
    /// Key of the namespace: file:PATH (a Secret manifest, or 32 raw bytes) or kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "SOURCE")]
    namespace_key: Option<String>,
    /// Write to a new file that only you can read, instead of standard output
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The first line of the help.
pub const FIRST_STEP: &str = "sealblk key save FILE    writes the one file that brings all disks back";

const GENERATE_EXAMPLES: &str = "  \
  sealblk key generate --output key.yaml
  sealblk key generate --namespace vms --pvc disk-0 \\
      --namespace-key kubernetes:vms/storageos-namespace-key |
      kubectl create -f -";

impl KeyCommand {
    pub fn is_daemon(&self) -> bool {
        matches!(self, KeyCommand::Watch)
    }

    /// Whether the command works on the targets of this host's backups.
    pub fn reaches_targets(&self) -> bool {
        matches!(self, Self::Save(_) | Self::Load(_) | Self::Rotate(_) | Self::Wrap(_) | Self::Unwrap(_))
    }
}

/// Runs a subcommand of `sealblk key`.
pub fn run(command: KeyCommand) -> Result<(), CliError> {
    match command {
        KeyCommand::Save(args) => match WholeCluster::find(&args.cluster, is_host)? {
            Some(cluster) => cluster.save(&args),
            None => wrapping::save(&args),
        },
        KeyCommand::Load(args) => match WholeCluster::find(&args.cluster, is_host)? {
            Some(cluster) => cluster.load(&args),
            None => load::run(&args),
        },
        KeyCommand::Rotate(args) => match WholeCluster::find(&args.cluster, is_host)? {
            Some(cluster) => cluster.rotate(&args),
            None => rotate::run(&args),
        },
        KeyCommand::Wrap(args) => wrapping::wrap(&args),
        KeyCommand::Unwrap(args) => wrapping::unwrap(&args),
        KeyCommand::Lock(args) => lock::lock(&args),
        KeyCommand::Unlock(args) => lock::unlock(&args),
        KeyCommand::Watch => watch::run(),
        KeyCommand::Lend => Ok(host_disks::lock::lend(&this_host().root)?),
        KeyCommand::Generate(args) => generate(args),
        KeyCommand::RotateNamespace(args) => cluster::rotate_keys(args),
        KeyCommand::Verify(args) => cluster::verify_keys(args),
    }
}

fn generate(args: GenerateArgs) -> Result<(), CliError> {
    let namespace_key = args.namespace_key.as_deref().map(namespace_source).transpose()?;
    let is_cluster_used = matches!(&namespace_key, Some(source) if is_in_cluster(source));
    VolumeOptions { cluster: args.cluster.options(), ..VolumeOptions::default() }.warn_of_unused(is_cluster_used)?;
    let namespace_keys = match namespace_key {
        Some(source) => Some(source.load_namespace_keys(&args.cluster.cluster())?),
        None => None,
    };
    let request =
        KeyRequest { namespace: args.namespace, pvc: args.pvc, namespace_keys, wrapped_only: args.wrapped_only };
    let manifest = generate::generate(&request)?;
    match &args.output {
        Some(path) => {
            let stored = host_disks::lock::stored_form(&this_host().root, path, manifest.as_bytes())?;
            let written =
                durable::create(path, Access::PRIVATE, FolderSync::IfReadable, |file| file.write_all(&stored));
            written.map_err(|source| CliError::KeyFile { path: path.clone(), source })
        }
        None => output::print(&manifest),
    }
}
