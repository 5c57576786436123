//! Chooses the nodes for the copies of a new disk, for `disk add --copies`.

use uuid::Uuid;

use crate::{DiskError, Host};
use manager::site::Standing;
use manager::site::hosts::HostSite;
use manager::site::placement::{Openings, UnfitNode, spread};
use model::{DiskName, DriveClass, NewMember};

/// Why no nodes were chosen.
#[derive(Debug, thiserror::Error)]
pub enum PlacementRefusal {
    #[error("volume {volume} has that name: choose another one, or see `sealblk disk attach`")]
    NameTaken { volume: Uuid },
    #[error(
        "only {fit} of the site's nodes can take a copy, and the disk is to have {wanted}{}: see `sealblk node list` and \
         `sealblk node add`, or give fewer --copies, or --no-copies",
        list(.unfit)
    )]
    TooFewNodes { fit: usize, wanted: usize, unfit: Vec<UnfitNode> },
}

/// Chooses `count` of the site's nodes: this host first, and then by zone and free space. Drives that keep rotting
/// come last. Fails if fewer nodes can take a copy now, or if a volume of the site has the disk's name.
pub fn choose_nodes(
    host: &Host,
    disk: &DiskName,
    volume: Uuid,
    count: usize,
    class: &DriveClass,
) -> Result<Vec<NewMember>, DiskError> {
    let refusal = |reason| DiskError::NotPlaced { name: disk.clone(), reason };
    let options = host.options.clone().with_defaults()?;
    let this_node = options.host()?;
    let mut reading = HostSite::open(&options)?.read()?;
    for other in &reading.site.volumes {
        let view = &other.view;
        if crate::namesakes::has_name(view, disk.as_str()) {
            return Err(refusal(PlacementRefusal::NameTaken { volume: view.volume }));
        }
    }
    // The other nodes need not be asked.
    reading.site.nodes.retain(|_, node| node.standing == Standing::Open);
    reading.site.survey(&this_node.tls.current());

    let Openings { mut candidates, unfit } = Openings::of(&reading.site, class);
    if let Some(own) = candidates.iter_mut().find(|candidate| candidate.member.node == this_node.node) {
        own.weight = f64::INFINITY;
    }
    if candidates.len() < count {
        return Err(refusal(PlacementRefusal::TooFewNodes { fit: candidates.len(), wanted: count, unfit }));
    }
    Ok(spread(candidates, volume, count))
}

fn list(unfit: &[UnfitNode]) -> String {
    let mut text = String::new();
    for UnfitNode { name, why } in unfit {
        text += &format!("; {name} {why}");
    }
    text
}
