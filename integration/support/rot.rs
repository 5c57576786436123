//! Damage that a drive does to the files of a copy without reporting an error.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use admin::integrity::Integrity;
use disk_format::LockHolder;
use rustix::fs::FallocateFlags;
use serde_json::Value;

use crate::loopback::run;

/// The range that one sum covers.
pub const BLOCK_BYTES: u64 = 4096;

/// The checksums of a copy without snapshots, as the kernel has last written them back.
pub struct ChecksumsOnDrive {
    dir: PathBuf,
    sums: Vec<u8>,
}

impl ChecksumsOnDrive {
    pub fn of(dir: &Path) -> ChecksumsOnDrive {
        ChecksumsOnDrive { dir: dir.to_owned(), sums: fs::read(dir.join("data.sums")).expect("reading the checksums") }
    }

    /// Does to a copy whose process was killed what a power cut does: all later checksums are lost, and so is the flight log.
    pub fn come_back(&self) {
        fs::write(self.dir.join("data.sums"), &self.sums).expect("writing the checksums");
        // A copy that was not written has none.
        let _ = fs::remove_file(self.dir.join("data.flight"));
    }
}

/// Turns one bit of a file over.
pub fn flip(path: &Path, offset: u64) {
    let file = open(path);
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("reading a copy");
    byte[0] ^= 0x10;
    file.write_all_at(&byte, offset).expect("changing a copy");
    file.sync_all().expect("syncing a copy");
}

/// Loses a block to a hole, as the repair of a file system can.
pub fn lose_to_hole(path: &Path, offset: u64) {
    let file = open(path);
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(&file, flags, offset, BLOCK_BYTES).expect("a hole");
    file.sync_all().expect("syncing a copy");
}

/// The block at `offset`, as a file has it.
pub fn stored_block(path: &Path, offset: u64) -> Vec<u8> {
    let mut block = vec![0; BLOCK_BYTES as usize];
    open(path).read_exact_at(&mut block, offset).expect("reading a copy");
    block
}

/// The files with the sectors of the copy in `dir`, from `data` up to the newest layer.
pub fn sector_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir.join("layers")).into_iter().flatten().flatten();
    let mut layers: Vec<u64> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    layers.sort_unstable();
    let layers = layers.into_iter().map(|layer| dir.join(format!("layers/{layer}")));
    [dir.join("data")].into_iter().chain(layers).collect()
}

/// The newest layer of the copy in `dir`.
pub fn top_file(dir: &Path) -> PathBuf {
    sector_files(dir).pop().expect("the data file")
}

/// Runs a `volume status` command, and returns what it says about damage.
pub fn integrity(status: &mut Command) -> Integrity {
    // The command also fails for a disk that no guest uses.
    let output = status.arg("--json").output().expect("running sealblk");
    let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"));
    serde_json::from_value(status["integrity"].clone()).unwrap_or_else(|error| panic!("{error}: {status}"))
}

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Copies a deleted file from the process that has it open, as the manual says.
pub fn put_back(holder: &LockHolder, file: &Path) {
    let deleted = PathBuf::from(format!("{} (deleted)", file.display()));
    let mut descriptors =
        fs::read_dir(format!("/proc/{}/fd", holder.pid())).unwrap().map(|entry| entry.unwrap().path());
    let open = descriptors.find(|link| fs::read_link(link).is_ok_and(|target| target == deleted));
    let draft = file.with_file_name("rescued");
    run(Command::new("cp").arg("-p").arg(open.expect("the file is closed")).arg(&draft));
    fs::rename(draft, file).unwrap();
}
