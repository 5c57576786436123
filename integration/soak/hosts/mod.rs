//! A site of booted hosts, with systemd, the package's units, and the etcd that `site init` sets up.

mod coverage;
mod disasters;
mod drive;
mod faults;
mod forgeries;
mod inspection;
mod medium;
mod node;
mod rot;
mod script;
mod shell;

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use fastrand::Rng;
use faults::Repair;
use node::Node;
use script::{Facts, Line};
use serde::Deserialize;
use shell::{Exit, Shell};
use support::network::Network;
use support::paths::{repository, scratch_folder, sealblk_program};
use support::{loopback, releases, wait_until};
use tempfile::TempDir;

use crate::model::Model;
use crate::site::{ListedDisk, Problem, Progress, Site};
use crate::step::{DiskAction, Fault, HostAction, HostId, Name, Step};
use crate::story::Setup;

pub struct Hosts {
    job: Job,
    nodes: Vec<Node>,
    network: Network,
    facts: Facts,
    /// Every backup that the target has had, also those of commands that were interrupted.
    seen_backups: BTreeSet<String>,
    /// What ends the present faults, beside power and sound drives.
    repairs: Vec<Repair>,
    random: Rng,
    transcript: File,
    folder: TempDir,
}

/// The commands of a step that have not succeeded yet.
#[derive(Default)]
struct Job {
    lines: VecDeque<Line>,
    shell: Option<Shell>,
    failed: Option<FailedAttempt>,
}

struct FailedAttempt {
    at: Instant,
    stderr: String,
}

/// A line of `backup list`.
#[derive(Deserialize)]
struct ListedBackup {
    disk: Name,
    volume: String,
    backup: String,
}

impl Hosts {
    /// Boots the hosts and makes a site of them. The transcript of all commands goes into the folder `logs`.
    pub fn set_up(setup: &Setup, logs: &Path) -> Hosts {
        let folder = tempfile::tempdir_in(scratch_folder()).expect("a folder for the site");
        fs::create_dir(folder.path().join("shared")).expect("a shared folder");
        let mut layer = Command::new(repository().join("integration/soak/hosts/layer"));
        layer.arg(folder.path().join("layer")).arg(format!("{}s", setup.replace_after_s)).arg(sealblk_program());
        loopback::run(layer.args(setup.has_two_releases().then(releases::program)));

        let network = Network::new(setup.hosts);
        let mut random = Rng::with_seed(setup.seed);
        let nodes = setup.host_ids().map(|id| Node::boot(id, &network, folder.path(), &mut random)).collect();
        let addresses = (0..setup.hosts).map(|node| network.address(node)).collect();
        let hosts = Hosts {
            job: Job::default(),
            nodes,
            network,
            facts: Facts { addresses, ..Facts::default() },
            seen_backups: BTreeSet::new(),
            repairs: Vec::new(),
            random,
            transcript: File::create(logs.join("commands.log")).expect("a transcript"),
            folder,
        };
        for line in script::set_up(&Model::new(setup), &hosts.facts) {
            hosts.insist(&line);
        }
        hosts
    }

    fn node(&self, host: HostId) -> &Node {
        &self.nodes[host.index()]
    }

    fn run(&self, host: HostId, line: &str) -> Exit {
        Shell::start(self.node(host), line, &self.transcript).wait()
    }

    fn insist(&self, line: &Line) {
        wait_until(&format!("the success of `{}`", line.text), || self.run(line.host, &line.text).is_success);
    }

    /// Cuts the power of the `lost` hosts, and boots one of them with a new system.
    fn reinstall(&mut self, host: HostId, lost: &[HostId]) {
        self.inject(&Fault::PowerCut(lost.to_vec()));
        self.nodes[host.index()].replace_system(&mut self.random);
        self.network.plug(host.index());
        self.nodes[host.index()].boot_again();
    }

    fn end_attempt(&mut self, exit: Exit) {
        self.job.shell = None;
        let says_done = self.job.lines[0].repeated.iter().any(|error| exit.stderr.contains(error));
        let was_done = says_done && self.job.failed.is_some();
        if !exit.is_success && !was_done {
            self.job.failed = Some(FailedAttempt { at: Instant::now(), stderr: exit.stderr });
            return;
        }
        self.job.failed = None;
        if let Some(line) = self.job.lines.pop_front().filter(|line| !line.lists_backups.is_empty()) {
            self.learn_backups(line, &exit.stdout);
        }
    }

    /// Notes the id of each disk's newest backup. Those that interrupted attempts have made are deleted.
    fn learn_backups(&mut self, line: Line, list: &str) {
        let mut new: Vec<ListedBackup> = serde_json::from_str(list).expect("a list of backups");
        new.retain(|listed| self.seen_backups.insert(listed.reference()));
        new.sort_by_key(ListedBackup::reference);
        for made in line.lists_backups {
            let newest =
                new.iter().rposition(|listed| listed.disk == made.disk).expect("the command has made a backup");
            self.facts.backups.insert(made.name, new.remove(newest).reference());
        }
        self.job.lines.extend(new.iter().map(|listed| script::delete_backup(line.host, &listed.reference())));
    }
}

