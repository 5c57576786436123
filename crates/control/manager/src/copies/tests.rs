//! Volumes on replicas in this process, with real sockets, TLS and files. The caller is none of the members, as the driver of
//! Kubernetes.

use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::ManagerError;
use super::create::{Maker, NewVolume};
use super::delete::Deletion;
use super::open::{Opened, Opening, Options, open};
use crate::simulation::Nodes;
use crypto::xts::XtsKey;
use model::{ClaimKind, NodeName, View, WriterId};
use ownership::contract::ClaimError;
use tls::Configs;
use view_store::kubernetes::Spec;
use view_store::{FileViews, ViewStore, ViewStoreError};
use volume::VolumeError;
use volume::image::content::VolumeContent;

const CALLER: &str = "controller";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Two nodes with replicas, and a volume that can be created there.
struct Cluster {
    nodes: Nodes,
    spec: Spec,
    key: XtsKey,
    volume: Uuid,
    caller: NodeName,
    configs: Arc<Configs>,
}

impl Cluster {
    fn new() -> Cluster {
        let nodes = Nodes::start();
        let caller = nodes.host(CALLER);
        Cluster {
            spec: Spec { lease_milliseconds: 1000, ..Spec::new(16 << 20, 512, nodes.members()) },
            nodes,
            key: XtsKey::generate().unwrap(),
            volume: Uuid::new_v4(),
            caller: caller.node,
            configs: caller.tls.current(),
        }
    }

    fn plan(&self) -> NewVolume<'_> {
        let maker = Maker { name: Some(&self.caller), configs: &self.configs, time_each: TIMEOUT };
        NewVolume::plan(self.volume, &self.spec, Some(&self.key), maker).unwrap()
    }

    fn views(&self) -> FileViews {
        FileViews::new(self.nodes.root(), self.volume, TIMEOUT)
    }

    /// Opens the volume as the program with this name in its certificate.
    fn open(&self, name: &str) -> Opened {
        let views = self.nodes.root().to_owned();
        let volume = self.volume;
        let host = self.nodes.host(name);
        let opening = Opening {
            view: &self.views().load().unwrap(),
            views: Arc::new(move || Box::new(FileViews::new(&views, volume, TIMEOUT))),
            key: Some(&self.key),
            node: host.node,
            tls: host.tls,
            dir: None,
            root: &host.root,
            socket: host.socket,
            pvc: None,
            options: Options::default(),
            end: |volume, reason| panic!("volume {volume}: {reason}"),
        };
        open(opening).unwrap()
    }

    fn begin_deletion(&self) -> Result<Deletion, ManagerError> {
        Deletion::begin(self.views().read().unwrap(), &mut self.views(), self.configs.clone(), TIMEOUT)
    }

    fn copies(&self) -> usize {
        self.nodes.copies(self.volume).len()
    }
}

#[test]
fn idle_volume_can_be_claimed_and_one_in_use_cannot() {
    let cluster = Cluster::new();
    cluster.plan().create(&mut cluster.views()).unwrap();
    let mut claimed = cluster.open(CALLER).claim().unwrap();
    claimed.content.write_data(4096, &mut [7; 4096]).unwrap();

    let Err(refused) = cluster.open("node-x").claim() else { panic!("two processes use the volume") };
    assert!(matches!(refused, ManagerError::Claim { source: ClaimError::InUse { .. }, .. }), "{refused}");
    let Err(refused) = cluster.begin_deletion() else { panic!("the volume is in use") };
    assert!(matches!(refused, ManagerError::Served { .. }), "{refused}");

    claimed.release().unwrap();
    let mut next = cluster.open("node-x").claim().unwrap();
    let mut read = [0; 4096];
    next.content.read(4096, &mut read).unwrap();
    assert_eq!(read, [7; 4096]);
    next.release().unwrap();
}

