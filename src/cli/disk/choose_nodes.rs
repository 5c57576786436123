//! Chooses the nodes for the copies of a new disk, for `disk add --copies`.

use uuid::Uuid;

use crate::cli::{CliError, disk_args};
use manager::upkeep::Standing;
use manager::upkeep::hosts::HostSite;
use manager::upkeep::placement::{Candidate, spread};
use model::{DiskName, NewMember};

/// Chooses `count` of the site's nodes: this host first, and then by zone and free space. Fails if fewer nodes can take
/// a copy now, or if a volume of the site has the disk's name.
pub fn choose_nodes(disk: &DiskName, volume: Uuid, count: usize) -> Result<Vec<NewMember>, CliError> {
    let refusal = |reason| CliError::NotAdded { name: disk.clone(), reason };
    let options = disk_args::options().with_defaults()?;
    let host = options.host()?;
    let mut reading = HostSite::open(&options)?.read()?;
    for other in &reading.site.volumes {
        let view = &other.view;
        if view.name.as_ref() == Some(disk) && !view.is_deleted() && !view.is_kept {
            let id = view.volume;
            return Err(refusal(format!(
                "volume {id} has that name: choose another one, or see `sealblk disk attach`"
            )));
        }
    }
    // The other nodes need not be asked.
    reading.site.nodes.retain(|_, node| node.standing == Standing::Open);
    reading.site.survey(&host.tls.current());

    let mut candidates = Vec::new();
    let mut unfit = String::new();
    for (name, node) in &reading.site.nodes {
        match node.room_for_new_volume() {
            Ok(_) if *name == host.node => {
                candidates.push(Candidate { member: node.as_member(name), weight: f64::INFINITY });
            }
            Ok(bytes) => candidates.push(Candidate { member: node.as_member(name), weight: bytes as f64 }),
            Err(why) => unfit += &format!("; {name} {why}"),
        }
    }
    if candidates.len() < count {
        return Err(refusal(format!(
            "only {} of the site's nodes can take a copy, and --copies asks for {count}{unfit}: see \
             `sealblk node list` and `sealblk node add`",
            candidates.len()
        )));
    }
    Ok(spread(candidates, volume, count))
}
