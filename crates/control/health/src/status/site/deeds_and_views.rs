//! Finds the views that say what no holder of the volume's key has signed.

use super::SiteRecords;
use crate::problem::{Finding, Problem};
use manager::deeds::Statement;
use manager::site::Site;
use model::View;

pub(super) fn compare(site: &Site, records: &SiteRecords) -> Vec<Finding> {
    let of_view = |view: &View| {
        let statement = records.deeds.get(&view.volume)?;
        let subject = match &statement.name {
            Some(name) => format!("disk {name}"),
            None => format!("volume {}", view.volume),
        };
        let doubt = records.contradicted_views.get(&view.volume);
        let forgery = doubt.map(|doubt| Problem::UnsignedView { volume: view.volume, objection: doubt.to_string() });
        Some(forgery.or_else(|| judge(site, view, statement))?.of(subject))
    };
    site.volumes.iter().filter_map(|volume| of_view(&volume.view)).collect()
}

fn judge(site: &Site, view: &View, statement: &Statement) -> Option<Problem> {
    let volume = view.volume;
    if view.is_deleted() || view.is_kept {
        return is_deletion_denied(site, view, statement).then_some(Problem::UnsignedDeletion { volume });
    }
    let signed = statement.name.as_ref()?;
    let is_signed = view.name.as_ref().is_some_and(|name| statement.allows_name(view, name));
    (!is_signed).then(|| Problem::UnsignedName { volume, signed: signed.to_string() })
}

pub(super) fn is_deletion_denied(site: &Site, view: &View, statement: &Statement) -> bool {
    statement.contradicts_deletion(view) && site.nodes.keys().any(|node| site.listed(node, view.volume).is_some())
}
