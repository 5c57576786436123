//! Which layers of a piece differ between copies, and have to be copied.
//!
//! A resync or a reconciliation makes a piece equal in all layers. Most layers are empty there, or equal already. So
//! the writer first compares the digests of the layers, a few at a time, and then copies those that differ, from the
//! lowest up. A volume without snapshots has one layer. The top layer is copied without a comparison where the region
//! tables show that it differs, and the lowest layer of a clone always is.
//!
//! Equal bytes need not be durable, but they become so with the next flush. A copy whose flush has failed drops its
//! cache when it is opened again.
//!
//! Invariant: all steps of a piece happen in one view, in which the layers stay as they are. A piece that meets a
//! change of the view begins anew afterwards.

use std::collections::BTreeMap;

use super::scrub::weigh;
use super::{ChannelId, MemberSet, Payload, Purpose, Writer};
use crate::message::{Digest, Reply, Request};
use model::{Layer, MemberIndex, ViewNumber};

/// The layers that a piece has yet to copy.
#[derive(Debug, Default)]
pub struct LayersToCopy {
    view: ViewNumber,
    /// The layers in descending order, so that the lowest one is popped first.
    layers: Vec<Layer>,
    /// The members that cannot read some layer, or differ from a majority in it.
    pub doubted: MemberSet,
    /// True if some member has unproven blocks in the piece.
    pub has_unproven: bool,
    /// True if the members have read different bytes in some layer.
    pub is_unequal: bool,
    /// True if some layer differs, and no majority agrees among three or more members.
    pub lacks_majority: bool,
}

/// What is known about the top layer of a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopLayer {
    /// The stamps of the region differ.
    Differs,
    /// The region has an intent, but few of its pieces may have been written.
    MayDiffer,
    /// The same, and it matters which bytes differ. So even the layers are compared that are copied anyway.
    Disputed,
}

/// The comparisons under way, by the numbers of their pieces.
#[derive(Debug, Default)]
pub struct Comparisons(BTreeMap<u64, Comparison>);

#[derive(Debug)]
struct Comparison {
    offset: u64,
    len: u32,
    members: MemberSet,
    /// The layers that are not compared yet, in descending order.
    unasked: Vec<Layer>,
    unanswered: usize,
    /// The answers for each layer. `None` stands for a copy that could not read the layer.
    digests: BTreeMap<Layer, Vec<(MemberIndex, Option<Digest>)>>,
    differing: LayersToCopy,
    /// Whether one of the members is gone or has changed its hash function, so that the comparison has no result.
    is_broken: bool,
}

