//! Tells an incremental backup whether the bytes that earlier backups have read may have been corrected since.

use uuid::Uuid;

use crate::ManagerError;
use crate::copies::origin::views_of;
use model::View;
use view_store::ViewStore;
use volume::snapshot::unfilled;

/// The [edition](model::Edition) of a replicated volume, as the text that a manifest stores.
///
/// `view` must be read before the snapshot is opened. While a scrub repairs a snapshot, each call returns a text that
/// equals no other.
pub fn edition(view: &View) -> String {
    match view.edition() {
        Some(edition) => edition.to_string(),
        None => format!("correcting-{}", Uuid::new_v4().simple()),
    }
}

/// The edition of a volume, and those of the ancestors from which it still reads as a clone.
pub(super) fn with_ancestors(mut store: Box<dyn ViewStore>, mut view: View) -> Result<String, ManagerError> {
    let mut editions = vec![edition(&view)];
    let depth = view.parent().map_or(0, |parent| parent.depth);
    for _ in 0..depth {
        let Some(parent) = unfilled(view.origin.as_deref()).and_then(|origin| origin.parent()) else { break };
        store = views_of(&*store, parent)?();
        view = store.read()?;
        editions.push(edition(&view));
    }
    Ok(editions.join(" "))
}
