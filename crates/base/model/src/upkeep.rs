//! What a view records for the volume's upkeep: copies that are being replaced, the last scrub, sums, and damage.
//!
//! A writer of an earlier release drops these records. The volume then keeps one copy too many, or is scrubbed early,
//! and its new copies get no sums.

use serde::{Deserialize, Serialize};

use crate::{
    AcceptedBlocks, ClaimKind, CopyDamage, DriveClass, LostRanges, MemberState, NodeName, View, ViewNumber, WriterId,
};

/// The records of a volume's upkeep.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upkeep {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replacements: Vec<Replacement>,
    /// The writer from which a repair has borrowed the volume, until the volume is handed back or claimed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lender: Option<WriterId>,
    /// The node that has served the volume last, from a recovery or the claim of a command until the claim of a service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_server: Option<NodeName>,
    /// `None` until upkeep has begun to scrub the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub: Option<ScrubRecord>,
    /// When a scrub out of turn is due, in seconds since 1970. It is done once a scrub has ended after this time.
    #[serde(rename = "scrub_due", default, skip_serializing_if = "Option::is_none")]
    pub scrub_due_s: Option<u64>,
    /// Whether the copies are to have sums. With `None` each copy stays as it is, and a new one gets none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sums: Option<bool>,
    #[serde(default, skip_serializing_if = "LostRanges::is_empty")]
    pub lost: LostRanges,
    #[serde(default, skip_serializing_if = "AcceptedBlocks::is_empty")]
    pub accepted: AcceptedBlocks,
    /// The members whose copies were found damaged.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damage: Vec<CopyDamage>,
    /// The class of the drives for the copies. Any but the default one keeps writers of earlier releases away.
    #[serde(default, skip_serializing_if = "DriveClass::is_default")]
    pub class: DriveClass,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<RenewalCheck>,
}

impl Upkeep {
    pub fn is_empty(&self) -> bool {
        *self == Upkeep::default()
    }
}

/// A member that is to take the place of another. Both are members until one of the two leaves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    pub old: NodeName,
    pub new: NodeName,
    /// True if the old member has to leave in any case. Otherwise its copy was lost, and the member that is in sync
    /// first stays.
    #[serde(rename = "planned", default)]
    pub is_planned: bool,
    /// Set while the old copy, if it is in sync, has to be compared with the others before it leaves: from this byte on.
    /// The new copy has no vote until then, because it has its bytes from one of the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncompared: Option<u64>,
}

/// The comparison of all copies that comes before a node gives up a sound copy, to make it anew on another drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalCheck {
    pub node: NodeName,
    /// The byte from which the comparison has to go on. `None` once the other copies have all that this one has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncompared: Option<u64>,
    /// When this was recorded, in seconds since 1970.
    #[serde(rename = "time")]
    pub time_s: u64,
}

/// How long a [`RenewalCheck`] holds.
const RENEWAL_CHECK_S: u64 = 24 * 3600;

/// The progress and the result of upkeep's scrubs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubRecord {
    /// When the last whole scrub ended, in seconds since 1970. 0 during the first scrub.
    #[serde(rename = "ended")]
    pub ended_s: u64,
    /// The scrub under way has compared everything before this byte. 0 if no scrub is under way.
    pub position: u64,
    /// How many bytes the latest scrub has found wrong on some copy, and could not repair.
    #[serde(rename = "wrong")]
    pub wrong_bytes: u64,
}

impl View {
    /// The replacements under way: those whose two members are both still there.
    pub fn replacements(&self) -> impl Iterator<Item = &Replacement> {
        let is_member = |node| self.member_on(node).is_some();
        self.upkeep.replacements.iter().filter(move |pair| is_member(&pair.old) && is_member(&pair.new))
    }

    /// The replacement in which `node` is the old member or the new one.
    pub fn replacement_of(&self, node: &NodeName) -> Option<&Replacement> {
        self.replacements().find(|pair| pair.old == *node || pair.new == *node)
    }

    /// Drops the records of replacements that have ended, and those of the damage and the check of former members.
    pub fn forget_ended_replacements(&mut self) {
        self.upkeep.replacements = self.replacements().cloned().collect();
        self.upkeep.damage =
            self.upkeep.damage.iter().filter(|copy| self.member_on(&copy.node).is_some()).cloned().collect();
        self.upkeep.renewal = self.upkeep.renewal.take().filter(|check| self.member_on(&check.node).is_some());
    }

    /// The replacements that wait only for a comparison of the copies.
    pub fn awaited_comparisons(&self) -> impl Iterator<Item = &Replacement> {
        self.replacements().filter(|pair| self.awaits_comparison(pair))
    }

