//! A file system that is frozen for a snapshot is always thawed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use block_device::DeviceError;
use block_device::freeze::{self, Frozen};
use process::probe;
use support::configuration::Configuration;
use support::loopback::{self, run};
use support::mapped::{Application, Mapped};
use support::paths::sealblk_program;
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

    fn freeze(&self, time: Duration) -> Result<Frozen, DeviceError> {
        Frozen::new(Path::new(sealblk_program()), &self.mapped.dir(), &self.marker(), time)
    }

    /// The id of the helper's process.
    fn helper(&self) -> Option<String> {
        let pattern = format!("freeze -- .* {}", self.marker().display());
        let found = Command::new("pgrep").args(["--full", &pattern]).output().unwrap();
        String::from_utf8(found.stdout).unwrap().lines().next().map(str::to_owned)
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
            wait_until("the helper's end", || freeze::is_abandoned(&fixture.marker()));
        }
        let flushed = application.flushed();
        wait_until("an application that waits", || probe::waits_for_thaw(std::process::id()));
        // The last file may have been written, and not been counted yet.
        assert!(application.flushed() <= flushed + 1);
        drop(frozen);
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
