//! What a writer asks of its caller.

use super::{ChannelId, EditRefusal, Finding, Loss, ScrubPass, StopReason};
use crate::message::Request;
use model::{MemberIndex, View, ViewNumber};

/// What the caller of a [`Writer`](super::Writer) has to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Ask for the last view that a copy has accepted, without opening the copy, and call
    /// [`Writer::examined`](super::Writer::examined).
    Examine { member: MemberIndex },
    /// Read the stored view again, and call [`Writer::reloaded`](super::Writer::reloaded).
    Reload,
    /// Replace the stored view by compare-and-swap, and call [`Writer::swapped`](super::Writer::swapped).
    Swap {
        /// The number that the stored view must have.
        current: ViewNumber,
        next: Box<View>,
    },
    /// Begin a session with a member, and call [`Writer::connected`](super::Writer::connected) or
    /// [`Writer::disconnected`](super::Writer::disconnected).
    Connect {
        member: MemberIndex,
        /// The number of the session.
        session: u64,
        /// The view to name in the hello.
        view: ViewNumber,
    },
    /// End the session with a member.
    Disconnect { member: MemberIndex },
    /// Send a request, and call [`Writer::replied`](super::Writer::replied) with the answer.
    Send {
        member: MemberIndex,
        channel: ChannelId,
        /// The answer will have the same id. The request may be sent again in a later session.
        id: u64,
        /// The view to name in the request.
        view: ViewNumber,
        request: Request,
        /// Where the bytes of a write come from, or where those of a read go.
        payload: Payload,
    },
    /// Ignore the late answer to a read. Another member is asked in its place, and the buffer now belongs to that
    /// member's answer.
    Abandon {
        member: MemberIndex,
        channel: ChannelId,
        /// The id of the read.
        id: u64,
    },
    /// Read everything that has arrived on a channel's connections, report it, and call
    /// [`Writer::drained`](super::Writer::drained). This is asked when an answer seems late, as it may already be in a
    /// socket.
    Drain { channel: ChannelId },
    /// Complete a request of the guest, with success or with an error number.
    Complete {
        channel: ChannelId,
        /// The token that the request was submitted with.
        token: u64,
        result: Result<(), i32>,
    },
    /// Keep the bytes of a guest's write that is about to be completed, for [`Payload::UnflushedLog`].
    Keep {
        channel: ChannelId,
        token: u64,
        /// The number to keep them under.
        entry: u64,
    },
    /// Drop the kept writes with lower numbers.
    Release { before: u64 },
    /// Make the bytes of [`Payload::Copy`] with this number, which no read has brought: zeros for the guest.
    MakeZeros {
        copy: u64,
        len: u32,
        /// If set, the bytes are for a layer in which zeros would let lower layers show, and have to hide those.
        hides: bool,
    },
    /// Make these bytes those of [`Payload::Copy`] with this number.
    MakeBlock { copy: u64, bytes: Vec<u8> },
    /// Drop the bytes of [`Payload::Copy`] with this number.
    CopyEnded { copy: u64 },
    /// Begin to serve the guest.
    Serve,
    /// A new view is in force.
    Adopted(Box<View>),
    /// A copy in sync is overdue. It leaves the view if that lets writes go on.
    Silent(MemberIndex, Loss),
    /// A silent copy answers again, and has stayed in sync.
    Returned(MemberIndex),
    /// The drive of a copy in sync cannot write or cannot read. No other copy leaves the view in favour of this one.
    ProbeFailed { member: MemberIndex, errno: i32 },
    /// The writer has given a member up, whose copy has to leave the view.
    Lost(MemberIndex, Loss),
    /// A member's copy belongs to a history that was given up when the volume was recovered. The writer neither reads
    /// nor writes it.
    LeftAlone {
        member: MemberIndex,
        /// The last view that the copy has accepted.
        accepted: ViewNumber,
    },
    /// The change that was asked for by [`Writer::change_members`](super::Writer::change_members) is in force, or
    /// refused.
    Edited {
        token: u64,
        result: Result<(), EditRefusal>,
        /// The longest time for which the guest's requests were held by a change of the view meanwhile.
        pause_us: u64,
    },
    /// A copy in sync has failed to read a range. The guest gets the bytes from another copy, and the range will be
    /// checked.
    Unreadable { member: MemberIndex, offset: u64, len: u64, errno: i32 },
    /// A scrub or a failed read has found a wrong block.
    Found(Finding),
    /// A scrub pass has ended.
    ScrubEnded(Box<ScrubPass>),
    /// The writer has stopped, and will answer no request any more. Store a [verdict](StopReason::is_verdict) before
    /// the process ends.
    Stop(StopReason),
}

/// The bytes that go with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    None,
    /// The buffer of a request of the guest.
    Guest {
        channel: ChannelId,
        /// The token that the request was submitted with.
        token: u64,
    },
    /// The buffer of a piece that is copied from one copy to others, by the piece's number.
    Copy(u64),
    /// The bytes of a write that was kept by [`Action::Keep`].
    UnflushedLog {
        /// The number of the write.
        entry: u64,
        /// How many of its bytes to skip.
        skip: u64,
    },
}
