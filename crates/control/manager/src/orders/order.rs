//! The orders that the writer of a volume takes, and their outcomes.
//!
//! The hosts of a site send both as JSON, so a released variant keeps its name and its members.

use serde::{Deserialize, Serialize};

use crate::Handle;
use admin::messages::{MemberRepair, ScrubOutcome, ScrubRequest};
use admin::snapshots::{Edited, SnapshotEdit};
use admin::volume_status::VolumeStatus;
use block_io::statistics::PvcRef;
use block_io::throttle::IoLimits;
use model::{DriveClass, NewMember, NodeName};
use replication::writer::ViewSettings;

/// What the writer of a volume is to do. The outcome is [`Outcome::Done`], unless a variant names another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Order {
    /// Reports a [`VolumeStatus`]. Only a process that serves the volume has one.
    Status,
    /// Takes or deletes a snapshot, unless that is done, and reports a [`SnapshotOutcome`].
    EditSnapshots(SnapshotEdit),
    /// Grows the volume, and its block device.
    Resize {
        size_bytes: u64,
    },
    /// Changes the I/O limits until the process ends.
    SetLimits(IoLimits),
    /// Tells the process which PVC the volume is for.
    SetPvc(PvcRef),
    /// Starts the fill of a clone that a virtual machine uses.
    Fill,
    /// Changes the name or the failure mode of a replicated volume.
    SetView(ViewSettings),
    /// Gives the volume sums, or takes them away.
    SetSums(bool),
    /// Adds a member with an empty copy, or changes the address and the zone of a member.
    AddMember(NewMember),
    RemoveMember(NodeName),
    /// Syncs the copy on a node for a while, if the volume has no writer that does so by itself.
    CatchUp(NodeName),
    /// Begins a repair for upkeep, or the move of a copy.
    Repair(MemberRepair),
    /// Compares the copies, and reports a [`ScrubOutcome`].
    Scrub(ScrubRequest),
}

/// What an order concerns, as far as the message of its refusal says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    Volume,
    Size,
    Limits,
    Settings,
    Copies,
    Scrub,
}

/// Who can carry an order out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doer {
    /// A process on standby takes the order if the writer is out of reach, and borrows the volume if it has to.
    WriterOrStandby,
    Writer,
}

impl Order {
    /// The order that changes the class of a volume's drives.
    pub fn set_class(class: DriveClass) -> Order {
        Order::SetView(ViewSettings { class: Some(class), ..ViewSettings::default() })
    }

    /// Whether the order begins the move of a copy. That is the only repair that a command gives.
    pub(super) fn is_move(&self) -> bool {
        matches!(self, Order::Repair(MemberRepair::Replace(order)) if order.is_planned)
    }

    pub(super) fn subject(&self) -> Subject {
        match self {
            Order::Status | Order::EditSnapshots(_) | Order::SetPvc(_) | Order::Fill => Subject::Volume,
            Order::Resize { .. } => Subject::Size,
            Order::SetLimits(_) => Subject::Limits,
            Order::SetView(_) | Order::SetSums(_) => Subject::Settings,
            Order::AddMember(_) | Order::RemoveMember(_) | Order::CatchUp(_) | Order::Repair(_) => Subject::Copies,
            Order::Scrub(_) => Subject::Scrub,
        }
    }

    pub(super) fn doer(&self) -> Doer {
        match self {
            Order::Status
            | Order::EditSnapshots(_)
            | Order::Resize { .. }
            | Order::SetLimits(_)
            | Order::SetPvc(_)
            | Order::Fill => Doer::WriterOrStandby,
            Order::SetView(_)
            | Order::SetSums(_)
            | Order::AddMember(_)
            | Order::RemoveMember(_)
            | Order::CatchUp(_)
            | Order::Repair(_)
            | Order::Scrub(_) => Doer::Writer,
        }
    }

    /// Whether the order waits for the volume's turn. An order that can last for hours takes none.
    pub(super) fn takes_turn(&self) -> bool {
        match self {
            Order::EditSnapshots(_)
            | Order::Resize { .. }
            | Order::SetView(_)
            | Order::SetSums(_)
            | Order::AddMember(_)
            | Order::RemoveMember(_) => true,
            Order::Repair(_) => self.is_move(),
            Order::Status
            | Order::SetLimits(_)
            | Order::SetPvc(_)
            | Order::Fill
            | Order::CatchUp(_)
            | Order::Scrub(_) => false,
        }
    }
}

/// The result of an order that was carried out.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    Done,
    Status(Box<VolumeStatus>),
    Snapshot(SnapshotOutcome),
    Scrub(ScrubOutcome),
}

/// The result of [`Order::EditSnapshots`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SnapshotOutcome {
    pub edited: Edited,
    /// A sentence for each mounted file system that was not frozen for a new snapshot.
    pub warnings: Vec<String>,
}

impl SnapshotOutcome {
    pub(crate) fn log_warnings(&self, volume: &Handle) {
        for warning in &self.warnings {
            log::warn!("{volume}: {warning}");
        }
    }
}

/// The type in which the giver of an order expects its outcome.
pub trait Answer: Sized {
    /// Returns `None` for the outcome of another kind of order.
    fn of(outcome: Outcome) -> Option<Self>;
}

impl Answer for () {
    fn of(outcome: Outcome) -> Option<()> {
        matches!(outcome, Outcome::Done).then_some(())
    }
}

impl Answer for VolumeStatus {
    fn of(outcome: Outcome) -> Option<VolumeStatus> {
        let Outcome::Status(status) = outcome else { return None };
        Some(*status)
    }
}

impl Answer for SnapshotOutcome {
    fn of(outcome: Outcome) -> Option<SnapshotOutcome> {
        let Outcome::Snapshot(outcome) = outcome else { return None };
        Some(outcome)
    }
}

impl Answer for ScrubOutcome {
    fn of(outcome: Outcome) -> Option<ScrubOutcome> {
        let Outcome::Scrub(outcome) = outcome else { return None };
        Some(outcome)
    }
}

impl From<Edited> for Outcome {
    fn from(edited: Edited) -> Outcome {
        Outcome::Snapshot(SnapshotOutcome { edited, warnings: Vec::new() })
    }
}
