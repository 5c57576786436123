//! The known faults that random stories go round. Written stories do not.
//!
//! All are faults of the last release, and count only on a site that has that release. For other sites the list is empty.

use crate::model::{Disk, Model, Vm};
use crate::step::{
    BackupAction, CopyPart, DiskAction, DriveFault, Fault, Files, HostAction, HostId, Mode, Service, Step, VmEvent,
};

struct KnownFault {
    name: &'static str,
    /// Whether a step may run into the fault.
    is_met: fn(&Model, &Step) -> bool,
}

const KNOWN_FAULTS: &[KnownFault] = &[
    KnownFault {
        name: "the last release destroys or ignores old copies, and repairs neither records nor unreadable drives",
        is_met: |model, step| {
            let is_rot = |fault: &Fault| matches!(fault, Fault::FlipBit { among: Files::Copy { .. }, .. });
            let is_hit = match step {
                Step::Fault(Fault::Drive { is, .. }) => {
                    *is == DriveFault::Unreadable || model.recent_faults.iter().any(is_rot)
                }
                Step::Host { does: HostAction::Clean, .. } => model.has_damage(),
                _ => matches!(flipped_copy(step), Some((_, CopyPart::BothSuperblocks))),
            };
            !model.old_hosts.is_empty() && is_hit
        },
    },
    KnownFault {
        name: "the last release's status fails for a single copy that the user has chosen, after a restore, clone or new key",
        is_met: |model, step| match step {
            _ if !model.setup.has_two_releases() => false,
            Step::Backup { does: BackupAction::Restore { copies, .. }, .. } => *copies == 1,
            Step::Disk { disk, does: DiskAction::Clone { .. } | DiskAction::Rekey } => model.disks[disk].copies == 1,
            _ => false,
        },
    },
    KnownFault {
        name: "the last release keeps a member of etcd with damaged data, or lets it replace a sound one",
        is_met: |model, step| {
            !model.old_hosts.is_empty() && matches!(step, Step::Fault(Fault::FlipBit { among: Files::Store, .. }))
        },
    },
    KnownFault {
        name: "the last release refuses a guest although no other guest has written",
        is_met: |model, step| model.setup.has_two_releases() && changes_writer_under_guest(model, step),
    },
    KnownFault {
        name: "a standby of the last release claims a disk at its boot, and leaves no proof that it has not written",
        is_met: |model, step| {
            let Step::Fault(fault @ (Fault::PowerCut(_) | Fault::ShutDown(_))) = step else { return false };
            let is_old_standby =
                |disk: &Disk, host: &HostId| model.old_hosts.contains(host) && disk.standby.contains(host);
            let hosts = fault.hosts();
            model.disks.values().any(|disk| disk.vm != Vm::Off && hosts.iter().any(|host| is_old_standby(disk, host)))
        },
    },
    KnownFault {
        name: "the last release does not follow a copy to a new address if a served disk cannot write without that copy",
        is_met: |model, step| {
            let needs_each_copy = |disk: &Disk| match disk.mode {
                Mode::Hard => disk.copies > 0,
                Mode::Two => matches!(disk.copies, 1 | 2),
                Mode::Soft | Mode::AlwaysOn => disk.copies == 1,
            };
            let is_move = matches!(step, Step::Host { does: HostAction::ChangeAddress, .. });
            !model.old_hosts.is_empty() && model.disks.values().any(needs_each_copy) && is_move
        },
    },
    KnownFault {
        name: "the last release may wait for minutes when it stops etcd for a new CA",
        is_met: |model, step| {
            !model.old_hosts.is_empty() && matches!(step, Step::Host { does: HostAction::ReplaceAuthority, .. })
        },
    },
    KnownFault {
        name: "the last release stops a guest beside a dead or hung drive, or a damaged copy",
        is_met: |model, step| {
            let is_drive_fault =
                matches!(step, Step::Fault(Fault::Drive { is: DriveFault::Dead | DriveFault::Hung, .. }));
            let is_record = matches!(flipped_copy(step), Some((_, CopyPart::View | CopyPart::Superblock)));
            !model.old_hosts.is_empty() && (is_drive_fault || is_record)
        },
    },
];

/// The name of a known fault that this step may run into.
pub fn met_by(model: &Model, step: &Step) -> Option<&'static str> {
    if let Step::During { step, fault, .. } = step {
        let mut struck = model.clone();
        struck.apply_fault(fault);
        let by_part = met_by(model, &Step::Fault(fault.clone())).or_else(|| met_by(&struck, step));
        if by_part.is_some() {
            return by_part;
        }
    }
    KNOWN_FAULTS.iter().find(|known| (known.is_met)(model, step)).map(|known| known.name)
}

fn flipped_copy(step: &Step) -> Option<(&str, CopyPart)> {
    match step {
        Step::Fault(Fault::FlipBit { among: Files::Copy { disk, part }, .. }) => Some((disk, *part)),
        _ => None,
    }
}

/// Whether a step may let several writers follow each other while a guest is away.
fn changes_writer_under_guest(model: &Model, step: &Step) -> bool {
    let ends_serve = |fault: &Fault| matches!(fault, Fault::Service { service: Service::Serve(_), .. });
    let has_ended_serve = model.recent_faults.iter().any(ends_serve);
    match step {
        Step::Vm { does: VmEvent::Save | VmEvent::Pause, .. } => true,
        Step::Disk { disk, does: DiskAction::Replicate { .. } } => model.disks[disk].vm != Vm::Off,
        Step::Disk { .. } | Step::Group { .. } => has_ended_serve,
        // A writer that loses its copies while it starts fails, and the next one follows.
        Step::Fault(fault) => has_ended_serve && (ends_serve(fault) || fault.harms_copies()),
        _ => false,
    }
}
