//! Recovers a volume after its stored view, or its last copy in sync, was lost.
//!
//! Each copy records the last view that it has accepted. A view is stored before any copy gets it, so the newest record
//! is the newest view, as far as the copies answer. The recovered view has a higher number than every view that was
//! found, so copies refuse all older ones. If some copies do not answer, a million numbers are skipped, because those
//! copies may know later views.

use std::time::{Duration, Instant};

use uuid::Uuid;

use super::each;
use super::transport::{OpenError, examine};
use model::{
    Checkpoint, CopyState, Incarnation, MEMBERS_MAX, Member, MemberState, NodeName, Snapshot, View, ViewNumber,
};
use replication::message::Examination;
use tls::Configs;

/// The result of examining the copy on one node.
pub struct NodeAnswer {
    pub node: NodeName,
    /// The records of its copy, or the reason why they could not be read.
    pub result: Result<Examination, OpenError>,
}

/// Examines the copies on the `known` nodes, given with their addresses, and then those of all members that their views
/// name.
pub fn examine_copies(
    known: Vec<(NodeName, String)>,
    volume: Uuid,
    configs: &Configs,
    time: Duration,
) -> Vec<NodeAnswer> {
    let mut answers: Vec<NodeAnswer> = Vec::new();
    let mut to_ask = known;
    while !to_ask.is_empty() {
        let deadline = Instant::now() + time;
        answers.extend(each(std::mem::take(&mut to_ask), |(node, address)| {
            let result = examine(&address, &node, configs, volume, deadline).map(|(records, _)| records);
            NodeAnswer { node, result }
        }));
        let views = answers.iter().filter_map(|answer| answer.result.as_ref().ok()).map(|record| &record.view);
        for Member { node, address, .. } in views.flat_map(|view| view.present()) {
            let is_asked = answers.iter().any(|answer| answer.node == *node);
            if !is_asked && !to_ask.iter().any(|(other, _)| other == node) {
                to_ask.push((node.clone(), address.clone()));
            }
        }
    }
    answers
}

/// Builds the view that replaces a stored one which is lost, or older than those of the copies. Returns `None` if the
/// stored view is new enough.
///
/// With `node`, the volume continues from the view of that node's copy, and abandons other histories. Fails if the
/// copies disagree or do not answer.
pub fn restore(
    stored: Option<&View>,
    answers: &[NodeAnswer],
    node: Option<&NodeName>,
) -> Result<Option<View>, RecoveryError> {
    let said = said(answers);
    if let Some(node) = node {
        let chosen = said.iter().find(|(other, _)| *other == node);
        let (_, chosen) = chosen.ok_or_else(|| RecoveryError::NotThere { node: node.clone() })?;
        // The other copies cannot take a snapshot back, so they are abandoned and made anew.
        let brings_snapshot_back = stored.is_some_and(|stored| has_given_up_snapshot(stored, node, chosen));
        if let Some(stored) = stored
            && is_bypassed(stored, node, chosen)
            && !brings_snapshot_back
        {
            if chosen.checkpoint == Checkpoint::default() && !chosen.view.is_in_sync(node) {
                return Err(RecoveryError::Unfinished { node: node.clone() });
            }
            return Ok(Some(reunited(stored, known(Some(stored), answers), node, chosen)));
        }
        let mut next = restored(&chosen.view, stored, answers)?;
        if let Some(stored) = stored.filter(|_| brings_snapshot_back) {
            keep_settings_of(stored, &mut next);
        }
        let has_diverged =
            stored.is_some_and(|stored| stored.diverged().is_some() || is_bypassed(stored, node, chosen));
        if has_diverged && next.is_in_sync(node) {
            keep_side_of(chosen, answers, &mut next);
        } else {
            assume_doubts(&mut next, answers);
        }
        return Ok(Some(next));
    }
    if let Some(stored) = stored {
        let bypassed =
            said.iter().find(|(node, copy)| state_of(stored, node, copy) == CopyState::Diverged).map(|(node, _)| *node);
        if let Some(node) = stored.diverged().or(bypassed) {
            return Err(RecoveryError::Diverged { node: node.clone() });
        }
    }
    let Some((node, newest)) = said.iter().max_by_key(|(_, said)| said.view.number) else {
        return Err(RecoveryError::nobody(answers));
    };
    let other = said.iter().find(|(node, copy)| state_of(&newest.view, node, copy) == CopyState::Foreign);
    if let Some((other, _)) = other {
        return Err(RecoveryError::Histories { nodes: [(*node).clone(), (*other).clone()] });
    }
    if let Some(stored) = stored
        && stored.number >= newest.view.number
    {
        if !state_of(stored, node, newest).is_of_history() {
            return Err(RecoveryError::OtherHistory { node: (*node).clone() });
        }
        return Ok(None);
    }
    let mut next = restored(&newest.view, stored, answers)?;
    assume_doubts(&mut next, answers);
    Ok(Some(next))
}

