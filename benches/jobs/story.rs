//! The life of one disk, in which each job runs once.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::harness::nodes::{COPIES, NAMES, Nodes};
use crate::harness::scratch::{Program, Scratch, finish};
use crate::harness::sealblk::{PACKAGE, Sealblk, key};
use crate::harness::{Outcome, load};
use crate::timing::{Files, Timing, dd_seconds};

/// Two images of random data, in memory.
pub struct Images {
    scratch: Scratch,
    data_bytes: u64,
}

/// The disk of a story, and what is measured.
#[derive(Clone, Copy, Default)]
pub struct Setup {
    pub size_bytes: u64,
    /// `None` if the nodes need no relay.
    pub round_trip: Option<Duration>,
    pub runs_dd: bool,
    /// True if the jobs run, too, that have no counterpart in `dd`.
    pub has_all_jobs: bool,
}

/// Five nodes, and a disk with copies on three of them.
pub struct Story<'a> {
    sealblk: &'a Sealblk,
    images: &'a Images,
    setup: Setup,
    nodes: Nodes,
    key: String,
    /// The folder of the copy on the first node.
    copy: PathBuf,
    socket: PathBuf,
    timings: RefCell<Vec<Timing>>,
    scratch: Scratch,
}

impl Images {
    pub fn new(data_bytes: u64) -> Outcome<Images> {
        Ok(Images { scratch: Scratch::create(Path::new("/dev/shm"), 2 * data_bytes)?, data_bytes })
    }

    fn path(&self, name: &str) -> Outcome<PathBuf> {
        let path = self.scratch.path().join(name);
        if !path.exists() {
            io::copy(&mut File::open("/dev/urandom")?.take(self.data_bytes), &mut File::create(&path)?)?;
        }
        Ok(path)
    }
}

