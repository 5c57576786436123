//! Finds out what is stored on a device before a new volume takes it.
//!
//! `blkid` of util-linux recognises file systems, partition tables and the like, as it does for `mkfs`. The data of a
//! volume looks random, so a volume that still uses the device is found by its folder.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use process::program;

/// Describes the content of a device or file, such as "a file system (ext4)". `None` if nothing is recognised. Other
/// volumes are searched for in `/var/lib/sealblk`, and beside `dir`, the folder of the new volume.
pub fn known_content(path: &Path, dir: &Path) -> io::Result<Option<String>> {
    let mut device = File::open(path)?;
    if let Some(volume) = volume_on(path, dir) {
        return Ok(Some(format!("the data of volume {}", volume.display())));
    }
    let mut probe = program::command("blkid");
    probe.args(["--probe", "--output", "export", "--"]).arg(path).stdin(Stdio::null()).stderr(Stdio::null());
    match probe.output() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
        Ok(output) => match (describe(&String::from_utf8_lossy(&output.stdout)), output.status.code()) {
            (None, Some(NOTHING)) => return Ok(None),
            (None, Some(AMBIVALENT)) => return Ok(Some("traces of several file systems".to_owned())),
            // The program of that name in BusyBox ends well, whatever it was asked.
            (None, _) => {}
            (content, _) => return Ok(content),
        },
    }
    // Without that program, as in a small container, only a device that begins with zeros is certainly free.
    let mut start = Vec::new();
    device.by_ref().take(START_BYTES).read_to_end(&mut start)?;
    let is_empty = start.iter().all(|&byte| byte == 0);
    Ok(if is_empty { None } else { Some("data".to_owned()) })
}

/// Finds the folder of another volume that stores its sectors on the device.
fn volume_on(device: &Path, dir: &Path) -> Option<PathBuf> {
    let beside = std::path::absolute(dir).ok()?.parent().map(Path::to_owned);
    let folders = beside.into_iter().chain([PathBuf::from(VOLUMES)]);
    let mut volumes = folders.flat_map(|folder| fs::read_dir(folder).into_iter().flatten().flatten());
    volumes.find_map(|entry| Some(entry.path()).filter(|volume| disk_format::has_sectors_on(volume, device)))
}

/// Describes the content by the variables that `blkid` has printed.
fn describe(said: &str) -> Option<String> {
    let value = |name: &str| said.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    let label = match value("LABEL") {
        Some(label) => format!(" labelled {:?}", unescaped(label)),
        None => String::new(),
    };
    match (value("TYPE"), value("PTTYPE")) {
        (Some(kind), _) if value("USAGE") == Some("filesystem") => Some(format!("a file system ({kind}){label}")),
        (Some(kind), _) => Some(format!("{kind}{label}")),
        (None, Some(kind)) => Some(format!("a partition table ({kind})")),
        (None, None) => None,
    }
}

/// Removes the backslashes that `blkid` puts before blanks and quotes.
fn unescaped(value: &str) -> String {
    let mut text = String::new();
    let mut characters = value.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => text.push(characters.next().unwrap_or(character)),
            _ => text.push(character),
        }
    }
    text
}

const START_BYTES: u64 = 1 << 20;
/// Where the services of the packages keep volumes.
const VOLUMES: &str = "/var/lib/sealblk";
/// What `blkid` exits with if it finds nothing.
const NOTHING: i32 = 2;
/// What it exits with if it finds signs that contradict each other.
const AMBIVALENT: i32 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_is_named() {
        for (said, what) in [
            (
                "DEVNAME=/dev/sdb1\nLABEL=my\\ data\nTYPE=ext4\nUSAGE=filesystem\n",
                Some("a file system (ext4) labelled \"my data\""),
            ),
            ("TYPE=LVM2_member\nUSAGE=raid\n", Some("LVM2_member")),
            ("PTUUID=1\nPTTYPE=gpt\n", Some("a partition table (gpt)")),
            ("", None),
        ] {
            assert_eq!(describe(said).as_deref(), what);
        }
    }
}
