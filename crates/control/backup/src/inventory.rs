//! The pieces that an archive has, in 16 bytes of memory for each.

use std::collections::{BTreeMap, BTreeSet};

use crate::archive::{DAMAGED, LIST, PIECES};
use crate::digest::Digest;
use crate::list::{NAME_BYTES, PieceName};
use crate::{Archive, BackupError, BackupId, Spool, SpoolWriter, piece};

/// The pieces and lists that an archive has listed.
pub struct Inventory {
    /// The pieces of each slice, sorted.
    slices: Vec<Vec<Item>>,
    owners: Owners,
    /// The whole names of the pieces.
    names: Spool,
    /// The names of the pieces that have a note of damage, whether the pieces still exist or not.
    noted: Spool,
    /// The backups that have a list.
    pub lists: BTreeSet<BackupId>,
}

/// What is known of a listed piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// Nothing speaks against the piece.
    Good,
    /// The piece has a note of damage or an impossible length, or has just been read with a wrong digest.
    Damaged,
    /// The piece has just been asked for, and the target has not given it.
    Unreadable,
}

/// One piece. With its slice, the key has 96 bits of the digest: among 100 million pieces, two share a key with a chance
/// of one in 10^13.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Item {
    key: [u8; KEY_BYTES],
    owner: OwnerNumber,
    condition: Condition,
    /// True if a list that was [counted](Inventory::count) names the piece.
    is_counted: bool,
}

/// The position of an owner in [`Owners::ids`], in three bytes.
type OwnerNumber = [u8; 3];

/// The backups that have stored the pieces.
#[derive(Default)]
struct Owners {
    ids: Vec<BackupId>,
    numbers: BTreeMap<BackupId, OwnerNumber>,
}

impl Inventory {
    /// Lists the pieces of an archive, and the notes of damage.
    pub fn take(archive: Archive<'_>) -> Result<Inventory, BackupError> {
        let mut slices = vec![Vec::new(); SLICES];
        let mut owners = Owners::default();
        let mut names = SpoolWriter::default();
        let mut lists = BTreeSet::new();
        list_by_owner(archive, PIECES, |owner, file, length_bytes| {
            if file == LIST {
                lists.insert(owner);
            }
            let Some(digest) = Digest::parse(file) else { return Ok(()) };
            let is_plausible = length_bytes.is_some_and(piece::is_stored_length);
            let condition = if is_plausible { Condition::Good } else { Condition::Damaged };
            let item = Item { key: key_of(digest), owner: owners.add(owner), condition, is_counted: false };
            slices[slice_of(digest)].push(item);
            names.append(&PieceName { owner, digest }.encode())
        })?;
        for slice in &mut slices {
            slice.sort_unstable();
            slice.dedup_by_key(|item| (item.key, item.owner));
            slice.shrink_to_fit();
        }

        let mut noted = SpoolWriter::default();
        list_by_owner(archive, DAMAGED, |owner, file, _| match Digest::parse(file) {
            Some(digest) => noted.append(&PieceName { owner, digest }.encode()),
            None => Ok(()),
        })?;
        let mut inventory = Inventory { slices, owners, names: names.finish()?, noted: noted.finish()?, lists };
        for piece in inventory.noted() {
            inventory.set_condition(piece?, Condition::Damaged);
        }
        Ok(inventory)
    }

    /// All listed pieces.
    pub fn pieces(&self) -> impl Iterator<Item = Result<PieceName, BackupError>> + use<> {
        self.names.records(NAME_BYTES, PieceName::decode)
    }

    /// The pieces that have a note of damage.
    pub fn noted(&self) -> impl Iterator<Item = Result<PieceName, BackupError>> + use<> {
        self.noted.records(NAME_BYTES, PieceName::decode)
    }

    /// `None` if the piece is not listed.
    pub fn condition(&self, piece: PieceName) -> Option<Condition> {
        self.item(piece).map(|item| item.condition)
    }

    pub fn set_condition(&mut self, piece: PieceName, condition: Condition) {
        if let Some(item) = self.item_mut(piece) {
            item.condition = condition;
        }
    }

    /// Notes that a list names a piece.
    pub fn count(&mut self, piece: PieceName) {
        if let Some(item) = self.item_mut(piece) {
            item.is_counted = true;
        }
    }

    pub fn is_counted(&self, piece: PieceName) -> bool {
        self.item(piece).is_some_and(|item| item.is_counted)
    }

    /// How many pieces fit, by their slice and their condition.
    pub fn count_pieces(&self, fits: impl Fn(usize, Condition) -> bool) -> u64 {
        let in_slice = |slice: usize| self.slices[slice].iter().filter(|item| fits(slice, item.condition)).count();
        (0..SLICES).map(in_slice).sum::<usize>() as u64
    }

    /// The owners of the pieces that no counted list names.
    pub fn owners_of_uncounted(&self) -> BTreeSet<BackupId> {
        let uncounted = self.slices.iter().flatten().filter(|item| !item.is_counted);
        let mut owners = BTreeSet::new();
        for item in uncounted {
            owners.insert(self.owners.id(item.owner));
        }
        owners
    }

    /// The newest good piece with this digest that a counted list names, or that one of `owners` has stored.
    pub fn find(&self, digest: Digest, owners: &BTreeSet<BackupId>) -> Option<PieceName> {
        let slice = &self.slices[slice_of(digest)];
        let key = key_of(digest);
        let first = slice.partition_point(|item| item.key < key);
        let equal = slice[first..].iter().take_while(|item| item.key == key);
        let good = equal.filter(|item| item.condition == Condition::Good);
        let usable = good.filter(|item| item.is_counted || owners.contains(&self.owners.id(item.owner)));
        let owner = usable.map(|item| self.owners.id(item.owner)).max()?;
        Some(PieceName { owner, digest })
    }

    fn item(&self, piece: PieceName) -> Option<&Item> {
        Some(&self.slices[slice_of(piece.digest)][self.position(piece)?])
    }

    fn item_mut(&mut self, piece: PieceName) -> Option<&mut Item> {
        let position = self.position(piece)?;
        Some(&mut self.slices[slice_of(piece.digest)][position])
    }

    fn position(&self, piece: PieceName) -> Option<usize> {
        let sought = (key_of(piece.digest), *self.owners.numbers.get(&piece.owner)?);
        self.slices[slice_of(piece.digest)].binary_search_by_key(&sought, |item| (item.key, item.owner)).ok()
    }
}

impl Owners {
    fn add(&mut self, id: BackupId) -> OwnerNumber {
        *self.numbers.entry(id).or_insert_with(|| {
            assert!(self.ids.len() < 1 << 24, "an archive has pieces of fewer than 16 million backups");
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

/// The slice of a piece: the first byte of its digest. All slices are about equally large.
pub fn slice_of(digest: Digest) -> usize {
    digest.0[0].into()
}

fn key_of(digest: Digest) -> [u8; KEY_BYTES] {
    *digest.0[1..].first_chunk().expect("a digest is longer than a key")
}

pub const SLICES: usize = 256;
const KEY_BYTES: usize = 11;
const _: () = assert!(size_of::<Item>() == 16);
