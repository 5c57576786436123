//! Makes, fills, starts and measures the back ends.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use super::ceph;
use super::harness::disks::Disk;
use super::harness::drive::Drive;
use super::harness::load::{self, Measurement, Plan};
use super::harness::nodes::{COPIES, Nodes};
use super::harness::scratch::{Program, Scratch, finish};
use super::harness::sealblk::{PACKAGE, Sealblk, key};
use super::harness::{Outcome, listening, machine};
use super::kind::Kind;

/// A running back end.
pub struct Backend {
    pub kind: Kind,
    /// The limits have three disks, and each other back end one.
    disks: Vec<Served>,
    drive: Option<Drive>,
}

/// The result of one back end in one round.
#[derive(Clone, Copy)]
pub struct Figures {
    /// Requests a second. For the limit, this is the mean of its disks.
    pub rate: f64,
    /// The 99th percentile of the latency. For the limit, this is that of the slowest disk.
    pub p99_us: f64,
    /// Processor time of all processes for one request. For the limit, that is one request to each disk.
    pub cpu_us: f64,
    /// Flushes of the drive a second, divided by the number of copies. None if the kernel does not count them.
    pub flushes: Option<f64>,
}

impl Backend {
    /// Makes the back end in `scratch`, starts it, and fills its disk if that is to be full.
    pub fn start(kind: Kind, sealblk: &Sealblk, scratch: &Scratch, disk: &Disk) -> Outcome<Backend> {
        let count = if matches!(kind, Kind::Limit | Kind::FlushedLimit) { COPIES } else { 1 };
        let mut disks = Vec::new();
        for index in 0..count {
            let folder = scratch.path().join(format!("{}-{index}", kind.id()));
            fs::create_dir(&folder)?;
            disks.push(Served::start(kind, sealblk, &folder, disk)?);
        }
        Ok(Backend { kind, disks, drive: Drive::below(scratch.path()) })
    }

    /// Runs `plan` on all its disks at once.
    pub fn run(&self, plan: &Plan) -> Outcome<Figures> {
        let drive = self.drive.as_ref();
        let measurements = thread::scope(|scope| {
            let flushers: Vec<_> = self.flushed().map(|disk| scope.spawn(|| disk.flush_each_second(plan))).collect();
            let threads: Vec<_> = self.disks.iter().map(|disk| scope.spawn(move || disk.run(plan, drive))).collect();
            for flusher in flushers {
                flusher.join().map_err(|_| "a flush has panicked")??;
            }
            let results = threads.into_iter().map(|thread| thread.join().map_err(|_| "a load has panicked")?);
            results.collect::<Outcome<Vec<_>>>()
        })?;
        let mut figures = Figures { rate: 0.0, p99_us: 0.0, cpu_us: 0.0, flushes: None };
        for Measurement { window, p99_us, .. } in &measurements {
            let cpu_seconds = window.after.cpu_seconds - window.before.cpu_seconds;
            figures.rate += window.rate() / measurements.len() as f64;
            figures.p99_us = figures.p99_us.max(*p99_us);
            figures.cpu_us += cpu_seconds * 1e6 / window.requests as f64;
        }
        // All disks share the drive, so each window has the flushes of all.
        let window = &measurements[0].window;
        if let (Some(before), Some(after)) = (window.before.flushes, window.after.flushes) {
            figures.flushes = Some((after - before) as f64 / window.seconds / self.kind.copies() as f64);
        }
        Ok(figures)
    }

    /// The disks whose files the benchmark itself flushes.
    fn flushed(&self) -> impl Iterator<Item = &Served> {
        self.disks.iter().filter(|_| self.kind == Kind::FlushedLimit)
    }
}

/// A disk behind a socket.
struct Served {
    size: u64,
    socket: PathBuf,
    /// The program that serves the disk is the first.
    programs: Vec<Program>,
}

/// What the kernel has counted so far.
struct Counters {
    /// Of all programs of a disk.
    cpu_seconds: f64,
    /// Of the drive.
    flushes: Option<u64>,
}