impl ListedBackup {
    /// The backup as `VOLUME@ID`.
    fn reference(&self) -> String {
        format!("{}@{}", self.volume, self.backup)
    }
}

impl Site for Hosts {
    fn begin(&mut self, step: &Step, model: &Model) {
        match step {
            Step::Host { host, does: HostAction::ChangeAddress } => {
                self.network.change_address(host.index());
                self.facts.addresses[host.index()] = self.network.address(host.index());
            }
            Step::Host { host, does: HostAction::Reinstall } => self.reinstall(*host, &[*host]),
            Step::Host { host, does: HostAction::RecoverFromDrives } => {
                self.reinstall(*host, &Vec::from_iter(model.setup.host_ids()));
            }
            Step::Disk {
                disk,
                does:
                    DiskAction::AddCopy
                    | DiskAction::RemoveCopy
                    | DiskAction::MoveCopy
                    | DiskAction::Recover(_)
                    | DiskAction::Forge(_),
            } => {
                self.facts.volume = self.volume_of(disk).unwrap_or_default();
                self.facts.members = self.members(disk);
            }
            _ => {}
        }
        self.job = Job { lines: script::of_step(step, model, &self.facts).into(), ..Job::default() };
    }

    fn advance(&mut self) -> Progress {
        if let Some(exit) = self.job.shell.as_mut().and_then(Shell::try_wait) {
            self.end_attempt(exit);
        }
        let Some(line) = self.job.lines.front() else { return Progress::Done };
        let is_due = self.job.failed.as_ref().is_none_or(|failed| failed.at.elapsed() > RETRY_PAUSE);
        if self.job.shell.is_none() && is_due && self.node(line.host).is_on() {
            self.job.shell = Some(Shell::start(self.node(line.host), &line.text, &self.transcript));
        }
        match &self.job.failed {
            Some(failed) => Progress::Failing(format!("`{}` on {} fails: {}", line.text, line.host, failed.stderr)),
            None => Progress::Running(line.text.clone()),
        }
    }

    fn socket(&self, host: HostId, disk: &str) -> PathBuf {
        self.node(host).host.path(&format!("run/sealblk/{disk}"))
    }

    fn image(&self) -> PathBuf {
        self.folder.path().join("shared/image")
    }

    fn inject(&mut self, fault: &Fault) -> bool {
        shell::note(&self.transcript, &format!("FAULT {fault:?}"));
        self.strike(fault)
    }

    fn mend(&mut self) {
        shell::note(&self.transcript, "END OF FAULTS");
        self.end_faults();
    }

    fn replace_dead_drives(&mut self) {
        for index in 0..self.nodes.len() {
            self.replace_dead_drives_of(HostId::at(index));
        }
    }

    fn problems(&mut self) -> Vec<Problem> {
        self.status()
    }

    fn proven_disks(&mut self, host: HostId) -> Option<Vec<Name>> {
        self.disks_of_good_status(host)
    }

    fn paste(&mut self, problem: &Problem) -> bool {
        self.paste_remedy(&problem.remedy)
    }

    fn disks(&mut self) -> Option<Vec<ListedDisk>> {
        self.listed_disks()
    }

    fn snapshots(&mut self, host: HostId, disk: &str) -> Option<Vec<Name>> {
        self.listed_snapshots(host, disk)
    }

    fn reports_lost_writes(&mut self, host: HostId, disk: &str) -> bool {
        let log = format!("journalctl --boot _PID=$(systemctl show --value --property MainPID sealblk@{disk})");
        self.run(host, &log).stdout.contains("unflushed writes of this virtual machine may be lost")
    }

    fn difference_of_copies(&mut self, disk: &str) -> Option<String> {
        self.compare_data_files(disk)
    }

    fn delete_all_backups(&mut self, host: HostId) {
        let list = self.run(host, &format!("sealblk backup list {} --json", script::TARGET));
        let backups: Vec<ListedBackup> = serde_json::from_str(&list.stdout).expect("a list of backups");
        for backup in backups {
            self.insist(&script::delete_backup(host, &backup.reference()));
        }
    }

    fn leftovers(&mut self) -> Vec<String> {
        self.nodes.iter().flat_map(|node| self.leftovers_of(node)).collect()
    }

    fn save_logs(&mut self, folder: &Path) {
        self.job = Job::default();
        self.mend();
        for node in &self.nodes {
            let log = File::create(folder.join(format!("{}.log", node.id))).expect("a file for a log");
            node.host.command("journalctl --merge --output short-unix").stdout(log).status().expect("nsenter starts");
        }
    }
}

const RETRY_PAUSE: Duration = Duration::from_secs(2);
