//! Decides which need of each volume a round offers.

use std::collections::HashMap;

use uuid::Uuid;

use super::{Round, is_ahead};
use crate::drives::DriveWork;
use crate::health::{Condition, Outlook};
use crate::needs::{Activity, Case, Need};
use crate::offers::Stage;
use crate::rebalance::MoveState;
use crate::task::Step;
use manager::site::{Move, Site};
use model::NodeName;

impl Round {
    /// Adds to the load what writers are doing for a volume, and what is still offered.
    pub(super) fn count_work_under_way(&mut self, case: &Case<'_>) {
        let mut receivers: Vec<&NodeName> = case.health.nodes_with(Condition::Behind).collect();
        // The copies that stall on a full drive would otherwise take the turns of their own renewals.
        receivers.retain(|node| case.is_in_use(node) && !case.stalled.contains(node));
        let offer = self.earlier.get(&case.view().volume);
        // A task that has failed puts no load on any node.
        let offer = offer.filter(|offer| !matches!(offer.stage, Stage::Failed(_)));
        if let Some(offer) = offer {
            receivers.extend(offer.task.step.receiver().filter(|receiver| !receivers.contains(receiver)));
        }
        let is_scrubbed = offer.is_some_and(|offer| matches!(offer.task.step, Step::Scrub { .. }));
        if receivers.is_empty() && (is_scrubbed || case.activity() == Activity::Repairing) {
            self.load.add_scrub(case);
        }
        for receiver in receivers {
            self.load.add_rebuild(case, receiver);
        }
    }

    /// The outlook of a volume about which a person has to decide. Upkeep changes no copy of such a volume.
    pub(super) fn doubt(&mut self, case: &Case<'_>) -> Option<Outlook> {
        if let Some(node) = case.view().diverged() {
            return Some(Outlook::Diverged(node.clone()));
        }
        if case.site.stale.contains(&case.view().volume) {
            return Some(Outlook::StaleView);
        }
        let node = case.ahead.clone()?;
        if !case.site.listed(&node, case.view().volume).is_some_and(|copy| is_ahead(case.view(), copy)) {
            return Some(Outlook::FormerAhead(node));
        }
        let can_be_claimed = case.volume.is_managed && case.health.count().in_sync > 0;
        if can_be_claimed && let Some(need) = case.need_of_verdict(&node) {
            self.offer(case, need);
        }
        Some(Outlook::Diverged(node))
    }

    /// Offers the next step in the repair of a volume, if there is one. Returns the volume's outlook.
    pub(super) fn repair(&mut self, case: &Case<'_>, pressed: &[NodeName]) -> Option<Outlook> {
        let replacing = case
            .need_of_other_node(pressed)
            .or_else(|| case.need_of_sound_drive())
            .or_else(|| case.need_of_other_host());
        let moved = case.need_of_address();
        // A surplus copy needs neither a repair nor another place.
        if moved.is_none()
            && !self.is_halted
            && let Some(need) = case.need_of_fewer_copies(self.now.unix_s)
        {
            return Some(self.offer(case, need));
        }
        let is_changing = replacing.is_some() || moved.is_some() || case.view().replacements().next().is_some();
        if case.health.is_whole() && !is_changing {
            return self.change_drive(case);
        }
        if case.health.count().in_sync == 0 {
            return Some(Outlook::NoSource);
        }
        if !case.volume.is_managed {
            return Some(Outlook::Unmanaged);
        }
        if let Some(need) = moved.or_else(|| case.need_in_place()).or_else(|| case.need_of_renewal(!self.is_halted)) {
            return Some(self.offer(case, need));
        }
        let mut obstacle = if self.is_halted { Outlook::Halted } else { Outlook::AwaitsReturn };
        if let Some(need) = replacing
            && !self.is_halted
        {
            obstacle = self.offer(case, need);
            if obstacle != Outlook::NoNode {
                return Some(obstacle);
            }
            // A full drive may have a neighbour with room.
            if let Some(outlook) = self.change_drive(case) {
                return Some(outlook);
            }
        }
        let outlook = match case.need_of_writer() {
            Some(_) if matches!(case.activity(), Activity::Served(_)) => Outlook::Repairing,
            Some(need) => self.offer(case, need),
            None => return Some(obstacle),
        };
        if !case.stalled.is_empty() && matches!(obstacle, Outlook::NoNode | Outlook::Halted) {
            return Some(obstacle);
        }
        if outlook == Outlook::Repairing && case.is_stuck() {
            return Some(Outlook::Stuck);
        }
        Some(outlook)
    }

