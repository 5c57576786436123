//! Reads qcow2 images, versions 2 and 3, by QEMU's `docs/interop/qcow2.txt`.
//!
//! The disk is divided into clusters. The L1 table has the offsets of the L2 tables, and these have the offset of each
//! cluster: plain, compressed, or none for zeros. In version 3, L2 entries may have twice the length, with the state of
//! each of 32 subclusters.
//!
//! An image can name a backing file or an external data file. A malicious image could name any file of this host. So
//! such images are refused, and no other file is opened.

use std::io::{self, Read};

use flate2::{Decompress, FlushDecompress};

use super::compression::ZstdReader;

/// Random access to a file.
pub trait ReadAt {
    fn length_bytes(&self) -> u64;
    /// Fills the buffer from offset `at`. Returns fewer bytes only at the end of the file.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize>;
}

/// An open qcow2 image, whose tables have been checked.
pub struct Qcow2<F> {
    file: F,
    size_bytes: u64,
    cluster_bits: u32,
    /// Whether L2 entries have a bitmap of subclusters.
    extended: bool,
    compression: ClusterCompression,
    l1: Vec<u64>,
    /// The L2 table that was used last.
    l2: CachedCluster,
    /// The content of the compressed cluster that was read last.
    inflated: CachedCluster,
}

/// One cluster of the image in memory.
#[derive(Default)]
struct CachedCluster {
    /// The offset in the file from which it was read. `None` while `bytes` is not valid.
    offset: Option<u64>,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClusterCompression {
    Deflate,
    Zstd,
}

/// The source of a range of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MappedExtent {
    Zeros,
    /// Plain data at this offset of the file.
    Data(u64),
    /// These bytes of the file decompress to the whole cluster. The last of them may not belong to it.
    Compressed {
        offset: u64,
        length: u64,
    },
}

impl<F: ReadAt> Qcow2<F> {
    /// Reads the header and checks all tables, so that a truncated image is refused before it is used.
    pub fn open(file: F) -> Result<Qcow2<F>, Qcow2Error> {
        let mut header = [0; HEADER_BYTES];
        if file.read_at(&mut header, 0)? < HEADER_V2_BYTES {
            return Err(Qcow2Error::CutShort);
        }
        let version = number32(&header, 4);
        let features = match version {
            2 => 0,
            3 => number64(&header, 72),
            _ => return Err(Qcow2Error::Unknown(format!("version {version}"))),
        };
        refuse_what_is_not_read(&file, &header, features)?;
        let has_compression_type = version == 3 && number32(&header, 100) > 104;
        let compression = match header[104] {
            _ if !has_compression_type => ClusterCompression::Deflate,
            0 => ClusterCompression::Deflate,
            1 => ClusterCompression::Zstd,
            other => return Err(Qcow2Error::Unknown(format!("compression type {other}"))),
        };
        let cluster_bits = number32(&header, 20);
        let extended = features & EXTENDED_L2 != 0;
        if !(if extended { 14..=21 } else { 9..=21 }).contains(&cluster_bits) {
            return Err(Qcow2Error::Damaged("the size of its clusters is impossible"));
        }
        let size_bytes = number64(&header, 24);
        let l1 = Vec::new();
        let l2 = CachedCluster::default();
        let inflated = CachedCluster::default();
        let mut image = Qcow2 { file, size_bytes, cluster_bits, extended, compression, l1, l2, inflated };
        image.read_l1(number64(&header, 40), number32(&header, 36))?;
        image.check_whole()?;
        Ok(image)
    }

    /// The size of the disk.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The next offset from `at` on that may have data. Everything before it is zeros.
    pub fn next_data(&mut self, mut at: u64) -> Result<u64, Qcow2Error> {
        while at < self.size_bytes {
            match self.extent(at)? {
                (MappedExtent::Zeros, length) => at += length,
                _ => return Ok(at),
            }
        }
        Ok(self.size_bytes)
    }

    /// The next offset from `at` on that has no data.
    pub fn next_hole(&mut self, mut at: u64) -> Result<u64, Qcow2Error> {
        while at < self.size_bytes {
            match self.extent(at)? {
                (MappedExtent::Zeros, _) => return Ok(at),
                (_, length) => at += length,
            }
        }
        Ok(self.size_bytes)
    }

    /// Fills the buffer from offset `at` of the disk. Returns fewer bytes only at its end.
    pub fn read(&mut self, at: u64, buffer: &mut [u8]) -> Result<usize, Qcow2Error> {
        let length = self.size_bytes.saturating_sub(at).min(buffer.len() as u64) as usize;
        let mut done = 0;
        while done < length {
            let position = at + done as u64;
            let (extent, extent_bytes) = self.extent(position)?;
            let piece = &mut buffer[done..length];
            let piece_bytes = extent_bytes.min(piece.len() as u64) as usize;
            let piece = &mut piece[..piece_bytes];
            match extent {
                MappedExtent::Zeros => piece.fill(0),
                MappedExtent::Data(offset) => read_exact_at(&self.file, piece, offset)?,
                MappedExtent::Compressed { offset, length } => {
                    self.inflate(offset, length)?;
                    let start = (position % self.cluster_bytes()) as usize;
                    piece.copy_from_slice(&self.inflated.bytes[start..start + piece_bytes]);
                }
            }
            done += piece_bytes;
        }
        Ok(length)
    }

