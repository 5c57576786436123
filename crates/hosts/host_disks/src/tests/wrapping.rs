//! The saved file brings disks back, also during and after a rotation that is killed.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::kill;
use super::world::{DATA, Silent, World, name};
use crate::attach::{AttachRequest, Wanted};
use crate::error::DiskError;
use crate::files::fingerprint;
use crate::key_holders::{self, Holder};
use crate::remove::{self, RemoveRequest};
use crate::wrapping::ledger::{Ledger, note_target};
use crate::wrapping::{self, WrappingError};
use backup::{Archive, Target, TargetPlace};
use crypto::xts::XtsKey;
use keys::ring::KeyRing;
use manager::operations::Unwatched;
use manager::operations::backup::{BackupJob, BackupRequest, Right};
use manager::orders::NoCourier;
use manager::wrapped_keys::{WrappedKeys, archive, folder};

fn new_key() -> XtsKey {
    XtsKey::from_bytes(&Vec::from_iter(1..=64)).unwrap()
}

/// The ring of a user who has only this key.
fn saved(key: XtsKey) -> KeyRing {
    KeyRing { file: "saved".into(), present: key, earlier: Vec::new() }
}

impl World {
    pub(super) fn with_wrapping_key(mut self) -> World {
        wrapping::create(&self.host).unwrap();
        self.host.options.defaults = Some(self.host.root.defaults());
        self
    }

    pub(super) fn target(&self) -> Target {
        fs::create_dir_all(self.path("backups")).unwrap();
        Target::open(&TargetPlace::Directory(self.path("backups"))).unwrap()
    }

    pub(super) fn with_backup(self) -> World {
        self.back_up(|| ());
        self
    }

    /// Makes a backup, and calls `meanwhile` once it has its snapshot.
    fn back_up(&self, meanwhile: impl FnOnce()) {
        let target = self.target();
        let volume = self.volume("a");
        let request = BackupRequest {
            vm: None,
            volume: &volume,
            target: &target,
            snapshot: None,
            right: Right::Key,
            is_full: false,
            key_is_saved: false,
            courier: &NoCourier,
            pvc: None,
            schedule: None,
        };
        note_target(&self.host, &target).unwrap();
        let mut job = BackupJob::prepare(request).unwrap();
        job.take_snapshot().unwrap();
        meanwhile();
        job.run(&mut Unwatched).unwrap();
    }

    pub(super) fn rotate(&self) -> Result<(), DiskError> {
        wrapping::replace(&self.host, &new_key())?;
        wrapping::wrap_all(&self.host)?;
        wrapping::retire(&self.host)
    }

    pub(super) fn ring(&self) -> KeyRing {
        wrapping::required_ring(&self.host).unwrap()
    }

    /// The fingerprints of the keys that a ring finds in the target.
    pub(super) fn keys_in_target(&self, ring: &KeyRing) -> Vec<[u8; 32]> {
        let target = self.target();
        let archives = Archive::all(&target).unwrap();
        archives.into_iter().filter_map(|one| archive::get(ring, one).unwrap()).map(|key| fingerprint(&key)).collect()
    }

    /// Takes away what a host has besides its drive with the data, and its wrapping key.
    pub(super) fn lose_settings_and_keys(&self) {
        self.host.service(&name("a")).disable_and_stop().unwrap();
        fs::remove_file(self.key_file("a")).unwrap();
        fs::remove_file(self.host.root.disk_file(&name("a"))).unwrap();
    }
}

fn alone() -> World {
    World::alone().with_wrapping_key().with_disk()
}

#[test]
fn killed_rotation_loses_no_key_and_is_finished_by_the_same_steps() {
    for set_up in [|| alone().with_backup(), || World::in_site().with_disk().with_backup()] {
        kill::at_each_point(set_up, World::rotate, |world| {
            let key = world.key_of("a").unwrap();
            assert_eq!(world.keys_in_target(&world.ring()), [key]);
            world.lose_settings_and_keys();
            world.rotate().unwrap();
            assert!(keys::ring::earlier_files(&world.ring().file).is_empty());
            assert_eq!(world.keys_in_target(&saved(new_key())), [key]);
            world.attach("a").unwrap();
            world.assert_serves("a", DATA);
        });
    }
}

