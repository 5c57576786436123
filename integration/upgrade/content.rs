//! What the guest of a stored disk has done. It says what every sector must hold.
//!
//! The file `guest` beside the disk has a line for each request, such as `write 4096 512` for 512 bytes at byte 4096.
//! What a write has put into a sector follows from the number of its line and the place of the sector.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::{fmt, fs};

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use support::guest::Guest;
use support::pattern::pattern;
use support::request::{DISCARD, Layout, OK, Request, WRITE_ZEROES};
use support::volume::is_zero;

/// The requests, in their order.
#[derive(Clone, Debug, Default)]
pub struct Content {
    requests: Vec<Entry>,
    /// What was read last, and after how many requests.
    last: Option<(usize, Sectors)>,
}

#[derive(Clone, Debug)]
struct Entry {
    kind: Kind,
    offset: u64,
    length: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Write,
    /// The guest has not learnt how it ended. Both the bytes before it and its own are right.
    Unanswered,
    /// The guest has not learnt how it ended, and has read later that it was not made. It must never come back.
    Lost,
    Zero,
    Discard,
}

/// The sectors of a disk that are not zero, each of 512 bytes.
pub type Sectors = BTreeMap<u64, Vec<u8>>;

impl Content {
    pub fn load(file: &Path) -> Content {
        let text = fs::read_to_string(file).expect("what the guest has done");
        let entry = |line: &str| {
            let mut words = line.split(' ');
            let name = words.next().expect("a request");
            let kind = KINDS.into_iter().find(|kind| kind.name() == name);
            let mut number = || words.next().expect("a number").parse().expect("a number");
            Entry { kind: kind.expect("a kind of request"), offset: number(), length: number() }
        };
        Content { requests: text.lines().map(entry).collect(), last: None }
    }

    pub fn save(&self, file: &Path) {
        let mut text = String::new();
        self.requests.iter().for_each(|entry| writeln!(text, "{entry}").expect("writing text"));
        fs::write(file, text).expect("writing what the guest has done");
    }

    pub fn write(&mut self, guest: &mut Guest, offset: u64, length: u64) {
        let data = self.add(Kind::Write, offset, length);
        guest.write(offset, &data);
    }

    /// Begins a write, and does not wait for its end.
    pub fn begin_to_write(&mut self, guest: &mut Guest, offset: u64, length: u64) {
        let data = self.add(Kind::Unanswered, offset, length);
        let request = Request::write(offset, &data);
        let _pending = guest.submit(0, &request, &Layout::usual(&request));
        guest.kick(0);
    }

    pub fn zero(&mut self, guest: &mut Guest, offset: u64, length: u64) {
        self.add(Kind::Zero, offset, length);
        assert_eq!(guest.ranges(WRITE_ZEROES, &[(offset / SECTOR, (length / SECTOR) as u32, 0)]), OK);
    }

    pub fn discard(&mut self, guest: &mut Guest, offset: u64, length: u64) {
        self.add(Kind::Discard, offset, length);
        assert_eq!(guest.ranges(DISCARD, &[(offset / SECTOR, (length / SECTOR) as u32, 0)]), OK);
    }

    /// Decides what has become of unanswered writes, from what was read last.
    pub fn settle(&mut self) {
        let (_, sectors) = self.last.as_ref().expect("a disk that was read");
        for (line, entry) in (1..).zip(&mut self.requests) {
            if entry.kind == Kind::Unanswered {
                let is_made = entry.sectors().all(|sector| sectors.get(&sector) == Some(&written(line, sector)));
                entry.kind = if is_made { Kind::Write } else { Kind::Lost };
            }
        }
    }

    fn add(&mut self, kind: Kind, offset: u64, length: u64) -> Vec<u8> {
        let entry = Entry { kind, offset, length };
        let sectors = entry.sectors();
        self.requests.push(entry);
        sectors.flat_map(|sector| written(self.requests.len(), sector)).collect()
    }

    /// Reads a whole disk, and checks every sector.
    pub fn check(&mut self, guest: &mut Guest) {
        let mut sectors = Sectors::new();
        let disk = 0..disk_bytes(guest);
        collect(&mut sectors, disk, |offset, length| guest.read(offset, length));
        self.check_sectors(sectors);
    }

    /// The same for a raw image of the disk.
    pub fn check_image(&mut self, image: &Path) {
        self.check_sectors(read_file(image));
    }