    fn cluster_bytes(&self) -> u64 {
        1 << self.cluster_bits
    }

    fn l2_entry_bytes(&self) -> u64 {
        if self.extended { 16 } else { 8 }
    }

    /// The size of the range of the disk that one L2 table maps.
    fn l2_span_bytes(&self) -> u64 {
        self.cluster_bytes() / self.l2_entry_bytes() * self.cluster_bytes()
    }

    fn read_l1(&mut self, offset: u64, entries: u32) -> Result<(), Qcow2Error> {
        let needed = self.size_bytes.div_ceil(self.l2_span_bytes());
        let length = needed.saturating_mul(8);
        if needed > entries.into() || length > L1_BYTES_MAX {
            return Err(Qcow2Error::Damaged("its L1 table does not fit the size of its disk"));
        }
        if offset.saturating_add(length) > self.file.length_bytes() {
            return Err(Qcow2Error::CutShort);
        }
        let mut table = vec![0; length as usize];
        read_exact_at(&self.file, &mut table, offset)?;
        self.l1 = table.as_chunks::<8>().0.iter().map(|entry| number64(entry, 0) & OFFSET_MASK).collect();
        // Each L2 table has its own cluster. This also bounds the time of the checks below.
        let tables = self.l1.iter().filter(|offset| **offset != 0).count() as u64;
        if tables * self.cluster_bytes() > self.file.length_bytes() {
            return Err(Qcow2Error::CutShort);
        }
        Ok(())
    }

    /// Checks that all clusters in the tables lie within the file.
    fn check_whole(&mut self) -> Result<(), Qcow2Error> {
        let file_end = self.file.length_bytes();
        let mut at = 0;
        while at < self.size_bytes {
            let (extent, length) = self.extent(at)?;
            let end = match extent {
                MappedExtent::Zeros => 0,
                MappedExtent::Data(offset) => offset + length.min(self.size_bytes - at),
                // The length counts whole sectors, and the file may end within the last one.
                MappedExtent::Compressed { offset, length } => (offset + length).saturating_sub(511),
            };
            if end > file_end {
                return Err(Qcow2Error::CutShort);
            }
            at += length;
        }
        Ok(())
    }

    /// Returns where the disk's content at offset `at` comes from, and for how many bytes that holds. `at` must be
    /// within the disk.
    fn extent(&mut self, at: u64) -> Result<(MappedExtent, u64), Qcow2Error> {
        let cluster_bytes = self.cluster_bytes();
        let span_bytes = self.l2_span_bytes();
        let table = self.l1[(at / span_bytes) as usize];
        if table == 0 {
            return Ok((MappedExtent::Zeros, span_bytes - at % span_bytes));
        }
        self.load_l2(table)?;
        let position = (at % span_bytes / cluster_bytes * self.l2_entry_bytes()) as usize;
        let entry = number64(&self.l2.bytes, position);
        let in_cluster = at % cluster_bytes;
        if entry & COMPRESSED != 0 {
            let offset_bits = 62 - (self.cluster_bits - 8);
            let offset = entry & ((1 << offset_bits) - 1);
            let more_sectors = (entry & (COMPRESSED - 1)) >> offset_bits;
            let length = (more_sectors + 1) * 512 - offset % 512;
            return Ok((MappedExtent::Compressed { offset, length }, cluster_bytes - in_cluster));
        }
        let offset = entry & OFFSET_MASK;
        let (is_zero, length) = if self.extended {
            let bitmap = number64(&self.l2.bytes, position + 8);
            let part_bytes = cluster_bytes / 32;
            let part = in_cluster / part_bytes;
            let is_allocated = bitmap >> part & 1 == 1;
            let reads_as_zeros = bitmap >> (32 + part) & 1 == 1;
            (reads_as_zeros || !is_allocated, part_bytes - in_cluster % part_bytes)
        } else {
            (offset == 0 || entry & READS_AS_ZEROS != 0, cluster_bytes - in_cluster)
        };
        if is_zero {
            return Ok((MappedExtent::Zeros, length));
        }
        if offset == 0 || !offset.is_multiple_of(cluster_bytes) {
            return Err(Qcow2Error::Damaged("an L2 table points to no cluster"));
        }
        Ok((MappedExtent::Data(offset + in_cluster), length))
    }

    fn load_l2(&mut self, offset: u64) -> Result<(), Qcow2Error> {
        if self.l2.offset == Some(offset) {
            return Ok(());
        }
        if !offset.is_multiple_of(self.cluster_bytes()) {
            return Err(Qcow2Error::Damaged("its L1 table points to no cluster"));
        }
        self.l2.offset = None;
        self.l2.bytes.resize(self.cluster_bytes() as usize, 0);
        read_exact_at(&self.file, &mut self.l2.bytes, offset)?;
        self.l2.offset = Some(offset);
        Ok(())
    }

