//! Frames over mutually authenticated TLS, without blocking.
//!
//! A [`Connection`] belongs to one thread, which drives it from its own poll loop: it queues frames, sends when the
//! socket takes bytes, receives when it has some, and takes out complete frames. Only opening a connection blocks,
//! until a deadline: [`open`] and [`order`] are for threads that may wait.
//!
//! Invariants: the memory for a peer's bytes is bounded, whatever it sends; a frame comes out only if its
//! header is valid; nothing follows an error or the end.
//!
//! | file | what it does |
//! | --- | --- |
//! | `connection` | frames in and out |
//! | `link` | their bytes: gathers, encrypts, reads and writes the socket |
//! | `session` | opens a connection to a replica |
//! | `orders` | gives orders to replicas |
//! | `moves` | nodes that have another address than views say |
//! | `error` | errors that end a connection |

mod connection;
mod error;
mod link;
mod moves;
mod orders;
mod session;

pub use connection::Connection;
pub use error::TransportError;
pub use moves::{Moves, follow_moves};
pub(crate) use orders::order_and_stay;
pub use orders::{
    OrderScope, create, delete, describe, examine, inventory, keep_record, lengthen, measure, newest_version, order,
    read_record, verify,
};
pub use session::{OpenError, open};

#[cfg(test)]
mod tests;
