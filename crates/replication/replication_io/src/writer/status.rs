//! Builds the status of a volume from its writer, which knows the present state.

use super::last_errors::LastError;
use super::shared::SharedState;
use admin::volume_status::{CopyState, LastTrouble, NextView, ReplicationStatus};
use model::MemberIndex;
use replication::writer::{BelowMin, Loss, MemberSet, Obstacle, SyncState, Time, Writer};

/// Builds the status at the time `now`, by the writer's clock.
pub(super) fn of(state: &SharedState, now: Time) -> ReplicationStatus {
    let writer = &state.writer;
    let mut status = ReplicationStatus::of_view(writer.view());
    status.unreconciled_regions = writer.unreconciled_regions();
    for (index, member) in (0u8..).zip(&mut status.members) {
        let index = MemberIndex(index);
        let is_unusable = writer.is_given_up(index) || writer.is_silent(index) || writer.has_failed_probe(index);
        match member.state {
            CopyState::InSync if is_unusable => member.state = CopyState::Behind,
            CopyState::Behind | CopyState::Added if writer.sync_state(index) > SyncState::Fetching => {
                member.state = CopyState::Resyncing;
            }
            _ => {}
        }
        member.connected = writer.is_linked(index);
        member.behind_bytes = writer.bytes_to_send(index);
        (member.requests_in_flight, member.bytes_in_flight) = writer.in_flight(index);
        member.answer_us = writer.answer_us(index);
        member.trouble = last_trouble(state, index, now);
    }
    status.count_in_sync();
    status.next_view = writer.view_to_come().map(|(number, since)| NextView {
        number: number.0,
        seconds: now.since_us(since) / SECOND_US,
        obstacle: state.last_errors.store.clone(),
    });
    let obstacle = writer.obstacle();
    let oldest = writer.oldest_write();
    status.writable = obstacle.is_none();
    status.oldest_write_seconds = oldest.map_or(0, |(asked, _)| now.since_us(asked) / SECOND_US);
    status.writes = match (obstacle, oldest) {
        (Some(obstacle), _) => Some(of_obstacle(writer, obstacle)),
        (None, Some((_, pending))) if status.oldest_write_seconds > 0 && !pending.is_empty() => {
            Some(format!("wait for {} to answer", names(writer, pending)))
        }
        _ => None,
    };
    status
}

/// The last error of a member: the reason for which the writer gave it up, or the error of a connection.
fn last_trouble(state: &SharedState, member: MemberIndex, now: Time) -> Option<LastTrouble> {
    let trouble = state.last_errors.of(state.node(member)).cloned();
    // The error of a connection says more than that the member was unreachable.
    let is_explained = |at: Time| trouble.as_ref().is_some_and(|trouble| at.since_us(trouble.at) < EXPLAINS_US);
    let loss = state.writer.last_loss(member).filter(|&(loss, at)| loss != Loss::Unreachable || !is_explained(at));
    let loss = loss.map(|(loss, at)| LastError {
        at,
        reason: loss.to_string(),
        is_lasting: matches!(loss, Loss::GivenUp) || matches!(loss, Loss::Failed(errno) if LASTING.contains(&errno)),
    });
    let last = loss.into_iter().chain(trouble).max_by_key(|trouble| trouble.at)?;
    if state.last_errors.is_outdated(state.node(member), &last) {
        return None;
    }
    let seconds_ago = now.since_us(last.at) / SECOND_US;
    Some(LastTrouble { seconds_ago, reason: last.reason, is_lasting: last.is_lasting })
}

fn of_obstacle(writer: &Writer, obstacle: Obstacle) -> String {
    match obstacle {
        Obstacle::Attaching(missing) if missing.is_empty() => "wait until the volume is ready".to_owned(),
        Obstacle::Attaching(missing) => {
            format!("wait until the volume is ready: {} has not answered yet", names(writer, missing))
        }
        Obstacle::TooFew { in_sync, min } => {
            let what = if writer.below_min() == BelowMin::Error { "fail" } else { "wait" };
            format!(
                "{what} until {min} copies are in sync, as mode {} requires: now there are {in_sync}",
                writer.view().failure_mode
            )
        }
        Obstacle::View(lost) => {
            format!("wait until {} is recorded as out of sync, in the list of copies", names(writer, lost))
        }
        Obstacle::Full(copies) => {
            let what = if writer.below_min() == BelowMin::Error { "fail" } else { "wait" };
            format!("{what} until there is room: the disk is full on {}", names(writer, copies))
        }
        Obstacle::Unreachable(copies) => {
            format!("wait for a copy in sync, on {}, which cannot be reached", names(writer, copies))
        }
    }
}

fn names(writer: &Writer, members: MemberSet) -> String {
    let name = |member: MemberIndex| writer.view().members[usize::from(member.0)].node.to_string();
    members.iter().map(name).collect::<Vec<_>>().join(", ")
}

/// Errors of a disk that stay until an operator acts.
const LASTING: [i32; 6] = [libc::EIO, libc::ENOENT, libc::EFBIG, libc::ENOSPC, libc::EROFS, libc::EDQUOT];
const SECOND_US: u64 = 1_000_000;
/// A connection error explains why a member is unreachable for this long.
const EXPLAINS_US: u64 = 60 * SECOND_US;
