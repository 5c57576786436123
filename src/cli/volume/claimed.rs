//! Opens a replicated volume for commands that claim it as `sealblk serve` does for a virtual machine.

use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use uuid::Uuid;

use super::named::{CopiesArgs, Named, VolumePlace};
use super::spec_key::spec_key;
use crate::cli::serve::copies::end;
use crate::cli::tls_args::own_name;
use crate::cli::view_args::EtcdArgs;
use crate::cli::view_args::OfPlace;
use crate::cli::{CliError, KeyArgs, TlsArgs, ViewPlace};
use crypto::xts::XtsKey;
use manager::copies::open::{Opened, Opening, Options, open};
use manager::copies::origin::Host;
use manager::{Views, in_cluster};
use model::View;
use view_store::ViewStoreError;

/// Where the copies are, also the one on this node.
#[derive(Args)]
pub struct ClaimArgs {
    #[command(flatten)]
    pub(super) copies: CopiesArgs,
    /// For a volume that is not named by a folder: where the replica of this node keeps its copies
    #[arg(long, value_name = "DIR", default_value = "/var/lib/sealblk", help_heading = "Replication")]
    root: PathBuf,
}

impl ClaimArgs {
    /// For a command that has these options among its own.
    pub fn new(view: Option<ViewPlace>, tls: TlsArgs, etcd: EtcdArgs, root: PathBuf) -> ClaimArgs {
        ClaimArgs { copies: CopiesArgs { view, tls, etcd }, root }
    }

    /// See [`CopiesArgs::place`]. The name of a claim stands for its volume.
    pub fn place(&self, named: &Named, key: &KeyArgs) -> Result<VolumePlace, CliError> {
        match (self.copies.place(named, key), named) {
            (Err(CliError::ClusterVolume(missing @ ViewStoreError::NotFound { .. })), Named::Cluster(name)) => {
                let volume = in_cluster(name, &key.cluster()).of_pvc()?.ok_or(missing)?;
                self.copies.place(&Named::Cluster(volume.name), key)
            }
            (place, _) => place,
        }
    }

    /// The stored view of a volume.
    pub fn view(&self, place: &ViewPlace, id: Uuid, key: &KeyArgs) -> Result<View, CliError> {
        Ok(place.of(id, &key.cluster(), &self.copies.etcd).load()?)
    }

    /// The ways to the store of a volume's view.
    pub fn views(&self, place: &ViewPlace, id: Uuid, key: &KeyArgs) -> Views {
        let (place, cluster, etcd) = (place.clone(), key.cluster(), self.copies.etcd.clone());
        Arc::new(move || place.of(id, &cluster, &etcd))
    }

    /// This process, for the parent of a clone.
    pub fn host(&self) -> Result<Host, CliError> {
        let tls = Arc::new(self.copies.tls.open()?);
        Ok(Host { node: own_name(&tls)?, tls, root: self.root.clone(), socket: socket() })
    }

    /// Where this node has its copy of a volume, if it has one.
    pub fn copy_of(&self, id: Uuid) -> PathBuf {
        self.root.join(id.to_string())
    }

    /// The volume, which nothing was claimed of yet.
    pub fn open(&self, place: ViewPlace, id: Uuid, dir: Option<PathBuf>, key: &KeyArgs) -> Result<Opened, CliError> {
        let secret = key_at(&place, key, None)?;
        self.open_with(place, id, dir, key, secret.as_ref())
    }

    /// The same with a key that was loaded before: a pipe has it only once.
    pub fn open_with(
        &self,
        place: ViewPlace,
        id: Uuid,
        dir: Option<PathBuf>,
        key: &KeyArgs,
        secret: Option<&XtsKey>,
    ) -> Result<Opened, CliError> {
        let Host { node, tls, root, socket } = self.host()?;
        let view = self.view(&place, id, key)?;
        Ok(open(Opening {
            view: &view,
            views: self.views(&place, id, key),
            key: secret,
            node,
            tls,
            dir,
            root: &root,
            socket,
            pvc: None,
            options: Options::default(),
            end,
        })?)
    }
}

/// There is no virtual machine; others find the admin socket in the folder of the copy.
fn socket() -> PathBuf {
    std::env::temp_dir().join(format!("sealblk-{}", std::process::id()))
}

/// Loads the key of the volume whose view is at `place`.
pub fn key_at(place: &ViewPlace, key: &KeyArgs, stop: Option<BorrowedFd<'_>>) -> Result<Option<XtsKey>, CliError> {
    match place {
        ViewPlace::Kubernetes(name) => spec_key(name, &in_cluster(name, &key.cluster()).spec()?, key, stop),
        _ => key.load_unless(stop),
    }
}