#[test]
fn earlier_key_opens_nothing_after_a_rotation_and_is_overwritten() {
    let world = alone().with_backup();
    let earlier = world.ring();
    let file = fs::File::open(&earlier.file).unwrap();
    world.rotate().unwrap();
    assert!(world.keys_in_target(&earlier).is_empty());
    assert!(folder::get(&earlier, &world.host.root.folder(&name("a"))).is_err());
    assert!(std::io::read_to_string(file).unwrap().bytes().all(|byte| byte == 0));
}

#[test]
fn backup_that_outlasts_a_rotation_opens_only_with_the_new_key() {
    let world = alone();
    let earlier = world.ring();
    world.back_up(|| world.rotate().unwrap());
    assert_eq!(world.keys_in_target(&saved(new_key())), [world.key_of("a").unwrap()]);
    assert!(world.keys_in_target(&earlier).is_empty());
}

#[test]
fn target_is_reported_as_open_only_if_all_its_backups_have_their_keys() {
    let world = World::alone().with_disk().with_backup().with_wrapping_key();
    Ledger::of(&world.host.root).add(&world.target()).unwrap();
    fs::rename(world.key_file("a"), world.path("elsewhere")).unwrap();
    let wrapped = wrapping::wrap_all(&world.host).unwrap();
    assert!(wrapped.targets.is_empty());
    assert_eq!(wrapped.unopened.len(), 1);
    fs::rename(world.path("elsewhere"), world.key_file("a")).unwrap();
    assert_eq!(wrapping::wrap_all(&world.host).unwrap().targets.len(), 1);
}

#[test]
fn other_hosts_learn_of_backups_that_need_another_file_until_that_is_loaded() {
    let world = alone().with_backup();
    let first = world.ring();
    let needs_other_files = || Ledger::of(&world.host.root).read().unwrap().needs_other_files;
    world.remove("a").unwrap();
    fs::rename(world.path("backups"), world.path("unplugged")).unwrap();
    Ledger::of(&world.host.root).forget(world.path("backups").to_str().unwrap(), first.id()).unwrap();
    world.rotate().unwrap();
    assert!(!needs_other_files());

    fs::rename(world.path("unplugged"), world.path("backups")).unwrap();
    Ledger::of(&world.host.root).add(&world.target()).unwrap();
    wrapping::wrap_all(&world.host).unwrap();
    assert!(needs_other_files());
    wrapping::keep_loaded(&world.host, &first.present).unwrap();
    wrapping::wrap_all(&world.host).unwrap();
    assert!(!needs_other_files());
}

#[test]
fn rotation_waits_for_each_drive_that_has_had_backups_at_one_path() {
    let swap = |world: &World, away: &str, back: &str| {
        fs::rename(world.path("backups"), world.path(away)).unwrap();
        let _ = fs::rename(world.path(back), world.path("backups"));
    };
    let world = alone().with_backup();
    swap(&world, "first", "none");
    let world = world.with_backup();
    assert!(matches!(world.rotate(), Err(DiskError::Wrapping(WrappingError::StillNeeded))));
    swap(&world, "second", "first");
    world.rotate().unwrap();
    assert_eq!(world.keys_in_target(&saved(new_key())).len(), 1);
    swap(&world, "first", "second");
    assert_eq!(world.keys_in_target(&saved(new_key())).len(), 1);
}

#[test]
fn rotation_reaches_a_kept_volume_and_names_it_while_it_is_away() {
    let world = alone();
    let request = RemoveRequest { name: name("a"), keep_key: false, keep_volume: true, erases: false };
    remove::plan(&world.host, &request).unwrap().carry_out(&Silent).unwrap();
    let (old, new) = (world.host.root.folder(&name("a")), world.path("moved"));
    fs::rename(&old, &new).unwrap();
    wrapping::loose_folders::rename(&world.host, &old, &new).unwrap();
    // A new host has only the drive.
    wrapping::wrap_all(&world.host).unwrap();
    fs::remove_dir_all(world.path("var/lib/sealblk-keys")).unwrap();
    world.rotate().unwrap();
    assert!(folder::get(&saved(new_key()), &new).unwrap().is_some());

    fs::rename(&new, world.path("unmounted")).unwrap();
    assert!(!wrapping::wrap_all(&world.host).unwrap().needs_other_files());
    wrapping::replace(&world.host, &keys::saved::new_wrapping_key().unwrap()).unwrap();
    assert_eq!(wrapping::wrap_all(&world.host).unwrap().away_folders.len(), 1);
    assert!(wrapping::loose_folders::give_up(&world.host.root, &new).unwrap());
    assert!(!wrapping::wrap_all(&world.host).unwrap().needs_other_files());
}

