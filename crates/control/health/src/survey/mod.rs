//! Gathers the state of the host for one scrape: first its settings, then its folders, then the answers of its
//! processes.
//!
//! Each step has a time limit, and together they stay below the ten seconds that Prometheus waits by default. So a disk
//! or a process that hangs is reported as such, and hides no other.

mod devices;
mod disks;
pub mod duties;
pub mod etcd;
pub mod findings;
mod looks;
pub mod settings;
mod storage;
pub mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::metrics::{Answer, Duties, EtcdState, Host, Obstacle, Replica, StatusSummary, StoredSnapshots};
use crate::stored_volume::StoredVolume;
use ::upkeep::Summary;
use admin::client::{replica_status, volume_status};
use admin::discovery::ask;
use admin::failed_devices::FailedDevice;
use admin::replica_status::ReplicaStatus;
use admin::snapshots::SnapshotList;
use admin::volume_status::VolumeStatus;
use disks::Remembered;
use looks::{Looks, Seen};
use manager::installed::{DiskFile, SettingsChecks};
use manager::operations::backup::ScheduledDisk;
use process::locks::lock;
use settings::Settings;
use storage::Storage;

/// Gathers the state of the host. It lives from one scrape to the next, as a look may still hang then.
pub struct Survey {
    dirs: Vec<PathBuf>,
    settings_dir: Option<PathBuf>,
    /// The place of a process that need not be in those directories.
    process: Option<PathBuf>,
    settings: Looks<Settings>,
    folders: Looks<Storage>,
    disks: Looks<io::Result<Option<VolumeStatus>>>,
    replicas: Looks<io::Result<Option<ReplicaStatus>>>,
    upkeep: Looks<Option<Summary>>,
    etcd: Looks<Option<EtcdState>>,
    duties: Looks<Option<Duties>>,
    findings: Looks<Option<StatusSummary>>,
    backups: Looks<Vec<ScheduledDisk>>,
    devices: Looks<Vec<FailedDevice>>,
    remembered: Mutex<Remembered>,
}

/// The state of the host, with its sources.
#[derive(Default)]
pub struct Look {
    pub host: Host,
    pub files: Vec<DiskFile>,
    pub volumes: Vec<StoredVolume>,
    pub settings_dir: Option<PathBuf>,
}

impl Look {
    /// Whether some directory has not answered, so that a further read may hang.
    pub fn is_late(&self) -> bool {
        self.host.unread.values().any(|obstacle| matches!(obstacle, Obstacle::Timeout))
    }
}

impl Survey {
    pub fn new(dirs: Vec<PathBuf>, settings_dir: Option<PathBuf>, checks: SettingsChecks) -> Survey {
        Survey {
            dirs,
            settings_dir,
            process: None,
            settings: Looks::new(move |dir| Settings::read(dir, checks), SETTINGS_TIME),
            folders: Looks::new(Storage::read, FOLDER_TIME),
            disks: Looks::new(ask, ANSWER_TIME),
            replicas: Looks::new(replica_status, ANSWER_TIME),
            upkeep: Looks::new(upkeep::read, FOLDER_TIME),
            etcd: Looks::new(etcd::read, FOLDER_TIME),
            duties: Looks::new(duties::read, FOLDER_TIME),
            findings: Looks::new(findings::read, FOLDER_TIME),
            backups: Looks::new(ScheduledDisk::read_all, FOLDER_TIME),
            devices: Looks::new(devices::read, FOLDER_TIME),
            remembered: Mutex::default(),
        }
    }

    /// Gives the processes of disks and replicas another time to answer.
    pub fn with_answer_time(self, time: Duration) -> Survey {
        Survey { disks: Looks::new(ask, time), replicas: Looks::new(replica_status, time), ..self }
    }

    /// Also asks the process with this socket or folder.
    pub fn with_process(self, process: Option<PathBuf>) -> Survey {
        Survey { process, ..self }
    }

    /// The directories with the volumes and the sockets.
    pub fn dirs(&self) -> &[PathBuf] {
        &self.dirs
    }

    /// Whether the survey is of the services that the package has installed.
    pub fn is_of_package(&self) -> bool {
        self.settings_dir == Some(settings::installed())
    }

    /// Reads the settings of the disks that should be served.
    pub fn disk_files(&self) -> Vec<DiskFile> {
        self.read_settings(&mut Host::default()).disks.clone()
    }

    /// Reads the record of the last nightly run.
    pub fn recorded_backups(&self) -> Vec<ScheduledDisk> {
        joined(self.backups.begin(self.dirs.iter().cloned().collect()))
    }

    /// Gathers the state for one scrape.
    pub fn host(&self) -> Host {
        self.look().host
    }

