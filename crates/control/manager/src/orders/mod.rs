//! The one road by which an [`Order`] reaches the writer of a volume.
//!
//! ```text
//! give ──► execute, if this host has the writer
//!     ├──► a Courier ──► execute, on the writer's node
//!     └──► execute, which borrows a volume without a writer
//! ```
//!
//! Commands, backups and the CSI controller call [`give`]. Upkeep and the CSI driver of a node know the process that
//! serves a volume, and call [`execute`]. Except for [`instant`], no other code sends a changing request to the admin socket of a writer.
//!
//! | module | contents |
//! | --- | --- |
//! | `order` | the orders, and their outcomes |
//! | `refusal` | why an order was not carried out |
//! | `executor` | takes the turn, freezes what is mounted, and chooses who does the work |
//! | [`instant`] | takes the snapshots of several volumes at one instant |
//! | `process` | hands an order to the process that serves the volume |
//! | `borrowed` | carries an order out in this process |
//! | `device` | the block device of a volume: its freeze, and its size |
//! | `turn` | makes the orders of this host for one volume run one after the other |
//! | [`site`] | the courier between the hosts of a site, and the service that takes its orders |

mod borrowed;
mod device;
mod executor;
pub mod instant;
mod order;
mod process;
mod refusal;
pub mod site;
pub mod turn;

use std::time::{Instant, SystemTime};

use uuid::Uuid;

use crate::{Handle, ManagerError};
use admin::messages::ScrubLine;

pub use device::{Device, FoundDevice};
pub use executor::{Addressee, execute};
pub use order::{Answer, Order, Outcome, SnapshotOutcome, Subject};
pub use refusal::{Missed, Refusal, Refused, Route};

/// How an order is carried and carried out.
#[derive(Clone, Copy)]
pub struct Terms<'a> {
    pub courier: &'a dyn Courier,
    /// The last moment at which the work may begin. `None` waits some minutes for other orders.
    pub deadline: Option<Instant>,
    pub device: Device<'a>,
    pub unsettled: Unsettled,
    /// Gets the progress and the findings of a scrub. The scrub ends early if this returns false.
    pub watcher: &'a dyn Fn(ScrubLine) -> bool,
}

/// What to do if the last writer of a replicated volume has left writes unfinished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsettled {
    /// Fail, because that writer's virtual machine may still run.
    Refuse,
    /// Claim the volume and settle those writes. The caller knows that no virtual machine is left.
    Settle,
}

/// Takes orders to the node that serves a volume.
pub trait Courier {
    /// Delivers an order, and waits for its outcome. Fails if the writer's node refuses the order.
    fn carry(&self, errand: &Errand<'_>) -> Result<Delivery, ManagerError>;

    /// Whether the courier takes an order again after a writer has kept this process from borrowing the volume. Such a
    /// courier has to fail when the order's time is up.
    fn is_persistent(&self) -> bool {
        false
    }

    /// Whether the orders for [one instant](instant) may go to the node that serves their volumes.
    fn carries_groups(&self) -> bool {
        true
    }

    /// Whether a job without a person should repeat an order that has failed with this error.
    fn may_pass(&self, _error: &ManagerError) -> bool {
        false
    }
}

/// An order on its way.
pub struct Errand<'a> {
    pub volume: &'a Handle,
    pub order: &'a Order,
    pub watcher: &'a dyn Fn(ScrubLine) -> bool,
    /// The same in each attempt, so that a node can tell a repetition from a new order.
    pub id: Uuid,
    pub given: Instant,
    pub given_by_clock: SystemTime,
    /// Why this process could not borrow the volume after the last attempt.
    pub objection: Option<Refusal>,
}

impl<'a> Errand<'a> {
    pub(crate) fn new(volume: &'a Handle, order: &'a Order, watcher: &'a dyn Fn(ScrubLine) -> bool) -> Errand<'a> {
        let given = Instant::now();
        Errand { volume, order, watcher, id: Uuid::new_v4(), given, given_by_clock: SystemTime::now(), objection: None }
    }
}

/// What a courier has achieved.
pub enum Delivery {
    Done(Outcome),
    /// No other node serves the volume.
    NoWriter,
    /// A node may serve the volume, and has certainly not taken the order.
    Missed(Missed),
}

/// The courier of a job that leaves a volume to the host that serves it.
pub struct NoCourier;

impl Courier for NoCourier {
    fn carry(&self, _: &Errand<'_>) -> Result<Delivery, ManagerError> {
        Ok(Delivery::NoWriter)
    }

    fn carries_groups(&self) -> bool {
        false
    }
}

impl Default for Terms<'_> {
    /// The terms of a command on a host.
    fn default() -> Self {
        Terms {
            courier: &site::SiteCourier,
            deadline: None,
            device: Device::Search,
            unsettled: Unsettled::Refuse,
            watcher: &|_| true,
        }
    }
}

/// Gets an order carried out, wherever the volume is served, and also if no process serves it.
///
/// The error is [`ManagerError::Refused`], unless the volume cannot be found or opened, or the courier has failed.
pub fn give<T: Answer>(volume: &Handle, order: &Order, terms: Terms<'_>) -> Result<T, ManagerError> {
    let outcome = match execute(Addressee::Writer(volume), order, terms) {
        Err(error) if error.refusal() == Some(&Refusal::NotServed) => send_or_borrow(volume, order, terms)?,
        result => result?,
    };
    T::of(outcome).ok_or_else(|| Refusal::WrongAnswer.of(order, volume))
}

fn send_or_borrow(volume: &Handle, order: &Order, terms: Terms<'_>) -> Result<Outcome, ManagerError> {
    let mut errand = Errand::new(volume, order, terms.watcher);
    loop {
        let route = match terms.courier.carry(&errand)? {
            Delivery::Done(outcome) => return Ok(outcome),
            Delivery::NoWriter => Route::Here,
            Delivery::Missed(missed) => Route::Missed(missed),
        };
        let mut refused = match execute(Addressee::Any(volume), order, terms) {
            Err(ManagerError::Refused(refused)) if refused.refusal.is_for_lack_of_the_writer() => refused,
            result => return result,
        };
        if !terms.courier.is_persistent() {
            refused.route = route;
            return Err(ManagerError::Refused(refused));
        }
        errand.objection = Some(refused.refusal);
    }
}
