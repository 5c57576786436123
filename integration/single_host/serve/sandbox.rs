//! An attacker who has taken a server over reaches nothing else; and servers without privileges. Needs root.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use support::configuration::Configuration;
use support::confined::forbid;
use support::escape::{assert_confined, assert_no_escape};
use support::guest::Guest;
use support::loopback::run;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::process::Process;
use support::served::{Served, command};
use support::volume::Volume;
use tempfile::TempDir;

const SIZE: u64 = 16 << 20;
const NOBODY: u32 = 65534;

support::under_every_engine!(taken_over_server_reaches_only_its_volume);

fn taken_over_server_reaches_only_its_volume(configuration: Configuration) {
    let [volume, other] = [(); 2].map(|()| Volume::create(configuration, SIZE));
    let (folder, socket) = fresh_socket();
    let mut serve = command(&volume, &socket);
    let mut process = Process::start("serve", folder.path(), serve.env("SEALBLK_ESCAPE", other.folder()));
    let mut guest = Guest::connect(&socket);
    let data = pattern(1, 65536);
    guest.write(0, &data);
    assert_confined(process.pid());
    assert_no_escape(&mut process, other.folder(), &[]);
    assert!(guest.read(0, data.len()) == data, "the guest goes on");
    // A new virtual machine gets the disk, too.
    drop(guest);
    Guest::connect(&socket).write(65536, &data);
    process.terminate();
    assert!(!socket.exists());
    volume.assert_holds(65536, &data);
}

/// The threads of queues wait for the disk, and read what guests send.
#[test]
fn thread_that_hangs_at_the_start_loses_its_privileges_as_well() {
    let [volume, other] = [(); 2].map(|()| Volume::create(Configuration::USUAL, SIZE));
    fs::write(other.folder().join("slow"), "").expect("the sign to hang");
    let (folder, socket) = fresh_socket();
    let mut serve = command(&volume, &socket);
    let mut process = Process::start("serve", folder.path(), serve.env("SEALBLK_ESCAPE", other.folder()));
    process.await_line("nothing is served yet");
    let mut guest = Guest::connect(&socket);
    guest.write(0, &pattern(1, 4096));
    assert_confined(process.pid());
    assert_no_escape(&mut process, other.folder(), &[]);
    drop(guest);
    process.terminate();
}

/// The setting counts for the whole machine, so this test runs alone.
#[test]
fn hardened_kernel_leaves_io_uring_to_privileged_processes() {
    let setting = Setting::change("/proc/sys/kernel/io_uring_disabled", "1");
    let volume = Volume::create(Configuration::new("auto", true, 512), SIZE);
    let served = Served::start(&volume);
    served.guest().write(0, &pattern(1, 4096));
    drop(setting);
    let exit = served.terminate();
    exit.assert_clean();
    assert!(exit.stderr.contains("using threads"), "{}", exit.stderr);
    volume.assert_holds(0, &pattern(1, 4096));
}

/// A setting of the kernel, which is as it was when this is dropped.
struct Setting {
    path: &'static str,
    before: String,
}

impl Setting {
    fn change(path: &'static str, value: &str) -> Setting {
        let before = fs::read_to_string(path).expect("the present value");
        fs::write(path, value).expect("changing it");
        Setting { path, before }
    }
}

impl Drop for Setting {
    fn drop(&mut self) {
        fs::write(self.path, &self.before).expect("restoring it");
    }
}

#[test]
fn server_says_what_the_kernel_lacks_and_goes_on() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let (folder, socket) = fresh_socket();
    let mut serve = command(&volume, &socket);
    // SAFETY: the child makes one system call and touches no memory but its stack.
    unsafe { serve.pre_exec(|| forbid([libc::SYS_landlock_create_ruleset, libc::SYS_seccomp])) };
    let mut process = Process::start("serve", folder.path(), &mut serve);
    Guest::connect(&socket).write(0, &pattern(1, 4096));
    process.await_line("no Landlock");
    process.await_line("cannot restrict the system calls");
    process.terminate();
}

/// As after a restore, or under the user of the virtual machine monitor. Root keeps the one capability that it needs, and
/// still reaches only that volume.
#[test]
fn root_serves_volume_of_another_user() {
    let [volume, other] = [(); 2].map(|()| Volume::create(Configuration::USUAL, SIZE));
    // The sectors are elsewhere, in a folder that only that user can read.
    let elsewhere = volume.folder().join("elsewhere");
    fs::create_dir(&elsewhere).expect("a directory");
    fs::rename(volume.data_path(), elsewhere.join("data")).expect("moving the data");
    symlink(elsewhere.join("data"), volume.data_path()).expect("a link to the data");
    give_to_nobody(&volume);
    let (folder, socket) = fresh_socket();
    chown(folder.path(), Some(NOBODY), Some(NOBODY)).expect("another owner");
    let data = pattern(1, 65536);
    for read_only in [false, true] {
        let mut serve = command(&volume, &socket);
        serve.args(read_only.then_some("--read-only")).env("SEALBLK_ESCAPE", other.folder());
        let mut process = Process::start("serve", folder.path(), &mut serve);
        process.await_that("serves", |_| socket.exists());
        let mut guest = Guest::connect(&socket);
        if !read_only {
            guest.write(0, &data);
        }
        assert!(guest.read(0, data.len()) == data);
        assert_no_escape(&mut process, other.folder(), &[]);
        fs::remove_file(other.folder().join("now")).expect("the sign to begin");
        let mut status = Command::new(sealblk_program());
        let status = status.args(["volume", "status"]).arg(&socket).output().expect("running sealblk");
        assert!(status.status.success(), "{status:?}");
        drop(guest);
        assert!(!process.said().contains("cannot check"), "{}", process.said());
        process.terminate();
        assert!(!socket.exists());
    }
}

#[test]
fn ordinary_user_serves_own_volume() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    give_to_nobody(&volume);
    let (folder, socket) = fresh_socket();
    chown(folder.path(), Some(NOBODY), Some(NOBODY)).expect("another owner");
    // The user may not reach the folder of the program under test.
    let program = folder.path().join("sealblk");
    // By another process: one that a parallel test starts would inherit a descriptor for writing, and then it cannot be run.
    run(Command::new("cp").arg(sealblk_program()).arg(&program));
    let usual = command(&volume, &socket);
    let mut serve = Command::new(program);
    let process =
        Process::start("serve", folder.path(), serve.args(usual.get_args()).uid(NOBODY).gid(NOBODY).current_dir("/"));
    let mut guest = Guest::connect(&socket);
    guest.write(0, &pattern(1, 4096));
    assert_confined(process.pid());
    drop(guest);
    process.terminate();
    volume.assert_holds(0, &pattern(1, 4096));
}

#[test]
fn no_sandbox_keeps_privileges() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start_with(&volume, &["--no-sandbox"]);
    drop(served.guest());
    let status = fs::read_to_string(format!("/proc/{}/status", served.pid())).expect("its status");
    assert!(status.contains("NoNewPrivs:\t0") && status.contains("Seccomp:\t0"), "{status}");
    served.terminate().assert_clean();
}

fn fresh_socket() -> (TempDir, PathBuf) {
    let folder = TempDir::new().expect("a directory for the socket");
    let socket = folder.path().join("blk.sock");
    (folder, socket)
}

fn give_to_nobody(volume: &Volume) {
    run(Command::new("chown").args(["-R", &format!("{NOBODY}:{NOBODY}")]).arg(volume.folder()));
    fs::set_permissions(volume.folder(), Permissions::from_mode(0o700)).expect("its mode");
}
