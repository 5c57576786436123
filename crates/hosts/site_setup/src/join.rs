//! Makes this host a node of the site that has invited it.
//!
//! The join itself never changes the members of etcd. It starts the [service](crate::tend) that does.

use std::path::Path;
use std::slice;

use crate::checks::{check_host, check_no_other_node};
use crate::disks::{self, Refresh};
use crate::error::of_file;
use crate::invitation::Invitation;
use crate::leave::{move_aside, moved_aside};
use crate::local_etcd::LocalEtcd;
use crate::memory::Memory;
use crate::node::{client_urls_in, view_of};
use crate::record::{HostRecord, Stage};
use crate::roster::Roster;
use crate::secrets::certificate_paths;
use crate::{
    SiteError, SiteFiles, SiteNode, earlier_hosts, files, install, messenger, reach, relocate, rotate, stand_in, trust,
};
use crypto::xts::XtsKey;
use host_disks::{Host, wrapping};
use keys::KeyError;
use keys::ring::{KeyId, load_key};
use manager::options::EtcdOptions;
use manager::site::detached::Detached;
use manager::site::hosts::HostSite;
use manager::wrapped_keys::load_ring;
use manager::{ManagerError, VolumeOptions};
use process::durable::remove_durably;
use tls::certificate::Certificate;
use view_store::site::RecordKind;

/// Sets this host up as the node that an invitation names, or finishes an interrupted attempt. A host that is that
/// node already gets the invitation's certificate and address.
pub fn join(host: &Host, invitation: &Invitation) -> Result<(), SiteError> {
    host.systemd.check_running()?;
    let node = &invitation.node;
    let files = SiteFiles::new(&host.root);
    let lock = files.lock()?;
    if let Some(notice) = &invitation.theft {
        notice.accept(host, invitation)?;
        drop(lock);
        return Ok(install::service(host, "sealblk-site").restart()?);
    }
    stand_in::withdraw(host)?;
    let earlier = check_host(host, node, "join")?;
    let new_authority = new_authority(&files, invitation, earlier.as_ref())?;
    let member = earlier.filter(|record| record.stage == Stage::Member);
    let new_key = new_wrapping_key(&files, invitation, member.is_some())?;
    // A member does not ask etcd without need, as its majority may depend on the new certificate.
    let asks_site = member.is_none() || new_key.is_some();
    let roster = try_certificate(&files, invitation, asks_site)?;
    if let Some(roster) = &roster {
        check_fits_site(&files, invitation, roster, member.as_ref())?;
    }
    if let Some(record) = &member
        && record.node != *node
        && !asks_site
    {
        relocate::check_new_address(host, &record.node, node, &[])?;
    }
    if member.is_none() {
        HostRecord::new(node, Stage::Joining).write(&files)?;
        LocalEtcd::new(host, node).provide_unit()?;
    }

    if let Some(authority) = &new_authority {
        // An authority that is left would keep the invitation's from being written.
        move_aside(&files.authority())?;
        trust::set(&files, slice::from_ref(authority))?;
    }
    install::install_certificate(&files, &invitation.certificate)?;
    if new_authority.is_some() {
        // The replica would read its new certificate only after the join has tried it.
        install::service(host, "sealblk-replica").restart()?;
    }
    remove_durably(&files.told_authority()).map_err(of_file(&files.told_authority()))?;
    Memory::change(&files, |memory| {
        memory.signing = memory.signing.take().or_else(|| invitation.signing.clone());
        memory.storage_only.extend(invitation.storage_only.iter().cloned());
    })?;
    wrapping::stolen::note_missed_thefts(host, &invitation.stolen_keys, &former_wrapping_keys(&files))?;
    if let Some(keys) = &invitation.keys {
        keys.write(&files, &invitation.certificate.authority)?;
    }
    if let Some(key) = &new_key {
        wrapping::replace(host, key)?;
        log::warn!("this host's own wrapping key gives way to the site's: the site's saved file opens its disks soon");
    }
    let etcd = LocalEtcd::new(host, node);
    let generation =
        member.as_ref().map_or(invitation.generation, |record| record.generation.max(invitation.generation));
    match &member {
        Some(record) if record.generation < generation => {
            etcd.vacate()?;
            disks::order(host, Refresh::ReloadOrRestart)?;
            install::write_defaults(&files, &invitation.view)?;
        }
        Some(record) if invitation.generation < record.generation && install::view_in_defaults(&files)?.is_some() => {}
        _ => install::write_defaults(&files, &with_known_members(&files, &invitation.view)?)?,
    }
    match member {
        Some(record) if record.node != *node => _ = relocate::move_own_services(host, record, slice::from_ref(node))?,
        Some(_) => {}
        None => {
            roster.iter().try_for_each(|roster| earlier_hosts::note(host, roster, invitation))?;
            etcd.take_over()?;
            install::write_replica_settings(&files, node)?;
            mark_orphans(host, node)?;
        }
    }
    install::enter_node(host, node, invitation.zone.as_ref())?;
    HostRecord { generation, ..HostRecord::new(node, Stage::Member) }.write(&files)?;
    drop(lock);
    install::start_services(host)
}

/// The wrapping keys that this host has had before it left a site.
fn former_wrapping_keys(files: &SiteFiles) -> Vec<KeyId> {
    let present = files.wrapping_key();
    let keys = moved_aside(&present).filter_map(|file| load_key(&file).ok());
    keys.map(|key| KeyId::of(&key)).collect()
}