    /// Gathers the state, and keeps what it was made from.
    pub fn look(&self) -> Look {
        let summaries = self.upkeep.begin(self.dirs.iter().cloned().collect());
        let etcd = self.etcd.begin(self.dirs.iter().cloned().collect());
        let duties = self.duties.begin(self.dirs.iter().cloned().collect());
        let backups = self.backups.begin(self.dirs.iter().cloned().collect());
        let findings = self.findings.begin(self.dirs.iter().cloned().collect());
        let devices = self.devices.begin(self.dirs.iter().cloned().collect());
        let mut host = Host::default();
        let settings = self.read_settings(&mut host);
        let folders = self.read_folders(&settings, &mut host);
        let stored: Vec<&StoredVolume> = folders.iter().flat_map(|folder| &folder.volumes).collect();

        let sockets = folders.iter().flat_map(|folder| &folder.files.sockets);
        let sockets = sockets.chain(settings.disks.iter().filter_map(|disk| disk.socket.as_ref()));
        let roots = folders.iter().flat_map(|folder| &folder.files.replicas).chain(&settings.replica);
        let disks = self.disks.begin(sockets.cloned().collect());
        let replicas = self.replicas.begin(roots.cloned().collect());

        let mut answers: BTreeMap<_, _> = disks.map(|(socket, seen)| (socket, answer(seen))).collect();
        if let Some(place) = &self.process
            && let Ok(Some(status)) = volume_status(place)
            && !answers.values().filter_map(Answer::status).any(|known| known.device.process == status.device.process)
        {
            answers.insert(place.clone(), Answer::Status(status));
        }
        host.disks = disks::of(answers, &settings.disks, &stored, &mut lock(&self.remembered));
        // A folder may have been found by several paths.
        let distinct: BTreeMap<_, _> = stored.iter().map(|volume| (volume.inode, volume)).collect();
        for StoredVolume { id, name, dir, snapshots, .. } in distinct.into_values() {
            if *snapshots != SnapshotList::default() {
                host.snapshots.push(StoredSnapshots {
                    volume: *id,
                    name: name.clone(),
                    dir: dir.clone(),
                    list: snapshots.clone(),
                });
            }
        }
        for (root, seen) in replicas {
            let copies = stored.iter().filter(|copy| copy.dir.parent() == Some(&root));
            let names = copies.map(|copy| (copy.id, copy.name.clone())).collect();
            host.replicas.push(Replica { root, names, answer: answer(seen) });
        }
        host.upkeep = first_in_time(summaries);
        host.etcd = first_in_time(etcd);
        host.duties = first_in_time(duties);
        host.backups = joined(backups);
        host.status = findings.into_iter().find_map(|(_, seen)| Option::clone(&*seen.last?)).unwrap_or_default();
        host.failed_devices = joined(devices);
        let volumes = stored.into_iter().cloned().collect();
        Look { host, files: settings.disks.clone(), volumes, settings_dir: self.settings_dir.clone() }
    }

    fn read_settings(&self, host: &mut Host) -> Arc<Settings> {
        let Some((dir, seen)) = self.settings.begin(self.settings_dir.iter().cloned().collect()).next() else {
            return Arc::default();
        };
        let settings = seen.last.unwrap_or_default();
        host.unread.extend(settings.unread.iter().cloned());
        if seen.is_late {
            host.unread.insert(dir, Obstacle::Timeout);
        }
        settings
    }

    fn read_folders(&self, settings: &Settings, host: &mut Host) -> Vec<Arc<Storage>> {
        let named = settings.disks.iter().filter_map(|disk| disk.dir.as_ref()).chain(&settings.replica);
        let dirs: BTreeSet<PathBuf> = self.dirs.iter().chain(named).cloned().collect();
        let mut folders = Vec::new();
        for (dir, Seen { last, is_late }) in self.folders.begin(dirs) {
            if is_late {
                host.unread.insert(dir, Obstacle::Timeout);
            }
            let Some(folder) = last else { continue };
            host.unread.extend(folder.files.unread.iter().map(|one| (one.path.clone(), Obstacle::of(&one.error))));
            host.file_systems.extend(folder.file_systems.clone());
            folders.push(folder);
        }
        folders
    }
}

/// The first state that a look has found. A look that is late has an earlier state, which may be stale by now.
fn first_in_time<T: Clone>(looks: impl Iterator<Item = (PathBuf, Seen<Option<T>>)>) -> Option<T> {
    let mut in_time = looks.filter(|(_, seen)| !seen.is_late);
    in_time.find_map(|(_, seen)| Option::clone(&*seen.last?))
}

/// The items of all looks, also of those that are late.
fn joined<T: Clone>(looks: impl Iterator<Item = (PathBuf, Seen<Vec<T>>)>) -> Vec<T> {
    looks.filter_map(|(_, seen)| seen.last).flat_map(|items| items.to_vec()).collect()
}

fn answer<T: Clone>(seen: Seen<io::Result<Option<T>>>) -> Answer<T> {
    if seen.is_late {
        return Answer::Unknown(Obstacle::Timeout);
    }
    match seen.last.as_deref() {
        Some(Ok(Some(status))) => Answer::Status(status.clone()),
        Some(Ok(None)) => Answer::NoProcess,
        Some(Err(error)) => Answer::Unknown(Obstacle::of(error)),
        None => Answer::Unknown(Obstacle::Timeout),
    }
}

const SETTINGS_TIME: Duration = Duration::from_secs(1);
const FOLDER_TIME: Duration = Duration::from_secs(2);
const ANSWER_TIME: Duration = Duration::from_secs(5);
