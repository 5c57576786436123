//! Carries orders between the hosts of a site.
//!
//! The service `sealblk upkeep` of each host listens for orders, and stores its address beside the views. A command
//! finds the writer's node in the view, and sends its order there over mutual TLS. In a cluster the CSI driver of each node
//! listens, and its Node has the address.
//!
//! Invariant: a certificate alone orders nothing for an encrypted volume. The sender signs the connection with a key
//! that only the volume's key gives, as a writer does for a replica.
//!
//! | module | contents |
//! | --- | --- |
//! | `courier` | sends an order |
//! | `group` | sends the orders for the snapshots of one instant |
//! | `inquiry` | asks for a host's report |
//! | `usage` | asks for the virtual machine that has a volume |
//! | `wire` | the messages |
//! | `address` | where a host listens, and the record of that |
//! | `listener` | accepts connections |
//! | `desk` | checks the sender's right, and has the order carried out |

mod address;
mod courier;
mod desk;
#[cfg(feature = "testing")]
#[path = "../../../../../../fuzz/harness/orders.rs"]
pub mod fuzz;
mod group;
mod inquiry;
mod listener;
mod usage;
mod wire;

pub use courier::SiteCourier;
pub use desk::{Desk, HostVolumes, Reporter, ServedVolumes};
pub use group::GroupMiss;
pub(super) use group::{is_used_elsewhere, order_together};
pub use inquiry::{AskedHost, HostAnswer, InquiryError};
pub use listener::Listener;
pub(crate) use usage::SiteMachines;
pub use usage::{RemoteUsage, Usage};
pub use wire::Inquiry;