    /// Whether both copies of a replacement are in sync, and have yet to be compared.
    pub fn awaits_comparison(&self, pair: &Replacement) -> bool {
        pair.uncompared.is_some() && self.is_in_sync(&pair.old) && self.is_in_sync(&pair.new)
    }

    /// The class of the drives for the copies.
    pub fn class(&self) -> &DriveClass {
        &self.upkeep.class
    }

    /// The check that a writer has to carry out. It rests while a copy is not in sync, or the copies are known to differ.
    pub fn awaited_renewal_check(&self) -> Option<&RenewalCheck> {
        let check = self.upkeep.renewal.as_ref()?;
        let can_pass = self.copy_out_of_sync().is_none() && self.upkeep.scrub.unwrap_or_default().wrong_bytes == 0;
        (check.uncompared.is_some() && self.is_in_sync(&check.node) && can_pass).then_some(check)
    }

    /// Whether a recent comparison has shown that the volume can do without the copy on `node`.
    pub fn has_passed_renewal_check(&self, node: &NodeName, now_s: u64) -> bool {
        let Some(check) = &self.upkeep.renewal else { return false };
        check.node == *node && check.uncompared.is_none() && check.time_s.abs_diff(now_s) <= RENEWAL_CHECK_S
    }

    /// The record of the damage of the copy on `node`, if any was found.
    pub fn damage_of(&self, node: &NodeName) -> Option<&CopyDamage> {
        self.upkeep.damage.iter().find(|copy| copy.node == *node)
    }

    /// Whether a scrub out of turn was asked for, and none has ended since its time.
    pub fn awaits_early_scrub(&self) -> bool {
        self.upkeep.scrub_due_s.is_some_and(|due_s| self.upkeep.scrub.unwrap_or_default().ended_s < due_s)
    }

    /// How many bytes a scrub has found wrong and has not repaired, or no copy can read.
    pub fn wrong_bytes(&self) -> u64 {
        self.upkeep.scrub.unwrap_or_default().wrong_bytes.max(self.upkeep.lost.bytes())
    }

    /// Whether a scrub has found wrong bytes that no scrub has tried to repair yet, or of which some were healed since.
    pub fn may_repair_wrong_bytes(&self) -> bool {
        self.upkeep.scrub.unwrap_or_default().wrong_bytes > 0 && self.awaits_early_scrub()
    }

    /// Whether it is time for such a scrub.
    pub fn is_early_scrub_due(&self, now_s: u64) -> bool {
        self.awaits_early_scrub() && self.upkeep.scrub_due_s.is_some_and(|due_s| due_s <= now_s)
    }

    /// How many copies the volume is meant to have. The two members of a replacement count as one.
    pub fn wanted_copies(&self) -> usize {
        self.present().count().saturating_sub(self.replacements().count())
    }

    /// Whether the copy on `node` is in sync.
    pub fn is_in_sync(&self, node: &NodeName) -> bool {
        self.members.iter().any(|member| member.node == *node && matches!(member.state, MemberState::InSync(_)))
    }

    /// Whether a copy on another node than `node` is in sync.
    pub fn is_in_sync_beside(&self, node: &NodeName) -> bool {
        self.members.iter().any(|member| member.node != *node && matches!(member.state, MemberState::InSync(_)))
    }

