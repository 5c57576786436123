//! Reads from the files of this host's etcd which members are learners in Raft.
//!
//! etcd's list of members can be wrong about that, and its metrics forget it. Raft's own list is that of the newest
//! snapshot, with the changes in the log. No member ever goes from voter to learner, so their order does not matter.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};

use prost::Message;

/// The members that Raft has added.
#[derive(Default)]
pub(crate) struct RaftRoles {
    learners: BTreeSet<u64>,
    voters: BTreeSet<u64>,
}

impl RaftRoles {
    /// Reads the folder `member` of etcd's data. etcd may be running.
    pub fn read(dir: &Path) -> io::Result<RaftRoles> {
        let mut roles = RaftRoles::default();
        // The snapshot comes last, so that it covers the logs that etcd deletes meanwhile.
        for log in files_in(&dir.join("wal"), "wal")? {
            roles.add_log(&log)?;
        }
        if let Some(newest) = files_in(&dir.join("snap"), "snap")?.last() {
            let file = SnapshotFile::decode(&fs::read(newest)?[..])?;
            let state = file.snapshot.and_then(|snapshot| snapshot.metadata?.state).unwrap_or_default();
            roles.learners.extend(state.learners);
            roles.voters.extend(state.voters);
        }
        Ok(roles)
    }

    /// Whether a member was added as a learner, and never promoted.
    pub fn is_learner(&self, member: u64) -> bool {
        self.learners.contains(&member) && !self.voters.contains(&member)
    }

    fn add_log(&mut self, path: &Path) -> io::Result<()> {
        let mut log = BufReader::new(File::open(path)?);
        while let Some(record) = next_record(&mut log)? {
            if record.kind != RECORD_OF_ENTRY {
                continue;
            }
            let entry = Entry::decode(&record.data[..])?;
            if entry.kind != ENTRY_OF_CHANGE {
                continue;
            }
            let change = ConfChange::decode(&entry.data[..])?;
            match change.kind {
                ADD_VOTER => _ = self.voters.insert(change.member),
                ADD_LEARNER => _ = self.learners.insert(change.member),
                _ => {}
            }
        }
        Ok(())
    }
}

/// The files with an extension, from the oldest to the newest.
fn files_in(dir: &Path, extension: &str) -> io::Result<BTreeSet<PathBuf>> {
    let mut paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<BTreeSet<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|found| found == extension));
    Ok(paths)
}

/// Reads a frame: seven bytes of length, a byte that counts the padding, the record, and the padding. Zeros end the log.
fn next_record(log: &mut BufReader<File>) -> io::Result<Option<Record>> {
    let mut header = [0; 8];
    match log.read_exact(&mut header) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let padding = std::mem::take(&mut header[7]) & 0b111;
    let length = u64::from_le_bytes(header);
    if length == 0 {
        return Ok(None);
    }
    let mut record = Vec::new();
    log.by_ref().take(length).read_to_end(&mut record)?;
    log.seek_relative(padding.into())?;
    Ok(Some(Record::decode(&record[..])?))
}

/// A part of etcd's `walpb.Record`.
#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// A part of `raftpb.Entry`.
#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

/// A part of `raftpb.ConfChange`.
#[derive(Message)]
struct ConfChange {
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    member: u64,
}

/// A part of `snappb.Snapshot`.
#[derive(Message)]
struct SnapshotFile {
    #[prost(message, optional, tag = "2")]
    snapshot: Option<Snapshot>,
}

/// A part of `raftpb.Snapshot`.
#[derive(Message)]
struct Snapshot {
    #[prost(message, optional, tag = "2")]
    metadata: Option<SnapshotMetadata>,
}

/// A part of `raftpb.SnapshotMetadata`.
#[derive(Message)]
struct SnapshotMetadata {
    #[prost(message, optional, tag = "1")]
    state: Option<ConfState>,
}

/// A part of `raftpb.ConfState`.
#[derive(Message)]
struct ConfState {
    #[prost(uint64, repeated, tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    learners: Vec<u64>,
}

const RECORD_OF_ENTRY: i64 = 2;
const ENTRY_OF_CHANGE: i32 = 1;
const ADD_VOTER: i32 = 0;
const ADD_LEARNER: i32 = 3;
