//! Four booted hosts in one network, on which root can log in to each other.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use support::gentle_load::GentleLoad;
use support::guest::Guest;
use support::host::check;
use support::pattern::pattern;
use tempfile::TempDir;

use super::super::Host;
use super::super::copies::{ETCD_PACKAGES, THREE_HOSTS, blocks};

/// Four hosts with the package and Debian's etcd. The last one has the switch between them.
pub struct Site {
    pub hosts: Vec<Host>,
    _layer: TempDir,
}

impl Site {
    pub fn boot() -> Site {
        Site::boot_debian("debian-etcd", ETCD_PACKAGES)
    }

    /// Boots the hosts with the Debian of this name, which has these packages.
    pub fn boot_debian(name: &str, packages: &str) -> Site {
        let layer = tempfile::tempdir().unwrap();
        fs::create_dir(layer.path().join("etc")).unwrap();
        fs::write(layer.path().join("etc/hosts"), "127.0.0.1 localhost\n").unwrap();
        let boot = |_| {
            let host = Host(support::host::Host::boot_with(name, packages, layer.path().to_str().unwrap()));
            host.install_package();
            host
        };
        let site = Site { hosts: (A..=D).map(boot).collect(), _layer: layer };
        site.hosts[D].run(&format!("ip link add lan up address {} type bridge", mac_address(D)));
        site.hosts[D].run("ip address add 10.0.0.4/24 dev lan");
        for host in A..D {
            site.connect(host);
        }
        site.share_ssh_key();
        site
    }

    /// Boots the hosts, and makes a site of the first three, as the manual says.
    pub fn of_three() -> Site {
        let site = Site::boot();
        site.set_up();
        site
    }

    pub fn set_up(&self) {
        let [setup] = blocks(THREE_HOSTS, "Set up the site");
        setup.lines().for_each(|command| _ = self.run(A, command));
    }

    /// Adds a disk, and writes to its last MiB.
    pub fn add_disk(&self, host: usize, disk: &str) {
        self.run(host, &format!("sealblk disk add {disk} --size 4M"));
        let mut guest = Guest::connect(&self.socket(host, disk));
        guest.write(DATA_OFFSET, &pattern(1, DATA_BYTES));
        guest.flush();
    }

    pub fn assert_has_data(&self, host: usize, disk: &str) {
        assert!(Guest::connect(&self.socket(host, disk)).read(DATA_OFFSET, DATA_BYTES) == pattern(1, DATA_BYTES));
    }

    /// Starts a guest that writes and checks the first blocks of a disk.
    pub fn load(&self, host: usize, disk: &str) -> GentleLoad {
        GentleLoad::start(&self.socket(host, disk))
    }

    pub fn socket(&self, host: usize, disk: &str) -> PathBuf {
        self.hosts[host].path(&format!("run/sealblk/{disk}"))
    }

    /// Waits until the status has a remedy that begins in this way, and returns it.
    pub fn remedy(&self, host: usize, beginning: &str) -> String {
        let mut found = None;
        patiently(beginning, || {
            found = self.remedies(host).into_iter().find(|remedy| remedy.starts_with(beginning));
            found.is_some()
        });
        found.unwrap()
    }

    fn share_ssh_key(&self) {
        self.hosts[A].run("ssh-keygen -q -t ed25519 -N '' -f /key");
        let [private, public] = ["cat /key", "cat /key.pub"].map(|command| self.hosts[A].run(command));
        for host in &self.hosts {
            host.run("mkdir -p /root/.ssh");
            host.write("root/.ssh/id_ed25519", &private);
            host.write("root/.ssh/authorized_keys", &public);
            host.write("root/.ssh/config", SSH_SETTINGS);
            host.run("chmod -R go= /root/.ssh && systemctl start ssh");
        }
    }

