//! The checksums in the process that writes a file: loads the table, and opens and closes zones.
//!
//! Erasing a summary flushes the drive, which takes a second after a burst of writes. So the first write erases the
//! summaries of all zones around it, and zones are closed only while the file is calm.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use super::doubt::{Cause, Doubt};
use super::flight::{FlightLog, LastFlights};
use super::keeper::Keeper;
use super::known::KnownDamage;
use super::map::SumMap;
use super::sum::{Sum, is_lost_block};
use super::table::{Record, TableId, ZoneTable};
use super::zones::{State, StripeState, Zone, Zones};
use super::{Checks, Content, Holding, OnUnproven, RecordAccepted, Rules, SumFiles, ZONE_BLOCKS, ZONE_BYTES};
use crate::file::BlockFile;
use crate::full_disk::is_no_room;
use process::locks::lock;

/// The checksums of a file that this process writes. Dropping them closes all zones.
pub(super) struct HeldSums(pub(super) Arc<Holder>);

/// The state that the requests and the keeper of a file share.
pub(super) struct Holder {
    /// A read-only descriptor of its own, so that its syncs take no error away from those of the guest.
    pub(super) data: BlockFile,
    pub(super) length_bytes: u64,
    pub(super) map: SumMap,
    pub(super) zones: Zones,
    pub(super) keeper: Keeper,
    /// The checks before this holder's. While they live, writes without checksums may be in flight.
    pub(super) predecessor: Weak<Checks>,
    pub(super) known: KnownDamage,
    pub(super) table: ZoneTable,
    pub(super) record_accepted: RecordAccepted,
    is_ciphertext: bool,
    accepts_unproven: AtomicBool,
    id: TableId,
    flight_path: PathBuf,
    /// Made before the first zone is open. `None` inside if that has failed.
    flight_log: OnceLock<Option<FlightLog>>,
    /// Held while the table is written. It is taken before a stripe of `zones`.
    table_lock: Mutex<()>,
    /// True if zones were closed since summaries were last erased.
    has_closed_zones: AtomicBool,
    has_failed_sync: AtomicBool,
    has_given_up: AtomicBool,
}

/// The holders of this process, for its readers of the same files.
static HOLDERS: Mutex<BTreeMap<TableId, Weak<Holder>>> = Mutex::new(BTreeMap::new());

impl Holder {
    /// See [`BlockFile::hold_sums`].
    pub(super) fn open(
        file: &BlockFile,
        files: SumFiles,
        holding: Holding,
        predecessor: Weak<Checks>,
    ) -> io::Result<Arc<Holder>> {
        let Holding { length_bytes, growth, rules: Rules { is_ciphertext, on_unproven }, record_accepted } = holding;
        let table = ZoneTable::new(files.table);
        table.lock_as_holder()?;
        let records = load(&table, length_bytes, growth).inspect_err(|_| table.unlock_as_holder())?;
        let holder = Arc::new(Holder {
            data: file.for_reading()?,
            length_bytes,
            map: SumMap::open(files.map, length_bytes, true)?,
            zones: Zones::default(),
            keeper: Keeper::default(),
            predecessor,
            known: KnownDamage::load(&table)?,
            id: table.id()?,
            table,
            record_accepted,
            is_ciphertext,
            accepts_unproven: AtomicBool::new(on_unproven == OnUnproven::Accept),
            flight_path: files.flight_log,
            flight_log: OnceLock::new(),
            table_lock: Mutex::default(),
            has_closed_zones: AtomicBool::new(false),
            has_failed_sync: AtomicBool::new(false),
            has_given_up: AtomicBool::new(false),
        });
        holder.take_over(&records).inspect_err(|_| holder.table.unlock_as_holder())?;
        lock(&HOLDERS).insert(holder.id, Arc::downgrade(&holder));
        Ok(holder)
    }

    /// Takes over the zones as the last holder has left them.
    fn take_over(self: &Arc<Self>, records: &[Record]) -> io::Result<()> {
        self.recover(records, LastFlights::read(&self.flight_path, self.length_bytes).as_ref());
        if records.iter().all(|record| matches!(record, Record::Closed { .. })) {
            self.table.set_checking(true);
            return FlightLog::remove(&self.flight_path);
        }
        // The records must say what is in doubt before a new log vouches for the open zones.
        let is_published = self.write_records(0..self.zone_count()).is_ok();
        FlightLog::remove(&self.flight_path)?;
        // A summary that looks erased may be so in the cache only.
        self.table.sync()?;
        self.flight_log.get_or_init(|| is_published.then(|| self.create_flight_log()).flatten());
        self.table.set_checking(is_published);
        self.close_in_background();
        Ok(())
    }

    fn create_flight_log(&self) -> Option<FlightLog> {
        let path = self.flight_path.display();
        let created = FlightLog::create(&self.flight_path, self.length_bytes);
        let log = created.inspect_err(|error| log::debug!("{path}: cannot create the file: {error}")).ok()?;
        if !self.can_close() {
            log.withdraw();
        }
        Some(log)
    }

