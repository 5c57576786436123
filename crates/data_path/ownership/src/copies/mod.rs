//! Ownership of a replicated volume: its view names the writer.
//!
//! A process claims the volume by storing the next view, and from then on the copies refuse the previous writer (see
//! [`replication::writer`]). The process keeps its claim while it is at rest, so a pause of the virtual machine costs
//! no call to the store of views. When another process replaces it, it loses the claim and is on standby again.
//! Everything else that a claim needs is prepared when the process starts: the cipher, the signing key, and the
//! certificates.
//!
//! | file | what it does |
//! | --- | --- |
//! | `claim` | claims the volume |
//! | `loan`, `lender` | borrow the volume for an order, unless a virtual machine may need it |
//! | [`repair`] | borrows the volume for its upkeep, without any of the rest |
//! | `release` | gives the claim up |
//! | `description` | finds the size and the time of the volume, for `disk.img` |
//! | `growth` | makes all copies larger |
//! | `own_copy` | takes up a copy that has come to this node |
//! | `snapshots` | lists, takes and deletes snapshots |
//! | `hidden` | drops deleted snapshots once no clone needs them |
//! | `answers` | what the admin sockets ask: among others, to give the claim up to another process |
//!
//! Three kinds of threads meet here: those of the front end, which claim the volume for a guest; those of admin
//! clients; and one that watches the writer. Two locks keep them apart:
//!
//! 1. `changing_hands` is held while this process claims the volume or gives it up, and while a guest's last writes are
//!    made durable. That can take as long as a disk or another node needs, and a process that asks for the volume waits
//!    for it.
//! 2. `state` guards what is known of the claim, and is held for moments only.
//!
//! A thread that needs both takes them in this order.

mod answers;
mod claim;
mod description;
mod growth;
mod hidden;
mod lender;
mod loan;
mod own_copy;
mod release;
pub mod repair;
mod snapshots;

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Instant;

use uuid::Uuid;
use vmm_sys_util::eventfd::EventFd;

use super::changes::ChangeRequests;
use super::clones::Clones;
use super::contract::{ChangeError, ClaimError, ContentVersion, Departure, Description, Guest, Ownership};
use admin::snapshots::SnapshotEdit;
use admin::writer::WriterAdmin;
use answers::Answers;
use loan::Loan;
use model::{ClaimKind, GuestWrites, NodeName, Since, Ticket, ViewNumber};
use own_copy::Uptake;
pub use own_copy::is_closed_to_user;
use process::locks::lock;
use replication::writer::StopReason;
use replication_io::presence;
use replication_io::writer::{AttachError, ReplicatedVolume, Setup};
use view_store::ViewStore;
use volume::Volume;
use volume::attachment::Attachment;

/// The [`Ownership`] of a replicated volume in this process. Cloning it yields another handle of the same state.
#[derive(Clone)]
pub struct Copies(Arc<Inner>);

/// A replicated volume, and everything that is needed to claim it.
pub struct Plan {
    pub volume: Arc<Volume>,
    pub setup: Setup,
    /// Opens the store of the volume's view.
    pub views: Box<dyn Fn() -> Box<dyn ViewStore> + Send + Sync>,
    pub clones: Box<dyn Clones>,
    pub machines: Box<dyn Machines>,
    /// The folder of the copy on this node.
    pub copy: CopyPlace,
    /// The socket of the virtual machine. The admin socket is beside it.
    pub socket: PathBuf,
    pub sharing: Sharing,
    /// Ends the process. It is called when the writer has stopped for any reason other than a new writer.
    pub end: Box<dyn Fn(StopReason) + Send + Sync>,
}

/// Asks other hosts for virtual machines with the volume. The copies cannot tell a paused machine from none.
pub trait Machines: Send + Sync {
    /// Whether a machine has the volume on a node, or waits for it.
    fn is_on(&self, node: &NodeName) -> bool;

    /// Whether a machine is known to have arrived on a node. The target of a migration has not.
    fn has_arrived_on(&self, node: &NodeName) -> bool;

    /// Finds any other node on which a machine has the volume.
    fn find_elsewhere(&self) -> Option<NodeName>;
}

