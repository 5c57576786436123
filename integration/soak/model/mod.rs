//! The model of a site: what its administrator knows, and what the manual promises.
//!
//! The model follows from the steps alone, and never from an answer of the site. So a seed gives the same story on every
//! machine, and a story can be shortened without a site. [`content`] has the part that depends on timing: the sectors.

mod effects;
mod rules;

use std::collections::{BTreeMap, BTreeSet};

use crate::step::{Class, DriveFault, Fault, Files, HostId, Mode, Name, Service, ServiceFault};
use crate::story::Setup;

#[derive(Clone)]
pub struct Model {
    pub setup: Setup,
    pub disks: BTreeMap<Name, Disk>,
    /// The backups, oldest first.
    pub backups: Vec<Backup>,
    /// The hosts that run the last release.
    pub old_hosts: BTreeSet<HostId>,
    pub locked_hosts: BTreeSet<HostId>,
    /// The faults that may still last.
    pub faults: Vec<Fault>,
    /// The faults since the site was last seen to be well.
    pub recent_faults: Vec<Fault>,
    /// Whether a command may have left copies out of sync since the site was last seen to be well.
    is_syncing: bool,
    /// Whether the present release may have made a backup.
    has_packs: bool,
    /// Whether disks have been backed up together.
    has_groups: bool,
    /// Whether a prune may have kept backups that the model has dropped, so that their groups stay complete.
    pub has_pruned_groups: bool,
    volumes_made: u32,
}

