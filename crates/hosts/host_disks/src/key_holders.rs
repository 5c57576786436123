//! Finds the other volumes that have the key of a disk, as a restored one has that of its original.

use std::fmt;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::files::{key_in, opens_folder};
use crate::wrapping::{loose_folders, with_own_defaults};
use crate::{DiskError, Host};
use admin::discovery::walk;
use crypto::xts::XtsKey;
use keys::ring::KeyId;
use manager::catalog::FolderCatalog;
use manager::installed::{self, DiskFile};
use manager::wrapped_keys::WrappedKeys;
use model::DiskName;

/// Something that has a key.
#[derive(Debug, PartialEq, Eq)]
pub enum Holder {
    Disk(String),
    /// A volume on this host that is no disk. Its drive may not be mounted.
    Folder(PathBuf),
    /// A volume of the site that is no disk of this host.
    Volume(Uuid),
}

/// The keys that are searched for.
pub(crate) struct Search<'a> {
    pub keys: Vec<&'a XtsKey>,
    /// Further keys, of which only the ids are left.
    pub ids: &'a [KeyId],
    /// The volumes that are known to have these keys.
    pub own_volumes: &'a [Uuid],
}

/// The holders of the key in a file, besides a disk and its `earlier` volume. Empty for a file without a key.
pub fn of_file(host: &Host, name: &DiskName, file: &Path, earlier: Option<Uuid>) -> Result<Vec<Holder>, DiskError> {
    let Some(key) = Some(file).filter(|file| file.is_file()).and_then(key_in) else { return Ok(Vec::new()) };
    let others = host.other_disks(&host.read_disk(name)?)?;
    Search { keys: vec![&key], ids: &[], own_volumes: earlier.as_slice() }.run(host, &others)
}

impl Search<'_> {
    /// Looks at the `others` among this host's disks, at its folders, and at the wrapped keys of its site.
    pub fn run(&self, host: &Host, others: &[DiskFile]) -> Result<Vec<Holder>, DiskError> {
        let has_key = |disk: &&DiskFile| {
            disk.key_file()
                .filter(|file| file.is_file())
                .and_then(|file| key_in(&file))
                .is_some_and(|key| self.has(&key))
        };
        let disks: Vec<&DiskFile> = others.iter().filter(has_key).collect();
        let mut holders: Vec<Holder> = disks.iter().map(|disk| Holder::Disk(disk.name.clone())).collect();

        let mut folders = self.folders(host);
        folders
            .retain(|dir| !disks.iter().filter_map(|disk| disk.dir.as_ref()).any(|own| installed::is_same(own, dir)));
        holders.extend(folders.into_iter().map(Holder::Folder));

        let Some(mut in_site) = WrappedKeys::open(&with_own_defaults(host).options)? else { return Ok(holders) };
        let is_named = |volume| {
            self.own_volumes.contains(&volume) || disks.iter().any(|disk| disk.replicated_id() == Some(volume))
        };
        let volumes = in_site.all()?.into_iter().filter(|(volume, key)| !is_named(*volume) && self.has(key));
        holders.extend(volumes.map(|(volume, _)| Holder::Volume(volume)));
        Ok(holders)
    }

    fn folders(&self, host: &Host) -> Vec<PathBuf> {
        let is_other = |id: Option<Uuid>| id.is_none_or(|id| !self.own_volumes.contains(&id));
        let mut folders = walk(&[host.root.volumes()]).volumes;
        folders.retain(|dir| !installed::is_copy(dir) && !FolderCatalog::is_kept(dir));
        folders.retain(|dir| is_other(disk_format::read_superblock(dir).ok().map(|superblock| superblock.id)));
        folders.retain(|dir| self.keys.iter().any(|key| opens_folder(key, dir)));
        let loose = loose_folders::all(&host.root).into_iter().filter(|one| is_other(one.id()));
        folders.extend(loose.filter(|one| self.keys.iter().any(|key| one.has_key(key))).map(|one| one.dir));
        folders.sort();
        folders.dedup();
        folders
    }

    fn has(&self, key: &XtsKey) -> bool {
        let id = KeyId::of(key);
        self.ids.contains(&id) || self.keys.iter().any(|own| KeyId::of(own) == id)
    }
}

impl Holder {
    /// Says how the holder loses the key.
    pub fn remedy(&self) -> &'static str {
        match self {
            Holder::Disk(_) | Holder::Volume(_) => "remove that one, or give it a new key with `sealblk disk rekey`",
            Holder::Folder(_) => {
                "delete that one with `sealblk volume delete`, or attach it and give it a new key. If it is gone, give it to \
                 `sealblk key rotate --forget`"
            }
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Holder::Disk(name) => write!(f, "disk {name}"),
            Holder::Folder(dir) => write!(f, "the volume in {}", dir.display()),
            Holder::Volume(id) => write!(f, "volume {id}"),
        }
    }
}
