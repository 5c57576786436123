//! Decides whether a view that the volume's key has not signed is believed.
//!
//! Release 0.9.0 and a recovery without the key store such views, too. So the copies are asked: the view holds if it takes nothing
//! away that a copy in sync has accepted. The deed says which nodes to ask, as the view may leave them out.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::harm::{Harm, harm};
use super::{Deed, PublicKey, Statement};
use model::{NewMember, NodeName, View, ViewNumber};
use replication_io::recovery::{NodeAnswer, examine_copies};
use replication_io::transport::OpenError;
use replication_io::view_signature::{is_signed, is_signed_for_copy};
use replication_io::wire::{OpeningRefusal, RefusalCode};
use tls::Configs;
use view_store::dump::Dump;

/// The members of a volume, as a holder of its key has last seen them change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownMembers {
    /// The view that has had them.
    pub view: ViewNumber,
    pub members: Vec<KnownMember>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownMember {
    node: NodeName,
    address: String,
    is_in_sync: bool,
}

/// What the views of one volume are checked against.
pub struct Witnesses {
    pub(super) public: PublicKey,
    pub(super) known: KnownMembers,
    /// What the deed says of the volume's name and deletion. `None` without a deed.
    pub(super) statement: Option<Statement>,
}

/// Why an unsigned view is not believed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    #[error("the copy on {node} says that it {harm}")]
    Contradicted { node: NodeName, harm: Harm },
    #[error(
        "the volume's key has not signed it, and no copy that the key knows confirms it. If their nodes do not come back, see `sealblk \
         disk recover --node`"
    )]
    Unconfirmed,
}

/// The view that a copy has accepted.
struct Testimony<'a> {
    node: &'a NodeName,
    view: &'a View,
    is_signed: bool,
    /// What the view in doubt takes away from this copy.
    harm: Option<Harm>,
}

impl KnownMembers {
    pub(super) fn of(view: &View) -> KnownMembers {
        let members = view.present().map(|member| KnownMember {
            node: member.node.clone(),
            address: member.address.clone(),
            is_in_sync: view.is_in_sync(&member.node),
        });
        KnownMembers { view: view.number, members: members.collect() }
    }

    fn find(&self, node: &NodeName) -> Option<&KnownMember> {
        self.members.iter().find(|member| member.node == *node)
    }
}

impl Witnesses {
    pub(super) fn of(deed: Deed) -> Witnesses {
        Witnesses { public: deed.public, known: deed.statement.known_members.clone(), statement: Some(deed.statement) }
    }

    /// The witnesses that the deed in a dump names. With the volume's `public` key, a deed of another key counts as none.
    pub fn in_dump(dump: &Dump, volume: Uuid, public: Option<PublicKey>) -> Option<Witnesses> {
        let of_deed = Deed::in_dump(dump, volume, public).map(Witnesses::of);
        of_deed.or(public.map(Witnesses::of_key))
    }

    /// The witnesses of a volume without a deed.
    pub(super) fn of_key(public: PublicKey) -> Witnesses {
        Witnesses { public, known: KnownMembers::default(), statement: None }
    }

    /// Whether the key has signed a view, and has seen no later one with other members.
    pub fn have_signed(&self, view: &View) -> bool {
        view.number >= self.known.view && is_signed(view, &self.public)
    }

    pub fn members(&self) -> impl Iterator<Item = NewMember> {
        let members = self.known.members.iter();
        members.map(|member| NewMember { node: member.node.clone(), address: member.address.clone(), zone: None })
    }

    /// Fails unless a view is signed, or the copies confirm it. A signed view costs no request.
    pub fn check(&self, view: &View, configs: &Configs) -> Result<(), Doubt> {
        if self.have_signed(view) || view.is_deleted() { Ok(()) } else { self.judge(view, &self.hear(view, configs)) }
    }

    /// Asks the members of the view and those of the deed, at the addresses of both. Returns one answer for each node, and also the
    /// failure of a node that answers only at the deed's address.
    pub fn hear(&self, view: &View, configs: &Configs) -> Vec<NodeAnswer> {
        let mut places = Vec::new();
        for member in view.present().map(|member| member.as_new()).chain(self.members()) {
            let place = (member.node, member.address);
            if !places.contains(&place) {
                places.push(place);
            }
        }
        let mut answers: Vec<NodeAnswer> = Vec::new();
        // The answers are in the order of the places, so that of the view's address comes first.
        for answer in examine_copies(places, view.volume, configs, ANSWER_TIME) {
            let first = answers.iter().find(|first| first.node == answer.node);
            if first.is_none_or(|first| is_silent(first) && answer.result.is_ok()) {
                answers.push(answer);
            }
        }
        answers
    }

    /// As [`check`](Self::check), with the answers of the copies.
    pub fn judge(&self, view: &View, answers: &[NodeAnswer]) -> Result<(), Doubt> {
        // The deed itself says whether a volume is deleted.
        if self.have_signed(view) || view.is_deleted() {
            return Ok(());
        }
        let heard = self.testimonies(view, answers);
        self.find_objection(view, &heard, ViewNumber::MAX)?;
        let is_halted = view.diverged().is_some() && heard.iter().any(|copy| copy.is_signed);
        let is_confirmed = self.known.members.is_empty() || is_halted || heard.iter().any(|copy| self.confirms(copy));
        if is_confirmed { Ok(()) } else { Err(Doubt::Unconfirmed) }
    }

