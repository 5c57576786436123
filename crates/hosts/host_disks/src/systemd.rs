//! Controls the services of the package.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use process::program;
use process::sandbox::helper;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// The service manager of a host.
pub trait Systemd: Send + Sync {
    /// Fails unless this process can start and stop services.
    fn check_running(&self) -> Result<(), NoServices>;

    /// Gives an order for a unit, and waits for its end.
    fn order(&self, order: Order, unit: &str) -> Result<(), ServiceFailure>;

    /// The value of a unit's property, with what `systemctl edit` has changed.
    fn property(&self, unit: &str, name: &str) -> Result<String, ServiceFailure>;
}

/// A command of `systemctl` that changes a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    Enable,
    Disable,
    Start,
    /// Does not wait until the service is ready.
    StartInBackground,
    Stop,
    StopInBackground,
    /// The service keeps the sockets that systemd stores for it.
    Restart,
    RestartInBackground,
    /// Ends the processes at once. systemd then starts the service as after a crash.
    Kill,
    Reload,
    ResetFailed,
    Revert,
    /// Reads the files of all units again.
    DaemonReload,
}

impl Order {
    fn verb(self) -> &'static str {
        match self {
            Order::Enable => "enable",
            Order::Disable => "disable",
            Order::Start | Order::StartInBackground => "start",
            Order::Stop | Order::StopInBackground => "stop",
            Order::Restart | Order::RestartInBackground => "restart",
            Order::Kill => "kill",
            Order::Reload => "reload",
            Order::ResetFailed => "reset-failed",
            Order::Revert => "revert",
            Order::DaemonReload => "daemon-reload",
        }
    }
}

/// A service of a host.
pub struct Service {
    systemd: Arc<dyn Systemd>,
    unit: String,
}

/// Whether a service starts with the host, and whether it runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub is_enabled: bool,
    pub is_active: bool,
}

impl Service {
    /// The service of this name, which is given without `.service`.
    pub fn new(systemd: Arc<dyn Systemd>, name: String) -> Service {
        Service::of_unit(systemd, name + ".service")
    }

    /// A unit of any kind, by its full name.
    pub fn of_unit(systemd: Arc<dyn Systemd>, unit: String) -> Service {
        Service { systemd, unit }
    }

    /// As [`new`](Self::new), for the systemd of this host.
    pub fn named(name: String) -> Service {
        Service::new(Arc::new(Systemctl), name)
    }

    /// Starts the service now, and at each boot.
    pub fn enable_and_start(&self) -> Result<(), ServiceError> {
        // `enable --now` of systemd 252 succeeds although the start fails.
        self.order(Order::Enable)?;
        self.order(Order::Start)
    }

    pub fn enable(&self) -> Result<(), ServiceError> {
        self.order(Order::Enable)
    }

    pub fn disable(&self) -> Result<(), ServiceError> {
        self.order(Order::Disable)
    }

    pub fn start(&self) -> Result<(), ServiceError> {
        self.order(Order::Start)
    }

    /// Starts the service, and does not wait until it is ready.
    pub fn start_in_background(&self) -> Result<(), ServiceError> {
        self.order(Order::StartInBackground)
    }

    pub fn stop(&self) -> Result<(), ServiceError> {
        self.order(Order::Stop)
    }

    pub fn stop_in_background(&self) -> Result<(), ServiceError> {
        self.order(Order::StopInBackground)
    }

    pub fn kill(&self) -> Result<(), ServiceError> {
        self.order(Order::Kill)
    }

    /// Restarts the service so that its virtual machine waits, and returns when the first try to start has ended.
    pub fn restart_keeping_sockets(&self) -> Result<(), ServiceError> {
        self.order(Order::Restart)
    }

    pub fn restart_in_background(&self) -> Result<(), ServiceError> {
        self.order(Order::RestartInBackground)
    }

    /// Stops the service if it runs, and starts it.
    pub fn restart(&self) -> Result<(), ServiceError> {
        self.order(Order::Stop)?;
        self.order(Order::Start)
    }

    /// Stops the service, and keeps it from starting at boot.
    pub fn disable_and_stop(&self) -> Result<(), ServiceError> {
        self.order(Order::Disable)?;
        self.order(Order::Stop)?;
        // Otherwise `systemctl --failed` would list a disk that is gone. This fails for a service that systemd has
        // forgotten.
        let _ = self.order(Order::ResetFailed);
        Ok(())
    }

    /// Asks systemd for the state of the service.
    pub fn state(&self) -> Result<State, ServiceError> {
        Ok(State {
            is_enabled: self.property("UnitFileState")? == "enabled",
            is_active: self.property("ActiveState")? == "active",
        })
    }

    /// The state to which a command has to bring the service back. A service that systemd is starting counts as active.
    pub fn wanted_state(&self) -> Result<State, ServiceError> {
        let is_starting = matches!(self.property("ActiveState")?.as_str(), "activating" | "reloading");
        let state = self.state()?;
        Ok(State { is_active: state.is_active || is_starting, ..state })
    }

    /// How long the service has been active since a restart, or zero during one. `None` if it is stopped, or has surely not been
    /// active before this start.
    pub fn time_since_restart(&self) -> Result<Option<Duration>, ServiceError> {
        let active_state = self.property("ActiveState")?;
        // systemd forgets the times of a stopped service that is not enabled.
        if self.property("ActiveExitTimestampMonotonic")? == "0" && self.state()?.is_enabled {
            return Ok(None);
        }
        match active_state.as_str() {
            "activating" | "deactivating" => Ok(Some(Duration::ZERO)),
            "active" => {
                let entered_us = self.property("ActiveEnterTimestampMonotonic")?.parse().ok();
                let now = Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default();
                Ok(entered_us.map(|us| now.saturating_sub(Duration::from_micros(us))))
            }
            _ => Ok(None),
        }
    }

