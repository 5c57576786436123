//! The superblock: identity and geometry of a volume, in the file `volume.json`.
//!
//! This small file decides how the bytes of `data` are read: size, sector size, cipher, and the values by which a key
//! is checked. One flipped bit in it could turn a good disk into noise, so it has a [`checksum`]. Fields that a newer
//! sealblk has added are ignored, unless they come with [feature flags](super::features).

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::checksum::{self, ChecksumError, hex};
use super::features::{Features, UnknownFeatures};
use super::layers::LayerList;
use block_io::size;

/// The format version this code reads and writes.
pub const FORMAT: u32 = 1;

/// The longest `volume.json` that is read. Most have about 500 bytes; with the most writers or layers it is 20,000.
pub const SUPERBLOCK_BYTES_MAX: usize = 32 * 1024;

/// The most nodes that a superblock can name as writers.
pub const WRITERS_MAX: usize = 64;

/// The largest volume: file offsets on Linux end there.
const SIZE_BYTES_MAX: u64 = i64::MAX as u64;

/// Identity and geometry of a volume, and the values by which a key is checked.
///
/// An encrypted volume has a `key_check` and a `writer_public_key`; one without encryption has [`Cipher::None`] and
/// neither value. [`Superblock::encrypted`] and [`Superblock::plain`] make the two kinds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// A random UUID. It is also the salt of the values that are derived from the key.
    pub id: Uuid,
    /// Size of the volume in bytes, a multiple of the sector size.
    pub size_bytes: u64,
    /// Size of a sector, which is also the XTS data unit.
    pub sector_size: SectorSize,
    /// How sectors are encrypted.
    pub cipher: Cipher,
    /// A value derived from the key and the id, by which a wrong key is detected.
    pub key_check: Option<[u8; 32]>,
    /// An Ed25519 public key. Its private key is derived from the volume's key, so a signature proves that a writer has
    /// the volume's key.
    pub writer_public_key: Option<[u8; 32]>,
    /// The nodes that may write the volume besides its members. An encrypted volume names none, because its writers
    /// prove that they have the key.
    pub writers: Vec<String>,
}

impl Superblock {
    /// Builds the superblock of a volume that is encrypted with AES-256-XTS.
    pub fn encrypted(
        id: Uuid,
        size_bytes: u64,
        sector_size: SectorSize,
        key_check: [u8; 32],
        writer_public_key: [u8; 32],
    ) -> Result<Superblock, GeometryError> {
        check_geometry(size_bytes, sector_size)?;
        Ok(Superblock {
            id,
            size_bytes,
            sector_size,
            cipher: Cipher::Aes256Xts,
            key_check: Some(key_check),
            writer_public_key: Some(writer_public_key),
            writers: Vec::new(),
        })
    }

    /// Builds the superblock of a volume without encryption.
    pub fn plain(id: Uuid, size_bytes: u64, sector_size: SectorSize) -> Result<Superblock, GeometryError> {
        check_geometry(size_bytes, sector_size)?;
        Ok(Superblock {
            id,
            size_bytes,
            sector_size,
            cipher: Cipher::None,
            key_check: None,
            writer_public_key: None,
            writers: Vec::new(),
        })
    }

    /// Allows these nodes to write an unencrypted volume, besides its members. Has no effect on an encrypted volume.
    pub fn with_writers(mut self, writers: Vec<String>) -> Result<Superblock, TooManyWriters> {
        if writers.len() > WRITERS_MAX {
            return Err(TooManyWriters { count: writers.len() });
        }
        if self.cipher == Cipher::None {
            self.writers = writers;
        }
        Ok(self)
    }

    /// Sets a larger size. After an error nothing has changed.
    pub fn grow(&mut self, size_bytes: u64) -> Result<(), GeometryError> {
        check_geometry(size_bytes, self.sector_size)?;
        if size_bytes < self.size_bytes {
            return Err(GeometryError::Shrinking { size_bytes, present_bytes: self.size_bytes });
        }
        self.size_bytes = size_bytes;
        Ok(())
    }

