//! Proves that no block of a volume is lost, that its scrub is not overdue, and that what a clone still needs is there.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::SiteDisk;
use crate::limits::{SCRUB_EVERY_S, scrub_time_max_s};
use crate::problem::{Bytes, Problem, Seconds};
use crate::proof::Proof;
use admin::snapshots::now_s;
use model::{AcceptedBlocks, ImageFile, NodeName, OriginSource, Parent, ScrubClock, View};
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

/// Gives the word of a node on the image that an unfilled volume needs.
pub type ImageProver<'a> = dyn Fn(Uuid, &NodeName) -> Proof + 'a;

/// Proves the data of a volume.
pub fn prove(disk: SiteDisk<'_>, scrubs: Scrubs, prove_image: &ImageProver<'_>) -> Proof {
    let of_origin = unfilled_source(disk.view).map(|source| prove_source(disk, disk.view, source, prove_image));
    prove_blocks(disk, scrubs).and(of_origin)
}

fn unfilled_source(view: &View) -> Option<&OriginSource> {
    view.origin.as_ref().filter(|origin| !origin.is_filled()).map(|origin| &origin.source)
}

/// Proves the `source` of a `reader`, which is the disk itself or one of its ancestors.
fn prove_source(disk: SiteDisk<'_>, reader: &View, source: &OriginSource, prove_image: &ImageProver<'_>) -> Proof {
    match source {
        OriginSource::Parent(parent) => prove_ancestors(disk, parent, prove_image),
        OriginSource::Image(ImageFile { node: Some(node), .. }) if !disk.is_cluster() => {
            prove_image(reader.volume, node)
        }
        OriginSource::Image(image) => Problem::Unfilled { disk: disk.argument(), origin: image.path.clone() }.into(),
    }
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
    let births: Vec<u64> = copies.map(|copy| copy.made_s).collect();
    if births.is_empty() {
        return Problem::EarlierRelease.of(format!("node {first}")).into();
    }
    let Some(made_s) = births.into_iter().filter(|made_s| *made_s > 0).min() else {
        return Proof::unknown("no copy in sync can be opened");
    };
    let ended_s = view.upkeep.scrub.unwrap_or_default().ended_s;
    let last = if ended_s >= made_s { LastScrub::Ended(ended_s) } else { LastScrub::NoneSince(made_s) };
    let remedy = if disk.is_cluster() {
        format!("sealblk disk scrub {}", disk.argument())
    } else {
        format!("sealblk disk status {}    # a scrub needs `scrub-every`, and all copies in sync", disk.argument())
    };
    last.prove(scrubs, view.size_bytes, remedy).and(judge_accepted(&view.upkeep.accepted, disk.argument()))
}

/// Warns of blocks that were accepted without proof, for as long as their record lasts.
pub fn judge_accepted(accepted: &AcceptedBlocks, disk: String) -> Option<Problem> {
    let is_current = !accepted.is_empty() && !accepted.has_expired(now_s());
    is_current.then_some(Problem::BlocksUnproven { disk })
}

/// Proves the parent of an unfilled clone, and each further ancestor that the parent still reads.
fn prove_ancestors(disk: SiteDisk<'_>, parent: &Parent, prove_image: &ImageProver<'_>) -> Proof {
    let (Some(view), Some(count)) = (disk.site.view_with(parent), disk.health.origin) else {
        let reason = format!("the site has no snapshot {}", parent.name);
        let has_view = disk.site.volumes.iter().any(|volume| volume.view.volume == parent.volume);
        let recovery = match &parent.object {
            Some(object) if has_view => format!("disk recover kubernetes:{object}"),
            Some(_) => "site recover".to_owned(),
            None => format!("disk recover {}", parent.volume),
        };
        let remedy = format!(
            "sealblk {recovery}    # if no copy has it, `sealblk disk fill {} --without-origin` gives its data up",
            disk.argument()
        );
        return Problem::OriginLost { reason, remedy }.into();
    };
    let proof = if count.in_sync == 0 {
        Proof::failed(format!("no copy of its origin {} answers", parent.name))
    } else if view.wrong_bytes() > 0 {
        Proof::unknown(format!("its origin {} has lost blocks", parent.name))
    } else if view.wanted_copies() < disk.health.wanted {
        let origin = format!("the {} of {}", manager::words::copies(view.wanted_copies()), parent.name);
        if disk.is_cluster() && disk.site.is_in_use(disk.view) {
            Problem::BeingFilled { disk: disk.argument(), origin }.into()
        } else {
            Problem::Unfilled { disk: disk.argument(), origin }.into()
        }
    } else {
        Proof::proven("its parent is there")
    };
    // Each ancestor has a smaller depth, so this ends.
    let is_needed =
        |source: &&OriginSource| !matches!(source, OriginSource::Parent(next) if next.depth >= parent.depth);
    let next = unfilled_source(view).filter(is_needed);
    proof.and(next.map(|source| prove_source(disk, view, source, prove_image)))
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
