//! Live migration: a guest moves from one QEMU to another, and its disk from one back end to another, while it writes,
//! reads and compares files.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::PATIENCE;
use super::machine::{Machine, RunningMachine, Start};

/// A guest at work on its disk. `migration.sh` is its side.
pub struct Guest(RunningMachine);

/// A guest on its way. If it does not get there, it goes on at the source.
pub struct Migration {
    source: RunningMachine,
    target: RunningMachine,
    _folder: TempDir,
}

/// How long a guest stood still while it moved.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// What QEMU calls the downtime: until the source had sent everything.
    pub downtime: Duration,
    /// Until the target had started the queues of the disk.
    pub total: Duration,
}

impl Guest {
    /// Boots it on a back end whose disk is empty.
    pub fn boot(disk: &Path) -> Guest {
        Guest::boot_with(disk, "empty", &["make", "mount", "answers"])
    }

    /// Boots it on the disk of a guest that was killed.
    pub fn boot_again(disk: &Path) -> Guest {
        Guest::boot_with(disk, "used", &["mount", "answer", "answers"])
    }

    fn boot_with(disk: &Path, state: &str, steps: &[&str]) -> Guest {
        let mut machine = machine(disk).boot();
        machine.booted();
        machine.answer_to("disk", state);
        machine.all_ok(steps);
        machine.asked("move");
        Guest(machine)
    }

    /// Moves it to another back end of its disk, where it must go on.
    pub fn move_to(self, disk: &Path) -> (Guest, Pause) {
        let mut migration = self.begin_to_move(disk);
        let pause = migration.arrive();
        let mut guest = migration.leave();
        guest.assert_works();
        (guest, pause)
    }

    /// Begins to move it.
    pub fn begin_to_move(self, disk: &Path) -> Migration {
        self.begin(disk, BYTES_PER_SECOND, false)
    }

    /// Begins to move it, until the source has stopped and the target has not started. [`Migration::switch_over`] goes on.
    pub fn begin_to_switch_over(self, disk: &Path) -> Migration {
        let mut migration = self.begin(disk, BYTES_PER_SECOND, true);
        migration.await_that(|state| state["status"] == "pre-switchover");
        migration
    }

    /// Begins to move it, with so few bytes a second that it does not arrive by itself.
    pub fn begin_to_move_slowly(self, disk: &Path) -> Migration {
        let mut migration = self.begin(disk, BYTES_PER_SECOND_SLOW, false);
        migration.await_that(|state| state["ram"]["transferred"].as_u64().is_some_and(|bytes| bytes > 1 << 20));
        migration
    }

    fn begin(self, disk: &Path, bytes_per_second: u64, waits_before_switchover: bool) -> Migration {
        let (mut source, mut target) = (self.0, machine(disk).await_guest());
        let folder = TempDir::new().expect("a directory for the migration's socket");
        let address = format!("unix:{}", folder.path().join("guest").display());
        target.monitor().execute("migrate-incoming", json!({ "uri": address })).expect("the target listens");
        let monitor = source.monitor();
        let capabilities = json!({ "capabilities": [
            { "capability": "events", "state": true },
            { "capability": "pause-before-switchover", "state": waits_before_switchover },
        ] });
        monitor.execute("migrate-set-capabilities", capabilities).expect("capabilities");
        let parameters = json!({ "max-bandwidth": bytes_per_second, "downtime-limit": DOWNTIME_MAX_MS });
        monitor.execute("migrate-set-parameters", parameters).expect("limits");
        monitor.execute("migrate", json!({ "uri": address })).expect("the migration begins");
        Migration { source, target, _folder: folder }
    }

    /// Checks that its disk answers.
    pub fn assert_works(&mut self) {
        assert_works(&mut self.0);
    }

    /// Has it turn the write cache of its disk off.
    pub fn choose_write_through(&mut self) {
        self.0.answer("write-through");
        assert_eq!(self.0.ok("cache"), "write through");
        self.0.asked("move");
    }

    /// Has it make [`UNFLUSHED_WRITES`] writes, one after the other.
    pub fn write_without_flush(&mut self) {
        self.0.answer(&format!("unflushed-{UNFLUSHED_WRITES}"));
        self.0.ok("unflushed");
        self.0.asked("move");
    }