/// Gives a view that goes back to an earlier copy what a user may have set since. Another disk may have the earlier name.
fn keep_settings_of(stored: &View, next: &mut View) {
    next.name.clone_from(&stored.name);
    next.failure_mode = stored.failure_mode;
    next.upkeep.class = stored.upkeep.class.clone();
}

/// Gives a recovered view the doubts that the lost one may have had. The copies do not record them.
fn assume_doubts(view: &mut View, answers: &[NodeAnswer]) {
    dispute_old_copies(view, answers);
    let is_at_rest = |answer: &NodeAnswer| answer.result.as_ref().is_ok_and(|copy| copy.open_regions == 0);
    view.history.evidence.set_uncompared(!answers.iter().all(is_at_rest));
}

/// Disputes the members that are behind, and the added ones that may have brought their former copy.
fn dispute_old_copies(view: &mut View, answers: &[NodeAnswer]) {
    view.dispute_members_behind();
    let said = said(answers);
    let is_new = |copy: &Examination| copy.checkpoint == Checkpoint::default() && copy.open_regions == 0;
    for member in view.members.iter().filter(|member| member.state == MemberState::Added) {
        if !said.iter().any(|(node, copy)| **node == member.node && is_new(copy)) {
            view.history.evidence.dispute(member.node.clone());
        }
    }
}

/// Leaves only those copies in sync that show the view of the `chosen` one. Another node may have recalled a former copy.
fn keep_side_of(chosen: &Examination, answers: &[NodeAnswer], next: &mut View) {
    let said = said(answers);
    for member in &mut next.members {
        let is_on_side = said.iter().any(|(node, copy)| **node == member.node && copy.shown() == chosen.shown());
        if !is_on_side && matches!(member.state, MemberState::InSync(_)) {
            member.state = MemberState::Behind;
        }
    }
}

/// Whether the volume has gone on without the writes of a copy, while its store of views was sound.
fn is_bypassed(stored: &View, node: &NodeName, copy: &Examination) -> bool {
    let state = state_of(stored, node, copy);
    let is_bypassed = state == CopyState::Diverged || stored.diverged() == Some(node);
    let has_place = stored.member_on(node).is_some() || copy.view.member_on(node).is_some();
    state.is_of_history() && is_bypassed && has_place
}

/// Whether a copy that was in sync before a recovery has a snapshot that the `stored` view has lost since.
fn has_given_up_snapshot(stored: &View, node: &NodeName, copy: &Examination) -> bool {
    let is_lost = |snapshot: &Snapshot| !stored.snapshots.iter().any(|kept| kept.is(snapshot));
    let was_in_sync = copy.view.number < stored.history.recovered && copy.view.is_in_sync(node);
    was_in_sync && copy.view.committed_snapshots().any(is_lost)
}

/// Builds the view that goes back to the bypassed `copy` on `node`. All other members are resynced from that copy.
fn reunited(stored: &View, known: ViewNumber, node: &NodeName, copy: &Examination) -> View {
    let mut next = stored.recovered(known);
    next.history.checkpoint = copy.checkpoint;
    // The other copies cannot shrink.
    next.size_bytes = stored.size_bytes.max(copy.view.size_bytes);
    if stored.member_on(node).is_none() {
        // Upkeep has replaced the copy while its node was away.
        next.members = copy.view.members.clone();
        next.upkeep.replacements = copy.view.upkeep.replacements.clone();
    }
    // Both sides have counted checkpoints, so the checkpoint alone does not show which snapshots the copy has.
    next.snapshots.retain(|snapshot| copy.view.snapshots.iter().any(|own| own.is(snapshot)));
    next.keep_origin_of(&copy.view);
    next.keep_snapshots_of(copy.checkpoint);
    for member in &mut next.members {
        member.state = match member.state {
            _ if member.node == *node => MemberState::InSync(Incarnation(Uuid::nil())),
            MemberState::InSync(_) => MemberState::Behind,
            state => state,
        };
    }
    next
}

