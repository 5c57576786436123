//! Moves a disk without copies to another drive, for `disk set --class` and `drive drain`.

use super::host::{Terminal, host_of};
use crate::cli::{CliError, output};
use host_disks::relocate::relocate;
use model::{DiskName, DriveClass};

pub fn run(name: &DiskName, class: &DriveClass) -> Result<(), CliError> {
    match relocate(&host_of(name), name, class, &Terminal)? {
        Some(drive) => output::print(&format!("moved {name} to drive {drive}\n")),
        None => output::print(&format!("{name} is on a drive of the class {class}\n")),
    }
}