impl LayersToCopy {
    /// The given layers of a view, in any order.
    pub fn new(view: ViewNumber, mut layers: Vec<Layer>) -> LayersToCopy {
        layers.sort_unstable_by(|one, other| other.cmp(one));
        LayersToCopy { view, layers, ..LayersToCopy::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    /// Makes the layer that was taken last the next one again.
    pub fn put_back(&mut self, layer: Layer) {
        self.layers.push(layer);
    }
}

impl Writer {
    /// Reports whether a replica is of an earlier release, which keeps its cache after a failed flush. Such a copy gets
    /// the top layer even if its digest is right.
    pub fn set_may_show_lost_bytes(&mut self, member: MemberIndex, may_show: bool) {
        self.member_mut(member).may_show_lost_bytes = may_show;
    }

    /// Whether equal digests spare all of these members a write.
    pub(super) fn are_digests_sound(&self, members: MemberSet) -> bool {
        members.iter().all(|member| !self.member(member).may_show_lost_bytes)
    }

    /// Begins to compare the layers of piece `number` on `members`.
    pub(super) fn compare_layers(&mut self, number: u64, members: MemberSet, top: TopLayer, offset: u64, len: u64) {
        let mut unasked: Vec<Layer> = self.view.layers().rev().collect();
        let mut differing = LayersToCopy { view: self.view.number, ..LayersToCopy::default() };
        if top == TopLayer::Differs || !self.are_digests_sound(members) {
            differing.layers.push(unasked.remove(0));
        }
        if self.view.origin.is_some() {
            differing.layers.extend(unasked.pop());
        }
        if top == TopLayer::Disputed {
            unasked = self.view.layers().rev().collect();
        }
        let len = len as u32;
        let digests = BTreeMap::new();
        let comparison =
            Comparison { offset, len, members, unasked, unanswered: 0, digests, differing, is_broken: false };
        self.comparisons.0.insert(number, comparison);
        self.compare_more(number);
    }

    /// Takes the next layer to copy. Returns `None` if the view changes, so that the piece has to begin anew.
    pub(super) fn next_layer(&self, to_copy: &mut LayersToCopy) -> Option<Layer> {
        if self.stays_in(to_copy.view) { to_copy.layers.pop() } else { None }
    }

    /// How a request names a layer. It names none while the volume has only one, as replicas of earlier releases expect.
    pub(super) fn name_of(&self, layer: Layer) -> Option<Layer> {
        self.view.has_layers().then_some(layer)
    }

    /// Whether a piece can go on with a layer that it has begun.
    pub(super) fn may_go_on(&self, to_copy: &LayersToCopy) -> bool {
        self.stays_in(to_copy.view)
    }

    fn stays_in(&self, view: ViewNumber) -> bool {
        !self.is_held() && self.view.number == view
    }

    /// Asks for the next digests once all earlier ones have come, or ends the comparison if no layer is left.
    fn compare_more(&mut self, number: u64) {
        if self.comparisons.0.get(&number).is_none_or(|comparison| comparison.unanswered > 0) {
            return;
        }
        let Some(mut comparison) = self.comparisons.0.remove(&number) else { return };
        if comparison.is_broken || !self.stays_in(comparison.differing.view) {
            return self.compared(number, None);
        }
        if comparison.unasked.is_empty() {
            let mut differing = comparison.differing;
            differing.layers.sort_unstable_by(|one, other| other.cmp(one));
            differing.layers.dedup();
            let abstaining = if self.reconcile.has_piece(number) { self.abstaining() } else { MemberSet::EMPTY };
            for answers in comparison.digests.values() {
                let verdict = weigh(answers, None, abstaining);
                let voters = verdict.readable.or(verdict.unreadable).without(abstaining);
                differing.lacks_majority |=
                    verdict.right.is_empty() && verdict.readable.len() >= 2 && voters.len() >= 3;
                let outvoted =
                    if verdict.right.is_empty() { MemberSet::EMPTY } else { verdict.readable.without(verdict.right) };
                differing.doubted = differing.doubted.or(outvoted).or(verdict.unreadable);
            }
            return self.compared(number, Some(differing));
        }
        let Comparison { offset, len, members, .. } = comparison;
        let hash = self.common_hash(members);
        for layer in std::iter::from_fn(|| comparison.unasked.pop()).take(LAYERS_AT_ONCE) {
            for member in members.iter() {
                comparison.unanswered += 1;
                let request = Request::Digest { offset, len, layer: self.name_of(layer), hash };
                self.issue(member, ChannelId::CONTROL, Purpose::LayerDigest(number), request, Payload::None);
            }
        }
        self.comparisons.0.insert(number, comparison);
    }

    fn compared(&mut self, number: u64, differing: Option<LayersToCopy>) {
        if self.reconcile.has_piece(number) {
            self.reconcile_compared(number, differing);
        } else {
            self.resync_compared(number, differing);
        }
    }

    pub(super) fn layer_digested(&mut self, number: u64, member: MemberIndex, request: &Request, reply: Reply) {
        let Some(comparison) = self.comparisons.0.get_mut(&number) else { return };
        let &Request::Digest { layer, .. } = request else { return };
        let layer = layer.unwrap_or(Layer::LOWEST);
        comparison.unanswered -= 1;
        if comparison.is_broken {
            return self.compare_more(number);
        }
        // Equal blocks need no copying, proved or not.
        let reply = match reply {
            Reply::Unproven { digest, .. } => {
                comparison.differing.has_unproven = true;
                Reply::DigestOf(digest)
            }
            reply => reply,
        };
        let answers = comparison.digests.entry(layer).or_default();
        let first = answers.iter().find_map(|(_, digest)| *digest);
        answers.push((member, if let Reply::DigestOf(digest) = reply { Some(digest) } else { None }));
        match reply {
            Reply::DigestOf(digest) if first.is_none_or(|first| first == digest) => {}
            Reply::DigestOf(_) => {
                comparison.differing.layers.push(layer);
                comparison.differing.is_unequal = true;
                let members = comparison.members;
                if self.is_complete_on(members, layer) {
                    self.note_correction();
                    self.consider_change();
                }
            }
            // Copying a layer that cannot be read repairs the target, or shows what is wrong with the source.
            Reply::Failed(_) => comparison.differing.layers.push(layer),
            _ => {
                comparison.is_broken = true;
                self.protocol_error(member);
            }
        }
        self.compare_more(number);
    }

    /// Lets the comparisons with a member end without a result.
    pub(super) fn break_comparisons_with(&mut self, member: MemberIndex) {
        for comparison in self.comparisons.0.values_mut() {
            comparison.is_broken |= comparison.members.contains(member);
        }
    }

    /// Handles the loss of a member and of its `commands`. Its comparisons end when the other members have answered.
    pub(super) fn comparisons_lost(&mut self, member: MemberIndex, commands: &[Purpose]) {
        self.break_comparisons_with(member);
        for purpose in commands {
            if let Purpose::LayerDigest(number) = *purpose
                && let Some(comparison) = self.comparisons.0.get_mut(&number)
            {
                comparison.unanswered -= 1;
                self.compare_more(number);
            }
        }
    }
}

/// How many layers of a piece are compared at the same time. A copy has to read them all within the peer timeout.
const LAYERS_AT_ONCE: usize = 4;
