//! What a killed command of release 0.7.0 has left on a host. The texts here are in its form, and must not change.

use std::fs;

use serde_json::Value;
use uuid::Uuid;

use super::kill;
use super::rekey::{assert_has_old_key, finish, with_saved_key};
use super::world::{DATA, World, name};
use crate::DiskError;
use crate::files::{source_of, write_key};
use keys::generate::new_volume_key;
use manager::operations::Unwatched;
use manager::operations::rekey::{Rekeying, short};

const RENAME: &str = r#"{
  "rename": {
    "old": "a",
    "new": "b",
    "service": { "is_enabled": true, "is_active": true },
    "folder": { "id": "$OLD_ID", "from": "$ROOT/var/lib/sealblk/a", "to": "$ROOT/var/lib/sealblk/b" },
    "moves_key": true,
    "old_socket": "$ROOT/run/sealblk/a",
    "settings": [
      { "name": "dir", "value": "$ROOT/var/lib/sealblk/b" },
      { "name": "key", "value": "file:$ROOT/etc/sealblk/keys/b.yaml" },
      { "name": "socket", "value": "$ROOT/run/sealblk/b" }
    ]
  }
}"#;

const REKEY: &str = r#"{
  "rekey": {
    "name": "a",
    "service": { "is_enabled": true, "is_active": true },
    "keys": {
      "draft": "$ROOT/etc/sealblk/keys/a.key-5f0c93a1.yaml",
      "new": "$ROOT/etc/sealblk/keys/a.yaml",
      "retired": "$ROOT/etc/sealblk/keys/a.old-$SHORT_ID.yaml"
    },
    "old_key": "file:$ROOT/etc/sealblk/keys/a.yaml",
    "settings": [
      { "name": "key", "value": "file:$ROOT/etc/sealblk/keys/a.yaml" },
      { "name": "namespace-key", "value": null },
      { "name": "serial", "value": "6c1f1f0a62b44f5e9d55" }
    ],
    "volume": {
      "attempt": "5f0c93a1-62b4-4f5e-9d55-3f2a9f2b8c11",
      "old_id": "$OLD_ID",
      "new_id": $NEW_ID,
      "new_key": "file:$ROOT/etc/sealblk/keys/a.key-5f0c93a1.yaml",
      "folder": "$ROOT/var/lib/sealblk/a",
      "name": "a",
      "claim": null
    },
    "is_replaced": $IS_REPLACED
  }
}"#;

const SETTINGS: &str =
    "dir: $ROOT/var/lib/sealblk/a\nsocket: $ROOT/run/sealblk/a\nkey: file:$ROOT/etc/sealblk/keys/a.yaml\n";

#[test]
fn rename_of_release_0_7_is_finished() {
    for has_moved in [false, true] {
        let world = World::alone().with_disk();
        store_record(&world, &with_ids(&world, RENAME));
        let refusal = world.remove("a").unwrap_err().to_string();
        assert_eq!(refusal, "`sealblk disk rename a b` has not ended: give that command again first");
        if has_moved {
            world.host.service(&name("a")).disable_and_stop().unwrap();
            fs::rename(world.path("var/lib/sealblk/a"), world.path("var/lib/sealblk/b")).unwrap();
            fs::hard_link(world.key_file("a"), world.key_file("b")).unwrap();
        }
        world.rename("a", "b").unwrap();
        world.assert_serves("b", DATA);
        world.assert_has_only(&["b"]);
    }
}

#[test]
fn rekey_of_release_0_7_is_finished() {
    for progress in [Watcher::HasKey, Watcher::HasClone, Watcher::IsReplaced] {
        let world = with_killed_rekey(progress);
        finish(&world, DATA);
        let settings = fs::read_to_string(world.path("etc/sealblk/disks/a.yaml")).unwrap();
        let has_gone_on = settings.contains("serial: 6c1f1f0a62b44f5e9d55\n");
        assert_eq!(has_gone_on, progress != Watcher::HasKey);
    }
}

#[test]
fn rekey_of_release_0_7_is_cancelled() {
    for progress in [Watcher::HasKey, Watcher::HasClone] {
        let world = with_killed_rekey(progress);
        world.cancel_rekey("a").unwrap();
        assert_has_old_key(&world);
    }
}

