//! Finds out which disks belong to one VM.

use crate::Root;
use crate::libvirt::definitions;
use admin::client::volume_status;
use manager::Handle;

/// What is known of the VM that has a disk.
pub struct Vm {
    /// The process that is connected to the disk.
    process: Option<i32>,
    /// The name of the domain of libvirt. That VM may be off, and may start during the run.
    domain: Option<String>,
}

impl Vm {
    pub fn of(volume: &Handle) -> Vm {
        let status = volume.process().ok().flatten().and_then(|place| volume_status(&place).ok()?);
        let process = status.and_then(|status| status.device.machine).map(|machine| machine.process);
        let domain = definitions::of_volume(&Root::new("/"), volume).map(|definition| definition.name);
        Vm { process: process.filter(|process| *process != 0), domain }
    }

    /// Whether two disks have the same VM. `None` if that is not known.
    pub fn is(&self, other: &Vm) -> Option<bool> {
        let by_process = self.process.zip(other.process).map(|(own, others)| own == others);
        let by_domain = self.domain.as_ref().zip(other.domain.as_ref()).map(|(own, others)| own == others);
        by_process.max(by_domain)
    }
}
