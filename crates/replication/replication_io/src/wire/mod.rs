//! The wire format of replication: encodes and decodes each [`message`](replication::message) as a frame.
//! `docs/protocol.md` is the specification.
//!
//! A frame is a [`FrameHeader`] of 32 bytes and a body. The reader of a connection takes 32 bytes, parses
//! them, checks with [`FrameHeader::expect`] that such a frame may come there, and then takes as many bytes
//! as the header announces: the sectors of a `Write` or a `Data` into an aligned buffer, any other body into
//! a small one for a decoder. This module does no I/O.
//!
//! The peer has a certificate and is not trusted further. Invariants: nothing it sends makes this code
//! panic; every kind of frame has a size limit; each field has one meaning
//! and each unused one is zero, so that a decoded frame encodes to the same bytes (except for the JSON
//! of a view). A violation is a [`WireError`] and ends the connection.
//!
//! | file | what it has |
//! | --- | --- |
//! | `version` | the versions of the protocol |
//! | `header` | the 32 bytes, and the rules of each kind |
//! | `opening` | the first frames: a hello or an order, and their answers |
//! | `order` | what a replica does outside of a session |
//! | `released_orders` | the same in versions 2 to 4 |
//! | `refusal` | reasons for which a replica refuses a connection |
//! | `request`, `reply` | all later frames of a session |
//! | `cleared` | the short form of a layer's bytes that are no data |
//! | `snapshot` | the frames by which a snapshot is read |
//! | `view` | a view as JSON |
//! | `body` | reading a body to its end |

mod body;
mod cleared;
mod error;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../../fuzz/harness/wire.rs"]
pub mod fuzz;
mod header;
mod inventory;
mod opening;
mod order;
mod refusal;
mod released_orders;
mod reply;
mod request;
mod snapshot;
mod version;
mod view;

pub use cleared::ClearedMap;
pub use error::WireError;
pub use header::{FrameHeader, FrameKind, HEADER_BYTES, LAYER_BYTES, Role};
pub use inventory::{InventoryPage, ListedCopy, MirrorStage, PAGE_COPIES_MAX};
pub use opening::{Answer, MAGIC, Opening, volume_of_first_release};
pub use order::{
    Bitmap, FreeSpace, NewLength, Order, OrderFrame, REMAINS_BYTES_MAX, RemainsRequest, Report, SUPERBLOCK_BYTES_MAX,
};
pub use refusal::{OpeningRefusal, REFUSAL_TEXT_BYTES_MAX, RefusalCode};
pub use reply::{ReplyFrame, encode_reply};
pub use request::{RequestFrame, encode_request};
pub use snapshot::{Finding, Query, READER_IDLE_TIME, Sought, Withheld};
pub use version::ProtocolVersion;
pub use view::VIEW_BYTES_MAX;

#[cfg(test)]
mod tests;
