//! A Debian with systemd, in namespaces of its own.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, Output, Stdio};
use std::thread;
use std::time::Duration;

use block_device::loop_device::LoopDevice;
use block_device::mapping::{Mapping, MappingState};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::wait_until;
use crate::network::Network;
use crate::paths::{repository, scratch_folder, sealblk_program, target_folder};

/// A clean Debian, whose first process is systemd.
pub struct Host {
    process: Child,
    boot: Command,
    folder: TempDir,
    systemd: String,
}

impl Host {
    /// Boots the Debian of this name, which is made with these packages if it is not there yet.
    pub fn boot(name: &str, packages: &str) -> Host {
        Host::boot_with(name, packages, "")
    }

    /// The same with the files of the folder `layer`.
    pub fn boot_with(name: &str, packages: &str, layer: &str) -> Host {
        Host::boot_by(script(name, packages), layer)
    }

    /// Boots a Debian with etcd as a node of a network. Before each boot, a shell command runs in the host's root folder.
    pub fn boot_as_node(network: &Network, node: usize, layer: &str, before_boot: &str) -> Host {
        make_debian("debian-etcd", ETCD_PACKAGES);
        let mut boot = script("debian-etcd", ETCD_PACKAGES);
        network.enter(node, &mut boot);
        boot.env("KEEP_NETWORK", "yes").env("BEFORE_BOOT", before_boot);
        Host::boot_by(boot, layer)
    }

    fn boot_by(mut boot: Command, layer: &str) -> Host {
        let folder = tempfile::tempdir_in(scratch_folder()).unwrap();
        boot.arg(folder.path()).arg(layer);
        let mut host = Host { process: boot.spawn().unwrap(), boot, folder, systemd: String::new() };
        host.await_systemd();
        host.await_running();
        host
    }

    /// Ends all its processes at once, as a power failure does.
    pub fn cut_power(&mut self) {
        let devices = self.block_devices();
        if matches!(self.process.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.process), Signal::TERM);
        }
        let _ = self.process.wait();
        // The kernel outlasts the host, and would keep these.
        for device in devices {
            device.stacked().into_iter().chain([device]).for_each(|device| drop(device.detach_when_unused()));
        }
    }

    /// The devices of its mapped disks, and of its driver.
    fn block_devices(&self) -> Vec<LoopDevice> {
        let disks = fs::read_dir(self.path("run/sealblk/csi")).into_iter().flatten().flatten();
        let folders = disks.map(|disk| disk.path()).chain([self.path("run/sealblk")]);
        let device_of = |mapping: Mapping| match mapping.state() {
            MappingState::Working(device) | MappingState::Broken(device) => Some(device),
            MappingState::Absent | MappingState::Changing => None,
        };
        folders.flat_map(|folder| Mapping::all_in(&folder)).filter_map(device_of).collect()
    }

    /// Has systemd shut the host down in order. The power goes when systemd has stopped all units, and would end
    /// the remaining processes.
    pub fn shut_down(&mut self) {
        self.begin_shutdown();
        self.await_shutdown();
    }

    pub fn begin_shutdown(&self) {
        self.run("systemctl start --no-block --job-mode replace-irreversibly reboot.target");
    }

    pub fn await_shutdown(&mut self) {
        let name = format!("/proc/{}/comm", self.systemd);
        wait_until("the end of all units", || fs::read_to_string(&name).unwrap_or_default() != "systemd\n");
        self.cut_power();
    }

    /// Boots it after [`Host::cut_power`] or [`Host::shut_down`].
    pub fn boot_again(&mut self) {
        self.boot_again_in_any_state();
        self.await_running();
    }

    /// As [`Host::boot_again`], for a host whose services fail until the test has given it a network.
    pub fn boot_again_in_any_state(&mut self) {
        fs::remove_file(self.folder.path().join("pid")).unwrap();
        self.process = self.boot.spawn().unwrap();
        self.await_systemd();
        wait_until("systemd", || self.path("run/systemd/private").exists());
    }

    fn await_systemd(&mut self) {
        self.systemd.clear();
        // The first time it has to be made.
        while self.systemd.is_empty() {
            assert!(self.process.try_wait().unwrap().is_none(), "the host did not start");
            thread::sleep(Duration::from_millis(50));
            self.systemd = fs::read_to_string(self.folder.path().join("pid")).unwrap_or_default().trim().to_owned();
        }
    }

    fn await_running(&self) {
        wait_until("the host", || {
            self.command("systemctl is-system-running --wait").output().unwrap().stdout == b"running\n"
        });
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn run(&self, command: &str) -> String {
        check(&self.command(command).output().unwrap())
    }

    pub fn command(&self, command: &str) -> Command {
        let mut shell = self.enter("sh");
        shell.args(["-c", command]);
        shell
    }

    pub fn enter(&self, program: &str) -> Command {
        // With a bare name and another PATH, Rust forks, which is slow in a test whose drives lie in its memory.
        let mut enter = Command::new("/usr/bin/nsenter");
        enter.args(["--all", "--root", "--wd", "--target", &self.systemd, program]);
        enter.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("LC_ALL", "C.UTF-8").stdin(Stdio::null());
        enter
    }

    /// The process id of its systemd.
    pub fn systemd(&self) -> &str {
        &self.systemd
    }

    /// A file of the host, as it is found from outside.
    pub fn path(&self, path: &str) -> PathBuf {
        Path::new("/proc").join(&self.systemd).join("root").join(path)
    }

    /// The folder with all that the host has written to its system's drive. It outlasts a power cut.
    pub fn drive(&self) -> PathBuf {
        self.folder.path().join("upper")
    }

    pub fn write(&self, path: &str, text: &str) {
        fs::write(self.path(path), text).unwrap();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if thread::panicking() {
            let log = self.command(LOOK_BACK).output();
            eprintln!("--- the host's log ---\n{}", log.map_or_else(|error| error.to_string(), |output| text(&output)));
        }
        self.cut_power();
    }
}