/// That release's `disk add` stores no record, so nothing proves that its key has never had a volume.
#[test]
fn add_of_release_0_7_is_taken_back_by_remove() {
    for settings in ["", SETTINGS] {
        let world = World::alone();
        fs::write(world.path("etc/sealblk/disks/a.yaml"), with_root(&world, settings)).unwrap();
        write_key(&world.host.root, &world.key_file("a"), &new_volume_key().unwrap()).unwrap();
        assert!(matches!(world.add("a"), Err(DiskError::NameTaken { .. })));
        world.remove("a").unwrap();
        assert_eq!(world.files(), ["keys/a.yaml"]);
    }
    let world = World::alone().with_disk();
    world.host.service(&name("a")).disable_and_stop().unwrap();
    assert_eq!(fs::read_to_string(world.path("etc/sealblk/disks/a.yaml")).unwrap(), with_root(&world, SETTINGS));
    assert!(matches!(world.add("a"), Err(DiskError::NameTaken { .. })));
    world.remove("a").unwrap();
    world.assert_has_only(&[]);
}

#[test]
fn attach_of_release_0_7_is_finished() {
    let world = World::in_site().with_disk();
    world.detach("a").unwrap();
    fs::write(world.path("etc/sealblk/disks/a.yaml"), "").unwrap();
    fs::write(world.path("etc/sealblk/keys/a.yaml.new"), "apiVersion").unwrap();
    world.attach("a").unwrap();
    world.assert_serves("a", DATA);
    world.assert_has_only(&["a"]);
}

#[test]
fn restore_of_release_0_7_is_finished() {
    let world = super::restore::with_saved_key(World::alone());
    fs::write(world.path("etc/sealblk/keys/a.restoring"), "apiVersion").unwrap();
    super::restore::restore_again(&world);
}

/// After a downgrade, that release fails for all disks if the journal has a `.json` file of another form.
#[test]
fn release_0_7_can_read_the_journal() {
    let has_journal = |world: &World| world.has("etc/sealblk/unfinished");
    let adding = kill::as_soon_as(World::alone, |world| world.add("a"), has_journal);
    assert_eq!(adding.files(), ["journal", "journal/a.creation"]);

    let renaming = kill::as_soon_as(|| World::alone().with_disk(), |world| world.rename("a", "b"), has_journal);
    let stored: Value = serde_json::from_slice(&fs::read(renaming.path(RECORD)).unwrap()).unwrap();
    assert_eq!(stored, serde_json::from_str::<Value>(&with_ids(&renaming, RENAME)).unwrap());
}

/// How far a change of key has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Watcher {
    HasKey,
    HasClone,
    IsReplaced,
}

fn with_killed_rekey(progress: Watcher) -> World {
    let world = with_saved_key(World::alone());
    let record = with_ids(&world, REKEY);
    let old = world.volume("a");
    let draft = world.path("etc/sealblk/keys/a.key-5f0c93a1.yaml");
    let attempt: Uuid = "5f0c93a1-62b4-4f5e-9d55-3f2a9f2b8c11".parse().unwrap();
    let mut rekeying = Rekeying::plan(&old, attempt, source_of(&draft), &name("a")).unwrap();
    world.host.service(&name("a")).disable_and_stop().unwrap();
    write_key(&world.host.root, &draft, &new_volume_key().unwrap()).unwrap();
    if progress >= Watcher::HasClone {
        rekeying.make_clone(&old, &mut Unwatched).unwrap();
    }
    let is_replaced = progress == Watcher::IsReplaced;
    if is_replaced {
        rekeying.fill(&old, &mut Unwatched).unwrap();
        rekeying.replace_old(&old).unwrap();
    }
    let record = record.replace("$NEW_ID", &serde_json::to_string(&rekeying.new_id).unwrap());
    store_record(&world, &record.replace("$IS_REPLACED", &is_replaced.to_string()));
    world
}

fn store_record(world: &World, text: &str) {
    fs::create_dir(world.host.root.journal()).unwrap();
    fs::write(world.path(RECORD), text).unwrap();
}

/// Fills the root directory and the id of the volume `a` into a text.
fn with_ids(world: &World, text: &str) -> String {
    let id = world.volume("a").id().unwrap();
    with_root(world, text).replace("$OLD_ID", &id.to_string()).replace("$SHORT_ID", &short(id))
}

fn with_root(world: &World, text: &str) -> String {
    text.replace("$ROOT/", &world.path("").display().to_string())
}

const RECORD: &str = "etc/sealblk/unfinished/a.json";
