//! Finds the key of a volume on a host: in the settings of a disk, in a wrapped key, or through a clone.

use std::collections::HashMap;
use std::sync::Arc;

use uuid::Uuid;

use crypto::xts::XtsKey;
use manager::installed::DiskFile;
use manager::site::Site;
use manager::{Handle, ManagerError, VolumeOptions, wrapped_keys};
use model::View;
use volume::origin::parent_key;

/// The ways to the keys of a site's volumes, in one round. It has no key itself.
pub(super) struct Keys {
    options: VolumeOptions,
    /// The disks of this host, by their volumes.
    disks: HashMap<Uuid, DiskFile>,
    /// The views of the clones that need each parent.
    clones: HashMap<Uuid, Vec<Arc<View>>>,
}

/// A volume whose key leads to the key that is wanted.
struct Relative<'a> {
    volume: Uuid,
    /// The clones on the way, from the wanted volume's own clone down to this volume. Each has its parent's key.
    line: Vec<&'a View>,
}

impl Keys {
    pub fn new(options: VolumeOptions, disks: Vec<DiskFile>, site: &Site) -> Keys {
        let mut keys = Keys { options, disks: HashMap::new(), clones: HashMap::new() };
        for disk in disks {
            if let Some(id) = disk.replicated_id() {
                keys.disks.insert(id, disk);
            }
        }
        for volume in &site.volumes {
            if let Some(parent) = volume.view.parent() {
                keys.clones.entry(parent.volume).or_default().push(volume.view.clone());
            }
        }
        keys
    }

    /// The settings of the disk by which this host serves a volume.
    pub fn disk(&self, volume: Uuid) -> Option<&DiskFile> {
        self.disks.get(&volume)
    }

    /// Whether this host has a disk for the volume, or for a clone that needs the volume.
    pub fn has_disk_for(&self, volume: Uuid) -> bool {
        self.relatives(volume).iter().any(|relative| self.disks.contains_key(&relative.volume))
    }

    /// Loads the key of a volume. `None` if this host has no way to it. Fails only if no way works.
    pub fn load(&self, volume: Uuid) -> Result<Option<XtsKey>, ManagerError> {
        let relatives = self.relatives(volume);
        let mut failure = None;
        for source in [Keys::of_disk, Keys::of_record] {
            for relative in &relatives {
                match source(self, relative.volume).map(|key| relative.unwrap(key?)) {
                    Ok(Some(key)) => return Ok(Some(key)),
                    Ok(None) => {}
                    Err(error) => failure = failure.or(Some(error)),
                }
            }
        }
        match failure {
            Some(error) => Err(error),
            None => Ok(None),
        }
    }

    fn of_disk(&self, volume: Uuid) -> Result<Option<XtsKey>, ManagerError> {
        let Some(disk) = self.disks.get(&volume) else { return Ok(None) };
        let mut options = self.options.clone();
        options.fill_key(&disk.settings);
        options.load_key(None)
    }

    fn of_record(&self, volume: Uuid) -> Result<Option<XtsKey>, ManagerError> {
        wrapped_keys::load(&self.options, volume)
    }

    /// Calls [`wrapped_keys::store_if_missing`] for the volume of a disk.
    pub fn store_wrapped(&self, volume: Uuid) -> Result<(), ManagerError> {
        let Some(disk) = self.disks.get(&volume) else { return Ok(()) };
        wrapped_keys::store_if_missing(&Handle::of_disk_by_id(disk.clone(), self.options.clone())?)
    }

    /// The volume itself, and then its clones, generation by generation.
    fn relatives(&self, volume: Uuid) -> Vec<Relative<'_>> {
        let mut relatives = vec![Relative { volume, line: Vec::new() }];
        let mut next = 0;
        while next < relatives.len() {
            for clone in self.clones.get(&relatives[next].volume).into_iter().flatten() {
                // Damaged views could make a volume its own ancestor.
                if clone.volume != volume {
                    let mut line = relatives[next].line.clone();
                    line.push(clone);
                    relatives.push(Relative { volume: clone.volume, line });
                }
            }
            next += 1;
        }
        relatives
    }
}

impl Relative<'_> {
    /// Turns the key of this volume into the wanted key.
    fn unwrap(&self, mut key: XtsKey) -> Option<XtsKey> {
        for clone in self.line.iter().rev() {
            key = parent_key(clone.origin.as_ref()?, clone.volume, &key)?;
        }
        Some(key)
    }
}
