//! What snapshots cost a disk that was full before: writes in the first seconds after one, and reads through its layers.
//!
//! Beside them stand the same disk without a snapshot, a new thin disk, and `qemu-storage-daemon` with its `copy-before-write`
//! filter on a raw image. Then the same for a clone, before and during its fill. `DIR`, `ROUNDS`, `SECONDS` and `MIB` in the
//! environment change where and how long it measures, and `PARTS` chooses among `writes`, `reads` and `clones`.
//!
//! All disks have the default settings, and so checksums. **The aim** is that first random writes after a snapshot, and to a
//! new clone, reach 0.9 of `fio` on a new sparse file.

#![allow(clippy::disallowed_methods)]

mod disk;
#[path = "../harness/mod.rs"]
mod harness;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;

use tempfile::NamedTempFile;

use disk::{Disk, State};
use harness::comparison::{Aim, Comparison};
use harness::fio::Fio;
use harness::scratch::{self, Scratch};
use harness::setting::chosen;
use harness::workload::{RANDOM_READ, RANDOM_WRITE, SEQUENTIAL_READ, SEQUENTIAL_WRITE, Workload};
use harness::{Outcome, setting};

fn main() {
    if let Err(error) = run() {
        eprintln!("snapshots: {error}");
        std::process::exit(1);
    }
}

fn run() -> Outcome<()> {
    let place = setting::text("DIR")?.map_or(PathBuf::from(env!("CARGO_TARGET_TMPDIR")), PathBuf::from);
    let rounds = setting::number("ROUNDS", 3.0, 1.0, 100.0)? as usize;
    let seconds = setting::number("SECONDS", 2.0, 0.1, 600.0)?;
    let size = (setting::number("MIB", 2048.0, 64.0, 1e6)? as u64) << 20;
    let parts = chosen("PARTS", PARTS.to_vec(), |part| part.id)?;
    scratch::remove_on_signals()?;
    let scratch = Scratch::create(&place, 7 * size)?;
    for part in parts {
        let comparison = Comparison {
            title: part.title,
            backends: part.states.iter().map(|state| state.name()).collect(),
            workloads: part.workloads,
            rounds,
            seconds,
            size,
            scratch: &scratch,
        };
        compare(&comparison, part.states)?;
    }
    Ok(())
}

/// One comparison of disks in several states. The first state is the baseline.
#[derive(Clone, Copy)]
struct Part {
    id: &'static str,
    title: &'static str,
    states: &'static [State],
    workloads: &'static [Workload],
}

/// Keeps each disk for as long as it stays in its state, and makes the others anew for each measurement.
fn compare(comparison: &Comparison<'_>, states: &[State]) -> Outcome<()> {
    let kept = RefCell::new(BTreeMap::new());
    comparison.run(|index, workload| {
        let state = states[index];
        let earlier = kept.borrow_mut().remove(&index);
        let disk = match earlier {
            Some(disk) => disk,
            None => Disk::make(state, comparison.scratch, comparison.size)?,
        };
        let sample = disk.run(workload, comparison.seconds)?;
        if state.outlasts(workload) {
            kept.borrow_mut().insert(index, disk);
        }
        Ok(sample)
    })?;
    if comparison.workloads.iter().any(|workload| workload.write)
        && let Some(full) = kept.into_inner().get(&0)
    {
        compare_with_file_system(comparison)?;
        println!("\nUnder random writes, a snapshot held requests for {:.0} ms", full.pause_ms(&RANDOM_WRITE)?);
    }
    Ok(())
}

/// Compares first writes after a snapshot and to a new clone with their limit: `fio` on a new sparse file.
fn compare_with_file_system(first_writes: &Comparison<'_>) -> Outcome<()> {
    let Comparison { scratch, size, seconds, .. } = *first_writes;
    let backends = vec!["fio, new sparse file", State::Changed(0).name(), State::Clone.name()];
    let title = "First writes beside their limit";
    let comparison = Comparison { title, backends, workloads: &[RANDOM_WRITE], ..*first_writes };
    let aims = [1, 2].map(|backend| Aim { backend, baseline: 0, ratio_min: 0.9 });
    comparison.run_with_aims(&aims, |index, workload| match index {
        1 => Disk::make(State::Changed(0), scratch, size)?.run(workload, seconds),
        2 => Disk::make(State::Clone, scratch, size)?.run(workload, seconds),
        _ => {
            let file = NamedTempFile::new_in(scratch.path())?;
            file.as_file().set_len(size)?;
            Fio::new(vec![file.path().to_owned()], size, true, scratch.path())?.run(workload, seconds)
        }
    })?;
    Ok(())
}

const PARTS: [Part; 3] = [
    Part {
        id: "writes",
        title: "First writes",
        states: &[State::Full, State::Changed(0), State::Thin, State::Clone, State::Qemu, State::Merging],
        workloads: &[RANDOM_WRITE, SEQUENTIAL_WRITE],
    },
    Part {
        id: "reads",
        title: "Reads after a snapshot",
        states: &[State::Full, State::Changed(0), State::Changed(5), State::Changed(50), State::Merging],
        workloads: &[RANDOM_READ, SEQUENTIAL_READ],
    },
    Part {
        id: "clones",
        title: "Reads of a clone",
        states: &[State::Full, State::Clone, State::Filling],
        workloads: &[RANDOM_READ, SEQUENTIAL_READ],
    },
];
