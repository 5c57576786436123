//! Volumes on replicas in this process, with real sockets, TLS and files. The caller is none of the members, as the driver of
//! Kubernetes.

mod commands;
mod family;
mod turns;

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use uuid::Uuid;

use super::ManagerError;
use crate::copies::create::{Maker, NewVolume};
use crate::copies::delete::Deletion;
use crate::copies::open::{Opened, Opening, Options, open};
use crypto::xts::XtsKey;
use model::{NewMember, NodeName};
use ownership::service::ClaimError;
use replication_io::replica::{ReplicaServer, ReplicaSettings};
use tls::fixture::{Fixture, configs};
use tls::{Configs, Reloading};
use view_store::kubernetes::Spec;
use view_store::{FileViews, ViewStore, ViewStoreError};
use volume::VolumeError;
use volume::image::content::VolumeContent;

const NODES: [&str; 2] = ["node-0", "node-1"];
const CALLER: &str = "controller";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Two nodes with replicas, and a volume that can be created there.
struct Cluster {
    tls: Fixture,
    root: tempfile::TempDir,
    spec: Spec,
    key: XtsKey,
    volume: Uuid,
    caller: (NodeName, Configs),
    /// The replicas end with them.
    _running: Vec<UnixStream>,
}

impl Cluster {
    fn new() -> Cluster {
        let (tls, root) = (Fixture::create(), tempfile::tempdir().unwrap());
        let start = |name: &str| {
            let (dir, certificate) = (root.path().join(name), Reloading::open(tls.node(name)).unwrap());
            fs::create_dir(&dir).unwrap();
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let (running, stopped) = UnixStream::pair().unwrap();
            thread::spawn(move || {
                ReplicaServer::start(dir, listener, certificate, ReplicaSettings::default())?.serve(stopped.as_fd())
            });
            (NewMember { node: name.parse().unwrap(), address, zone: None }, running)
        };
        let (members, running): (Vec<_>, Vec<_>) = NODES.map(start).into_iter().unzip();
        let spec = serde_json::json!({"size": "16Mi", "members": members, "leaseMilliseconds": 1000});
        Cluster {
            caller: (CALLER.parse().unwrap(), configs(&tls.node(CALLER))),
            tls,
            root,
            spec: serde_json::from_value(spec).unwrap(),
            key: XtsKey::generate().unwrap(),
            volume: Uuid::new_v4(),
            _running: running,
        }
    }

    fn plan(&self) -> NewVolume<'_> {
        let maker = Maker { name: Some(&self.caller.0), configs: &self.caller.1, time_each: TIMEOUT };
        NewVolume::plan(self.volume, &self.spec, Some(&self.key), maker).unwrap()
    }

    fn views(&self) -> FileViews {
        FileViews::new(self.root.path(), self.volume, TIMEOUT)
    }

    /// As the program with this name in its certificate.
    fn open(&self, name: &str) -> Opened {
        let (views, volume) = (self.root.path().to_owned(), self.volume);
        let opening = Opening {
            view: &self.views().load().unwrap(),
            views: Arc::new(move || Box::new(FileViews::new(&views, volume, TIMEOUT))),
            key: Some(&self.key),
            node: name.parse().unwrap(),
            tls: Arc::new(Reloading::open(self.tls.node(name)).unwrap()),
            dir: None,
            root: self.root.path(),
            socket: self.root.path().join(name),
            claim: None,
            options: Options::default(),
            end: |volume, reason| panic!("volume {volume}: {reason}"),
        };
        open(opening).unwrap()
    }

    fn begin_deletion(&self) -> Result<Deletion<'_>, ManagerError> {
        Deletion::begin(self.views().read().unwrap(), &self.caller.1, TIMEOUT)
    }

    fn copies(&self) -> usize {
        NODES.iter().filter(|node| self.root.path().join(node).join(self.volume.to_string()).exists()).count()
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
    let no_folder = cluster.root.path().join("none");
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
    let left = deletion.carry_out(&mut cluster.views()).unwrap_err();
    assert!(matches!(&left, ManagerError::CopiesLeft { left, .. } if left.len() == 2), "{left}");
    assert!(cluster.views().read().unwrap().is_deleted());

    let mut again = cluster.begin_deletion().unwrap();
    again.unlock(Some(&cluster.key)).unwrap();
    assert!(
        matches!(again.carry_out(&mut cluster.views()).unwrap(), crate::copies::delete::Deleted::Gone(nodes) if nodes.len() == 2)
    );
    assert_eq!(cluster.copies(), 0);
}
