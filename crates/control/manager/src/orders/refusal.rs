//! Why an order was not carried out.

use std::fmt;
use std::io;

use serde::{Deserialize, Serialize};

use super::{Order, Subject};
use crate::ManagerError;
use admin::client::AskError;
use admin::snapshots::{Cause, SnapshotFailure};
use model::NodeName;
use tls::TlsError;

/// The kind of a refusal, by which a program decides what to do next. A text is the reason that the refusing process
/// has given, which may be of another release or on another host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum Refusal {
    #[error("no process serves it here")]
    NotServed,
    /// Another process is the writer, and has to be asked.
    #[error("{0}")]
    Elsewhere(String),
    /// The last writer has left writes unfinished, and its virtual machine may still run.
    #[error("{0}")]
    Unsettled(String),
    /// Other orders are under way, and this one has not begun.
    #[error("{0}")]
    Busy(String),
    #[error("the order has come too late: if this repeats, check the node's clock")]
    TooLate,
    /// This kind of volume cannot do that.
    #[error("{0}")]
    Unfit(String),
    /// There is too little free space, or there are too many snapshots.
    #[error("{0}")]
    Exhausted(String),
    /// A mounted file system has not written its changes in time.
    #[error("{0}")]
    NotFrozen(String),
    #[error("its process is of an earlier release, and does not know this order: reload or restart its service")]
    UnknownOrder,
    #[error("this host has neither the disk's settings nor a wrapped key for the volume")]
    NoKey,
    /// The sender has not proved that it may give the order.
    #[error("{0}")]
    Denied(String),
    /// The process has not answered. The order may have been carried out.
    #[error("{0}")]
    Silent(String),
    #[error("its process has answered another order")]
    WrongAnswer,
    /// Any other failure. Another attempt may succeed.
    #[error("{0}")]
    Failed(String),
}

/// A refusal, with all that its message needs.
#[derive(Debug)]
pub struct Refused {
    /// The volume, as the user has named it.
    pub volume: String,
    pub subject: Subject,
    pub refusal: Refusal,
    pub route: Route,
}

/// The way that a refused order has taken.
#[derive(Debug)]
pub enum Route {
    Here,
    /// The refusal is that of another node.
    To(NodeName),
    /// The order was tried here, because it has not reached the writer's node.
    Missed(Missed),
}

/// Why an order has not reached the node that the view names as the writer.
#[derive(Debug, thiserror::Error)]
pub enum Missed {
    #[error(
        "Node {node} takes no orders from other hosts: that needs the service sealblk-upkeep of 0.8 or later there"
    )]
    NoService { node: NodeName },
    #[error(
        "Node {node} takes no orders at {address}: {source}. Check the firewall, and that sealblk-upkeep of 0.8 or later runs there"
    )]
    Unreachable { node: NodeName, address: String, source: io::Error },
    #[error(
        "Node {node} takes no orders at {address}: {source}. Check the firewall, and that sealblk-csi of 0.10 or later runs there"
    )]
    DriverUnreachable { node: NodeName, address: String, source: io::Error },
    #[error("The order has not reached node {node}: {source}")]
    Tls { node: NodeName, source: TlsError },
    /// This host cannot read its certificate, the volume's key, or the store of the site.
    #[error("This host cannot send the order to node {node}: {source}")]
    Unprepared { node: NodeName, source: Box<ManagerError> },
    #[error("Node {node} takes no order without the volume's key")]
    NoKey { node: NodeName },
    #[error("Node {node} has not taken the order from this host: {refusal}")]
    Declined { node: NodeName, refusal: Refusal },
}

impl Refusal {
    /// What another host is told of an error.
    pub(super) fn of_error(error: ManagerError) -> Refusal {
        match error {
            ManagerError::Refused(refused) => refused.refusal,
            error => Refusal::Failed(error.to_string()),
        }
    }

    /// The error of an order that was refused on this host.
    pub fn of(self, order: &Order, volume: impl ToString) -> ManagerError {
        self.by_route(order, volume, Route::Here)
    }

    pub(super) fn by_route(self, order: &Order, volume: impl ToString, route: Route) -> ManagerError {
        let refused = Refused { volume: volume.to_string(), subject: order.subject(), refusal: self, route };
        ManagerError::Refused(Box::new(refused))
    }

    /// Whether the writer's node could have carried the order out.
    pub(super) fn is_for_lack_of_the_writer(&self) -> bool {
        matches!(self, Refusal::NotServed | Refusal::Elsewhere(_) | Refusal::Unsettled(_) | Refusal::NoKey)
    }
}

impl From<SnapshotFailure> for Refusal {
    fn from(SnapshotFailure { cause, reason }: SnapshotFailure) -> Refusal {
        match cause {
            Cause::Unfit => Refusal::Unfit(reason),
            Cause::Exhausted => Refusal::Exhausted(reason),
            Cause::Elsewhere => Refusal::Elsewhere(reason),
            Cause::Unsettled => Refusal::Unsettled(reason),
            Cause::Busy => Refusal::Busy(reason),
            Cause::Other => Refusal::Failed(reason),
        }
    }
}

impl From<AskError> for Refusal {
    fn from(error: AskError) -> Refusal {
        match error {
            AskError::NotServed => Refusal::NotServed,
            AskError::UnknownRequest => Refusal::UnknownOrder,
            AskError::Crowded => Refusal::Busy(error.to_string()),
            AskError::Snapshots(failure) => failure.into(),
            AskError::Failed(reason) => Refusal::Failed(reason),
            AskError::Silent(source) if source.kind() == io::ErrorKind::WouldBlock => {
                Refusal::Silent("the process that serves it does not answer in time: check its log".to_owned())
            }
            AskError::Silent(source) => {
                Refusal::Silent(format!("the process that serves it does not answer: {source}: check its log"))
            }
        }
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Refused { volume, subject, refusal, route } = self;
        match (refusal, subject) {
            (Refusal::NotServed, _) => write!(f, "{volume} is not served on this node: see `sealblk disk status`")?,
            // The message must not say that nothing has changed.
            (Refusal::Silent(_) | Refusal::WrongAnswer, _) | (_, Subject::Volume) => write!(f, "{volume}: {refusal}")?,
            (_, Subject::Size) => write!(f, "{volume} stays as large as it is: {refusal}")?,
            (_, Subject::Limits) => write!(f, "the limits of {volume} were not changed: {refusal}")?,
            (_, Subject::Settings) => write!(f, "the settings of {volume} were not changed: {refusal}")?,
            (_, Subject::Copies) => write!(f, "the copies of {volume} were not changed: {refusal}")?,
            (_, Subject::Scrub) => write!(f, "cannot scrub {volume}: {refusal}")?,
        }
        match route {
            Route::Here => Ok(()),
            Route::To(node) => write!(f, " (on node {node})"),
            Route::Missed(missed) => write!(f, ". {missed}"),
        }
    }
}

impl std::error::Error for Refused {}
