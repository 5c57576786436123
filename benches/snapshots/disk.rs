//! A served disk in one of the states that are compared.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use tempfile::TempDir;

use super::harness::load::{self, Sample};
use super::harness::scratch::{Program, Scratch, finish};
use super::harness::workload::Workload;
use super::harness::{Outcome, listening, machine};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Every block was written.
    Full,
    /// None was.
    Thin,
    /// A full disk got a snapshot, and then so many percent of its blocks were written.
    Changed(u64),
    /// As after a nightly backup: a quarter was written since the last snapshot, which was deleted after the next one.
    Merging,
    /// A new clone of a full disk.
    Clone,
    /// The same while it is filled.
    Filling,
    /// A full image of QEMU, of which a backup has begun.
    Qemu,
}

impl State {
    /// Whether a disk is still in this state after the workload.
    pub fn outlasts(self, workload: &Workload) -> bool {
        match self {
            State::Full => true,
            State::Merging | State::Filling => false,
            State::Thin | State::Changed(_) | State::Clone | State::Qemu => !workload.write,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            State::Full => "no snapshot",
            State::Thin => "new thin disk",
            State::Changed(0) => "after a snapshot",
            State::Changed(5) => "5 % written since",
            State::Changed(_) => "50 % written since",
            State::Merging => "during a nightly merge",
            State::Clone => "new clone",
            State::Filling => "clone during its fill",
            State::Qemu => "QEMU, copy-before-write",
        }
    }
}

pub struct Disk {
    // The program ends before its folder goes.
    program: Program,
    state: State,
    socket: PathBuf,
    size: u64,
    folder: TempDir,
}

impl Disk {
    pub fn make(state: State, scratch: &Scratch, size: u64) -> Outcome<Disk> {
        let folder = tempfile::tempdir_in(scratch.path())?;
        let (dir, socket) = (folder.path(), folder.path().join("s"));
        let program = if state == State::Qemu { qemu(dir, &socket, size)? } else { sealblk(dir, &socket, size)? };
        let mut disk = Disk { program, state, socket, size, folder };
        if !matches!(state, State::Thin | State::Qemu) {
            load::fill(&disk.socket, size)?;
        }
        match state {
            State::Changed(percent) => {
                disk.volume(&["snapshot", "monday"])?;
                load::scatter(&disk.socket, size, percent)?;
            }
            State::Merging => {
                disk.volume(&["snapshot", "monday"])?;
                load::scatter(&disk.socket, size, 25)?;
                disk.volume(&["snapshot", "tuesday"])?;
            }
            State::Clone | State::Filling => {
                disk.volume(&["snapshot", "monday"])?;
                disk.program.stop()?;
                disk.program = clone(disk.folder.path(), &disk.socket, state == State::Filling)?;
            }
            State::Full | State::Thin | State::Qemu => {}
        }
        scratch.sync()?;
        if state == State::Merging {
            disk.volume(&["delete-snapshot", "monday"])?;
        }
        Ok(disk)
    }

    pub fn run(&self, workload: &Workload, seconds: f64) -> Outcome<Sample> {
        let sample = load::run(&self.socket, self.size, workload, seconds, || machine::cpu_seconds(self.program.id()));
        if self.state == State::Merging && !self.volume(&["snapshots"])?.contains("deleted snapshots") {
            eprintln!("  the merge has ended before the measurement: give more MIB");
        }
        if self.state == State::Filling && !self.volume(&["status", "--json"])?.contains("origin") {
            eprintln!("  the fill has ended before the measurement: give more MIB");
        }
        sample.map_err(|error| self.program.told(error))
    }

    /// For how long a snapshot holds the requests of a workload.
    pub fn pause_ms(&self, workload: &Workload) -> Outcome<f64> {
        thread::scope(|scope| {
            let load = scope.spawn(|| load::run(&self.socket, self.size, workload, 2.0, || Ok(0.0)));
            thread::sleep(Duration::from_millis(500));
            let said = self.volume(&["snapshot", "now"])?;
            load.join().map_err(|_| "the load generator has panicked")??;
            let number = said.split_whitespace().rev().nth(1).and_then(|number| number.parse().ok());
            Ok(number.ok_or_else(|| format!("no pause in {said:?}"))?)
        })
    }

    /// Runs a subcommand of `sealblk volume` on this disk, and returns its output.
    fn volume(&self, arguments: &[&str]) -> Outcome<String> {
        let output =
            Command::new(SEALBLK).args(["volume", arguments[0]]).arg(&self.socket).args(&arguments[1..]).output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        if output.status.success() { Ok(text) } else { Err(text.into()) }
    }
}

fn sealblk(dir: &Path, socket: &Path, size: u64) -> Outcome<Program> {
    fs::write(dir.join("key"), (0..64).collect::<Vec<u8>>())?;
    let (volume, key) = (dir.join("disk"), format!("--key=file:{}", dir.join("key").display()));
    let mut create = Command::new(SEALBLK);
    finish(create.args(["volume", "create"]).arg(&volume).args(["--size", &size.to_string(), &key]), PACKAGE)?;
    let mut serve = Command::new(SEALBLK);
    serve.arg("serve").arg(volume).arg("--socket").arg(socket).arg(key).env("RUST_LOG", "error");
    listening::start("sealblk", serve, socket, dir, PACKAGE)
}

/// Makes and serves a clone of the disk in `dir`.
fn clone(dir: &Path, socket: &Path, fills: bool) -> Outcome<Program> {
    fs::write(dir.join("other"), (64..128).collect::<Vec<u8>>())?;
    let mut create = Command::new(SEALBLK);
    create.args(["volume", "clone", "disk@monday", "clone", "--key=file:other", "--source-key=file:key"]);
    finish(create.current_dir(dir), PACKAGE)?;
    let mut serve = Command::new(SEALBLK);
    serve.args(["serve", "clone", "--key=file:other", "--fill-after", if fills { "0s" } else { "24h" }, "--socket"]);
    serve.arg(socket).current_dir(dir).env("RUST_LOG", "error");
    listening::start("sealblk", serve, socket, dir, PACKAGE)
}

/// It does not encrypt, and so has less to do than sealblk.
fn qemu(dir: &Path, socket: &Path, size: u64) -> Outcome<Program> {
    let start = |exported: &str| {
        let mut command = Command::new("qemu-storage-daemon");
        for name in ["image", "backup"] {
            let path = dir.join(name).display().to_string();
            command.args([
                "--blockdev",
                &format!("driver=file,node-name={name},filename={path},cache.direct=on,aio=native"),
            ]);
        }
        if exported == "filter" {
            command.args(["--blockdev", "driver=copy-before-write,node-name=filter,file=image,target=backup"]);
        }
        let address = format!("addr.type=unix,addr.path={}", socket.display());
        command.args(["--export", &format!("vhost-user-blk,id=e,node-name={exported},{address},writable=on")]);
        // It leaves its socket behind.
        let _ = fs::remove_file(socket);
        listening::start("qemu", command, socket, dir, "qemu-system-common")
    };
    for name in ["image", "backup"] {
        File::create(dir.join(name))?.set_len(size)?;
    }
    let plain = start("image")?;
    load::fill(socket, size)?;
    plain.stop()?;
    start("filter")
}

const SEALBLK: &str = env!("CARGO_BIN_EXE_sealblk");
const PACKAGE: &str = "none: build sealblk";