/// The rule for when this process may claim a volume that other nodes also use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Sharing {
    /// This process claims the volume whenever no guest uses it.
    #[default]
    InTurn,
    /// The volume is for one node at a time. It moves to this node when the process starts, unless a writer is alive on
    /// another one. From then on it is [`Kept`](Self::Kept).
    Taken,
    /// The volume is for one node at a time, and has moved here before. Once another node has claimed it, this one is
    /// fenced and never claims it again.
    Kept,
    /// This process serves no guest, and borrows the volume for an order only while no other process has it, not even
    /// at rest.
    Unserved,
}

impl Sharing {
    fn is_for_one_node(self) -> bool {
        matches!(self, Sharing::Taken | Sharing::Kept)
    }
}

/// The folder of this node's copy.
pub enum CopyPlace {
    /// The copy is in this folder. The node must be a member of the volume.
    Always(PathBuf),
    /// The copy is in this folder, if the node is a member.
    IfMember(PathBuf),
}

/// The state of a process after its start.
#[derive(Debug)]
pub enum Begun {
    /// The process has claimed the volume. The node is that of the previous writer, if that is another one.
    Serving(Option<NodeName>),
    /// Another writer is alive, on the given node.
    Standby(Option<NodeName>),
    /// The process was told to stop.
    Stopped,
}

struct Inner {
    plan: Plan,
    changing_hands: Mutex<ChangingHands>,
    state: Mutex<State>,
    /// Readable when the claim was lost while a guest used the volume.
    lost: EventFd,
    changes: ChangeRequests,
    /// Locked for writing while this process drops a hidden snapshot by itself, because the writer would refuse a
    /// user's edit meanwhile.
    editing: RwLock<()>,
}

/// A token whose lock gives the right to claim or release the volume.
#[derive(Default)]
struct ChangingHands;

#[derive(Default)]
struct State {
    claimed: Option<Arc<Attachment>>,
    /// The last claim that this process has made for a guest or a program. It may have ended.
    last_claim: Option<Uuid>,
    /// The loan that still has to be handed back.
    loan: Option<Loan>,
    /// True if a thread watches for the end of the present claim.
    is_watched: bool,
    /// True while a thread looks after the hidden snapshots.
    is_collecting: bool,
    /// True while a thread watches for a copy on this node.
    is_own_copy_watched: bool,
    uptake: Uptake,
    /// True while a guest has a started virtqueue, or a program or command uses the claim.
    in_use: bool,
    /// True if the last user of the claim was a program, which has no virtqueues.
    is_for_program: bool,
    /// A claim whose guest was refused because others have changed the volume since. That guest retries again and
    /// again, and must not claim the volume each time only to be refused.
    overtaken: Option<Uuid>,
    /// A claim whose guest has stopped without a stamp, and may have been saved with the claim as its ticket.
    unmarked: Option<Uuid>,
    /// Answers on the admin sockets, until the process ends.
    admin: Option<Arc<WriterAdmin>>,
}

