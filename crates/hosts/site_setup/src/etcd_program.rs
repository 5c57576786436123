//! The program `etcd` on this host, and the unit that runs it.
//!
//! Debian's package has a unit that fits. For any other etcd on the path, sealblk writes a unit of the same name.

use std::env;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

use nix::unistd::User;

use crate::error::of_file;
use crate::files::{self, PUBLIC};
use crate::{SiteError, SiteFiles};
use host_disks::Service;
use process::locks::lock;
use process::program;

/// The first two numbers of a version of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    pub major: u32,
    pub minor: u32,
}

/// A program `etcd`.
pub(crate) struct EtcdProgram(PathBuf);

/// The version of a program, as long as its file stays the same.
struct KnownVersion {
    file: PathBuf,
    modified: Option<SystemTime>,
    text: String,
}

impl EtcdProgram {
    /// The program for a new member: the first one in /usr/local/bin, which `sudo` may leave out, or on the path.
    pub fn find() -> Result<EtcdProgram, SiteError> {
        let path = env::var_os("PATH").unwrap_or_default();
        let dirs = [PathBuf::from("/usr/local/bin")].into_iter().chain(env::split_paths(&path));
        let mut files = dirs.filter(|dir| dir.is_absolute()).map(|dir| dir.join("etcd"));
        files.find(|file| file.is_file()).map(EtcdProgram).ok_or(SiteError::NoEtcd)
    }

    /// The program that the unit runs.
    pub fn of_unit(files: &SiteFiles) -> Result<EtcdProgram, SiteError> {
        let unit = files::read(&unit_file(files))?.filter(|unit| unit.starts_with(HEADING)).unwrap_or_default();
        let named = unit.lines().find_map(|line| line.strip_prefix("ExecStart="));
        Ok(EtcdProgram(named.unwrap_or(PACKAGED).into()))
    }

    /// Fails for an etcd that does not run, or that makes a voter of each new member.
    pub fn version(&self) -> Result<Version, SiteError> {
        let text = self.version_text()?;
        let numbers: Vec<u32> = text.split('.').map_while(|number| number.parse().ok()).collect();
        match numbers[..] {
            [major, minor, ..] if (Version { major, minor }) >= VERSION_MIN => Ok(Version { major, minor }),
            _ => Err(SiteError::OldEtcd { version: text }),
        }
    }

    fn version_text(&self) -> Result<String, SiteError> {
        static KNOWN: Mutex<Option<KnownVersion>> = Mutex::new(None);
        let modified = self.0.metadata().and_then(|file| file.modified()).ok();
        let mut known = lock(&KNOWN);
        if let Some(known) = known.as_ref().filter(|known| known.file == self.0 && known.modified == modified) {
            return Ok(known.text.clone());
        }
        let output = program::ask_version(&self.0).map_err(|error| match error.kind() {
            ErrorKind::TimedOut => SiteError::BrokenEtcd,
            _ => SiteError::NoEtcd,
        })?;
        let said = String::from_utf8_lossy(&output.stdout);
        let text = said.lines().find_map(|line| line.strip_prefix("etcd Version: ")).ok_or(SiteError::BrokenEtcd)?;
        *known = Some(KnownVersion { file: self.0.clone(), modified, text: text.to_owned() });
        Ok(text.to_owned())
    }

    /// Makes the user, the folders and the unit, unless a package has those for this program.
    pub fn provide_unit(&self, files: &SiteFiles, service: &Service) -> Result<(), SiteError> {
        let reads_other_settings = |named: String| !named.is_empty() && !named.contains("/etc/default/etcd");
        let is_packaged = self.0.canonicalize().is_ok_and(|file| file == Path::new(PACKAGED))
            && service.property("LoadState")? != "not-found"
            && !reads_other_settings(service.property("EnvironmentFiles")?);
        if is_packaged {
            return Ok(());
        }
        provide_user()?;
        files::make_folder(&files.root.below("/etc/default"), 0o755)?;
        files::make_folder(&files.root.below("/etc/systemd/system"), 0o755)?;
        let unit = format!("{HEADING}\n{}", UNIT.replace("PROGRAM", &self.0.display().to_string()));
        files::write(&unit_file(files), &unit, PUBLIC, None)?;
        Ok(service.read_files_again()?)
    }
}

/// Whether a unit is the one that sealblk has written.
pub(crate) fn is_own_unit(files: &SiteFiles, unit: &Path) -> bool {
    unit == unit_file(files) && files::read(unit).is_ok_and(|text| text.is_some_and(|text| text.starts_with(HEADING)))
}

fn provide_user() -> Result<(), SiteError> {
    if matches!(User::from_name("etcd"), Ok(Some(_))) {
        return Ok(());
    }
    let mut command = program::command("useradd");
    command.args(["--system", "--user-group", "--home-dir=/var/lib/etcd", "--shell=/sbin/nologin", "etcd"]);
    let output = command.output().map_err(of_file(Path::new("useradd")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(SiteError::NoEtcdUser { reason: String::from_utf8_lossy(&output.stderr).trim().to_owned() })
}

fn unit_file(files: &SiteFiles) -> PathBuf {
    files.root.below("/etc/systemd/system/etcd.service")
}

/// The first release of etcd that has learners.
const VERSION_MIN: Version = Version { major: 3, minor: 4 };
const PACKAGED: &str = "/usr/bin/etcd";
const HEADING: &str = "# Written by `sealblk site`. The settings are in /etc/default/etcd.";
const UNIT: &str = "\
[Unit]
Description=etcd of a sealblk site
Wants=network-online.target
After=network-online.target

[Service]
Type=notify
User=etcd
EnvironmentFile=/etc/default/etcd
ExecStart=PROGRAM
StateDirectory=etcd
StateDirectoryMode=0700
Restart=on-abnormal
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
";
