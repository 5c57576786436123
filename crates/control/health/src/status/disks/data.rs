//! Proves that no block of a volume is lost, that its scrub is not overdue, and that what a clone still needs is there.

use serde::{Deserialize, Serialize};

use super::SiteDisk;
use crate::limits::{SCRUB_EVERY_S, scrub_time_max_s};
use crate::problem::{Bytes, Problem, Seconds};
use crate::proof::Proof;
use admin::snapshots::now_s;
use model::{ImageFile, NodeName, OriginSource, Parent, ScrubClock};
use upkeep::Condition;

/// How often a disk is scrubbed, from the most often to never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scrubs {
    /// The time between two scrubs, in seconds.
    Every(u64),
    /// The schedule is off, or not known.
    #[default]
    Unscheduled,
}

/// The last scrub of a disk. Times are in seconds since 1970.
#[derive(Clone, Copy)]
pub enum LastScrub {
    Ended(u64),
    /// The disk has had none since it was made at this time.
    NoneSince(u64),
}

/// Proves the data of a volume. `prove_image` gives the word of the node that has the image behind an unfilled volume.
pub fn prove(disk: SiteDisk<'_>, scrubs: Scrubs, prove_image: impl FnOnce(&NodeName) -> Proof) -> Proof {
    let origin = disk.view.origin.as_ref().filter(|origin| !origin.is_filled());
    let of_origin = origin.map(|origin| match &origin.source {
        OriginSource::Parent(parent) => prove_parent(disk, parent),
        OriginSource::Image(ImageFile { node: Some(node), .. }) if !disk.is_cluster => prove_image(node),
        OriginSource::Image(image) => Problem::Unfilled { disk: disk.argument(), origin: image.path.clone() }.into(),
    });
    prove_blocks(disk, scrubs).and(of_origin)
}

fn prove_blocks(disk: SiteDisk<'_>, scrubs: Scrubs) -> Proof {
    let SiteDisk { site, view, health, .. } = disk;
    if health.wrong_bytes > 0 {
        return Problem::BlocksLost { disk: disk.argument(), size: Bytes(health.wrong_bytes) }.into();
    }
    let Some(first) = health.nodes_with(Condition::InSync).next() else {
        return Proof::unknown("no copy in sync answers");
    };
    if health.wanted < 2 && view.upkeep.sums != Some(true) {
        return Problem::NoChecksums { disk: disk.argument() }.into();
    }
    let copies = health.nodes_with(Condition::InSync).filter_map(|node| site.listed(node, view.volume));
    let Some(made_s) = copies.map(|copy| copy.made_s).min() else {
        return Problem::EarlierRelease.of(format!("node {first}")).into();
    };
    let ended_s = view.upkeep.scrub.unwrap_or_default().ended_s;
    let last = if ended_s >= made_s { LastScrub::Ended(ended_s) } else { LastScrub::NoneSince(made_s) };
    let remedy =
        format!("sealblk disk status {}    # a scrub needs `scrub-every`, and all copies in sync", disk.argument());
    last.prove(scrubs, view.size_bytes, remedy)
}

fn prove_parent(disk: SiteDisk<'_>, parent: &Parent) -> Proof {
    let mut views = disk.site.volumes.iter().map(|volume| &volume.view);
    let view =
        views.find(|view| view.volume == parent.volume && view.snapshots.iter().any(|snapshot| parent.is(snapshot)));
    let (Some(view), Some(count)) = (view, disk.health.origin) else {
        return Problem::OriginLost {
            disk: disk.argument(),
            reason: format!("the site has no snapshot {}", parent.name),
        }
        .into();
    };
    if count.in_sync == 0 {
        Proof::failed(format!("no copy of its origin {} answers", parent.name))
    } else if view.wrong_bytes() > 0 {
        Proof::unknown(format!("its origin {} has lost blocks", parent.name))
    } else if count.wanted < disk.health.wanted {
        let origin = format!("the {} of {}", manager::words::copies(count.wanted), parent.name);
        Problem::Unfilled { disk: disk.argument(), origin }.into()
    } else {
        Proof::proven("its parent is there")
    }
}

impl Scrubs {
    pub fn of(every_s: Option<u64>) -> Scrubs {
        every_s.map_or(Scrubs::Unscheduled, Scrubs::Every)
    }
}

impl LastScrub {
    /// Proves that the scrub of a disk without known damage is not overdue.
    pub fn prove(self, scrubs: Scrubs, size_bytes: u64, remedy: String) -> Proof {
        let (LastScrub::Ended(time_s) | LastScrub::NoneSince(time_s)) = self;
        let every_s = if let Scrubs::Every(every_s) = scrubs { every_s } else { SCRUB_EVERY_S };
        let clock = ScrubClock { now_s: now_s(), every_s: every_s.saturating_add(scrub_time_max_s(size_bytes)) };
        let age = Seconds(clock.now_s.saturating_sub(clock.credible(time_s)));
        match (self, scrubs) {
            (_, Scrubs::Every(_)) if age.0 > clock.every_s => Problem::ScrubOverdue { age, remedy }.into(),
            (_, Scrubs::Unscheduled) if age.0 > clock.every_s => Problem::NoScrub { age, remedy }.into(),
            (LastScrub::Ended(_), _) => Proof::proven("no block is lost, and the last scrub ended").at(time_s),
            (LastScrub::NoneSince(_), _) => {
                Proof::proven("no block is known to be lost, and no scrub is due, as it was made").at(time_s)
            }
        }
    }
}
