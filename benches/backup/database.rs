//! How much a backup stores after a number of `pgbench` transactions, beside how much they have changed.
//!
//! PostgreSQL has its default settings, and runs on ext4 on a mapped disk. A checkpoint comes before each backup.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use support::configuration::Configuration;
use support::mapped::Mapped;
use support::nodes::succeed;
use support::served::Served;
use support::volume::Volume;

use crate::harness::statistics::Spread;
use crate::harness::{Outcome, setting};
use crate::{MIB, Settings};

/// How many transactions run between two backups.
const TRANSACTIONS: [usize; 3] = [50, 500, 5000];

/// One backup after one run of `pgbench`.
struct Sample {
    transactions: usize,
    /// The blocks of 4 KiB that were written since the backup before.
    changed_mib: f64,
    stored: Stored,
}

/// What a backup has added to the target.
struct Stored {
    mib: f64,
    /// Each takes one request to store.
    objects: usize,
}

pub fn run(settings: &Settings) -> Outcome<()> {
    let scale = setting::number("SCALE", 20.0, 1.0, 1e5)? as usize;
    let programs = find_postgresql()?;
    let volume = Volume::create(Configuration::USUAL, ((2048 + 32 * scale) * MIB) as u64);
    fs::create_dir(volume.folder().join("target"))?;
    let served = Served::start(&volume);
    let mapped = Mapped::start_by(Command::new(&settings.program), served.socket());
    let database = Database::start(programs, &mapped)?;
    database.run("pgbench", &["--initialize", "--scale", &scale.to_string()]);

    let disk = Disk { settings, volume: &volume };
    database.write_back();
    let full_mib = disk.back_up()?.mib;
    println!("pgbench at scale {scale}: the first backup stores {full_mib:.0} MiB\n");
    let mut samples = Vec::new();
    for _ in 0..settings.rounds {
        for transactions in TRANSACTIONS {
            database.run("pgbench", &["--no-vacuum", "--transactions", &transactions.to_string()]);
            database.write_back();
            let changed_mib = disk.changed_mib()?;
            let stored = disk.back_up()?;
            samples.push(Sample { transactions, changed_mib, stored });
        }
    }
    report(&samples)
}

/// The volume, with the directory `target` beside it.
struct Disk<'a> {
    settings: &'a Settings,
    volume: &'a Volume,
}

impl Disk<'_> {
    fn back_up(&self) -> Outcome<Stored> {
        let before = self.count_objects();
        let reports = self.json("backup create volume target --key file:key --json")?;
        Ok(Stored { mib: mebibytes(&reports[0]["added_bytes"])?, objects: self.count_objects() - before })
    }

    fn count_objects(&self) -> usize {
        let found = succeed(Command::new("find").arg(self.volume.folder().join("target")).args(["-type", "f"]));
        String::from_utf8_lossy(&found.stdout).lines().count()
    }

    /// How many MiB were written since the last backup, whose snapshot is the only one.
    fn changed_mib(&self) -> Outcome<f64> {
        let listed = self.json("volume snapshots volume --json")?;
        mebibytes(&listed["snapshots"][0]["changed_bytes"])
    }

    fn json(&self, words: &str) -> Outcome<Value> {
        let output = succeed(&mut self.settings.command(self.volume.folder(), words));
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

fn mebibytes(bytes: &Value) -> Outcome<f64> {
    let bytes = bytes.as_f64().ok_or("the JSON lacks a number of bytes")?;
    Ok(bytes / MIB as f64)
}

/// A running PostgreSQL server that listens only on a socket in its directory. Dropping it stops the server.
struct Database {
    programs: PathBuf,
    directory: PathBuf,
}

impl Database {
    /// Formats and mounts the disk, and starts a new server there.
    fn start(programs: PathBuf, mapped: &Mapped) -> Outcome<Database> {
        // Otherwise ext4 would write its tables in the background, and those writes would count as changes.
        let at_once = "lazy_itable_init=0,lazy_journal_init=0";
        succeed(Command::new("mkfs.ext4").args(["-q", "-b", "4096", "-E", at_once]).arg(mapped.device.path()));
        let mount = mapped.dir();
        succeed(Command::new("mount").arg(mapped.device.path()).arg(&mount));
        fs::set_permissions(mount.parent().ok_or("the mount point has no parent")?, Permissions::from_mode(0o755))?;
        let directory = mount.join("database");
        succeed(Command::new("install").args(["--directory", "--owner", USER]).arg(&directory));

        let database = Database { programs, directory };
        let options = format!("-h '' -k {}", database.directory.display());
        database.run("initdb", &["--auth", "trust"]);
        database.run("pg_ctl", &["start", "--options", &options, "--log", "log"]);
        Ok(database)
    }

    /// Writes all changed pages to the disk.
    fn write_back(&self) {
        self.run("psql", &["--command", "CHECKPOINT"]);
        succeed(Command::new("sync").arg("--file-system").arg(&self.directory));
    }

    fn run(&self, program: &str, arguments: &[&str]) {
        succeed(self.command(program).args(arguments));
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("runuser");
        command.args(["--user", USER, "--"]).arg(self.programs.join(program));
        command.current_dir(&self.directory).env("PGDATA", &self.directory).env("PGHOST", &self.directory);
        command
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let _ = self.command("pg_ctl").args(["stop", "--mode", "immediate"]).output();
    }
}

/// Returns the directory with the programs of PostgreSQL, where Debian installs them.
fn find_postgresql() -> Outcome<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let programs = versions.map(|version| version.path().join("bin")).filter(|bin| bin.join("pgbench").exists());
    Ok(programs.max().ok_or("PostgreSQL is not installed: run `make packages-bench`")?)
}

/// Prints the table, and fails if backups store more than [`RATIO_MAX`] times their changes.
fn report(samples: &[Sample]) -> Outcome<()> {
    println!("| transactions | MiB changed | MiB stored | stored for each byte changed | objects stored |");
    println!("| --- | --- | --- | --- | --- |");
    for transactions in TRANSACTIONS {
        let own = || samples.iter().filter(|sample| sample.transactions == transactions);
        let changed = Spread::of(own().map(|sample| sample.changed_mib));
        let stored = Spread::of(own().map(|sample| sample.stored.mib));
        let ratio = Spread::of(own().map(|sample| sample.stored.mib / sample.changed_mib));
        let objects = Spread::of(own().map(|sample| sample.stored.objects as f64));
        println!("| {transactions} | {changed:.1} | {stored:.1} | {ratio:.2} | {objects:.0} |");
    }
    let stored_mib: f64 = samples.iter().map(|sample| sample.stored.mib).sum();
    let ratio = stored_mib / samples.iter().map(|sample| sample.changed_mib).sum::<f64>();
    println!("\nAll these backups have stored {ratio:.2} times their changes. The aim is at most {RATIO_MAX}.");
    if ratio <= RATIO_MAX { Ok(()) } else { Err("the backups store too much".into()) }
}

const RATIO_MAX: f64 = 2.0;
const USER: &str = "postgres";