impl Served {
    fn start(kind: Kind, sealblk: &Sealblk, folder: &Path, disk: &Disk) -> Outcome<Served> {
        let socket = folder.join("blk.sock");
        let size = disk.size;
        let programs = match kind {
            Kind::Limit | Kind::FlushedLimit | Kind::OneCopy => plain(sealblk, folder, &socket, size)?,
            Kind::ThreeCopies | Kind::Before | Kind::Remote => three_copies(kind, sealblk, folder, &socket, size)?,
            Kind::Clone => clone(sealblk, folder, &socket, size)?,
            Kind::Ceph => ceph::start(folder, &socket, size)?,
        };
        let served = Served { size, socket, programs };
        if disk.is_full && kind != Kind::Clone {
            load::fill(&served.socket, size).map_err(|error| served.told(error))?;
        }
        Ok(served)
    }

    fn run(&self, plan: &Plan, drive: Option<&Drive>) -> Outcome<Measurement<Counters>> {
        load::measure(&self.socket, self.size, plan, || self.counters(drive)).map_err(|error| self.told(error))
    }

    /// Flushes the file of a plain disk once a second, for as long as `plan` runs.
    fn flush_each_second(&self, plan: &Plan) -> Outcome<()> {
        let data = File::open(self.socket.with_file_name("volume").join("data"))?;
        let began = Instant::now();
        let seconds = (plan.warm_up_seconds + plan.seconds).round() as u32;
        for second in 0..seconds {
            // A load may begin at any time between two checkpoints.
            let due = began + Duration::from_secs_f64(f64::from(second) + 0.5);
            thread::sleep(due.saturating_duration_since(Instant::now()));
            data.sync_data()?;
        }
        Ok(())
    }

    fn counters(&self, drive: Option<&Drive>) -> Outcome<Counters> {
        let cpu_seconds = self.programs.iter().map(|program| machine::cpu_seconds(program.id())).sum::<Outcome<_>>()?;
        let flushes = drive.map(Drive::flushes).transpose()?;
        Ok(Counters { cpu_seconds, flushes })
    }

    /// Adds to an error what the programs have printed.
    fn told(&self, mut error: Box<dyn std::error::Error + Send + Sync>) -> Box<dyn std::error::Error + Send + Sync> {
        for program in &self.programs {
            error = program.told(error);
        }
        error
    }
}

fn plain(sealblk: &Sealblk, folder: &Path, socket: &Path, size: u64) -> Outcome<Vec<Program>> {
    let volume = folder.join("volume");
    let key = key(folder, 0)?;
    let mut create = sealblk.command(&["volume", "create", "--size", &size.to_string(), "--key", &key]);
    finish(create.arg(&volume), PACKAGE)?;
    let mut serve = sealblk.command(&["serve", "--key", &key]);
    serve.arg(&volume).arg("--socket").arg(socket);
    Ok(vec![listening::start("serve", serve, socket, folder, PACKAGE)?])
}

fn three_copies(kind: Kind, sealblk: &Sealblk, folder: &Path, socket: &Path, size: u64) -> Outcome<Vec<Program>> {
    let nodes = Nodes::start(sealblk, folder)?;
    let key = key(folder, 0)?;
    let copy = nodes.create(size, &key, &[])?;
    let serve = match kind {
        Kind::Remote => nodes.serve_without_copy(&copy, &key, socket)?,
        _ => nodes.serve(&copy, &key, socket)?,
    };
    let mut programs = vec![serve];
    programs.extend(nodes.replicas);
    Ok(programs)
}

/// A new clone of a full volume. Both have a copy on the node that serves the clone.
fn clone(sealblk: &Sealblk, folder: &Path, socket: &Path, size: u64) -> Outcome<Vec<Program>> {
    let nodes = Nodes::start(sealblk, folder)?;
    let parent_key = key(folder, 0)?;
    let parent = nodes.create(size, &parent_key, &[])?;
    let serve_parent = nodes.serve(&parent, &parent_key, socket)?;
    load::fill(socket, size)?;
    finish(sealblk.command(&["volume", "snapshot"]).arg(socket).arg("monday"), PACKAGE)?;
    serve_parent.stop()?;
    let clone_key = key(folder, 64)?;
    let copy = nodes.clone(&format!("{}@monday", parent.display()), &parent_key, &clone_key)?;
    let mut programs = vec![nodes.serve(&copy, &clone_key, socket)?];
    programs.extend(nodes.replicas);
    Ok(programs)
}
