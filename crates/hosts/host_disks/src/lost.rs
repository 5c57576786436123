//! A disk that has lost all its copies: finds its backups, and frees its name for their restore.
//!
//! Nothing is deleted. The volume gets another name, and the settings wait as `NAME.yaml.lost` until the restored disk has them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::error::not_changed;
use crate::files::{is_key_in_file, is_taken, key_in, move_file, remove_dead_sockets, remove_file};
use crate::nightly::record::follow_settings;
use crate::remove::RemoveRefusal;
use crate::rename::services_of_clones;
use crate::users::user_of;
use crate::wrapping::ledger::Ledger;
use crate::{DiskError, Host, relocate};
use backup::{BackupId, Manifest, Target, TargetPlace};
use crypto::xts::XtsKey;
use disk_format::holds::HoldFolder;
use disk_format::read_superblock;
use manager::deeds::Registry;
use manager::installed::DiskFile;
use manager::operations::backup::archives_of;
use manager::operations::rename::FolderMove;
use manager::recovery::{Advice, Findings, Scope, give_name_up, lost_origin_of_folder};
use manager::settings_edit::Change;
use manager::site::hosts::HostSite;
use manager::{ManagerError, Views, defaults, settings};
use model::{DiskName, View};

/// When a disk counts as lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// No usable copy is left, and each node or drive that is away was removed.
    Proven,
    /// A person has seen what is left, and has chosen the backup.
    Declared,
}

/// The newest backup of a disk in one target.
pub struct LastBackup {
    pub target: TargetPlace,
    pub volume: Uuid,
    pub id: BackupId,
    /// In seconds since 1970.
    pub taken_s: u64,
    /// False if the backup may be of another disk with the same name or key.
    pub is_of_disk: bool,
}

/// A volume of the site that has to give its name up.
struct LostVolume {
    views: Views,
    view: View,
}

/// Finds the last backup of a disk in the `named` targets and in those that this host knows, the newest one first. Backups
/// are found by the disk's name only if its volume has none, as after a new key.
pub fn last_backups(
    host: &Host,
    volume: Option<Uuid>,
    name: Option<&DiskName>,
    named: &[TargetPlace],
) -> Vec<LastBackup> {
    let places = named.iter().cloned().chain(known_targets(host, name));
    let mut places: BTreeMap<String, TargetPlace> = places.map(|place| (place.to_string(), place)).collect();
    let key = name.and_then(|name| key_in(&host.root.key_file(name)));
    let is_known = volume.is_some() || key.is_some() || name.is_some_and(|name| host.read_disk(name).is_ok());
    let fits = |manifest: &Manifest| {
        let has_key = key.as_ref().is_some_and(|key| manifest.check_key(key).is_ok());
        !is_known || has_key || volume == Some(manifest.disk.volume)
    };
    let mut found = Vec::new();
    for disk in [volume.map(|id| id.to_string()), name.map(DiskName::to_string)].into_iter().flatten() {
        places.retain(|_, place| match last_backups_in(place, Some(&disk), &fits) {
            Ok(backups) => {
                found.extend(backups);
                true
            }
            Err(error) => {
                log::warn!("{place} may have a newer backup, and cannot be read: {error}");
                false
            }
        });
        if !found.is_empty() {
            break;
        }
    }
    // The disk may have had another name. The key alone is no proof, as disks can share one.
    if key.is_some() && !found.iter().any(|backup| backup.is_of_disk) {
        let all = places.values().flat_map(|place| last_backups_in(place, None, &fits)).flatten();
        found.extend(all.filter(|backup| backup.is_of_disk).map(|backup| LastBackup { is_of_disk: false, ..backup }));
    }
    found.sort_by_key(|backup| Reverse(backup.taken_s));
    let fitting: BTreeSet<Uuid> = found.iter().filter(|backup| backup.is_of_disk).map(|backup| backup.volume).collect();
    for backup in &mut found {
        backup.is_of_disk &= fitting.len() == 1;
    }
    found
}

