//! Has the members of a volume read its blocks, before an old copy is deleted. A block can rot without anybody noticing.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::deletable::KeepReason;
use disk_format::layers::Verified;
use model::{Member, View};
use process::locks::lock;
use process::wait;
use replication_io::transport::{self, OpenError};
use tls::Configs;

/// A member's answer to one order to read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Answer {
    Read(Verified),
    /// The replica is of 0.9.0 or older.
    NotUnderstood,
    Failed,
}

/// Fails unless each stored block is good in some copy in sync. Several replicas that are all too old to tell are
/// believed, as they would all have to lose the same block.
pub(super) fn verify(view: &View, configs: &Configs) -> Result<(), KeepReason> {
    let mut members: Vec<&Member> = view.present().filter(|member| view.is_in_sync(&member.node)).collect();
    // The guest reads the copy beside the writer.
    members.sort_by_key(|member| view.writer.as_ref().is_some_and(|writer| writer.node == member.node));
    verify_in_turn(&members, |member, offset| match order_gently(member, view, offset, configs) {
        Ok(verified) => Answer::Read(verified),
        Err(error) if error.is_not_understood() => Answer::NotUnderstood,
        Err(error) => {
            log::warn!("cannot check the blocks of volume {}: {error}", view.volume);
            Answer::Failed
        }
    })
}

/// Whether a volume has a single member, whose replica cannot read its blocks on request. Nothing is read.
pub(super) fn is_only_member_too_old(view: &View, configs: &Configs) -> bool {
    let members: Vec<&Member> = view.present().collect();
    let [only] = members[..] else { return false };
    order_gently(only, view, u64::MAX, configs).is_err_and(|error| error.is_not_understood())
}

/// Reads each member from where the one before has got stuck.
fn verify_in_turn<M>(members: &[M], ask: impl Fn(&M, u64) -> Answer) -> Result<(), KeepReason> {
    let mut position = 0;
    let mut turn = 0;
    let mut stuck = Vec::new();
    while stuck.len() < members.len() {
        match ask(&members[turn % members.len()], position) {
            Answer::Read(Verified::End) => return Ok(()),
            Answer::Read(Verified::Pause { offset } | Verified::Damage { offset }) if offset > position => {
                position = offset;
                stuck.clear();
            }
            answer => {
                stuck.push(answer);
                turn += 1;
            }
        }
    }
    if stuck.iter().any(|answer| matches!(answer, Answer::Read(_))) {
        return Err(KeepReason::MayHaveLostBlocks);
    }
    if stuck.is_empty() || stuck.contains(&Answer::Failed) {
        return Err(KeepReason::Incomplete);
    }
    if stuck.len() == 1 { Err(KeepReason::OnlyMemberTooOld) } else { Ok(()) }
}

/// Gives one order, and then leaves the drive to the guests for as long as the order has taken.
fn order_gently(member: &Member, view: &View, offset: u64, configs: &Configs) -> Result<Verified, OpenError> {
    // A node that returns has old copies of many volumes.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let turn = lock(&ONE_AT_A_TIME);
    let began = Instant::now();
    let verified = transport::verify(&member.address, &member.node, configs, view.volume, offset, began + ANSWER_TIME)?;
    drop(turn);
    if matches!(verified, Verified::Pause { .. }) {
        wait::pause(began.elapsed());
    }
    Ok(verified)
}

const ANSWER_TIME: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    /// Verifies copies with a letter for each block: `.` is good, `x` is damaged, at `?` the node fails, and `o` is an old replica.
    fn verdict(copies: &[&str]) -> Result<(), KeepReason> {
        verify_in_turn(copies, |copy, offset| match copy.as_bytes().get(offset as usize) {
            None => Answer::Read(Verified::End),
            Some(b'.') => Answer::Read(Verified::Pause { offset: offset + 1 }),
            Some(b'x') => Answer::Read(Verified::Damage { offset }),
            Some(b'o') => Answer::NotUnderstood,
            Some(_) => Answer::Failed,
        })
    }

    #[test]
    fn each_block_has_to_be_good_in_some_copy() {
        assert_eq!(verdict(&[".x.?", "x.x."]), Ok(()));
        assert_eq!(verdict(&[".x.x", "...x"]), Err(KeepReason::MayHaveLostBlocks));
        assert_eq!(verdict(&["..?."]), Err(KeepReason::Incomplete));
        assert_eq!(verdict(&[]), Err(KeepReason::Incomplete));
    }

    #[test]
    fn old_replicas_are_believed_only_among_themselves() {
        assert_eq!(verdict(&["oo"]), Err(KeepReason::OnlyMemberTooOld));
        assert_eq!(verdict(&["oo", "oo"]), Ok(()));
        assert_eq!(verdict(&["oo", ".x"]), Err(KeepReason::MayHaveLostBlocks));
        assert_eq!(verdict(&["oo", "??"]), Err(KeepReason::Incomplete));
    }
}
