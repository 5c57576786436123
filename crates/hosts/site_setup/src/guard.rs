//! Stores again what etcd has lost, or what a node without the key has changed: the deeds and wrapped keys of volumes.
//!
//! Invariant: a wrapped key is replaced only by one that opens, and only if no deed has signed the present one.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::memory::Memory;
use crate::roster::Roster;
use crate::{SiteError, SiteFiles};
use host_disks::{Host, wrapping};
use manager::deeds::{self, Deed, PublicKey, Statement, on_drive};
use replication_io::replica::leftover::copies_in;
use view_store::dump::Dump;
use view_store::site::{RecordKind, SiteStore};

/// The folders of the copies on a drive.
#[derive(Default)]
pub(crate) struct LocalCopies(BTreeMap<Uuid, PathBuf>);

impl LocalCopies {
    pub fn of(dir: &Path) -> io::Result<LocalCopies> {
        Ok(LocalCopies(copies_in(dir)?.into_iter().collect()))
    }

    /// Gives a new dump what an `earlier` one has, and must not be lost.
    pub fn keep(&self, dump: &mut Dump, earlier: &Dump) {
        on_drive::keep(dump, earlier, self);
        self.0.keys().for_each(|volume| dump.keep_from(earlier, *volume));
    }
}

impl on_drive::Copies for LocalCopies {
    fn has(&self, volume: Uuid) -> bool {
        self.0.contains_key(&volume)
    }

    fn public_key(&self, volume: Uuid) -> Option<PublicKey> {
        // The drive of a link may hang, and has a dump of its own.
        let dir = self.0.get(&volume).filter(|dir| !dir.is_symlink())?;
        disk_format::read_superblock(dir).ok()?.writer_public_key
    }
}

/// Lets the site sign deeds once no host runs release 0.9.0. This host demands signatures from then on.
pub(crate) fn begin_signing(files: &SiteFiles, roster: &Roster, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    let is_upgraded = roster.states().all(|(_, state)| state.is_some_and(|state| state.checks_signatures));
    let has_begun = deeds::has_begun(&roster.dump);
    let memory = Memory::change(files, |memory| {
        memory.demands_signatures |= is_upgraded || has_begun;
        memory.signing = memory.signing.take().or_else(|| deeds::signing_digest(&roster.dump));
        memory
            .storage_only
            .extend(roster.dump.records(RecordKind::StorageOnly).filter_map(|(name, _)| name.parse().ok()));
    })?;
    if memory.demands_signatures && !has_begun {
        deeds::begin_signing(store)?;
        log::info!("the site signs the names, wrapped keys and deletions of its disks from now on");
    }
    Ok(())
}

/// The content of etcd for this host's drive: without a list of earlier deletions that has changed since the host has learned it.
pub(crate) fn for_drive<'a>(files: &SiteFiles, dump: &'a Dump) -> Cow<'a, Dump> {
    let known = Memory::read(files).map_or(Some(String::new()), |memory| memory.signing);
    let mut dump = Cow::Borrowed(dump);
    if known.is_some_and(|known| Some(known) != deeds::signing_digest(&dump)) && deeds::has_begun(&dump) {
        deeds::allow_no_earlier_deletion(dump.to_mut());
    }
    dump
}

/// Stores the deeds that the dump on this host's drive has `kept`, where etcd has none or an earlier one.
pub(crate) fn restore_deeds(kept: &Dump, roster: &Roster, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    for (name, text) in kept.records(RecordKind::Deed) {
        if roster.dump.record(RecordKind::Deed, name) == Some(text) {
            continue;
        }
        let Ok(volume) = name.parse() else { continue };
        let Some(own) = Deed::parse(volume, text) else { continue };
        // The roster is some time old.
        let stored = store.get(RecordKind::Deed, name)?;
        let stored = stored.and_then(|stored| Deed::parse(volume, str::from_utf8(&stored).ok()?));
        // A deed of another key is left to the hosts that have the volume's key.
        if stored.is_none_or(|stored| stored.public == own.public && stored.statement.number < own.statement.number) {
            store.put(RecordKind::Deed, name, text.as_bytes())?;
            log::warn!("etcd had lost the latest deed of volume {name}, which is stored again");
        }
    }
    Ok(())
}