    pub fn connect(&self, host: usize) {
        // Open connections keep the network of a dead host alive, and that would still answer for its addresses.
        let port = format!("port{host}");
        self.hosts[D].run(&format!("ip link delete {port} || true"));
        let mut cable = Command::new("nsenter");
        cable.args(["--net", "--target", self.hosts[D].systemd(), "ip", "link", "add", &port, "up", "master", "lan"]);
        cable.args(["type", "veth", "peer", "name", "lan", "address", &mac_address(host)]);
        cable.args(["netns", self.hosts[host].systemd()]);
        check(&cable.output().unwrap());
        // Connections come from the first address, which is not the node's.
        for number in [host + 101, host + 1] {
            self.hosts[host].run(&format!("ip address add 10.0.0.{number}/24 dev lan && ip link set lan up"));
        }
    }

    /// Cuts the power of a host, and boots it again.
    pub fn reboot(&mut self, host: usize) {
        self.hosts[host].cut_power();
        self.hosts[host].0.boot_again_in_any_state();
        self.connect(host);
    }

    /// Boots a host that is off. [`connect`](Self::connect) gives it its network.
    pub fn boot_without_network(&mut self, host: usize) {
        self.hosts[host].0.boot_again_in_any_state();
    }

    /// Runs a command line on a host, and prints it with its output.
    pub fn output(&self, host: usize, line: &str) -> Output {
        let begun = Instant::now();
        let output = self.hosts[host].command(line).output().unwrap();
        let said = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text)).concat();
        println!("$ {line}    # {:.1?}\n{said}", begun.elapsed());
        output
    }

    pub fn run(&self, host: usize, line: &str) -> String {
        check(&self.output(host, line))
    }

    /// Runs a command line that must fail, and returns its error.
    pub fn fail(&self, host: usize, line: &str) -> String {
        let output = self.output(host, line);
        assert!(!output.status.success(), "{line}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    pub fn status(&self, host: usize) -> Value {
        let output = self.hosts[host].command("sealblk status --json").output().unwrap();
        let status: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(status["ok"], output.status.success(), "{status:#}");
        status
    }

    /// The remedies of all problems, except for a lack of space on the machine that runs the test.
    pub fn remedies(&self, host: usize) -> Vec<String> {
        let status = self.status(host);
        let problems = status["problems"].as_array().unwrap().iter().filter(|problem| problem["kind"] != "space");
        problems.map(|problem| problem["remedy"].as_str().unwrap().to_owned()).collect()
    }

    /// Waits until a disk has three copies in sync.
    pub fn await_three_copies(&self, host: usize, disk: &str) {
        patiently("third copy", || {
            self.hosts[host].run(&format!("sealblk disk status {disk} || true")).contains("in sync       3 of 3")
        });
        self.run(host, &format!("sealblk disk status {disk}"));
    }

    pub fn voters(&self, host: usize) -> String {
        let status = self.status(host);
        let voters = status["etcd_members"].as_array().unwrap().iter().filter(|member| member["votes"] == true);
        voters.map(|member| member["member"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    pub fn await_well(&self, hosts: &[usize]) {
        for &host in hosts {
            let deadline = Instant::now() + PATIENCE;
            while !self.remedies(host).is_empty() && Instant::now() < deadline {
                thread::sleep(INTERVAL);
            }
            if Instant::now() >= deadline {
                self.run(host, "sealblk status");
            }
        }
    }
}

/// The hardware address of a host. It outlasts a reboot, as the other hosts remember it.
fn mac_address(host: usize) -> String {
    format!("02:00:00:00:00:{:02x}", host + 1)
}

pub fn patiently(what: &str, mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_done() {
        assert!(Instant::now() < deadline, "no {what}");
        thread::sleep(INTERVAL);
    }
}

pub const A: usize = 0;
pub const B: usize = 1;
pub const C: usize = 2;
pub const D: usize = 3;
const DATA_OFFSET: u64 = 3 << 20;
const DATA_BYTES: usize = 65536;
const PATIENCE: Duration = Duration::from_secs(90);
const INTERVAL: Duration = Duration::from_millis(500);

const SSH_SETTINGS: &str = "BatchMode yes\nStrictHostKeyChecking accept-new\nLogLevel ERROR\n";
