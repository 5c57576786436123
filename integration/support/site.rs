//! A site of hosts, as processes on one machine. Each host has defaults, a folder of settings, a replica and upkeep.
//!
//! The host [`COMPUTE`] keeps no copies and never fails. Commands run there.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use super::PATIENCE;
use super::clones::write_image;
use super::nodes::{LocalNodes, PKI, Writer, free_ports, name, succeed};
use super::paths::sealblk_program;
use super::process::Process;
use ::process::wait::SHORT_WAITS;

/// Fields are dropped in this order: processes first.
pub struct Site {
    upkeep: Vec<Option<Process>>,
    nodes: LocalNodes,
    /// Has a folder for each host, in place of its /run/sealblk.
    run: TempDir,
    ports: Vec<u16>,
    /// The arguments of `sealblk upkeep`.
    policy: String,
    /// True if new processes wait as long as those of users do.
    pub real_waits: bool,
}

/// A replicated volume of the site.
#[derive(Clone)]
pub struct Disk {
    pub id: String,
    pub name: String,
    /// `None` for a volume without encryption.
    key: Option<PathBuf>,
}

impl Site {
    /// Sets up hosts whose views are in a folder. No process runs yet. `policy` has the arguments of `sealblk upkeep`.
    pub fn new(policy: &str) -> Site {
        let site = Site::with_view("file:../views", policy);
        fs::create_dir(site.path("views")).expect("a directory for views");
        site
    }

    /// The same with the views in another place.
    pub fn with_view(view: &str, policy: &str) -> Site {
        let site = Site {
            upkeep: (0..HOSTS).map(|_| None).collect(),
            nodes: LocalNodes::new(HOSTS),
            run: TempDir::new().expect("a directory for sockets, whose paths have to be short"),
            ports: free_ports(HOSTS),
            policy: policy.to_owned(),
            real_waits: false,
        };
        site.nodes.certify(PKI, (0..HOSTS).map(name));
        for host in 0..HOSTS {
            let settings = site.settings(host);
            fs::create_dir_all(settings.join("disks")).expect("a directory for settings");
            fs::create_dir(site.run_dir(host)).expect("a directory for sockets");
            let [cert, key, ca] = site.nodes.identity(host).map(|file| format!("../{}", file.display()));
            let defaults = format!("view: {view}\ntls-cert: {cert}\ntls-key: {key}\ntls-ca: {ca}\n");
            fs::write(settings.join("defaults.yaml"), defaults).expect("the defaults");
            let replica = format!("root: {}\n", site.root(host).display());
            fs::write(settings.join("replica.yaml"), replica).expect("the replica's settings");
        }
        site
    }

