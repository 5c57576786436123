//! The wrapped key beside the view of a replicated volume. With it, every host with the wrapping key can serve the volume.
//!
//! A record stays until its volume is destroyed, so a deleted parent keeps its record while clones need it. A new
//! record and a deletion meet without a lock. One process stores the record and then reads the view. The other stores
//! the view and then reads the records. So at least one of the two removes the record.

use std::collections::BTreeSet;
use std::time::Duration;

use uuid::Uuid;

use super::{Unwrapped, ring_of};
use crate::deeds::{self, Registry};
use crate::{Handle, Kind, ManagerError, Replicated, VolumeOptions};
use crypto::derive::{WriterKey, writer_public_key};
use crypto::xts::XtsKey;
use keys::ring::KeyRing;
use keys::wrapped::WrappedKey;
use view_store::site::{RecordKind, SiteRecord, SiteStore};
use volume::Volume;

/// Loads a volume's key from its record. `None` if this host has no wrapping key, or the volume has no record.
pub fn load(options: &VolumeOptions, volume: Uuid) -> Result<Option<XtsKey>, ManagerError> {
    let Some(mut keys) = WrappedKeys::open(options)? else { return Ok(None) };
    Ok(keys.get_with_loaded(volume)?.map(|found| found.key))
}

/// Whether the site has any wrapped key.
pub fn has_records(options: &VolumeOptions) -> Result<bool, ManagerError> {
    let Some(mut site) = site_of(options)? else { return Ok(false) };
    Ok(!site.list(RecordKind::Key)?.is_empty())
}

/// Stores the record of a volume that has none.
pub(super) fn store_if_missing(
    volume: &Handle,
    replicated: &Replicated,
    serial: Option<&str>,
) -> Result<(), ManagerError> {
    let Some(mut keys) = WrappedKeys::open(replicated.options())? else { return Ok(()) };
    if keys.site.get(RecordKind::Key, &replicated.id.to_string())?.is_some() {
        return Ok(());
    }
    store(volume, replicated, serial)
}

/// Stores the record of a volume, unless it has one with a key.
pub(super) fn store(volume: &Handle, replicated: &Replicated, serial: Option<&str>) -> Result<(), ManagerError> {
    let Some(mut keys) = WrappedKeys::open(replicated.options())? else { return Ok(()) };
    if keys.read(replicated.id)?.is_some() {
        return Ok(());
    }
    let view = replicated.store().read()?;
    if view.is_deleted() {
        return Ok(());
    }
    let Some(key) = volume.key()? else { return Ok(()) };
    // Checks the key.
    Volume::elsewhere(replicated.superblock(ANSWER_TIME)?, Some(key))?;
    keys.put(replicated, key, serial)
}

/// Whether a volume has a record with a key.
pub(super) fn has_record(replicated: &Replicated) -> Result<bool, ManagerError> {
    let Some(mut site) = site_of(replicated.options())? else { return Ok(false) };
    let record = site.get(RecordKind::Key, &replicated.id.to_string())?;
    Ok(record.is_some_and(|content| !WrappedKey::is_withdrawn(&content)))
}

/// Replaces the record of a volume by one without a key. The hosts would restore a record that is missing.
pub(super) fn withdraw(volume: &Handle, replicated: &Replicated) -> Result<(), ManagerError> {
    Volume::elsewhere(replicated.superblock(ANSWER_TIME)?, volume.key()?)?;
    let Some(mut site) = site_of(replicated.options())? else { return Ok(()) };
    let record = WrappedKey::withdrawn().render();
    if let (Some(mut registry), Some(key)) = (Registry::of_host(replicated.options())?, volume.key()?) {
        registry.sign_key_record(&replicated.store().read()?, &WriterKey::derive(key, replicated.id)?, &record)?;
    }
    Ok(site.put(RecordKind::Key, &replicated.id.to_string(), &record)?)
}

/// Removes the keys and the other records of all destroyed volumes of the site. This needs no wrapping key.
///
/// The record of a volume without a view stays, because a lost view can be restored. So does one whose deed denies the deletion.
pub fn remove_of_destroyed(options: &VolumeOptions) -> Result<(), ManagerError> {
    remove_records(options, None)
}

/// As [`remove_of_destroyed`], whatever the deed of the volume `given_up` says.
fn remove_records(options: &VolumeOptions, given_up: Option<Uuid>) -> Result<(), ManagerError> {
    let Some(mut site) = site_of(options)? else { return Ok(()) };
    let mut records = Vec::new();
    for kind in RecordKind::OF_VOLUMES {
        records.extend(site.list(kind)?.into_iter().map(|record| (kind, record.name)));
    }
    if records.is_empty() {
        return Ok(());
    }
    let mut views = site.views()?.views;
    let mut statements = deeds::statements(&mut *site)?;
    statements.retain(|volume, _| Some(*volume) != given_up);
    views.retain(|view| !statements.get(&view.volume).is_some_and(|signed| signed.contradicts_deletion(view)));
    let destroyed: BTreeSet<String> =
        views.iter().filter(|view| view.is_deleted()).map(|view| view.volume.to_string()).collect();
    for (kind, name) in records.iter().filter(|(_, name)| destroyed.contains(name)) {
        site.remove(*kind, name)?;
    }
    Ok(())
}

