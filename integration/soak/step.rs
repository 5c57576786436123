//! The steps of a story: what administrators, guests and faults do to a site, whichever way the site is driven.

use std::fmt;

use serde::{Deserialize, Serialize};

/// One line of a story.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// A fault strikes while another step is under way, or right after a step that is quicker.
    During {
        step: Box<Step>,
        after_ms: u64,
        fault: Fault,
    },
    /// The faults last.
    Wait {
        ms: u64,
    },
    /// Each guest that the manual promises its disk in spite of the present faults has to write and read.
    Probe,
    /// The faults end. A drive that has died stays dead.
    Mend,
    /// The faults end and dead drives are replaced. The site has to get well, and all guests have to go on.
    Settle,
    /// Each disk, snapshot and backup is compared with the model.
    Audit,
    Vm {
        disk: Name,
        does: VmEvent,
    },
    Disk {
        disk: Name,
        does: DiskAction,
    },
    /// One command concerns two disks of a host, at one instant.
    Group {
        disks: [Name; 2],
        does: GroupAction,
    },
    Backup {
        backup: Name,
        does: BackupAction,
    },
    Host {
        host: HostId,
        does: HostAction,
    },
    Fault(Fault),
}

/// What the VM of a disk does.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VmEvent {
    Boot(HostId),
    ShutDown,
    /// The hypervisor is killed, perhaps with requests in flight.
    Crash,
    /// The guest makes no requests of its own from now on.
    Rest,
    Work,
    Pause,
    Resume,
    Save,
    Restore(HostId),
    Migrate(HostId),
}

/// What an administrator does to a disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskAction {
    /// A disk with copies on these hosts. Without any, the disk is one directory.
    Add {
        host: HostId,
        members: Vec<HostId>,
        sector_bytes: u64,
    },
    Clone {
        snapshot: Name,
        name: Name,
        class: Class,
    },
    Remove,
    /// The disk is removed, and its backups do not open any more.
    Erase,
    /// The disk's wrapped key is taken away while its key file is on a stick, and is then stored again.
    UnwrapKey,
    Attach(HostId),
    Detach(HostId),
    /// Another host takes the disk from its running VM, which is then ended.
    TakeOver(HostId),
    Reload,
    Rename(Name),
    Rekey,
    Replicate {
        copies: usize,
    },
    SetCopies(usize),
    AddCopy,
    RemoveCopy,
    MoveCopy,
    SetMode(Mode),
    SetClass(Class),
    SetIops(u32),
    RenewChecksums,
    RestoreView,
    /// Only an old copy keeps the disk's data, while upkeep and `replica clean` run. Nothing may be lost in the end.
    Recover(Disaster),
    /// A node changes records of the disk in the store of views, without any key. Nothing may be lost in the end.
    Forge(Forgery),
    Scrub {
        repairs: bool,
    },
    Grow,
    Fill,
    Import,
    /// The host writes an image through a block device.
    WriteMapped,
    Export {
        snapshot: Option<Name>,
    },
    Snapshot(Name),
    DeleteSnapshot(Name),
    /// A VM that was saved at the snapshot can be restored afterwards.
    Revert {
        snapshot: Name,
        discards: bool,
    },
    BackUp {
        name: Name,
        is_nightly: bool,
    },
}

/// What an administrator does to the disks of a group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GroupAction {
    Snapshot(Name),
    Revert(Name),
    /// The backups get these names, in the order of the disks.
    BackUp([Name; 2]),
}

/// How a disk comes to depend on an old copy. Each variant is named after what is left.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Disaster {
    /// A member is removed, and then all other copies are lost.
    RemovedCopy,
    /// A copy is set aside, and then all others are lost.
    FormerCopy,
    /// The same, for a script that does not know `disk recover`.
    FormerCopyInScript,
    /// A copy is set aside, and one block rots in all others.
    FormerBlock,
}

/// What a node without keys does to the records of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Forgery {
    /// The view deletes the volume, and its other records go.
    Deletion,
    Name,
    WrappedKey,
    /// The view has no snapshots.
    Snapshots,
    /// The view calls a copy in sync behind.
    Copy,
    /// The record of the view is no view.
    Noise,
    /// The view and the deed are signed ones from earlier.
    Replay,
    /// The view is gone, and the node's drive has a later one, without snapshots and with another copy behind.
    Drive,
}

impl Forgery {
    pub const ALL: [Forgery; 8] = [
        Forgery::Deletion,
        Forgery::Name,
        Forgery::WrappedKey,
        Forgery::Snapshots,
        Forgery::Copy,
        Forgery::Noise,
        Forgery::Replay,
        Forgery::Drive,
    ];
}

/// What an administrator does to a backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupAction {
    Restore {
        name: Name,
        host: HostId,
        copies: usize,
    },
    /// A restore has to fail, as the disk was erased.
    FailToRestore,
    Protect,
    Unprotect,
    Delete,
}

/// What an administrator does to a host, or on a host to the whole site.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HostAction {
    Install(Release),
    /// The node is drained, and then takes copies again.
    Drain,
    /// The node is drained and removed, leaves the site, and is invited again.
    Rejoin,
    /// A drive is drained and removed, and then takes copies again.
    DrainDrive,
    Rebalance,
    ChangeAddress,
    Clean,
    CollectGarbage,
    /// Only protected backups and the newest backup of each volume stay.
    PruneBackups,
    VerifyBackups,
    RenewCertificate,
    ReplaceAuthority,
    RotateKey,
    LoadKey,
    /// The administrator saves the key again, and keeps only its short form.
    SaveKey,
    /// The host gets a new system, keeps the drives with its copies, and is invited under its name.
    Reinstall,
    /// All hosts are lost. This one gets a new system, and recovers the site from its drives and the saved file.
    RecoverFromDrives,
    Lock,
    Unlock,
}

