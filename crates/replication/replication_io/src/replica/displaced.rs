//! Remembers the copies that are in the root only because no drive could take them. Upkeep moves them on when one can.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;

use uuid::Uuid;

use super::links::Links;
use disk_format::node_root::DRIVES;
use disk_format::{StateFile, StateKind};
use process::locks::lock;

/// The volumes whose copies were sent from a drive to the root.
pub struct Displaced {
    file: StateFile<BTreeSet<Uuid>>,
    volumes: Mutex<BTreeSet<Uuid>>,
}

impl Displaced {
    pub fn read(root: &Path) -> Displaced {
        let file = StateFile::new(root.join(DRIVES).join(".displaced"), StateKind::DurableReport);
        Displaced { volumes: Mutex::new(file.read().unwrap_or_default()), file }
    }

    pub fn has(&self, volume: Uuid) -> bool {
        lock(&self.volumes).contains(&volume)
    }

    /// Adds a volume, and forgets those of which the node has no copy any more.
    pub fn add(&self, volume: Uuid, links: &Links) {
        let mut volumes = lock(&self.volumes);
        volumes.retain(|volume| links.find(*volume).is_some());
        volumes.insert(volume);
        if let Err(error) = self.file.write(&volumes) {
            log::warn!("the copy of volume {volume} may stay in the root until `sealblk drive drain root`: {error}");
        }
    }
}
