//! Disks that all read one image, each with a process that serves it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use tempfile::TempDir;

use super::harness::load::{self, Sample};
use super::harness::scratch::{Program, Scratch, finish};
use super::harness::statistics::Spread;
use super::harness::workload::Workload;
use super::harness::{Outcome, listening, machine};

/// A full volume that no process writes.
pub struct Image {
    folder: PathBuf,
    size: u64,
}

/// Served disks that are measured together.
pub struct Machines {
    // The programs end before their folder goes.
    disks: Vec<Disk>,
    size: u64,
    folder: TempDir,
}

struct Disk {
    program: Program,
    socket: PathBuf,
}

impl Image {
    pub fn make(scratch: &Scratch, size: u64) -> Outcome<Image> {
        let image = Image { folder: scratch.path().to_owned(), size };
        fs::write(image.folder.join("key"), (0..64).collect::<Vec<u8>>())?;
        fs::write(image.folder.join("other"), (64..128).collect::<Vec<u8>>())?;
        image.run(&["volume", "create", "image", "--size", &size.to_string(), "--key=file:key"])?;
        let mut machines = image.no_machines()?;
        machines.start(image.command(&["serve", "image", "--key=file:key"]))?;
        load::fill(&machines.disks[0].socket, size)?;
        machines.disks.remove(0).program.stop()?;
        Ok(image)
    }

    /// Serves the image itself so many times, with further arguments.
    pub fn read_only(&self, count: usize, arguments: &[&str]) -> Outcome<Machines> {
        let mut machines = self.no_machines()?;
        for _ in 0..count {
            let mut serve = self.command(&["serve", "image", "--key=file:key", "--read-only"]);
            serve.args(arguments);
            machines.start(serve)?;
        }
        Ok(machines)
    }

    /// Serves so many new clones, which are not filled. The image must have its snapshot.
    pub fn clones(&self, count: usize) -> Outcome<Machines> {
        let mut machines = self.no_machines()?;
        for index in 0..count {
            let clone = format!("clone-{index}");
            self.run(&["volume", "clone", "image@v1", &clone, "--key=file:other", "--source-key=file:key"])?;
            machines.start(self.command(&["serve", &clone, "--key=file:other", "--fill-after=24h"]))?;
        }
        Ok(machines)
    }

    /// Takes the snapshot that clones are made from.
    pub fn take_snapshot(&self) -> Outcome<()> {
        self.run(&["volume", "snapshot", "image", "v1"])
    }

    fn no_machines(&self) -> Outcome<Machines> {
        Ok(Machines { disks: Vec::new(), size: self.size, folder: tempfile::tempdir_in(&self.folder)? })
    }

    fn run(&self, arguments: &[&str]) -> Outcome<()> {
        finish(&mut self.command(arguments), PACKAGE)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sealblk"));
        command.args(arguments).current_dir(&self.folder).env("RUST_LOG", "error");
        command
    }
}

impl Machines {
    /// Runs the workload on all disks at once. The rate is their sum, and the other figures are those of the median
    /// disk.
    pub fn run(&self, workload: &Workload, seconds: f64) -> Outcome<Sample> {
        let samples = thread::scope(|scope| {
            let start = |disk| scope.spawn(move || Disk::run(disk, self.size, workload, seconds));
            let threads: Vec<_> = self.disks.iter().map(start).collect();
            let samples = threads.into_iter().map(|thread| thread.join().map_err(|_| "a load has panicked")?);
            samples.collect::<Outcome<Vec<Sample>>>()
        })?;
        Ok(Sample {
            operations: samples.iter().map(|sample| sample.operations).sum(),
            p50_us: Spread::of(samples.iter().map(|sample| sample.p50_us)).median,
            cpu_per_gib: Spread::of(samples.iter().map(|sample| sample.cpu_per_gib)).median,
        })
    }

    fn start(&mut self, mut serve: Command) -> Outcome<()> {
        let folder: &Path = self.folder.path();
        let name = format!("disk-{}", self.disks.len());
        let socket = folder.join(&name);
        serve.arg("--socket").arg(&socket);
        self.disks.push(Disk { program: listening::start(&name, serve, &socket, folder, PACKAGE)?, socket });
        Ok(())
    }
}

impl Disk {
    fn run(&self, size: u64, workload: &Workload, seconds: f64) -> Outcome<Sample> {
        let sample = load::run(&self.socket, size, workload, seconds, || machine::cpu_seconds(self.program.id()));
        sample.map_err(|error| self.program.told(error))
    }
}

const PACKAGE: &str = "none: build sealblk";
