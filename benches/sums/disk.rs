//! A served disk whose sums come and go.

use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use rustix::fs::Advice;
use serde_json::Value;

use super::harness::disks::Disk;
use super::harness::load::{self, Plan};
use super::harness::nodes::{COPIES, Nodes};
use super::harness::scratch::{Program, Scratch, finish};
use super::harness::sealblk::{PACKAGE, Sealblk, key};
use super::harness::{Outcome, listening};

/// Where a disk is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    OneFolder,
    /// Served beside one of the copies.
    ThreeCopies,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sums {
    On,
    Off,
}

/// An encrypted disk behind a socket.
pub struct Served {
    sealblk: Sealblk,
    folder: PathBuf,
    socket: PathBuf,
    size: u64,
    /// `None` only during a restart.
    serve: Option<Program>,
    _replicas: Vec<Program>,
}

/// The resident memory of a process, in KiB.
pub struct Memory {
    own_kib: u64,
    /// Pages of files, which the kernel can reclaim.
    mapped_kib: u64,
}

impl Served {
    /// Creates the disk with sums, and fills it if it is to be full.
    pub fn start(sealblk: &Sealblk, scratch: &Scratch, layout: Layout, disk: &Disk) -> Outcome<Served> {
        let folder = scratch.path().to_owned();
        let socket = folder.join("blk.sock");
        let key = key(&folder, 0)?;
        let mut served =
            Served { sealblk: sealblk.clone(), folder, socket, size: disk.size, serve: None, _replicas: Vec::new() };
        if layout == Layout::ThreeCopies {
            let nodes = Nodes::start(sealblk, &served.folder)?;
            let copy = nodes.create(disk.size, &key, &[])?;
            served.serve = Some(nodes.serve(&copy, &key, &served.socket)?);
            served._replicas = nodes.replicas;
        } else {
            served.create(WITH_SUMS)?;
            served.serve_folder(WITH_SUMS)?;
        }
        if disk.is_full {
            load::fill(&served.socket, disk.size)?;
        }
        Ok(served)
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Gives the disk sums for all its data, or takes them away.
    pub fn set_sums(&self, sums: Sums) -> Outcome<()> {
        if self.integrity()?["sums"] == (sums == Sums::On) {
            return Ok(());
        }
        finish(self.sealblk.command(&["volume", "set", "--sums", &sums.to_string()]).arg(&self.socket), PACKAGE)?;
        // A disk in one folder computes its sums only while it has a guest.
        let mut guest = None;
        while sums == Sums::On && self.integrity()?["unchecked_bytes"] != 0 {
            if guest.is_none() {
                guest = Some(load::connect_idle(&self.socket)?);
            }
            thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    /// Serves the data of a disk in one folder anew, with all zones closed: with its checksums, or from a folder without.
    pub fn restart(&mut self, sums: Sums) -> Outcome<()> {
        self.stop()?;
        self.serve_folder(if sums == Sums::On { WITH_SUMS } else { WITHOUT_SUMS })
    }

    /// The same, with the checksums out of the page cache.
    pub fn restart_cold(&mut self, sums: Sums) -> Outcome<()> {
        self.stop()?;
        let map = File::open(self.folder.join(WITH_SUMS).join("data.sums"))?;
        map.sync_all()?;
        rustix::fs::fadvise(&map, 0, None, Advice::DontNeed)?;
        self.restart(sums)
    }

    /// Stops the disk, and gives its data a second folder without checksums.
    fn stop(&mut self) -> Outcome<()> {
        self.serve.take().map(Program::stop).transpose()?;
        if !self.folder.join(WITHOUT_SUMS).exists() {
            self.create(WITHOUT_SUMS)?;
            let volume = self.folder.join(WITHOUT_SUMS);
            finish(self.sealblk.command(&["volume", "set", "--sums", "off"]).arg(&volume), PACKAGE)?;
            fs::remove_file(volume.join("data"))?;
            fs::hard_link(self.folder.join(WITH_SUMS).join("data"), volume.join("data"))?;
        }
        Ok(())
    }

    /// Runs a load, and returns its requests a second.
    pub fn rate(&self, plan: &Plan) -> Outcome<f64> {
        let measured = load::measure(&self.socket, self.size, plan, || Ok(()));
        Ok(measured.map_err(|error| self.program().told(error))?.window.rate())
    }

    /// The same while a scrub runs at the rate of scheduled ones.
    pub fn rate_beside_scrub(&self, plan: &Plan) -> Outcome<f64> {
        let mut command = self.sealblk.command(&["volume", "scrub", "--rate", "16M"]);
        command.arg(&self.socket);
        let mut scrub = Program::start("scrub", command, &self.folder, PACKAGE)?;
        let rate = self.rate(plan)?;
        if scrub.has_ended() {
            return Err(scrub.told("the scrub has ended before the load"));
        }
        drop(scrub);
        // The process notices at its next report that the command has gone.
        thread::sleep(Duration::from_secs(1));
        Ok(rate)
    }

    pub fn memory(&self) -> Outcome<Memory> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.program().id()))?;
        let kib = |field: &str| -> Outcome<u64> {
            let line = status.lines().find_map(|line| line.strip_prefix(field)).ok_or("the kernel tells no memory")?;
            Ok(line.trim_end_matches("kB").trim().parse()?)
        };
        Ok(Memory { own_kib: kib("RssAnon:")?, mapped_kib: kib("RssFile:")? })
    }

    fn program(&self) -> &Program {
        self.serve.as_ref().expect("the disk is served")
    }

    fn create(&self, name: &str) -> Outcome<()> {
        let key = key(&self.folder, 0)?;
        let mut create = self.sealblk.command(&["volume", "create", "--size", &self.size.to_string(), "--key", &key]);
        finish(create.arg(self.folder.join(name)), PACKAGE)
    }

    fn serve_folder(&mut self, name: &str) -> Outcome<()> {
        let mut serve = self.sealblk.command(&["serve", "--key", &key(&self.folder, 0)?]);
        serve.arg(self.folder.join(name)).arg("--socket").arg(&self.socket);
        self.serve = Some(listening::start("serve", serve, &self.socket, &self.folder, PACKAGE)?);
        Ok(())
    }

    fn integrity(&self) -> Outcome<Value> {
        let output = self.sealblk.command(&["volume", "status", "--json"]).arg(&self.socket).output()?;
        let status: Value = serde_json::from_slice(&output.stdout)?;
        Ok(status.get("integrity").ok_or("this program has no sums")?.clone())
    }
}

impl Layout {
    pub fn copies(self) -> u64 {
        if self == Layout::OneFolder { 1 } else { COPIES as u64 }
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(if *self == Layout::OneFolder { "one disk" } else { "three copies" })
    }
}

impl fmt::Display for Sums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(if *self == Sums::On { "on" } else { "off" })
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} KiB of its own, and {} KiB of mapped files", self.own_kib, self.mapped_kib)
    }
}

/// The folders of a disk without copies.
const WITH_SUMS: &str = "volume";
const WITHOUT_SUMS: &str = "without-sums";
