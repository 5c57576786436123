//! Makes the invitation of a host.
//!
//! The site notes which nodes were invited for storage only. So the invitation that renews the certificate of such a node
//! does not bring it the keys by mistake.

use crate::checks::check_no_other_node;
use crate::invitation::Invitation;
use crate::record::HostRecord;
use crate::secrets::{self, NodeCertificate, SiteKeys};
use crate::{SiteError, SiteFiles, SiteNode, install};
use host_disks::Host;
use manager::upkeep::hosts::HostSite;
use manager::{ManagerError, defaults, settings};
use model::Zone;

/// A request to invite a host.
pub struct InviteRequest {
    pub node: SiteNode,
    pub zone: Option<Zone>,
    /// `None` gives the keys to a node that is not noted as one for storage only, and fails for others.
    pub role: Option<Role>,
}

/// Whether a host gets the wrapping key and the authority's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    WithKeys,
    StorageOnly,
}

/// Makes an invitation with a new certificate.
pub fn invite(host: &Host, request: InviteRequest) -> Result<Invitation, SiteError> {
    let files = SiteFiles::new(&host.root);
    HostRecord::member(&files)?;
    let authority = secrets::read_authority(&files)?;
    let mut site = HostSite::open(&install::options_of_services(host)?)?;
    let role = match site.nodes() {
        Ok(nodes) => {
            check_no_other_node(&nodes, &request.node)?;
            settle_role(&mut site, &request)?
        }
        // The majority may depend on a host whose certificate has expired. The join makes the same check.
        Err(ManagerError::Views(error)) => {
            log::warn!("the site's nodes are not known: {error}");
            request.role.ok_or_else(|| SiteError::RoleUnknown { node: request.node.name.clone() })?
        }
        Err(error) => return Err(error.into()),
    };
    let defaults = defaults::read(&host.root.defaults())?;
    let view = settings::value(&defaults, "view").ok_or(SiteError::NoSite)?.to_owned();
    let certificate = NodeCertificate::issue(&authority, &request.node)?;
    let keys = if role == Role::StorageOnly { None } else { Some(SiteKeys::read(&files, &authority)?) };
    Ok(Invitation { node: request.node, zone: request.zone, view, certificate, keys })
}

/// Decides whether the host gets the keys, and notes that in the site.
fn settle_role(site: &mut HostSite, request: &InviteRequest) -> Result<Role, SiteError> {
    let node = &request.node.name;
    let Some(role) = request.role else {
        if site.is_storage_only(node)? {
            return Err(SiteError::StorageOnly { node: node.clone() });
        }
        return Ok(Role::WithKeys);
    };
    site.note_storage_only(node, role == Role::StorageOnly)?;
    Ok(role)
}