/// Calls [`remove_of_destroyed`] after a step that may have destroyed a volume or its parents. That step has taken
/// effect, so a failure is only a warning.
pub fn remove_of_destroyed_or_warn(volume: &Handle) {
    let Ok(Kind::Copies(replicated)) = volume.kind() else { return };
    if let Err(error) = remove_records(replicated.options(), Some(replicated.id)) {
        let id = replicated.id;
        log::warn!("the wrapped key of a deleted volume may be left: {error}. Run `sealblk disk gc {id}`");
    }
}

/// The wrapped keys of a site, with the key that opens them.
pub struct WrappedKeys {
    site: Box<dyn SiteStore>,
    ring: KeyRing,
    options: VolumeOptions,
}

impl WrappedKeys {
    /// Loads the wrapping key. `None` if the defaults name none, or if the view is in no folder and in no etcd.
    pub fn open(options: &VolumeOptions) -> Result<Option<WrappedKeys>, ManagerError> {
        if options.defaults.is_none() {
            return Ok(None);
        }
        let Some(site) = site_of(options)? else { return Ok(None) };
        Ok(ring_of(options)?.map(|ring| WrappedKeys { site, ring, options: options.clone() }))
    }

    /// Adds the [loaded keys](KeyRing::with_loaded), whose records a rotation includes.
    pub fn with_loaded(self) -> Result<WrappedKeys, ManagerError> {
        Ok(WrappedKeys { ring: self.ring.with_loaded().map_err(ManagerError::WrappingKey)?, ..self })
    }

    /// Reads and opens the record of a volume. `None` if the volume has no record.
    pub fn get(&mut self, volume: Uuid) -> Result<Option<Unwrapped>, ManagerError> {
        let Some(content) = self.read(volume)? else { return Ok(None) };
        let found = open(&self.ring, volume, &content)?;
        match Registry::of_host(&self.options)? {
            Some(mut registry) => with_signed_serial(found, volume, &mut registry).map(Some),
            None => Ok(Some(found)),
        }
    }

    /// As [`get`](Self::get), also with the [loaded keys](KeyRing::with_loaded). The serial number is not checked.
    pub fn get_with_loaded(&mut self, volume: Uuid) -> Result<Option<Unwrapped>, ManagerError> {
        let Some(content) = self.read(volume)? else { return Ok(None) };
        if let Ok(found) = self.ring.open(volume, &content) {
            return Ok(Some(found));
        }
        let ring = KeyRing::load(&self.ring.file).and_then(KeyRing::with_loaded).map_err(ManagerError::WrappingKey)?;
        open(&ring, volume, &content).map(Some)
    }

    /// Waits until this host's drive has the record of a volume, in a site that signs. Returns false if that takes too long.
    pub fn await_on_drive(&mut self, volume: Uuid) -> Result<bool, ManagerError> {
        deeds::await_key_on_drive(&self.options, volume, |record| self.ring.open(volume, record).is_ok())
    }

    /// Whether a user has withdrawn the wrapped key of a volume.
    pub fn is_withdrawn(&mut self, volume: Uuid) -> Result<bool, ManagerError> {
        let record = self.site.get(RecordKind::Key, &volume.to_string())?;
        Ok(record.is_some_and(|content| WrappedKey::is_withdrawn(&content)))
    }

    /// The keys of all volumes whose records open.
    pub fn all(&mut self) -> Result<Vec<(Uuid, XtsKey)>, ManagerError> {
        let open = |record: SiteRecord| {
            let volume = record.name.parse().ok()?;
            Some((volume, self.ring.open(volume, &record.content).ok()?.key))
        };
        Ok(self.site.list(RecordKind::Key)?.into_iter().filter_map(open).collect())
    }

    /// The volumes whose records do not open.
    pub fn unopened(&mut self) -> Result<Vec<Uuid>, ManagerError> {
        let unopened = |record: SiteRecord| {
            let volume = record.name.parse().ok()?;
            let is_fine = WrappedKey::is_withdrawn(&record.content) || self.ring.open(volume, &record.content).is_ok();
            (!is_fine).then_some(volume)
        };
        Ok(self.site.list(RecordKind::Key)?.into_iter().filter_map(unopened).collect())
    }

    /// Creates or replaces the record of a volume. The caller has checked that `key` opens the volume.
    pub fn put(&mut self, volume: &Replicated, key: &XtsKey, serial: Option<&str>) -> Result<(), ManagerError> {
        self.warn_if_foreign()?;
        let name = volume.id.to_string();
        let record = self.ring.wrap(volume.id, key, serial);
        if let Some(mut registry) = Registry::of_host(&self.options)? {
            registry.sign_key_record(&volume.store().read()?, &WriterKey::derive(key, volume.id)?, &record)?;
        }
        self.site.put(RecordKind::Key, &name, &record)?;
        if volume.store().read()?.is_deleted() {
            self.site.remove(RecordKind::Key, &name)?;
        }
        Ok(())
    }

