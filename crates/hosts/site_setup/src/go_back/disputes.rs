//! The copies that may have the last writes before a crash. Releases up to 0.8.0 overwrite or delete such a copy, from any host
//! of the site.

use std::fmt::Display;

use super::{Obstacle, Release, Remedy};
use manager::site::hosts::label;
use manager::site::{Site, Standing};
use model::{CopyState, NodeName, View};

/// `survey` reads this host's site, and asks the nodes.
pub fn obstacles<E: Display>(release: Release, survey: impl FnOnce() -> Result<Site, E>) -> Vec<Obstacle> {
    if release >= Release::minor(9) {
        return Vec::new();
    }
    // A host may have to go back because its site does not work.
    let site = survey().unwrap_or_else(|error| {
        log::warn!("going on without the check whether a copy has the last writes before a crash: {error}");
        Site::default()
    });
    let mut obstacles = Vec::new();
    for view in site.volumes.iter().map(|volume| &volume.view).filter(|view| !view.is_deleted()) {
        if view.history.evidence.is_uncompared() && !view.is_kept {
            obstacles.push(Obstacle {
                subject: format!("disk {}", label(view)),
                what: format!("{release} does not know that its copies have yet to be compared after a crash"),
                remedy: Remedy::ByHand("serve the disk until they are compared".to_owned()),
            });
        }
        for node in site.nodes.keys() {
            let Some(advice) = advice(&site, view, node) else { continue };
            obstacles.push(Obstacle {
                subject: format!("disk {}", label(view)),
                what: format!(
                    "{release} does not protect the copy on {node}, which may have writes that the others lack"
                ),
                remedy: Remedy::ByHand(advice),
            });
        }
    }
    obstacles
}

/// What a person has to do about a node's copy of a volume. `None` if that copy is in no danger.
fn advice(site: &Site, view: &View, name: &NodeName) -> Option<String> {
    let node = &site.nodes[name];
    let listed = site.listed(name, view.volume);
    let position = listed.and_then(|copy| copy.position);
    let is_behind = view.member_on(name).is_some_and(|member| view.is_out_of_sync(member));
    let state = view.classify(name, position);
    let is_unsettled = match state {
        CopyState::Disputed | CopyState::Diverged => is_behind,
        CopyState::Unreadable => is_behind && view.may_dispute_absent_copy(),
        _ => false,
    };
    let is_disputed =
        (is_unsettled || view.history.evidence.disputed().contains(name)) && node.standing != Standing::Gone;
    let is_away = node.inventory().is_none() || listed.is_some_and(|copy| copy.position.is_none());
    if is_disputed && is_away {
        return Some(format!(
            "bring {name} and its drive back, or give the copy up with `sealblk node remove` or `sealblk drive remove`"
        ));
    }
    if view.member_on(name).is_some() {
        if is_disputed && view.diverged().is_some() {
            return Some("choose between the diverged copies with `sealblk disk recover`".to_owned());
        }
        return is_disputed.then(|| "let that copy finish its resync".to_owned());
    }
    let would_be_deleted = state == CopyState::Disputed;
    would_be_deleted.then(|| format!("run `sealblk replica clean --given-up` on {name}, unless a guest misses data"))
}