/// What a failed test shows of each host. Of etcd, it has only what systemd says.
const LOOK_BACK: &str = "systemctl --failed; systemctl list-jobs; systemctl status 'sealblk*' --lines 0 | grep ─
    journalctl --boot --no-hostname --output short-monotonic --unit 'sealblk*' --unit etcd | grep --invert-match ' etcd\\['";

/// Makes what [`Host::boot`] needs, for tests without a way to the mirror.
pub fn make_debian(name: &str, packages: &str) {
    assert!(script(name, packages).status().unwrap().success());
}

fn script(name: &str, packages: &str) -> Command {
    let mut boot = Command::new("setpriv");
    // Ends the host also when this process dies.
    boot.args(["--pdeathsig", "TERM", concat!(env!("CARGO_MANIFEST_DIR"), "/support/host/boot")]);
    boot.arg(target_folder().join(name)).arg(packages).stdin(Stdio::null());
    boot
}

/// Copies the package of the program under test, which is made once in a run.
pub fn copy_package_to(destination: &Path) {
    let package = scratch_folder().join("sealblk.deb").display().to_string();
    let made_in = format!("{package}.run");
    let lock = File::create(format!("{package}.lock")).unwrap();
    lock.lock().unwrap();
    // Under `cargo test`, all tests of a run are in one process.
    let run = env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| process::id().to_string());
    if fs::read_to_string(&made_in).unwrap_or_default() != run {
        let mut make = Command::new("make");
        make.arg("deb").arg(format!("PROGRAM={}", sealblk_program()));
        make.arg(format!("PACKAGE={package}")).env_remove("MAKEFLAGS");
        make.arg("PACKAGE_OPTIONS=--fast --compress-type=gz --compress-system");
        make.current_dir(repository());
        check(&make.output().unwrap());
        fs::write(&made_in, run).unwrap();
    }
    fs::copy(package, destination).unwrap();
    lock.unlock().unwrap();
}

/// The output of a command, which must have succeeded.
pub fn check(output: &Output) -> String {
    assert!(output.status.success(), "{}{}", text(output), String::from_utf8_lossy(&output.stderr));
    text(output)
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Of the Debian `debian-host`.
pub const PACKAGES: &str = "apt,systemd,dbus,man-db,bash-completion,zsh,fish,strace,procps,e2fsprogs,xfsprogs,udev";
/// Of the Debian `debian-etcd`.
pub const ETCD_PACKAGES: &str = "systemd,dbus,iproute2,mawk,strace,etcd-server,openssh-server,openssl";
