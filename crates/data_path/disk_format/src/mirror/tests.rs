use std::os::unix::fs::{FileExt, MetadataExt};

use uuid::Uuid;

use super::*;
use crate::{Cipher, DATA_FILE, SectorSize, Superblock};

struct Bench {
    mirror: Mirror,
    volume: Uuid,
    _folder: tempfile::TempDir,
}

impl Bench {
    fn new() -> Bench {
        let folder = tempfile::tempdir().unwrap();
        let mirror = Mirror::new(&folder.path().join("source"), &folder.path().join("target"));
        let superblock = Superblock {
            id: Uuid::new_v4(),
            size_bytes: 3 * PIECE_BYTES + 512,
            sector_size: SectorSize::Bytes512,
            cipher: Cipher::None,
            key_check: None,
            writer_public_key: None,
            writers: Vec::new(),
        };
        Store::create_without_sums(&mirror.source, &superblock).unwrap();
        Bench { mirror, volume: superblock.id, _folder: folder }
    }

    fn write(&self, name: &str, offset: u64, bytes: &[u8]) {
        let file = File::options().write(true).create(true).truncate(false).open(self.mirror.source.join(name));
        file.unwrap().write_all_at(bytes, offset).unwrap();
    }

    fn pass(&mut self) {
        self.mirror.pass(&mut |_| true).unwrap();
    }

    fn is_equal(&self) -> bool {
        let content = |dir: &Path| {
            let mut paths = entries(dir).unwrap();
            paths.sort();
            let read = |path: &PathBuf| (fs::read(path).unwrap(), path.metadata().unwrap().modified().unwrap());
            paths.iter().map(read).collect::<Vec<_>>()
        };
        content(&self.mirror.source) == content(&self.mirror.target)
    }
}

#[test]
fn target_follows_writes_discards_and_deleted_files_and_stays_thin() {
    let mut bench = Bench::new();
    bench.write(DATA_FILE, 0, &vec![1; 1 << 20]);
    bench.write("holder", 0, b"1");
    bench.pass();
    assert!(bench.is_equal());
    bench.write(DATA_FILE, 4096, &vec![0; 1 << 20]);
    bench.write(DATA_FILE, 3 * PIECE_BYTES, &[2; 512]);
    fs::remove_file(bench.mirror.source.join("holder")).unwrap();
    bench.mirror.finish(&mut |_| true).unwrap();
    assert!(bench.is_equal());
    assert!(bench.mirror.target.join(DATA_FILE).metadata().unwrap().blocks() < 256);
}

#[test]
fn later_pass_reads_only_the_pieces_whose_rows_or_checksums_show_a_write() {
    let mut bench = Bench::new();
    let mut table = RegionTableFile::create(&bench.mirror.source, bench.volume, PIECE_BYTES, 4).unwrap();
    table.set_accepted(1, &[(0, 3)]).unwrap();
    bench.pass();
    bench.write(DATA_FILE, 0, b"under an intent");
    bench.write(DATA_FILE, PIECE_BYTES, b"and settled");
    table.set_rows(&[(1, 4)]).unwrap();
    assert!(matches!(bench.mirror.pass(&mut |_| false), Err(MirrorError::Stopped)));
    bench.pass();
    assert!(bench.is_equal());
    bench.write(DATA_FILE, 2 * PIECE_BYTES, b"past the table");
    bench.pass();
    assert!(!bench.is_equal());
    bench.write("data.sums", 2 * PIECE_SUMS_BYTES, b"sum");
    bench.pass();
    assert!(bench.is_equal());
}
