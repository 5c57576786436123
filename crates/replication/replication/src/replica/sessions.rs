//! The writer's sessions with a replica, and which requests the replica refuses.

use rustc_hash::FxHashSet;

use super::{ConnectionId, Refusal, Replica, ReplicaAction};
use crate::message::{Hello, Reply, Request, Welcome};
use crate::open_limit::OpenLimit;
use model::{Layer, ViewNumber, WriterId};

/// The newest session.
#[derive(Clone, Debug)]
pub(super) struct Session {
    writer: WriterId,
    number: u64,
    pub(super) in_flight: usize,
    /// The limit up to which the copy keeps regions open, if the writer can deal with that.
    pub(super) open_limit: Option<OpenLimit>,
}

pub(super) struct ConnectionInfo {
    session: u64,
    writer: WriterId,
    /// Whether the connection belongs to a queue of the guest.
    is_of_guest: bool,
    is_welcomed: bool,
    /// How many operations of the connection are in flight on the disk, answered or not.
    pub(super) in_flight: usize,
    /// The request ids of the operations in flight that are not answered yet.
    pub(super) unanswered: FxHashSet<u64>,
    is_closed: bool,
}

/// What to do with a request that is not carried out.
pub(super) enum Rejection {
    Answer(Reply),
    /// Ends the connection.
    Refuse(Refusal),
    Ignore,
}

impl Replica {
    /// Handles the hello of a connection. The caller has checked the TLS certificate and the proof.
    pub fn hello(&mut self, connection: ConnectionId, hello: &Hello) {
        if let Err(refusal) = self.admit(hello) {
            self.actions.push(ReplicaAction::Refuse(connection, refusal));
            return;
        }
        let is_newer = match &self.session {
            Some(session) => session.writer != hello.writer || session.number < hello.session,
            None => true,
        };
        if is_newer {
            self.begin_session(hello);
        }
        self.greeted = self.greeted.max(hello.view);
        let entry = ConnectionInfo {
            session: hello.session,
            writer: hello.writer.clone(),
            is_of_guest: hello.channel > 0,
            is_welcomed: false,
            in_flight: 0,
            unanswered: FxHashSet::default(),
            is_closed: false,
        };
        self.connections.insert(connection, entry);
        self.welcome_if_drained();
    }

    fn admit(&self, hello: &Hello) -> Result<(), Refusal> {
        if self.has_failed() {
            return Err(Refusal::CopyFailed);
        }
        let known = self.accepted.max(self.greeted);
        if hello.view < known {
            return Err(Refusal::Superseded(known));
        }
        if hello.view == self.accepted && self.writer.as_ref() != Some(&hello.writer) {
            return Err(Refusal::NotTheWriter(hello.view));
        }
        match &self.session {
            Some(session) if session.writer == hello.writer && session.number > hello.session => {
                Err(Refusal::OldSession)
            }
            Some(session) if session.writer != hello.writer && hello.view == self.greeted => {
                Err(Refusal::NotTheWriter(hello.view))
            }
            _ => Ok(()),
        }
    }

    fn begin_session(&mut self, hello: &Hello) {
        let session = Session { writer: hello.writer.clone(), number: hello.session, in_flight: 0, open_limit: None };
        let old = self.session.replace(session);
        self.apply_open_limit();
        if let Some(old) = old {
            self.older_in_flight += old.in_flight;
        }
        let connections: Vec<ConnectionId> = self.connections.keys().copied().collect();
        for connection in connections {
            self.close(connection, Refusal::OldSession);
        }
    }

    /// Welcomes the connections of the newest session, once no operation of an older session is in flight.
    pub(super) fn welcome_if_drained(&mut self) {
        // A batch that is being written may have rows for the old session. Its requests are dropped after that.
        if self.older_in_flight > 0 || self.has_failed() {
            return;
        }
        let welcome = self.welcome();
        for (&connection, entry) in &mut self.connections {
            if !entry.is_closed && !entry.is_welcomed && entry.is_of(&self.session) {
                entry.is_welcomed = true;
                self.actions.push(ReplicaAction::Welcome(connection, welcome));
            }
        }
    }

    /// The answer to a writer that may use the copy.
    pub fn welcome(&self) -> Welcome {
        let attachment = self.writer.as_ref().map(|writer| writer.attachment);
        let Self { incarnation, accepted, .. } = *self;
        Welcome {
            incarnation,
            accepted,
            attachment,
            checkpoint: self.table.checkpoint(),
            last_flush: Some(self.last_flush),
        }
    }