    #[inline]
    pub(super) fn flight_log(&self) -> Option<&FlightLog> {
        self.flight_log.get()?.as_ref()
    }

    fn withdraw_flight_log(&self) {
        if let Some(log) = self.flight_log() {
            log.withdraw();
        }
    }

    /// The holder of a table, if that is this process.
    pub(super) fn of(table: TableId) -> Option<Arc<Holder>> {
        lock(&HOLDERS).get(&table)?.upgrade()
    }

    /// Whether the checksums count. If not, no read is checked, and no zone is closed.
    pub(super) fn is_sound(&self) -> bool {
        if self.map.is_broken() && !self.has_given_up.load(Ordering::Acquire) {
            let path = self.data.path().display();
            log::error!(
                "{path}: the drive cannot read or store checksums: reads are not checked until the file is opened again"
            );
            self.give_up();
        }
        !self.has_given_up.load(Ordering::Acquire)
    }

    pub(super) fn give_up(&self) {
        self.withdraw_flight_log();
        self.has_given_up.store(true, Ordering::Release);
        self.table.set_checking(false);
    }

    pub(super) fn note_failed_sync(&self) {
        self.has_failed_sync.store(true, Ordering::Release);
        // The checksums may be those of writes that the drive has lost.
        self.withdraw_flight_log();
    }

    /// Whether zones can still be closed.
    pub(super) fn can_close(&self) -> bool {
        self.is_sound() && !self.has_failed_sync.load(Ordering::Acquire)
    }

    pub(super) fn accepts_unproven(&self) -> bool {
        self.accepts_unproven.load(Ordering::Acquire)
    }

    /// See [`BlockFile::set_on_unproven`].
    pub(super) fn set_on_unproven(self: &Arc<Self>, on_unproven: OnUnproven) {
        let accepts = on_unproven == OnUnproven::Accept;
        if self.accepts_unproven.swap(accepts, Ordering::AcqRel) != accepts {
            self.scan_in_background();
        }
    }

    /// Whether a block has the content by which a loss travels.
    #[inline]
    pub(super) fn is_lost(&self, content: &[u8]) -> bool {
        self.is_ciphertext && is_lost_block(content)
    }

    /// The checksum that a block gets when it is written with this content.
    #[inline]
    pub(super) fn sum_to_keep(&self, content: &[u8]) -> Sum {
        if self.is_lost(content) { Sum::of_loss() } else { Sum::of(content) }
    }

    /// Stores checksums of blocks in an open zone, from `first` on.
    #[inline]
    pub(super) fn store_sums(&self, stripe: &mut StripeState, first: u64, sums: &[Sum]) {
        let number = first / ZONE_BLOCKS;
        let total = stripe.get(number).total.wrapping_add(self.map.store(first, sums));
        self.set_total(stripe, number, total);
        self.keeper.note_new_sums();
        if self.map.is_broken() {
            self.withdraw_flight_log();
        }
    }

    #[inline]
    pub(super) fn set_total(&self, stripe: &mut StripeState, number: u64, total: u64) {
        stripe.get_mut(number).total = total;
        if let Some(log) = self.flight_log() {
            log.set_total(number, total);
        }
    }

    /// Makes a zone writable. The caller holds blocks of it, so that it is not closed meanwhile.
    pub(super) fn open_zone(self: &Arc<Self>, number: u64) -> io::Result<()> {
        self.erase(number)?;
        let zone = self.zones.get(number);
        if zone.state != State::Erased {
            return Ok(());
        }
        // No checksum changes while the zone is in this state. If another thread has opened it, the result is not used.
        let total = if self.map.is_hole(number) { 0 } else { self.map.total(number) };
        let has_room = self.map.allocate(number).is_ok();
        let mut stripe = self.zones.lock(number);
        let zone = stripe.get(number);
        if zone.state != State::Erased {
            return Ok(());
        }
        let is_outdated = zone.doubt.is_none() && total != zone.total;
        if is_outdated {
            stripe.doubt_zone(number);
        }
        if !has_room {
            stripe.get_mut(number).doubt = Some(Doubt::of(Cause::NoSums));
        }
        self.set_total(&mut stripe, number, total);
        stripe.get_mut(number).enter(if has_room { State::Open } else { State::Unsummed });
        drop(stripe);
        if is_outdated || !has_room {
            self.doubt_began(number);
        }
        Ok(())
    }

    /// Durably erases the summary of a zone, unless this process has done so.
    pub(super) fn erase(self: &Arc<Self>, number: u64) -> io::Result<()> {
        if self.zones.get(number).state == State::Closed { self.erase_around(number) } else { Ok(()) }
    }

    /// Has the keeper erase the summaries around a zone in which a burst of writes begins, before the burst reaches them.
    pub(super) fn expect_burst(self: &Arc<Self>, number: u64) {
        if self.has_closed_zones.load(Ordering::Relaxed) {
            self.erase_in_background(number);
        }
    }

