//! Which processes should run on this host, by the settings files of its services.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use crate::metrics::Obstacle;
use manager::installed::{DISKS, DiskFile, REPLICA, SettingsChecks, VOLUMES, disk_files, of_service};
use manager::settings::{read, value};

/// The content of a folder such as [`installed`]. All paths in it are absolute.
#[derive(Default)]
pub struct Settings {
    /// The disks whose settings name a socket.
    pub disks: Vec<DiskFile>,
    /// The folder of the replica's copies.
    pub replica: Option<PathBuf>,
    /// Files that cannot be used. Their processes may run on with earlier settings.
    pub unread: Vec<(PathBuf, Obstacle)>,
}

/// The folder that has the settings of the package's services.
pub fn installed() -> PathBuf {
    Path::new(DISKS).parent().expect("the path is a constant").to_owned()
}

impl Settings {
    /// Reads all settings files in a folder.
    pub fn read(dir: &Path, checks: SettingsChecks) -> Settings {
        let within = |path: &str| dir.join(Path::new(path).file_name().expect("the path is a constant"));
        let mut settings = Settings::default();
        let disks = within(DISKS);
        match disk_files(&disks) {
            Ok(files) => files.into_iter().for_each(|file| settings.add_disk(file, checks)),
            Err(_) => settings.add_unread(disks),
        }
        let replica = within(REPLICA);
        if let Ok(file) = read(&replica) {
            settings.replica = Some(of_service(value(&file, "root").unwrap_or(VOLUMES)));
        }
        if (checks.replica)(&replica).is_err() {
            settings.add_unread(replica);
        }
        settings
    }

    /// Adds a disk. One with a mistake in its file is reported, and still expected to run.
    fn add_disk(&mut self, file: PathBuf, checks: SettingsChecks) {
        let disk = DiskFile::read(&file).ok().filter(|disk| disk.socket.is_some());
        if disk.is_none() || (checks.disk)(&file).is_err() {
            self.add_unread(file);
        }
        self.disks.extend(disk);
    }

    fn add_unread(&mut self, path: PathBuf) {
        match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => self.unread.push((path, Obstacle::of(&error))),
            Ok(_) => self.unread.push((path, Obstacle::Error)),
        }
    }
}