    /// The superblock as other nodes get it: without the layers and the sums, which belong to one copy.
    pub fn render(&self) -> Vec<u8> {
        self.render_with(&LayerList::default(), false)
    }

    /// The content of `volume.json` for a copy that has these layers.
    pub(crate) fn render_with(&self, layers: &LayerList, has_sums: bool) -> Vec<u8> {
        let mut features = layers.features().to_vec();
        if has_sums {
            features.push(crate::sums::FEATURE);
        }
        let record = Record {
            format: FORMAT,
            id: self.id.hyphenated().to_string(),
            size_bytes: self.size_bytes,
            sector_size_bytes: self.sector_size.bytes(),
            cipher: self.cipher.name().to_owned(),
            key_check: self.key_check.as_ref().map(hex),
            writer_public_key: self.writer_public_key.as_ref().map(hex),
            writers: &self.writers,
            features,
            layers,
        };
        checksum::render(&record)
    }

    /// Parses the content of `volume.json`.
    ///
    /// Fails with [`SuperblockError::Damaged`] if any byte has changed. The other errors are for an intact file of a
    /// newer sealblk.
    pub fn parse(content: &[u8]) -> Result<Superblock, SuperblockError> {
        Ok(Self::parse_with_layers(content)?.0)
    }

    /// Parses the content of `volume.json`, including the copy's list of layers.
    pub(crate) fn parse_with_layers(content: &[u8]) -> Result<(Superblock, LayerList), SuperblockError> {
        checksum::verify(content).map_err(Damage::from)?;
        let version: Version = serde_json::from_slice(content).map_err(|_| Damage::NotASuperblock)?;
        if version.format != FORMAT {
            return Err(SuperblockError::UnknownFormat { found: version.format });
        }
        serde_json::from_slice::<Features>(content).map_err(|_| Damage::NotASuperblock)?.check()?;
        let mut checksummed: Checksummed = serde_json::from_slice(content).map_err(|_| Damage::NotASuperblock)?;
        let layers = std::mem::take(&mut checksummed.layers);
        let superblock = checksummed.into_superblock()?;
        if !layers.is_valid() || (superblock.cipher == Cipher::None && !layers.is_empty()) {
            return Err(Damage::NotASuperblock.into());
        }
        Ok((superblock, layers))
    }
}

/// Size of a sector: the smallest unit that the guest can write, and the XTS data unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SectorSize {
    /// 512 bytes, the default.
    Bytes512,
    /// 4096 bytes: faster to encrypt, but the guest cannot write less.
    Bytes4096,
}

impl SectorSize {
    /// The size in bytes.
    pub const fn bytes(self) -> u32 {
        match self {
            SectorSize::Bytes512 => 512,
            SectorSize::Bytes4096 => 4096,
        }
    }
}

impl TryFrom<u32> for SectorSize {
    type Error = GeometryError;

    fn try_from(bytes: u32) -> Result<SectorSize, GeometryError> {
        match bytes {
            512 => Ok(SectorSize::Bytes512),
            4096 => Ok(SectorSize::Bytes4096),
            _ => Err(GeometryError::SectorSize { bytes }),
        }
    }
}

/// How the sectors of a volume are encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cipher {
    /// AES-256-XTS (IEEE 1619) with the sector's number as the tweak, like `aes-xts-plain64` of dm-crypt.
    Aes256Xts,
    /// Not encrypted.
    None,
}

impl Cipher {
    /// The name in `volume.json`.
    pub const fn name(self) -> &'static str {
        match self {
            Cipher::Aes256Xts => "aes-xts-plain64",
            Cipher::None => "none",
        }
    }

    fn from_name(name: &str) -> Option<Cipher> {
        [Cipher::Aes256Xts, Cipher::None].into_iter().find(|cipher| cipher.name() == name)
    }
}