    /// The last writer that has begun a session.
    pub fn session_writer(&self) -> Option<&WriterId> {
        self.session.as_ref().map(|session| &session.writer)
    }

    /// Whether the guest of the present session's writer is running: each of its queues has a connection then.
    pub fn guest_is_running(&self) -> bool {
        self.connections.values().any(|entry| entry.is_of_guest && !entry.is_closed && entry.is_of(&self.session))
    }

    /// Checks whether a request may be carried out.
    pub(super) fn check(
        &self,
        connection: ConnectionId,
        view: ViewNumber,
        id: u64,
        request: &Request,
    ) -> Result<(), Rejection> {
        let refuse = |what| Err(Rejection::Refuse(Refusal::Protocol(what)));
        let Some(entry) = self.connections.get(&connection).filter(|entry| !entry.is_closed) else {
            return Err(Rejection::Ignore);
        };
        if !entry.is_welcomed {
            return refuse("a request came before the welcome");
        }
        if entry.unanswered.contains(&id) {
            return refuse("an id is in use twice");
        }
        if let Some(errno) = self.failed {
            return Err(Rejection::Answer(Reply::Failed(errno)));
        }
        if view < self.accepted {
            return Err(Rejection::Answer(Reply::Superseded(self.accepted)));
        }
        match request {
            Request::Accept(next) if next.number != view => refuse("a view is announced under another number"),
            Request::Accept(next) if next.writer.as_ref() != Some(&entry.writer) => {
                Err(Rejection::Refuse(Refusal::NotTheWriter(view)))
            }
            Request::Accept(next) if next.layers().any(|layer| self.has_given_up(layer)) => {
                Err(Rejection::Answer(Reply::Failed(EINVAL)))
            }
            Request::Accept(_) | Request::Ping => Ok(()),
            _ if view > self.accepted => refuse("a request came in a view that was not announced"),
            Request::Write { layer: Some(layer), .. }
            | Request::Zero { layer: Some(layer), .. }
            | Request::Read { layer: Some(layer), .. }
            | Request::Digest { layer: Some(layer), .. }
            | Request::Save { layer: Some(layer), .. }
            | Request::Prove { layer: Some(layer), .. }
            | Request::Lose { layer: Some(layer), .. }
            | Request::Hide { layer, .. }
            | Request::Recall { layer: Some(layer), .. }
                if self.lacks(*layer) =>
            {
                Err(Rejection::Answer(Reply::Failed(EINVAL)))
            }
            _ => Ok(()),
        }
    }

    /// Whether a layer is one that the copy has merged away, or one of another history. A copy in view 1 is still empty
    /// and takes any layer, because a volume that comes from a single folder numbers its layers from 1.
    fn has_given_up(&self, layer: Layer) -> bool {
        let is_kept = layer == Layer::ABOVE_ORIGIN && self.with_origin.is_some();
        !is_kept && self.accepted > ViewNumber(1) && layer.0 <= self.accepted.0 && self.lacks(layer)
    }

    fn lacks(&self, layer: Layer) -> bool {
        !self.layers.contains(&layer)
    }

    /// Reports that a connection has ended.
    pub fn closed(&mut self, connection: ConnectionId) {
        if let Some(entry) = self.connections.get_mut(&connection) {
            entry.is_closed = true;
            self.remove_if_drained(connection);
        }
    }

    /// Ends a connection. Its requests that are not yet submitted to the disk will not be carried out.
    pub(super) fn close(&mut self, connection: ConnectionId, refusal: Refusal) {
        let Some(entry) = self.connections.get_mut(&connection) else { return };
        if !std::mem::replace(&mut entry.is_closed, true) {
            self.actions.push(ReplicaAction::Refuse(connection, refusal));
        }
        self.remove_if_drained(connection);
    }

    pub(super) fn remove_if_drained(&mut self, connection: ConnectionId) {
        let entry = self.connections.get(&connection);
        if entry.is_some_and(|entry| entry.is_closed && entry.in_flight == 0) {
            self.connections.remove(&connection);
        }
    }

    /// Whether a connection was admitted, and has not ended.
    pub fn is_live(&self, connection: ConnectionId) -> bool {
        self.connections.get(&connection).is_some_and(|entry| !entry.is_closed)
    }
}

impl ConnectionInfo {
    pub(super) fn is_of(&self, session: &Option<Session>) -> bool {
        session.as_ref().is_some_and(|session| session.writer == self.writer && session.number == self.session)
    }
}

const EINVAL: i32 = 22;