/// Builds the view that continues from `accepted`. Hidden snapshots become visible, because their holds may be lost.
fn restored(accepted: &View, stored: Option<&View>, answers: &[NodeAnswer]) -> Result<View, RecoveryError> {
    let mut next = accepted.recovered(known(stored, answers));
    // A size that needs larger regions is stored before any copy accepts it.
    let merged_sizes = said(answers).into_iter().filter_map(|(_, copy)| copy.merged_for_bytes);
    next.size_bytes = merged_sizes.fold(next.size_bytes, u64::max);
    for snapshot in &mut next.snapshots {
        snapshot.unhide();
    }
    if next.in_sync().next().is_none() {
        return Err(RecoveryError::NeverServed);
    }
    Ok(next)
}

/// Chooses the copy from which a volume continues after it has lost every copy in sync: that of `node`, or else the one
/// that was in sync last.
///
/// Fails if there is no such copy, or if a copy in sync is still there.
pub fn best<'a>(
    stored: Option<&View>,
    answers: &'a [NodeAnswer],
    node: Option<&NodeName>,
) -> Result<(&'a NodeName, &'a Examination), RecoveryError> {
    let said = said(answers);
    let Some(view) = newest_view(stored, answers) else { return Err(RecoveryError::nobody(answers)) };
    for &(node, copy) in &said {
        if state_of(view, node, copy) == CopyState::InSync {
            return Err(match view.diverged().cloned() {
                Some(node) => RecoveryError::Diverged { node },
                None => RecoveryError::NotNeeded { node: node.clone() },
            });
        }
    }
    let mut wanted = Vec::new();
    let mut of_other_history = None;
    for (candidate, copy) in said {
        let is_excluded = node.is_some_and(|node| node != candidate);
        if is_excluded || view.member_on(candidate).is_none() {
            continue;
        }
        if state_of(view, candidate, copy).is_of_history() {
            wanted.push((candidate, copy));
        } else if of_other_history.is_none() {
            of_other_history = Some(candidate);
        }
    }
    if wanted.is_empty()
        && let Some(other) = of_other_history
    {
        return Err(RecoveryError::OtherHistory { node: other.clone() });
    }
    wanted.sort_by_key(|(_, said)| (said.checkpoint, said.noted_s));
    match (wanted.pop(), node) {
        (Some(best), _) => Ok(best),
        (None, Some(node)) => Err(RecoveryError::NotThere { node: node.clone() }),
        (None, None) => Err(RecoveryError::nobody(answers)),
    }
}

/// Builds the view by which a volume continues from the `copy` on `node`, which was not in sync.
///
/// It removes the members that were in sync, and all that have not answered. Their copies may contain the
/// lost writes, and must not be overwritten until an administrator adds their nodes again.
///
/// It drops the snapshots that the copy may lack. A volume that was kept for its
/// clones can be claimed again, because the copy serves them only after a writer has told it that it is in sync.
pub fn salvage(stored: Option<&View>, answers: &[NodeAnswer], node: &NodeName, copy: &Examination) -> View {
    let view = newest_view(stored, answers).unwrap_or(&copy.view);
    let mut next = view.recovered(known(stored, answers));
    next.history.checkpoint = copy.checkpoint;
    next.is_kept = false;
    // An earlier recovery may have used the numbers of the copy's checkpoints again.
    if copy.view.number < view.history.recovered {
        next.snapshots.retain(|snapshot| !snapshot.is_after(view.history.recovered));
    }
    next.keep_origin_of(&copy.view);
    next.keep_snapshots_of(copy.checkpoint);
    if stored.is_none_or(|stored| stored.number < view.number) {
        for snapshot in &mut next.snapshots {
            snapshot.unhide();
        }
    }
    let was_served = view.in_sync().next().is_some();
    if view.member_on(node).is_none() {
        readmit(node, &copy.view, &mut next);
    }
    for member in &mut next.members {
        member.state = match member.state {
            // The copy gets its new incarnation when it is opened.
            _ if member.node == *node => MemberState::InSync(Incarnation(Uuid::nil())),
            MemberState::InSync(_) => MemberState::Retired,
            _ if was_served && !has_answered(answers, &member.node) => MemberState::Retired,
            state => state,
        };
    }
    if was_served {
        dispute_old_copies(&mut next, answers);
    }
    next
}