    /// The member that ends a replacement by leaving now, because the other member is in sync.
    pub fn due_to_leave<'a>(&self, replacement: &'a Replacement) -> Option<&'a NodeName> {
        if self.awaits_comparison(replacement) {
            return None;
        }
        if self.is_in_sync(&replacement.new) {
            return Some(&replacement.old);
        }
        if !replacement.is_planned && self.is_in_sync(&replacement.old) {
            return Some(&replacement.new);
        }
        None
    }

    /// The kind of the present writer's claim. `None` if the volume has no writer.
    pub fn claim_kind(&self) -> Option<ClaimKind> {
        self.writer.as_ref().map(|writer| ClaimKind::of(writer.attachment))
    }

    /// The writer that has the volume, or that gets it back at the end of a repair.
    pub fn holder(&self) -> Option<&WriterId> {
        match &self.upkeep.lender {
            Some(lender) => Some(lender),
            // The volume had no writer before the repair.
            None if self.claim_kind() == Some(ClaimKind::Repair) => None,
            None => self.writer.as_ref(),
        }
    }

    /// The node whose `sealblk serve` has the volume, or had it last. `None` if a command has claimed it since.
    pub fn serving_node(&self) -> Option<&NodeName> {
        let holder = self.holder().filter(|holder| ClaimKind::of(holder.attachment) == ClaimKind::Service)?;
        Some(&holder.node)
    }

    /// The node whose `sealblk serve` had the volume last, also if a command has claimed or recovered it since.
    pub fn last_serving_node(&self) -> Option<&NodeName> {
        self.upkeep.last_server.as_ref().or(self.serving_node())
    }

    /// The node at which the volume is at home: the one that has served it last. If none has, that is the node of the last
    /// command. An import, for example, leaves the disk's service on standby there.
    pub fn home_node(&self) -> Option<&NodeName> {
        if let Some(node) = &self.upkeep.last_server {
            return Some(node);
        }
        let holder = self.holder()?;
        matches!(ClaimKind::of(holder.attachment), ClaimKind::Service | ClaimKind::Command).then_some(&holder.node)
    }

    /// Returns the next view, in which `writer` has claimed the volume.
    pub fn claimed_by(&self, writer: WriterId) -> View {
        let mut next = View { number: self.number.next(), ..self.clone() };
        next.upkeep.lender = match ClaimKind::of(writer.attachment) {
            ClaimKind::Service | ClaimKind::Command => None,
            ClaimKind::Loan => self.upkeep.lender.clone(),
            ClaimKind::Repair => self.holder().cloned(),
        };
        next.upkeep.last_server = match ClaimKind::of(writer.attachment) {
            ClaimKind::Service => None,
            ClaimKind::Command => self.last_serving_node().cloned(),
            ClaimKind::Loan | ClaimKind::Repair => self.upkeep.last_server.clone(),
        };
        next.history.begin(next.number, Some(writer.attachment));
        if next.history.evidence.edition == ViewNumber::NONE {
            next.history.evidence.edition = next.number;
        }
        next.writer = Some(writer);
        next
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::{Incarnation, Member};

    const IN_SYNC: MemberState = MemberState::InSync(Incarnation(Uuid::nil()));

    fn replacing(old: MemberState, new: MemberState, is_planned: bool) -> View {
        let members = [Member::example("kept", IN_SYNC), Member::example("old", old), Member::example("new", new)];
        let mut view = View::example(members);
        let pair =
            Replacement { old: "old".parse().unwrap(), new: "new".parse().unwrap(), is_planned, uncompared: None };
        view.upkeep.replacements.push(pair);
        view
    }

    #[test]
    fn member_that_is_in_sync_first_stays_unless_the_move_is_planned() {
        use MemberState::{Added, Behind};
        for (old, new, is_planned, leaving) in [
            (Behind, Added, false, None),
            (Behind, IN_SYNC, false, Some("old")),
            (IN_SYNC, Added, false, Some("new")),
            (IN_SYNC, Added, true, None),
            (IN_SYNC, IN_SYNC, true, Some("old")),
        ] {
            let view = replacing(old, new, is_planned);
            let due = view.due_to_leave(&view.upkeep.replacements[0]);
            assert_eq!(due.map(NodeName::as_str), leaving, "{view:?}");
            assert_eq!(view.wanted_copies(), 2);
        }
    }

    #[test]
    fn replacement_ends_when_either_member_is_removed() {
        let mut view = replacing(MemberState::Retired, MemberState::Added, false);
        assert_eq!(view.wanted_copies(), 2);
        view.forget_ended_replacements();
        assert!(view.upkeep.is_empty());
    }

    fn writer(node: &str, kind: ClaimKind) -> WriterId {
        WriterId { node: node.parse().unwrap(), attachment: kind.attachment(Uuid::from_u128(1)) }
    }

    #[test]
    fn volume_stays_at_home_when_a_command_claims_it_elsewhere() {
        let mut view = View::example([Member::example("a", IN_SYNC)]);
        for (node, kind, home) in [
            ("c", ClaimKind::Command, "c"),
            ("a", ClaimKind::Service, "a"),
            ("b", ClaimKind::Command, "a"),
            ("c", ClaimKind::Repair, "a"),
            ("c", ClaimKind::Command, "a"),
            ("b", ClaimKind::Service, "b"),
        ] {
            view = view.claimed_by(writer(node, kind));
            assert_eq!(view.home_node().map(NodeName::as_str), Some(home));
        }
        assert_eq!(view.recovered(view.number).home_node(), view.home_node());
    }

    #[test]
    fn lender_outlasts_loans_and_repairs_and_no_other_claim() {
        let service = writer("a", ClaimKind::Service);
        let mut view = View::example([Member::example("a", IN_SYNC)]).claimed_by(service.clone());
        for kind in [ClaimKind::Repair, ClaimKind::Loan, ClaimKind::Repair] {
            view = view.claimed_by(writer("b", kind));
            assert_eq!(view.holder(), Some(&service));
        }
        let next = writer("c", ClaimKind::Service);
        assert_eq!(view.claimed_by(next.clone()).holder(), Some(&next));
    }
}
