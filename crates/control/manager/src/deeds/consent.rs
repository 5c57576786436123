//! The *consent* to the move of a volume's only copy.
//!
//! Any node can store the record of a drain or a move. Without a consent, such a node could draw that copy to itself, and destroy it.

use serde::{Deserialize, Serialize};

use super::Registry;
use crypto::derive::WriterKey;
use model::{NodeName, View};
use view_store::ViewStoreError;

/// A person's wish that the only copy in sync leaves a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consent {
    node: NodeName,
    /// The end of the time in which the move may begin, in seconds since 1970.
    until_s: u64,
}

/// The node with a volume's copy in sync, if there is no second one.
pub fn only_copy(view: &View) -> Option<&NodeName> {
    let mut nodes = view.present().map(|member| &member.node).filter(|node| view.is_in_sync(node));
    let first = nodes.next()?;
    nodes.next().is_none().then_some(first)
}

impl Registry {
    /// Whether a volume has only one copy in sync, and no consent to a move of that copy. A node may have deleted the deed, so only
    /// the copy tells that a volume has no key and needs no consent.
    pub fn lacks_consent(&mut self, view: &View, now_s: u64) -> Result<bool, ViewStoreError> {
        let Some(node) = only_copy(view) else { return Ok(false) };
        let consent = self.statement(view.volume, None)?.and_then(|statement| statement.consent);
        Ok(!consent.is_some_and(|consent| consent.node == *node && now_s < consent.until_s))
    }

    /// Lets upkeep move the only copy in sync off its present node.
    pub fn sign_consent(&mut self, view: &View, signer: &WriterKey, now_s: u64) -> Result<(), ViewStoreError> {
        let consent = only_copy(view).map(|node| Consent { node: node.clone(), until_s: now_s + CONSENT_S });
        self.amend(view, signer, |statement| statement.consent.clone_from(&consent))
    }
}

/// How long a consent lasts. A drain that was called off must not leave the copy open to a forged one for ever.
const CONSENT_S: u64 = 7 * 24 * 3600;
