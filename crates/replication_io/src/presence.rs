//! Finds out whether a volume's writer is alive, and whether its virtual machine runs.
//!
//! The view names the writer, but cannot tell. The copies can: a writer has a session with each copy in sync, and its queues
//! have connections of their own while a guest uses them. So a process that wants the volume asks all copies in sync at the
//! same time. A writer of which no copy has heard within its lease is dead.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use super::transport;
use admin::client::writer_presence;
use disk_format::{LockMode, Store};
use model::{Member, MemberIndex, NodeName, Shown, View};
use replication::presence::{Availability, Presence};
use tls::Configs;

/// Asks the copies in sync whether the volume may be claimed, whose stored view is `view`. `dir` is the folder of the copy on
/// the node `own`, if there is one: a process of this node that has it open is asked without the network. Those on other nodes
/// also say which view they have accepted last.
pub fn ask(
    view: &View,
    own: &NodeName,
    dir: &Path,
    configs: &Arc<Configs>,
    time: Duration,
) -> (Availability, Vec<(MemberIndex, Shown)>) {
    let mut heard = hear_all(view, own, dir, configs, time.min(ANSWER_TIME_MAX));
    heard.retain(|heard| heard.presence != Presence::HUNG);
    (judge(view, &heard), shown(&heard))
}

/// The answers of the copies in sync that come within `time`, or until a copy says that a guest runs.
pub fn hear_all(view: &View, own: &NodeName, dir: &Path, configs: &Arc<Configs>, time: Duration) -> Vec<Heard> {
    hear(view, own, dir, configs, time, |heard| judge(view, heard) == Availability::Running)
}

/// The last views that the copies have accepted, as far as they have said so.
pub fn shown(heard: &[Heard]) -> Vec<(MemberIndex, Shown)> {
    heard.iter().filter_map(|heard| Some((heard.member, heard.shown?))).collect()
}

fn judge(view: &View, heard: &[Heard]) -> Availability {
    Availability::judge(view, heard.iter().map(|heard| (heard.member, heard.presence)))
}

/// The nodes whose copies are in sync and do not answer, as for [`ask`].
pub fn missing(view: &View, own: &NodeName, dir: &Path, configs: &Arc<Configs>, time: Duration) -> Vec<NodeName> {
    let mut heard = hear(view, own, dir, configs, time.min(ANSWER_TIME_MAX), |_| false);
    heard.retain(|heard| heard.presence != Presence::HUNG);
    let missing = view.in_sync().filter(|&member| !heard.iter().any(|heard| heard.member == member));
    missing.map(|member| view.members[usize::from(member.0)].node.clone()).collect()
}

/// The answer of a copy.
#[derive(Clone, Copy, Debug)]
pub struct Heard {
    pub member: MemberIndex,
    pub presence: Presence,
    /// Whether the copy's region table shows unfinished writes. False from the copy on this node, unless its replica was asked.
    pub has_intents: bool,
    /// None from the copy on this node, unless its replica was asked.
    pub shown: Option<Shown>,
}

/// What the copies in sync say, until it is enough.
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
    for member in view.in_sync().collect::<Vec<MemberIndex>>() {
        let Member { node, address, .. } = view.members[usize::from(member.0)].clone();
        let answer = answer.clone();
        let configs = configs.clone();
        let volume = view.volume;
        let dir = (node == *own).then(|| dir.to_owned());
        let ask = move || {
            let local = dir.as_ref().and_then(|dir| writer_presence(dir).ok().flatten());
            let local = local.map(|presence| Heard { member, presence, has_intents: false, shown: None });
            let examine = || {
                let (examination, presence) = transport::examine(&address, &node, &configs, volume, deadline).ok()?;
                let has_intents = examination.open_regions > 0;
                Some(Heard { member, presence, has_intents, shown: Some(examination.shown()) })
            };
            // There may be no replica on this node. One that is only slow has the copy locked while a writer uses it.
            let free = || {
                Store::open(dir.as_ref()?, LockMode::Shared).ok()?;
                Some(Heard { member, presence: Presence::NONE, has_intents: false, shown: None })
            };
            if let Some(heard) = local.or_else(examine).or_else(free) {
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

/// Nodes that do not answer delay a claim by this much.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);