    /// Durably erases the summaries of all zones in the group of a zone.
    pub(super) fn erase_around(self: &Arc<Self>, number: u64) -> io::Result<()> {
        let _table = lock(&self.table_lock);
        let first = number / GROUP_ZONES * GROUP_ZONES;
        let group = first..self.zone_count().min(first + GROUP_ZONES);
        if group.clone().all(|number| self.zones.get(number).state != State::Closed) {
            return Ok(());
        }
        self.flight_log.get_or_init(|| self.create_flight_log());
        let records = group.clone().map(|number| Zone { state: State::Erased, ..self.zones.get(number) }.record());
        self.table.write(group.start, records)?;
        self.table.sync()?;
        for number in group {
            let mut stripe = self.zones.lock(number);
            if stripe.get(number).state == State::Closed {
                stripe.get_mut(number).enter(State::Erased);
            }
        }
        self.has_closed_zones.store(false, Ordering::Relaxed);
        self.close_in_background();
        Ok(())
    }

    /// Writes the record of a zone, for readers in other processes and for the next holder.
    pub(super) fn publish(&self, number: u64) {
        let _table = lock(&self.table_lock);
        if self.is_sound() && self.write_records(number..number + 1).is_err() {
            self.withdraw_flight_log();
            self.table.set_checking(false);
        }
    }

    /// Closes the zones that are not in doubt, and in which no write is in flight.
    pub(super) fn close_all(&self) {
        self.close(self.zones.find(|zone| is_closable(zone)));
    }

    /// Syncs the data, and closes those of `zones` that have not changed since they were found.
    pub(super) fn close(&self, zones: Vec<(u64, Zone)>) {
        if zones.is_empty() || !self.can_close() {
            return;
        }
        // Even a zone that this process has not written may have writes of an earlier holder that are not durable yet.
        if let Err(errno) = super::sync(&self.data) {
            if !self.data.can_sync_again(crate::Errno(errno.raw_os_error())) {
                self.note_failed_sync();
            }
            return;
        }
        let _table = lock(&self.table_lock);
        if !self.can_close() {
            return;
        }
        let mut closed = Vec::new();
        for (number, found) in zones {
            let mut stripe = self.zones.lock(number);
            if stripe.get(number).changes == found.changes && !stripe.has_holds(number) {
                stripe.get_mut(number).enter(State::Closed);
                closed.push((number, found));
            }
        }
        self.has_closed_zones.store(true, Ordering::Relaxed);
        for run in closed.chunk_by(|(one, _), (next, _)| one + 1 == *next) {
            if let Err(error) = self.table.write(run[0].0, run.iter().map(|(_, zone)| Record::closed(zone.total))) {
                log::debug!("{}: cannot close zones: {error}", self.data.path().display());
            }
        }
        for (number, zone) in closed {
            if zone.state == State::Open && zone.total == 0 {
                self.map.free(number);
            }
        }
    }

    fn write_records(&self, zones: Range<u64>) -> io::Result<()> {
        self.table.write(zones.start, zones.map(|number| self.zones.get(number).record()))
    }

    pub(super) fn blocks_of_zone(&self, number: u64) -> Range<u64> {
        super::blocks_of(&super::bytes_of_zone(number, self.length_bytes))
    }

    fn zone_count(&self) -> u64 {
        self.length_bytes.div_ceil(ZONE_BYTES)
    }
}

impl Drop for HeldSums {
    fn drop(&mut self) {
        let holder = &self.0;
        holder.keeper.stop();
        holder.close_all();
        holder.sync_map_at_end();
        lock(&HOLDERS).remove(&holder.id);
        // A reader of this process may still have the holder, and must not write the table any more.
        let _table = lock(&holder.table_lock);
        holder.give_up();
        holder.table.unlock_as_holder();
    }
}

pub(super) fn is_closable(zone: &Zone) -> bool {
    zone.state != State::Closed && zone.doubt.is_none()
}

/// Reads the table, after adapting it to a file of `length_bytes`.
fn load(table: &ZoneTable, length_bytes: u64, growth: Content) -> io::Result<Vec<Record>> {
    let zones = length_bytes.div_ceil(ZONE_BYTES);
    match table.length_bytes()? {
        None => ZoneTable::format(table.file(), length_bytes, Content::Unknown)?,
        Some(old_bytes) if old_bytes != length_bytes => match table.resize(old_bytes, length_bytes, growth) {
            Err(error) if error.raw_os_error().is_some_and(|errno| is_no_room(crate::Errno(errno))) => {
                let mut records = table.records(old_bytes.min(length_bytes) / ZONE_BYTES)?;
                records.resize(zones as usize, Record::Blank);
                return Ok(records);
            }
            resized => resized?,
        },
        Some(_) => {}
    }
    table.records(zones)
}

/// How many zones have their summaries erased together: 1 TiB, which takes 256 KiB of the table.
const GROUP_ZONES: u64 = if cfg!(test) { 2 } else { 1 << 14 };
