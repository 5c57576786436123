//! Gives a volume its first deed.
//!
//! A node can delete a deed before any drive has it. So a missing deed allows nothing that a copy with a signed view contradicts.

use std::time::Duration;

use super::Registry;
use crate::site::Site;
use crypto::derive::WriterKey;
use model::View;
use replication_io::recovery::examine_copies;
use replication_io::view_signature::{is_signed, is_signed_for_copy};
use tls::Configs;
use view_store::ViewStoreError;

impl Registry {
    /// Makes a deed of the `stored` view if that is signed, or else of the latest signed view that a copy in the `site` has.
    ///
    /// Returns false if the volume still has no deed, as no copy confirms that it is deleted.
    pub fn give_first_deed(
        &mut self,
        stored: &View,
        signer: &WriterKey,
        site: &Site,
        configs: &Configs,
    ) -> Result<bool, ViewStoreError> {
        let public = signer.public();
        if self.deed(stored.volume, Some(public))?.is_some() {
            return Ok(true);
        }
        let mut accepted = Vec::new();
        if !is_signed(stored, &public) {
            accepted = accepted_views(stored, site, configs);
            if accepted.is_empty() && (stored.is_deleted() || stored.is_kept) {
                return Ok(false);
            }
        }
        accepted.retain(|view| is_signed_for_copy(view, &public));
        let source = accepted.iter().max_by_key(|view| view.number).unwrap_or(stored);
        self.amend(source, signer, |_| {})?;
        Ok(true)
    }
}

/// The views that the copies of a volume have accepted. The stored view may leave their nodes out.
fn accepted_views(stored: &View, site: &Site, configs: &Configs) -> Vec<View> {
    let nodes = site.nodes.iter().filter(|(name, _)| site.listed(name, stored.volume).is_some());
    let places = nodes.map(|(name, node)| (name.clone(), node.address.clone())).collect();
    let answers = examine_copies(places, stored.volume, configs, ANSWER_TIME);
    answers.into_iter().filter_map(|answer| Some(View::clone(&answer.result.ok()?.view))).collect()
}

const ANSWER_TIME: Duration = Duration::from_secs(2);