    /// Whether a recovery has to go by the copies in place of this stored view. `has_choice` is true if a person has named a copy.
    pub fn discredit(&self, stored: &View, answers: &[NodeAnswer], has_choice: bool) -> bool {
        match self.judge(stored, answers) {
            Ok(()) => false,
            Err(Doubt::Contradicted { .. }) => true,
            Err(Doubt::Unconfirmed) => {
                let is_awaited = |answer: &NodeAnswer| is_silent(answer) && self.known.find(&answer.node).is_some();
                answers.iter().any(|answer| answer.result.is_ok()) && (has_choice || !answers.iter().any(is_awaited))
            }
        }
    }

    /// Turns the answer of each copy into a refusal whose own view is unsigned, and contradicted by a copy that it claims to follow. Its
    /// node may have changed that view on the drive. The `chosen` copy stays, and so does one that the `stored` view has overtaken.
    pub fn discount_beside(&self, stored: Option<&View>, answers: &mut [NodeAnswer], chosen: Option<&NodeName>) {
        for copy in answers.iter_mut().flat_map(|answer| &mut answer.result) {
            self.correct(&mut copy.view);
        }
        let doubt_of = |answer: &NodeAnswer| {
            let view = &answer.result.as_ref().ok()?.view;
            let is_overtaken = stored.is_some_and(|stored| stored.number >= view.number);
            if is_overtaken || chosen == Some(&answer.node) || is_signed_for_copy(view, &self.public) {
                return None;
            }
            self.find_objection(view, &self.testimonies(view, answers), view.number).err()
        };
        let doubts: Vec<Option<Doubt>> = answers.iter().map(doubt_of).collect();
        for (answer, doubt) in answers.iter_mut().zip(doubts) {
            let Some(doubt) = doubt else { continue };
            let reason = format!("{DISCOUNTED}, and {doubt}. Only --node takes it");
            let refusal = OpeningRefusal::new(RefusalCode::Damaged, &reason);
            answer.result = Err(OpenError::Refused { node: answer.node.clone(), refusal });
        }
    }

    /// Takes a deletion and a name out of a copy's unsigned view, if the deed denies them. A recovery would sign them.
    fn correct(&self, view: &mut View) {
        let Some(statement) = self.statement.as_ref().filter(|statement| statement.deleted_in.is_none()) else {
            return;
        };
        if is_signed_for_copy(view, &self.public) {
            return;
        }
        view.is_kept = false;
        if view.name.as_ref().is_none_or(|name| !statement.allows_name(view, name)) {
            view.name.clone_from(&statement.name);
        }
    }

    fn testimonies<'a>(&self, doubted: &View, answers: &'a [NodeAnswer]) -> Vec<Testimony<'a>> {
        let of_answer = |NodeAnswer { node, result }: &'a NodeAnswer| {
            let copy = result.as_ref().ok()?;
            let view = &*copy.view;
            let is_hidden =
                view.is_in_sync(node) && answers.iter().any(|other| other.node == *node && is_silent(other));
            let harm = harm(node, copy, doubted).or(is_hidden.then_some(Harm::HidesCopy));
            Some(Testimony { node, view, is_signed: is_signed_for_copy(view, &self.public), harm })
        };
        answers.iter().filter_map(of_answer).collect()
    }

    /// Fails for the first copy that is harmed, and has not been left behind. Only copies up to the view `latest` may object.
    fn find_objection(&self, doubted: &View, heard: &[Testimony<'_>], latest: ViewNumber) -> Result<(), Doubt> {
        for copy in heard.iter().filter(|copy| copy.view.number <= latest) {
            let has_voice = copy.is_signed || self.known.find(copy.node).is_some_and(|member| member.is_in_sync);
            // A host without the key may have recalled a former copy. No writer claims such a view, and the others still object.
            let is_recalled = doubted.diverged() == Some(copy.node) && self.known.members.len() > 1;
            if let Some(harm) = &copy.harm
                && has_voice
                && !is_recalled
                && !self.is_overruled(copy, doubted, heard)
            {
                return Err(Doubt::Contradicted { node: copy.node.clone(), harm: harm.clone() });
            }
        }
        Ok(())
    }

    /// Whether the volume has gone on without a copy. A signed view proves that, and so do two copies, as one node has only one.
    fn is_overruled(&self, objector: &Testimony<'_>, doubted: &View, heard: &[Testimony<'_>]) -> bool {
        let is_later = |copy: &&Testimony<'_>| {
            let agrees = copy.view.is_in_sync(objector.node) == doubted.is_in_sync(objector.node);
            copy.view.number > objector.view.number && copy.view.is_in_sync(copy.node) && agrees && self.confirms(copy)
        };
        let later: Vec<&Testimony<'_>> = heard.iter().filter(is_later).collect();
        later.len() >= 2 || later.iter().any(|copy| copy.is_signed)
    }

    fn confirms(&self, copy: &Testimony<'_>) -> bool {
        copy.harm.is_none() && (copy.is_signed || self.known.find(copy.node).is_some())
    }
}

/// Whether a node has not said what copy it has.
pub(super) fn is_silent(answer: &NodeAnswer) -> bool {
    answer.result.as_ref().is_err_and(|error| !error.is_absent())
}

/// Whether a recovery has [passed over](Witnesses::discount_beside) a copy for its view.
pub fn is_discounted(answer: &NodeAnswer) -> bool {
    matches!(&answer.result, Err(OpenError::Refused { refusal, .. }) if refusal.to_string().contains(DISCOUNTED))
}

const DISCOUNTED: &str = "the volume's key has not signed its view";
const ANSWER_TIME: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests;
