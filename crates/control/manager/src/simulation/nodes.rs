//! Replicas in this process, with real sockets, TLS and files.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use uuid::Uuid;

use crate::copies::origin::Host;
use model::NewMember;
use replication_io::replica::{ReplicaServer, ReplicaSettings};
use tls::Reloading;
use tls::fixture::Fixture;

/// Two nodes, each with a replica. The replicas end when this is dropped.
pub struct Nodes {
    tls: Fixture,
    root: tempfile::TempDir,
    members: Vec<NewMember>,
    _running: Vec<UnixStream>,
}

impl Nodes {
    pub fn start() -> Nodes {
        let tls = Fixture::create();
        let root = tempfile::tempdir().unwrap();
        let mut members = Vec::new();
        let mut running = Vec::new();
        for name in NAMES {
            let dir = root.path().join(name);
            fs::create_dir(&dir).unwrap();
            let certificate = Reloading::open(tls.node(name)).unwrap();
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let (ours, theirs) = UnixStream::pair().unwrap();
            thread::spawn(move || {
                ReplicaServer::start(dir, listener, certificate, ReplicaSettings::default())?.serve(theirs.as_fd())
            });
            members.push(NewMember { node: name.parse().unwrap(), address, zone: None });
            running.push(ours);
        }
        Nodes { tls, root, members, _running: running }
    }

    /// A folder for the files of a test.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    pub(crate) fn members(&self) -> Vec<NewMember> {
        self.members.clone()
    }

    /// A further node, which has a certificate and no copies.
    pub(crate) fn host(&self, name: &str) -> Host {
        Host {
            node: name.parse().unwrap(),
            tls: Arc::new(Reloading::open(self.tls.node(name)).unwrap()),
            root: self.root().join(name),
            socket: self.root().join(format!("{name}-borrows")),
        }
    }

    /// The folders of a volume's copies.
    pub(crate) fn copies(&self, volume: Uuid) -> Vec<PathBuf> {
        let folders = NAMES.map(|node| self.root().join(node).join(volume.to_string()));
        folders.into_iter().filter(|folder| folder.exists()).collect()
    }
}

const NAMES: [&str; 2] = ["node-0", "node-1"];
