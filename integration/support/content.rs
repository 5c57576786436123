//! What the sectors of a disk, snapshot or backup may contain.
//!
//! Each write has a version of its own, and fills its sectors with that version and the sector's number. So the data that is read
//! names the write that it comes from.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

/// The versions that each sector may have. A sector that is not listed has zeros.
#[derive(Clone, Default)]
pub struct Content(BTreeMap<u64, Vec<Version>>);

/// One write's data.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Version(u32);

/// A write, or a discard if its version is [`Version::ZEROS`].
#[derive(Clone)]
pub struct Write {
    pub sectors: Range<u64>,
    pub version: Version,
}

/// The content of a disk that guests write to.
#[derive(Default)]
pub struct Ledger {
    /// What a read may return.
    present: Content,
    /// What may be left after a power cut.
    durable: Content,
    /// The sectors in which those two may differ.
    unflushed: BTreeSet<u64>,
    /// What a snapshot may contain that is being taken.
    capture: Option<Content>,
}

#[derive(Debug, thiserror::Error)]
#[error("byte {} has {found}, and should have one of {allowed:?}", sector * SECTOR_BYTES)]
pub struct WrongSector {
    sector: u64,
    found: String,
    allowed: Vec<Version>,
}

impl Content {
    /// A disk that has only this write.
    pub fn of(write: &Write) -> Content {
        Content(write.sectors.clone().map(|sector| (sector, vec![write.version])).collect())
    }

    /// Checks data that was read. A sector that was in doubt has to keep the version that it has shown, and is returned.
    pub fn observe(&mut self, first_sector: u64, data: &[u8]) -> Result<Vec<u64>, WrongSector> {
        let mut decided = Vec::new();
        for (sector, bytes) in (first_sector..).zip(data.chunks(SECTOR_BYTES as usize)) {
            let allowed = self.versions(sector);
            let Some(&version) = allowed.iter().find(|version| version.is_in(sector, bytes)) else {
                return Err(WrongSector { sector, found: describe(bytes), allowed: allowed.to_vec() });
            };
            if allowed.len() > 1 {
                self.0.insert(sector, vec![version]);
                decided.push(sector);
            }
        }
        Ok(decided)
    }

    fn versions(&self, sector: u64) -> &[Version] {
        self.0.get(&sector).map_or(&[Version::ZEROS], Vec::as_slice)
    }

    fn allow(&mut self, write: &Write) {
        for sector in write.sectors.clone() {
            self.0.entry(sector).or_insert_with(|| vec![Version::ZEROS]).push(write.version);
        }
    }
}

impl Version {
    pub const ZEROS: Version = Version(0);

    /// A version that no write to any disk has had.
    pub fn unique() -> Version {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        Version(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    fn stamp(self, sector: u64) -> [u8; STAMP_BYTES] {
        let stamp = if self == Version::ZEROS { 0 } else { sector << 32 | u64::from(self.0) };
        stamp.to_le_bytes()
    }

    fn is_in(self, sector: u64, bytes: &[u8]) -> bool {
        bytes.starts_with(&self.stamp(sector)) && repeats_one_stamp(bytes)
    }
}

impl Write {
    pub fn bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for sector in self.sectors.clone() {
            bytes.append(&mut self.version.stamp(sector).repeat(SECTOR_BYTES as usize / STAMP_BYTES));
        }
        bytes
    }
}

impl Ledger {
    pub fn new(content: Content) -> Ledger {
        Ledger { present: content.clone(), durable: content, ..Ledger::default() }
    }

    /// Notes writes that are about to be sent together.
    pub fn begin(&mut self, writes: &[Write]) {
        for write in writes {
            self.present.allow(write);
            self.durable.allow(write);
            self.unflushed.extend(write.sectors.clone());
            if let Some(capture) = &mut self.capture {
                capture.allow(write);
            }
        }
    }

    /// Notes that all these writes were acknowledged. Where they overlap, any of them may have been the last.
    pub fn acknowledge(&mut self, writes: &[Write]) {
        for sector in writes.iter().flat_map(|write| write.sectors.clone()) {
            self.present.0.insert(sector, Vec::new());
        }
        for write in writes {
            self.present.allow(write);
        }
    }

    pub fn flush(&mut self) {
        while let Some(sector) = self.unflushed.pop_first() {
            self.durable.0.insert(sector, self.present.versions(sector).to_vec());
        }
    }

    pub fn has_unflushed(&self) -> bool {
        !self.unflushed.is_empty()
    }

    /// Allows the loss of each write that was not flushed.
    pub fn doubt_unflushed(&mut self) {
        self.present = self.durable.clone();
    }

    pub fn observe(&mut self, first_sector: u64, data: &[u8]) -> Result<(), WrongSector> {
        let decided = self.present.observe(first_sector, data)?;
        self.unflushed.extend(decided);
        Ok(())
    }

    /// The numbers of the pieces of this length that were ever written.
    pub fn written_pieces(&self, piece_sectors: u64) -> BTreeSet<u64> {
        self.present.0.keys().map(|sector| sector / piece_sectors).collect()
    }

    pub fn begin_capture(&mut self) {
        self.capture = Some(self.durable.clone());
    }

    /// What a power cut may have left at any instant since [`Ledger::begin_capture`].
    pub fn end_capture(&mut self) -> Content {
        self.capture.take().expect("a capture has begun")
    }
}

fn repeats_one_stamp(bytes: &[u8]) -> bool {
    bytes[STAMP_BYTES..] == bytes[..bytes.len() - STAMP_BYTES]
}

fn describe(bytes: &[u8]) -> String {
    let stamp = u64::from_le_bytes(bytes[..STAMP_BYTES].try_into().expect("a stamp"));
    match stamp {
        _ if !repeats_one_stamp(bytes) => "noise".to_owned(),
        0 => "zeros".to_owned(),
        _ => format!("version {} of byte {}", stamp as u32, (stamp >> 32) * SECTOR_BYTES),
    }
}

pub const SECTOR_BYTES: u64 = 512;
const STAMP_BYTES: usize = 8;

#[test]
fn only_unflushed_writes_may_be_lost_and_only_once() {
    let [overwritten, flushed, unflushed] = [(); 3].map(|()| [Write { sectors: 3..5, version: Version::unique() }]);
    let mut ledger = Ledger::default();
    for writes in [&overwritten, &flushed, &unflushed] {
        ledger.flush();
        ledger.begin(writes);
        ledger.acknowledge(writes);
    }
    assert!(ledger.observe(3, &flushed[0].bytes()).is_err(), "an acknowledged write is lost");
    assert!(ledger.observe(4, &unflushed[0].bytes()).is_err(), "the data is from another sector");

    ledger.doubt_unflushed();
    assert!(ledger.observe(3, &overwritten[0].bytes()).is_err(), "a flushed write is lost");
    assert!(ledger.observe(3, &[0; 512]).is_err(), "all writes are lost");
    assert!(ledger.observe(3, &flushed[0].bytes()).is_ok());
    assert!(ledger.observe(3, &unflushed[0].bytes()).is_err(), "two reads differ");
}
