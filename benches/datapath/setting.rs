//! What to measure, from environment variables:
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `ROUNDS` | 5 | rounds |
//! | `SECONDS` | 2 | length of each measurement |
//! | `SIZE_MIB` | 1024 | size of each disk |
//! | `DIR` | the build's own temporary folder, then `/dev/shm` | where to put the disks, one place |
//! | `WORKLOADS` | all | some of them: parts of their ids, with commas between |
//! | `BACKENDS` | all | some of them: parts of their ids, with commas between |
//! | `SEALBLK` | the program of this build | the program to measure |
//! | `SEALBLK_ARGS` | none | further arguments for `sealblk serve` |
//! | `BASELINE` | none | other `sealblk` binaries, with commas between, to be measured beside this one |
//! | `PEERS` | none | further back ends as [`NAME:SOCKET:SCRIPT`](super::peer), with commas between |

use std::path::{Path, PathBuf};

use super::backend::{self, Kind};
use super::harness::Outcome;
use super::harness::setting::{chosen, number, text};
use super::harness::workload::Workload;
use super::workload::WORKLOADS;

pub struct Setting {
    pub rounds: usize,
    pub seconds: f64,
    /// Of each disk, in bytes.
    pub size: u64,
    pub places: Vec<PathBuf>,
    pub workloads: Vec<Workload>,
    pub backends: Vec<Kind>,
    pub sealblk_args: Vec<String>,
}

impl Setting {
    pub fn from_environment() -> Outcome<Self> {
        let tmp = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let mut kinds = backend::KINDS.to_vec();
        if let Some(binaries) = text("BASELINE")? {
            for (index, binary) in binaries.split(',').enumerate() {
                if !Path::new(binary).is_file() {
                    return Err(format!("BASELINE={binary}: there is no such program").into());
                }
                kinds.insert(1 + index, Kind::baseline(index, Path::new(binary)));
            }
        }
        if let Some(peers) = text("PEERS")? {
            for peer in peers.split(',') {
                kinds.push(Kind::peer(peer.parse()?));
            }
        }
        Ok(Self {
            rounds: number("ROUNDS", 5.0, 1.0, 1000.0)? as usize,
            seconds: number("SECONDS", 2.0, 0.05, 3600.0)?,
            size: (number("SIZE_MIB", 1024.0, 16.0, 1024.0 * 1024.0)? as u64) << 20,
            places: match text("DIR")? {
                Some(dir) => vec![dir.into()],
                None => vec![tmp.to_owned(), "/dev/shm".into()],
            },
            workloads: chosen("WORKLOADS", WORKLOADS.to_vec(), |workload| workload.id)?,
            backends: chosen("BACKENDS", kinds, |kind| kind.id)?,
            sealblk_args: text("SEALBLK_ARGS")?.unwrap_or_default().split_whitespace().map(str::to_owned).collect(),
        })
    }

    /// All disks, with room for headers and logs.
    pub fn bytes_needed(&self) -> u64 {
        let is_shared = self.backends.iter().any(Kind::shares_the_disk);
        let others = self.backends.iter().filter(|kind| !kind.shares_the_disk()).count() as u64;
        (u64::from(is_shared) + others) * self.size + self.backends.len() as u64 * (16 << 20)
    }
}
