//! The hash function by which copies are compared.
//!
//! All members of one comparison use the same function: BLAKE3, unless one of them is of an earlier release.

use super::{MemberSet, Writer};
use crate::message::HashFunction;
use model::MemberIndex;

impl Writer {
    /// Reports whether the replica of a member's new session knows [`HashFunction::Blake3`].
    pub fn set_knows_blake3(&mut self, member: MemberIndex, knows_blake3: bool) {
        self.member_mut(member).knows_blake3 = knows_blake3;
        if knows_blake3 {
            return;
        }
        // The node may have gone back to an earlier release, while it was asked for digests. The new session repeats
        // those requests, and their answers will not match those of the other members.
        if self.commands.fall_back_to_sha256(member) {
            self.void_checks(member);
            self.break_comparisons_with(member);
        }
    }

    /// The fastest hash function that all of `members` know.
    pub(super) fn common_hash(&self, members: MemberSet) -> HashFunction {
        let all_know_blake3 = members.iter().all(|member| self.member(member).knows_blake3);
        if all_know_blake3 { HashFunction::Blake3 } else { HashFunction::Sha256 }
    }
}
