//! The marks of a layer file. A mark says that a block was discarded or zeroed, so that lower files must not show
//! through.
//!
//! The marks are stored in a separate file, with one [record](super::mark_record) for each chunk, and again in its
//! [twin](super::twin). A record of all zeros has no marks. A record lies within one sector, so a disk writes it
//! completely or not at all.
//!
//! Each read compares the two records. If one is damaged, the other one counts; if both are, what can be salvaged of
//! them. The process that writes the copy stores the result in both files. Any process notes the damage for the status.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::CHUNK_BYTES;
use super::folder::{self, marks_path};
use super::mark_file::{MarkFile, PAGE_RECORDS, Stored};
use super::mark_pair::{Agreement, Pair};
pub(super) use super::mark_record::Bits;
use super::mark_record::{Place, RECORD_BYTES};
use super::twin::{self, Twin};
use crate::{DamageNotes, LockHolder, damage_notes, give_to_owner};
use block_io::holes::is_zero;
use model::Layer;
use process::durable::OWNER_ONLY;
use process::locks::lock;
use process::wait;

/// The open marks of a layer file.
pub(super) struct Marks {
    dir: PathBuf,
    layer: Layer,
    /// The number of records in each file.
    chunks: u64,
    first: MarkFile,
    twin: Option<Twin>,
    read_only: bool,
    /// Held from reading a record until writing it back.
    changing: Mutex<()>,
    /// Caches a reader's last verdict on damage, because it takes long and a read-only process cannot store it.
    salvaged: Mutex<Option<Salvaged>>,
    /// The chunk that was last logged as damaged, to avoid repeating the message.
    logged_chunk: AtomicU64,
    /// True once the log has said that one of the two files is damaged.
    has_warned: AtomicBool,
}

/// Damaged records, and the marks that were recovered from them.
#[derive(Clone, Copy)]
struct Salvaged {
    pair: Pair,
    bits: Bits,
}

impl Marks {
    /// Opens the marks of `layer` in the copy in `dir`, whose files of sectors have `size_bytes`.
    ///
    /// Unless `read_only`, it mends what a crash or known damage has left different in the two files.
    pub(super) fn open(dir: &Path, layer: Layer, size_bytes: u64, read_only: bool) -> io::Result<Marks> {
        let path = marks_path(dir, layer);
        let length_bytes = Marks::file_bytes(size_bytes);
        let has_twin = twin::is_current(dir, layer);
        if has_twin && !read_only && !path.exists() {
            give_to_owner(dir, &File::options().write(true).create_new(true).mode(OWNER_ONLY).open(&path)?);
        }
        let first = MarkFile::open(dir, path, read_only)?;
        if first.is_missing() && !has_twin {
            return Err(io::ErrorKind::NotFound.into());
        }
        let twin = if has_twin || read_only {
            Twin::open(dir, layer, read_only)?
        } else {
            Twin::create(dir, layer, &first, length_bytes)?
        };
        let marks = Marks {
            dir: dir.to_owned(),
            layer,
            chunks: size_bytes.div_ceil(CHUNK_BYTES),
            first,
            twin,
            read_only,
            changing: Mutex::default(),
            salvaged: Mutex::default(),
            logged_chunk: AtomicU64::new(u64::MAX),
            has_warned: AtomicBool::new(false),
        };
        if !read_only {
            marks.recover(length_bytes)?;
        }
        Ok(marks)
    }

    /// The length of the file of marks for a volume of `size_bytes`.
    pub(super) fn file_bytes(size_bytes: u64) -> u64 {
        size_bytes.div_ceil(CHUNK_BYTES) * RECORD_BYTES as u64
    }

    /// Reads the marks of a chunk. If a record is damaged and the files are writable, also mends it.
    pub(super) fn read(&self, chunk: u64) -> io::Result<Bits> {
        if let Some(bits) = self.pair(chunk)?.agreed() {
            return Ok(bits);
        }
        // That read may have seen half of a change.
        if self.read_only {
            return self.read_beside_another_process(chunk);
        }
        let _changing = lock(&self.changing);
        self.read_and_mend(chunk)
    }

