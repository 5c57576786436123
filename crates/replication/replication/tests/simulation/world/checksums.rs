//! Disks with checksums. A sector that decays cannot be read, and a power cut loses checksums, so that a decayed sector and a
//! sector that was just written are both unproven. These promises hold:
//!
//! - No guest reads a made-up value, and no other copy gets one, unless the writer has recorded that it accepts the sector.
//! - The writer accepts no made-up value while a copy in sync has a verified one.
//! - A resync ends even if no copy can read some sector.

use model::{Layer, MemberIndex};
use replication::message::Request;

use super::{SECTOR_BYTES, World, node_of};
use crate::disk::{Value, is_rot};

/// What the disks of a world know of their sectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksums {
    None,
    /// A crash leaves a sector unproven that does not match its checksum.
    Kept,
    /// As in release 0.8.0, a crash of this kind makes a disk compute new checksums over whatever it has.
    ComputedAnew(Crash),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    Kill,
    PowerCut,
}

impl World {
    pub fn has_checksums(&self) -> bool {
        self.scenario.checksums != Checksums::None
    }

    /// Does to the checksums of a node what a crash does.
    pub(super) fn crash_checksums(&mut self, node: usize, crash: Crash) {
        let checksums = self.scenario.checksums;
        if checksums == Checksums::None {
            return;
        }
        let Some(disk) = self.nodes[node].disk.as_mut() else { return };
        for layer in disk.layers.values_mut() {
            if checksums == Checksums::ComputedAnew(crash) {
                layer.compute_sums();
            } else if crash == Crash::PowerCut {
                layer.lose_sums(&mut self.random);
            }
        }
    }

    /// Checks a request that makes unproven sectors of a member good.
    pub(super) fn check_proof(&mut self, number: u64, member: MemberIndex, request: &Request) {
        let (&Request::Prove { offset, len, layer }, Some(process)) = (request, self.processes.get(&number)) else {
            return;
        };
        let writer = &process.writer;
        let layer = layer.unwrap_or(Layer::LOWEST);
        let sectors_of = |member| self.nodes[node_of(writer.view(), member)].disk.as_ref()?.layers.get(&layer);
        let Some(sectors) = sectors_of(member) else { return };
        let is_trusted = process.scrub.is_some_and(|(_, trusts)| trusts) || self.is_replaced(number);
        let mut accepted: Vec<Value> = Vec::new();
        for sector in (offset / SECTOR_BYTES) as usize..((offset + u64::from(len)) / SECTOR_BYTES) as usize {
            let value = sectors.value(sector);
            if !sectors.is_unproven(sector) || !is_rot(value) || self.spread.contains(&value) {
                continue;
            }
            let place = sector as u64 * SECTOR_BYTES;
            if !is_trusted && writer.newly_accepted().within(place..place + SECTOR_BYTES).is_none() {
                return self.fail(format!("process {number} proves what {member:?} has made up in sector {sector}"));
            }
            let can_answer = |&other: &MemberIndex| {
                let node = node_of(writer.view(), other);
                writer.is_linked(other)
                    && !writer.is_retiring(other)
                    && self.nodes[node].holder.is_some()
                    && !self.has_failed(node)
            };
            let is_verified =
                |&other: &MemberIndex| sectors_of(other).is_some_and(|sectors| sectors.is_readable(sector, 1));
            let verified = writer.view().in_sync().filter(can_answer).find(is_verified);
            if !is_trusted && let Some(other) = verified {
                return self.fail(format!("process {number} accepts sector {sector}, which {other:?} has verified"));
            }
            accepted.push(value);
        }
        self.counts.proofs += 1;
        self.spread.extend(accepted);
    }

    /// Whether a made-up value may reach a guest or another copy.
    pub(super) fn is_excused(&self, value: Value) -> bool {
        !self.has_checksums() || self.spread.contains(&value)
    }
}
