//! Keeps a link on a data drive from leading sealblk to another file of its host.
//!
//! The host's [list](LIST) names the folders that are guarded, and each `data` in them that may be a link. A host without that list follows
//! every link.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::{DATA_FILE, REGIONS_FILE, StoreError, holds};

/// The file with a line `guard FOLDER` for each guarded folder, and a line `VOLUME TARGET` for each link.
pub const LIST: &str = "/etc/sealblk/links";

/// The content of a [list](LIST).
pub struct LinkList(String);

impl LinkList {
    /// `None` if there is no such file. A process whose sandbox hides the file cannot follow a link out of its folders either.
    pub fn read(file: &Path) -> Option<LinkList> {
        fs::read(file).ok().map(|content| LinkList(String::from_utf8_lossy(&content).into_owned()))
    }

    /// Whether a folder is at or below a guarded one, by its name or by its links.
    pub fn guards(&self, dir: &Path) -> bool {
        let paths = [std::path::absolute(dir), dir.canonicalize()];
        let mut guarded = self.lines().filter_map(|line| line.strip_prefix(GUARD));
        guarded.any(|folder| paths.iter().flatten().any(|path| path.starts_with(folder)))
    }

    fn lines(&self) -> impl Iterator<Item = &str> {
        self.0.trim_start_matches('\u{feff}').lines().map(str::trim)
    }

    /// Fails if the folder of a volume has a link that the list does not name.
    fn check(&self, dir: &Path, volume: Uuid) -> Result<(), StoreError> {
        if !self.guards(dir) {
            return Ok(());
        }
        if let Some(line) = line_of_link(dir, volume).filter(|line| !self.lines().any(|named| named == line)) {
            return Err(StoreError::UnnamedLink { path: dir.join(DATA_FILE), line });
        }
        other_link(dir).map_or(Ok(()), |path| Err(StoreError::StrayLink { path }))
    }
}

/// The line that guards a folder.
pub fn line_of_folder(dir: &Path) -> String {
    format!("{GUARD}{}", dir.display())
}

/// The line that allows the link of a volume. `None` if its `data` is no link.
pub fn line_of_link(dir: &Path, volume: Uuid) -> Option<String> {
    let target = dir.join(DATA_FILE).read_link().ok()?;
    Some(format!("{volume} {}", target.display().to_string().escape_debug()))
}

/// Adds a line to a list that exists, and lacks it.
pub fn add_line(file: &Path, line: &str) -> io::Result<()> {
    let Some(list) = LinkList::read(file).filter(|list| !list.lines().any(|known| known == line)) else {
        return Ok(());
    };
    let separator = if list.0.is_empty() || list.0.ends_with('\n') { "" } else { "\n" };
    let mut file = File::options().append(true).open(file)?;
    file.write_all(format!("{separator}{line}\n").as_bytes())?;
    file.sync_all()
}

/// Checks the folder of a volume against this host's list.
pub(super) fn check(dir: &Path, volume: Uuid) -> Result<(), StoreError> {
    LinkList::read(Path::new(LIST)).map_or(Ok(()), |list| list.check(dir, volume))
}

/// Names the link that this process has just made. After a failure, the refusal says which line is missing.
pub(super) fn name_own(dir: &Path, volume: Uuid) {
    if let Some(line) = line_of_link(dir, volume)
        && let Err(error) = add_line(Path::new(LIST), &line)
    {
        log::debug!("{LIST} does not name the link of volume {volume}: {error}");
    }
}

/// A file with sectors, checksums, regions or holds that is a link, which sealblk never makes.
fn other_link(dir: &Path) -> Option<PathBuf> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
    let is_own = |name: &str| {
        name.starts_with("data.") && name != "data.new" || [LAYERS, REGIONS_FILE, holds::FOLDER].contains(&name)
    };
    let own = entries(dir.to_owned()).filter(|entry| entry.file_name().to_str().is_some_and(is_own));
    let mut all = own.chain(entries(dir.join(LAYERS)));
    all.find(|entry| entry.file_type().is_ok_and(|kind| kind.is_symlink())).map(|entry| entry.path())
}

const GUARD: &str = "guard ";
const LAYERS: &str = "layers";

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn guarded_folder_has_only_the_named_link() {
        let drive = tempfile::tempdir().unwrap();
        let dir = drive.path().join("vm");
        fs::create_dir_all(dir.join(LAYERS)).unwrap();
        symlink("/dev/sdb", dir.join(DATA_FILE)).unwrap();
        let volume = Uuid::from_u128(1);
        let guard = line_of_folder(drive.path());
        let check = |text: String| LinkList(text).check(&dir, volume);

        assert!(check("guard /elsewhere".to_owned()).is_ok());
        for other in [format!("{volume} /dev/sda"), format!("{} /dev/sdb", Uuid::from_u128(2))] {
            assert!(matches!(check(format!("{guard}\n{other}\n")), Err(StoreError::UnnamedLink { .. })));
        }
        let named = format!("\u{feff}{guard}\r\n  {volume} /dev/sdb \r\n");
        assert!(check(named.clone()).is_ok());
        for name in ["layers/1", "data.sums", "regions"] {
            symlink("/etc/passwd", dir.join(name)).unwrap();
            assert!(matches!(check(named.clone()), Err(StoreError::StrayLink { .. })), "{name}");
            fs::remove_file(dir.join(name)).unwrap();
        }
    }
}