    /// The first of `chunks` whose record is not blank in both files, or their end.
    pub(super) fn next_stored(&self, chunks: Range<u64>) -> io::Result<u64> {
        let in_first = self.first.next_stored(chunks.clone())?;
        match self.twin() {
            Some(twin) => twin.file.next_stored(chunks.start..in_first),
            None => Ok(in_first),
        }
    }

    /// Applies `change` to the marks of a chunk, and stores them without a sync.
    pub(super) fn change(&self, chunk: u64, change: impl FnOnce(&mut Bits)) -> io::Result<()> {
        let _changing = lock(&self.changing);
        let before = self.read_and_mend(chunk)?;
        let mut bits = before;
        change(&mut bits);
        if bits == before {
            return Ok(());
        }
        if let Some(twin) = self.twin() {
            twin.raise_flag()?;
        }
        let records = [self.place(chunk).render(&bits)];
        self.first.write(chunk, &records)?;
        match self.twin() {
            Some(twin) => twin.write(chunk, &records),
            None => Ok(()),
        }
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.first.sync()?;
        match self.twin() {
            Some(twin) => twin.sync(),
            None => Ok(()),
        }
    }

    /// Records that the marks need no sync until their next change.
    pub(super) fn assume_synced(&self) {
        self.first.durability.assume_synced();
    }