    /// Makes a wrapping key, and names it in the defaults of all hosts.
    pub fn share_wrapping_key(&self) {
        self.run("key generate --output wrapping.yaml");
        for host in 0..HOSTS {
            let file = self.settings(host).join("defaults.yaml");
            let defaults = fs::read_to_string(&file).expect("the defaults");
            fs::write(file, defaults + "wrapping-key: ../wrapping.yaml\n").expect("the defaults");
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.nodes.path(name)
    }

    /// The folder of a host's copies.
    pub fn root(&self, host: usize) -> PathBuf {
        self.path(&name(host))
    }

    /// What /run/sealblk is on a real host.
    pub fn run_dir(&self, host: usize) -> PathBuf {
        self.run.path().join(name(host))
    }

    /// What /etc/sealblk is on a real host.
    pub fn settings(&self, host: usize) -> PathBuf {
        self.path(&format!("etc-{}", name(host)))
    }

    pub fn address(&self, host: usize) -> String {
        format!("127.0.0.1:{}", self.ports[host])
    }

    /// `sealblk` with these words, on a host.
    pub fn command(&self, host: usize, words: &str) -> Command {
        self.command_of(Path::new(sealblk_program()), host, words)
    }

    /// Another program with these words, on a host.
    pub fn command_of(&self, program: &Path, host: usize, words: &str) -> Command {
        let mut words = words.split_whitespace();
        let mut command = self.nodes.command_of(program, words.next().expect("a command"));
        command.args(words).env("SEALBLK_DEFAULTS", self.settings(host).join("defaults.yaml"));
        if self.real_waits {
            command.env_remove(SHORT_WAITS);
        }
        command
    }

    /// `sealblk` in a mount namespace, in which the host's folders are `/etc/sealblk` and `/run/sealblk`.
    pub fn command_as_installed(&self, host: usize, words: &str) -> Command {
        let mut command = self.nodes.command_of(Path::new("unshare"), "--mount");
        command.args(["sh", "-ec", AS_INSTALLED, "sh"]).arg(self.settings(host)).arg(self.run_dir(host));
        command.arg(sealblk_program()).args(words.split_whitespace());
        command.env("SEALBLK_DEFAULTS", self.settings(host).join("defaults.yaml"));
        command
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn run(&self, words: &str) -> String {
        String::from_utf8(succeed(&mut self.command(COMPUTE, words)).stdout).expect("text")
    }

    /// Starts a command whose log a test reads.
    pub fn begin(&self, host: usize, words: &str) -> Process {
        let subcommand = words.split(' ').next().expect("a command");
        self.nodes.start(&format!("{subcommand}-{}", name(host)), &mut self.command(host, words))
    }

    pub fn start_replica(&mut self, host: usize) {
        self.nodes.start_replica(host, self.command(host, "replica"), &self.address(host));
    }

    /// Starts the replica of a host from another program.
    pub fn start_replica_of(&mut self, host: usize, program: &Path) {
        self.nodes.start_replica(host, self.nodes.command_of(program, "replica"), &self.address(host));
    }

    /// Starts the replica of a host with the protocol of version 0.6, which has no orders for upkeep.
    pub fn start_replica_without_upkeep(&mut self, host: usize) {
        let mut command = self.command(host, "replica");
        command.env("SEALBLK_PROTOCOL_MAX", "7");
        self.nodes.start_replica(host, command, &self.address(host));
    }

    /// Gives each of two hosts that were killed the address of the other.
    pub fn swap_addresses(&mut self, one: usize, other: usize) {
        self.ports.swap(one, other);
    }

    /// Gives a host that was killed another address.
    pub fn readdress(&mut self, host: usize) {
        self.ports[host] = free_ports(1)[0];
    }

    pub fn start_upkeep(&mut self, host: usize) {
        self.upkeep[host] = Some(self.nodes.start(&format!("upkeep-{}", name(host)), &mut self.upkeep_command(host)));
    }

    /// The same for an upkeep that tries to escape: see [`escape`](super::escape).
    pub fn start_upkeep_taken_over(&mut self, host: usize, folder: &Path) {
        self.upkeep[host] = Some(self.nodes.start("upkeep", self.upkeep_command(host).env("SEALBLK_ESCAPE", folder)));
    }

    fn upkeep_command(&self, host: usize) -> Command {
        let (settings, run) = (self.settings(host), self.run_dir(host));
        let words = format!("upkeep --settings {} --metrics-dir {} {}", settings.display(), run.display(), self.policy);
        self.command(host, &words)
    }

    /// Starts the replica and the upkeep of a host.
    pub fn boot(&mut self, host: usize) {
        self.start_replica(host);
        self.start_upkeep(host);
    }

    /// Kills the replica and the upkeep of a host.
    pub fn kill(&mut self, host: usize) {
        self.upkeep[host] = None;
        self.nodes.kill_replica(host);
    }

    /// The running `sealblk upkeep` of a host.
    pub fn upkeep(&mut self, host: usize) -> &mut Process {
        self.upkeep[host].as_mut().expect("it runs")
    }

    /// Runs `node add` for a host.
    pub fn enter(&self, host: usize) {
        self.run(&format!("node add {} {}", name(host), self.address(host)));
    }

    /// Creates a volume with copies on the hosts 0, 1 and 2, and a key of its own.
    pub fn create(&self, volume: &str, size_bytes: usize) -> Disk {
        self.make(volume, Some(self.new_key(volume)), &format!("create --size {size_bytes} --name {volume} --lease 1s"))
    }

    /// The same with content.
    pub fn create_with(&self, volume: &str, content: &[u8]) -> Disk {
        let disk = self.create(volume, content.len());
        self.import(&disk, content);
        disk
    }

    /// The same without encryption. Only a member can write such a volume, so the content comes from host 0.
    pub fn create_unencrypted(&self, volume: &str, content: &[u8]) -> Disk {
        let disk = self.make(volume, None, &format!("create --size {} --name {volume}", content.len()));
        write_image(&self.path("image"), content);
        succeed(&mut self.volume_command(0, "import", &disk, " image --raw"));
        disk
    }

    /// Clones the snapshot `v1` of a volume.
    pub fn clone_of(&self, parent: &Disk, volume: &str) -> Disk {
        let source_key = parent.key.as_ref().expect("an encrypted parent").display();
        let words = format!("clone {}@v1 {volume} --source-key file:{source_key}", parent.id);
        self.make(volume, Some(self.new_key(volume)), &words)
    }

    /// The same, on the nodes that the command chooses.
    pub fn clone_anywhere(&self, parent: &Disk, volume: &str) -> Disk {
        let source_key = parent.key.as_ref().expect("an encrypted parent").display();
        let words = format!("clone {}@v1 {volume} --source-key file:{source_key}", parent.id);
        self.make_anywhere(volume, Some(self.new_key(volume)), &words)
    }

    fn new_key(&self, volume: &str) -> PathBuf {
        let file = self.path(&format!("key-{volume}"));
        self.run(&format!("key generate --output {}", file.display()));
        file
    }

    fn make(&self, volume: &str, key: Option<PathBuf>, words: &str) -> Disk {
        let members: String = (0..3).map(|host| format!(" --member {}={}", name(host), self.address(host))).collect();
        self.make_anywhere(volume, key, &format!("{words}{members}"))
    }

    fn make_anywhere(&self, volume: &str, key: Option<PathBuf>, words: &str) -> Disk {
        let mut disk = Disk { id: String::new(), name: volume.to_owned(), key };
        // Only a member can create a volume without encryption.
        let mut command = self.command(0, &format!("volume {words} {}", disk.key_option()));
        let said = String::from_utf8(succeed(&mut command).stdout).expect("text");
        disk.id = said.split(' ').nth(2).expect("created volume ID on ...").to_owned();
        disk
    }

    /// `sealblk volume` for a disk, with its key. `more` follows the id at once.
    pub fn volume_command(&self, host: usize, subcommand: &str, disk: &Disk, more: &str) -> Command {
        let words = format!("volume {subcommand} {}{more} {} --root {}", disk.id, disk.key_option(), name(host));
        self.command(host, &words)
    }

    /// Runs such a command, which must succeed.
    pub fn volume(&self, subcommand: &str, disk: &Disk, more: &str) {
        succeed(&mut self.volume_command(COMPUTE, subcommand, disk, more));
    }

    pub fn import(&self, disk: &Disk, content: &[u8]) {
        write_image(&self.path("image"), content);
        self.volume("import", disk, " image --raw");
    }

    /// Checks every sector of a disk, or of its snapshot `@NAME`, as a host reads it.
    pub fn assert_has(&self, host: usize, disk: &Disk, at: &str, content: &[u8]) {
        let exported = succeed(&mut self.volume_command(host, "export", disk, &format!("{at} -"))).stdout;
        assert!(exported == content, "{}{at} has other content", disk.name);
    }

    /// Writes the settings file of a disk on a host. Returns that file.
    pub fn install(&self, host: usize, disk: &Disk) -> PathBuf {
        let mut key_file = disk.key.clone();
        // A host wraps only the keys among its settings by itself.
        if let Some(file) = key_file.as_mut().filter(|_| self.path("wrapping.yaml").exists()) {
            let own = self.settings(host).join(format!("{}.key", disk.name));
            fs::copy(&file, &own).expect("the disk's key");
            *file = own;
        }
        let key = key_file.map_or("no-encryption: true".to_owned(), |file| format!("key: file:{}", file.display()));
        let (socket, root) = (self.run_dir(host).join(&disk.name), self.root(host));
        let text = format!("id: {}\nsocket: {}\nroot: {}\n{key}\n", disk.id, socket.display(), root.display());
        let file = self.settings(host).join(format!("disks/{}.yaml", disk.name));
        fs::write(&file, text).expect("the disk's settings");
        fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("their mode");
        file
    }

    /// Installs a disk on a host, starts its service, and waits until a guest can connect.
    pub fn serve(&self, host: usize, disk: &Disk) -> Writer {
        let words = format!("serve --config {} --queues 4 --peer-timeout 2s", self.install(host, disk).display());
        Writer { process: self.begin(host, &words), socket: self.run_dir(host).join(&disk.name) }.serving()
    }

    /// The folder of a disk's copy on a host.
    pub fn copy(&self, host: usize, disk: &Disk) -> PathBuf {
        self.root(host).join(&disk.id)
    }

    /// What `volume list --all --json` prints.
    pub fn volumes(&self) -> Vec<Value> {
        serde_json::from_str(&self.run("volume list --all --json")).expect("a list in JSON")
    }

    /// Waits until `volume list --all` has this text, and returns the list.
    pub fn await_listed(&self, text: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let listed = self.run("volume list --all");
            if listed.contains(text) {
                return listed;
            }
            assert!(Instant::now() < deadline, "the list lacks {text:?}:\n{listed}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Waits until every volume has its copies on exactly these hosts, all in sync.
    pub fn await_all_on(&self, hosts: [usize; 3]) {
        let is_there = |volume: &Value| {
            let copies = volume["copies"].as_array().expect("a list of copies");
            let has_copy =
                |host| copies.iter().any(|copy| copy["node"] == name(host) && copy["condition"] == "in-sync");
            copies.len() == hosts.len() && hosts.into_iter().all(has_copy)
        };
        let deadline = Instant::now() + PATIENCE;
        while !self.volumes().iter().all(is_there) {
            assert!(Instant::now() < deadline, "not all are on {hosts:?}:\n{}", self.run("volume list --all"));
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

impl Disk {
    pub fn key_option(&self) -> String {
        match &self.key {
            Some(file) => format!("--key file:{}", file.display()),
            None => "--no-encryption".to_owned(),
        }
    }
}

/// The host without a replica.
pub const COMPUTE: usize = HOSTS - 1;
const HOSTS: usize = 7;
const AS_INSTALLED: &str = r#"
mount -t tmpfs tmpfs /run
mkdir -p /run/sealblk /run/etc/sealblk
mount -t overlay -o lowerdir=/run/etc:/etc overlay /etc
mount --bind "$1" /etc/sealblk
mount --bind "$2" /run/sealblk
shift 2
exec "$@"
"#;