/// The reason why a size or a sector size is invalid for a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GeometryError {
    /// The size is zero.
    #[error("a volume cannot have 0 bytes: give it at least one sector")]
    Empty,
    /// The size is not a whole number of sectors.
    #[error(
        "{} are not a multiple of the sector size of {sector_size_bytes} bytes: choose another size",
        size::exact(*.size_bytes)
    )]
    NotWholeSectors { size_bytes: u64, sector_size_bytes: u32 },
    /// The volume is larger already.
    #[error(
        "the volume has {} and cannot become smaller, as its end may hold data: copy it into another volume of {}",
        size::exact(*.present_bytes), size::exact(*.size_bytes)
    )]
    Shrinking { size_bytes: u64, present_bytes: u64 },
    /// The sector size is not supported.
    #[error("a sector has 512 or 4096 bytes, not {bytes}")]
    SectorSize { bytes: u32 },
    /// No file can be that long.
    #[error("{} are more than a file can hold: choose a smaller size", size::rounded(*.size_bytes))]
    TooLarge { size_bytes: u64 },
}

/// The error for more allowed writers than a superblock can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{count} nodes are named with --writer, and at most {WRITERS_MAX} are possible: name fewer")]
pub struct TooManyWriters {
    count: usize,
}

/// The reason why the content of `volume.json` is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SuperblockError {
    /// The file has changed since it was written.
    #[error("it is damaged ({0})")]
    Damaged(#[from] Damage),
    /// Another version of sealblk has written the file.
    #[error("its format version is {found} and this sealblk reads version {FORMAT}")]
    UnknownFormat { found: u32 },
    /// A newer sealblk has written the file, and this one must not use it.
    #[error(transparent)]
    UnknownFeatures(#[from] UnknownFeatures),
}

/// The way in which a `volume.json` is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The last two lines have no checksum.
    #[error("it does not end with a checksum")]
    NoChecksum,
    /// The checksum does not match the content.
    #[error("its checksum does not match")]
    ChecksumMismatch,
    /// The content is not JSON, or has other fields or impossible values.
    #[error("its fields are not those of a volume")]
    NotASuperblock,
}

impl From<ChecksumError> for Damage {
    fn from(error: ChecksumError) -> Damage {
        match error {
            ChecksumError::Absent => Damage::NoChecksum,
            ChecksumError::Mismatch => Damage::ChecksumMismatch,
        }
    }
}

/// The fields of `volume.json` as they are written.
#[derive(Serialize)]
struct Record<'a> {
    format: u32,
    id: String,
    size_bytes: u64,
    sector_size_bytes: u32,
    cipher: String,
    key_check: Option<String>,
    writer_public_key: Option<String>,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    writers: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    features: Vec<&'static str>,
    #[serde(skip_serializing_if = "LayerList::is_empty")]
    layers: &'a LayerList,
}

/// The one field of `volume.json` that every format version has.
#[derive(Deserialize)]
struct Version {
    format: u32,
}

/// The fields of `volume.json` as they are read, before they are validated.
#[derive(Deserialize)]
struct Checksummed {
    id: Uuid,
    size_bytes: u64,
    sector_size_bytes: u32,
    cipher: String,
    key_check: Option<String>,
    writer_public_key: Option<String>,
    #[serde(default)]
    writers: Vec<String>,
    #[serde(default)]
    layers: LayerList,
}

impl Checksummed {
    fn into_superblock(self) -> Result<Superblock, Damage> {
        let sector_size = SectorSize::try_from(self.sector_size_bytes).map_err(|_| Damage::NotASuperblock)?;
        let value = |text: String| unhex(&text).ok_or(Damage::NotASuperblock);
        let key_check = self.key_check.map(value).transpose()?;
        let writer_public_key = self.writer_public_key.map(value).transpose()?;
        let built = match (Cipher::from_name(&self.cipher), key_check, writer_public_key) {
            (Some(Cipher::Aes256Xts), Some(key_check), Some(public_key)) => {
                Superblock::encrypted(self.id, self.size_bytes, sector_size, key_check, public_key)
            }
            (Some(Cipher::None), None, None) => Superblock::plain(self.id, self.size_bytes, sector_size),
            _ => return Err(Damage::NotASuperblock),
        };
        let built = built.map_err(|_| Damage::NotASuperblock)?;
        if built.cipher != Cipher::None && !self.writers.is_empty() {
            return Err(Damage::NotASuperblock);
        }
        built.with_writers(self.writers).map_err(|_| Damage::NotASuperblock)
    }
}

