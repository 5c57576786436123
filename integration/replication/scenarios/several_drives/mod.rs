//! Three nodes with three copies, of which node-c has several drives. No node is spare.

mod disputes;
mod faults;
mod mirrors;
mod mounts;
mod old_copies;
mod recoveries;
mod renewals;

use std::fs;
use std::path::PathBuf;

use admin::client::{change_drive, replica_status};
use admin::messages::DriveChange;
use disk_format::node_root::{former_copies_in, on_drive};
use model::{DriveReport, DriveState, FormerCopy};
use support::clones::MIB;
use support::gentle_load::GentleLoad;
use support::loopback::{BindMount, LoopDevice, Mount};
use support::nodes::{Writer, assert_equal};
use support::pattern::pattern;
use support::site::{COMPUTE, Disk, Site};
use support::wait_until;
use tempfile::TempDir;

/// An ext4 on a loop device. It has to outlive the site's processes.
struct Drive {
    mount: Mount,
    _folder: TempDir,
}

impl Drive {
    fn new() -> Drive {
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        Drive { mount: Mount::ext4(LoopDevice::attach(folder.path(), 256 << 20, 512), folder.path()), _folder: folder }
    }

    fn has(&self, disk: &Disk) -> bool {
        self.mount.path.join(&disk.id).exists()
    }

    fn former_copies(&self) -> Vec<FormerCopy> {
        let id = fs::read_to_string(self.mount.path.join(".drive")).unwrap().trim().parse().unwrap();
        former_copies_in(&self.mount.path, model::DriveId(id)).unwrap()
    }

    fn mount_on(&self, site: &Site, host: usize, name: &str) -> BindMount {
        let place = site.root(host).join("_drives").join(name);
        fs::create_dir_all(&place).unwrap();
        BindMount::mount(&self.mount.path, &place)
    }

    /// Mounts the drive on node-c.
    fn mount_at(&self, site: &Site, name: &str) -> BindMount {
        self.mount_on(site, NODE, name)
    }

    /// The same, and waits until the replica uses the drive.
    fn plug(&self, site: &Site, name: &str) -> BindMount {
        let mounted = self.mount_at(site, name);
        await_drive(site, name, |drive| drive.fault.is_none());
        mounted
    }
}

/// A disk under a guest that checks what it has written.
struct Running {
    load: GentleLoad,
    service: Writer,
    disk: Disk,
}

impl Running {
    fn on(site: &Site, host: usize, name: &str) -> Running {
        let disk = site.create_with(name, &content());
        let service = site.serve(host, &disk);
        Running { load: GentleLoad::start(&service.socket), service, disk }
    }

    fn finish(self, site: &Site) {
        self.load.finish();
        site.await_all_on([0, 1, 2]);
        assert_equal(&site.copy(0, &self.disk), [site.copy(NODE, &self.disk)]);
        self.service.process.terminate();
    }
}

fn start(policy: &str) -> Site {
    let mut site = Site::new(&format!("--interval 300ms {policy}"));
    for host in 0..3 {
        site.boot(host);
        site.enter(host);
    }
    site.start_upkeep(COMPUTE);
    site
}

fn content() -> Vec<u8> {
    pattern(1, MIB)
}

fn idle_disk(site: &Site, name: &str) -> Disk {
    let disk = site.create_with(name, &content());
    site.install(COMPUTE, &disk);
    disk
}

fn place(site: &Site, name: &str) -> PathBuf {
    site.root(NODE).join("_drives").join(name)
}

fn drives(site: &Site) -> Vec<DriveReport> {
    replica_status(&site.root(NODE)).ok().flatten().map(|status| status.drives).unwrap_or_default()
}

fn await_drive(site: &Site, name: &str, is_so: impl Fn(&DriveReport) -> bool) -> DriveReport {
    let mut found = None;
    wait_until(&format!("drive {name}"), || {
        found = drives(site).into_iter().find(|drive| drive.name.to_string() == name && is_so(drive));
        found.is_some()
    });
    found.unwrap()
}

fn set_state(site: &Site, name: &str, state: DriveState) {
    let drive = await_drive(site, name, |_| true).id;
    change_drive(&site.root(NODE), DriveChange::Set { drive, state }).unwrap();
}

fn is_on(site: &Site, disk: &Disk, name: &str) -> bool {
    on_drive(&site.copy(NODE, disk)).is_ok_and(|dir| dir.starts_with(place(site, name)))
}

/// Waits until node-c has these copies on a drive, and all copies are in sync.
fn await_on(site: &Site, disks: &[&Disk], name: &str) {
    wait_until(&format!("the copies on {name}"), || disks.iter().all(|disk| is_on(site, disk, name)));
    site.await_all_on([0, 1, 2]);
}

/// The host with the drives.
const NODE: usize = 2;
const A: &str = "default/a";
const B: &str = "default/b";
