//! Opens the connections of sessions with replicas on other nodes.
//!
//! Opening a connection takes as long as the network and the other node need. So each call has a thread of its own,
//! which ends at the latest with the call's timeout. The writer is told of every failure, but the log only when the
//! reason changes.

use std::collections::HashMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::shared::Shared;
use crate::permit::WriteRight;
use crate::transport::{Connection, OpenError, OrderScope, examine, lengthen, open};
use crate::wire::NewLength;
use crate::wire::ProtocolVersion;
use model::{Member, MemberIndex, MemberState, NodeName, ViewNumber, WriterId};
use process::locks::lock;
use process::wait::{self, FOREVER, poll_until};
use replication::message::{Hello, Welcome};
use replication::region::Completeness;
use replication::writer::ChannelId;
use tls::{CheckedCredential, Reloading};

/// A request to open connections with a member.
pub(crate) struct Call {
    pub(crate) member: MemberIndex,
    pub(crate) peer: Member,
    pub(crate) session: u64,
    /// The view for the hello.
    pub(crate) view: ViewNumber,
    pub(crate) purpose: Purpose,
}

/// What a member is called for.
pub(crate) enum Purpose {
    /// To begin a session, with connections for the control channel and for these.
    Session(Vec<ChannelId>),
    /// To connect these channels in a session that is up.
    Channels(Vec<ChannelId>),
    /// To ask which view the copy has accepted last.
    Examine,
}

/// Makes connections for one writer.
pub(crate) struct Connector {
    pub(crate) volume: Uuid,
    pub(crate) writer: WriterId,
    pub(crate) tls: Arc<Reloading>,
    pub(crate) right: WriteRight,
    pub(crate) opening_time: Duration,
    /// The last error of each member, as logged.
    failures: Mutex<HashMap<NodeName, String>>,
    /// The nodes that are being added, once for each request. They may have no copy yet.
    adding: Mutex<Vec<NodeName>>,
    /// The address in the view and the socket address at which each member was last reached, so that no member is lost
    /// while a name server is down.
    reached: Mutex<HashMap<NodeName, (String, SocketAddr)>>,
    /// The members that were found at another address than the view has.
    moves: Mutex<HashMap<NodeName, Move>>,
}

/// The change of a member's address.
struct Move {
    from: String,
    to: String,
}

impl Connector {
    pub(crate) fn new(
        volume: Uuid,
        writer: WriterId,
        tls: Arc<Reloading>,
        right: WriteRight,
        opening_time: Duration,
    ) -> Connector {
        let (failures, adding, reached, moves) = Default::default();
        Connector { volume, writer, tls, right, opening_time, failures, adding, reached, moves }
    }

    /// Runs `store`, which puts a member's new address into the view, and calls the member there meanwhile. During a claim,
    /// the view may not change before that member has answered.
    pub(super) fn while_moving<T>(&self, member: &Member, address: &str, store: impl FnOnce() -> T) -> T {
        lock(&self.moves).insert(member.node.clone(), Move { from: member.address.clone(), to: address.to_owned() });
        let stored = store();
        lock(&self.moves).remove(&member.node);
        stored
    }

    /// Runs `add`, which adds a node as a member and creates its copy.
    ///
    /// Meanwhile no session with that node begins, because its replica would refuse it, and both sides would report a
    /// lost copy.
    pub(super) fn while_adding<T>(&self, node: &NodeName, add: impl FnOnce() -> T) -> T {
        lock(&self.adding).push(node.clone());
        let added = add();
        let mut adding = lock(&self.adding);
        if let Some(index) = adding.iter().position(|other| other == node) {
            adding.swap_remove(index);
        }
        added
    }

    /// Forgets the last error of a node, so that the next one is logged.
    pub(super) fn forget_failure(&self, node: &NodeName) {
        lock(&self.failures).remove(node);
    }

    fn is_being_added(&self, peer: &Member) -> bool {
        peer.state == MemberState::Added && lock(&self.adding).contains(&peer.node)
    }

