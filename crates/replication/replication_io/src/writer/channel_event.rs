//! The instructions that the writer gives to a channel.

use crate::transport::Connection;
use model::{MemberIndex, ViewNumber};
use replication::message::Request;
use replication::replica::ConnectionId;
use replication::writer::Payload;

/// One instruction of the writer to a channel. The channel carries them out in the order in which the writer decided
/// them.
pub(crate) enum ChannelEvent {
    /// Send a request to a member, in the session that is up.
    Send { member: MemberIndex, id: u64, view: ViewNumber, request: Request, payload: Payload },
    /// Drop the bytes that may still come for a read.
    Abandon { member: MemberIndex, id: u64 },
    /// End a request of the guest.
    Complete { token: u64, result: Result<(), i32> },
    /// Use this connection for a session. The first requests of the session may have come before.
    Connected { member: MemberIndex, session: u64, connection: Box<Connection> },
    /// Use this connection for a session with the copy in this process.
    Joined { session: u64, connection: ConnectionId },
    /// End the session with a member.
    Disconnect { member: MemberIndex },
    /// Begin a session with the copy in this process.
    JoinLocal { session: u64, view: ViewNumber },
    /// The copy in this process is no longer a member.
    CopyRetired,
    /// Drain every socket, then tell the writer.
    Look,
    /// Free the bytes of a piece that was copied.
    CopyEnded { copy: u64 },
    /// See [`Action::MakeZeros`](replication::writer::Action::MakeZeros).
    MakeZeros { copy: u64, len: u32, hides: bool },
    /// See [`Action::MakeBlock`](replication::writer::Action::MakeBlock).
    MakeBlock { copy: u64, bytes: Vec<u8> },
}

impl ChannelEvent {
    /// The member to whose session the event belongs, if any. `local` is the member whose copy is in this process.
    pub(crate) fn member(&self, local: Option<MemberIndex>) -> Option<MemberIndex> {
        match self {
            Self::Send { member, .. } | Self::Abandon { member, .. } => Some(*member),
            Self::Connected { member, .. } | Self::Disconnect { member } => Some(*member),
            Self::Joined { .. } | Self::JoinLocal { .. } => local,
            Self::Complete { .. }
            | Self::CopyRetired
            | Self::Look
            | Self::CopyEnded { .. }
            | Self::MakeBlock { .. }
            | Self::MakeZeros { .. } => None,
        }
    }
}
