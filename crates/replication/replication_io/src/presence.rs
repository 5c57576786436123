//! Finds out whether a volume's writer is alive, and whether its virtual machine runs.
//!
//! The view names the writer, but cannot tell whether it is alive. The copies can: a writer has a session with each
//! copy in sync, and its queues have connections of their own while a guest uses them. So a process that wants the
//! volume asks all copies in sync in parallel. A writer that no copy has heard from within its lease is dead.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use super::own_drive::OwnDrive;
use super::transport::{self, OpenError};
use admin::client::writer_presence;
use disk_format::{LockMode, Store};
use model::{Member, MemberIndex, MemberState, NodeName, Shown, View};
use replication::presence::{Availability, Presence};
use tls::Configs;
use uuid::Uuid;

/// Asks the copies in sync whether the volume with the stored `view` may be claimed.
///
/// `dir` is the folder of the copy on this node, `own`, if there is one. A local process that has it open is asked
/// without the network. The result also has the answers.
pub fn ask(
    view: &View,
    own: &NodeName,
    dir: &Path,
    configs: &Arc<Configs>,
    time: Duration,
) -> (Availability, Vec<Heard>) {
    let mut heard = hear_all(view, own, dir, configs, time.min(ANSWER_TIME_MAX));
    heard.retain(|heard| heard.presence != Presence::HUNG);
    (judge(view, &heard), heard)
}

/// Collects the answers of the copies in sync for up to `time`. Ends early once a copy says that a guest is running.
pub fn hear_all(view: &View, own: &NodeName, dir: &Path, configs: &Arc<Configs>, time: Duration) -> Vec<Heard> {
    hear(view, own, dir, configs, time, |heard| judge(view, heard) == Availability::Running)
}

/// Extracts the last accepted view of each copy whose answer has one.
pub fn shown(heard: &[Heard]) -> Vec<(MemberIndex, Shown)> {
    heard.iter().filter_map(|heard| Some((heard.member, heard.shown?))).collect()
}

/// The copies that are known to have lost no write.
pub fn intact(heard: &[Heard]) -> Vec<MemberIndex> {
    heard.iter().filter(|heard| heard.is_intact).map(|heard| heard.member).collect()
}

/// Whether some copy has shown an intent, or no replica has answered.
pub fn may_have_intents(heard: &[Heard]) -> bool {
    heard.iter().any(|heard| heard.has_intents) || heard.iter().all(|heard| heard.shown.is_none())
}

fn judge(view: &View, heard: &[Heard]) -> Availability {
    Availability::judge(view, heard.iter().map(|heard| (heard.member, heard.presence)))
}

/// Returns the nodes whose copies are in sync but do not answer. The arguments are those of [`ask`].
pub fn missing(view: &View, own: &NodeName, dir: &Path, configs: &Arc<Configs>, time: Duration) -> Vec<NodeName> {
    let mut heard = hear(view, own, dir, configs, time.min(ANSWER_TIME_MAX), |_| false);
    heard.retain(|heard| heard.presence != Presence::HUNG);
    let missing = view.in_sync().filter(|&member| !heard.iter().any(|heard| heard.member == member));
    missing.map(|member| view.members[usize::from(member.0)].node.clone()).collect()
}

/// What one copy says about the volume's writer.
#[derive(Clone, Copy, Debug)]
pub struct Heard {
    pub member: MemberIndex,
    pub presence: Presence,
    /// True if the copy's region table shows unfinished writes. Always false unless a replica answered.
    pub has_intents: bool,
    /// True if a replica has seen that the copy has lost no write since the view named its incarnation.
    pub is_intact: bool,
    /// The last view that the copy has accepted. `None` unless a replica answered.
    pub shown: Option<Shown>,
}

impl Heard {
    /// Whether the copy has heard from a repair within the lease.
    pub fn is_of_live_repair(&self, view: &View) -> bool {
        self.presence.is_of_repair() && self.presence.silent_ms <= view.lease_ms
    }
}

/// Asks each copy in sync on a thread of its own, and collects answers until `is_enough` returns true or `time` is
/// over.
fn hear(
    view: &View,
    own: &NodeName,
    dir: &Path,
    configs: &Arc<Configs>,
    time: Duration,
    is_enough: impl Fn(&[Heard]) -> bool,
) -> Vec<Heard> {
    let deadline = Instant::now() + time;
    let (answer, answers) = channel();
    for member in view.in_sync() {
        let peer = view.members[usize::from(member.0)].clone();
        let answer = answer.clone();
        let configs = configs.clone();
        let volume = view.volume;
        let dir = if peer.node == *own { Some(dir.to_owned()) } else { None };
        let ask = move || {
            if let Some(heard) = hear_one(member, &peer, dir.as_deref(), volume, &configs, deadline) {
                // This fails after the deadline.
                let _ = answer.send(heard);
            }
        };
        if let Err(error) = thread::Builder::new().name("presence".to_owned()).spawn(ask) {
            log::warn!("cannot start a thread that asks a copy for its writer: {error}");
        }
    }
    drop(answer);
    let mut heard = Vec::new();
    while let Ok(presence) = answers.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        heard.push(presence);
        if is_enough(&heard) {
            break;
        }
    }
    heard
}

/// Asks one copy about its writer. `dir` is the copy's folder if it is on this node.
fn hear_one(
    member: MemberIndex,
    peer: &Member,
    dir: Option<&Path>,
    volume: Uuid,
    configs: &Configs,
    deadline: Instant,
) -> Option<Heard> {
    // Even a connection to the folder's socket waits for the drive, to note the time of the access.
    let dir = dir.filter(|dir| !OwnDrive::of(dir).has_overdue_work());
    if let Some(dir) = dir
        && let Ok(Some(presence)) = writer_presence(dir)
    {
        return Some(Heard { member, presence, has_intents: false, is_intact: false, shown: None });
    }
    if let Ok((examination, presence)) = transport::examine(&peer.address, &peer.node, configs, volume, deadline) {
        let has_intents = examination.open_regions > 0;
        let is_intact = examination.intact.map(MemberState::InSync) == Some(peer.state);
        return Some(Heard { member, presence, has_intents, is_intact, shown: Some(examination.shown()) });
    }
    // This node may run no replica. One that is merely slow keeps the copy locked while a writer uses it.
    Store::open(dir?, LockMode::Shared).ok()?;
    Some(Heard { member, presence: Presence::NONE, has_intents: false, is_intact: false, shown: None })
}

/// The refusal of a member's replica, if that says that the copy is damaged, or that its drive is missing, fails or hangs.
pub fn drive_fault(member: &Member, volume: Uuid, configs: &Configs) -> Option<OpenError> {
    let deadline = Instant::now() + ANSWER_TIME_MAX;
    let measured = transport::measure(&member.address, &member.node, configs, Some(volume), deadline);
    measured.err().filter(|error| error.drive_fault().is_some())
}

/// Whether the replica on `node` answers, and says that its copy is gone or has a [fault](drive_fault).
pub fn reports_loss(view: &View, node: &NodeName, configs: &Configs) -> bool {
    let Some(member) = view.present().find(|member| member.node == *node) else { return false };
    if drive_fault(member, view.volume, configs).is_some() {
        return true;
    }
    let examined = transport::examine(&member.address, node, configs, view.volume, Instant::now() + ANSWER_TIME_MAX);
    examined.is_err_and(|error| error.is_absent() || error.drive_fault().is_some())
}

/// The longest wait for the copies' answers, and so the delay of a claim when a node is down.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);