    /// Starts a thread for each call that arrives, until the volume is closed.
    pub(crate) fn run(self: &Arc<Self>, shared: &Arc<Shared>, calls: &Receiver<Call>) {
        for mut call in calls {
            if shared.is_closing() {
                return;
            }
            if let Some(found) = lock(&self.moves).get(&call.peer.node).filter(|one| one.from == call.peer.address) {
                call.peer.address.clone_from(&found.to);
            }
            let call = Arc::new(call);
            let spawn = || {
                let connector = self.clone();
                let theirs = shared.clone();
                let call = call.clone();
                let name = format!("call-{}", call.member.0);
                thread::Builder::new().name(name).spawn(move || connector.make(&theirs, &call))
            };
            let Err(error) = spawn() else { continue };
            log::error!("cannot start a thread that connects to a replica: {error}: trying again");
            poll_until(RETRY_PAUSE, FOREVER, || shared.is_closing() || spawn().is_ok());
        }
    }

    fn make(&self, shared: &Arc<Shared>, call: &Call) {
        let member = call.member;
        let session = call.session;
        let made = match &call.purpose {
            Purpose::Examine => return self.examine(shared, call),
            // The writer calls again after a pause.
            Purpose::Session(_) if self.is_being_added(&call.peer) => {
                return shared.disconnected(None, member, session, None);
            }
            Purpose::Session(channels) => self.begin_session(shared, call, channels),
            Purpose::Channels(channels) => self.connect_channels(shared, call, channels),
        };
        match made {
            Ok(()) => self.log_recovered(&call.peer, session),
            Err(error) => {
                self.log_failed(&call.peer.node, &error);
                if error.is_other_writer() {
                    shared.with_writer(None, |state, now| state.writer.refused_as_other(now, member, session));
                }
                shared.note_error(&call.peer.node, error.to_string(), error.is_lasting());
                shared.disconnected(None, member, session, error.superseded());
            }
        }
    }

    /// Asks a copy for the last view that it has accepted. A refusal counts as no answer: the writer checks that view
    /// again when the copy connects.
    fn examine(&self, shared: &Arc<Shared>, call: &Call) {
        let Member { node, address, .. } = &call.peer;
        let deadline = Instant::now() + self.opening_time;
        let examined = examine(address, node, &self.tls.current(), self.volume, deadline);
        let examined = examined.inspect_err(|error| self.log_failed(node, error)).ok();
        let shown = examined.map(|(examination, _)| examination.shown());
        shared.with_writer(None, |state, now| state.writer.examined(now, call.member, shown));
    }

    fn begin_session(&self, shared: &Arc<Shared>, call: &Call, channels: &[ChannelId]) -> Result<(), OpenError> {
        let regions = shared.look(|state| *state.writer.regions());
        // A size that needs larger regions is stored before the copies grow, so a crash can leave a complete copy short.
        // A growth also passes over the copy on the writer's node, which the writer usually extends when it opens it.
        let is_own = call.peer.node == self.writer.node;
        if Completeness::of(call.peer.state).is_unknown() || regions.may_be_merged() || is_own {
            self.lengthen(call, regions.size_bytes())?;
        }
        // The first connection replaces the session before, so it has to be made before the others.
        let (first, checked, welcome) = self.open(shared, call, &self.resolve(&call.peer), ChannelId::CONTROL)?;
        if let Some(address) = first.address() {
            let reached = (call.peer.address.clone(), address);
            lock(&self.reached).insert(call.peer.node.clone(), reached);
        }
        let mut connections = vec![(ChannelId::CONTROL, first, checked)];
        for &channel in channels {
            let (connection, checked, _) = self.open_channel(shared, call, channel)?;
            connections.push((channel, connection, checked));
        }
        shared.connected(call.member, call.session, connections, welcome);
        Ok(())
    }

    /// Extends a copy before a session with it, because the volume may have grown while the copy was offline.
    fn lengthen(&self, call: &Call, size_bytes: u64) -> Result<(), OpenError> {
        let length = NewLength { size_bytes, completeness: Completeness::of(call.peer.state) };
        let address = self.resolve(&call.peer);
        let configs = self.tls.current();
        let scope = OrderScope { volume: self.volume, view: call.view };
        let deadline = Instant::now() + self.opening_time;
        lengthen(&address, &call.peer.node, &configs, scope, length, &self.right, deadline)
    }