    /// Brings a service that is disabled and stopped into a state.
    pub fn enter(&self, state: State) -> Result<(), ServiceError> {
        if state.is_enabled {
            self.order(Order::Enable)?;
        }
        if state.is_active {
            self.order(Order::Start)?;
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
    pub fn reload(&self) -> Result<(), ServiceError> {
        self.order(Order::Reload)
    }

    /// Has systemd read the files of this service, and of all others, again.
    pub fn read_files_again(&self) -> Result<(), ServiceError> {
        self.order(Order::DaemonReload)
    }

    /// Deletes what `systemctl edit` has changed in this service alone.
    pub fn revert(&self) -> Result<(), ServiceError> {
        self.order(Order::Revert)
    }

    /// The value of a setting, with what `systemctl edit` has changed.
    pub fn property(&self, name: &str) -> Result<String, ServiceError> {
        self.systemd.property(&self.unit, name).map_err(|source| self.error("show", source))
    }

    fn order(&self, order: Order) -> Result<(), ServiceError> {
        self.systemd.order(order, &self.unit).map_err(|source| self.error(order.verb(), source))
    }

    fn error(&self, verb: &'static str, source: ServiceFailure) -> ServiceError {
        ServiceError { unit: self.unit.clone(), verb, source }
    }
}

/// The systemd of this host, which the program `systemctl` controls.
pub struct Systemctl;

impl Systemd for Systemctl {
    fn check_running(&self) -> Result<(), NoServices> {
        if !Path::new("/run/systemd/system").is_dir() {
            return Err(NoServices::NoSystemd);
        }
        if !rustix::process::geteuid().is_root() {
            return Err(NoServices::NotRoot);
        }
        Ok(())
    }

    fn order(&self, order: Order, unit: &str) -> Result<(), ServiceFailure> {
        let unit = if order == Order::DaemonReload { None } else { Some(unit) };
        match order {
            Order::StartInBackground | Order::StopInBackground | Order::RestartInBackground => {
                systemctl(&[order.verb(), "--no-block"], unit)?
            }
            Order::Kill => systemctl(&[order.verb(), "--signal=KILL"], unit)?,
            _ => systemctl(&[order.verb()], unit)?,
        };
        if matches!(order, Order::Enable | Order::Disable | Order::Revert) {
            sync_unit_folders().map_err(ServiceFailure::NotDurable)?;
        }
        Ok(())
    }

    fn property(&self, unit: &str, name: &str) -> Result<String, ServiceFailure> {
        let mut command = property_command(unit, name);
        let Some(spawned) = helper::spawn(&command) else { return output_of(&mut command) };
        let value = spawned.and_then(io::read_to_string).map_err(ServiceFailure::NotRun)?;
        if value.is_empty() {
            return Err(ServiceFailure::Refused { said: "it has failed".to_owned() });
        }
        Ok(value.trim().to_owned())
    }
}

/// Makes the links durable by which units start at boot. `systemctl` does not.
fn sync_unit_folders() -> io::Result<()> {
    for folder in ["multi-user.target.wants", "timers.target.wants", "."] {
        match File::open(Path::new("/etc/systemd/system").join(folder)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => opened?.sync_all()?,
        }
    }
    Ok(())
}

/// The command that prints a property of a unit.
pub fn property_command(unit: &str, name: &str) -> Command {
    systemctl_command(&["show", "--value", "--property", name], Some(unit))
}

/// Runs `systemctl`, and returns its output.
pub(crate) fn systemctl(arguments: &[&str], unit: Option<&str>) -> Result<String, ServiceFailure> {
    output_of(&mut systemctl_command(arguments, unit))
}

pub(crate) fn systemctl_command(arguments: &[&str], unit: Option<&str>) -> Command {
    let mut systemctl = program::command("systemctl");
    systemctl.args(["--quiet", "--no-ask-password"]).args(arguments).arg("--").args(unit).stdin(Stdio::null());
    systemctl
}

fn output_of(systemctl: &mut Command) -> Result<String, ServiceFailure> {
    let output = systemctl.output().map_err(ServiceFailure::NotRun)?;
    if !output.status.success() {
        // Only the first line is kept. The others recommend commands that show nothing once the service is gone.
        let said = String::from_utf8_lossy(&output.stderr);
        let line = said.lines().find(|line| !line.is_empty()).unwrap_or("it has failed");
        return Err(ServiceFailure::Refused { said: line.trim_end_matches('.').trim().to_owned() });
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Why this process cannot start and stop services.
#[derive(Debug, thiserror::Error)]
pub enum NoServices {
    #[error("systemd does not run here: use `sealblk volume` and `sealblk serve`")]
    NoSystemd,
    #[error("only root may start and stop them")]
    NotRoot,
}

/// A failed order or question for one service.
#[derive(Debug, thiserror::Error)]
#[error("cannot {verb} {unit}: {source}: see `journalctl -u {unit}`")]
pub struct ServiceError {
    unit: String,
    verb: &'static str,
    source: ServiceFailure,
}

/// Why an order or a question to systemd has failed.
#[derive(Debug, thiserror::Error)]
pub enum ServiceFailure {
    #[error("cannot run systemctl: {0}")]
    NotRun(#[source] io::Error),
    #[error("cannot sync /etc/systemd/system: {0}")]
    NotDurable(#[source] io::Error),
    /// `said` is the first line of systemd's answer.
    #[error("{said}")]
    Refused { said: String },
}