#[derive(Clone)]
pub struct Disk {
    /// The host on which the VM runs, or has run last.
    pub host: HostId,
    /// The other hosts that have the disk attached.
    pub standby: BTreeSet<HostId>,
    /// The number of copies, which is 0 for a disk in one directory.
    pub copies: usize,
    pub mode: Mode,
    pub class: Class,
    pub shape: Shape,
    pub vm: Vm,
    pub snapshots: BTreeMap<Name, Snapshot>,
    /// What a clone may still read from.
    pub origin: Option<Origin>,
    volume: VolumeNumber,
    /// The volume that has had the disk's key first. A restored disk has the key of its backup.
    key: VolumeNumber,
    /// Whether the disk has had another key or another name, which may have left key files on some hosts.
    has_past: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub struct Shape {
    pub size_bytes: u64,
    pub sector_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Vm {
    Off,
    Running,
    Paused,
    Saved,
}

#[derive(Clone, Copy)]
pub struct Snapshot {
    pub shape: Shape,
    pub has_saved_vm: bool,
}

#[derive(Clone, Copy)]
pub struct Origin {
    /// The fewest copies that any ancestor may have.
    copies_min: usize,
}

#[derive(Clone)]
pub struct Backup {
    pub name: Name,
    pub is_protected: bool,
    pub is_erased: bool,
    /// Whether the present release may have made the backup, in a format that the last one does not read.
    is_packed: bool,
    key: VolumeNumber,
    shape: Shape,
    class: Class,
    volume: VolumeNumber,
}

/// A volume. A disk keeps its volume when it is renamed, and gets another with a new key.
#[derive(Clone, Copy, PartialEq)]
struct VolumeNumber(u32);

impl Model {
    pub fn new(setup: &Setup) -> Model {
        Model {
            setup: setup.clone(),
            disks: BTreeMap::new(),
            backups: Vec::new(),
            old_hosts: setup.last_release.iter().copied().collect(),
            locked_hosts: BTreeSet::new(),
            faults: Vec::new(),
            recent_faults: Vec::new(),
            is_syncing: false,
            has_packs: false,
            has_groups: false,
            has_pruned_groups: false,
            volumes_made: 0,
        }
    }

    /// Whether the manual promises that the guest of this disk goes on while the present faults last.
    pub fn promises_progress(&self, name: &str) -> bool {
        let disk = &self.disks[name];
        if self.faults.iter().any(|fault| holds_up_writer(fault, name, disk)) {
            return false;
        }
        if self.faults.is_empty() || disk.copies == 0 {
            return true;
        }
        let has_only_dead_drive = matches!(self.faults[..], [Fault::Drive { is: DriveFault::Dead, .. }]);
        let has_one_failure = has_only_dead_drive || self.struck_hosts() <= 1;
        has_one_failure && !self.is_syncing && disk.can_spare_a_copy()
    }

    /// Whether the last copy in sync of this disk may have failed. The manual then allows I/O errors.
    pub fn may_fail_requests(&self, name: &str) -> bool {
        self.recent_faults.iter().any(Fault::harms_copies) && self.may_have_struck_all_copies(&self.disks[name])
    }

    /// Whether the writes to this disk that were not flushed may be on no drive.
    pub fn may_lose_unflushed(&self, name: &str) -> bool {
        let disk = &self.disks[name];
        if disk.copies == 0 {
            return !self.is_on(disk.host);
        }
        // A replica answers a write before its drive has the write.
        let loses_writes = |fault: &Fault| {
            fault.harms_copies()
                || matches!(fault, Fault::Service { service: Service::Replica, is: ServiceFault::Killed, .. })
        };
        self.recent_faults.iter().any(loses_writes) && self.may_have_struck_all_copies(disk)
    }

    pub fn is_on(&self, host: HostId) -> bool {
        !self.faults.iter().any(|fault| fault.switches_off(host))
    }

    /// Whether nothing has disturbed the site since it was seen to be well.
    pub fn is_settled(&self) -> bool {
        self.recent_faults.is_empty() && !self.is_syncing
    }

    /// Whether a fault has destroyed something that the site may not have repaired yet.
    pub fn has_damage(&self) -> bool {
        self.recent_faults.iter().any(Fault::destroys)
    }

    pub fn backup(&self, name: &str) -> Option<&Backup> {
        self.backups.iter().find(|backup| backup.name == name)
    }

    /// The host that manages the target: one with the present release if there is any, and if possible one that is on.
    pub fn backup_host(&self) -> HostId {
        let hosts = self.setup.host_ids();
        hosts.min_by_key(|host| (self.old_hosts.contains(host), !self.is_on(*host))).expect("a host")
    }

    pub fn can_restore(&self, host: HostId, backup: &Backup) -> bool {
        !backup.is_packed || !self.old_hosts.contains(&host)
    }

    /// Whether the release of a host can check and prune all that the target has.
    fn knows_all_formats(&self, host: HostId) -> bool {
        !self.has_packs || !self.old_hosts.contains(&host)
    }

    fn may_have_struck_all_copies(&self, disk: &Disk) -> bool {
        let is_writer_cut_off = self.recent_faults.contains(&Fault::CutCable(disk.host));
        disk.copies > 0 && (self.is_syncing || is_writer_cut_off || self.struck_hosts() >= disk.copies_min())
    }

    fn struck_hosts(&self) -> usize {
        // No guest depends on upkeep.
        let matters = |fault: &&Fault| {
            !matches!(fault, Fault::Service { service: Service::Upkeep, is: ServiceFault::Stopped, .. })
        };
        let hosts: BTreeSet<HostId> = self.recent_faults.iter().filter(matters).flat_map(Fault::hosts).collect();
        hosts.len()
    }
}

impl Disk {
    pub fn is_attached_on(&self, host: HostId) -> bool {
        self.host == host || self.standby.contains(&host)
    }

    pub fn has_connected_vm(&self) -> bool {
        matches!(self.vm, Vm::Running | Vm::Paused)
    }

    /// The fewest copies that any of the disk's data may have.
    fn copies_min(&self) -> usize {
        self.origin.map_or(self.copies, |origin| origin.copies_min.min(self.copies))
    }

    fn can_spare_a_copy(&self) -> bool {
        let mode_allows = match self.mode {
            Mode::Hard => false,
            Mode::Two => self.copies > 2,
            Mode::Soft | Mode::AlwaysOn => true,
        };
        mode_allows && self.copies_min() > 1
    }
}

/// Whether a fault may stop the process that serves a disk, however many copies the disk has.
fn holds_up_writer(fault: &Fault, name: &str, disk: &Disk) -> bool {
    match fault {
        Fault::Service { service: Service::Serve(served), is, .. } => {
            served == name && matches!(is, ServiceFault::Stopped | ServiceFault::Frozen)
        }
        Fault::CutCable(host) => *host == disk.host && disk.copies > 0,
        Fault::FlipBit { host, among: Files::Settings, .. } => *host == disk.host,
        _ => false,
    }
}

/// The size of a new disk: three regions.
pub const DISK_BYTES: u64 = 12 << 20;
pub const GROWTH_BYTES: u64 = 3 << 20;
