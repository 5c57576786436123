//! A locked host has no plain key, and no kill, failing sealer or lost seal costs a key.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;

use super::kill;
use super::world::{DATA, World, name};
use crate::error::DiskError;
use crate::lock::{self, LockError, LockRequest, LockState, Locking, PlainKeys, Recovered, Recovery, SealError};
use crate::wrapping::{self, WrappingError};
use keys::locked::LockedFile;

/// A sealer that moves each letter by 13 places.
const SEALER: &str = "tr a-zA-Z n-za-mN-ZA-M";

impl World {
    fn with_sealer(self) -> World {
        self.set_sealer(SEALER);
        self
    }

    fn set_sealer(&self, commands: &str) {
        fs::write(self.path("srv/sealer.sh"), commands).unwrap();
        // A script that this process writes could be busy while another thread starts a program.
        let _ = symlink(concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/sealer"), self.path("srv/sealer"));
    }

    fn lock(&self, recovery_file: Option<&str>) -> Result<(), DiskError> {
        let file = recovery_file.map(|name| self.path(name));
        let sealer = format!("program:{}", self.path("srv/sealer").display()).parse().ok();
        let locking = Locking::prepare(
            &self.host,
            LockRequest { recovery: file.as_deref().map(Recovery::File), sealer, pcrs: None },
        )?;
        file.iter().try_for_each(|file| locking.save_recovery(file))?;
        locking.carry_out().map(drop)
    }

    fn locked(self) -> World {
        self.lock(Some("first.key")).unwrap();
        self
    }

    fn lose_memory(&self) {
        let _ = fs::remove_dir_all(self.path("run/sealblk.unlocked"));
    }

    fn reboot(&self) {
        self.lose_memory();
        if lock::is_locked(&self.host.root) {
            lock::open_seal(&self.host).unwrap();
        }
    }

    /// All files in `/etc/sealblk` with their content.
    fn settings_and_keys(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let dirs = ["etc/sealblk", "etc/sealblk/keys"].map(|dir| fs::read_dir(self.path(dir)).unwrap());
        let paths = dirs.into_iter().flatten().map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
        let mut files: Vec<_> = paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect();
        files.sort();
        files
    }

    #[track_caller]
    fn assert_has_no_plain_key(&self) {
        for (path, content) in self.settings_and_keys() {
            assert!(!String::from_utf8_lossy(&content).contains("kind: Secret"), "{}", path.display());
        }
        assert_eq!(lock::plain_keys(&self.host.root), PlainKeys::default());
    }

    /// Checks that a locked host without a finding has only files that its present host key opens.
    fn assert_status_sees_what_is_left(&self) {
        let root = &self.host.root;
        if !lock::is_locked(root) || lock::has_earlier_host_key(root) || !lock::plain_keys(root).lockable.is_empty() {
            return;
        }
        self.assert_has_no_plain_key();
        let files = self.settings_and_keys();
        let locked = files.iter().filter_map(|(_, content)| LockedFile::parse(content).ok());
        let host_keys: BTreeSet<_> = locked.map(|file| file.host_key_id().unwrap()).collect();
        assert_eq!(host_keys.len(), 1);
    }

    #[track_caller]
    fn assert_keys_open(&self) {
        self.assert_serves("a", DATA);
        wrapping::required_ring(&self.host).unwrap();
    }
}

fn plain() -> World {
    let mut world = World::alone().with_sealer();
    wrapping::create(&world.host).unwrap();
    world.host.options.defaults = Some(world.host.root.defaults());
    world.with_disk()
}

#[test]
fn killed_lock_loses_no_key_and_is_finished_by_the_same_command() {
    for set_up in [plain, || plain().locked()] {
        kill::at_each_point(
            set_up,
            |world| world.lock(Some("new.key")),
            |world| {
                world.assert_keys_open();
                world.assert_status_sees_what_is_left();
                world.lock(Some("new.key")).unwrap();
                world.assert_has_no_plain_key();
                assert_eq!(world.settings_and_keys().len(), 5);
                world.lose_memory();
                lock::recover(&world.host, &world.path("new.key")).unwrap();
                world.assert_keys_open();
            },
        );
    }
}

#[test]
fn host_unlocks_after_a_reboot_at_any_step() {
    let reboot = |world: &World| {
        world.reboot();
        world.assert_keys_open();
    };
    kill::at_each_point(plain, |world| world.lock(Some("new.key")), reboot);
    kill::at_each_point(|| plain().locked(), |world| world.lock(Some("new.key")), reboot);
    kill::at_each_point(|| plain().locked(), |world| lock::remove_lock(&world.host), reboot);
}

#[test]
fn files_are_as_before_once_the_lock_is_removed() {
    let world = plain();
    fs::write(world.path("etc/sealblk/keys/raw"), Vec::from_iter(0..64)).unwrap();
    fs::set_permissions(world.key_file("a"), fs::Permissions::from_mode(0o640)).unwrap();
    let before = world.settings_and_keys();
    let world = world.locked();
    assert!(LockedFile::is_locked(&fs::read(world.path("etc/sealblk/keys/raw")).unwrap()));

    assert!(kill::after(6, || lock::remove_lock(&world.host)));
    lock::remove_lock(&world.host).unwrap();
    assert!(world.settings_and_keys() == before);
    assert_eq!(world.key_file("a").metadata().unwrap().permissions().mode() & 0o777, 0o640);
    assert_eq!(lock::state(&world.host.root), LockState::Plain);
}

#[test]
fn commands_of_a_locked_host_store_no_plain_key() {
    let world = World::in_site().with_sealer().locked().with_disk();
    world.rekey("a").unwrap();
    world.detach("a").unwrap();
    world.attach("a").unwrap();
    world.rename("a", "b").unwrap();
    world.assert_has_no_plain_key();
    world.reboot();
    world.assert_serves("b", DATA);

    let world = plain().locked();
    wrapping::replace(&world.host, &keys::generate::new_volume_key().unwrap()).unwrap();
    world.assert_has_no_plain_key();
}

#[test]
fn shut_host_writes_and_deletes_no_key() {
    let world = plain().locked();
    world.lose_memory();
    let before = world.settings_and_keys();
    world.add("b").unwrap_err();
    world.rekey("a").unwrap_err();
    world.lock(Some("new.key")).unwrap_err();
    lock::remove_lock(&world.host).unwrap_err();
    wrapping::replace(&world.host, &keys::generate::new_volume_key().unwrap()).unwrap_err();
    assert!(world.settings_and_keys() == before);
    world.reboot();
    world.assert_keys_open();
}

#[test]
fn seal_that_does_not_open_changes_nothing() {
    let other_key = "head --bytes 64 /dev/urandom | base64";
    let opening = |commands: &str| format!("if [ $1 = seal ]; then {SEALER}; else {commands}; fi");
    let sealers = ["true", "cat", "exit 1", "yes"].map(str::to_owned);
    let openers = ["true", "echo", "cat", other_key, &format!("{SEALER}; false")].map(opening);
    for set_up in [plain, || plain().locked()] {
        let world = set_up();
        let before = world.settings_and_keys();
        for sealer in sealers.iter().chain(&openers) {
            world.set_sealer(sealer);
            let error = world.lock(Some("new.key")).unwrap_err();
            let is_of_seal =
                matches!(error, DiskError::Lock(LockError::NotSealed { .. } | LockError::NotReopened { .. }));
            assert!(is_of_seal, "{sealer}: {error}");
            assert!(world.settings_and_keys() == before && !world.has("new.key"), "{sealer}");
        }
    }
}

#[test]
fn error_of_a_sealer_is_told_without_the_key() {
    let world = plain();
    world.set_sealer("echo \"no route for key=$(cat)\" >&2; exit 7");
    let Err(DiskError::Lock(LockError::NotSealed { source: error @ SealError::Failed { .. }, .. })) =
        world.lock(Some("new.key"))
    else {
        panic!("the sealer has not failed");
    };
    assert_eq!(error.to_string(), "it has failed with exit status: 7, and said: no route for [hidden]");
}

#[test]
fn lost_seal_is_replaced_only_with_the_recovery_file() {
    for damage in [None, Some("{")] {
        let world = plain().locked();
        let seal = world.path("etc/sealblk/sealed-host-key.json");
        fs::remove_file(&seal).unwrap();
        damage.iter().for_each(|text| fs::write(&seal, text).unwrap());
        world.lose_memory();
        assert_eq!(lock::state(&world.host.root), LockState::SealLost);
        let before = world.settings_and_keys();
        world.lock(Some("new.key")).unwrap_err();
        assert!(world.settings_and_keys() == before);

        assert!(matches!(lock::recover(&world.host, &world.path("first.key")), Ok(Recovered::NoSeal)));
        world.lock(Some("new.key")).unwrap();
        world.reboot();
        world.assert_keys_open();
    }
}

#[test]
fn earlier_recovery_file_opens_nothing_and_a_foreign_file_is_not_overwritten() {
    let world = plain().locked();
    world.lock(Some("new.key")).unwrap();
    assert!(matches!(world.lock(Some("first.key")), Err(DiskError::Wrapping(WrappingError::FileExists(_)))));
    let refusal = lock::recover(&world.host, &world.path("first.key"));
    assert!(matches!(refusal, Err(DiskError::Lock(LockError::OtherHostKey { .. }))));
    world.lose_memory();
    lock::open_foreign(&world.host, &world.path("first.key")).unwrap();
    assert_eq!(world.key_of("a"), None);
}

#[test]
fn key_outside_the_settings_stays_plain_and_a_locked_one_there_follows_the_host_key() {
    let world = plain();
    let outside = world.path("srv/a.yaml");
    let move_outside = || {
        fs::rename(world.key_file("a"), &outside).unwrap();
        symlink(&outside, world.key_file("a")).unwrap();
    };
    move_outside();
    world.lock(Some("first.key")).unwrap();
    assert!(!LockedFile::is_locked(&fs::read(&outside).unwrap()));

    fs::rename(&outside, world.key_file("a")).unwrap();
    assert_eq!(lock::plain_keys(&world.host.root).lockable, [world.key_file("a")]);
    world.lock(None).unwrap();
    move_outside();
    world.lock(Some("new.key")).unwrap();
    world.reboot();
    world.assert_keys_open();
}

#[test]
fn lock_waits_for_commands_that_change_disks() {
    let world = plain();
    let command = world.host.lock(&name("a")).unwrap();
    assert!(matches!(world.lock(Some("new.key")), Err(DiskError::Lock(LockError::Busy))));
    drop(command);
    assert!(kill::after(3, || world.rename("a", "b")));
    assert!(matches!(world.lock(Some("new.key")), Err(DiskError::Unfinished { .. })));
}