/// Something that goes wrong. It lasts until the next [`Step::Mend`] or [`Step::Settle`] at most.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    Service {
        host: HostId,
        service: Service,
        is: ServiceFault,
    },
    /// The administrator's command is killed.
    KillCommand,
    /// These hosts and their drives lose power at one instant.
    PowerCut(Vec<HostId>),
    /// The host shuts down in order, after its VMs were ended.
    ShutDown(HostId),
    CutCable(HostId),
    CutBetween {
        host: HostId,
        other: HostId,
    },
    /// The host receives nothing from the other one.
    Deafen {
        host: HostId,
        other: HostId,
    },
    /// A fault of the host's drive with the copy of this disk, or else of its first drive.
    Drive {
        host: HostId,
        disk: Name,
        is: DriveFault,
    },
    /// A bit flips. `choice` selects the file and the place in it.
    FlipBit {
        host: HostId,
        among: Files,
        choice: u32,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Service {
    Serve(Name),
    Replica,
    Upkeep,
    /// The store of views.
    Store,
    /// The service that looks after the store.
    Site,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServiceFault {
    Killed,
    Restarted,
    Stopped,
    Frozen,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DriveFault {
    Dead,
    /// The drive fails and loses its cache, and returns later.
    Away,
    Hung,
    Full,
    Unreadable,
}

/// A kind of stored files.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Files {
    Copy {
        disk: Name,
        part: CopyPart,
    },
    /// The records that a node keeps beside its copies.
    Node,
    Store,
    /// Settings, keys and certificates. The administrator restores the file when the fault ends.
    Settings,
    /// The administrator restores the file when the fault ends.
    Backups,
}

/// A kind of files in a copy. Each file is of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CopyPart {
    Sectors,
    View,
    Superblock,
    /// `volume.json` together with its spare, so that the copy does not open.
    BothSuperblocks,
    Other,
}

/// A disk's failure mode.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    Hard,
    Soft,
    Two,
    AlwaysOn,
}

/// A class of drives. Each host has two drives of the default class, and one that is fast.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Class {
    Default,
    Fast,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Release {
    Last,
    Present,
}

/// The name of a disk, snapshot or backup.
pub type Name = String;

/// A host, by its letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostId(char);

impl Step {
    pub fn vm(disk: &str, does: VmEvent) -> Step {
        Step::Vm { disk: disk.to_owned(), does }
    }

    pub fn disk(disk: &str, does: DiskAction) -> Step {
        Step::Disk { disk: disk.to_owned(), does }
    }

    pub fn backup(backup: &str, does: BackupAction) -> Step {
        Step::Backup { backup: backup.to_owned(), does }
    }
}

impl GroupAction {
    /// What happens to each of the disks, in their order.
    pub fn on_members(&self) -> [DiskAction; 2] {
        [0, 1].map(|member| match self {
            GroupAction::Snapshot(name) => DiskAction::Snapshot(name.clone()),
            GroupAction::Revert(name) => DiskAction::Revert { snapshot: name.clone(), discards: false },
            GroupAction::BackUp(names) => DiskAction::BackUp { name: names[member].clone(), is_nightly: false },
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).expect("a step as JSON"))
    }
}

impl Fault {
    /// The hosts that the fault concerns.
    pub fn hosts(&self) -> Vec<HostId> {
        match self {
            Fault::KillCommand => Vec::new(),
            Fault::PowerCut(hosts) => hosts.clone(),
            Fault::CutBetween { host, other } | Fault::Deafen { host, other } => vec![*host, *other],
            Fault::Service { host, .. }
            | Fault::ShutDown(host)
            | Fault::CutCable(host)
            | Fault::Drive { host, .. }
            | Fault::FlipBit { host, .. } => vec![*host],
        }
    }

    pub fn switches_off(&self, host: HostId) -> bool {
        matches!(self, Fault::PowerCut(_) | Fault::ShutDown(_)) && self.hosts().contains(&host)
    }

    /// Whether the fault destroys what was stored durably.
    pub fn destroys(&self) -> bool {
        matches!(self, Fault::FlipBit { .. } | Fault::Drive { is: DriveFault::Dead, .. })
    }

    /// Whether a copy may fail requests after this fault, or lack writes that were not flushed.
    pub fn harms_copies(&self) -> bool {
        match self {
            Fault::Drive { is, .. } => *is != DriveFault::Hung,
            Fault::PowerCut(_) | Fault::FlipBit { among: Files::Copy { .. }, .. } => true,
            _ => false,
        }
    }

    /// The words under which the fault is counted.
    pub fn kind(&self) -> String {
        match self {
            Fault::Service { is, .. } => format!("service {is:?}").to_lowercase(),
            Fault::Drive { is, .. } => format!("drive {is:?}").to_lowercase(),
            Fault::KillCommand => "command killed".to_owned(),
            Fault::PowerCut(_) => "power cut".to_owned(),
            Fault::ShutDown(_) => "shutdown".to_owned(),
            Fault::CutCable(_) | Fault::CutBetween { .. } | Fault::Deafen { .. } => "network cut".to_owned(),
            Fault::FlipBit { .. } => "bit flipped".to_owned(),
        }
    }
}

impl HostId {
    pub const FIRST: HostId = HostId('a');

    pub fn at(index: usize) -> HostId {
        HostId(char::from(b'a' + index as u8))
    }

    pub fn index(self) -> usize {
        self.0 as usize - 'a' as usize
    }
}

/// The name of the host's node.
impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node-{}", self.0)
    }
}