    /// Connects channels in a running session. It retries as long as they need the connection, because the session
    /// works without them.
    fn connect_channels(&self, shared: &Arc<Shared>, call: &Call, channels: &[ChannelId]) -> Result<(), OpenError> {
        for &channel in channels {
            while shared.needs_connection(call.member, call.session, channel) {
                match self.open_channel(shared, call, channel) {
                    Ok((connection, checked, _)) => {
                        shared.channel_connected(call.member, call.session, channel, connection, checked);
                        break;
                    }
                    // The writer was replaced, and learns it from this error.
                    Err(error) if error.superseded().is_some() => return Err(error),
                    Err(error) => {
                        self.log_failed(&call.peer.node, &error);
                        wait::pause(RETRY_PAUSE);
                    }
                }
            }
        }
        Ok(())
    }

    /// Opens one more connection, at the address where the session began.
    fn open_channel(
        &self,
        shared: &Shared,
        call: &Call,
        channel: ChannelId,
    ) -> Result<(Connection, CheckedCredential, Welcome), OpenError> {
        let address = self.address_of(&call.peer);
        self.open(shared, call, address.as_ref().unwrap_or(&call.peer.address), channel)
    }

    /// Returns the address for a new session with a member.
    ///
    /// That is where the member was last reached, unless a name server says in time that its name now resolves
    /// elsewhere. A member in sync must be back before the peer timeout is over.
    pub(super) fn resolve(&self, peer: &Member) -> String {
        let name = peer.address.clone();
        if name.parse::<SocketAddr>().is_ok() {
            return name;
        }
        let Some(last) = self.address_of(peer) else { return name };
        let (answer, answered) = channel();
        let resolve = move || _ = answer.send(name.to_socket_addrs().map(|found| found.collect::<Vec<_>>()));
        if let Err(error) = thread::Builder::new().name("resolve".to_owned()).spawn(resolve) {
            log::debug!("cannot start a thread that resolves an address: {error}");
        }
        match answered.recv_timeout(RESOLVING_TIME) {
            Ok(Ok(found)) if !found.iter().any(|address| address.to_string() == last) => peer.address.clone(),
            _ => last,
        }
    }

    /// The socket address at which a member was last reached, if its address in the view is still the same.
    fn address_of(&self, peer: &Member) -> Option<String> {
        let reached = lock(&self.reached);
        let (name, address) = reached.get(&peer.node)?;
        if *name != peer.address {
            return None;
        }
        Some(address.to_string())
    }

    fn open(
        &self,
        shared: &Shared,
        call: &Call,
        address: &str,
        channel: ChannelId,
    ) -> Result<(Connection, CheckedCredential, Welcome), OpenError> {
        let deadline = Instant::now() + self.opening_time;
        let has_snapshots = || shared.look(|state| !state.writer.view().snapshots.is_empty());
        let is_clone = || shared.look(|state| state.writer.view().origin.is_some());
        let mut view = call.view;
        loop {
            let hello = Hello {
                volume: self.volume,
                view,
                writer: self.writer.clone(),
                session: call.session,
                channel: channel.0,
                proof: None,
            };
            let configs = self.tls.current();
            match open(address, &call.peer.node, &configs, &hello, &self.right, deadline) {
                Ok((.., version)) if version < ProtocolVersion::V7 && is_clone() => {
                    return Err(OpenError::WithoutClones { node: call.peer.node.clone() });
                }
                Ok((.., version)) if version < ProtocolVersion::V6 && has_snapshots() => {
                    return Err(OpenError::WithoutSnapshots { node: call.peer.node.clone() });
                }
                Ok((connection, welcome, _)) => {
                    let checked = CheckedCredential::new(connection.credential().clone(), configs);
                    return Ok((connection, checked, welcome));
                }
                // The view has changed during the call.
                Err(error) if error.superseded().is_some_and(|known| view < known && known <= shared.announced()) => {
                    view = shared.announced();
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn log_recovered(&self, peer: &Member, session: u64) {
        let node = &peer.node;
        let had = lock(&self.failures).remove(node).is_some();
        let again = if had || (session > 1 && peer.state != MemberState::Added) { " again" } else { "" };
        log::info!("connected to node {node}{again}");
    }

    fn log_failed(&self, node: &NodeName, error: &OpenError) {
        let text = error.to_string();
        let last = lock(&self.failures).insert(node.clone(), text.clone());
        if last.as_ref() == Some(&text) {
            log::debug!("{text}");
        } else {
            log::warn!("{text}");
        }
    }
}

/// How long to wait for a name server before a member's last address is used.
const RESOLVING_TIME: Duration = Duration::from_millis(500);
/// Time between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
