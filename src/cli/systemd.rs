//! Controls the services of the package, by `systemctl`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};

use super::{CliError, one_line};
use model::DiskName;

/// A unit of systemd.
pub struct Service(String);

/// Whether a service starts with the host, and whether it runs.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct State {
    pub is_enabled: bool,
    pub is_active: bool,
}

/// Fails unless this process can start and stop services.
pub fn check_running() -> Result<(), CliError> {
    if !Path::new("/run/systemd/system").is_dir() {
        return Err(CliError::NoServices("systemd does not run here: use `sealblk volume` and `sealblk serve`"));
    }
    if !rustix::process::geteuid().is_root() {
        return Err(CliError::NoServices("only root may start and stop them"));
    }
    Ok(())
}

impl Service {
    /// The service that serves a disk.
    pub fn of_disk(name: &DiskName) -> Service {
        Service::named(format!("sealblk@{name}"))
    }

    /// The service of this name, which is given without `.service`.
    pub fn named(name: String) -> Service {
        Service(name + ".service")
    }

    /// Starts the service now, and at each boot.
    pub fn enable_and_start(&self) -> Result<(), CliError> {
        // `enable --now` of systemd 252 succeeds although the start fails.
        self.systemctl(&["enable"])?;
        self.systemctl(&["start"])?;
        Ok(())
    }

    /// Stops the service, and keeps it from starting at boot.
    pub fn disable_and_stop(&self) -> Result<(), CliError> {
        self.systemctl(&["disable"])?;
        self.systemctl(&["stop"])?;
        // Otherwise `systemctl --failed` would list a disk that is gone. This fails for a service that systemd has
        // forgotten.
        let _ = self.systemctl(&["reset-failed"]);
        Ok(())
    }

    pub fn state(&self) -> Result<State, CliError> {
        Ok(State {
            is_enabled: self.property("UnitFileState")? == "enabled",
            is_active: self.property("ActiveState")? == "active",
        })
    }

    /// Brings a service that is disabled and stopped into a state.
    pub fn enter(&self, state: State) -> Result<(), CliError> {
        if state.is_enabled {
            self.systemctl(&["enable"])?;
        }
        if state.is_active {
            self.systemctl(&["start"])?;
        }
        Ok(())
    }

    /// As [`enter`](Self::enter), for a command that fails anyway. A failure is only a warning.
    pub fn restore(&self, state: State) {
        if let Err(error) = self.enter(state) {
            log::warn!("{error}");
        }
    }

    /// Replaces the service's process by a new one, while its virtual machine goes on.
    pub fn reload(&self) -> Result<(), CliError> {
        self.systemctl(&["reload"])?;
        Ok(())
    }

    /// The folder in which `systemctl edit` puts changes to this service alone. It need not exist.
    pub fn changes_folder(&self) -> PathBuf {
        PathBuf::from(format!("/etc/systemd/system/{}.d", self.0))
    }

    /// The [folder with changes](Self::changes_folder), if it exists.
    pub fn changes(&self) -> Option<PathBuf> {
        let dir = self.changes_folder();
        if dir.is_dir() { Some(dir) } else { None }
    }

    /// Has systemd read the files of this service, and of all others, again.
    pub fn read_files_again(&self) -> Result<(), CliError> {
        self.run(&["daemon-reload"], &[])?;
        Ok(())
    }

    /// Deletes the [`changes`](Self::changes).
    pub fn revert(&self) -> Result<(), CliError> {
        self.systemctl(&["revert"]).map(drop)
    }

    /// The value of a setting, with what `systemctl edit` has changed.
    pub fn property(&self, name: &str) -> Result<String, CliError> {
        self.systemctl(&["show", "--value", "--property", name])
    }

    /// Runs `systemctl` for this service, and returns its output.
    fn systemctl(&self, arguments: &[&str]) -> Result<String, CliError> {
        self.run(arguments, &[&self.0])
    }

    fn run(&self, arguments: &[&str], units: &[&str]) -> Result<String, CliError> {
        let failed = |reason| CliError::Service { unit: self.0.clone(), verb: arguments[0].to_owned(), reason };
        let mut systemctl = Command::new("systemctl");
        systemctl.args(["--quiet", "--no-ask-password"]).args(arguments).arg("--").args(units).stdin(Stdio::null());
        let output = systemctl.output().map_err(|error| failed(format!("cannot run systemctl: {error}")))?;
        if !output.status.success() {
            // Only the first line is kept. The others recommend commands that show nothing once the service is gone.
            let said = String::from_utf8_lossy(&output.stderr);
            let reason = said.lines().find(|line| !line.is_empty()).unwrap_or("it has failed");
            return Err(failed(one_line(reason.trim_end_matches('.'))));
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }
}