#[test]
fn interrupted_creation_can_be_repeated() {
    let cluster = Cluster::new();
    let no_folder = cluster.nodes.root().join("none");
    let interrupted = cluster.plan().create(&mut FileViews::new(&no_folder, cluster.volume, TIMEOUT)).unwrap_err();
    let ManagerError::FirstView { source, .. } = &interrupted else { panic!("{interrupted}") };
    assert!(matches!(**source, ViewStoreError::NoFolder { .. }), "{interrupted}");
    assert_eq!(cluster.copies(), 0, "a creation that has failed leaves copies");

    // To the copies it is the same if the process ends before it stores the view.
    let elsewhere = tempfile::tempdir().unwrap();
    cluster.plan().create(&mut FileViews::new(elsewhere.path(), cluster.volume, TIMEOUT)).unwrap();
    assert_eq!(cluster.copies(), 2);
    // Another process knows the volume's id and its spec.
    cluster.plan().discard().unwrap();
    assert_eq!(cluster.copies(), 0);
    let view = cluster.plan().create(&mut cluster.views()).unwrap();
    assert_eq!(view.in_sync().count(), 2);
}

#[test]
fn member_that_cannot_make_its_copy_leaves_none_on_the_others() {
    let mut cluster = Cluster::new();
    // Its certificate is not that of this node.
    cluster.spec.members[1].node = "node-x".parse().unwrap();
    let error = cluster.plan().create(&mut cluster.views()).unwrap_err();
    assert!(matches!(error, ManagerError::Copy { .. }), "{error}");
    assert!(!error.to_string().contains("may be left"), "{error}");
    assert_eq!(cluster.copies(), 0);
}

#[test]
fn volume_is_deleted_with_its_key() {
    let cluster = Cluster::new();
    cluster.plan().create(&mut cluster.views()).unwrap();
    let mut deletion = cluster.begin_deletion().unwrap();
    let wrong = deletion.unlock(Some(&XtsKey::generate().unwrap())).unwrap_err();
    assert!(matches!(wrong, ManagerError::Volume(VolumeError::WrongKey { .. })), "{wrong}");

    // Replicas keep their copies without the key, and the volume is deleted all the same.
    deletion.mark(&mut cluster.views()).unwrap();
    let left = deletion.destroy(&mut cluster.views()).unwrap_err();
    assert!(matches!(&left, ManagerError::CopiesLeft { left, .. } if left.len() == 2), "{left}");
    assert!(cluster.views().read().unwrap().is_deleted());

    let mut again = cluster.begin_deletion().unwrap();
    again.unlock(Some(&cluster.key)).unwrap();
    assert_eq!(again.destroy(&mut cluster.views()).unwrap().len(), 2);
    assert_eq!(cluster.copies(), 0);
}

#[test]
fn volume_that_is_not_marked_is_not_destroyed() {
    let cluster = Cluster::new();
    cluster.plan().create(&mut cluster.views()).unwrap();
    let mut deletion = cluster.begin_deletion().unwrap();
    deletion.unlock(Some(&cluster.key)).unwrap();
    assert!(matches!(deletion.destroy(&mut cluster.views()), Err(ManagerError::Changed { .. })));
    assert_eq!(cluster.copies(), 2);
}

#[test]
fn deletion_outlasts_a_view_of_a_repair_but_not_one_of_a_service() {
    for kind in [ClaimKind::Repair, ClaimKind::Service] {
        let cluster = Cluster::new();
        let first = cluster.plan().create(&mut cluster.views()).unwrap();
        let writer = WriterId { node: cluster.caller.clone(), attachment: kind.attachment(Uuid::new_v4()) };
        let claimed = first.claimed_by(writer);
        cluster.views().swap(first.number, &claimed).unwrap();
        let mut deletion = cluster.begin_deletion().unwrap();
        let progress = View { number: claimed.number.next(), ..claimed.clone() };
        cluster.views().swap(claimed.number, &progress).unwrap();

        let is_marked = deletion.mark(&mut cluster.views()).is_ok();
        assert_eq!(is_marked, kind == ClaimKind::Repair);
        assert_eq!(cluster.views().read().unwrap().is_deleted(), is_marked);
    }
}
