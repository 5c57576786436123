//! The blobs that an archive has, in 16 bytes of memory for each.

use std::collections::{BTreeMap, BTreeSet};

use crate::archive::{DAMAGED, LIST, PIECES};
use crate::blob::{BlobName, NAME_BYTES};
use crate::digest::Digest;
use crate::{Archive, BackupError, BackupId, Spool, SpoolWriter};

/// The blobs and lists that an archive has listed.
pub struct Inventory {
    /// The blobs of each slice, sorted.
    slices: Vec<Vec<Item>>,
    /// How large the blobs of each slice are.
    pub slice_bytes: [u64; SLICES],
    owners: Owners,
    /// The whole names of the blobs.
    names: Spool,
    /// The names of the blobs that have a note of damage, whether the blobs still exist or not.
    noted: Spool,
    /// The backups that have a list.
    pub lists: BTreeSet<BackupId>,
}

/// What is known of a listed blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// Nothing speaks against the blob.
    Good,
    /// The blob has a note of damage or an impossible length, or has just been read with a wrong digest.
    Damaged,
    /// The blob has just been asked for, and the target has not given it.
    Unreadable,
}

/// One blob. With its slice, the key has 96 bits of the digest: among 100 million blobs, two share a key with a chance
/// of one in 10^13.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Item {
    key: [u8; KEY_BYTES],
    owner: OwnerNumber,
    condition: Condition,
    /// True if a list that was [counted](Inventory::count) names the blob.
    is_counted: bool,
}

/// The position of an owner in [`Owners::ids`], in three bytes.
type OwnerNumber = [u8; 3];

/// The backups that have stored the blobs.
#[derive(Default)]
struct Owners {
    ids: Vec<BackupId>,
    numbers: BTreeMap<BackupId, OwnerNumber>,
}

impl Inventory {
    /// Lists the blobs of an archive, and the notes of damage.
    pub fn take(archive: Archive<'_>) -> Result<Inventory, BackupError> {
        let mut slices = vec![Vec::new(); SLICES];
        let mut slice_bytes = [0; SLICES];
        let mut owners = Owners::default();
        let mut names = SpoolWriter::default();
        let mut lists = BTreeSet::new();
        list_by_owner(archive, PIECES, |owner, file, length_bytes| {
            if file == LIST {
                lists.insert(owner);
            }
            let Some(name) = BlobName::parse(owner, file) else { return Ok(()) };
            let plausible_bytes = length_bytes.filter(|&length_bytes| name.kind.is_stored_length(length_bytes));
            let condition = if plausible_bytes.is_some() { Condition::Good } else { Condition::Damaged };
            let item = Item { key: key_of(name), owner: owners.add(owner), condition, is_counted: false };
            slices[slice_of(name.digest)].push(item);
            slice_bytes[slice_of(name.digest)] += plausible_bytes.unwrap_or(0);
            names.append(&name.encode())
        })?;
        for slice in &mut slices {
            slice.sort_unstable();
            slice.dedup_by_key(|item| (item.key, item.owner));
            slice.shrink_to_fit();
        }

        let mut noted = SpoolWriter::default();
        list_by_owner(archive, DAMAGED, |owner, file, _| match BlobName::parse(owner, file) {
            Some(name) => noted.append(&name.encode()),
            None => Ok(()),
        })?;
        let mut inventory =
            Inventory { slices, slice_bytes, owners, names: names.finish()?, noted: noted.finish()?, lists };
        for blob in inventory.noted() {
            inventory.set_condition(blob?, Condition::Damaged);
        }
        Ok(inventory)
    }

    /// All listed blobs.
    pub fn blobs(&self) -> impl Iterator<Item = Result<BlobName, BackupError>> + use<> {
        self.names.records(NAME_BYTES, BlobName::decode)
    }

    /// The blobs that have a note of damage.
    pub fn noted(&self) -> impl Iterator<Item = Result<BlobName, BackupError>> + use<> {
        self.noted.records(NAME_BYTES, BlobName::decode)
    }

    /// `None` if the blob is not listed.
    pub fn condition(&self, blob: BlobName) -> Option<Condition> {
        self.item(blob).map(|item| item.condition)
    }