/// Gives a former member its entry in `next` back. `own` is the last view that its copy has accepted.
fn readmit(node: &NodeName, own: &View, next: &mut View) {
    next.upkeep.replacements.clear();
    let Some(entry) = own.members.iter().find(|member| member.node == *node) else { return };
    if next.place_of(node).is_some() {
        return;
    }
    // The members in sync are about to be removed.
    let is_free = |member: &&mut Member| matches!(member.state, MemberState::Retired | MemberState::InSync(_));
    if next.members.len() < MEMBERS_MAX {
        next.members.push(entry.clone());
    } else if let Some(free) = next.members.iter_mut().find(is_free) {
        free.clone_from(entry);
    }
}

/// The view of a volume in a store that is built anew.
pub struct Rebuilt {
    pub view: View,
    /// The node whose outdated copy goes on, if no copy in sync is left.
    pub salvaged: Option<NodeName>,
}

/// How far a stored view can be trusted to be the last one that its writer has stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The view is from a member of the store, which had every change within moments.
    Current,
    /// The view is from a file that is some seconds behind.
    Lagging,
}

/// Builds the view by which a volume goes on without the nodes that are lost. Their copies stay as they are until an
/// administrator adds these nodes again. `answers` are those of the other nodes.
///
/// A writer on a surviving node stays in a view that is current, or that all copies confirm, so that its guest can go on. Fails if the copies disagree, or if
/// none answers.
pub fn rebuild(
    stored: Option<&View>,
    freshness: Freshness,
    answers: &[NodeAnswer],
    is_lost: impl Fn(&NodeName) -> bool,
) -> Result<Rebuilt, RecoveryError> {
    let restored = match restore(stored, answers, None) {
        Err(RecoveryError::NeverServed) => None,
        restored => restored?,
    };
    let mut rebuilt = match best(stored, answers, None) {
        Ok((node, copy)) => Rebuilt { view: salvage(stored, answers, node, copy), salvaged: Some(node.clone()) },
        Err(RecoveryError::NotNeeded { .. }) => {
            Rebuilt { view: restored.or_else(|| stored.cloned()).ok_or(RecoveryError::NeverServed)?, salvaged: None }
        }
        Err(error) => return Err(error),
    };
    let view = &mut rebuilt.view;
    if rebuilt.salvaged.is_none() && !view.present().any(|member| is_lost(&member.node)) {
        // Together, all copies know the last view that was in force.
        if view.present().all(|member| has_answered(answers, &member.node))
            && let Some(newest) = newest_view(stored, answers).filter(|newest| newest.number < view.number)
        {
            view.writer.clone_from(&newest.writer);
            view.history.reigns.clone_from(&newest.history.reigns);
            view.upkeep.lender.clone_from(&newest.upkeep.lender);
            view.number = renumbered(view).number;
        }
        return Ok(rebuilt);
    }
    if freshness == Freshness::Current && view.writer.as_ref().is_some_and(|writer| !is_lost(&writer.node)) {
        *view = renumbered(view);
        view.history.recovered = view.number;
    } else {
        let had_doubts = view.history.evidence.has_doubts();
        *view = view.recovered(renumbered(view).number);
        if had_doubts {
            assume_doubts(view, answers);
        }
    }
    for member in view.members.iter_mut().filter(|member| is_lost(&member.node)) {
        member.state = MemberState::Retired;
    }
    view.upkeep.replacements.retain(|pair| !is_lost(&pair.old) && !is_lost(&pair.new));
    Ok(rebuilt)
}

