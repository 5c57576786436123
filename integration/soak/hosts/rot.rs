//! Flips a bit in a file of a host.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use fastrand::Rng;
use rustix::fs::{SeekFrom, seek};
use support::rot::flip;

use super::faults::Repair;
use super::{Hosts, script, shell};
use crate::step::{CopyPart, Files, HostId};

/// The way back for a damaged file of which sealblk has no second copy.
pub struct Original {
    host: HostId,
    file: String,
    offset: u64,
    damaged: Vec<u8>,
}

impl Hosts {
    pub(super) fn flip_bit(&mut self, host: HostId, among: &Files, choice: u32) -> bool {
        let mut random = Rng::with_seed(choice.into());
        let Some(file) = random.choice(self.files(host, among)) else { return false };
        let path = self.path(host, &file);
        let Some(offset) = stored_byte(&path, &mut random) else { return false };
        if let Files::Copy { part: CopyPart::BothSuperblocks, .. } = among {
            let _ = fs::remove_file(path.with_added_extension("spare"));
        }
        flip(&path, offset);
        shell::note(&self.transcript, &format!("{host}: a bit of byte {offset} of {file} is flipped"));
        if matches!(among, Files::Settings | Files::Backups) {
            let damaged = fs::read(path).unwrap_or_default();
            self.repairs.push(Repair::Restore(Original { host, file, offset, damaged }));
        }
        true
    }

    /// Restores a file unless sealblk has written it anew, and starts the services that have refused the file.
    pub(super) fn restore(&self, original: &Original) {
        let path = self.path(original.host, &original.file);
        if fs::read(&path).is_ok_and(|content| content == original.damaged) {
            flip(&path, original.offset);
        }
        let failed = "systemctl list-units --failed --plain --no-legend 'sealblk*' | cut -d ' ' -f 1";
        self.run(original.host, &format!("{failed} | xargs --no-run-if-empty systemctl start --no-block"));
    }

    fn files(&self, host: HostId, among: &Files) -> Vec<String> {
        let place = match among {
            Files::Copy { disk, .. } => match self.volume_of(disk) {
                Some(volume) => &format!("/var/lib/sealblk/{volume}/"),
                None => return Vec::new(),
            },
            Files::Node => {
                "/var/lib/sealblk /var/lib/sealblk/_drives /var/lib/sealblk/_drives/*/* /var/lib/sealblk-* -maxdepth 1"
            }
            Files::Store => "/var/lib/etcd",
            Files::Settings => "/etc/sealblk",
            Files::Backups => script::TARGET,
        };
        let found = self.run(host, &format!("find {place} -type f ! -empty ! -name '*.new' | sort"));
        let mut files: Vec<String> = found.stdout.lines().map(str::to_owned).collect();
        if let Files::Copy { part, .. } = among {
            let part = if *part == CopyPart::BothSuperblocks { CopyPart::Superblock } else { *part };
            files.retain(|file| part_of(file) == part);
        }
        files
    }

    fn path(&self, host: HostId, file: &str) -> PathBuf {
        self.node(host).host.path(file.trim_start_matches('/'))
    }
}

fn part_of(file: &str) -> CopyPart {
    match file.rsplit('/').next().expect("a name") {
        "view.json" => CopyPart::View,
        "volume.json" => CopyPart::Superblock,
        name if name == "data" || name.parse::<u64>().is_ok() => CopyPart::Sectors,
        _ => CopyPart::Other,
    }
}

/// The offset of a random byte that is in no hole.
fn stored_byte(path: &Path, random: &mut Rng) -> Option<u64> {
    let file = File::open(path).ok()?;
    let mut extents = Vec::new();
    let mut end = 0;
    while let Ok(start) = seek(&file, SeekFrom::Data(end)) {
        end = seek(&file, SeekFrom::Hole(start)).ok()?.max(start + 1);
        extents.push(start..end);
    }
    let extent = random.choice(extents)?;
    Some(random.u64(extent))
}