#[test]
fn loose_folder_is_known_by_its_volume_also_while_its_drive_is_away() {
    let world = alone();
    let dir = world.host.root.folder(&name("a"));
    let keep_volume = || {
        let request = RemoveRequest { name: name("a"), keep_key: false, keep_volume: true, erases: false };
        remove::plan(&world.host, &request).unwrap().carry_out(&Silent).unwrap();
    };
    fs::rename(&dir, world.path("first-drive")).unwrap();
    keep_volume();
    assert_eq!(wrapping::wrap_all(&world.host).unwrap().away_folders.len(), 1);
    fs::rename(world.path("first-drive"), &dir).unwrap();
    assert!(wrapping::wrap_all(&world.host).unwrap().away_folders.is_empty());

    fs::rename(&dir, world.path("first-drive")).unwrap();
    fs::rename(world.key_file("a"), world.path("first-key")).unwrap();
    world.add("a").unwrap();
    let holders = key_holders::of_file(&world.host, &name("a"), &world.path("first-key"), None).unwrap();
    assert!(matches!(holders[..], [Holder::Folder(_)]));
    keep_volume();
    wrapping::replace(&world.host, &new_key()).unwrap();
    assert_eq!(wrapping::wrap_all(&world.host).unwrap().away_folders.len(), 1);
}

#[test]
fn rotation_waits_for_the_drive_of_a_disk() {
    let world = alone();
    let dir = world.host.root.folder(&name("a"));
    fs::rename(&dir, world.path("unmounted")).unwrap();
    assert!(matches!(world.rotate(), Err(DiskError::Wrapping(WrappingError::StillNeeded))));
    fs::rename(world.path("unmounted"), &dir).unwrap();
    world.rotate().unwrap();
    assert!(folder::get(&saved(new_key()), &dir).unwrap().is_some());
}

#[test]
fn disks_and_backups_from_before_the_wrapping_key_get_their_keys_also_after_a_change_of_key() {
    let world = World::alone().with_disk().with_backup();
    let first = world.key_of("a").unwrap();
    world.rekey("a").unwrap();
    let world = world.with_backup().with_wrapping_key();
    Ledger::of(&world.host.root).add(&world.target()).unwrap();
    assert!(wrapping::wrap_all(&world.host).unwrap().failures.is_empty());
    let found = world.keys_in_target(&world.ring());
    assert!(found.contains(&first) && found.contains(&world.key_of("a").unwrap()));
    world.lose_settings_and_keys();
    world.attach("a").unwrap();
    world.assert_serves("a", DATA);
}

#[test]
fn key_stays_while_a_target_has_pieces_and_goes_with_the_last_backup() {
    let world = alone().with_backup();
    let target = world.target();
    let archive = Archive::all(&target).unwrap()[0];
    let manifests = world.path("backups").join(archive.volume.to_string()).join("backups");
    fs::rename(&manifests, world.path("lost+found")).unwrap();
    backup::review::sweep(archive, &[]).unwrap();
    world.rotate().unwrap();
    assert_eq!(world.keys_in_target(&world.ring()).len(), 1);

    fs::rename(world.path("lost+found"), &manifests).unwrap();
    let id = *archive.backups().unwrap().finished.first().unwrap();
    backup::delete::delete(archive, id).unwrap();
    backup::review::sweep(archive, &[id]).unwrap();
    assert!(archive.wrapping_keys().unwrap().is_empty());
}

#[test]
fn setting_keeps_keys_out_of_targets() {
    let world = alone();
    let defaults = world.host.root.defaults();
    fs::write(&defaults, fs::read_to_string(&defaults).unwrap() + "backup-keys: off\n").unwrap();
    let world = world.with_backup();
    Ledger::of(&world.host.root).add(&world.target()).unwrap();
    wrapping::wrap_all(&world.host).unwrap();
    assert!(world.keys_in_target(&world.ring()).is_empty());
}

#[test]
fn killed_attach_of_a_folder_is_finished_by_the_same_command_and_keeps_the_serial_number() {
    let set_up = || {
        let world = alone();
        world.rekey("a").unwrap();
        world.lose_settings_and_keys();
        world
    };
    kill::at_each_point(
        set_up,
        |world| world.attach("a"),
        |world| {
            world.attach("a").unwrap();
            world.assert_serves("a", DATA);
            assert!(world.host.read_disk(&name("a")).unwrap().settings.contains_key("serial"));
        },
    );
}

