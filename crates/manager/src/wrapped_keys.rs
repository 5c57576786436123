//! Keeps the keys of replicated volumes beside their views, wrapped under the site's wrapping key.
//!
//! The host's [defaults] name the wrapping key. Every host with that key can then serve every volume.
//!
//! A record stays until its volume is destroyed, so a deleted parent keeps its record while clones need it. A new
//! record and a deletion meet without a lock. One process stores the record and then reads the view. The other stores
//! the view and then reads the records. So at least one of the two removes the record.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use uuid::Uuid;

use crate::copies::lookup;
use crate::{Handle, Kind, ManagerError, Replicated, VolumeOptions, defaults, settings};
use crypto::xts::XtsKey;
use disk_format::Superblock;
use keys::KeySource;
use keys::wrapped::{UnwrapError, WrappedKey};
use model::View;
use view_store::site::{RecordKind, SiteStore};
use volume::Volume;

/// Loads a volume's key from its record. `None` if this host has no wrapping key, or the volume has no record.
pub fn load(options: &VolumeOptions, volume: Uuid) -> Result<Option<XtsKey>, ManagerError> {
    let Some(mut keys) = WrappedKeys::open(options)? else { return Ok(None) };
    Ok(keys.get(volume)?.map(|found| found.key))
}

/// Stores the key of a replicated disk, if this host has a wrapping key and the volume has no record yet.
pub fn store_if_missing(volume: &Handle) -> Result<(), ManagerError> {
    let serial = volume.disk().and_then(|disk| settings::value(&disk.settings, "serial"));
    store_with_serial_if_missing(volume, serial)
}

/// As [`store_if_missing`], for a volume that no disk's settings name yet.
pub(crate) fn store_with_serial_if_missing(volume: &Handle, serial: Option<&str>) -> Result<(), ManagerError> {
    let Kind::Copies(replicated) = volume.kind()? else { return Ok(()) };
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
    Volume::elsewhere(superblock_of(replicated, &view)?, Some(key))?;
    keys.put(replicated, key, serial)
}

/// Removes the keys and the other records of all destroyed volumes of the site. This needs no wrapping key.
///
/// The record of a volume without a view stays, because a lost view can be restored.
pub fn remove_of_destroyed(options: &VolumeOptions) -> Result<(), ManagerError> {
    let Some(mut site) = site_of(options)? else { return Ok(()) };
    let mut records = Vec::new();
    for kind in RecordKind::OF_VOLUMES {
        records.extend(site.list(kind)?.into_iter().map(|record| (kind, record.name)));
    }
    if records.is_empty() {
        return Ok(());
    }
    let views = site.views()?.views;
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
    if let Err(error) = remove_of_destroyed(replicated.options()) {
        let id = replicated.id;
        log::warn!("the wrapped key of a deleted volume may be left: {error}. Run `sealblk disk gc {id}`");
    }
}

/// The wrapped keys of a site, with the key that opens them.
pub struct WrappedKeys {
    site: Box<dyn SiteStore>,
    wrapping_key: XtsKey,
    /// The file of the wrapping key.
    file: PathBuf,
}

/// The content of a volume's record.
pub struct Unwrapped {
    pub key: XtsKey,
    /// The setting `serial` of the volume's disk.
    pub serial: Option<String>,
}

impl WrappedKeys {
    /// Loads the wrapping key. `None` if the defaults name none, or if the view is in no folder and in no etcd.
    pub fn open(options: &VolumeOptions) -> Result<Option<WrappedKeys>, ManagerError> {
        let Some(defaults_file) = &options.defaults else { return Ok(None) };
        let Some(site) = site_of(options)? else { return Ok(None) };
        let Some(file) = defaults::wrapping_key_file(&defaults::read(defaults_file)?) else { return Ok(None) };
        let wrapping_key = load_wrapping_key(file.clone())?;
        Ok(Some(WrappedKeys { site, wrapping_key, file }))
    }

    /// Reads and opens the record of a volume. `None` if the volume has no record.
    pub fn get(&mut self, volume: Uuid) -> Result<Option<Unwrapped>, ManagerError> {
        let Some(content) = self.read(volume)? else { return Ok(None) };
        match self.open_record(volume, &content) {
            Ok(found) => Ok(Some(found)),
            Err(source) => Err(ManagerError::WrappedKey { volume, file: self.file.clone(), source }),
        }
    }

    /// Creates or replaces the record of a volume. The caller has checked that `key` opens the volume.
    pub fn put(&mut self, volume: &Replicated, key: &XtsKey, serial: Option<&str>) -> Result<(), ManagerError> {
        self.warn_if_foreign()?;
        let mut record = WrappedKey::new(&self.wrapping_key, volume.id, key);
        record.serial = serial.map(str::to_owned);
        let name = volume.id.to_string();
        self.site.put(RecordKind::Key, &name, &record.render())?;
        if volume.store().read()?.is_deleted() {
            self.site.remove(RecordKind::Key, &name)?;
        }
        Ok(())
    }

    /// Warns if the site has records and this host's wrapping key opens none. Otherwise the mistake would show only
    /// once this host is lost.
    fn warn_if_foreign(&mut self) -> Result<(), ManagerError> {
        let records = self.site.list(RecordKind::Key)?;
        for record in &records {
            if let Ok(volume) = record.name.parse()
                && self.open_record(volume, &record.content).is_ok()
            {
                return Ok(());
            }
        }
        if !records.is_empty() {
            let file = self.file.display();
            log::warn!("{file} opens none of the site's wrapped keys: check that all hosts have the same wrapping key");
        }
        Ok(())
    }

    fn read(&mut self, volume: Uuid) -> Result<Option<Vec<u8>>, ManagerError> {
        Ok(self.site.get(RecordKind::Key, &volume.to_string())?)
    }

    fn open_record(&self, volume: Uuid, content: &[u8]) -> Result<Unwrapped, UnwrapError> {
        let record = WrappedKey::parse(content)?;
        let key = record.open(&self.wrapping_key, volume)?;
        Ok(Unwrapped { key, serial: record.serial })
    }
}

/// Loads a wrapping key from its file.
pub fn load_wrapping_key(file: PathBuf) -> Result<XtsKey, ManagerError> {
    KeySource::File(file).load(None, &keys::Cluster::default()).map_err(ManagerError::WrappingKey)
}

/// The store of the site that the options or the host's defaults name.
fn site_of(options: &VolumeOptions) -> Result<Option<Box<dyn SiteStore>>, ManagerError> {
    if let Some(place) = &options.view {
        return Ok(place.site(&options.etcd));
    }
    let options = options.clone().with_default_view()?;
    let Some(place) = &options.view else { return Ok(None) };
    Ok(place.site(&options.etcd))
}

/// Reads the superblock of a volume from this node's copy, or else asks the other nodes.
fn superblock_of(volume: &Replicated, view: &View) -> Result<Superblock, ManagerError> {
    if let Ok(superblock) = disk_format::read_superblock(&volume.copy_dir())
        && superblock.id == volume.id
    {
        return Ok(superblock);
    }
    Ok(lookup::superblock(view, &volume.host()?.tls.current(), ANSWER_TIME)?)
}

/// How long a node may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(10);
