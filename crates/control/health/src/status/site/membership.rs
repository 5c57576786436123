//! The problems of this host's place in its site.

use super::SiteState;
use crate::problem::Problem;
use crate::problem::remedies::{AS_ROOT, invitation, own_invitation};
use host_disks::Root;
use manager::site::Standing;
use site_setup::SiteFiles;
use site_setup::record::{HostRecord, Stage};

/// The reason why this host cannot ask its site: it is removed, or has lost its address.
pub fn exclusion() -> Option<Problem> {
    let HostRecord { node, is_removed, .. } = HostRecord::member(&SiteFiles::new(&Root::new("/"))).ok()?;
    if is_removed {
        return Some(Problem::HostExcluded { invitation: own_invitation(&node) });
    }
    if node.address.is_local() {
        return None;
    }
    let new =
        node.address.local_neighbor().map_or("\"$(hostname -I | cut -d ' ' -f 1)\"".to_owned(), |ip| ip.to_string());
    Some(Problem::AddressLost { old: node.address.to_string(), new })
}

/// Finds a command for this host's place in its site that has not ended, and a host that the site has given up.
pub fn judge(state: Option<&SiteState>) -> Option<Problem> {
    let HostRecord { node, stage, .. } = match HostRecord::read(&SiteFiles::new(&Root::new("/"))) {
        Ok(record) => record?,
        Err(error) => return Some(Problem::unseen(error, AS_ROOT)),
    };
    if let Some(command) = stage.unfinished_command() {
        let remedy = match stage {
            Stage::Founding => format!("sealblk site init {} {}    # as before", node.name, node.address),
            Stage::Joining => format!("{}; add --storage-only if you did before", invitation(&node, "")),
            _ => format!("sealblk site {command}    # as before"),
        };
        return Some(Problem::SetupInterrupted { remedy });
    }
    let own = state?.reading.site.nodes.get(&node.name);
    let is_excluded = own.is_none_or(|own| matches!(own.standing, Standing::Gone | Standing::Unlisted));
    is_excluded.then(|| Problem::HostExcluded { invitation: own_invitation(&node) })
}