#[test]
fn no_key_and_no_file_is_overwritten() {
    let world = alone();
    let id = world.ring().id();
    assert!(matches!(wrapping::install(&world.host, &new_key()), Err(DiskError::Wrapping(WrappingError::OtherKey))));
    assert_eq!(world.ring().id(), id);
    let save = |file: &Path| wrapping::save(file, b"key");
    assert!(matches!(save(&world.key_file("a")), Err(DiskError::Wrapping(WrappingError::FileExists(_)))));
    save(&world.path("saved")).unwrap();
}

#[test]
fn loaded_key_opens_old_things_wraps_nothing_and_goes_with_the_next_rotation() {
    let world = alone();
    let first = world.ring();
    let dir = world.host.root.folder(&name("a"));
    let record = dir.join(disk_format::WRAPPED_KEY_FILE);
    let old_record = fs::read(&record).unwrap();
    world.rotate().unwrap();
    wrapping::keep_loaded(&world.host, &first.present).unwrap();
    wrapping::wrap_all(&world.host).unwrap();
    assert!(world.ring().earlier.is_empty() && folder::get(&first, &dir).is_err());

    world.lose_settings_and_keys();
    fs::write(&record, old_record).unwrap();
    assert!(wrapping::wrap_all(&world.host).unwrap().needs_other_files());
    assert!(folder::get(&world.ring(), &dir).err().unwrap().to_string().contains(&first.id().to_string()));
    world.attach("a").unwrap();
    world.assert_serves("a", DATA);
    assert!(folder::get(&world.ring(), &dir).unwrap().is_some());

    wrapping::replace(&world.host, &keys::saved::new_wrapping_key().unwrap()).unwrap();
    wrapping::wrap_all(&world.host).unwrap();
    wrapping::retire(&world.host).unwrap();
    assert!(keys::ring::loaded_files(&world.ring().file).is_empty());
}

#[test]
fn new_host_inherits_the_targets_of_a_drive_until_a_user_gives_them_up() {
    let world = alone().with_backup();
    fs::remove_dir_all(world.host.root.below("/var/lib/sealblk-keys")).unwrap();
    let place = world.target().place().to_string();
    fs::rename(world.path("backups"), world.path("unplugged")).unwrap();
    assert!(matches!(world.rotate(), Err(DiskError::Wrapping(WrappingError::StillNeeded))));
    assert!(Ledger::of(&world.host.root).forget(&place, world.ring().id()).unwrap());
    world.rotate().unwrap();
}

#[test]
fn host_that_is_restored_from_one_target_hears_of_the_other_until_it_is_named_or_given_up() {
    for gives_up in [false, true] {
        let world = alone().with_backup();
        fs::create_dir(world.path("second")).unwrap();
        let second = Target::open(&TargetPlace::Directory(world.path("second"))).unwrap();
        // The drives take turns.
        fs::rename(world.path("backups"), world.path("unplugged")).unwrap();
        note_target(&world.host, &second).unwrap();
        fs::rename(world.path("unplugged"), world.path("backups")).unwrap();
        let world = world.with_backup();
        fs::remove_dir_all(world.path("var/lib/sealblk-keys")).unwrap();
        fs::remove_file(world.host.root.volumes().join(".backup-targets.json")).unwrap();
        note_target(&world.host, &world.target()).unwrap();
        world.rotate().unwrap();
        let place = second.place().to_string();
        let wrapped = wrapping::wrap_all(&world.host).unwrap();
        assert!(wrapped.needs_other_files() && wrapped.heard_of.contains(&place));
        assert_eq!(wrapping::targets::Targets::open(&world.host).unwrap().unreached.len(), 1);

        let ledger = Ledger::of(&world.host.root);
        if gives_up {
            assert!(ledger.forget(&place, world.ring().id()).unwrap());
        } else {
            ledger.add(&second).unwrap();
        }
        assert!(!wrapping::wrap_all(&world.host).unwrap().needs_other_files());
    }
}

