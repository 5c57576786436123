//! Which copies are right, judging by their digests.

use crate::message::Digest;
use crate::writer::MemberSet;
use model::MemberIndex;

/// Right are the trusted copy and those that agree with it. Without one, right is what more than half of the readable
/// copies have. The copies in `abstaining` count only where no other is readable.
pub fn weigh(
    answers: &[(MemberIndex, Option<Digest>)],
    trusted: Option<MemberIndex>,
    abstaining: MemberSet,
) -> Verdict {
    let with =
        |wanted: Option<Digest>| answers.iter().filter(move |(_, digest)| *digest == wanted).map(|(member, _)| *member);
    let unreadable: MemberSet = with(None).collect();
    let readable = answers.iter().map(|(member, _)| *member).collect::<MemberSet>().without(unreadable);
    let trusted = answers.iter().find(|(member, digest)| Some(*member) == trusted && digest.is_some());
    let groups = answers.iter().filter(|(_, digest)| digest.is_some()).map(|(_, digest)| with(*digest).collect());
    let voters = if readable.without(abstaining).is_empty() { readable } else { readable.without(abstaining) };
    let right = match trusted {
        Some((_, digest)) => with(*digest).collect(),
        None => {
            groups.into_iter().find(|group: &MemberSet| group.and(voters).len() * 2 > voters.len()).unwrap_or_default()
        }
    };
    Verdict { readable, unreadable, right }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    pub readable: MemberSet,
    pub unreadable: MemberSet,
    pub right: MemberSet,
}

impl Verdict {
    /// Whether every copy can be read, and all are equal.
    pub fn is_equal(self) -> bool {
        self.unreadable.is_empty() && self.right == self.readable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(members: &[u8]) -> MemberSet {
        members.iter().map(|&member| MemberIndex(member)).collect()
    }

    fn weighed(digests: &[Option<u8>], trusted: Option<u8>) -> Verdict {
        let answers: Vec<_> =
            (0u8..).zip(digests).map(|(member, digest)| (MemberIndex(member), digest.map(|byte| [byte; 32]))).collect();
        weigh(&answers, trusted.map(MemberIndex), MemberSet::EMPTY)
    }

    #[test]
    fn majority_of_readable_copies_is_right() {
        for (digests, right) in [
            (&[Some(1), Some(1)][..], &[0, 1][..]),
            (&[Some(1), Some(2)], &[]),
            (&[Some(1), Some(2), Some(2)], &[1, 2]),
            (&[Some(1), Some(2), Some(3)], &[]),
            (&[Some(1), None], &[0]),
            (&[Some(1), Some(2), None], &[]),
            (&[Some(1), Some(1), Some(2), Some(2)], &[]),
            (&[Some(1), Some(1), Some(2), None], &[0, 1]),
            (&[None, None], &[]),
            (&[None, None, Some(7)], &[2]),
        ] {
            let verdict = weighed(digests, None);
            assert_eq!(verdict.right, set(right), "{digests:?}");
            let equal = digests.iter().all(|digest| digest.is_some() && *digest == digests[0]);
            assert_eq!(verdict.is_equal(), equal, "{digests:?}");
        }
    }

    #[test]
    fn new_copy_does_not_double_the_vote_of_its_source() {
        let answers = |digests: [Option<u8>; 4]| -> Vec<_> {
            (0u8..).zip(digests).map(|(member, digest)| (MemberIndex(member), digest.map(|byte| [byte; 32]))).collect()
        };
        let right = |digests| weigh(&answers(digests), None, set(&[3])).right;
        assert_eq!(right([Some(9), Some(1), Some(1), Some(9)]), set(&[1, 2]));
        assert_eq!(right([Some(9), Some(1), None, Some(9)]), set(&[]));
        assert_eq!(right([None, None, None, Some(9)]), set(&[3]));
    }

    #[test]
    fn trusted_copy_is_right_where_it_is_readable() {
        assert_eq!(weighed(&[Some(1), Some(2), Some(2)], Some(0)).right, set(&[0]));
        assert_eq!(weighed(&[Some(1), Some(2)], Some(1)).right, set(&[1]));
        assert_eq!(weighed(&[None, Some(2), Some(2), Some(1)], Some(0)).right, set(&[1, 2]));
        assert_eq!(weighed(&[None, Some(2), Some(1)], Some(0)).right, set(&[]));
        let lone = weighed(&[Some(1), Some(2), None], Some(0));
        assert_eq!((lone.readable, lone.unreadable), (set(&[0, 1]), set(&[2])));
    }
}
