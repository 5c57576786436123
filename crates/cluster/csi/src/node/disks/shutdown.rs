//! Ends the disks of a node that shuts down without a drain: after their pods, and before the network.

use std::thread;

use super::Disks;
use block_device::mounts;
use block_device::release::release;

impl Disks {
    /// Ends the processes that use a disk of this node, and then the disks.
    pub fn shut_down(&self) {
        let disks: Vec<_> = self.volumes().iter().map(|volume| self.disk(volume)).collect();
        let mappings: Vec<_> = disks.iter().map(|disk| disk.mapping()).collect();
        let folders = disks.iter().filter_map(|disk| mounts::at(&disk.published()).ok()?);
        let folders: Vec<_> = folders.map(|mounted| mounted.device).collect();
        release(&mappings, &folders);
        thread::scope(|scope| {
            for disk in &disks {
                scope.spawn(|| disk.end().inspect_err(|error| log::error!("{}", error.message())));
            }
        });
    }
}
