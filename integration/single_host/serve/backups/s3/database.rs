//! A Linux guest runs PostgreSQL, with the log on a second disk. Each backup under load passes the database's own checks.

use std::fs;
use std::process::{Command, Output};

use support::configuration::Configuration;
use support::machine::{Machine, RunningMachine, Start};
use support::nodes::succeed;
use support::paths::repository;
use support::process::Process;
use support::wait_until;

use super::Disk;
use super::server::{self, Server};

const DISKS: [&str; 2] = ["data", "log"];
const TARGETS: [&str; 2] = ["target", "s3://backups/site-a"];
const BACKUPS: usize = 20;

/// A backup of both disks.
struct Taken {
    target: &'static str,
    id: String,
    /// The number of transactions that had ended before the backup began.
    committed: u64,
}

mod tier_long {
    use super::*;

    #[test]
    fn database_of_a_guest_passes_its_checks_after_each_restore() {
        let mut host = Disk::new(Configuration::USUAL);
        let server = Server::start(host.volume.folder());
        host.variables = server::variables(server.port);
        let _processes = DISKS.map(|disk| serve(&host, disk));
        let mut guest = boot(&host);
        guest.booted();
        guest.all_ok(&["disks", "database"]);

        let mut backups = Vec::new();
        for target in TARGETS.repeat(BACKUPS) {
            let committed = guest.ok("committed").parse().unwrap();
            guest.asked("next");
            let reports = host.json(&format!("backup create data log {target} --key file:key"));
            backups.push(Taken { target, id: reports[0]["backup"].as_str().unwrap().to_owned(), committed });
            guest.answer("go on");
        }
        guest.kill();
        assert!(backups.is_sorted_by(|earlier, later| earlier.committed < later.committed), "the load has stopped");

        for backup in &backups {
            restore(&host, backup, "");
            let checked = check(&host, "data.raw");
            assert!(checked.status.success(), "{}: {}", backup.id, String::from_utf8_lossy(&checked.stderr));
            let restored: u64 = String::from_utf8(checked.stdout).unwrap().trim().parse().unwrap();
            println!("{} in {}: {restored} transactions", backup.id, backup.target);
            assert!(restored >= backup.committed, "{} lacks some of {} transactions", backup.id, backup.committed);
        }

        restore(&host, &backups[0], ".first");
        restore(&host, backups.last().unwrap(), "");
        assert!(!check(&host, "data.first.raw").status.success(), "the checks pass disks of different instants");
    }
}

fn serve(host: &Disk, disk: &str) -> Process {
    host.run(&format!("volume create {disk} --size 128M --key file:key"));
    let mut command = host.command(&format!("serve {disk} --socket {disk}.sock --key file:key"));
    let process = Process::start(disk, host.volume.folder(), &mut command);
    wait_until("the socket", || host.path(&format!("{disk}.sock")).exists());
    process
}

/// Leaves the programs of PostgreSQL in the folder `root`.
fn boot(host: &Disk) -> RunningMachine {
    let root = host.path("root");
    let clients = ["pg_amcheck", "pg_checksums", "pg_ctl", "pgbench", "psql"];
    succeed(Command::new(repository().join("integration/support/postgres-image")).arg(&root).args(clients));
    for folder in ["data", "dev", "log"] {
        fs::create_dir(root.join(folder)).unwrap();
    }
    let image = host.path("root.raw");
    succeed(Command::new("mkfs.ext4").args(["-q", "-d"]).arg(&root).arg(&image).arg("256M"));

    let log = format!("socket,id=log,path={}", host.path("log.sock").display());
    let programs = format!("if=none,id=programs,format=raw,readonly=on,file={}", image.display());
    let log = ["-chardev", &log, "-device", "vhost-user-blk-pci,chardev=log"];
    let programs = ["-drive", &programs, "-device", "virtio-blk-pci,drive=programs"];
    let job = include_str!("database.sh");
    Machine { disk: &host.path("data.sock"), queues: 1, start: Start::Kernel, job }.start(&[log, programs].concat())
}

/// Restores the group of a backup, and exports each disk as `DISK{suffix}.raw`.
fn restore(host: &Disk, backup: &Taken, suffix: &str) {
    host.run(&format!("backup restore data@{} {} --group --key file:key --dir restored", backup.id, backup.target));
    for disk in DISKS {
        host.run(&format!("volume export restored/{disk} {disk}{suffix}.raw --key file:key --force"));
    }
    fs::remove_dir_all(host.path("restored")).unwrap();
}

/// Checks the database in the image `data` and in `log.raw`.
fn check(host: &Disk, data: &str) -> Output {
    let script = repository().join("integration/single_host/serve/backups/s3/check-database");
    let mut command = Command::new("unshare");
    command.args(["--mount", "--ipc", "--pid", "--fork"]).arg(script).args(["root", data, "log.raw"]);
    command.current_dir(host.volume.folder()).output().unwrap()
}
