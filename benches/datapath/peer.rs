//! A back end that the user has built, such as SPDK or ubiblk.
//!
//! The user names a peer's socket, and a script that starts the peer. The script gets the path of the shared file as its
//! argument, and must `exec` the peer, so that the script's process shows the peer's processor time. A peer runs only
//! while it is measured: it may poll while it has nothing to do, and sealblk refuses a file that others may write.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

use super::harness::load::{self, Sample};
use super::harness::workload::Workload;
use super::harness::{Outcome, listening, machine};

/// A peer, as the user writes it: `NAME:SOCKET:SCRIPT`.
#[derive(Clone, Debug)]
pub struct Peer {
    pub name: String,
    socket: PathBuf,
    script: PathBuf,
}

impl FromStr for Peer {
    type Err = String;

    fn from_str(text: &str) -> Result<Peer, String> {
        match text.split(':').collect::<Vec<_>>()[..] {
            [name, socket, script] => Ok(Peer { name: name.to_owned(), socket: socket.into(), script: script.into() }),
            _ => Err(format!("PEERS: write NAME:SOCKET:SCRIPT, not {text:?}")),
        }
    }
}

impl Peer {
    /// Starts the peer on `file`, measures it, and kills it.
    pub fn run(&self, file: &Path, size: u64, workload: &Workload, seconds: f64) -> Outcome<Sample> {
        // A killed peer leaves its socket behind.
        let _ = fs::remove_file(&self.socket);
        let mut command = Command::new(&self.script);
        command.arg(file);
        let folder = file.parent().ok_or("the file lies in no folder")?;
        let program = listening::start(&self.name, command, &self.socket, folder, "none: see PEERS")?;
        let sample = load::run(&self.socket, size, workload, seconds, || machine::cpu_seconds(program.id()));
        sample.map_err(|error| program.told(error))
    }
}
