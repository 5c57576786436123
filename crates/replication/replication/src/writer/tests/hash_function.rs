//! The hash function by which copies are compared.

use super::scrub::PLAN;
use super::*;
use crate::message::HashFunction;

impl Bench {
    /// The hash functions of the digests that a member was asked for.
    fn hashes(&self, of: u8) -> Vec<HashFunction> {
        let hashes = self.seen.iter().filter_map(|action| match action {
            Action::Send { member, request: Request::Digest { hash, .. }, .. } if member.0 == of => Some(*hash),
            _ => None,
        });
        hashes.collect()
    }

    fn upgrade(&mut self, members: &[u8]) {
        for &member in members {
            self.writer.set_knows_blake3(MemberIndex(member), true);
        }
    }

    /// Answers the held requests of member 0, and lets member 1 come back with an earlier release.
    fn go_back_during_comparison(&mut self) {
        self.held = |_| false;
        for (member, id) in std::mem::take(&mut self.held_back) {
            if member.0 == 0 {
                let mut digest = [0; 32];
                digest[31] = HashFunction::Blake3 as u8;
                self.reply(member, id, Reply::DigestOf(digest));
            }
        }
        self.seen.clear();
        self.writer.disconnected(Time(self.now), MemberIndex(1), self.sessions[1], None);
        self.writer.set_knows_blake3(MemberIndex(1), false);
        self.pass(500_000);
    }
}

#[test]
fn scrub_and_reconciliation_use_blake3_only_if_all_copies_know_it() {
    for (upgraded, expected) in [([0, 1].as_slice(), HashFunction::Blake3), (&[0], HashFunction::Sha256)] {
        let mut bench = Bench::claim(&[1, 1], true);
        bench.upgrade(upgraded);
        bench.run();
        bench.verify(PLAN).unwrap();
        assert_eq!([bench.hashes(0), bench.hashes(1)], [[expected; 8]; 2]);
        assert_eq!(bench.findings(), []);
    }
}

#[test]
fn copy_that_goes_back_a_release_during_a_scrub_is_not_called_different() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.upgrade(&[0, 1]);
    bench.held = |request| matches!(request, Request::Digest { .. });
    bench.verify(PLAN).unwrap();
    bench.go_back_during_comparison();
    assert!(!bench.hashes(1).contains(&HashFunction::Blake3));
    assert_eq!(bench.writer.scrub_progress(), None);
    assert_eq!(bench.findings(), []);
}

#[test]
fn copy_that_goes_back_a_release_during_a_reconciliation_is_not_overwritten() {
    let mut bench = Bench::claim(&[1, 1], true);
    bench.upgrade(&[0, 1]);
    bench.held = |request| matches!(request, Request::Digest { .. });
    bench.run();
    bench.go_back_during_comparison();
    assert!(!bench.hashes(1).contains(&HashFunction::Blake3));
    assert_eq!(bench.writer.unreconciled_regions(), 0);
    assert_eq!(bench.repairing(), []);
}