/// The same view with a number that no copy knows.
pub fn renumbered(view: &View) -> View {
    View { number: ViewNumber(view.number.0 + SKIPPED), ..view.clone() }
}

fn state_of(view: &View, node: &NodeName, copy: &Examination) -> CopyState {
    view.classify(node, Some(copy.position()))
}

/// The answers of the nodes whose copies could be examined.
fn said(answers: &[NodeAnswer]) -> Vec<(&NodeName, &Examination)> {
    answers.iter().filter_map(|answer| Some((&answer.node, answer.result.as_ref().ok()?))).collect()
}

fn has_answered(answers: &[NodeAnswer], node: &NodeName) -> bool {
    answers.iter().any(|answer| answer.node == *node && answer.result.is_ok())
}

/// The view with the highest number, among the stored one and those of the copies.
pub fn newest_view<'a>(stored: Option<&'a View>, answers: &'a [NodeAnswer]) -> Option<&'a View> {
    said(answers).into_iter().map(|(_, said)| &*said.view).chain(stored).max_by_key(|view| view.number)
}

/// The highest view number that any copy may know.
pub fn known(stored: Option<&View>, answers: &[NodeAnswer]) -> ViewNumber {
    let highest = match newest_view(stored, answers) {
        Some(view) => view.number,
        None => ViewNumber::NONE,
    };
    let is_silent = answers.iter().any(|answer| answer.result.is_err());
    ViewNumber(highest.0 + if is_silent { SKIPPED } else { 0 })
}

/// The reason why a volume cannot be restored or salvaged as requested.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// No copy answers.
    #[error("no copy could be examined: {failures}")]
    Nobody {
        /// The reason of each node.
        failures: String,
    },
    /// Two writers that did not know of each other have written to the volume.
    #[error(
        "the copies on nodes {} and {} have different histories, as after serving the volume with an old view from a backup: find out which copy to keep, and name its node with --node. The other copy stays as it is",
        nodes[0], nodes[1]
    )]
    Histories { nodes: [NodeName; 2] },
    /// The volume has gone on without writes that a copy has.
    #[error(
        "the copies have diverged: node {node} has writes that the copies in sync lack, and these may have later ones. Name the node whose copy is to stay with --node"
    )]
    Diverged { node: NodeName },
    /// All copies that answer have another history than the newest view.
    #[error(
        "the copies that answer, like that of node {node}, have another history than the newest view: start the replicas of the other members, or continue from that copy with `sealblk disk restore-view --node {node}`, which gives up all later writes of the other history"
    )]
    OtherHistory { node: NodeName },
    /// The copies have only the view with which they were made.
    #[error("no copy that answers was ever served, so none knows which are in sync: use `sealblk disk salvage`")]
    NeverServed,
    /// A node was making its copy anew, and the copy that it has set aside is newer than all present ones.
    #[error("node {node} keeps a former copy that is newer: run `sealblk disk recover` there")]
    FormerIsNewer { node: NodeName },
    #[error("the copy on node {node} is in use: stop the disk's service or pod, or let its repair end")]
    InUse { node: NodeName },
    #[error("the copy on node {node} was never complete: name another node, or see `sealblk disk recover`")]
    Unfinished { node: NodeName },
    #[error("the list of copies is lost: run `sealblk disk restore-view` first")]
    NoView,
    #[error("the copy on node {node} has diverged: run `sealblk disk recover` first")]
    OtherDiverged { node: NodeName },
    #[error(
        "the copy on node {node} was made on another node: give a host that node's name, and mount the drive there"
    )]
    OfOtherNode { node: NodeName },
    /// A copy in sync has answered.
    #[error(
        "node {node} has a copy that is in sync: serve the volume as usual, after `sealblk disk restore-view` if its list of copies is lost"
    )]
    NotNeeded { node: NodeName },
    /// The copy of the chosen node has not answered.
    #[error(
        "node {node} is no member, or its copy does not answer: check the replica there, or give its address with --member"
    )]
    NotThere { node: NodeName },
}

