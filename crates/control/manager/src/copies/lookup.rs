//! Gets the superblock of a volume from other nodes, for a writer without a copy.
//!
//! All copies in sync are asked at the same time. One answer is enough, and several answers must be equal. The
//! writer checks its key against the answer. But a member could lie about the size of the volume or of its sectors,
//! and only another member's answer would show that.

use std::path::Path;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::snapshot::SUPERBLOCK_TIMEOUT;
use disk_format::{Superblock, SuperblockError};
use model::{Member, NodeName, View};
use process::wait;
use replication_io::each;
use replication_io::own_drive::OwnDrive;
use replication_io::transport::{self, OpenError};
use tls::{Configs, Reloading};

/// Asks the copies in sync for the volume's superblock. Fails if no member answers, or if two answers differ.
pub fn superblock(view: &View, configs: &Configs, time: Duration) -> Result<Superblock, LookupError> {
    let volume = view.volume;
    let deadline = Instant::now() + time;
    let in_sync = view.in_sync().map(|index| &view.members[usize::from(index.0)]).collect();
    let results = each(in_sync, |member| (member, ask_one(member, volume, configs, deadline)));

    let mut answers = Vec::new();
    let mut failures = Vec::new();
    for (member, result) in results {
        match result {
            Ok(superblock) => answers.push((&member.node, superblock)),
            Err(failure) => failures.push(failure.to_string()),
        }
    }
    let Some((first_node, first)) = answers.first() else {
        return Err(LookupError::Nobody { volume, failures: failures.join("; ") });
    };
    for (node, superblock) in &answers {
        if superblock != first {
            return Err(LookupError::Disagreement { volume, nodes: [(*first_node).clone(), (*node).clone()] });
        }
    }
    for failure in failures {
        log::warn!("volume {volume}: {failure}");
    }
    Ok(first.clone())
}

/// Whether the drive of the copy of `node` in `dir` hangs, and another copy in sync answers. Waits while neither answers.
pub(super) fn must_bypass_own_drive(view: &View, node: &NodeName, dir: &Path, tls: &Reloading) -> bool {
    let in_sync = view.in_sync().map(|index| &view.members[usize::from(index.0)]);
    let others: Vec<&Member> = in_sync.filter(|member| member.node != *node).collect();
    if others.is_empty() {
        return false;
    }
    let mut is_logged = false;
    while let Err(hangs) = OwnDrive::of(dir).check() {
        let configs = tls.current();
        let deadline = Instant::now() + SUPERBLOCK_TIMEOUT;
        let answers = each(others.clone(), |member| ask_one(member, view.volume, &configs, deadline));
        if answers.iter().any(Result::is_ok) {
            return true;
        }
        if !is_logged {
            log::warn!("volume {}: waiting, as {hangs}, and nor does another copy in sync", view.volume);
            is_logged = true;
        }
        wait::pause(RETRY);
    }
    false
}

/// Asks one member for the volume's superblock.
pub(super) fn ask_one(
    member: &Member,
    volume: Uuid,
    configs: &Configs,
    deadline: Instant,
) -> Result<Superblock, NoAnswer> {
    let Member { node, address, .. } = member;
    let content = transport::describe(address, node, configs, volume, deadline)?;
    let superblock =
        Superblock::parse(&content).map_err(|source| NoAnswer::Superblock { node: node.clone(), source })?;
    if superblock.id != volume {
        return Err(NoAnswer::OtherVolume { node: node.clone(), found: superblock.id });
    }
    Ok(superblock)
}

/// Why the answer of one member cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoAnswer {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("the volume.json of node {node} cannot be used: {source}")]
    Superblock { node: NodeName, source: SuperblockError },
    #[error("node {node} has answered with volume {found} instead")]
    OtherVolume { node: NodeName, found: Uuid },
}

/// Why the members have not told the superblock of a volume.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// No member has given a usable answer.
    #[error("no node with a copy in sync of volume {volume} answers: {failures}")]
    Nobody {
        volume: Uuid,
        /// Why each member has failed, in one line.
        failures: String,
    },
    /// The answers of two members differ.
    #[error(
        "nodes {} and {} say different things of volume {volume}, so one of them is wrong: compare the volume.json of their copies",
        nodes[0], nodes[1]
    )]
    Disagreement { volume: Uuid, nodes: [NodeName; 2] },
}

