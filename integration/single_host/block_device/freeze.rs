//! A file system that is frozen for a snapshot is always thawed.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use block_device::DeviceError;
use block_device::freeze::{Freezer, Frozen};
use process::probe;
use support::configuration::Configuration;
use support::loopback::{self, run};
use support::mapped::{Application, Mapped};
use support::paths::sealblk_program;
use support::process::Process;
use support::served::Served;
use support::volume::Volume;
use support::{PATIENCE, wait_until};

/// Fields are dropped in this order.
struct Fixture {
    mapped: Mapped,
    served: Served,
    volume: Volume,
}

impl Fixture {
    fn start() -> Fixture {
        let volume = Volume::create(Configuration::USUAL, 64 << 20);
        let served = Served::start(&volume);
        let mapped = Mapped::start(served.socket());
        mapped.mount_new_ext4();
        Fixture { mapped, served, volume }
    }

    fn marker(&self) -> PathBuf {
        self.volume.folder().join("frozen")
    }

    fn freezer(&self) -> Freezer {
        Freezer { program: sealblk_program().into(), device: self.mapped.device, marker: self.marker() }
    }

    fn freeze(&self, time: Duration) -> Result<Frozen, DeviceError> {
        self.freezer().freeze(time)
    }

    /// The id of the helper's process.
    fn helper(&self) -> Option<String> {
        let mut search = Command::new("pgrep");
        search.args(["--parent", &std::process::id().to_string(), "--full", "^sealblk freeze$"]);
        String::from_utf8(search.output().unwrap().stdout).unwrap().lines().next().map(str::to_owned)
    }

    /// A frozen ext4 has no journal to replay.
    fn is_frozen(&self) -> bool {
        !run(Command::new("dumpe2fs").arg("-h").arg(self.mapped.device.path())).contains("needs_recovery")
    }
}

#[test]
fn application_waits_for_the_thaw_even_if_the_helper_is_killed() {
    let fixture = Fixture::start();
    let application = Application::start(&fixture.mapped.dir());
    for is_killed in [false, true] {
        application.await_progress();
        let frozen = fixture.freeze(PATIENCE).unwrap();
        assert!(fixture.is_frozen());
        if is_killed {
            run(Command::new("kill").arg("-KILL").arg(fixture.helper().unwrap()));
            wait_until("the helper's end", || fixture.freezer().is_abandoned());
        }
        let flushed = application.flushed();
        wait_until("an application that waits", || probe::waits_for_thaw(std::process::id()));
        // The last file may have been written, and not been counted yet.
        assert!(application.flushed() <= flushed + 1);
        assert_eq!(frozen.thaw().len(), usize::from(is_killed));
        assert!(!fixture.marker().exists());
    }
    application.await_progress();
    application.finish().assert_in(&fixture.mapped.dir());
}

#[test]
fn freeze_that_is_late_leaves_the_file_system_thawed() {
    let fixture = Fixture::start();
    fs::write(fixture.mapped.dir().join("changed"), "text").unwrap();
    fixture.served.signal(libc::SIGSTOP);
    let refusal = fixture.freeze(Duration::from_millis(300)).map(drop);
    fixture.served.signal(libc::SIGCONT);
    assert!(matches!(refusal, Err(DeviceError::NotFrozen { .. })));
    wait_until("the helper's end", || fixture.helper().is_none());
    assert!(!fixture.is_frozen() && !fixture.marker().exists());
}

#[test]
fn freeze_of_another_program_is_left_to_that_program() {
    let fixture = Fixture::start();
    let dir = fixture.mapped.dir();
    let _by_backup = loopback::Frozen::freeze(&dir);
    drop(fixture.freeze(PATIENCE).unwrap());
    assert!(fixture.is_frozen());
}

#[test]
fn helper_outlasts_the_signals_that_end_a_service() {
    let fixture = Fixture::start();
    let frozen = fixture.freeze(PATIENCE).unwrap();
    for signal in ["TERM", "INT", "HUP", "QUIT", "USR1", "TSTP"] {
        run(Command::new("kill").args(["-s", signal]).arg(fixture.helper().unwrap()));
    }
    assert_eq!(frozen.thaw(), [""; 0]);
    assert!(!fixture.is_frozen());
}

#[test]
fn file_system_is_found_under_another_name_in_another_namespace() {
    let fixture = Fixture::start();
    fixture.mapped.unmount();
    let script = r#"
        mount -t tmpfs tmpfs "$2" && cp --archive "$1" "$2/disk" && mkdir "$2/data" && mount "$2/disk" "$2/data"
        echo mounted >&2 && exec sleep infinity"#;
    let mut container = Command::new("unshare");
    container.args(["--mount", "sh", "-ec", script, "sh"]).arg(fixture.mapped.device.path()).arg(fixture.mapped.dir());
    let mut container = Process::start("container", fixture.volume.folder(), &mut container);
    container.await_line("mounted");
    assert!(!fixture.is_frozen());
    let frozen = fixture.freeze(PATIENCE).unwrap();
    assert!(fixture.is_frozen());
    assert_eq!(frozen.thaw(), [""; 0]);
    assert!(!fixture.is_frozen());
}

#[test]
fn file_system_that_cannot_be_frozen_is_synced() {
    let fixture = Fixture::start();
    fs::write(fixture.mapped.dir().join("unflushed"), "text").unwrap();
    let mut snapshot = Command::new("setpriv");
    snapshot.args(["--bounding-set=-sys_admin", sealblk_program(), "volume", "snapshot"]);
    let output = snapshot.arg(fixture.served.socket()).arg("monday").output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("was synced, and not frozen"), "{said}");
    let content = run(Command::new("debugfs").args(["-R", "cat /unflushed"]).arg(fixture.mapped.device.path()));
    assert_eq!(content.trim(), "text");
}

/// The driver of release 0.7.0 starts today's program as its helper, until the driver is restarted.
#[test]
fn helper_freezes_a_folder_for_an_earlier_caller() {
    let fixture = Fixture::start();
    let mut helper = Command::new(sealblk_program());
    helper.args(["freeze", "--"]).arg(fixture.mapped.dir()).arg(fixture.marker());
    let mut helper = helper.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut answers = BufReader::new(helper.stdout.take().unwrap()).lines();
    assert_eq!(answers.next().unwrap().unwrap(), "frozen");
    assert!(fixture.is_frozen());
    assert!(helper.wait().unwrap().success());
    assert!(!fixture.is_frozen());
}