/// Frees a name for a restore with this `key`, if the disk of that name is lost. Any other disk keeps its name.
pub fn make_way(host: &Host, name: &DiskName, loss: Loss, key: &XtsKey) -> Result<(), DiskError> {
    let lost = match lost_volume(host, name, loss) {
        // A restore may need no site.
        Err(_) if loss == Loss::Proven => None,
        found => found?,
    };
    let is_lost = |disk: &DiskFile| match &lost {
        Some(lost) => disk.replicated_id() == Some(lost.view.volume),
        None => loss == Loss::Declared,
    };
    if let Some(disk) = host.read_disk(name).ok().filter(is_lost) {
        park(host, name, &disk, key)?;
    }
    if let Some(LostVolume { views, view }) = lost {
        let new_name = give_name_up(&views, &view, name)?;
        if let Some(mut registry) = Registry::of_store(&*views()).map_err(ManagerError::from)? {
            registry.sign_lost_name(&view, key, &new_name)?;
        }
        log::warn!("volume {} has lost its copies, and is called {new_name} from now on", view.volume);
    }
    Ok(())
}

/// The settings that a lost disk of this name hands on to the restored one.
pub(crate) fn parked_settings(host: &Host, name: &DiskName, has_socket_group: bool) -> Vec<Change> {
    let mut parked = settings::read(&parked_file(host, name)).unwrap_or_default();
    parked.retain(|setting, _| !OF_VOLUME.contains(&setting.as_str()));
    if has_socket_group {
        parked.remove("socket-group");
    }
    parked.keys().filter_map(|setting| Some(Change::set(setting, settings::value(&parked, setting)?))).collect()
}

/// The folder of a lost disk without copies that has left its settings to a restore which is unfinished.
pub fn parked_folder(host: &Host, name: &DiskName) -> Option<PathBuf> {
    let parked = settings::read(&parked_file(host, name)).ok()?;
    if parked.contains_key("view") {
        return None;
    }
    settings::value(&parked, "dir").map(PathBuf::from)
}

/// Removes the settings of a lost disk, once the restored disk has them.
pub(crate) fn remove_parked_settings(host: &Host, name: &DiskName) -> Result<(), DiskError> {
    let file = parked_file(host, name);
    if is_taken(&file) {
        remove_file(&file)?;
    }
    follow_settings(&host.root, name);
    Ok(())
}

/// Fails if a clone that is in use has lost its origin, so that only its process can still read that.
pub(crate) fn check_origin(dir: &Path) -> Result<(), DiskError> {
    lost_origin_of_folder(dir).map_or(Ok(()), |_| Err(DiskError::OriginOnlyOpen(dir.to_owned())))
}

fn lost_volume(host: &Host, name: &DiskName, loss: Loss) -> Result<Option<LostVolume>, ManagerError> {
    let options = host.options.clone().with_defaults()?;
    let Some(place) = &options.view else { return Ok(None) };
    let mut site = HostSite::open(&options)?.read()?.site;
    let mut live = site.volumes.iter().map(|known| &known.view).filter(|view| !view.is_deleted() && !view.is_kept);
    let Some(volume) = live.find(|view| view.name.as_ref() == Some(name)).map(|view| view.volume) else {
        return Ok(None);
    };
    let configs = options.certificate()?.current();
    site.survey(&configs);
    let views = options.views(place, volume);
    let mut findings = Findings::gather(volume, &views, Scope { site: Some(site), ..Scope::default() }, &configs)?;
    findings.discount_damaged_copies();
    let is_lost = match findings.advise(None) {
        Advice::NothingLeft => loss == Loss::Declared || findings.awaited_nodes().is_empty(),
        Advice::UseCopy(_) => loss == Loss::Declared,
        Advice::NothingToDo if loss == Loss::Declared && findings.lost_origin(&views, &configs)?.is_some() => true,
        // A copy in sync has returned while the person read the plan.
        _ if loss == Loss::Declared => return Err(ManagerError::Changed { volume }),
        _ => false,
    };
    if !is_lost {
        return Ok(None);
    }
    Ok(findings.stored.map(|view| LostVolume { views, view }))
}