    fn inflate(&mut self, offset: u64, length: u64) -> Result<(), Qcow2Error> {
        if self.inflated.offset == Some(offset) {
            return Ok(());
        }
        let mut compressed = vec![0; length as usize];
        let compressed_bytes = self.file.read_at(&mut compressed, offset)?;
        let compressed = &compressed[..compressed_bytes];
        self.inflated.offset = None;
        let cluster_bytes = self.cluster_bytes() as usize;
        let cluster = &mut self.inflated.bytes;
        cluster.resize(cluster_bytes, 0);
        let is_whole = match self.compression {
            ClusterCompression::Deflate => {
                let mut decoder = Decompress::new(false);
                decoder.decompress(compressed, cluster, FlushDecompress::Finish).is_ok()
                    && decoder.total_out() == cluster_bytes as u64
            }
            // As for QEMU, the cluster ends when it is full, after any number of frames.
            ClusterCompression::Zstd => ZstdReader::new(compressed).read_exact(cluster).is_ok(),
        };
        if !is_whole {
            return Err(Qcow2Error::Damaged("a compressed cluster cannot be decompressed"));
        }
        self.inflated.offset = Some(offset);
        Ok(())
    }
}

/// Why a qcow2 image cannot be read. The messages continue a sentence that begins with the image's name.
#[derive(Debug, thiserror::Error)]
pub enum Qcow2Error {
    #[error("is incomplete: download it again")]
    CutShort,
    #[error("is damaged: {0}: download it again, or repair a copy of it with `qemu-img check -r all`")]
    Damaged(&'static str),
    /// The image has only the differences from another one.
    #[error(
        "needs the backing file {0:?}, which sealblk does not open, as an image could name any file of this host: if \
         you trust this one, merge both with `qemu-img convert -O qcow2`"
    )]
    BackingFile(String),
    #[error(
        "has its data in another file, which sealblk does not open, as an image could name any file of this host: if \
         you trust this one, merge both with `qemu-img convert -O qcow2`"
    )]
    DataFile,
    #[error("is encrypted: decrypt it with `qemu-img convert`, and its key in `--object secret`")]
    Encrypted,
    /// The image uses a newer feature of the format.
    #[error("has {0}, which sealblk does not support: convert it with `qemu-img convert -O raw`")]
    Unknown(String),
    #[error("cannot be read: {0}")]
    Io(#[from] io::Error),
}

impl From<Qcow2Error> for io::Error {
    fn from(error: Qcow2Error) -> io::Error {
        match error {
            Qcow2Error::Io(error) => error,
            other => io::Error::new(io::ErrorKind::InvalidData, format!("it {other}")),
        }
    }
}

fn refuse_what_is_not_read(file: &impl ReadAt, header: &[u8], features: u64) -> Result<(), Qcow2Error> {
    let backing_name_at = number64(header, 8);
    if backing_name_at != 0 {
        let mut name = vec![0; number32(header, 16).min(BACKING_NAME_BYTES_MAX) as usize];
        let length = file.read_at(&mut name, backing_name_at).unwrap_or(0);
        return Err(Qcow2Error::BackingFile(String::from_utf8_lossy(&name[..length]).into_owned()));
    }
    if number32(header, 32) != 0 {
        return Err(Qcow2Error::Encrypted);
    }
    if features & CORRUPT != 0 {
        return Err(Qcow2Error::Damaged("it is marked as corrupt"));
    }
    if features & DATA_FILE != 0 {
        return Err(Qcow2Error::DataFile);
    }
    match features & !(DIRTY | COMPRESSION_TYPE | EXTENDED_L2) {
        0 => Ok(()),
        unknown => Err(Qcow2Error::Unknown(format!("features {unknown:#x}"))),
    }
}

fn read_exact_at(file: &impl ReadAt, buffer: &mut [u8], at: u64) -> Result<(), Qcow2Error> {
    match file.read_at(buffer, at)? {
        length if length < buffer.len() => Err(Qcow2Error::CutShort),
        _ => Ok(()),
    }
}

fn number32(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn number64(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// The length of a header of version 2.
const HEADER_V2_BYTES: usize = 72;
/// The length of the header up to the compression type, which is the last field that this code reads.
const HEADER_BYTES: usize = 112;

/// Incompatible features. A dirty image has wrong reference counts, which matter only to writers.
const DIRTY: u64 = 1;
const CORRUPT: u64 = 1 << 1;
const DATA_FILE: u64 = 1 << 2;
const COMPRESSION_TYPE: u64 = 1 << 3;
const EXTENDED_L2: u64 = 1 << 4;

/// Bits of table entries.
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
const COMPRESSED: u64 = 1 << 62;
const READS_AS_ZEROS: u64 = 1;

/// QEMU's limits.
const L1_BYTES_MAX: u64 = 32 << 20;
const BACKING_NAME_BYTES_MAX: u32 = 1023;