    pub fn set_condition(&mut self, blob: BlobName, condition: Condition) {
        if let Some(item) = self.item_mut(blob) {
            item.condition = condition;
        }
    }

    /// Notes that a list names a blob.
    pub fn count(&mut self, blob: BlobName) {
        if let Some(item) = self.item_mut(blob) {
            item.is_counted = true;
        }
    }

    pub fn is_counted(&self, blob: BlobName) -> bool {
        self.item(blob).is_some_and(|item| item.is_counted)
    }

    /// The owners of the blobs that no counted list names.
    pub fn owners_of_uncounted(&self) -> BTreeSet<BackupId> {
        let uncounted = self.slices.iter().flatten().filter(|item| !item.is_counted);
        let mut owners = BTreeSet::new();
        for item in uncounted {
            owners.insert(self.owners.id(item.owner));
        }
        owners
    }

    /// The newest good blob with the content of `blob` that a counted list names, or that one of `owners` has stored.
    pub fn find_equal(&self, blob: BlobName, owners: &BTreeSet<BackupId>) -> Option<BlobName> {
        let slice = &self.slices[slice_of(blob.digest)];
        let key = key_of(blob);
        let first = slice.partition_point(|item| item.key < key);
        let equal = slice[first..].iter().take_while(|item| item.key == key);
        let good = equal.filter(|item| item.condition == Condition::Good);
        let usable = good.filter(|item| item.is_counted || owners.contains(&self.owners.id(item.owner)));
        let owner = usable.map(|item| self.owners.id(item.owner)).max()?;
        Some(BlobName { owner, ..blob })
    }

    fn item(&self, blob: BlobName) -> Option<&Item> {
        Some(&self.slices[slice_of(blob.digest)][self.position(blob)?])
    }

    fn item_mut(&mut self, blob: BlobName) -> Option<&mut Item> {
        let position = self.position(blob)?;
        Some(&mut self.slices[slice_of(blob.digest)][position])
    }

    fn position(&self, blob: BlobName) -> Option<usize> {
        let sought = (key_of(blob), *self.owners.numbers.get(&blob.owner)?);
        self.slices[slice_of(blob.digest)].binary_search_by_key(&sought, |item| (item.key, item.owner)).ok()
    }
}

impl Owners {
    fn add(&mut self, id: BackupId) -> OwnerNumber {
        *self.numbers.entry(id).or_insert_with(|| {
            assert!(self.ids.len() < 1 << 24, "an archive has blobs of fewer than 16 million backups");
            let [low, middle, high, ..] = self.ids.len().to_le_bytes();
            self.ids.push(id);
            [low, middle, high]
        })
    }

    fn id(&self, [low, middle, high]: OwnerNumber) -> BackupId {
        self.ids[u32::from_le_bytes([low, middle, high, 0]) as usize]
    }
}

/// Lists the objects `OWNER/FILE` in one of the archive's directories, with their lengths.
fn list_by_owner(
    archive: Archive<'_>,
    directory: &str,
    mut visit: impl FnMut(BackupId, &str, Option<u64>) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let directory = archive.directory(directory);
    // Millions of names in a row have the same owner.
    let mut last_text = String::new();
    let mut last_owner = None;
    archive.objects.list(&directory, &mut |listed| {
        let path = listed.name.strip_prefix(&directory).unwrap_or_default();
        let Some((text, file)) = path.split_once('/') else { return Ok(()) };
        if text != last_text {
            text.clone_into(&mut last_text);
            last_owner = text.parse().ok();
        }
        match last_owner {
            Some(owner) => visit(owner, file, listed.length_bytes),
            None => Ok(()),
        }
    })
}

/// The slice of a blob: the first byte of its digest. All slices are about equally large.
pub fn slice_of(digest: Digest) -> usize {
    digest.0[0].into()
}

/// The kind changes the key, so that a file with another suffix does not pass for a blob.
fn key_of(blob: BlobName) -> [u8; KEY_BYTES] {
    let mut key: [u8; KEY_BYTES] = *blob.digest.0[1..].first_chunk().expect("a digest is longer than a key");
    key[0] ^= blob.kind as u8;
    key
}

pub const SLICES: usize = 256;
const KEY_BYTES: usize = 11;
const _: () = assert!(size_of::<Item>() == 16);