/// Stores the wrapped keys that this host's drive has, and etcd has lost.
pub(crate) fn restore_lost_keys(kept: &Dump, roster: &Roster, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    for (name, key) in kept.records(RecordKind::Key) {
        if roster.dump.record(RecordKind::Key, name).is_none()
            && name.parse().ok().and_then(|volume| roster.dump.view(volume)).is_some_and(|view| !view.is_deleted())
        {
            store.put(RecordKind::Key, name, key.as_bytes())?;
            log::warn!("etcd had lost the wrapped key of volume {name}, which is stored again");
        }
    }
    Ok(())
}

/// Offers this drive's spare keys to the hosts with the wrapping key, and removes the offers that are of no more use.
pub(crate) fn offer_spare_keys(kept: &Dump, roster: &Roster, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    for (name, spare) in kept.records(RecordKind::SpareKey) {
        // A host that stores a new record signs it a moment before or after.
        let is_lasting = [RecordKind::Key, RecordKind::Deed]
            .into_iter()
            .all(|kind| kept.record(kind, name) == roster.dump.record(kind, name));
        let offered = roster.dump.record(RecordKind::SpareKey, name);
        let is_offered = offered.is_some_and(|offered| offered == spare || is_signed(&roster.dump, name, offered));
        let is_destroyed = name.parse().ok().and_then(|id| roster.dump.view(id)).is_none_or(|view| view.is_deleted());
        if is_lasting && !is_offered && !is_destroyed {
            store.put(RecordKind::SpareKey, name, spare.as_bytes())?;
        }
    }
    for (name, _) in roster.dump.records(RecordKind::SpareKey).filter(|(name, _)| has_signed_key(&roster.dump, name)) {
        store.remove(RecordKind::SpareKey, name)?;
    }
    Ok(())
}

/// Replaces the wrapped keys that are neither signed nor open, by spare keys that open.
pub(crate) fn restore_changed_keys(
    host: &Host,
    kept: &Dump,
    roster: &Roster,
    store: &mut dyn SiteStore,
) -> Result<(), SiteError> {
    let spares = kept.records(RecordKind::SpareKey).chain(roster.dump.records(RecordKind::SpareKey));
    for (name, spare) in spares.filter(|(name, _)| !has_signed_key(&roster.dump, name)) {
        let Some(view) = name.parse().ok().and_then(|volume| roster.dump.view(volume)) else { continue };
        let Some(ring) = wrapping::ring(host)? else { return Ok(()) };
        let opens = |record: &[u8]| ring.open(view.volume, record).is_ok();
        let present = store.get(RecordKind::Key, name)?;
        let statement = store.get(RecordKind::Deed, name)?.and_then(|text| Statement::unchecked(&text));
        let is_good = match (&present, &statement) {
            (_, None) => true,
            (Some(present), Some(statement)) => opens(present) || statement.names_key_record(present),
            // `volume delete --without-key` removes the record, and signs nothing.
            (None, Some(_)) => view.is_deleted(),
        };
        if !is_good && opens(spare.as_bytes()) {
            store.put(RecordKind::Key, name, spare.as_bytes())?;
            log::warn!("the wrapped key of volume {name} was changed without its key, and is stored again");
        }
    }
    Ok(())
}

fn has_signed_key(dump: &Dump, volume: &str) -> bool {
    dump.record(RecordKind::Key, volume).is_some_and(|record| is_signed(dump, volume, record))
}

fn is_signed(dump: &Dump, volume: &str, key_record: &str) -> bool {
    let statement = dump.record(RecordKind::Deed, volume).and_then(|text| Statement::unchecked(text.as_bytes()));
    statement.is_some_and(|statement| statement.names_key_record(key_record.as_bytes()))
}
