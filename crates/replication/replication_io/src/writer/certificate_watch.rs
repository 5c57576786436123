//! Checks the members' certificates for as long as sessions last, and renews sessions before a certificate expires.
//!
//! A session begins with the certificates that both ends have at that moment. The writer renews it
//!
//! - when this node has a new certificate or other trusted authorities: all sessions, one after another, so that no
//!   copy leaves the in-sync set;
//! - when half of the time has passed that the member's certificate still had at the session's beginning. By then the
//!   node may have a new one. If not, half of the rest remains for the next attempt.
//!
//! If the member's certificate was revoked, has expired or is no longer trusted, the session ends at once, as if its
//! connections had broken.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use super::shared::Shared;
use model::MemberIndex;
use replication::writer::ChannelId;
use tls::error::Peer;
use tls::{CheckedCredential, Configs, Credential, Reason, Reloading, TlsError};

/// The certificates that the member of a session has shown, one for each connection.
#[derive(Debug)]
pub(crate) struct Trusted {
    session: u64,
    since: SystemTime,
    credentials: Vec<CheckedCredential>,
}

impl Trusted {
    /// Records the certificates of a session that begins now.
    pub(crate) fn new(session: u64, credentials: Vec<CheckedCredential>) -> Trusted {
        Trusted { session, since: SystemTime::now(), credentials }
    }

    /// Adds a connection.
    pub(crate) fn add(&mut self, checked: CheckedCredential) {
        self.credentials.push(checked);
    }

    /// When the first of the certificates expires.
    #[cfg(test)]
    pub(crate) fn end(&self) -> Option<SystemTime> {
        self.credentials.iter().map(|checked| checked.credential().end()).min()
    }

    /// Whether the session is due to be renewed.
    fn is_old(&self, current: &Arc<Configs>, now: SystemTime) -> bool {
        let is_over_half = |checked: &CheckedCredential| {
            let left = checked.credential().end().duration_since(self.since).unwrap_or_default();
            now >= self.since + (left / 2).max(RENEW_INTERVAL_MIN)
        };
        self.credentials.iter().any(|checked| !checked.is_by(current) || is_over_half(checked))
    }

    /// Fails if a certificate is no longer valid.
    fn check(&mut self, current: &Arc<Configs>, now: SystemTime) -> Result<(), Reason> {
        // All connections of a session usually have the same certificate.
        let mut good: Option<Arc<Credential>> = None;
        for checked in self.credentials.iter_mut().filter(|checked| checked.is_due(current, now)) {
            let credential = checked.credential().clone();
            if good.as_ref() != Some(&credential) {
                credential.check(current, now)?;
                good = Some(credential);
            }
            checked.passed(current);
        }
        Ok(())
    }
}

/// Checks certificates and renews sessions, in the thread of the control channel.
pub(crate) struct CertificateWatch {
    shared: Arc<Shared>,
    tls: Arc<Reloading>,
    checked: Instant,
    /// Members whose sessions are due to be renewed.
    to_renew: VecDeque<MemberIndex>,
}

impl CertificateWatch {
    /// Creates the watch for a writer that has no sessions yet.
    pub(crate) fn new(shared: Arc<Shared>, tls: Arc<Reloading>) -> CertificateWatch {
        CertificateWatch { shared, tls, checked: Instant::now(), to_renew: VecDeque::new() }
    }

    /// Checks all certificates once a second, and renews the next session that is due.
    pub(crate) fn tick(&mut self) {
        if self.checked.elapsed() >= INTERVAL {
            self.checked = Instant::now();
            self.check_all();
        }
        if let Some(&member) = self.to_renew.front()
            && self.shared.with_writer(Some(ChannelId::CONTROL), |state, now| state.writer.renew_session(now, member))
        {
            self.to_renew.pop_front();
        }
    }

    fn check_all(&mut self) {
        let current = self.tls.current();
        let now = SystemTime::now();
        let mut due = Vec::new();
        let mut failed = Vec::new();
        self.shared.with_trusted(|member, trusted| {
            if trusted.is_old(&current, now) {
                due.push(member);
            }
            if let Err(reason) = trusted.check(&current, now) {
                failed.push((member, trusted.session, reason));
            }
        });
        for (member, session, reason) in failed {
            due.retain(|other| *other != member);
            let peer = Peer { node: Some(self.shared.look(|state| state.node(member).to_string())), address: None };
            self.shared.note_failure(member, session, &TlsError { peer, reason });
            self.shared.disconnected(Some(ChannelId::CONTROL), member, session, None);
        }
        due.retain(|member| !self.to_renew.contains(member));
        self.to_renew.extend(due);
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two renewals of a session.
const RENEW_INTERVAL_MIN: Duration = Duration::from_secs(2);
