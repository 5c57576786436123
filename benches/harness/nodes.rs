//! Three nodes on the loopback interface, volumes with a copy on each, and two more nodes without copies.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::link::Link;
use super::scratch::{Program, finish};
use super::sealblk::{PACKAGE, Sealblk};
use super::{Outcome, listening};

/// The replicas of three nodes. Commands run on the first node.
pub struct Nodes {
    sealblk: Sealblk,
    folder: PathBuf,
    /// Where each node's replica listens.
    addresses: Vec<String>,
    pub replicas: Vec<Program>,
    /// The links through which the nodes are reached, if any.
    links: Vec<Link>,
}

impl Nodes {
    /// Makes the certificates in `folder`, and starts the replicas.
    pub fn start(sealblk: &Sealblk, folder: &Path) -> Outcome<Nodes> {
        let mut bootstrap = sealblk.command(&["tls", "bootstrap"]);
        bootstrap.args(NAMES.map(|name| format!("--node={name}"))).arg(folder.join("tls"));
        finish(&mut bootstrap, PACKAGE)?;
        fs::create_dir(folder.join("views"))?;

        let mut nodes = Nodes {
            sealblk: sealblk.clone(),
            folder: folder.to_owned(),
            addresses: Vec::new(),
            replicas: Vec::new(),
            links: Vec::new(),
        };
        for name in NAMES {
            fs::create_dir(folder.join(name))?;
            nodes.addresses.push(format!("127.0.0.1:{}", free_port()?));
        }
        for _ in 0..COPIES {
            nodes.start_next_replica()?;
        }
        Ok(nodes)
    }

    /// Kills the replica of the last node with SIGKILL.
    pub fn kill_last_replica(&mut self) -> Outcome<()> {
        drop(self.replicas.pop());
        // A socket that is left over would look as if the next replica listened already.
        let root = self.folder.join(NAMES[self.replicas.len()]);
        Ok(fs::remove_file(root.join(CONTROL_SOCKET))?)
    }

    /// Starts the replica of the first node that has none.
    pub fn start_next_replica(&mut self) -> Outcome<()> {
        let index = self.replicas.len();
        let name = NAMES[index];
        let root = self.folder.join(name);
        let mut replica = self.command_on(name, &["replica", "--listen", &self.addresses[index]]);
        replica.arg("--root").arg(&root);
        self.replicas.push(listening::start(name, replica, &root.join(CONTROL_SOCKET), &self.folder, PACKAGE)?);
        Ok(())
    }

    /// Creates a volume with further `options` of `volume create`, and returns the folder of its copy on the first node.
    pub fn create(&self, size: u64, key: &str, options: &[&str]) -> Outcome<PathBuf> {
        let mut create = self.command(&["volume", "create", "--size", &size.to_string(), "--key", key]);
        self.make_volume(create.args(self.member_options()).args(options))
    }

    /// The options that put the copies of a new volume on the first three nodes.
    pub fn member_options(&self) -> Vec<String> {
        (0..COPIES).map(|index| format!("--member={}", self.member(index))).collect()
    }

    /// The name and the address of a node, as commands take them.
    pub fn member(&self, index: usize) -> String {
        let address = self.links.get(index).map_or(&self.addresses[index], |link| &link.address);
        format!("{}={address}", NAMES[index])
    }

    /// Lets the volumes that are created from now on reach their copies with this round trip.
    pub fn set_round_trip(&mut self, round_trip: Duration) -> Outcome<()> {
        self.links = self.addresses.iter().map(|address| Link::to(address, round_trip)).collect::<Outcome<_>>()?;
        Ok(())
    }

    /// Clones a snapshot, and returns the folder of the clone's copy on the first node.
    pub fn clone(&self, snapshot: &str, source_key: &str, key: &str) -> Outcome<PathBuf> {
        let mut clone = self.command(&["volume", "clone", snapshot, "clone", "--source-key", source_key, "--key", key]);
        self.make_volume(clone.arg("--root").arg(self.folder.join(NAMES[0])))
    }

    /// Serves a volume from its copy on the first node, and waits until the server listens.
    pub fn serve(&self, copy: &Path, key: &str, socket: &Path) -> Outcome<Program> {
        listening::start("serve", self.serve_command(copy, key, socket), socket, &self.folder, PACKAGE)
    }

    /// The command that serves a volume from its copy on the first node. A clone is not filled.
    pub fn serve_command(&self, copy: &Path, key: &str, socket: &Path) -> Command {
        let mut serve = self.command(&["serve", "--key", key, "--fill-after", "24h"]);
        serve.arg(copy).arg("--socket").arg(socket);
        serve
    }

    /// Serves the volume that `copy` belongs to on the node without copies.
    pub fn serve_without_copy(&self, copy: &Path, key: &str, socket: &Path) -> Outcome<Program> {
        let id = copy.file_name().ok_or("a copy without a name")?;
        let mut serve = self.command_on(WITHOUT_COPY, &["serve", "--key", key, &self.view_option()]);
        serve.arg("--id").arg(id).arg("--root").arg(self.folder.join(WITHOUT_COPY));
        serve.arg("--socket").arg(socket);
        listening::start("serve", serve, socket, &self.folder, PACKAGE)
    }

    /// Runs a command that makes a volume, and returns the folder of its copy on the first node.
    pub fn make_volume(&self, command: &mut Command) -> Outcome<PathBuf> {
        let before = self.copies()?;
        finish(command, PACKAGE)?;
        Ok(self.copies()?.into_iter().find(|copy| !before.contains(copy)).ok_or("no copy was made")?)
    }

    /// The folders of the copies on the first node.
    fn copies(&self) -> Outcome<Vec<PathBuf>> {
        let folders = fs::read_dir(self.folder.join(NAMES[0]))?.filter_map(Result::ok).map(|entry| entry.path());
        Ok(folders.filter(|path| path.join("volume.json").exists()).collect())
    }

    /// A command on the first node.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.command_on(NAMES[0], arguments);
        command.arg(self.view_option());
        command
    }

    fn command_on(&self, node: &str, arguments: &[&str]) -> Command {
        let tls = self.folder.join("tls");
        let mut command = self.sealblk.command(arguments);
        command.arg("--tls-cert").arg(tls.join(node).join("cert.pem"));
        command.arg("--tls-key").arg(tls.join(node).join("key.pem"));
        command.arg("--tls-ca").arg(tls.join("ca.pem"));
        command
    }

    fn view_option(&self) -> String {
        format!("--view=file:{}", self.folder.join("views").display())
    }
}

/// A free port of the loopback interface.
pub fn free_port() -> Outcome<u16> {
    Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port())
}

/// How many copies each volume has.
pub const COPIES: usize = 3;
pub const NAMES: [&str; 5] = ["node-0", "node-1", "node-2", "node-3", "node-4"];
const WITHOUT_COPY: &str = NAMES[COPIES];
/// The socket of a replica, in its root.
const CONTROL_SOCKET: &str = ".control";
