//! What a view takes away from a copy in sync.
//!
//! A view may differ from the one that the copy has accepted only as a claim, a release or a recovery makes it differ. The
//! patterns name each field, so that a new field needs a decision here.

use model::{Checkpoint, CopyState, NodeName, Origin, Snapshot, SnapshotName, Upkeep, View};
use replication::message::Examination;

/// A change that only a holder of the volume's key may make.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Harm {
    #[error("takes that copy out of sync")]
    DropsCopy,
    #[error("gives that copy an address at which it does not answer")]
    HidesCopy,
    #[error("gives {0} a place that it has not had")]
    Promotes(NodeName),
    #[error("drops the snapshot {0}")]
    DropsSnapshot(SnapshotName),
    #[error("changes the snapshot {0}")]
    ChangesSnapshot(SnapshotName),
    #[error("changes the origin")]
    ChangesOrigin,
    #[error("changes the size, the failure mode, the lease, the class or the checksums")]
    ChangesSettings,
    #[error("reports damage or a check that the copy does not know")]
    ChangesRecords,
}

/// The first harm that the view `next` does to the `copy` on a node.
pub(super) fn harm(node: &NodeName, copy: &Examination, next: &View) -> Option<Harm> {
    let accepted = &*copy.view;
    if !accepted.is_in_sync(node) {
        return None;
    }
    // The deed has the name and the deletion, and the state of the copy stands for the history.
    let View {
        volume: _,
        name: _,
        is_kept: _,
        number: _,
        history: _,
        writer: _,
        signature: _,
        members: _,
        snapshots: _,
        origin,
        upkeep,
        failure_mode,
        size_bytes,
        lease_ms,
    } = next;
    let state = next.classify(node, Some(copy.position()));
    if !next.is_in_sync(node) || !matches!(state, CopyState::InSync | CopyState::Newer) {
        return Some(Harm::DropsCopy);
    }
    if let Some(harm) = promotion(accepted, next).or_else(|| harm_to_snapshots(copy, next)) {
        return Some(harm);
    }
    if !keeps_origin(accepted.origin.as_deref(), origin.as_deref(), copy.checkpoint) {
        return Some(Harm::ChangesOrigin);
    }
    // A view of the first release has no size.
    let keeps_size = *size_bytes == accepted.size_bytes || accepted.size_bytes == 0;
    if !keeps_size || *failure_mode != accepted.failure_mode || *lease_ms != accepted.lease_ms {
        return Some(Harm::ChangesSettings);
    }
    harm_to_upkeep(&accepted.upkeep, upkeep)
}

fn promotion(accepted: &View, next: &View) -> Option<Harm> {
    let is_promoted = |other: &&NodeName| {
        let is_new_replacement =
            next.replacement_of(other).is_some_and(|pair| accepted.replacement_of(other) != Some(pair));
        accepted.member_on(other).is_none()
            || next.is_in_sync(other) && !accepted.is_in_sync(other)
            || is_new_replacement
    };
    next.present().map(|member| &member.node).find(is_promoted).cloned().map(Harm::Promotes)
}

fn harm_to_snapshots(copy: &Examination, next: &View) -> Option<Harm> {
    for snapshot in copy.view.committed_snapshots() {
        let kept = next.committed_snapshots().find(|kept| kept.is(snapshot));
        // A deletion hides all snapshots.
        if kept.is_none_or(|kept| kept.is_hidden() && !snapshot.is_hidden() && !next.is_kept) {
            return Some(Harm::DropsSnapshot(snapshot.name.clone()));
        }
    }
    for snapshot in next.committed_snapshots() {
        let known = copy.view.snapshots.iter().find(|known| known.is(snapshot));
        if !known.is_some_and(|known| keeps_snapshot(known, snapshot, copy.checkpoint)) {
            return Some(Harm::ChangesSnapshot(known.unwrap_or(snapshot).name.clone()));
        }
    }
    None
}

/// Whether a snapshot is as a copy knows it. It may have become complete since, and a recovery brings back a hidden one.
fn keeps_snapshot(known: &Snapshot, next: &Snapshot, noted: Checkpoint) -> bool {
    let Snapshot { layer: _, taken_s: _, size_bytes: _, name, committed } = next;
    let mut brought_back = known.clone();
    brought_back.unhide();
    let keeps_name = *name == known.name || *name == brought_back.name || next.is_hidden();
    keeps_name && (*committed == known.committed || known.committed.is_none() && *committed <= Some(noted))
}

fn keeps_origin(own: Option<&Origin>, next: Option<&Origin>, noted: Checkpoint) -> bool {
    let Some(own) = own else { return next.is_none() };
    let Some(Origin { source, size_bytes, filled_bytes, committed, wrapped, is_dropped: _ }) = next else {
        return own.is_filled() || own.is_dropped;
    };
    let is_same = *source == own.source && *size_bytes == own.size_bytes && *wrapped == own.wrapped;
    is_same && *filled_bytes <= own.filled_bytes && *committed <= own.committed.max(noted)
}

fn harm_to_upkeep(own: &Upkeep, next: &Upkeep) -> Option<Harm> {
    let Upkeep {
        replacements: _,
        lender: _,
        last_server: _,
        scrub: _,
        scrub_due_s: _,
        accepted: _,
        sums,
        class,
        lost,
        damage,
        renewal,
    } = next;
    if *sums != own.sums || *class != own.class {
        return Some(Harm::ChangesSettings);
    }
    let adds_damage = !lost.is_empty() && *lost != own.lost || damage.iter().any(|copy| !own.damage.contains(copy));
    let adds_check = renewal.is_some() && *renewal != own.renewal;
    (adds_damage || adds_check).then_some(Harm::ChangesRecords)
}