impl<'a> Story<'a> {
    pub fn new(sealblk: &'a Sealblk, place: &Path, images: &'a Images, setup: Setup) -> Outcome<Story<'a>> {
        let scratch = Scratch::create(place, FILES_MAX * images.data_bytes)?;
        let mut nodes = Nodes::start(sealblk, scratch.path())?;
        for _ in COPIES..NAMES.len() {
            nodes.start_next_replica()?;
        }
        if let Some(round_trip) = setup.round_trip {
            nodes.set_round_trip(round_trip)?;
        }
        let key = key(scratch.path(), 0)?;
        let copy = nodes.create(setup.size_bytes, &key, &[])?;
        let socket = scratch.path().join("blk.sock");
        Ok(Story { sealblk, images, setup, nodes, key, copy, socket, timings: RefCell::default(), scratch })
    }

    pub fn run(self) -> Outcome<Vec<Timing>> {
        self.time("import", Files { read: 0, written: 3 }, &mut self.import("first")?)?;
        let exported = self.scratch.path().join("exported");
        self.time("export", Files { read: 1, written: 1 }, self.on_copy(&["volume", "export"]).arg(&exported))?;
        fs::remove_file(exported)?;

        let server = self.serve()?;
        self.time("scrub", Files { read: 3, written: 0 }, &mut self.on_socket("scrub", &[]))?;
        self.time(
            "new copy",
            Files { read: 1, written: 1 },
            &mut self.on_socket("add-member", &[&self.nodes.member(3), "--wait"]),
        )?;
        self.time(
            "move",
            Files { read: 1, written: 1 },
            &mut self.on_socket("move", &[NAMES[3], &self.nodes.member(4)]),
        )?;
        finish(&mut self.on_socket("remove-member", &[NAMES[4]]), PACKAGE)?;
        self.back_up_and_restore()?;
        self.fill_a_clone()?;
        server.stop()?;

        if self.setup.has_all_jobs {
            finish(&mut self.import("second")?, PACKAGE)?;
            let mut revert = self.on_copy(&["volume", "revert"]);
            self.time_alone("revert", || finish(revert.arg(SNAPSHOT), PACKAGE))?;
            let server = self.serve()?;
            self.time_alone("merge", || {
                finish(&mut self.on_socket("delete-snapshot", &[SNAPSHOT, "--wait"]), PACKAGE)
            })?;
            self.crash(server)?;
        }
        Ok(self.timings.take())
    }

    fn back_up_and_restore(&self) -> Outcome<()> {
        let target = self.scratch.path().join("target");
        fs::create_dir(&target)?;
        self.time(
            "backup",
            Files { read: 1, written: 1 },
            self.on_copy(&["backup", "create", "--key-is-saved"]).arg(&target),
        )?;
        let mut restore =
            self.nodes.command(&["backup", "restore", "--no-service", "--name=restored", "--key", &self.key]);
        restore.arg(self.copy.file_name().ok_or("a copy without a name")?).arg(&target);
        restore.arg("--root").arg(self.scratch.path().join(NAMES[0])).args(self.nodes.member_options());
        self.time("restore", Files { read: 1, written: 3 }, &mut restore)
    }

    fn fill_a_clone(&self) -> Outcome<()> {
        finish(&mut self.on_socket("snapshot", &[SNAPSHOT]), PACKAGE)?;
        let new_key = key(self.scratch.path(), 1)?;
        let clone = self.nodes.clone(&format!("{}@{SNAPSHOT}", self.copy.display()), &self.key, &new_key)?;
        self.time(
            "fill",
            Files { read: 1, written: 3 },
            self.nodes.command(&["volume", "fill", "--key", &new_key]).arg(clone),
        )
    }

    /// Kills the server after scattered writes, and times the next one until all copies are equal.
    fn crash(&self, server: Program) -> Outcome<()> {
        let guest = load::write_blocks(&self.socket, self.setup.size_bytes, BLOCKS_BEFORE_CRASH)?;
        drop(server);
        drop(guest);
        fs::remove_file(&self.socket)?;
        self.time_alone("comparison after a crash", || {
            let server = self.serve()?;
            let began = Instant::now();
            while !self.is_recovered()? {
                if began.elapsed() > RECOVERY_TIME_MAX {
                    return Err(server.told("the copies are not in sync"));
                }
                thread::sleep(Duration::from_millis(50));
            }
            Ok(())
        })
    }

    fn is_recovered(&self) -> Outcome<bool> {
        let status: Value = serde_json::from_slice(&self.on_socket("status", &["--json"]).output()?.stdout)?;
        let is_served = status["source"] == "writer" && status["writable"] == true;
        Ok(is_served && status["in_sync"] == COPIES && status["unreconciled_regions"] == 0)
    }

    /// Starts the server, and has it claim the disk.
    fn serve(&self) -> Outcome<Program> {
        let server = self.nodes.serve(&self.copy, &self.key, &self.socket)?;
        load::write_blocks(&self.socket, 4096, 1)?;
        Ok(server)
    }

    fn import(&self, image: &str) -> Outcome<Command> {
        let mut import = self.on_copy(&["volume", "import", "--raw"]);
        import.arg(self.images.path(image)?);
        Ok(import)
    }

    fn on_copy(&self, arguments: &[&str]) -> Command {
        let mut command = self.nodes.command(arguments);
        command.args(["--key", &self.key]).arg(&self.copy);
        command
    }

    fn on_socket(&self, verb: &str, arguments: &[&str]) -> Command {
        let mut command = self.sealblk.command(&["volume", verb]);
        command.arg(&self.socket).args(arguments);
        command
    }

    fn time(&self, job: &'static str, files: Files, command: &mut Command) -> Outcome<()> {
        let dd = || dd_seconds(files, &self.images.path("first")?, self.scratch.path());
        let dd_seconds = self.setup.runs_dd.then(dd).transpose()?;
        let timing = Timing::of(job, || finish(command, PACKAGE))?;
        self.timings.borrow_mut().push(Timing { dd_seconds, ..timing });
        Ok(())
    }

    fn time_alone(&self, job: &'static str, work: impl FnOnce() -> Outcome<()>) -> Outcome<()> {
        let timing = Timing::of(job, work)?;
        self.timings.borrow_mut().push(timing);
        Ok(())
    }
}

const SNAPSHOT: &str = "image";
/// How many times the data is on the drive at most.
const FILES_MAX: u64 = 18;
const BLOCKS_BEFORE_CRASH: usize = 2000;
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(120);
