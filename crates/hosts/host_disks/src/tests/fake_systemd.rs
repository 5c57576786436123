//! A systemd that runs no process.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::files::opens_folder;
use crate::systemd::{NoServices, Order, ServiceFailure, State};
use crate::{DiskError, Host, Root, Systemd, crash, rekey};
use manager::installed::DiskFile;
use manager::{Handle, Kind, ManagerError, VolumeOptions};
use model::DiskName;

/// The states of the disks' services. A service starts only if its settings lead to a volume that its key opens.
pub struct FakeSystemd {
    root: Root,
    options: VolumeOptions,
    states: Mutex<BTreeMap<String, State>>,
    /// True while every start fails.
    is_broken: AtomicBool,
    /// The `ActiveState` of all services while they stop or start.
    transition: Mutex<Option<&'static str>>,
}

impl FakeSystemd {
    pub fn new(root: Root, options: VolumeOptions) -> FakeSystemd {
        FakeSystemd {
            root,
            options,
            states: Mutex::default(),
            is_broken: AtomicBool::new(false),
            transition: Mutex::default(),
        }
    }

    pub fn refuse_starts(&self, is_broken: bool) {
        self.is_broken.store(is_broken, Ordering::Relaxed);
    }

    pub fn set_transition(&self, active_state: Option<&'static str>) {
        *self.transition.lock().unwrap() = active_state;
    }

    /// The names of the disks whose services are enabled or active.
    pub fn disks_with_service(&self) -> Vec<String> {
        let mut states = self.states.lock().unwrap().clone();
        states.retain(|_, state| *state != State::default());
        states.keys().map(|unit| disk_of(unit).to_string()).collect()
    }

    /// Does what the unit of a disk does before its process starts.
    fn run_before_start(&self, name: &DiskName) -> Result<(), DiskError> {
        let systemd = Arc::new(FakeSystemd::new(self.root.clone(), self.options.clone()));
        rekey::before_start(&Host { root: self.root.clone(), systemd, options: self.options.clone() }, name)
    }

    fn can_serve(&self, name: &DiskName) -> Result<bool, ManagerError> {
        let disk = DiskFile::read_absolute(&self.root.disk_file(name))?;
        let volume = Handle::of_disk_by_id(disk, self.options.clone())?;
        let Some(key) = volume.key()? else { return Ok(false) };
        match volume.kind()? {
            Kind::Copies(replicated) => {
                replicated.view()?;
                Ok(opens_folder(key, &replicated.copy_dir()))
            }
            Kind::Folder(dir) | Kind::OneCopy(dir) => Ok(opens_folder(key, dir)),
        }
    }
}

impl Systemd for FakeSystemd {
    fn check_running(&self) -> Result<(), NoServices> {
        Ok(())
    }

    fn order(&self, order: Order, unit: &str) -> Result<(), ServiceFailure> {
        // This order changes nothing that a command looks at.
        if order != Order::ResetFailed {
            crash::point();
        }
        if !unit.starts_with("sealblk@") {
            if order == Order::Enable {
                fs::create_dir_all(self.root.at_boot(unit.trim_end_matches(".service"))).unwrap();
            }
            return Ok(());
        }
        let name = disk_of(unit);
        if matches!(order, Order::Start | Order::Restart) {
            self.run_before_start(&name).map_err(|error| ServiceFailure::Refused { said: error.to_string() })?;
            let can_serve = self.can_serve(&name);
            if self.is_broken.load(Ordering::Relaxed) || !matches!(can_serve, Ok(true)) {
                return Err(ServiceFailure::Refused { said: format!("{can_serve:?}") });
            }
        }
        let mut states = self.states.lock().unwrap();
        let state = states.entry(unit.to_owned()).or_default();
        match order {
            Order::Enable => state.is_enabled = true,
            Order::Disable => state.is_enabled = false,
            Order::Start | Order::StartInBackground | Order::Restart | Order::RestartInBackground => {
                state.is_active = true
            }
            Order::Stop | Order::StopInBackground => state.is_active = false,
            Order::Revert => fs::remove_dir_all(self.root.service_changes(&name)).unwrap(),
            Order::Kill | Order::Reload | Order::ResetFailed | Order::DaemonReload => {}
        }
        Ok(())
    }

    fn property(&self, unit: &str, name: &str) -> Result<String, ServiceFailure> {
        if name == "ActiveState"
            && let Some(transition) = *self.transition.lock().unwrap()
        {
            return Ok(transition.to_owned());
        }
        let state = self.states.lock().unwrap().get(unit).copied().unwrap_or_default();
        let value = match name {
            "UnitFileState" if state.is_enabled => "enabled",
            "ActiveState" if state.is_active => "active",
            // The temporary directory may be anywhere.
            "PrivateTmp" | "ProtectHome" | "ProtectSystem" => "no",
            _ => "",
        };
        Ok(value.to_owned())
    }
}

fn disk_of(unit: &str) -> DiskName {
    unit.trim_start_matches("sealblk@").trim_end_matches(".service").parse().unwrap()
}
