//! Makes the invitation of a host.
//!
//! The site notes which nodes were invited for storage only. So the invitation that renews the certificate of such a node
//! does not bring it the keys by mistake.

use std::time::{Duration, Instant};

use crate::checks::check_no_other_node;
use crate::host_state::HostState;
use crate::invitation::Invitation;
use crate::memory::Memory;
use crate::record::HostRecord;
use crate::secrets::{self, NodeCertificate, SiteKeys};
use crate::theft::{self, Notice};
use crate::{SiteError, SiteFiles, SiteNode, install, replace_ca};
use host_disks::Host;
use host_disks::wrapping::stolen::StolenKeys;
use manager::site::hosts::HostSite;
use manager::{ManagerError, defaults, settings};
use model::{NodeName, Zone};
use replication_io::transport;
use tls::certificate::Certificate;
use view_store::site::{NodeRecord, NodeState, RecordKind};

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
    let generation = HostRecord::member(&files)?.generation;
    // A second theft under that name could not be told from the first.
    if let Some(node) = theft::unanswered(&files)?.filter(|stolen| *stolen == request.node.name) {
        return Err(SiteError::TheftUnanswered { node });
    }
    let authority = secrets::read_authority(&files)?;
    let mut site = HostSite::open(&install::options_of_services(host)?)?;
    let certificate = NodeCertificate::issue(&authority, &request.node)?;
    let role = match site.nodes() {
        Ok(mut nodes) => {
            let is_new = nodes.get(&request.node.name).is_none_or(|known| known.state == NodeState::Removed);
            if is_new && site.store().get(RecordKind::Site, replace_ca::RECORD)?.is_some() {
                return Err(SiteError::AuthorityChanges);
            }
            nodes.retain(|name, known| *name != request.node.name || answers(host, name, known));
            check_no_other_node(&nodes, &request.node)?;
            if !is_new {
                note_serial(&mut site, &request.node.name, &certificate)?;
            }
            settle_role(&files, &mut site, &request)?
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
    let memory = Memory::read(&files)?;
    let theft = Notice::of(&memory);
    let stolen_keys = StolenKeys::of(host)?.wrapping;
    let keys = if role == Role::StorageOnly { None } else { Some(SiteKeys::read(&files, &authority)?) };
    Ok(Invitation {
        node: request.node,
        zone: request.zone,
        view,
        generation,
        certificate,
        keys,
        theft,
        stolen_keys,
        storage_only: memory.storage_only,
        signing: memory.signing,
    })
}

/// Adds a new certificate to those of a node of the site, so that the node's removal revokes it even if it is never used.
fn note_serial(site: &mut HostSite, node: &NodeName, certificate: &NodeCertificate) -> Result<(), SiteError> {
    let Some(mut state) = HostState::read(site.store(), node)? else { return Ok(()) };
    state.serials.extend(Certificate::parse(&certificate.certificate).map(|new| new.serial));
    state.store(site.store(), node)
}

/// Whether a node answers at the address in its record. If it does not, the node may have moved.
fn answers(host: &Host, name: &NodeName, record: &NodeRecord) -> bool {
    let Ok(Ok(tls)) = install::options_of_services(host).map(|options| options.certificate()) else { return true };
    transport::newest_version(&record.address, name, &tls.current(), Instant::now() + ANSWER_TIME).is_ok()
}

const ANSWER_TIME: Duration = Duration::from_secs(3);

/// Decides whether the host gets the keys, and notes that in the site.
fn settle_role(files: &SiteFiles, site: &mut HostSite, request: &InviteRequest) -> Result<Role, SiteError> {
    let node = &request.node.name;
    let Some(role) = request.role else {
        if site.is_storage_only(node)? || Memory::read(files)?.storage_only.contains(node) {
            return Err(SiteError::StorageOnly { node: node.clone() });
        }
        return Ok(Role::WithKeys);
    };
    site.note_storage_only(node, role == Role::StorageOnly)?;
    let _lock = files.lock()?;
    Memory::change(files, |memory| match role {
        Role::WithKeys => _ = memory.storage_only.remove(node),
        Role::StorageOnly => _ = memory.storage_only.insert(node.clone()),
    })?;
    Ok(role)
}
