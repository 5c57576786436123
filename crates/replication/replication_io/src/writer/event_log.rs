//! Log lines about the writer's decisions, for operators.

use model::{MemberIndex, MemberState};
use replication::writer::{Action, Loss, MemberSet, Outcome, Writer};

/// Logs what operators want to know of the writer's decisions.
pub(super) fn log(writer: &Writer, action: &Action) {
    let node = |member: MemberIndex| &writer.view().members[usize::from(member.0)].node;
    match action {
        Action::Serve => {
            log::info!("volume {}: serving in view {}", writer.view().volume, writer.view().number)
        }
        Action::Adopted(view) => {
            let state = |state| match state {
                MemberState::InSync(_) => "in sync",
                MemberState::Behind => "not in sync",
                MemberState::Added => "added",
                MemberState::Retired => "removed",
            };
            let members: Vec<String> =
                view.members.iter().map(|member| format!("{} {}", member.node, state(member.state))).collect();
            log::info!("view {}: {}", view.number, members.join(", "));
        }
        Action::Silent(member, loss) => log::warn!("writes wait for the copy on node {}: {loss}", node(*member)),
        Action::Returned(member) => log::info!("the copy on node {} is back, and still in sync", node(*member)),
        Action::ProbeFailed { member, errno } => log::error!(
            "the drive of the copy on node {} fails, so the other copies stay in sync: {}",
            node(*member),
            std::io::Error::from_raw_os_error(*errno)
        ),
        // An operator has asked for it, and the next view says so.
        Action::Lost(_, Loss::Removed) => {}
        Action::Lost(member, loss) => log::warn!("the copy on node {} is no longer in sync: {loss}", node(*member)),
        Action::LeftAlone { member, accepted } => log::error!(
            "ignoring the copy on node {}, which was removed when the volume was recovered (it knows view {accepted} \
             from before): upkeep replaces it. Without upkeep, remove the member, run `sealblk replica clean --given-up` on \
             that node, and add the member again",
            node(*member)
        ),
        Action::Unreadable { member, offset, len, errno } => log::warn!(
            "node {} cannot read {len} bytes at {offset} ({}): reading another copy, and checking this one",
            node(*member),
            std::io::Error::from_raw_os_error(*errno)
        ),
        Action::Found(finding) if finding.pass.is_none() => {
            let names = |members: MemberSet| {
                members.iter().map(|member| node(member).to_string()).collect::<Vec<_>>().join(", ")
            };
            let offset = finding.offset;
            let len = finding.len;
            match finding.outcome {
                Outcome::Repaired => log::info!(
                    "repaired {len} bytes at {offset} that node {} could not read",
                    names(finding.unreadable)
                ),
                _ if finding.is_lost() => {
                    log::error!("no copy can read {len} bytes at {offset}: see `sealblk disk status`")
                }
                _ if finding.unreadable.is_empty() => {
                    log::warn!("the copies differ in {len} bytes at {offset}: see `sealblk disk scrub`")
                }
                _ => log::error!(
                    "cannot repair {len} bytes at {offset} that node {} could not read: see `sealblk disk scrub`",
                    names(finding.unreadable)
                ),
            }
        }
        Action::Stop(reason) => log::error!("stopping to serve the volume: {reason}"),
        _ => {}
    }
}