/// Marks the volumes that an earlier host of this node has served, so that the status names them until a host has them.
fn mark_orphans(host: &Host, node: &SiteNode) -> Result<(), SiteError> {
    let mut site = HostSite::open(&install::options_of_services(host)?)?;
    let detached = Detached::read(site.store())?;
    for view in site.store().views()?.views {
        if view.home_node() == Some(&node.name) && !view.is_deleted() && !view.is_kept && !detached.has(&view) {
            site.store().put(RecordKind::Orphan, &view.volume.to_string(), b"{}")?;
        }
    }
    Ok(())
}

/// Adds the members of etcd that this host knows to those of an invitation, which may be old.
fn with_known_members(files: &SiteFiles, invited: &str) -> Result<String, SiteError> {
    let mut urls = client_urls_in(invited);
    if let Some(known) = install::view_in_defaults(files)? {
        urls.extend(client_urls_in(&known));
    }
    Ok(view_of(urls))
}

/// The invitation's authority, if a recovery has put it in the place of this host's. Fails for the authority of another site.
fn new_authority(
    files: &SiteFiles,
    invitation: &Invitation,
    record: Option<&HostRecord>,
) -> Result<Option<Certificate>, SiteError> {
    let other_site = || SiteError::OtherSite { file: certificate_paths(&files.certificate()).ca };
    let trusted = trust::trusted(files)?;
    if trusted.is_empty() {
        return Ok(None);
    }
    let invited = Certificate::parse(&invitation.certificate.authority).ok_or_else(other_site)?;
    if trusted.iter().any(|authority| authority.key_id == invited.key_id) {
        return Ok(None);
    }
    let is_later = record.is_some_and(|record| record.generation < invitation.generation);
    if messenger::has_named(files, &invited)? || is_later && has_wrapping_key_of(files, invitation)? {
        return Ok(Some(invited));
    }
    Err(other_site())
}

fn has_wrapping_key_of(files: &SiteFiles, invitation: &Invitation) -> Result<bool, SiteError> {
    let (Some(keys), Ok(ring)) = (&invitation.keys, load_ring(&files.wrapping_key())) else { return Ok(false) };
    Ok(ring.id() == KeyId::of(&keys.parse_wrapping_key()?))
}

/// The invitation's wrapping key, if it has to replace this host's. That is so for a host that has run disks alone, and for a
/// removed host that has missed a rotation.
fn new_wrapping_key(files: &SiteFiles, invitation: &Invitation, is_member: bool) -> Result<Option<XtsKey>, SiteError> {
    let file = files.wrapping_key();
    if !files::exists(&file)? {
        return Ok(None);
    }
    let Some(keys) = &invitation.keys else {
        // The host would wrap the keys of the site's disks under a key that no other host has.
        return if is_member { Ok(None) } else { Err(SiteError::ForeignFile { path: file }) };
    };
    let key = keys.parse_wrapping_key()?;
    match load_ring(&file) {
        Ok(ring) if ring.has(KeyId::of(&key)) => Ok(None),
        Ok(_) => Ok(Some(key)),
        Err(error @ ManagerError::WrappingKey(KeyError::Locked { .. })) => Err(error.into()),
        Err(_) => Err(SiteError::OtherWrappingKey { file }),
    }
}

/// Fails unless the site has room for the invited node, and still has the invitation's wrapping key. A `member` is here to
/// replace its own key, which only a removed one may.
fn check_fits_site(
    files: &SiteFiles,
    invitation: &Invitation,
    roster: &Roster,
    member: Option<&HostRecord>,
) -> Result<(), SiteError> {
    let name = &invitation.node.name;
    match member {
        None => check_no_other_node(&roster.nodes, &invitation.node)?,
        // A host that was off has not heard of its removal.
        Some(record) if record.is_removed || !roster.present().any(|present| present == name) => {}
        Some(_) => return Err(SiteError::OtherWrappingKey { file: files.wrapping_key() }),
    }
    let Some(keys) = &invitation.keys else { return Ok(()) };
    // The other hosts would take a key that replaces theirs on this host for a new one.
    if rotate::is_retired(roster, name, KeyId::of(&keys.parse_wrapping_key()?)) {
        return Err(SiteError::OutdatedInvitation);
    }
    Ok(())
}

/// Fails unless the invitation's certificate is valid by this host's clock. With `asks_site`, reads the site's etcd with it,
/// and fails if another host does not reach the invited address.
fn try_certificate(files: &SiteFiles, invitation: &Invitation, asks_site: bool) -> Result<Option<Roster>, SiteError> {
    let dir = files.trial_certificate();
    files::remove_folder(&dir)?;
    let tried = try_certificate_in(&dir, invitation, asks_site);
    files::remove_folder(&dir)?;
    tried
}

fn try_certificate_in(dir: &Path, invitation: &Invitation, asks_site: bool) -> Result<Option<Roster>, SiteError> {
    invitation.certificate.write(dir, None)?;
    let tls = certificate_paths(dir);
    let etcd = EtcdOptions {
        ca: Some(tls.ca.clone()),
        cert: Some(tls.cert.clone()),
        key: Some(tls.key.clone()),
        prefix: None,
    };
    let view = invitation.view.parse().map_err(ManagerError::usage)?;
    let options = VolumeOptions { view: Some(view), tls: Some(tls), etcd, ..VolumeOptions::default() };
    let configs = options.certificate()?.current();
    if !asks_site {
        return Ok(None);
    }
    let dump = install::membership(&options)?.database().dump(None);
    let dump = dump.map_err(|error| SiteError::Unreachable(Box::new(error.into())))?;
    let roster = Roster::of(dump.unwrap_or_default())?;
    reach::check(&invitation.node, &roster, &[], &configs)?.warn(&invitation.node.address);
    Ok(Some(roster))
}