#[test]
fn rotation_reaches_the_neighbours_of_an_attached_folder_and_its_drive_gets_the_list() {
    let world = alone().with_backup();
    world.add("b").unwrap();
    fs::create_dir(world.path("old-drive")).unwrap();
    for disk in ["a", "b"] {
        world.host.service(&name(disk)).disable_and_stop().unwrap();
        fs::remove_file(world.key_file(disk)).unwrap();
        fs::remove_file(world.host.root.disk_file(&name(disk))).unwrap();
        fs::rename(world.host.root.folder(&name(disk)), world.path("old-drive").join(disk)).unwrap();
    }
    let volume = Wanted::Name(name("a"));
    let request = AttachRequest { volume, name: None, key: None, no_encryption: false, socket_group: None };
    crate::attach_folder::attach(&world.host, &request, &world.path("old-drive/a")).unwrap();
    world.rotate().unwrap();
    assert!(folder::get(&saved(new_key()), &world.path("old-drive/b")).unwrap().is_some());
    assert!(world.has("old-drive/.backup-targets.json"));

    let site = World::in_site().with_disk();
    let copy = admin::discovery::walk(&[site.host.root.replica_root()]).volumes.remove(0);
    assert!(Command::new("cp").arg("-a").arg(copy).arg(world.path("old-drive")).status().unwrap().success());
    assert_eq!(wrapping::wrap_all(&world.host).unwrap().unopened_folders.len(), 1);
}

#[test]
fn processes_that_store_one_wrapped_key_take_turns() {
    let world = alone();
    let dir = world.host.root.folder(&name("a"));
    let ring = world.ring();
    let key = folder::get(&ring, &dir).unwrap().unwrap().key;
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..200).for_each(|_| folder::put(&ring, &dir, &key, None).unwrap()));
        }
    });
}

#[test]
fn host_with_a_key_file_does_not_wrap_a_key_that_another_host_has_withdrawn() {
    let world = World::in_site().with_disk();
    manager::wrapped_keys::withdraw(&world.volume("a")).unwrap();
    world.attach("a").unwrap();
    let world = world.with_backup();
    wrapping::wrap_all(&world.host).unwrap();
    assert!(world.keys_in_target(&world.ring()).is_empty());
    assert!(manager::wrapped_keys::is_kept_elsewhere(&world.volume("a")).unwrap());
}

#[test]
fn rotation_includes_the_records_of_a_site_that_only_a_loaded_key_opens() {
    let world = World::in_site().with_disk();
    let first = world.ring();
    fs::remove_file(&first.file).unwrap();
    wrapping::install(&world.host, &keys::saved::new_wrapping_key().unwrap()).unwrap();
    wrapping::keep_loaded(&world.host, &first.present).unwrap();
    let unopened = || WrappedKeys::open(&world.host.options).unwrap().unwrap().unopened().unwrap().len();
    assert_eq!(unopened(), 1);
    world.rotate().unwrap();
    assert_eq!(unopened(), 0);
}

#[test]
fn giving_up_a_place_keeps_the_drive_that_is_plugged_in_there() {
    let world = alone().with_backup();
    fs::rename(world.path("backups"), world.path("lost")).unwrap();
    let world = world.with_backup();
    wrapping::replace(&world.host, &new_key()).unwrap();
    assert!(Ledger::of(&world.host.root).forget(&world.target().place().to_string(), world.ring().id()).unwrap());
    world.rotate().unwrap();
    assert_eq!(world.keys_in_target(&saved(new_key())).len(), 1);
}

#[test]
fn killed_erasure_is_finished_by_the_same_command_and_leaves_no_key() {
    let erase = |world: &World| {
        let request = RemoveRequest { name: name("a"), keep_key: false, keep_volume: false, erases: true };
        remove::plan(&world.host, &request)?.carry_out(&Silent)
    };
    for in_site in [false, true] {
        let set_up = || {
            let world = if in_site { World::in_site().with_disk() } else { alone() }.with_backup();
            world.rekey("a").unwrap();
            world.with_backup()
        };
        kill::at_each_point(set_up, erase, |world| {
            if world.host.root.disk_file(&name("a")).exists() {
                erase(world).unwrap();
            }
            let wrapped = wrapping::wrap_all(&world.host).unwrap();
            assert!(wrapped.unopened.is_empty() && wrapped.left_out.contains("a"));
            assert!(world.keys_in_target(&world.ring()).is_empty());
            assert_eq!(fs::read_dir(world.host.root.keys()).unwrap().count(), 0);
        });
    }
}
