//! All keys that a site has in its etcd at one time. A new etcd can be filled with them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::site::{AllViews, RecordKind, SiteRecord, SiteStore};
use crate::{ViewStoreError, record};
use model::View;

/// The content of a site's etcd. It is a [`SiteStore`] in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dump {
    /// The id of the etcd.
    pub cluster: u64,
    /// The number of the last change in that etcd.
    pub revision: i64,
    /// The values by their keys, which lack the site's prefix.
    pub entries: BTreeMap<String, String>,
}

/// The way to the content of a site's etcd as a whole.
pub trait Database: Send {
    /// Reads all keys from a majority. Returns `None` if they are still those of `known`.
    fn dump(&mut self, known: Option<&Dump>) -> Result<Option<Dump>, ViewStoreError>;

    /// Reads what each member that runs has. That needs no majority.
    fn dumps_of_members(&mut self) -> Vec<Dump>;

    /// Stores all keys of a dump.
    fn load(&mut self, dump: &Dump) -> Result<(), ViewStoreError>;

    /// Drops the history of all keys, shrinks the database of each member, and ends the alarms for a full database.
    fn reclaim_space(&mut self) -> Result<(), ViewStoreError>;
}

impl Dump {
    /// The records of a kind: their names and their contents.
    pub fn records(&self, kind: RecordKind) -> impl Iterator<Item = (&str, &str)> {
        self.entries.iter().filter_map(move |(key, value)| {
            let name = key.strip_prefix(kind.folder())?.strip_prefix('/')?;
            Some((name, value.as_str()))
        })
    }

    pub fn record(&self, kind: RecordKind, name: &str) -> Option<&str> {
        self.entries.get(&key_of(kind, name)).map(String::as_str)
    }

    pub fn set_record(&mut self, kind: RecordKind, name: &str, content: String) {
        self.entries.insert(key_of(kind, name), content);
    }

    pub fn remove_record(&mut self, kind: RecordKind, name: &str) {
        self.entries.remove(&key_of(kind, name));
    }

    /// The view of a volume. `None` also if it cannot be read.
    pub fn view(&self, volume: Uuid) -> Option<View> {
        record::parse(self.entries.get(&volume.to_string())?.as_bytes(), volume).ok()
    }

    pub fn set_view(&mut self, view: &View) {
        self.entries.insert(view.volume.to_string(), String::from_utf8_lossy(&record::render(view)).into_owned());
    }

    /// The volumes that have a view.
    pub fn volumes(&self) -> impl Iterator<Item = Uuid> {
        self.entries.keys().filter_map(|key| Uuid::try_parse(key).ok())
    }

    /// Takes over what an `earlier` dump has of a volume, and this one has lost. A deleted volume gets nothing.
    pub fn keep_from(&mut self, earlier: &Dump, volume: Uuid) {
        let id = volume.to_string();
        if !self.entries.contains_key(&id) {
            let of_volume = earlier.entries.iter().filter(|(key, _)| key.starts_with(&id));
            self.entries.extend(of_volume.map(|(key, value)| (key.clone(), value.clone())));
        }
        for kind in [RecordKind::Key, RecordKind::Settings] {
            if self.record(kind, &id).is_none()
                && let Some(content) = earlier.record(kind, &id)
                && !self.view(volume).is_some_and(|view| view.is_deleted())
            {
                self.set_record(kind, &id, content.to_owned());
            }
        }
    }
}

impl SiteStore for Dump {
    fn views(&mut self) -> Result<AllViews, ViewStoreError> {
        let mut all = AllViews::default();
        for volume in self.volumes() {
            let content = self.entries.get(&volume.to_string()).map_or("", String::as_str);
            all.add(volume, content.as_bytes(), format!("the view of volume {volume} in a dump"));
        }
        Ok(all)
    }

    fn list(&mut self, kind: RecordKind) -> Result<Vec<SiteRecord>, ViewStoreError> {
        Ok(self
            .records(kind)
            .map(|(name, content)| SiteRecord { name: name.into(), content: content.into() })
            .collect())
    }

    fn get(&mut self, kind: RecordKind, name: &str) -> Result<Option<Vec<u8>>, ViewStoreError> {
        Ok(self.record(kind, name).map(Vec::from))
    }

    fn put(&mut self, kind: RecordKind, name: &str, content: &[u8]) -> Result<(), ViewStoreError> {
        self.set_record(kind, name, String::from_utf8_lossy(content).into_owned());
        Ok(())
    }

    fn remove(&mut self, kind: RecordKind, name: &str) -> Result<(), ViewStoreError> {
        self.remove_record(kind, name);
        Ok(())
    }
}

fn key_of(kind: RecordKind, name: &str) -> String {
    format!("{}/{name}", kind.folder())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::first_view;

    #[test]
    fn lost_view_and_key_are_kept_and_those_of_a_deleted_volume_are_not() {
        let view = first_view(Uuid::from_u128(1));
        let mut earlier = Dump::default();
        earlier.set_view(&view);
        earlier.set_record(RecordKind::Key, &view.volume.to_string(), "wrapped".to_owned());
        let kept_by = |stored: Option<&View>| {
            let mut dump = Dump::default();
            stored.into_iter().for_each(|stored| dump.set_view(stored));
            dump.keep_from(&earlier, view.volume);
            dump
        };
        assert_eq!(kept_by(None), earlier);
        assert_eq!(kept_by(Some(&view)), earlier);
        assert_eq!(kept_by(Some(&view.deleted(view.number))).records(RecordKind::Key).count(), 0);
    }
}