    /// Offers the next step of a whole volume that has a copy on the wrong drive.
    fn change_drive(&mut self, case: &Case<'_>) -> Option<Outlook> {
        if !case.volume.is_managed {
            return DriveWork::default().need_of(case, self.now.unix_s).map(|_| Outlook::Unmanaged);
        }
        Some(match self.drives.need_of(case, self.now.unix_s)? {
            Ok(_) if self.is_halted => Outlook::Halted,
            Ok(need) => {
                let outlook = self.offer(case, need.clone());
                self.drives.note_offer(case, &need, &outlook);
                outlook
            }
            Err(outlook) => outlook,
        })
    }

    /// Offers one more copy to a volume that is to have more, and needs no repair.
    pub(super) fn add_copy(&mut self, case: &mut Case<'_>) {
        let is_free = matches!(case.health.outlook, None | Some(Outlook::DriveWaits(..)));
        if is_free
            && !self.is_halted
            && let Some(need) = case.need_of_more_copies()
        {
            case.health.outlook = Some(self.offer(case, need));
        }
    }

    /// Offers the moves for which the repairs leave time, one for a volume. Returns the moves that are over.
    pub(super) fn rebalance(&mut self, site: &Site, cases: &mut [Case<'_>]) -> Vec<Move> {
        let mut by_volume: HashMap<Uuid, &mut Case<'_>> = HashMap::new();
        if !site.moves.is_empty() {
            by_volume.extend(cases.iter_mut().map(|case| (case.view().volume, case)));
        }
        let mut ended = Vec::new();
        for wish in &site.moves {
            let Some(case) = by_volume.get_mut(&wish.volume) else {
                ended.push(wish.clone());
                continue;
            };
            match MoveState::of(wish, case) {
                MoveState::Over => ended.push(wish.clone()),
                MoveState::Ready => self.offer_move(case, Need::Move { old: wish.from.clone(), new: wish.to.clone() }),
                MoveState::Pending => {}
            }
        }
        ended
    }

    /// Offers a move that the volume can do without, unless the volume has other work.
    pub(super) fn offer_move(&mut self, case: &mut Case<'_>, need: Need) {
        if case.health.outlook.is_none() && !self.is_halted {
            let outlook = self.offer(case, need);
            // A volume that waits for its move needs no repair.
            case.health.outlook = Some(outlook).filter(|outlook| *outlook != Outlook::Queued);
        }
    }

    /// Offers the search for lost blocks, unless the volume has other work.
    pub(super) fn heal(&mut self, case: &Case<'_>) {
        if !self.offers.contains_key(&case.view().volume)
            && let Some(need) = case.need_of_healing()
        {
            self.offer(case, need);
        }
    }

    /// Offers the scrub of an idle volume, if one is due.
    pub(super) fn scrub(&mut self, case: &Case<'_>) {
        let Some(every) = self.policy.scrub_every else { return };
        if !matches!(case.health.outlook, None | Some(Outlook::DriveWaits(..))) || !case.volume.is_managed {
            return;
        }
        if let Some(need) = case.need_of_scrub(self.now.unix_s, every.as_secs())
            && !matches!(case.activity(), Activity::Served(_))
        {
            self.offer(case, need);
        }
    }
}