    /// Ends its work. Whatever it has written must be there, and its file system in order.
    pub fn end(mut self) {
        self.0.answer("no more");
        self.0.all_ok(&["fio", "unmount", "fsck"]);
        self.0.done();
    }
}

impl Migration {
    /// Goes on where [`Guest::begin_to_switch_over`] has waited.
    pub fn switch_over(&mut self) {
        let state = json!({ "state": "pre-switchover" });
        self.source.monitor().execute("migrate-continue", state).expect("the migration goes on");
    }

    /// Checks that the guest's disk answers at the target. The source stays, too.
    pub fn assert_arrived(&mut self) {
        assert_works(&mut self.target);
    }

    /// The same, at the source.
    pub fn assert_returned(&mut self) {
        assert_works(&mut self.source);
    }

    /// Waits until the target runs the guest, without a limit on the bytes a second. The source stands still.
    pub fn arrive(&mut self) -> Pause {
        let sent = self.send_all();
        assert_eq!(sent["status"], "completed", "{sent}");
        self.target.monitor().await_status("running");
        let running = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("a clock that is set");
        let downtime = Duration::from_millis(sent["downtime"].as_u64().expect("a downtime"));
        let events = self.source.monitor().events();
        let completed = events.iter().rfind(|event| event.data["status"] == "completed").expect("its last event");
        Pause { downtime, total: running.saturating_sub(completed.time) + downtime }
    }

    /// Lets the source send the guest without a limit on the bytes a second, and returns QEMU's report. The target may end:
    /// QEMU 7.2 does if the guest needs a disk whose back end has just gone.
    pub fn send_all(&mut self) -> Value {
        let parameters = json!({ "max-bandwidth": BYTES_PER_SECOND });
        self.source.monitor().execute("migrate-set-parameters", parameters).expect("no limit");
        self.await_end()
    }

    /// Ends the source. The guest stays at the target.
    pub fn leave(mut self) -> Guest {
        self.source.leave_to(&mut self.target);
        Guest(self.target)
    }

    /// Ends the target where the guest has arrived, and lets it go on at the source, where it must work.
    pub fn go_back(mut self) -> Guest {
        self.kill_target();
        self.resume_source();
        self.stay()
    }

    /// Ends the guest's work at the source, as [`Guest::end`] does. The target stays.
    pub fn end_source(self) -> RunningMachine {
        Guest(self.source).end();
        self.target
    }

    /// Lets the guest go on at the source, too.
    pub fn resume_source(&mut self) {
        self.source.monitor().execute("cont", json!({})).expect("the source goes on");
    }

    /// Ends the target as a power failure does.
    pub fn kill_target(&mut self) {
        self.target.cut_power();
    }

    /// Waits until the source has sent everything or has given up, and returns QEMU's report.
    pub fn await_end(&mut self) -> Value {
        self.await_that(|state| match state["status"].as_str() {
            // The downtime comes a moment later.
            Some("completed") => state["downtime"].as_u64().is_some_and(|ms| ms > 0),
            status => matches!(status, Some("failed" | "cancelled")),
        })
    }

    /// Gives up on the migration.
    pub fn cancel(&mut self) {
        self.source.monitor().execute("migrate_cancel", json!({})).expect("the migration can be cancelled");
    }

    /// The guest is still at the source, where it must work.
    pub fn stay(mut self) -> Guest {
        self.source.monitor().await_status("running");
        let mut guest = Guest(self.source);
        guest.assert_works();
        guest
    }

    fn await_that(&mut self, is_so: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let state = self.source.monitor().execute("query-migrate", json!({})).expect("the migration's state");
            if is_so(&state) {
                return state;
            }
            assert!(Instant::now() < deadline, "the migration does not go on: {state}");
            thread::sleep(Duration::from_millis(5));
        }
    }
}

fn assert_works(machine: &mut RunningMachine) {
    machine.answer("again");
    machine.ok("answers");
    machine.asked("move");
}

fn machine(disk: &Path) -> Machine<'_> {
    Machine { disk, queues: 2, start: Start::Kernel, job: include_str!("migration.sh") }
}

pub const UNFLUSHED_WRITES: u64 = 200;
/// QEMU stops the guest when it expects to send the rest of its memory in this time.
const DOWNTIME_MAX_MS: u64 = 50;
const BYTES_PER_SECOND: u64 = 8 << 30;
const BYTES_PER_SECOND_SLOW: u64 = 4 << 20;