const RETRY: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};
    use std::thread;

    use super::*;
    use disk_format::SectorSize;
    use model::{Incarnation, MemberState};
    use replication_io::transport::Connection;
    use replication_io::wire::{Answer, OpeningRefusal, ProtocolVersion, RefusalCode, Report};
    use tls::fixture::{Fixture, configs};

    /// The result for node-x if the members answer like this. A member without an answer only accepts the connection.
    fn answer_with(answers: Vec<Option<Answer>>) -> Result<Superblock, LookupError> {
        let fixture = Fixture::create();
        let names: Vec<String> = (0..answers.len()).map(|index| format!("node-{index}")).collect();
        let listeners: Vec<_> = names.iter().map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()).collect();
        let members = names.iter().zip(&listeners).map(|(name, listener)| Member {
            address: listener.local_addr().unwrap().to_string(),
            ..Member::example(name, MemberState::InSync(Incarnation(Uuid::nil())))
        });
        let mut view = View { volume: VOLUME, ..View::example(members) };
        // This copy is not in sync, so it is not asked.
        let behind = Member { address: "no address".to_owned(), ..Member::example("node-9", MemberState::Behind) };
        view.members.push(behind);
        let time = if answers.contains(&None) { Duration::from_millis(500) } else { Duration::from_secs(30) };
        thread::scope(|scope| {
            for ((name, listener), answer) in names.iter().zip(&listeners).zip(answers) {
                let configs = configs(&fixture.node(name));
                scope.spawn(move || {
                    let (stream, _) = listener.accept().unwrap();
                    let deadline = Instant::now() + Duration::from_secs(30);
                    let Ok(established) = tls::accept(stream, configs.server.clone(), deadline) else { return };
                    let mut connection = Connection::new(established).unwrap();
                    let mut frame = Vec::new();
                    match answer {
                        Some(answer) => answer.encode(&mut frame).unwrap(),
                        // No answer until the other end has closed the connection.
                        None => {
                            while connection.receive().is_ok() {
                                thread::sleep(Duration::from_millis(10));
                            }
                        }
                    }
                    connection.queue(&frame, &[]);
                    while let Ok(false) = connection.send() {}
                    while connection.receive().is_ok() {
                        thread::sleep(Duration::from_millis(10));
                    }
                });
            }
            super::superblock(&view, &configs(&fixture.node("node-x")), time)
        })
    }

    fn superblock(volume: Uuid, size_bytes: u64) -> Superblock {
        Superblock::plain(volume, size_bytes, SectorSize::Bytes512).unwrap()
    }

    fn description(superblock: &Superblock) -> Option<Answer> {
        let report = Report::Described { superblock: superblock.render() };
        Some(Answer::Report { version: ProtocolVersion::V5, report })
    }

    #[test]
    fn one_valid_answer_is_enough() {
        let right = superblock(VOLUME, 1 << 20);
        let refusal = Some(Answer::Refused(OpeningRefusal::new(RefusalCode::Busy, "later")));
        let report = Report::Described { superblock: b"{}".to_vec() };
        let damaged = Answer::Report { version: ProtocolVersion::V5, report };
        let heard = answer_with(vec![None, refusal, Some(damaged), description(&right)]).unwrap();
        assert_eq!(heard, right);
    }

    #[test]
    fn different_answers_are_an_error() {
        let right = superblock(VOLUME, 1 << 20);
        assert_eq!(answer_with(vec![description(&right), description(&right)]).unwrap(), right);
        let error = answer_with(vec![description(&right), description(&superblock(VOLUME, 2 << 20))]).unwrap_err();
        let LookupError::Disagreement { nodes, .. } = &error else { panic!("{error}") };
        assert_eq!(nodes, &["node-0".parse().unwrap(), "node-1".parse().unwrap()]);
    }

    #[test]
    fn without_an_answer_the_error_has_all_reasons_in_one_line() {
        let refusal = Some(Answer::Refused(OpeningRefusal::new(RefusalCode::NoSuchVolume, "lost\nit")));
        let other = superblock(Uuid::from_u128(8), 1 << 20);
        let text = answer_with(vec![refusal, description(&other)]).unwrap_err().to_string();
        assert!(
            text.contains(
                "node-0 refuses the connection: no copy of this volume: lost it; node node-1 has answered with"
            ),
            "{text}"
        );
        assert_eq!(text.lines().count(), 1, "{text}");
    }

    const VOLUME: Uuid = Uuid::from_u128(7);
}
