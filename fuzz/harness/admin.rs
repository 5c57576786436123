//! Untrusted bytes on the local socket of the process that serves a volume: as a request to it, and as its answer.

use std::fmt::Debug;
use std::io::BufRead;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::lines::{read_answer, read_request};
use super::messages::{ChangeResult, ScrubLine};
use super::volume_status::{ReplicationStatus, VolumeStatus};

/// Reads `bytes` as a request, and as the answer to each kind of request.
pub fn read_lines(bytes: &[u8]) -> bool {
    let request = read_request(bytes).is_ok_and(|request| request.is_ok_and(|request| assert_round_trip(&request)));
    let mut lines = bytes;
    let mut is_verification = false;
    while !lines.is_empty()
        && let Ok(line) = read_answer::<ScrubLine>(&mut lines)
    {
        is_verification = assert_round_trip(&line);
        match line {
            ScrubLine::Found(found) => drop(found.to_string()),
            ScrubLine::Outcome(outcome) => drop(outcome.is_equal()),
            ScrubLine::Progress { .. } | ScrubLine::Refused(_) => {}
        }
    }
    request
        | is_verification
        | is_answer::<ReplicationStatus>(bytes)
        | is_answer::<VolumeStatus>(bytes)
        | is_answer::<ChangeResult>(bytes)
}

fn is_answer<T: DeserializeOwned + Serialize + PartialEq + Debug>(mut bytes: impl BufRead) -> bool {
    read_answer::<T>(&mut bytes).is_ok_and(|answer| assert_round_trip(&answer))
}

/// Asserts that a message is one line, and the same message when it is read again.
fn assert_round_trip<T: DeserializeOwned + Serialize + PartialEq + Debug>(message: &T) -> bool {
    let text = serde_json::to_string(message).expect("a message that was read can be written");
    assert!(!text.contains('\n'), "{text} is more than a line");
    assert_eq!(serde_json::from_str::<T>(&text).expect("a message that was written can be read"), *message);
    true
}

#[cfg(test)]
mod tests {
    use super::super::messages::{AdminRequest, Compared, FoundRange, ScrubOutcome, ScrubRequest};
    use super::*;
    use block_io::throttle::IoLimits;
    use model::{NewMember, NodeName};
    use replication::writer;

    #[test]
    fn seeds_are_up_to_date() {
        let node: NodeName = "node-d".parse().unwrap();
        let scrub = ScrubRequest { repair: true, trust: Some("node-b".to_owned()), rate: Some(1 << 20) };
        let limits = IoLimits { iops: Some(1000), iops_burst: Some(3000), ..IoLimits::default() };
        let zone = Some("eu-1a".parse().unwrap());
        let new = NewMember { node: node.clone(), address: "10.0.0.4:7420".to_owned(), zone };
        for (name, request) in [
            ("status", AdminRequest::Status),
            ("add-member", AdminRequest::AddMember(new)),
            ("remove-member", AdminRequest::RemoveMember { node }),
            ("scrub", AdminRequest::Scrub(scrub)),
            ("delete", AdminRequest::Delete { volume: uuid::Uuid::from_bytes([7; 16]) }),
            ("set-limits", AdminRequest::SetLimits(limits)),
            ("release", AdminRequest::Release { volume: uuid::Uuid::from_bytes([7; 16]), successor: None }),
        ] {
            assert_line(name, &[request]);
        }
        assert_line("done", &[ChangeResult::Done]);
        assert_line("failed", &[ChangeResult::Failed { reason: "no".to_owned() }]);
        let nodes = |nodes: &[&str]| nodes.iter().map(|&node| node.to_owned()).collect::<Vec<_>>();
        assert_line(
            "verification",
            &[
                ScrubLine::Progress { position: 4096, size: 1 << 20, data: None },
                ScrubLine::Found(FoundRange {
                    before_snapshot: None,
                    offset: 4096,
                    len: 512,
                    right: nodes(&["a"]),
                    differing: nodes(&["b"]),
                    unreadable: nodes(&["c"]),
                    outcome: writer::Outcome::Repaired,
                }),
                ScrubLine::Outcome(ScrubOutcome {
                    size: 1 << 20,
                    repaired_bytes: 512,
                    left_bytes: 0,
                    untold: 0,
                    unchecked_bytes: None,
                    unverified_bytes: 0,
                    members: vec![Compared { node: "a".to_owned(), bytes: 1 << 20 }],
                }),
            ],
        );
        assert_line("verification-refused", &[ScrubLine::Refused("the volume is not served".to_owned())]);
    }

    fn assert_line(name: &str, lines: &[impl Serialize]) {
        let lines = lines.iter().map(|line| serde_json::to_string(line).unwrap() + "\n");
        seeds::assert_seed("owner", name, lines.collect::<String>().as_bytes());
    }
}