    fn check_sectors(&mut self, sectors: Sectors) {
        // Of each sector, the lines that have changed it.
        let mut changes: BTreeMap<u64, Vec<usize>> = sectors.keys().map(|&sector| (sector, Vec::new())).collect();
        for (line, entry) in (1..).zip(&self.requests) {
            for sector in entry.sectors() {
                changes.entry(sector).or_default().push(line);
            }
        }
        let mut wrong = changes.iter().filter_map(|(&sector, lines)| self.problem(sector, lines, sectors.get(&sector)));
        if let Some(first) = wrong.next() {
            panic!("{first}; {} more sectors are wrong", wrong.count());
        }
        self.last = Some((self.requests.len(), sectors));
    }

    /// What is wrong with a sector that some lines have changed.
    fn problem(&self, sector: u64, lines: &[usize], found: Option<&Vec<u8>>) -> Option<String> {
        let entry = |line: usize| &self.requests[line - 1];
        let after = |line: usize| (!entry(line).is_zero()).then(|| written(line, sector));
        let name = |line: usize| format!("line {line}, `{}`", entry(line));
        let says = match lines.iter().find(|&&line| after(line).as_ref() == found) {
            Some(&line) => format!("sector {sector} is as after {}", name(line)),
            None if found.is_none() => format!("sector {sector} is zero"),
            None => format!("sector {sector} has bytes that the guest has never written there"),
        };
        if let Some((line, sectors)) = &self.last
            && lines.last().is_none_or(|last| last <= line)
            && sectors.get(&sector) != found
        {
            return Some(format!("{says}, and has changed since it was last read"));
        }
        let lines: Vec<usize> = lines.iter().copied().filter(|&line| entry(line).kind != Kind::Lost).collect();
        let answered = lines.iter().rposition(|&line| entry(line).kind != Kind::Unanswered);
        let possible = &lines[answered.unwrap_or_default()..];
        if possible.iter().any(|&line| after(line).as_ref() == found) || answered.is_none() && found.is_none() {
            return None;
        }
        let last = possible.iter().map(|&line| name(line)).collect::<Vec<_>>().join(" or ");
        Some(format!("{says}, and was last changed by {}", if last.is_empty() { "nothing" } else { &last }))
    }
}

impl Entry {
    fn sectors(&self) -> Range<u64> {
        self.offset / SECTOR..(self.offset + self.length) / SECTOR
    }

    fn is_zero(&self) -> bool {
        matches!(self.kind, Kind::Zero | Kind::Discard)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.kind.name(), self.offset, self.length)
    }
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Write => "write",
            Kind::Unanswered => "unanswered-write",
            Kind::Lost => "lost-write",
            Kind::Zero => "zero",
            Kind::Discard => "discard",
        }
    }
}

/// What a file holds. Its holes are not read: stored disks consist almost wholly of them.
pub fn read_file(path: &Path) -> Sectors {
    let file = File::open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let mut sectors = Sectors::new();
    let mut end = 0;
    loop {
        let start = match seek(&file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return sectors,
            start => start.expect("the next data of a file"),
        };
        end = seek(&file, SeekFrom::Hole(start)).expect("the next hole of a file");
        collect(&mut sectors, start..end, |offset, length| {
            let mut data = vec![0; length];
            file.read_exact_at(&mut data, offset).expect("reading a file");
            data
        });
    }
}

/// Adds the sectors of a range of bytes that are not zero. `read` returns a piece of the range.
fn collect(sectors: &mut Sectors, range: Range<u64>, mut read: impl FnMut(u64, usize) -> Vec<u8>) {
    for offset in range.clone().step_by(PIECE) {
        let piece = read(offset, PIECE.min((range.end - offset) as usize));
        if is_zero(&piece) {
            continue;
        }
        for (sector, data) in (offset / SECTOR..).zip(piece.chunks(SECTOR as usize)) {
            if !is_zero(data) {
                sectors.insert(sector, data.to_vec());
            }
        }
    }
}

/// The size of a guest's disk.
pub fn disk_bytes(guest: &Guest) -> u64 {
    u64::from_le_bytes(guest.config[..8].try_into().expect("eight bytes")) * SECTOR
}

/// The size of a sector of a guest's disk.
pub fn sector_bytes(guest: &Guest) -> u64 {
    u32::from_le_bytes(guest.config[20..24].try_into().expect("four bytes")).into()
}

/// What a line has written to a sector.
fn written(line: usize, sector: u64) -> Vec<u8> {
    pattern((line as u64) << 40 | sector, SECTOR as usize)
}

const KINDS: [Kind; 5] = [Kind::Write, Kind::Unanswered, Kind::Lost, Kind::Zero, Kind::Discard];
const SECTOR: u64 = 512;
const PIECE: usize = 64 << 10;
