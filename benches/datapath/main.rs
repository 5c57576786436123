//! A disk of sealblk beside other back ends, as a front end in another process sees it.
//!
//! The others are `qemu-storage-daemon` with a LUKS (aes-256, xts, plain64) and with a raw image, and `fio`, which has no
//! virtual disk between itself and the kernel. LUKS, which has a header, has a file of its own; the rest work on the same
//! file.
//!
//! Beside these stands a back end on a ready-made [`daemon`]. That one is also [killed](killed), as is sealblk.
//!
//! Any further back end takes part as a [`peer`]. **The aim** is that sealblk's default disk, with encryption and
//! checksums, has 1.05 times the rate of each peer, such as SPDK, in every workload.
//!
//! The guest and `fio` have huge pages if the host has reserved some: `sysctl vm.nr_hugepages=1024` is enough for SPDK, too.
//!
//! It runs on a disk and then on tmpfs, where only CPU time counts. [`setting`] lists the environment variables.

#![allow(clippy::disallowed_methods)]

mod backend;
mod daemon;
#[path = "../harness/mod.rs"]
mod harness;
mod killed;
mod peer;
mod setting;
mod workload;

use std::env;
use std::ffi::OsString;

use backend::{Backend, Kind};
use harness::Outcome;
use harness::comparison::{Aim, Comparison};
use harness::scratch::{self, Scratch};
use setting::Setting;

fn main() {
    if let Err(error) = run() {
        eprintln!("datapath: {error}");
        std::process::exit(1);
    }
}

fn run() -> Outcome<()> {
    let arguments: Vec<OsString> = env::args_os().skip(1).collect();
    if arguments.first().is_some_and(|first| first == daemon::ARGUMENT) {
        return daemon::serve(&arguments[1..]);
    }
    let setting = Setting::from_environment()?;
    scratch::remove_on_signals()?;
    for place in &setting.places {
        let scratch = Scratch::create(place, setting.bytes_needed())?;
        let backends = Backend::start_all(&scratch, &setting)?;
        let comparison = Comparison {
            title: "Data path",
            backends: backends.iter().map(|backend| backend.kind.name).collect(),
            workloads: &setting.workloads,
            rounds: setting.rounds,
            seconds: setting.seconds,
            size: setting.size,
            scratch: &scratch,
        };
        comparison.run_with_aims(&aims(&setting.backends), |index, workload| {
            backends[index].run(workload, setting.seconds)
        })?;
        for Backend { kind, how, .. } in backends.iter().filter(|backend| !backend.how.is_empty()) {
            println!("\n{}: {how}", kind.name);
        }
    }
    if setting.backends.iter().any(|kind| kind.id == backend::DAEMON) {
        killed::compare()?;
    }
    Ok(())
}

/// The aims of the default disk: one for each peer.
fn aims(kinds: &[Kind]) -> Vec<Aim> {
    let Some(backend) = kinds.iter().position(|kind| kind.id == backend::DEFAULT_DISK) else { return Vec::new() };
    let peers = (0..kinds.len()).filter(|&index| kinds[index].is_peer());
    peers.map(|baseline| Aim { backend, baseline, ratio_min: 1.05 }).collect()
}
