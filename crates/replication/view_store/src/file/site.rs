//! A folder of views as the store of a site. Each kind of record has a subfolder, and each record a file in it.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::ViewStoreError;
use crate::record::RECORD_BYTES_MAX;
use crate::site::{AllViews, RecordKind, SiteRecord, SiteStore};
use process::durable::{replace, sync_folder};

/// The store of a site in a folder on this machine.
#[derive(Clone, Debug)]
pub struct FileSite {
    dir: PathBuf,
}

impl FileSite {
    /// The site whose views are in the existing folder `dir`.
    pub fn new(dir: &Path) -> FileSite {
        FileSite { dir: dir.to_owned() }
    }

    /// Opens the folder of the views. Without this check, a missing folder would look like a site without records.
    fn open(&self) -> Result<File, ViewStoreError> {
        match File::open(&self.dir) {
            Ok(folder) => Ok(folder),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Err(ViewStoreError::NoFolder { dir: self.dir.clone() })
            }
            Err(error) => Err(unavailable(&self.dir, error)),
        }
    }

    fn folder(&self, kind: RecordKind) -> PathBuf {
        self.dir.join(kind.folder())
    }
}

impl SiteStore for FileSite {
    fn views(&mut self) -> Result<AllViews, ViewStoreError> {
        let folder = self.open()?;
        let mut all = AllViews::default();
        for name in names_in(&self.dir)? {
            let Ok(volume) = Uuid::try_parse(&name) else { continue };
            let path = self.dir.join(file_name(&name));
            if let Some(content) = read(&path)? {
                all.add(volume, &content, path.display().to_string());
            }
        }
        // A process that replaced a view may have been killed before the new name was durable.
        folder.sync_all().map_err(|error| unavailable(&self.dir, error))?;
        Ok(all)
    }

    fn list(&mut self, kind: RecordKind) -> Result<Vec<SiteRecord>, ViewStoreError> {
        self.open()?;
        let mut records = Vec::new();
        for name in names_in(&self.folder(kind))? {
            if let Some(content) = self.get(kind, &name)? {
                records.push(SiteRecord { name, content });
            }
        }
        Ok(records)
    }

    fn get(&mut self, kind: RecordKind, name: &str) -> Result<Option<Vec<u8>>, ViewStoreError> {
        self.open()?;
        read(&self.folder(kind).join(file_name(name)))
    }

    fn put(&mut self, kind: RecordKind, name: &str, content: &[u8]) -> Result<(), ViewStoreError> {
        let parent = self.open()?;
        let folder = self.folder(kind);
        let failed = |error| unavailable(&folder, error);
        DirBuilder::new().recursive(true).mode(0o700).create(&folder).map_err(failed)?;
        parent.sync_all().map_err(failed)?;
        // Two commands would share the temporary file of a record.
        let locked = File::open(&folder).map_err(failed)?;
        locked.lock().map_err(failed)?;
        let replaced = replace(&folder, &file_name(name), content);
        replaced.map_err(|error| ViewStoreError::Unknown { place: folder.display().to_string(), source: error.into() })
    }

    fn remove(&mut self, kind: RecordKind, name: &str) -> Result<(), ViewStoreError> {
        self.open()?;
        let folder = self.folder(kind);
        let path = folder.join(file_name(name));
        match fs::remove_file(&path) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(unavailable(&path, error)),
        }
        let synced = sync_folder(&folder);
        synced.map_err(|error| ViewStoreError::Unknown { place: path.display().to_string(), source: error.into() })
    }
}

/// The sorted names of the JSON files in a folder, without their suffix. A missing folder has none.
fn names_in(folder: &Path) -> Result<Vec<String>, ViewStoreError> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(unavailable(folder, error)),
    };
    let mut names = Vec::new();
    for entry in entries {
        let file_name = entry.map_err(|error| unavailable(folder, error))?.file_name();
        if let Some(name) = file_name.to_str().and_then(|name| name.strip_suffix(SUFFIX)) {
            names.push(name.to_owned());
        }
    }
    names.sort();
    Ok(names)
}

/// Reads a record. `None` if the file does not exist.
fn read(path: &Path) -> Result<Option<Vec<u8>>, ViewStoreError> {
    let mut content = Vec::new();
    match File::open(path).and_then(|file| file.take(RECORD_BYTES_MAX as u64).read_to_end(&mut content)) {
        Ok(_) => Ok(Some(content)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unavailable(path, error)),
    }
}

fn file_name(name: &str) -> String {
    format!("{name}{SUFFIX}")
}

fn unavailable(path: &Path, error: io::Error) -> ViewStoreError {
    ViewStoreError::Unavailable { place: path.display().to_string(), source: error.into() }
}

const SUFFIX: &str = ".json";

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::tests::first_view;
    use crate::{FileViews, ViewStore};

    #[test]
    fn records_are_kept_apart_from_views_and_from_other_kinds() {
        let folder = tempfile::tempdir().unwrap();
        let mut site = FileSite::new(folder.path());
        let view = first_view(Uuid::from_u128(1));
        FileViews::new(folder.path(), view.volume, Duration::ZERO).create(&view).unwrap();
        fs::write(folder.path().join(format!("{}.json", Uuid::from_u128(2))), "{").unwrap();
        assert_eq!(site.list(RecordKind::Node).unwrap(), []);

        site.put(RecordKind::Node, "b", b"old").unwrap();
        site.put(RecordKind::Node, "b", b"new").unwrap();
        site.put(RecordKind::Node, "a", b"first").unwrap();
        site.put(RecordKind::Key, "a", b"key").unwrap();
        site.remove(RecordKind::Node, "a").unwrap();
        site.remove(RecordKind::Node, "a").unwrap();
        let left = SiteRecord { name: "b".to_owned(), content: b"new".to_vec() };
        assert_eq!(site.list(RecordKind::Node).unwrap(), [left]);
        assert_eq!(site.get(RecordKind::Key, "a").unwrap().unwrap(), b"key");

        let all = site.views().unwrap();
        assert_eq!(all.views, [view]);
        assert_eq!(all.unreadable.len(), 1);
    }

    #[test]
    fn missing_folder_is_not_an_empty_site() {
        let folder = tempfile::tempdir().unwrap();
        let mut site = FileSite::new(&folder.path().join("unmounted"));
        assert!(matches!(site.list(RecordKind::Node), Err(ViewStoreError::NoFolder { .. })));
        assert!(matches!(site.put(RecordKind::Node, "a", b""), Err(ViewStoreError::NoFolder { .. })));
        assert!(matches!(site.views(), Err(ViewStoreError::NoFolder { .. })));
    }
}
