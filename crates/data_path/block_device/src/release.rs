//! Takes disks from their last users, when the host shuts down.
//!
//! systemd ends containers and stray processes only after the network has gone. What they write then would reach no
//! copy. So they get the same signals here, earlier, and their file systems are unmounted while the disks still work.

use std::collections::HashSet;
use std::fs::File;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::Dev;
use rustix::process::{Signal, getpid, kill_process};

use crate::loop_device::LoopDevice;
use crate::mapping::{Mapping, MappingState};
use crate::mounts::{self, Mounted};
use crate::tools::Tools;
use crate::users::{Process, processes};
use process::wait;

/// Ends the users of these block devices and of these other file systems, unmounts all, and ends the devices.
///
/// The requests to a disk that is away fail after some time, so that this returns.
pub fn release(mappings: &[Mapping], file_systems: &[Dev]) {
    let mut numbers = file_systems.to_vec();
    for mapping in mappings {
        numbers.extend(devices_of(mapping).into_iter().flat_map(LoopDevice::numbers));
    }
    let (running, ended) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            if ended.recv_timeout(DISK_PATIENCE) == Err(RecvTimeoutError::Timeout) {
                log::error!("a disk does not answer, so the requests that wait for it fail");
                mappings.iter().for_each(abandon);
            }
        });
        end_users(&numbers);
        thread::scope(|scope| {
            for mapping in mappings {
                scope.spawn(|| end_device(mapping));
            }
        });
        drop(running);
    });
}

/// The device of a mapping, and the devices that are stacked on it.
fn devices_of(mapping: &Mapping) -> Vec<LoopDevice> {
    match mapping.state() {
        MappingState::Working(device) | MappingState::Broken(device) => [vec![device], device.stacked()].concat(),
        MappingState::Absent | MappingState::Changing => Vec::new(),
    }
}

/// Returns when these devices have no mounts and no users, or their users have outlasted SIGKILL.
///
/// A program that a process starts after its SIGTERM gets none, as it may save that process's state.
fn end_users(numbers: &[Dev]) {
    let start = Instant::now();
    let mut warned = HashSet::new();
    while start.elapsed() < USER_PATIENCE + KILL_PATIENCE {
        let users = find_users(numbers);
        if users.is_empty() && own_mounts(numbers).is_empty() {
            return;
        }
        let ending = warned.clone();
        for user in users {
            // A signal fails only if the process has just ended.
            if start.elapsed() >= USER_PATIENCE {
                let _ = kill_process(user.0, Signal::KILL);
            } else if !user.ancestors().any(|ancestor| ending.contains(&ancestor)) && warned.insert(user) {
                log::info!("ending process {} ({}), which uses a disk", user.0, user.name());
                let _ = kill_process(user.0, Signal::TERM);
            }
        }
        wait::pause(POLL_INTERVAL);
    }
}

/// Unmounts what no process has open, and returns the processes that keep these devices in use.
fn find_users(numbers: &[Dev]) -> Vec<Process> {
    let mut users: Vec<Process> = others().filter(|process| process.has_open(numbers)).collect();
    for mounted in own_mounts(numbers).iter().rev() {
        if !users.iter().any(|user| user.has_open(&[mounted.device]))
            && let Err(error) = mounts::unmount(&Tools::default(), &mounted.dir)
        {
            log::warn!("{error}");
        }
    }
    // Each service with a namespace of its own sees the mounts of the host. Only containers have them afterwards.
    let still_mounted: Vec<Dev> = own_mounts(numbers).iter().map(|mounted| mounted.device).collect();
    let unmounted: Vec<Dev> = numbers.iter().copied().filter(|number| !still_mounted.contains(number)).collect();
    users.extend(others().filter(|process| process.has_mounted(&unmounted)));
    users
}

fn own_mounts(numbers: &[Dev]) -> Vec<Mounted> {
    let all = mounts::all().unwrap_or_default();
    all.into_iter().filter(|mounted| mounted.is_on(numbers)).collect()
}

/// All processes but systemd, and those that the disks need.
fn others() -> impl Iterator<Item = Process> {
    processes()
        .filter(|process| !process.0.is_init() && process.0 != getpid() && !process.name().starts_with("sealblk"))
}

/// Ends a device. If the kernel itself still uses the device, as for LVM, its later requests fail.
fn end_device(mapping: &Mapping) {
    for device in devices_of(mapping).into_iter().rev() {
        let _ = File::open(device.path()).and_then(|device| device.sync_all());
    }
    if let Err(error) = mapping.remove() {
        log::info!("{error}");
        abandon(mapping);
    }
}

fn abandon(mapping: &Mapping) {
    if let Err(error) = mapping.abandon() {
        log::error!("{error}");
    }
}

/// How long a process has between SIGTERM and SIGKILL. systemd gives it the same time.
const USER_PATIENCE: Duration = Duration::from_secs(90);
const KILL_PATIENCE: Duration = Duration::from_secs(10);
/// How long everything may take, with the last writes of the file systems.
const DISK_PATIENCE: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