impl Copies {
    /// Puts a replicated volume on standby, and starts its admin sockets.
    ///
    /// Fails with [`AttachError::Report`] if other processes could reach this one neither by a socket nor through a
    /// copy's folder.
    pub fn new(plan: Plan) -> Result<Copies, AttachError> {
        let socket = plan.socket.clone();
        let has_copy = plan.volume.location().folder().is_some();
        let lost = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)?;
        let inner = Arc::new(Inner {
            plan,
            changing_hands: Mutex::default(),
            state: Mutex::default(),
            lost,
            changes: ChangeRequests::new()?,
            editing: RwLock::default(),
        });
        let admin = WriterAdmin::start(&socket, !has_copy, Box::new(Answers(Arc::downgrade(&inner))));
        let admin = admin.map_err(|source| AttachError::Report { path: socket, source })?;
        lock(&inner.state).admin = Some(Arc::new(admin));
        Ok(Copies(inner))
    }

    /// Checks that this process reaches all copies in sync, before it takes over from a process that does.
    pub fn check(&self) -> Result<(), AttachError> {
        let Plan { setup: Setup { node, tls, opening_time, .. }, copy, views, .. } = &self.0.plan;
        let view = views().load()?;
        let ask = || presence::missing(&view, node, copy.dir(), &tls.current(), *opening_time);
        let mut missing = ask();
        if missing.len() < view.in_sync().count() {
            // Under a quiet guest, a copy stays in sync although it is of no use to either process.
            missing.retain(|other| other != node && !presence::reports_loss(&view, other, &tls.current()));
        }
        for _ in 0..CHECK_RETRIES {
            if !missing.is_empty() {
                let still_missing = ask();
                missing.retain(|other| still_missing.contains(other));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let nodes = missing.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ");
        Err(AttachError::Unreachable { nodes })
    }

    /// Gives up the admin socket and the sessions of a process that is about to exit. A thread that waits for a hung drive
    /// would keep them open, and the process would seem to serve the volume.
    pub fn prepare_exit(&self) {
        let state = lock(&self.0.state);
        if let Some(admin) = &state.admin {
            admin.leave_socket();
        }
        let claimed = state.claimed.clone();
        drop(state);
        // A successor may just be asking for a copy in sync, which has to be released in order.
        if let Some(copies) = claimed.as_ref().and_then(|claimed| claimed.copies())
            && !copies.view().is_in_sync(&self.0.plan.setup.node)
        {
            copies.disconnect();
        }
    }

    /// Claims the volume for a command that reads or writes it with one queue, and that no virtual machine depends on.
    pub fn claim_for_command(&self) -> Result<Arc<Attachment>, ClaimError> {
        let program = Guest { queues: 1, is_program: true, ..Guest::default() };
        self.0.claim(program, ClaimKind::Command, &|| true)
    }

    /// Fails if a virtual machine on another node has the volume, also while it is paused.
    pub fn check_no_machine(&self) -> Result<(), ClaimError> {
        let rest = Instant::now() + claim::REST_PATIENCE;
        self.0.await_rest(rest, Instant::now() + claim::CLAIM_TIME_MAX, &|| true)?;
        // The view does not name the node at which a paused machine has arrived.
        match self.0.plan.machines.find_elsewhere() {
            Some(node) => Err(ClaimError::InUse { owner: claim::machine_on(&node) }),
            None => Ok(()),
        }
    }

    /// Describes what the guest's writes wait for, as "wait until ...".
    pub fn waits_for(&self) -> Option<String> {
        let attachment = lock(&self.0.state).claimed.clone()?;
        attachment.copies()?.waits_for()
    }
}

impl Ownership for Copies {
    fn claim(&self, guest: Guest, is_there: &dyn Fn() -> bool) -> Result<Arc<Attachment>, ClaimError> {
        self.0.end_claim_without_own_copy();
        self.0.end_unmarked_claim(guest).map_err(|error| ClaimError::Failed(error.into()))?;
        let attachment = self.0.claim(guest, ClaimKind::Service, is_there)?;
        lock(&self.0.state).is_for_program = guest.is_program;
        let Some(copies) = attachment.copies() else { return Ok(attachment) };
        if guest.departure.is_some_and(|departure| has_changed_since(copies, departure)) {
            let _ = self.0.rest(&attachment);
            return Err(ClaimError::ChangedSinceSaved);
        }
        if may_have_lost_writes(copies, guest, &self.0.plan.setup.node) {
            let _ = self.0.rest(&attachment);
            return Err(ClaimError::LostWrites);
        }
        copies.guest_started();
        Ok(attachment)
    }

    fn knows(&self, ticket: Ticket) -> bool {
        self.0.load().is_ok_and(|(_, view)| view.ticket_record().lists(ticket))
    }

    fn version_at_rest(&self, claim: Uuid) -> Option<ContentVersion> {
        let attachment = lock(&self.0.state).claimed.clone().filter(|attachment| attachment.claim() == claim);
        let stamp = attachment.and_then(|attachment| attachment.copies()?.issue_mark());
        if stamp.is_none() {
            lock(&self.0.state).unmarked = Some(claim);
        }
        Some(stamp.map_or(ContentVersion::Claim(claim), |stamp| ContentVersion::LastWrite(stamp.0)))
    }

    fn rest(&self, attachment: Arc<Attachment>) -> io::Result<()> {
        self.0.rest(&attachment)
    }

    fn end_claim(&self) -> io::Result<()> {
        self.0.end_claim()
    }

    fn resize(&self, size_bytes: u64) -> Result<(), ChangeError> {
        self.0.grow(size_bytes)
    }

    fn edit_snapshots(&self, edit: &SnapshotEdit) -> Result<(), ChangeError> {
        self.0.edit_at_rest(edit)?;
        Ok(())
    }

    fn claim_back(&self) -> Result<(), ClaimError> {
        self.claim_after_command()
    }

    fn learn_size(&self) {
        if lock(&self.0.state).claimed.is_some() {
            return;
        }
        match self.0.load() {
            Ok((_, view)) => self.0.plan.volume.set_size(view.size_bytes),
            Err(error) => log::warn!("the volume may have another size now: {error}"),
        }
    }

    fn describe(&self) -> Result<Description, ClaimError> {
        self.0.describe()
    }

    fn changes(&self) -> Option<&ChangeRequests> {
        Some(&self.0.changes)
    }

    fn lost(&self) -> Option<BorrowedFd<'_>> {
        // SAFETY: the descriptor lives as long as `self`.
        Some(unsafe { BorrowedFd::borrow_raw(self.0.lost.as_raw_fd()) })
    }

    fn may_be_only_lent(&self, claim: Uuid) -> bool {
        self.0.may_be_only_lent(claim)
    }

    fn close(&self) -> io::Result<()> {
        let ended = self.0.end_claim();
        let admin = lock(&self.0.state).admin.take();
        // A thread that waits for a hung drive may keep another reference.
        if let Some(admin) = &admin {
            admin.leave_socket();
        }
        // Waits for the thread that accepts clients.
        drop(admin);
        ended
    }
}

