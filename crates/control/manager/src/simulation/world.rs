//! What the simulator needs of a kind of volumes.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use uuid::Uuid;

use super::turns::Process;
use crate::catalog::Catalog;
use crypto::xts::XtsKey;
use model::{Origin, Snapshot, SnapshotName};
use replication::writer::ResyncRate;
use volume::image::content::VolumeContent;

/// The volumes of one kind, and the commands for them. The commands make the calls that the command line makes.
pub trait World: Sync {
    /// Makes a volume, which is a clone if it has a `parent`.
    fn create(&self, process: &Process, id: Uuid, parent: Option<&SnapshotId>) -> Outcome<()>;

    /// Removes what a killed creation has left of a volume that does not exist, except for its hold.
    fn discard(&self, id: Uuid);

    /// Writes the blocks in which `new` differs from `old`, and takes a snapshot.
    fn change(&self, process: &Process, snapshot: &SnapshotId, old: &Content, new: &Content) -> Outcome<()>;

    /// Reads a volume. Once the volume is open, no read may fail.
    fn read(&self, process: &Process, id: Uuid) -> Outcome<Content>;

    fn read_snapshot(&self, process: &Process, snapshot: &SnapshotId) -> Outcome<Content>;

    fn fill(&self, process: &Process, id: Uuid) -> Outcome<()>;

    fn delete_snapshot(&self, process: &Process, snapshot: &SnapshotId) -> Outcome<()>;

    /// The catalog of a volume, with the volume's key.
    fn catalog(&self, process: &Process, id: Uuid) -> Box<dyn Catalog>;

    /// Reads what is stored of a volume, without the catalog that is under test.
    fn stored(&self, id: Uuid) -> Option<Stored>;

    /// The folders that have data of a volume.
    fn folders(&self, id: Uuid) -> Vec<PathBuf>;

    /// How many folders a volume has while it exists.
    fn copies(&self, id: Uuid) -> usize;
}

/// A snapshot of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotId {
    pub volume: Uuid,
    pub name: SnapshotName,
}

/// What is stored of a volume.
pub struct Stored {
    /// False for a deleted volume.
    pub is_usable: bool,
    pub snapshots: Vec<Snapshot>,
    pub origin: Option<Origin>,
}

/// The result of a command.
pub type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The content of a volume, as the byte that each block is full of.
pub type Content = [u8; BLOCKS];

/// The key of a volume, which follows from its id.
pub fn key(volume: Uuid) -> XtsKey {
    let bytes: Vec<u8> = (0..).zip(volume.as_bytes().repeat(4)).map(|(index, byte)| index ^ byte).collect();
    XtsKey::from_bytes(&bytes).unwrap()
}

pub fn read_content(volume: &mut impl VolumeContent) -> Outcome<Content> {
    let mut content = [0; BLOCKS];
    let mut block = vec![0; BLOCK_BYTES];
    for (index, byte) in content.iter_mut().enumerate() {
        volume.read((index * BLOCK_BYTES) as u64, &mut block)?;
        *byte = block[0];
        assert!(block == [*byte; BLOCK_BYTES], "block {index} is torn");
    }
    Ok(content)
}

/// Writes the blocks in which `new` differs from `old`.
pub fn write_content(volume: &mut impl VolumeContent, old: &Content, new: &Content) {
    for index in 0..BLOCKS {
        if old[index] != new[index] {
            volume.write((index * BLOCK_BYTES) as u64, &mut vec![new[index]; BLOCK_BYTES]).unwrap();
        }
    }
}

const BLOCK_BYTES: usize = 64 << 10;
pub const BLOCKS: usize = 32;
pub const SIZE_BYTES: u64 = (BLOCKS * BLOCK_BYTES) as u64;
pub const FILL_RATE: ResyncRate = ResyncRate { min: 1 << 30, max: 1 << 30 };
pub const TIMEOUT: Duration = Duration::from_secs(30);
