//! Keeps this host's [list of links](disk_format::links).

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use crate::error::not_changed;
use crate::{DiskError, Host};
use disk_format::links::{LIST, LinkList, add_line, line_of_folder, line_of_link};
use disk_format::{DATA_FILE, read_superblock};
use process::durable::{Access, replace_with};

/// Makes the list, unless the host has one. It guards the folders of the disks and copies, and names the links that are there.
pub fn begin(host: &Host) -> Result<(), DiskError> {
    let file = host.root.below(LIST);
    let (Some(dir), false) = (file.parent(), file.exists()) else { return Ok(()) };
    let mut guarded = BTreeSet::from([host.root.volumes(), host.root.replica_root()]);
    guarded.extend(host.disks()?.into_iter().filter_map(|disk| disk.dir));
    let mut lines: BTreeSet<String> = guarded.iter().flat_map(|folder| links_below(folder, DEPTH)).collect();
    lines.extend(guarded.iter().map(|folder| line_of_folder(folder)));
    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    let written = replace_with(dir, "links", Access::Exactly(0o644), |new| new.write_all(text.as_bytes()));
    written.map_err(|error| not_changed(&file)(error.into_source()))
}

/// Guards the folder of a volume that a person makes a disk of this host. A link to a block device is taken as meant.
pub(crate) fn guard(host: &Host, dir: Option<&Path>) {
    if let Err(error) = begin(host).and_then(|()| dir.map_or(Ok(()), |dir| try_to_guard(host, dir))) {
        log::warn!("this host may follow any link in the directory of a volume: {error}");
    }
}

fn try_to_guard(host: &Host, dir: &Path) -> Result<(), DiskError> {
    let file = host.root.below(LIST);
    let is_guarded = LinkList::read(&file).is_some_and(|list| list.guards(dir));
    let is_on_device = dir.join(DATA_FILE).metadata().is_ok_and(|data| data.file_type().is_block_device());
    if (is_on_device || !is_guarded)
        && let Some(line) = link_of(dir)
    {
        add_line(&file, &line).map_err(not_changed(&file))?;
    }
    if is_guarded { Ok(()) } else { add_line(&file, &line_of_folder(dir)).map_err(not_changed(&file)) }
}

fn link_of(dir: &Path) -> Option<String> {
    dir.join(DATA_FILE).read_link().ok()?;
    line_of_link(dir, read_superblock(dir).ok()?.id)
}

/// The lines for the volumes in a folder, and in so many levels of folders below it.
fn links_below(dir: &Path, levels: usize) -> Vec<String> {
    if levels == 0 || dir.join(DATA_FILE).symlink_metadata().is_ok_and(|data| !data.is_dir()) {
        return Vec::from_iter(link_of(dir));
    }
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    // The drives of the replica have no volumes on devices, and may hang.
    let folders =
        entries.filter(|entry| entry.file_name() != "_drives" && entry.file_type().is_ok_and(|kind| kind.is_dir()));
    folders.map(|entry| entry.path()).flat_map(|folder: PathBuf| links_below(&folder, levels - 1)).collect()
}

const DEPTH: usize = 3;
