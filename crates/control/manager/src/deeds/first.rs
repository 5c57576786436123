//! Gives a volume its first deed.
//!
//! A node can delete a deed before any drive has it, and forge the view. So a copy's signed view counts more than an unsigned one in etcd.

use std::time::Duration;

use super::{KnownMembers, ParentLayer, PublicKey, Registry, Statement};
use crate::site::Site;
use crypto::derive::WriterKey;
use model::{View, ViewNumber};
use replication_io::recovery::{NodeAnswer, examine_copies};
use replication_io::view_signature::{is_signed, is_signed_for_copy};
use tls::Configs;
use view_store::ViewStoreError;

impl Registry {
    /// Makes a deed of the `stored` view if that is signed, or else of the latest signed view that a copy in the `site` has.
    pub fn give_first_deed(
        &mut self,
        stored: &View,
        signer: &WriterKey,
        site: &Site,
        configs: &Configs,
    ) -> Result<(), ViewStoreError> {
        let public = signer.public();
        if self.deed(stored.volume, Some(public))?.is_some() {
            return Ok(());
        }
        let mut answers = Vec::new();
        if !is_signed(stored, &public) && !self.was_deleted_earlier(stored.volume) {
            answers = ask_copies(stored, site, configs);
        }
        let source = latest_signed(None, &answers, public).unwrap_or(stored);
        self.amend(source, signer, |_| {})
    }

    /// What a view says of its volume, apart from a deletion that nothing proves.
    pub(super) fn first_statement(&self, view: &View, signer: &WriterKey) -> Statement {
        let is_signed = is_signed(view, &signer.public());
        let mut first = Statement { parent: ParentLayer::of(view), ..Statement::default() };
        if (view.is_deleted() || view.is_kept) && (is_signed || self.was_deleted_earlier(view.volume)) {
            first.deleted_in = Some(view.number);
        } else {
            first.name.clone_from(&view.name);
        }
        if view.number == ViewNumber(1) || is_signed || is_signed_for_copy(view, &signer.public()) {
            first.known_members = KnownMembers::of(view);
        }
        first
    }
}

/// The latest view that a volume's key has signed, among the `stored` one and those that the copies have accepted.
pub fn latest_signed<'a>(stored: Option<&'a View>, answers: &'a [NodeAnswer], public: PublicKey) -> Option<&'a View> {
    let accepted = answers.iter().flat_map(|answer| &answer.result).map(|copy| &*copy.view);
    let stored = stored.filter(|view| is_signed(view, &public));
    accepted.filter(|view| is_signed_for_copy(view, &public)).chain(stored).max_by_key(|view| view.number)
}

/// Asks all copies of a volume. The stored view may leave their nodes out.
fn ask_copies(stored: &View, site: &Site, configs: &Configs) -> Vec<NodeAnswer> {
    let nodes = site.nodes.iter().filter(|(name, _)| site.listed(name, stored.volume).is_some());
    let places = nodes.map(|(name, node)| (name.clone(), node.address.clone())).collect();
    examine_copies(places, stored.volume, configs, ANSWER_TIME)
}

const ANSWER_TIME: Duration = Duration::from_secs(2);