    /// Wraps all records anew that only an earlier wrapping key opens. The caller then calls [`remove_of_destroyed`], as a
    /// volume may be destroyed meanwhile.
    pub fn rewrap(&mut self) -> Result<(), ManagerError> {
        for record in self.rewrapped()? {
            self.site.put(RecordKind::Key, &record.name, &record.content)?;
        }
        // Until then the drives keep the earlier records as spares.
        self.sign_records()
    }

    /// Signs each record that opens, as after a rotation or an upgrade.
    pub fn sign_records(&mut self) -> Result<(), ManagerError> {
        let Some(mut registry) = Registry::of_host(&self.options)? else { return Ok(()) };
        let records = self.site.list(RecordKind::Key)?;
        let statements = deeds::statements(&mut *self.site)?;
        for view in self.site.views()?.views.iter().filter(|view| !view.is_deleted()) {
            let name = view.volume.to_string();
            let Some(record) = records.iter().find(|record| record.name == name) else { continue };
            let is_signed = statements.get(&view.volume).is_some_and(|signed| signed.names_key_record(&record.content));
            // A person may have withdrawn the key since the list was read.
            if !is_signed
                && let Some(mut content) = self.read(view.volume)?
                && let Ok(found) = self.ring.open(view.volume, &content)
            {
                let stored_serial = found.serial.clone();
                let found = with_signed_serial(found, view.volume, &mut registry)?;
                if found.serial != stored_serial {
                    log::warn!("the serial number of volume {name} was changed without its key, and is stored again");
                    content = self.ring.wrap(view.volume, &found.key, found.serial.as_deref());
                    self.site.put(RecordKind::Key, &name, &content)?;
                }
                registry.sign_key_record(view, &WriterKey::derive(&found.key, view.volume)?, &content)?;
            }
        }
        Ok(())
    }

    /// Whether only an earlier wrapping key opens some record.
    pub fn has_outdated(&mut self) -> Result<bool, ManagerError> {
        Ok(!self.rewrapped()?.is_empty())
    }

    /// The records that should replace the outdated ones.
    fn rewrapped(&mut self) -> Result<Vec<SiteRecord>, ManagerError> {
        let mut records = Vec::new();
        for SiteRecord { name, content } in self.site.list(RecordKind::Key)? {
            let Ok(volume) = name.parse() else { continue };
            let unopened = |source| ManagerError::WrappedKey { volume, file: self.ring.file.clone(), source };
            records.extend(
                self.ring.rewrap(volume, &content).map_err(unopened)?.map(|content| SiteRecord { name, content }),
            );
        }
        Ok(records)
    }

    /// Warns if the site has records and this host's wrapping key opens none. Otherwise the mistake would show only
    /// once this host is lost.
    fn warn_if_foreign(&mut self) -> Result<(), ManagerError> {
        let mut records = self.site.list(RecordKind::Key)?;
        records.retain(|record| !WrappedKey::is_withdrawn(&record.content));
        for record in &records {
            if let Ok(volume) = record.name.parse()
                && self.ring.open(volume, &record.content).is_ok()
            {
                return Ok(());
            }
        }
        if !records.is_empty() {
            let file = self.ring.file.display();
            log::warn!("{file} opens none of the site's wrapped keys: check that all hosts have the same wrapping key");
        }
        Ok(())
    }

    fn read(&mut self, volume: Uuid) -> Result<Option<Vec<u8>>, ManagerError> {
        let record = self.site.get(RecordKind::Key, &volume.to_string())?;
        Ok(record.filter(|content| !WrappedKey::is_withdrawn(content)))
    }
}

/// Replaces the serial number of a record by the one that the volume's key has signed, if the deed names any record.
fn with_signed_serial(found: Unwrapped, volume: Uuid, registry: &mut Registry) -> Result<Unwrapped, ManagerError> {
    match registry.statement(volume, Some(writer_public_key(&found.key, volume)))? {
        Some(signed) if signed.key_record.is_some() => Ok(Unwrapped { serial: signed.serial, ..found }),
        _ => Ok(found),
    }
}

fn open(ring: &KeyRing, volume: Uuid, content: &[u8]) -> Result<Unwrapped, ManagerError> {
    ring.open(volume, content).map_err(|source| ManagerError::WrappedKey { volume, file: ring.file.clone(), source })
}

/// The store of the site that the options or the host's defaults name.
pub fn site_of(options: &VolumeOptions) -> Result<Option<Box<dyn SiteStore>>, ManagerError> {
    if let Some(place) = &options.view {
        return Ok(place.site(&options.etcd));
    }
    let options = options.clone().with_default_view()?;
    let Some(place) = &options.view else { return Ok(None) };
    Ok(place.site(&options.etcd))
}

/// How long a node may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(10);
