//! The number of copies that each volume of a site of hosts is meant to have. A view knows only its present members.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use view_store::ViewStoreError;
use view_store::site::{RecordKind, SiteStore};

/// A number of copies, and where it comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CopyWish {
    /// A person has given the volume this number.
    Chosen(usize),
    /// A recovery, or a lack of hosts, has left the volume with fewer. Upkeep adds copies, and then removes the wish.
    Owed(usize),
    /// As `Owed`, for a number that a person has chosen. The choice stays afterwards.
    OwedAsChosen(usize),
}

impl CopyWish {
    /// The number up to which upkeep adds copies.
    pub fn owed(self) -> Option<usize> {
        match self {
            CopyWish::Owed(count) | CopyWish::OwedAsChosen(count) => Some(count),
            CopyWish::Chosen(_) => None,
        }
    }

    /// Ends the debt of a volume that has got its copies.
    pub fn settle(self, store: &mut dyn SiteStore, volume: Uuid) -> Result<(), ViewStoreError> {
        match self {
            CopyWish::OwedAsChosen(count) => CopyWish::Chosen(count).store(store, volume),
            CopyWish::Owed(_) => CopyWish::remove(store, volume),
            CopyWish::Chosen(_) => Ok(()),
        }
    }

    /// The wish of a volume that has had the `earlier` one, and is now owed `count` copies. A second recovery does not lower a debt.
    fn with_debt(earlier: Option<CopyWish>, count: usize) -> CopyWish {
        match earlier {
            Some(CopyWish::Owed(owed)) => CopyWish::Owed(count.max(owed)),
            Some(CopyWish::Chosen(chosen) | CopyWish::OwedAsChosen(chosen)) if chosen >= count => {
                CopyWish::OwedAsChosen(chosen)
            }
            _ => CopyWish::Owed(count),
        }
    }

    /// Reads the wishes of all volumes. A damaged record is left out.
    pub fn read_all(store: &mut dyn SiteStore) -> Result<HashMap<Uuid, CopyWish>, ViewStoreError> {
        let mut wishes = HashMap::new();
        for record in store.list(RecordKind::Copies)? {
            if let Ok(volume) = record.name.parse()
                && let Ok(wish) = serde_json::from_slice(&record.content)
            {
                wishes.insert(volume, wish);
            }
        }
        // Release 0.9.0 sets only this mark.
        for record in store.list(RecordKind::SingleCopy)? {
            if let Ok(volume) = record.name.parse() {
                wishes.insert(volume, CopyWish::Chosen(1));
            }
        }
        Ok(wishes)
    }

    /// Replaces the wish of a volume.
    pub fn store(self, store: &mut dyn SiteStore, volume: Uuid) -> Result<(), ViewStoreError> {
        let name = volume.to_string();
        if self == CopyWish::Chosen(1) {
            store.put(RecordKind::SingleCopy, &name, b"{}")?;
            return CopyWish::remove(store, volume);
        }
        let earlier = store.get(RecordKind::Copies, &name)?.and_then(|content| serde_json::from_slice(&content).ok());
        let wish = match self {
            CopyWish::Owed(count) => CopyWish::with_debt(earlier, count),
            _ => self,
        };
        store.put(RecordKind::Copies, &name, &serde_json::to_vec(&wish).expect("a record of numbers"))?;
        store.remove(RecordKind::SingleCopy, &name)
    }

    /// The wish of a volume with `present` copies, which replaces one with this `wish` and so many `members`.
    pub fn of_successor(wish: Option<CopyWish>, members: usize, present: usize) -> Option<CopyWish> {
        let is_owed = present < members || wish.and_then(CopyWish::owed).is_some();
        if is_owed { Some(CopyWish::with_debt(wish, members)) } else { wish }
    }

    /// Removes a wish for several copies.
    pub fn remove(store: &mut dyn SiteStore, volume: Uuid) -> Result<(), ViewStoreError> {
        store.remove(RecordKind::Copies, &volume.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::CopyWish::{self, Chosen, Owed, OwedAsChosen};

    #[test]
    fn successor_is_owed_the_copies_that_it_lacks_and_chooses_nothing() {
        assert_eq!(CopyWish::of_successor(Some(Chosen(2)), 2, 1), Some(OwedAsChosen(2)));
        assert_eq!(CopyWish::of_successor(Some(OwedAsChosen(2)), 1, 1), Some(OwedAsChosen(2)));
        assert_eq!(CopyWish::of_successor(Some(Owed(3)), 1, 1), Some(Owed(3)));
        assert_eq!(CopyWish::of_successor(Some(Chosen(1)), 1, 1), Some(Chosen(1)));
        assert_eq!(CopyWish::of_successor(None, 3, 2), Some(Owed(3)));
        assert_eq!(CopyWish::of_successor(None, 1, 1), None);
    }
}
