//! What several drives cost a guest with three copies. It needs root.
//!
//! The sound drives are folders of the root's file system, so that only sealblk makes the difference. A ratio below
//! [`RATIO_MIN`] fails the run.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `ROUNDS` | 7 | rounds |
//! | `SECONDS` | 1 | length of each measurement |
//! | `DIR` | the build's own temporary folder | where to put the disks |
//! | `SEALBLK` | the program of this build | the program to measure |

#![allow(clippy::disallowed_methods)]

#[path = "../harness/mod.rs"]
mod harness;
#[path = "../sums/pairs.rs"]
mod pairs;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::thread;
use std::time::{Duration, Instant};

use harness::load::{self, Flushing, Plan};
use harness::nodes::{COPIES, NAMES, Nodes};
use harness::scratch::{Program, Scratch, finish};
use harness::sealblk::{Sealblk, key};
use harness::setting::{number, text};
use harness::workload::{RANDOM_READ, RANDOM_WRITE, SEQUENTIAL_WRITE, Workload};
use harness::{Outcome, machine};
use pairs::{Pairs, Side};

fn main() -> ExitCode {
    match run() {
        Ok(misses) if misses.is_empty() => return ExitCode::SUCCESS,
        Ok(misses) => misses.iter().for_each(|miss| eprintln!("drives: target missed: {miss}")),
        Err(error) => eprintln!("drives: {error}"),
    }
    ExitCode::FAILURE
}

/// Returns the rows that have missed the target.
fn run() -> Outcome<Vec<String>> {
    let seconds = number("SECONDS", 1.0, 0.05, 3600.0)?;
    let plan =
        |workload: Workload| Plan { workload, flushing: Flushing::Never, warm_up_seconds: seconds / 2.0, seconds };
    let mut pairs = Pairs::new(number("ROUNDS", 7.0, 1.0, 1000.0)? as usize, RATIO_MIN);
    let place = text("DIR")?.map_or_else(|| env!("CARGO_TARGET_TMPDIR").into(), PathBuf::from);
    let scratch = Scratch::create(&place, 16 * SIZE)?;
    let folder = scratch.path();
    let nodes = Nodes::start(&Sealblk::under_test()?, folder)?;
    println!("{}, Linux {}; {seconds} s each: median (smallest..largest)", machine::processor(), machine::kernel());

    let in_root = Served::start(&nodes, folder, "root", SIZE)?;
    let failing = Drive::of_loop_device(folder, NAMES[1])?;
    let victim = Served::start(&nodes, folder, "victim", VICTIM_SIZE)?;
    let mut drives = Vec::new();
    let mut on_drives = Vec::new();
    for name in ["a", "b", "c"] {
        for node in &NAMES[..COPIES] {
            drives.push(Drive::of_folder(folder, node, name)?);
        }
        on_drives.push(Served::start(&nodes, folder, name, SIZE)?);
    }
    scratch.sync()?;

    pairs.begin("copies on further drives, as a multiple of copies in the roots".to_owned());
    for workload in [RANDOM_READ, RANDOM_WRITE, SEQUENTIAL_WRITE] {
        pairs.measure(workload.name, |side| {
            let disk = if side == Side::Baseline { &in_root } else { &on_drives[0] };
            disk.rate(&plan(workload))
        })?;
    }
    pairs.begin("three guests while the fourth drive of a node hangs, as a multiple of before".to_owned());
    pairs.measure(RANDOM_WRITE.name, |side| {
        let _frozen = (side == Side::Subject).then(|| failing.freeze()).transpose()?;
        let _guest = load::write_blocks(&victim.socket, VICTIM_SIZE, 512)?;
        on_drives.iter().map(|disk| disk.rate(&plan(RANDOM_WRITE))).sum()
    })?;
    Ok(pairs.misses())
}

/// A full disk that the first node serves.
struct Served {
    program: Program,
    socket: PathBuf,
}

impl Served {
    fn start(nodes: &Nodes, folder: &Path, name: &str, size: u64) -> Outcome<Served> {
        let keys = folder.join(format!("key-of-{name}"));
        fs::create_dir(&keys)?;
        let key = key(&keys, 1)?;
        let socket = folder.join(format!("{name}.sock"));
        let program = nodes.serve(&nodes.create(size, &key, &[])?, &key, &socket)?;
        load::fill(&socket, size)?;
        Ok(Served { program, socket })
    }

    /// Requests a second. A disk that has lost a copy would be faster, so that is an error.
    fn rate(&self, plan: &Plan) -> Outcome<f64> {
        let measured = load::measure(&self.socket, SIZE, plan, || Ok(())).map_err(|error| self.program.told(error))?;
        let copies = admin::client::volume_status(&self.socket)?.and_then(|status| status.copies);
        if copies.is_none_or(|copies| copies.in_sync < COPIES) {
            return Err(self.program.told("a copy has fallen behind"));
        }
        Ok(measured.window.rate())
    }
}

/// The mount point of a drive, until this is dropped.
struct Drive(PathBuf);

/// A drive whose writes hang, until this is dropped.
struct Frozen<'a>(&'a Drive);

impl Drive {
    fn of_folder(folder: &Path, node: &str, name: &str) -> Outcome<Drive> {
        let source = folder.join(format!("{node}-{name}"));
        fs::create_dir(&source)?;
        Drive::mount("bind", &source, folder.join(format!("{node}/_drives/default/{name}")))
    }

    fn of_loop_device(folder: &Path, node: &str) -> Outcome<Drive> {
        let image = folder.join("failing.img");
        File::create(&image)?.set_len(8 * VICTIM_SIZE)?;
        finish(Command::new("mkfs.ext4").arg("-q").arg(&image), "e2fsprogs")?;
        Drive::mount("loop", &image, folder.join(format!("{node}/_drives/default/failing")))
    }

    /// Mounts a drive, and waits until its replica has found it.
    fn mount(option: &str, source: &Path, place: PathBuf) -> Outcome<Drive> {
        fs::create_dir_all(&place)?;
        finish(Command::new("mount").args(["-o", option]).arg(source).arg(&place), "mount")?;
        let drive = Drive(place);
        let root = drive.0.ancestors().nth(3).ok_or("a drive without a root")?;
        let deadline = Instant::now() + Duration::from_secs(30);
        while Instant::now() < deadline {
            let status = admin::client::replica_status(root)?.ok_or("the replica has ended")?;
            if status.drives.iter().any(|found| drive.0.ends_with(found.name.to_string()) && found.fault.is_none()) {
                return Ok(drive);
            }
            thread::sleep(Duration::from_millis(50));
        }
        Err("the replica does not find a drive".into())
    }

    fn freeze(&self) -> Outcome<Frozen<'_>> {
        finish(Command::new("fsfreeze").arg("--freeze").arg(&self.0), "util-linux")?;
        Ok(Frozen(self))
    }
}

impl Drop for Drive {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0.0).status();
    }
}

const RATIO_MIN: f64 = 0.9;
const SIZE: u64 = 512 << 20;
const VICTIM_SIZE: u64 = 32 << 20;