/// Whether a guest on `node` may have lost unflushed writes with the caches of all copies.
fn may_have_lost_writes(copies: &ReplicatedVolume, guest: Guest, node: &NodeName) -> bool {
    let record = copies.view().ticket_record();
    let Some(loss) = &record.cache_loss else { return false };
    match guest.departure.and_then(|departure| departure.version) {
        // The guest was saved, perhaps on another node, while its copies could not confirm its last writes.
        Some(ContentVersion::Claim(claim)) => {
            guest.writes != GuestWrites::Flushed
                && loss.harms_saved(Ticket::of_claim(claim), &copies.tickets(), &record.snapshots)
        }
        _ => guest.last_served().is_some_and(|claim| loss.harms(Ticket::of_claim(claim), node, guest.writes)),
    }
}

/// Whether the volume is known to have another content than a guest has left.
fn has_changed_since(copies: &ReplicatedVolume, departure: Departure) -> bool {
    let Some(ticket) = departure.ticket() else { return false };
    let view = copies.view();
    let tickets = copies.tickets();
    if let Some(ContentVersion::NotedClaim(claim)) = departure.version
        && departure.volume == view.volume
        && !view.ticket_record().has_tickets_of_folder
    {
        // The guest has left the volume before it got copies. If release 0.9.0 has made those, nothing is known of the guest.
        let is_unknown = view.history.since(claim) == Since::Unknown && view.history.recovered == ViewNumber::NONE;
        return !is_unknown && !tickets.contains(Ticket::of_claim(claim));
    }
    // Under the present claim, only the mark shows whether the guest has gone on and written since it was saved.
    let is_of_present_claim = ticket == Ticket::of_claim(copies.claim());
    let is_valid = tickets.contains(ticket.to_mark()) || (tickets.contains(ticket) && !is_of_present_claim);
    !is_valid
}

impl CopyPlace {
    pub fn dir(&self) -> &Path {
        match self {
            CopyPlace::Always(dir) | CopyPlace::IfMember(dir) => dir,
        }
    }
}

/// How often a copy is asked again before a take-over fails. A busy node may miss the second that an answer may take.
const CHECK_RETRIES: u32 = 3;
