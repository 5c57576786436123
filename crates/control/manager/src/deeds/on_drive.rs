//! What the dump on a drive keeps against etcd: the latest deed of each volume, and the wrapped key that a deed has signed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use uuid::Uuid;

use super::signing::{SIGNING, has_begun};
use super::{Deed, PublicKey, Statement};
use disk_format::checksum;
use replication_io::errands::Errands;
use view_store::dump::Dump;
use view_store::site::RecordKind;

/// The file with the dump, in the folder of a replica's copies.
pub fn path(root: &Path) -> PathBuf {
    root.join(".site-dump.json")
}

/// Reads the dump in a root, whose drive may hang.
pub fn read_patiently(root: &Path) -> Option<Dump> {
    static READER: Errands = Errands::within(Duration::from_secs(2));
    let root = root.to_owned();
    READER.run(move || read(&root)).flatten()
}

/// Reads the dump in a root. `None` if there is none, or this user may not read it.
fn read(root: &Path) -> Option<Dump> {
    #[derive(Deserialize)]
    struct File {
        dump: Dump,
    }
    let content = std::fs::read(path(root)).ok()?;
    checksum::verify(&content).ok()?;
    serde_json::from_slice::<File>(&content).ok().map(|file| file.dump)
}

/// The copies beside a dump.
pub trait Copies {
    fn has(&self, volume: Uuid) -> bool;

    /// The public key in a copy's superblock.
    fn public_key(&self, volume: Uuid) -> Option<PublicKey>;
}

/// Gives a new `dump` what the `earlier` one has, and no holder of a key has changed since.
pub fn keep(dump: &mut Dump, earlier: &Dump, copies: &dyn Copies) {
    if let Some(record) = earlier.record(RecordKind::Site, SIGNING) {
        dump.set_record(RecordKind::Site, SIGNING, record.to_owned());
    }
    let names = dump.records(RecordKind::Deed).chain(earlier.records(RecordKind::Deed));
    let volumes: BTreeSet<Uuid> = names.filter_map(|(name, _)| name.parse().ok()).collect();
    for volume in volumes {
        let statement = keep_deed(dump, earlier, volume, copies);
        keep_key(dump, earlier, volume, statement, copies.has(volume));
    }
    if has_begun(dump) {
        keep_keys_without_deed(dump, earlier, copies);
    }
}

/// Keeps the wrapped key of each copy whose deed no drive has seen, whatever the view says.
fn keep_keys_without_deed(dump: &mut Dump, earlier: &Dump, copies: &dyn Copies) {
    for (name, record) in earlier.records(RecordKind::Key) {
        let is_lost = [RecordKind::Key, RecordKind::Deed].iter().all(|&kind| dump.record(kind, name).is_none());
        if is_lost && name.parse().is_ok_and(|volume| copies.has(volume)) {
            dump.set_record(RecordKind::Key, name, record.to_owned());
        }
    }
}

fn keep_deed(dump: &mut Dump, earlier: &Dump, volume: Uuid, copies: &dyn Copies) -> Option<Statement> {
    let name = volume.to_string();
    let kept = earlier.record(RecordKind::Deed, &name);
    let stored = dump.record(RecordKind::Deed, &name);
    if kept == stored {
        return Statement::unchecked(kept?.as_bytes());
    }
    let parse = |text: Option<&str>| Deed::parse(volume, text?);
    let latest = Deed::latest(parse(kept), parse(stored), copies.public_key(volume));
    match &latest {
        Some(deed) => dump.set_record(RecordKind::Deed, &name, deed.text.clone()),
        None => dump.remove_record(RecordKind::Deed, &name),
    }
    latest.map(|deed| deed.statement)
}

/// Keeps the last signed record of a key as a spare, while etcd has another one.
fn keep_key(dump: &mut Dump, earlier: &Dump, volume: Uuid, statement: Option<Statement>, has_copy: bool) {
    let name = volume.to_string();
    let offered = dump.record(RecordKind::SpareKey, &name).map(str::to_owned);
    dump.remove_record(RecordKind::SpareKey, &name);
    let Some(statement) = statement else { return };
    let is_signed = |record: &&str| statement.names_key_record(record.as_bytes());
    if dump.record(RecordKind::Key, &name).as_ref().is_some_and(is_signed) {
        return;
    }
    let is_needed = match dump.view(volume) {
        Some(view) if view.is_deleted() => has_copy && statement.contradicts_deletion(&view),
        Some(_) => true,
        None => has_copy,
    };
    if !is_needed {
        return;
    }
    let known =
        [earlier.record(RecordKind::Key, &name), earlier.record(RecordKind::SpareKey, &name), offered.as_deref()];
    // The record that the deed names may have been overwritten before any drive has had it.
    if let Some(spare) = known.into_iter().flatten().find(is_signed).or_else(|| signed_key(earlier, &name)) {
        dump.set_record(RecordKind::SpareKey, &name, spare.to_owned());
    }
}

/// The last record of a key that a dump knows to be signed.
pub(super) fn signed_key<'a>(dump: &'a Dump, volume: &str) -> Option<&'a str> {
    let statement = Statement::unchecked(dump.record(RecordKind::Deed, volume)?.as_bytes())?;
    let present = dump.record(RecordKind::Key, volume).filter(|record| statement.names_key_record(record.as_bytes()));
    present.or(dump.record(RecordKind::SpareKey, volume))
}