/// Fails if no volume can have this size.
pub fn check_geometry(size_bytes: u64, sector_size: SectorSize) -> Result<(), GeometryError> {
    let sector_size_bytes = sector_size.bytes();
    if size_bytes == 0 {
        Err(GeometryError::Empty)
    } else if !size_bytes.is_multiple_of(u64::from(sector_size_bytes)) {
        Err(GeometryError::NotWholeSectors { size_bytes, sector_size_bytes })
    } else if size_bytes > SIZE_BYTES_MAX {
        Err(GeometryError::TooLarge { size_bytes })
    } else {
        Ok(())
    }
}

fn unhex(text: &str) -> Option<[u8; 32]> {
    let digits = text.as_bytes();
    if digits.len() != 64 {
        return None;
    }
    let mut bytes = [0; 32];
    for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
        let high = char::from(pair[0]).to_digit(16)?;
        let low = char::from(pair[1]).to_digit(16)?;
        *byte = (high * 16 + low) as u8;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::checksum::CHECKSUM_HEAD;
    use super::*;

    fn encrypted() -> Superblock {
        let id = Uuid::from_bytes([7; 16]);
        Superblock::encrypted(id, 1 << 30, SectorSize::Bytes4096, [0xa5; 32], [0x5a; 32]).unwrap()
    }

    fn plain() -> Superblock {
        Superblock::plain(Uuid::from_bytes([9; 16]), 1024, SectorSize::Bytes512).unwrap()
    }

    fn written_by(count: usize) -> Result<Superblock, TooManyWriters> {
        plain().with_writers((0..count).map(|index| format!("node-{index}")).collect())
    }

    /// Gives edited content the right checksum.
    fn with_new_checksum(content: &str) -> Vec<u8> {
        checksum::append(content[..content.rfind(CHECKSUM_HEAD).unwrap()].into())
    }

    #[test]
    fn a_rendered_superblock_parses_back() {
        for superblock in [encrypted(), plain(), written_by(2).unwrap()] {
            assert_eq!(Superblock::parse(&superblock.render()), Ok(superblock.clone()));
        }
    }

    #[test]
    fn only_volumes_without_encryption_name_writers_and_at_most_64() {
        let text = String::from_utf8(written_by(1).unwrap().render()).unwrap();
        assert!(text.contains("  \"writer_public_key\": null,\n  \"writers\": [\n    \"node-0\"\n  ],\n"), "{text}");
        assert_eq!(encrypted().with_writers(vec!["node-0".to_owned()]), Ok(encrypted()));
        let text = String::from_utf8(encrypted().render()).unwrap();
        let named = with_new_checksum(
            &text.replace("  \"checksum\"", "  \"writers\": [\n    \"node-0\"\n  ],\n  \"checksum\""),
        );
        assert!(matches!(Superblock::parse(&named), Err(SuperblockError::Damaged(_))));

        assert_eq!(written_by(WRITERS_MAX + 1), Err(TooManyWriters { count: WRITERS_MAX + 1 }));
        let longest = plain().with_writers(vec!["a".repeat(253); WRITERS_MAX]).unwrap().render();
        assert!(longest.len() <= SUPERBLOCK_BYTES_MAX);
        assert_eq!(Superblock::parse(&longest).unwrap().writers.len(), WRITERS_MAX);
    }

    #[test]
    fn the_rendering_is_pinned() {
        let text = String::from_utf8(plain().render()).unwrap();
        let expected = concat!(
            "{\n",
            "  \"format\": 1,\n",
            "  \"id\": \"09090909-0909-0909-0909-090909090909\",\n",
            "  \"size_bytes\": 1024,\n",
            "  \"sector_size_bytes\": 512,\n",
            "  \"cipher\": \"none\",\n",
            "  \"key_check\": null,\n",
            "  \"writer_public_key\": null,\n",
        );
        let checksum = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, expected.as_bytes());
        assert_eq!(text, format!("{expected}  \"checksum\": \"{}\"\n}}\n", hex(checksum.as_ref().try_into().unwrap())));
    }

    #[test]
    fn every_changed_byte_is_found() {
        for superblock in [encrypted(), written_by(1).unwrap()] {
            let good = superblock.render();
            for position in 0..good.len() {
                for pattern in 1..=255u8 {
                    let mut bad = good.clone();
                    bad[position] ^= pattern;
                    let result = Superblock::parse(&bad);
                    assert!(
                        matches!(result, Err(SuperblockError::Damaged(_))),
                        "byte {position} xor {pattern:#04x} gave {result:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn every_cut_and_every_appended_byte_is_found() {
        let good = encrypted().render();
        for length in 0..good.len() {
            assert!(Superblock::parse(&good[..length]).is_err(), "cut at {length}");
            assert!(Superblock::parse(&good[good.len() - length..]).is_err());
        }
        for extra in [b'\n', b' ', 0, b'}'] {
            let mut bad = good.clone();
            bad.push(extra);
            assert!(Superblock::parse(&bad).is_err(), "extra byte {extra:#04x}");
        }
    }

    #[test]
    fn another_format_version_has_its_own_error() {
        let text = String::from_utf8(encrypted().render()).unwrap();
        let other = with_new_checksum(&text.replace("\"format\": 1", "\"format\": 2"));
        assert_eq!(Superblock::parse(&other), Err(SuperblockError::UnknownFormat { found: 2 }));
    }

    #[test]
    fn wrong_fields_are_refused_despite_a_right_checksum() {
        let text = String::from_utf8(encrypted().render()).unwrap();
        let edits = [
            ("\"size_bytes\": 1073741824", "\"size_bytes\": 1073741825"),
            ("\"size_bytes\": 1073741824", "\"size_bytes\": 0"),
            ("\"size_bytes\": 1073741824", "\"size_bytes\": 1073741824.0"),
            ("4096", "1024"),
            ("aes-xts-plain64", "none"),
            ("aes-xts-plain64", "aes-cbc"),
            ("a5a5", "a5"),
        ];
        for (from, to) in edits {
            let edited = text.replacen(from, to, 1);
            assert_ne!(edited, text, "{from} is not in the rendering");
            let result = Superblock::parse(&with_new_checksum(&edited));
            assert!(matches!(result, Err(SuperblockError::Damaged(_))), "{from} -> {to} gave {result:?}");
        }
    }

    #[test]
    fn members_of_a_newer_version_are_ignored_unless_they_are_features() {
        let text = String::from_utf8(encrypted().render()).unwrap();
        let with = |member: &str| {
            Superblock::parse(&with_new_checksum(&text.replacen("  \"id\"", &format!("  {member},\n  \"id\""), 1)))
        };
        assert_eq!(with("\"extra\": 1"), Ok(encrypted()));
        let error = with("\"features\": [\"stripes\"]").unwrap_err();
        assert!(matches!(error, SuperblockError::UnknownFeatures(_)), "{error}");
    }

    #[test]
    fn impossible_sizes_are_refused() {
        let id = Uuid::nil();
        let plain = |size| Superblock::plain(id, size, SectorSize::Bytes4096);
        assert_eq!(plain(0), Err(GeometryError::Empty));
        assert_eq!(
            plain(4096 + 512),
            Err(GeometryError::NotWholeSectors { size_bytes: 4608, sector_size_bytes: 4096 })
        );
        assert_eq!(plain(1 << 63), Err(GeometryError::TooLarge { size_bytes: 1 << 63 }));
        assert!(plain((1 << 63) - 4096).is_ok());
    }
}
