//! Reasons for which a replica refuses a connection, and the log lines about them.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use log::Level;
use uuid::Uuid;

use super::fence::FenceError;
use super::trial::DriveFault;
use crate::copy::CopyError;
use crate::wire::{OpeningRefusal, RefusalCode, WireError};
use disk_format::{StoreError, SuperblockError};
use model::NodeName;
use replication::replica;
use tls::{PeerNames, Reason};

/// The reason why a replica refuses a connection or an order.
#[derive(Debug, thiserror::Error)]
pub enum Denied {
    /// The first frame is not an opening, or is of another protocol version.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The writer calls itself another node than its certificate says.
    #[error(
        "the writer says that it is node {node}, which is not in its certificate: check the --tls-cert of that node"
    )]
    Name {
        /// The name that it gives itself.
        node: NodeName,
    },
    #[error("the certificate is that of a removed node: invite that host again")]
    RemovedNode,
    /// There is no copy of the volume.
    #[error(
        "there is no copy of volume {volume} on this node: unless upkeep is to make one, check that its drive is mounted; if the copy is lost, remove the node from the members and add it again"
    )]
    NoSuchVolume {
        /// The volume.
        volume: Uuid,
    },
    /// The volume is encrypted, and there is no proof.
    #[error("the writer did not prove that it has the volume's key")]
    NoProof,
    /// The proof was made with another key, or for another connection, volume, view or channel.
    #[error("the writer does not have the volume's key, or replays a recorded proof")]
    WrongProof,
    /// The permit is for another node, volume or purpose, or was not signed with the volume's key.
    #[error("the permit is not valid for this node, this volume or this request")]
    WrongPermit,
    #[error("the permit has expired: if this repeats, check the clock of the replica's node")]
    ExpiredPermit,
    /// The writer sent a proof, although the volume is not encrypted.
    #[error("the writer uses a key, and the volume is not encrypted: check that it is the right volume")]
    NeedlessProof,
    /// The node may not write the volume.
    #[error(
        "node {node} is not a member of the volume's last view nor named in it as a writer, and no other node may write it"
    )]
    NotAWriter {
        /// The writer's node.
        node: NodeName,
    },
    /// A request to make a copy contradicts itself.
    #[error("cannot create a copy: {0}")]
    Mismatch(&'static str),
    /// The superblock of a new copy is not valid.
    #[error("the writer sent a volume.json that cannot be used: {0}")]
    Superblock(#[from] SuperblockError),
    /// The copy to be made exists.
    #[error("there is a copy of volume {volume} already, which a returning member goes on with")]
    Exists {
        /// The volume.
        volume: Uuid,
    },
    /// Another process of this node holds the copy, or has asked for it.
    #[error("{} on this node has the copy open: stop it, or wait until it ends", holder(*.pid))]
    InUse {
        /// The process, if it has left a note.
        pid: Option<u32>,
    },
    /// The copy of a deleted volume has a writer.
    #[error("a writer uses the copy: stop the `sealblk serve` of this volume")]
    Served,
    /// The process that holds the copy could not be ended.
    #[error(transparent)]
    Fence(#[from] FenceError),
    #[error(transparent)]
    Drive(#[from] DriveFault),
    #[error("this node has no drive of the class {class} that takes the copy: see `sealblk drive list`")]
    NoDrive { class: model::DriveClass },
    /// The copy cannot be opened or made.
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// The replica refuses the writer's view or session.
    #[error(transparent)]
    Replica(#[from] replica::Refusal),
    /// There are too many connections, or the copy is being opened or closed.
    #[error("there are too many connections, or the copy is being opened or closed: try again later")]
    Busy,
    /// The limit of readers is reached, of all or of one node.
    #[error("too many snapshots are being read from this replica: try again later")]
    Readers,
    /// A reader takes this replica for that of another member.
    #[error("this is not node {node}")]
    OtherNode {
        /// The member that it names.
        node: NodeName,
    },
    /// The remaining descriptors are kept for copies in use.
    #[error(
        "the replica has too few descriptors left for another copy or connection: raise its limit of open files, which is {limit} (LimitNOFILE= of systemd, `ulimit -n`), or keep fewer copies there"
    )]
    Descriptors {
        /// The limit of the process.
        limit: u64,
    },
    /// There are no descriptors or threads left.
    #[error("the connection cannot be served: {0}: check the limits of the replica's process")]
    Resources(#[from] std::io::Error),
}

impl From<StoreError> for Denied {
    fn from(error: StoreError) -> Denied {
        Denied::Copy(error.into())
    }
}

impl Denied {
    /// The refusal code that the peer gets.
    pub fn code(&self) -> RefusalCode {
        match self {
            Self::Wire(error) => error.refusal_code(),
            Self::Name { .. } | Self::NoProof | Self::WrongProof | Self::NeedlessProof => RefusalCode::NotPermitted,
            Self::NotAWriter { .. } | Self::WrongPermit | Self::ExpiredPermit | Self::RemovedNode => {
                RefusalCode::NotPermitted
            }
            Self::NoSuchVolume { .. } => RefusalCode::NoSuchVolume,
            Self::Mismatch(_) | Self::Superblock(_) | Self::OtherNode { .. } => RefusalCode::Malformed,
            Self::Exists { .. } => RefusalCode::Exists,
            Self::Drive(_) | Self::NoDrive { .. } => RefusalCode::Damaged,
            Self::InUse { .. } | Self::Served | Self::Fence(_) => RefusalCode::InUse,
            Self::Copy(error) if error.is_of_newer_version() => RefusalCode::Internal,
            Self::Copy(CopyError::Store(StoreError::InUse { .. })) => RefusalCode::InUse,
            Self::Copy(CopyError::Store(StoreError::Io { .. })) => RefusalCode::Internal,
            Self::Copy(CopyError::Store(_) | CopyError::ViewRecord { .. } | CopyError::ViewLost { .. }) => {
                RefusalCode::Damaged
            }
            Self::Copy(CopyError::Table(_) | CopyError::Snapshots(_)) => RefusalCode::Damaged,
            Self::Copy(CopyError::Holder(_) | CopyError::Rows { .. } | CopyError::Data { .. }) => RefusalCode::Internal,
            Self::Copy(CopyError::Overwritten { .. }) => RefusalCode::Busy,
            Self::Replica(replica::Refusal::Superseded(_)) => RefusalCode::Superseded,
            Self::Replica(replica::Refusal::NotTheWriter(_)) => RefusalCode::OtherWriter,
            // The same writer, by a newer session of its own, goes on.
            Self::Replica(replica::Refusal::CopyFailed | replica::Refusal::OldSession) => RefusalCode::Busy,
            Self::Replica(replica::Refusal::Protocol(_)) => RefusalCode::Malformed,
            Self::Busy | Self::Readers | Self::Descriptors { .. } => RefusalCode::Busy,
            Self::Resources(_) => RefusalCode::Internal,
        }
    }

    /// The refusal for the peer. Errors of the disk stay in the log.
    pub fn refusal(&self) -> OpeningRefusal {
        match self {
            Self::Replica(replica::Refusal::Superseded(view)) => OpeningRefusal::superseded(*view, &self.to_string()),
            Self::Copy(error) if error.is_of_newer_version() => {
                OpeningRefusal::new(self.code(), "a newer sealblk has written the copy: upgrade sealblk on this node")
            }
            Self::Copy(CopyError::Store(StoreError::Io { source, .. }))
                if source.kind() == io::ErrorKind::FileTooLarge =>
            {
                OpeningRefusal::new(self.code(), "the file system there takes no file of the volume's size")
            }
            Self::Copy(_) | Self::Resources(_) | Self::Fence(FenceError::Note(_) | FenceError::Folder(_)) => {
                OpeningRefusal::new(self.code(), "see the replica's log")
            }
            _ => OpeningRefusal::new(self.code(), &self.to_string()),
        }
    }
}

/// Logs refusals, at most one line a minute for each kind and address. Each line counts those that were left out.
#[derive(Default)]
pub struct RefusalLog {
    logged: Mutex<BTreeMap<(IpAddr, &'static str), Logged>>,
    /// The last refusal of a peer that shares no protocol version with this replica.
    unintelligible: Mutex<Option<(Instant, String)>>,
    /// For each volume, when such a peer last asked for it.
    foreign: Mutex<BTreeMap<Uuid, Instant>>,
}

struct Logged {
    at: Instant,
    /// The number of refusals that were not logged since.
    since: u64,
}

/// A peer that is refused.
pub struct RefusedPeer<'a> {
    /// Its address.
    pub address: SocketAddr,
    /// The names in its certificate, if it has shown one.
    pub names: Option<&'a PeerNames>,
    /// The volume that it asked for, if any.
    pub volume: Option<Uuid>,
}

impl RefusalLog {
    /// Logs a refusal. Those of one `kind` and address share a line a minute.
    pub fn note(&self, refused: &RefusedPeer<'_>, kind: &'static str, reason: &dyn std::fmt::Display) {
        let names = refused.names.map(|names| names.iter().take(NAMES_SHOWN).collect::<Vec<_>>().join(", "));
        if kind == VERSION {
            let peer = names.clone().unwrap_or_else(|| refused.address.to_string());
            let now = Instant::now();
            *lock(&self.unintelligible) = Some((now, format!("refused {peer}: {reason}")));
            if let Some(volume) = refused.volume {
                let mut foreign = lock(&self.foreign);
                foreign.retain(|_, at| now.saturating_duration_since(*at) < FOREIGN_TIME);
                foreign.insert(volume, now);
            }
        }
        let Some(since) = self.count(refused.address.ip(), kind, Instant::now()) else { return };
        let volume = refused.volume.filter(|volume| !volume.is_nil()).map(|volume| volume.to_string());
        // During an upgrade, newer nodes find out in this way what this one can do.
        let level = if kind == UNKNOWN_ORDER { Level::Info } else { Level::Warn };
        log::log!(
            level,
            "refused a connection from {} ({}), volume {}: {reason}{}",
            refused.address,
            names.as_deref().unwrap_or("no certificate"),
            volume.as_deref().unwrap_or("unknown"),
            if since == 0 { String::new() } else { format!(" (and {since} more like this)") },
        );
    }

    /// The message of the last refusal for a protocol version, as long as that peer may still be trying to connect.
    pub fn of_version(&self, now: Instant) -> Option<String> {
        let last = lock(&self.unintelligible);
        let (at, message) = last.as_ref()?;
        if now.saturating_duration_since(*at) >= RETRY_MAX {
            return None;
        }
        Some(message.clone())
    }

    /// Returns true if a writer that this replica cannot talk to has recently asked for `volume`.
    ///
    /// Its guest may be running, so no other process may take the volume without being told to.
    pub fn has_foreign_writer(&self, volume: Uuid, now: Instant) -> bool {
        lock(&self.foreign).get(&volume).is_some_and(|at| now.saturating_duration_since(*at) < FOREIGN_TIME)
    }

    /// Counts a refusal. Returns how many were left out of the log before it, or `None` if this one is left out, too.
    fn count(&self, address: IpAddr, kind: &'static str, now: Instant) -> Option<u64> {
        let mut logged = lock(&self.logged);
        if let Some(entry) = logged.get_mut(&(address, kind)) {
            if now.saturating_duration_since(entry.at) < INTERVAL {
                entry.since += 1;
                return None;
            }
            entry.at = now;
            return Some(std::mem::take(&mut entry.since));
        }
        if logged.len() >= ENTRIES_MAX {
            logged.retain(|_, entry| now.saturating_duration_since(entry.at) < INTERVAL);
        }
        if logged.len() >= ENTRIES_MAX {
            return None;
        }
        logged.insert((address, kind), Logged { at: now, since: 0 });
        Some(0)
    }
}

impl Denied {
    /// The kind of reason, for [`RefusalLog::note`].
    pub fn kind(&self) -> &'static str {
        match self.code() {
            RefusalCode::NotPermitted => match self {
                Self::Name { .. } => "name",
                Self::NotAWriter { .. } => "member",
                _ => "proof",
            },
            RefusalCode::Version => VERSION,
            RefusalCode::NoSuchVolume => "no volume",
            RefusalCode::Superseded => "superseded",
            RefusalCode::InUse => "in use",
            RefusalCode::Damaged => "damaged",
            RefusalCode::Exists => "exists",
            RefusalCode::Busy if matches!(self, Self::Descriptors { .. }) => "descriptors",
            RefusalCode::Busy => "busy",
            RefusalCode::Malformed => "malformed",
            RefusalCode::Internal => "internal",
            RefusalCode::OtherWriter => "writer",
            RefusalCode::UnknownOrder => UNKNOWN_ORDER,
        }
    }
}

/// The kind of a TLS error, for [`RefusalLog::note`]. Errors that an operator has to correct have kinds of their own.
pub fn kind_of(reason: &Reason) -> &'static str {
    match reason {
        Reason::NoCertificate => "no certificate",
        Reason::UnknownAuthority => "authority",
        Reason::Expired => "expired",
        Reason::NotYetValid => "not yet valid",
        Reason::Revoked | Reason::RevocationUnknown => "revoked",
        Reason::Version => "version of TLS",
        Reason::Refused(_) => "refuses us",
        _ => "tls",
    }
}

fn holder(pid: Option<u32>) -> String {
    match pid {
        Some(pid) => format!("process {pid}"),
        None => "another process".to_owned(),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The kind of refusals for the version of the protocol.
const VERSION: &str = "version";
/// The kind of refusals for an order of a later release.
const UNKNOWN_ORDER: &str = "unknown order";
/// How long a refused peer is assumed to be still trying. A writer retries within 5 seconds, and may need some more to
/// connect.
const RETRY_MAX: Duration = Duration::from_secs(20);
/// How long such a peer counts as a volume's writer. It is shorter, because the volume of a stopped writer waits that
/// long.
const FOREIGN_TIME: Duration = Duration::from_secs(7);
const INTERVAL: Duration = Duration::from_secs(60);
const ENTRIES_MAX: usize = 1024;
const NAMES_SHOWN: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;
    use model::ViewNumber;
    use view_store::RecordDamage;

    #[test]
    fn refusals_of_one_kind_and_address_share_a_line() {
        let log = RefusalLog::default();
        let (one, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let now = Instant::now();
        assert_eq!(log.count(one, "proof", now), Some(0));
        for _ in 0..100 {
            assert_eq!(log.count(one, "proof", now), None);
        }
        assert_eq!(log.count(one, "name", now), Some(0));
        assert_eq!(log.count(other, "proof", now), Some(0));
        assert_eq!(log.count(one, "proof", now + INTERVAL), Some(100));
        for address in 0..2 * ENTRIES_MAX as u32 {
            log.count(IpAddr::from(address.to_be_bytes()), "proof", now + INTERVAL);
        }
        assert!(lock(&log.logged).len() <= ENTRIES_MAX);
    }

    #[test]
    fn refusal_for_the_version_is_remembered_while_the_peer_tries() {
        let log = RefusalLog::default();
        let refused = RefusedPeer { address: ([10, 0, 0, 1], 7420).into(), names: None, volume: None };
        log.note(&refused, "proof", &"no key");
        assert_eq!(log.of_version(Instant::now()), None);
        let denied = Denied::Wire(WireError::NoCommonVersion { lowest: 1, highest: 1 });
        log.note(&refused, denied.kind(), &denied);
        let what = log.of_version(Instant::now()).unwrap();
        assert!(what.starts_with("refused 10.0.0.1:7420: the writer speaks versions 1 to 1"), "{what}");
        assert!(what.ends_with("upgrade the writer's node first"), "{what}");
        assert_eq!(log.of_version(Instant::now() + RETRY_MAX), None);
    }

    #[test]
    fn refusals_do_not_reveal_errors_of_the_disk() {
        let denied = Denied::Copy(CopyError::ViewRecord { dir: "/secret".into(), damage: RecordDamage::NotAView });
        assert!(!denied.refusal().text().contains("secret"));
        assert_eq!(denied.refusal().code(), RefusalCode::Damaged);
        let superseded = Denied::Replica(replica::Refusal::Superseded(ViewNumber(9)));
        assert_eq!(superseded.refusal().accepted(), Some(ViewNumber(9)));
    }
}
