//! What is on a device before a volume takes it.
//!
//! `blkid` of util-linux knows the signs of all file systems, partition tables and the like, as it does for `mkfs`. What an earlier
//! volume has left there looks random, and has none. What a volume has there that still exists is found by that volume's folder.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// What the device or file has, as "an ext4 file system". None if it has nothing that is known. Volumes are looked for where this
/// host keeps them, and beside `dir`, which is the folder of the new one.
///
/// # Errors
///
/// It cannot be read.
pub fn known_content(path: &Path, dir: &Path) -> io::Result<Option<String>> {
    let mut device = File::open(path)?;
    if let Some(volume) = volume_on(path, dir) {
        return Ok(Some(format!("the data of volume {}", volume.display())));
    }
    // Ordinary users' shells do not look there.
    for program in ["blkid", "/usr/sbin/blkid", "/sbin/blkid"] {
        let mut probe = Command::new(program);
        probe.args(["--probe", "--output", "export", "--"]).arg(path).stdin(Stdio::null()).stderr(Stdio::null());
        match probe.output() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
            Ok(output) => match (describe(&String::from_utf8_lossy(&output.stdout)), output.status.code()) {
                (None, Some(NOTHING)) => return Ok(None),
                (None, Some(AMBIVALENT)) => return Ok(Some("traces of several file systems".to_owned())),
                // The program of that name in BusyBox ends well, whatever it was asked.
                (None, _) => break,
                (content, _) => return Ok(content),
            },
        }
    }
    // Without that program, as in a small container, only a device that begins with zeros is certainly free.
    let mut start = Vec::new();
    device.by_ref().take(START_BYTES).read_to_end(&mut start)?;
    Ok(start.iter().any(|&byte| byte != 0).then(|| "data".to_owned()))
}

/// The folder of another volume that has its data there.
fn volume_on(device: &Path, dir: &Path) -> Option<PathBuf> {
    let beside = std::path::absolute(dir).ok()?.parent().map(Path::to_owned);
    let folders = beside.into_iter().chain([PathBuf::from(VOLUMES)]);
    let mut volumes = folders.flat_map(|folder| fs::read_dir(folder).into_iter().flatten().flatten());
    volumes.find_map(|entry| Some(entry.path()).filter(|volume| disk_format::has_sectors_on(volume, device)))
}

/// The content by the variables that `blkid` prints.
fn describe(said: &str) -> Option<String> {
    let value = |name: &str| said.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    let label = value("LABEL").map_or(String::new(), |label| format!(" labelled {:?}", unescaped(label)));
    match (value("TYPE"), value("PTTYPE")) {
        (Some(kind), _) if value("USAGE") == Some("filesystem") => Some(format!("a file system ({kind}){label}")),
        (Some(kind), _) => Some(format!("{kind}{label}")),
        (None, Some(kind)) => Some(format!("a partition table ({kind})")),
        (None, None) => None,
    }
}

/// A value as it was before `blkid` has put backslashes before blanks and quotes.
fn unescaped(value: &str) -> String {
    let mut characters = value.chars();
    std::iter::from_fn(|| characters.next().map(|one| if one == '\\' { characters.next().unwrap_or(one) } else { one }))
        .collect()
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