    /// Reads all records from the drive, so that their damage is noted.
    pub(super) fn inspect(&self) -> io::Result<()> {
        if self.first.is_missing() && folder::read_list(&self.dir).is_ok_and(|list| list.has(self.layer)) {
            self.note_damage(&self.first);
        }
        self.first.forget_cached();
        if let Some(twin) = self.twin() {
            twin.file.forget_cached();
        }
        for page in self.stored_pages()? {
            for pair in self.pairs_of(page)?.iter().filter(|pair| pair.agreed().is_none()) {
                match self.read(pair.place.chunk) {
                    Err(error) if !super::is_unreadable(&error) => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Whether the first file is damaged where the twin has something else. Reads the first file from the drive, and notes
    /// its damage, so that the next writer mends it.
    pub(super) fn need_twin(&self) -> io::Result<bool> {
        if self.first.is_missing() || self.first.path.metadata()?.len() < self.chunks * RECORD_BYTES as u64 {
            return Ok(true);
        }
        self.first.forget_cached();
        for page in self.stored_pages()? {
            for pair in self.pairs_of(page)?.iter().filter(|pair| pair.needs_twin()) {
                // The first read may have seen half of another process's change.
                wait::pause(PAUSE);
                if self.pair(pair.place.chunk)? == *pair {
                    self.note_damage(&self.first);
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Logs the damage in `chunk`, and returns the error for a read that depends on an unknown mark there.
    pub(super) fn unknown_error(&self, chunk: u64) -> io::Error {
        if self.logged_chunk.swap(chunk, Ordering::Relaxed) != chunk {
            log::error!("{}: {}", self.first.path.display(), describe_damage(chunk));
        }
        io::Error::from_raw_os_error(libc::EIO)
    }

    /// Makes the two files equal if they may differ: after a crash, a truncation, or damage that a reader has noted.
    fn recover(&self, length_bytes: u64) -> io::Result<()> {
        let Some(twin) = self.twin() else { return Ok(()) };
        twin.file.durability.assume_synced();
        let was_cut = self.first.lengthen(length_bytes)?;
        if was_cut {
            self.note_damage(&self.first);
        }
        let was_twin_short = twin.file.lengthen(length_bytes)?;
        let notes = DamageNotes::read(&self.dir);
        let is_noted = [&self.first, &twin.file].iter().any(|file| notes.names_file(&self.dir, &file.path));
        let has_crashed = twin.is_flagged();
        if !has_crashed && !was_cut && !was_twin_short && !is_noted {
            return Ok(());
        }
        let agreement = if has_crashed { Agreement::Uncertain } else { Agreement::Certain };
        for page in self.stored_pages()? {
            self.mend_page(page, agreement)?;
        }
        // The process that has crashed may have left its changes in the page cache.
        twin.file.durability.changed();
        self.sync()?;
        twin.lower_flag();
        Ok(())
    }

    /// Reads the marks of a chunk, and mends their page if necessary. The caller must hold `changing`.
    fn read_and_mend(&self, chunk: u64) -> io::Result<Bits> {
        let pair = self.pair(chunk)?;
        if let Some(bits) = pair.agreed() {
            return Ok(bits);
        }
        if let Err(error) = self.mend_page(chunk / PAGE_RECORDS as u64, Agreement::Certain) {
            log::debug!("{}: cannot mend the marks: {error}", self.first.path.display());
        }
        // The page was read again for that, so a single wrong read has done no harm.
        self.pair(chunk)?.judge(Agreement::Certain).ok_or_else(|| self.unknown_error(chunk))
    }

    /// Stores in both files what is certain of the records in one page. Only one thread at a time may call this.
    fn mend_page(&self, page: u64, agreement: Agreement) -> io::Result<()> {
        let pairs = self.pairs_of(page)?;
        if pairs.iter().all(|pair| pair.agreed().is_some()) {
            return Ok(());
        }
        let mut records = Vec::new();
        for pair in &pairs {
            self.note_damage_in(pair, agreement);
            // A drive may read the page later, so nothing is stored in its place.
            let Some(bits) = pair.judge(agreement) else { return Ok(()) };
            records.push(pair.place.render(&bits));
        }
        let first_chunk = page * PAGE_RECORDS as u64;
        if pairs.iter().any(|pair| pair.first == Stored::Unreadable || pair.twin == Some(Stored::Unreadable)) {
            // The kernel would have to read a page of which only a part is written.
            records.resize(PAGE_RECORDS, [0; RECORD_BYTES]);
        }
        if pairs.iter().zip(&records).any(|(pair, record)| pair.first.bytes() != Some(record)) {
            self.first.write(first_chunk, &records)?;
        }
        match self.twin() {
            Some(twin) => twin.write(first_chunk, &records),
            None => Ok(()),
        }
    }

    /// Judges records that are damaged or differ, while another process may be changing them.
    fn read_beside_another_process(&self, chunk: u64) -> io::Result<Bits> {
        let mut pair = self.pair(chunk)?;
        if let Some(Salvaged { bits, .. }) = lock(&self.salvaged).filter(|salvaged| salvaged.pair == pair) {
            return Ok(bits);
        }
        let twin = self.twin().filter(|twin| twin.is_current());
        let is_flagged = twin.is_some_and(Twin::is_flagged);
        let is_held = LockHolder::read(&self.dir).is_ok_and(|holder| holder.is_some_and(|holder| holder.is_alive()));
        // Without the flag, records that are the same before and after the look at it were not being changed.
        let may_change = twin.is_none() || (is_flagged && is_held);
        let mut is_steady = true;
        for tries in 1..=TRIES {
            let earlier = std::mem::replace(&mut pair, self.pair(chunk)?);
            is_steady &= earlier == pair;
            if let Some(bits) = (Pair { twin: twin.and(pair.twin), ..pair }).agreed() {
                return Ok(bits);
            }
            if (is_steady && !may_change) || tries == TRIES {
                break;
            }
            wait::pause(PAUSE);
        }
        let counted = Pair { twin: twin.and(pair.twin), ..pair };
        let agreement = if is_flagged || !is_steady { Agreement::Uncertain } else { Agreement::Certain };
        if is_steady {
            self.note_damage_in(&counted, agreement);
            // A process that lives has made the files equal when it opened them.
            if is_held && counted.is_first_blank() && !folder::needs_merge(&self.dir) {
                self.note_damage(&self.first);
            }
        }
        let bits = counted.judge(agreement).ok_or_else(|| self.unknown_error(chunk))?;
        *lock(&self.salvaged) = Some(Salvaged { pair, bits });
        Ok(bits)
    }

    fn note_damage_in(&self, pair: &Pair, agreement: Agreement) {
        if pair.is_first_damaged(agreement) {
            self.note_damage(&self.first);
        }
        if let Some(twin) = self.twin()
            && pair.is_twin_damaged(agreement)
        {
            self.note_damage(&twin.file);
        }
    }

    fn note_damage(&self, file: &MarkFile) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            log::warn!("{} is damaged: check the drive", file.path.display());
        }
        damage_notes::note_file(&self.dir, &file.path);
    }

    fn pair(&self, chunk: u64) -> io::Result<Pair> {
        let first = self.first.record(chunk)?;
        let twin = self.twin().map(|twin| twin.file.record(chunk)).transpose()?;
        Ok(Pair { place: self.place(chunk), first, twin })
    }

    /// The pairs of one page, up to the last chunk.
    fn pairs_of(&self, page: u64) -> io::Result<Vec<Pair>> {
        let firsts = self.first.page(page)?;
        let twins = self.twin().map(|twin| twin.file.page(page)).transpose()?;
        let mut pairs = Vec::new();
        for (index, first) in firsts.into_iter().enumerate() {
            let place = self.place(page * PAGE_RECORDS as u64 + index as u64);
            let twin = twins.as_ref().map(|twins| twins[index]);
            if place.chunk < self.chunks {
                pairs.push(Pair { place, first, twin });
            }
        }
        Ok(pairs)
    }

    /// The pages in which one of the files has no hole.
    fn stored_pages(&self) -> io::Result<BTreeSet<u64>> {
        let mut pages = self.first.stored_pages()?;
        if let Some(twin) = self.twin() {
            pages.extend(twin.file.stored_pages()?);
        }
        Ok(pages)
    }

    /// Whether no file with the marks has a name any more.
    pub(super) fn are_deleted(&self) -> bool {
        self.first.is_missing() && self.twin().is_none_or(|twin| twin.file.is_missing())
    }

    fn twin(&self) -> Option<&Twin> {
        self.twin.as_ref().filter(|twin| !twin.is_given_up())
    }

    fn place(&self, chunk: u64) -> Place {
        Place { layer: self.layer, chunk }
    }
}

impl Drop for Marks {
    fn drop(&mut self) {
        if let Some(twin) = self.twin()
            && twin.has_own_flag()
            && self.sync().is_ok()
        {
            twin.lower_flag();
        }
    }
}

/// Divides a volume of `size_bytes` into parts of `part_bytes`, and returns the indexes of the parts that may have
/// marks.
///
/// It reads every record of the marks of `layer`, and of their twin.
pub(crate) fn marked_parts(dir: &Path, layer: Layer, part_bytes: u64, size_bytes: u64) -> io::Result<Vec<u64>> {
    let first = match File::open(marks_path(dir, layer)) {
        // A crash may leave an unlisted file of sectors without its marks.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        file => parts_in(&file?, part_bytes, size_bytes),
    };
    if !twin::is_current(dir, layer) {
        return first;
    }
    let twin = File::open(twin::twin_path(dir, layer)).and_then(|file| parts_in(&file, part_bytes, size_bytes));
    match (first, twin) {
        (Ok(first), Ok(twin)) => Ok([first, twin].concat()),
        (first, twin) => first.or(twin),
    }
}

/// Does the work of [`marked_parts`] for one file. Holes would tell nothing, because the file is allocated in advance.
fn parts_in(file: &File, part_bytes: u64, size_bytes: u64) -> io::Result<Vec<u64>> {
    let chunks = (file.metadata()?.len() / RECORD_BYTES as u64).min(size_bytes.div_ceil(CHUNK_BYTES));
    let mut reader = BufReader::new(file);
    let mut record = [0; RECORD_BYTES];
    let mut parts = Vec::new();
    for start in (0..chunks).map(|chunk| chunk * CHUNK_BYTES) {
        reader.read_exact(&mut record)?;
        if !is_zero(&record) {
            let end = size_bytes.min(start + CHUNK_BYTES);
            parts.extend(start / part_bytes..end.div_ceil(part_bytes));
        }
    }
    Ok(parts)
}

/// The message for an operator about a chunk with unknown marks.
pub(super) fn describe_damage(chunk: u64) -> String {
    format!(
        "the marks for the 4 MiB from byte {} on are damaged, and blocks there cannot be read until they are written or \
         discarded again. With copies, run `sealblk disk scrub --repair`",
        chunk * CHUNK_BYTES
    )
}

/// How often a reader rereads a record that another process may be writing.
const TRIES: usize = 20;
const PAUSE: Duration = Duration::from_millis(10);