impl RecoveryError {
    fn nobody(answers: &[NodeAnswer]) -> RecoveryError {
        let failures: Vec<String> =
            answers.iter().filter_map(|answer| Some(answer.result.as_ref().err()?.to_string())).collect();
        RecoveryError::Nobody { failures: failures.join("; ") }
    }
}

/// How many numbers are skipped for views that only silent copies may know.
const SKIPPED: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Layer, Snapshot, WriterId};

    const IN_SYNC: MemberState = MemberState::InSync(Incarnation(Uuid::from_u128(1)));

    fn name(node: &str) -> NodeName {
        node.parse().unwrap()
    }

    /// View `number` of writer `writer`, in which nodes a, b and c have these states.
    fn view(number: u64, writer: u128, states: [MemberState; 3]) -> View {
        let members = ["a", "b", "c"].into_iter().zip(states).map(|(node, state)| Member::example(node, state));
        let attachment = Uuid::from_u128(writer);
        let writer = Some(WriterId { node: name("a"), attachment });
        let mut view = View { number: ViewNumber(number), writer, ..View::example(members) };
        view.history.begin(ViewNumber(3), Some(attachment));
        view.history.checkpoint = Checkpoint(10);
        view
    }

    fn answer(node: &str, view: &View, checkpoint: u64) -> NodeAnswer {
        let view = Box::new(view.clone());
        let record = Examination {
            view,
            checkpoint: Checkpoint(checkpoint),
            noted_s: 7,
            open_regions: 1,
            intact: None,
            merged_for_bytes: None,
        };
        NodeAnswer { node: name(node), result: Ok(record) }
    }

    fn silent(node: &str) -> NodeAnswer {
        NodeAnswer { node: name(node), result: Err(OpenError::Timeout { node: name(node), address: "x:1".into() }) }
    }

    #[test]
    fn doubts_outlast_the_loss_of_the_store() {
        let known_to_copies = view(8, 1, [IN_SYNC, MemberState::Behind, IN_SYNC]);
        let answers = [answer("a", &known_to_copies, 10), answer("b", &view(5, 1, [IN_SYNC; 3]), 10)];
        let without_c = |stored| rebuild(stored, Freshness::Lagging, &answers, |node| *node == name("c")).unwrap().view;
        let mut saved = known_to_copies.clone();
        saved.history.evidence.set_disputed(vec![name("b")]);
        for recovered in [
            restore(None, &answers, None).unwrap().unwrap(),
            restore(None, &answers, Some(&name("a"))).unwrap().unwrap(),
            without_c(None),
            without_c(Some(&saved)),
        ] {
            assert_eq!(recovered.history.evidence.disputed(), [name("b")]);
            assert!(recovered.history.evidence.is_uncompared());
        }
        assert!(!without_c(Some(&known_to_copies)).history.evidence.has_doubts());
    }

    #[test]
    fn salvage_of_a_volume_that_was_never_served_keeps_its_silent_members() {
        let new = view(3, 1, [MemberState::Behind; 3]);
        let answers = [answer("a", &new, 0), silent("b"), answer("c", &new, 0)];
        let (node, copy) = best(None, &answers, None).unwrap();
        let next = salvage(None, &answers, node, copy);
        assert_eq!(next.present().count(), 3);
        assert!(!next.history.evidence.has_doubts());
    }

    #[test]
    fn the_restored_view_is_the_newest_with_a_higher_number() {
        let (old, new) = (view(4, 1, [IN_SYNC; 3]), view(9, 1, [IN_SYNC, IN_SYNC, MemberState::Behind]));
        let answers = [answer("a", &new, 12), answer("b", &new, 12), answer("c", &old, 5)];
        let next = restore(Some(&old), &answers, None).unwrap().unwrap();
        assert_eq!((next.number, next.in_sync().count(), next.writer.clone()), (ViewNumber(10), 2, None));
        assert_eq!(next.check(), Ok(()));
        assert!(state_of(&next, &answers[0].node, answers[0].result.as_ref().unwrap()).is_of_history());
        assert_eq!(restore(None, &answers, None).unwrap(), Some(next), "no view is stored");
        assert_eq!(restore(Some(&new), &answers, None).unwrap(), None, "the stored view is new enough");

        let partly = [answer("a", &new, 12), silent("b")];
        assert_eq!(restore(Some(&old), &partly, None).unwrap().unwrap().number, ViewNumber(10 + SKIPPED));
        assert!(matches!(restore(Some(&old), &[silent("a")], None), Err(RecoveryError::Nobody { .. })));
        let other = [answer("a", &new, 12), answer("c", &view(6, 2, [IN_SYNC; 3]), 5)];
        assert!(matches!(restore(Some(&old), &other, None), Err(RecoveryError::Histories { .. })));
        let chosen = restore(Some(&old), &other, Some(&name("c"))).unwrap().unwrap();
        let given_up = other[0].result.as_ref().unwrap().position();
        assert_eq!((chosen.number, chosen.classify_former(Some(given_up))), (ViewNumber(10), CopyState::Abandoned));
    }

    #[test]
    fn added_member_is_disputed_unless_its_copy_is_new() {
        let last = view(9, 1, [IN_SYNC, MemberState::Added, MemberState::Added]);
        let mut new = answer("c", &last, 0);
        new.result.as_mut().unwrap().open_regions = 0;
        let answers = [answer("a", &last, 10), answer("b", &last, 8), new];
        assert_eq!(restore(None, &answers, None).unwrap().unwrap().history.evidence.disputed(), [name("b")]);
    }

    #[test]
    fn salvage_removes_a_silent_member_and_disputes_one_that_answers() {
        for state in [MemberState::Behind, MemberState::Added] {
            let last = view(9, 1, [IN_SYNC, state, MemberState::Behind]);
            let salvaged = |other| {
                let answers = [other, answer("c", &last, 8)];
                rebuild(Some(&last), Freshness::Current, &answers, |node| *node == name("a")).unwrap().view
            };
            assert_eq!(salvaged(silent("b")).member_on(&name("b")), None);
            assert_eq!(salvaged(answer("b", &last, 7)).history.evidence.disputed(), [name("b")]);
        }
    }

    #[test]
    fn copy_that_was_never_complete_is_no_side_of_a_divergence() {
        let mut stored = view(9, 1, [IN_SYNC, IN_SYNC, MemberState::Behind]);
        stored.history.evidence.note_diverged(name("c"));
        let answers = [answer("a", &stored, 12), answer("c", &stored, 0)];
        assert!(matches!(restore(Some(&stored), &answers, Some(&name("c"))), Err(RecoveryError::Unfinished { .. })));
        assert!(matches!(best(Some(&stored), &answers, None), Err(RecoveryError::Diverged { .. })));
    }

    #[test]
    fn rebuilt_view_goes_on_without_the_lost_nodes_and_never_guesses() {
        let stored = view(9, 1, [IN_SYNC, IN_SYNC, MemberState::Behind]);
        let all = ["a", "b", "c"].map(|node| answer(node, &stored, 12));
        assert_eq!(rebuild(Some(&stored), Freshness::Current, &all, |_| false).unwrap().view, stored);
        let outdated = view(8, 1, [IN_SYNC; 3]);
        let restored = rebuild(Some(&outdated), Freshness::Lagging, &all, |_| false).unwrap().view;
        assert!(restored.writer == stored.writer && restored.members == stored.members && restored.check().is_ok());
        for (survivor, is_salvaged) in [("a", false), ("c", true)] {
            let rebuilt = rebuild(Some(&stored), Freshness::Current, &[answer(survivor, &stored, 12)], |node| {
                node.as_str() != survivor
            })
            .unwrap();
            assert_eq!((rebuilt.salvaged.is_some(), rebuilt.view.writer.is_none()), (is_salvaged, is_salvaged));
            assert!(rebuilt.view.present().count() == 1 && rebuilt.view.is_in_sync(&name(survivor)));
            assert!(rebuilt.view.number.0 > SKIPPED && rebuilt.view.check().is_ok());
        }
        let lagging = rebuild(Some(&stored), Freshness::Lagging, &all[..1], |node| node.as_str() != "a").unwrap();
        assert_eq!(lagging.view.writer, None, "the writer may have dropped that copy since");
        let other = [answer("a", &stored, 12), answer("b", &view(6, 2, [IN_SYNC; 3]), 5)];
        assert!(matches!(rebuild(None, Freshness::Current, &other, |_| false), Err(RecoveryError::Histories { .. })));
        assert!(matches!(rebuild(Some(&stored), Freshness::Current, &[], |_| true), Err(RecoveryError::Nobody { .. })));
    }

    #[test]
    fn salvage_keeps_a_snapshot_hidden_only_if_its_holds_are_known() {
        let mut snapshot = Snapshot {
            layer: Layer(3),
            name: "a".parse().unwrap(),
            taken_s: 1,
            size_bytes: 512,
            committed: Some(Checkpoint(1)),
        };
        snapshot.hide();
        let last =
            View { snapshots: vec![snapshot], ..view(9, 1, [IN_SYNC, MemberState::Behind, MemberState::Behind]) };
        let (answers, old) = ([answer("b", &last, 8)], view(4, 1, [IN_SYNC; 3]));
        let is_hidden = |stored| {
            let (node, copy) = best(stored, &answers, None).unwrap();
            salvage(stored, &answers, node, copy).snapshots[0].is_hidden()
        };
        assert_eq!([Some(&last), Some(&old), None].map(is_hidden), [true, false, false]);
    }

    #[test]
    fn second_salvage_drops_a_snapshot_that_the_copy_has_never_seen() {
        let before = view(9, 1, [IN_SYNC, MemberState::Behind, MemberState::Behind]);
        let mut stored = before.recovered(before.number);
        stored.snapshots = vec![Snapshot {
            layer: Layer(11),
            name: "later".parse().unwrap(),
            taken_s: 1,
            size_bytes: 512,
            committed: Some(Checkpoint(12)),
        }];
        let answers = [answer("b", &before, 50)];
        let (node, copy) = best(Some(&stored), &answers, None).unwrap();
        assert_eq!(salvage(Some(&stored), &answers, node, copy).snapshots, []);
    }

    #[test]
    fn another_history_replaces_the_stored_view_only_with_node() {
        let (stored, other) = (view(20, 2, [IN_SYNC, MemberState::Behind, IN_SYNC]), view(9, 1, [IN_SYNC; 3]));
        let answers = [answer("b", &other, 12)];
        assert!(matches!(restore(Some(&stored), &answers, None), Err(RecoveryError::OtherHistory { .. })));
        assert!(matches!(best(Some(&stored), &answers, None), Err(RecoveryError::OtherHistory { .. })));
        let chosen = restore(Some(&stored), &answers, Some(&name("b"))).unwrap().unwrap();
        assert_eq!(chosen.number, ViewNumber(21));
    }

    #[test]
    fn salvage_takes_the_copy_that_was_in_sync_last() {
        let last = view(9, 1, [IN_SYNC, MemberState::Behind, MemberState::Behind]);
        let answers = [silent("a"), answer("b", &view(7, 1, [IN_SYNC; 3]), 8), answer("c", &last, 6)];
        let (node, copy) = best(Some(&last), &answers, None).unwrap();
        assert_eq!(*node, name("b"));
        let next = salvage(Some(&last), &answers, node, copy);
        let states: Vec<MemberState> = next.members.iter().map(|member| member.state).collect();
        assert_eq!(states[0], MemberState::Retired, "only this copy has the last writes");
        assert!(matches!(states[1], MemberState::InSync(_)) && states[2] == MemberState::Behind);
        assert_eq!((next.history.checkpoint, next.check()), (Checkpoint(8), Ok(())));

        assert_eq!(best(Some(&last), &answers, Some(&name("c"))).unwrap().0, &name("c"));
        assert!(matches!(best(Some(&last), &answers, Some(&name("a"))), Err(RecoveryError::NotThere { .. })));
        let whole = [answer("a", &last, 10), answer("b", &last, 8)];
        assert!(matches!(best(Some(&last), &whole, None), Err(RecoveryError::NotNeeded { .. })));
        let gone_back = [answer("a", &last, 8), answer("b", &last, 7)];
        assert_eq!(
            best(Some(&last), &gone_back, None).unwrap().0,
            &name("a"),
            "its checkpoint is older than the view's"
        );
    }
}