/// Stops a lost disk, and moves its files out of the way of a disk with this `key`.
fn park(host: &Host, name: &DiskName, disk: &DiskFile, key: &XtsKey) -> Result<(), DiskError> {
    relocate::forget(host, name)?;
    let _lock = host.lock_settled(name)?;
    if let Ok(Some(user)) = user_of(&host.root, disk) {
        return Err(DiskError::NotRemoved { name: name.clone(), reason: RemoveRefusal::InUse(user) });
    }
    host.service(name).disable_and_stop()?;
    if let Some(socket) = &disk.socket {
        remove_dead_sockets(socket)?;
    }
    let lost_name = format!("{name}-lost-{:08x}", Uuid::new_v4().as_fields().0);
    if let Some(dir) = disk.dir.as_ref().filter(|dir| **dir == host.root.find_folder(name) && is_taken(dir)) {
        move_folder_aside(host, dir, &dir.with_file_name(&lost_name))?;
    }
    let key_file = host.root.key_file(name);
    if is_taken(&key_file) && !is_key_in_file(key, &key_file) {
        move_aside(&key_file, &key_file.with_file_name(lost_name + ".yaml"))?;
    }
    move_file(&disk.file, &parked_file(host, name)).map_err(not_changed(&disk.file))
}

/// Renames a damaged folder. Its clones follow, as the files that they read may be sound.
fn move_folder_aside(host: &Host, from: &Path, to: &Path) -> Result<(), DiskError> {
    let has_clones = HoldFolder::of(from).list().is_ok_and(|holds| !holds.is_empty());
    let planned = FolderMove::plan(from, to);
    if read_superblock(from).is_err() {
        return move_aside(from, to);
    }
    if planned.is_err() && !has_clones {
        FolderMove::forward(from, to)?;
        return move_aside(from, to);
    }
    let folder = planned?;
    for disk in host.disks()?.into_iter().filter(|disk| !disk.is_replicated()) {
        if let Some(dir) = disk.dir
            && lost_origin_of_folder(&dir).is_some_and(|origin| origin.volume == folder.volume())
            && let Ok(name) = disk.name.parse()
            && host.service(&name).state()?.is_active
        {
            return Err(DiskError::OriginOnlyOpen(dir));
        }
    }
    let services = services_of_clones(host, &folder)?;
    folder.carry_out_unlocked()?;
    log::warn!("{} is {} from now on", from.display(), to.display());
    for service in services {
        service.reload()?;
    }
    Ok(folder.finish()?)
}

fn move_aside(from: &Path, to: &Path) -> Result<(), DiskError> {
    move_file(from, to).map_err(not_changed(from))?;
    log::warn!("{} is {} from now on", from.display(), to.display());
    Ok(())
}

fn parked_file(host: &Host, name: &DiskName) -> PathBuf {
    host.root.disk_file(name).with_added_extension("lost")
}

/// The targets of the disk's and the host's nightly backups, and all that this host has used.
fn known_targets(host: &Host, name: Option<&DiskName>) -> Vec<TargetPlace> {
    let of_disk = name.and_then(|name| host.read_disk(name).ok()).map(|disk| disk.settings);
    let scheduled = of_disk.into_iter().chain(defaults::of_host());
    let mut places: Vec<String> =
        scheduled.filter_map(|all| settings::value(&all, "backup").map(str::to_owned)).collect();
    // The setting may say that there are no backups.
    places.retain(|place| place.contains('/'));
    let used = Ledger::of(&host.root).read().into_iter().flat_map(|entries| entries.targets);
    places.extend(used.map(|entry| entry.target.place));
    places.iter().filter_map(|place| place.parse().ok()).collect()
}

/// The last backup of each volume that has had this id or name, or of all volumes.
fn last_backups_in(
    place: &TargetPlace,
    disk: Option<&str>,
    fits: &dyn Fn(&Manifest) -> bool,
) -> Result<Vec<LastBackup>, ManagerError> {
    let target = Target::open(place)?;
    let archives = match archives_of(&target, disk) {
        Err(ManagerError::NoBackup { .. }) => Vec::new(),
        archives => archives?,
    };
    let mut found = Vec::new();
    for archive in archives {
        if let Some(manifest) = archive.usable_manifests(&archive.backups()?).next().transpose()? {
            found.push(LastBackup {
                target: place.clone(),
                volume: archive.volume,
                id: manifest.id,
                taken_s: manifest.snapshot.taken_s,
                is_of_disk: fits(&manifest),
            });
        }
    }
    Ok(found)
}

/// The settings that lead to a volume and its key, which a restore writes itself.
const OF_VOLUME: [&str; 9] = ["dir", "id", "root", "view", "volume", "socket", "key", "namespace-key", "no-encryption"];
