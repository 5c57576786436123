use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use sha2::{Digest, Sha256};

use super::content::{DataFile, Served};
use super::format::Format;
use super::*;
use crate::attachment::Attachment;
use crate::{Creation, Volume};
use block_io::EngineKind;
use block_io::pass::Progress;
use crypto::xts::XtsKey;
use disk_format::{LockMode, SectorSize, Store};

fn allocated_bytes(volume: &Volume) -> u64 {
    Store::open(volume.location().folder().unwrap(), LockMode::Inspect).unwrap().allocated_bytes().unwrap()
}

struct Disk {
    parent: tempfile::TempDir,
    key: Option<XtsKey>,
}

impl Disk {
    fn new(size_bytes: u64, sector_size: SectorSize, encrypted: bool) -> Disk {
        let parent = tempfile::tempdir().unwrap();
        let key = encrypted.then(|| XtsKey::generate().unwrap());
        let creation = Creation { size_bytes, sector_size, device: None };
        Volume::create(&parent.path().join("disk"), creation, key.as_ref()).unwrap();
        Disk { parent, key }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.parent.path().join(name)
    }

    fn open(&self) -> Volume {
        Volume::open(&self.path("disk"), self.key.as_ref(), LockMode::Exclusive).unwrap()
    }

    fn import(&self, content: &[u8]) -> Result<Imported, ImportError> {
        let path = self.path("in");
        fs::write(&path, content).unwrap();
        self.import_file(&path, &ImportOptions::default())
    }

    fn import_file(&self, path: &Path, options: &ImportOptions) -> Result<Imported, ImportError> {
        import(
            &mut DataFile::writable(&self.open()).unwrap(),
            Image::new(File::open(path).unwrap(), path),
            options,
            &mut |_| {},
        )
    }

    /// Imports from a pipe, which a thread writes to.
    fn import_piped(&self, content: &[u8], options: &ImportOptions) -> Result<Imported, ImportError> {
        let (reader, mut writer) = io::pipe().unwrap();
        thread::scope(|scope| {
            // Fails if the import ends early.
            scope.spawn(move || writer.write_all(content));
            import(
                &mut DataFile::writable(&self.open()).unwrap(),
                Image::new(OwnedFd::from(reader).into(), Path::new("-")),
                options,
                &mut |_| {},
            )
        })
    }

    fn export(&self) -> Vec<u8> {
        let path = self.path("out");
        export(
            &mut DataFile::read_only(&self.open()).unwrap(),
            Image::new(File::create(&path).unwrap(), &path),
            false,
            &mut |_| {},
        )
        .unwrap();
        fs::read(&path).unwrap()
    }

    /// Asserts that an import was refused, and that the volume still has `content`.
    fn assert_refused(&self, result: Result<Imported, ImportError>, content: &[u8], parts: &[&str]) {
        let error = result.unwrap_err();
        assert!(matches!(error, ImportError::Refused(_)), "{error}");
        let text = error.to_string();
        for part in parts.iter().chain(&["nothing was written"]) {
            assert!(text.contains(part), "no {part:?} in {text}");
        }
        assert!(self.export() == content, "{text}");
    }

    /// Asserts that an import has failed after its first write, and that the volume does not look like a complete disk.
    fn assert_partial(&self, result: Result<Imported, ImportError>, parts: &[&str]) {
        let error = result.unwrap_err();
        assert!(matches!(error, ImportError::Partial(_)), "{error}");
        let text = error.to_string();
        for part in parts.iter().chain(&["old content is lost"]) {
            assert!(text.contains(part), "no {part:?} in {text}");
        }
        assert!(self.export()[..HEAD_BYTES].iter().all(|byte| *byte == 0), "{text}");
    }
}

fn kinds() -> impl Iterator<Item = (SectorSize, bool)> {
    [SectorSize::Bytes512, SectorSize::Bytes4096].into_iter().flat_map(|size| [(size, true), (size, false)])
}

fn random(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    getrandom::fill(&mut bytes).unwrap();
    bytes
}

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn imported_image_is_exported_with_zeros_after_it() {
    for (sector_size, encrypted) in kinds() {
        let disk = Disk::new(3 << 20, sector_size, encrypted);
        let mut expected = random(3 << 20);
        let imported = disk.import(&expected).unwrap();
        assert_eq!(imported, Imported { length_bytes: 3 << 20, format: Format::Raw });
        assert_eq!(disk.export(), expected);
        assert_eq!(fs::read(disk.path("disk/data")).unwrap() == expected, !encrypted);

        // A shorter image over the old content: it ends within a sector and has zeros inside.
        let length = (1 << 20) + 700;
        let shorter = &expected[..length];
        disk.assert_refused(disk.import(shorter), &expected, &["1049276 bytes), within a sector", "--raw"]);
        disk.assert_partial(disk.import_piped(shorter, &ImportOptions::default()), &["within a sector"]);
        expected[4096..3 * 4096].fill(0);
        expected[length..].fill(0);
        let raw = ImportOptions { raw: true, sha256: None };
        assert_eq!(disk.import_piped(&expected[..length], &raw).unwrap().length_bytes, length as u64);
        assert_eq!(disk.export(), expected);
        assert!(allocated_bytes(&disk.open()) <= (1 << 20) + (64 << 10));
    }
}

#[test]
fn images_can_go_the_way_of_guest_requests() {
    for (encrypted, sector_size) in [(true, SectorSize::Bytes4096), (false, SectorSize::Bytes512)] {
        let disk = Disk::new(6 << 20, sector_size, encrypted);
        let mut content = [random(2 << 20), vec![0; 1 << 20], random((1 << 20) + 512)].concat();
        fs::write(disk.path("in"), &content).unwrap();
        let served = || {
            let attachment = Attachment::new(disk.open(), EngineKind::Inline, false).unwrap();
            Served::new(Arc::new(attachment)).unwrap()
        };
        let image = Image::new(File::open(disk.path("in")).unwrap(), Path::new("in"));
        import(&mut served(), image, &ImportOptions::default(), &mut |_| {}).unwrap();
        content.resize(6 << 20, 0);
        assert!(disk.export() == content);
        let image = Image::new(File::create(disk.path("served")).unwrap(), Path::new("served"));
        export(&mut served(), image, false, &mut |_| {}).unwrap();
        assert!(fs::read(disk.path("served")).unwrap() == content);
    }
}

#[test]
fn import_and_export_keep_holes() {
    for (sector_size, encrypted) in kinds() {
        let disk = Disk::new(64 << 20, sector_size, encrypted);
        let path = disk.path("sparse");
        let sparse = File::create(&path).unwrap();
        sparse.set_len(64 << 20).unwrap();
        sparse.write_all_at(&random(512), (40 << 20) + 1024).unwrap();
        disk.import_file(&path, &ImportOptions::default()).unwrap();
        assert!(allocated_bytes(&disk.open()) <= 64 << 10);
        assert_eq!(disk.export(), fs::read(&path).unwrap());
        let out = fs::metadata(disk.path("out")).unwrap();
        assert!(out.blocks() * 512 <= 64 << 10);

        disk.import(&vec![0; 64 << 20]).unwrap();
        assert_eq!(allocated_bytes(&disk.open()), 0);
    }
}

#[test]
fn half_empty_pages_replace_old_content_and_keep_their_holes() {
    const SIZE_BYTES: usize = 2 << 20;
    let mut pages = random(SIZE_BYTES);
    for page in pages.chunks_mut(8192) {
        page[512..1024].fill(0);
        page[4096..].fill(0);
    }
    for (sector_size, encrypted) in kinds() {
        for engine in [None, Some(EngineKind::Uring)] {
            let disk = Disk::new(SIZE_BYTES as u64, sector_size, encrypted);
            disk.import(&random(SIZE_BYTES)).unwrap();
            if let Some(engine) = engine {
                fs::write(disk.path("in"), &pages).unwrap();
                let image = Image::new(File::open(disk.path("in")).unwrap(), Path::new("in"));
                let attachment = Attachment::new(disk.open(), engine, false).unwrap();
                let mut served = Served::new(Arc::new(attachment)).unwrap();
                import(&mut served, image, &ImportOptions::default(), &mut |_| {}).unwrap();
            } else {
                disk.import(&pages).unwrap();
            }
            assert!(disk.export() == pages);
            assert!(allocated_bytes(&disk.open()) <= SIZE_BYTES as u64 / 2 + (64 << 10));
        }
    }
}

#[test]
fn empty_image_is_refused() {
    let disk = Disk::new(1 << 20, SectorSize::Bytes512, true);
    let content = random(1 << 20);
    disk.import(&content).unwrap();
    let zero_bytes = ["is empty", "check the download"];
    disk.assert_refused(disk.import(&[]), &content, &zero_bytes);
    for raw in [false, true] {
        let options = ImportOptions { raw, ..ImportOptions::default() };
        disk.assert_refused(disk.import_piped(&[], &options), &content, &zero_bytes);
    }
    let compressed = gzip(&[]);
    disk.assert_refused(disk.import(&compressed), &content, &zero_bytes);
}

#[test]
fn disk_of_a_running_virtual_machine_is_refused() {
    let disk = Disk::new(4096, SectorSize::Bytes512, false);
    let path = disk.path("running");
    fs::write(&path, [7; 4096]).unwrap();
    let running = File::options().read(true).write(true).open(&path).unwrap();
    rustix::fs::fcntl_lock(&running, rustix::fs::FlockOperation::NonBlockingLockShared).unwrap();
    let result = disk.import_file(&path, &ImportOptions::default());
    disk.assert_refused(result, &[0; 4096], &["running virtual machine"]);
}

#[test]
fn image_larger_than_the_volume_is_refused() {
    let disk = Disk::new(3 << 20, SectorSize::Bytes512, true);
    let content = random(3 << 20);
    disk.import(&content).unwrap();
    disk.assert_refused(disk.import(&random((3 << 20) + 1)), &content, &["3145729", "3145728", "larger volume"]);
    disk.assert_partial(disk.import_piped(&[1; 8 << 20], &ImportOptions::default()), &["longer than the 3 MiB"]);

    let small = Disk::new(64 << 10, SectorSize::Bytes512, true);
    let piped = small.import_piped(&[1; 2 << 20], &ImportOptions::default());
    small.assert_refused(piped, &[0; 64 << 10], &["longer than the 64 KiB"]);
}

#[test]
fn volume_data_file_is_refused_as_source_and_target() {
    let disk = Disk::new(1 << 20, SectorSize::Bytes512, true);
    let content = random(1 << 20);
    disk.import(&content).unwrap();
    let volume = disk.open();
    let data = disk.path("disk/data");
    let itself = || Image::new(File::options().read(true).write(true).open(&data).unwrap(), &data);
    let imported = import(&mut DataFile::writable(&volume).unwrap(), itself(), &ImportOptions::default(), &mut |_| {});
    assert!(matches!(imported, Err(ImportError::Refused(ImageError::Itself { .. }))));
    assert!(matches!(
        export(&mut DataFile::read_only(&volume).unwrap(), itself(), true, &mut |_| {}),
        Err(ImageError::Itself { .. })
    ));
    drop(volume);
    assert_eq!(disk.export(), content);
}

#[test]
fn pipes_can_be_imported_and_exported() {
    let disk = Disk::new(3 << 20, SectorSize::Bytes4096, true);
    let mut content = random(3 << 20);
    content[1 << 20..2 << 20].fill(0);
    let imported = disk.import_piped(&content, &ImportOptions::default()).unwrap();
    assert_eq!(imported.length_bytes, 3 << 20);
    thread::scope(|scope| {
        let (mut reader, writer) = io::pipe().unwrap();
        let reader = scope.spawn(move || {
            let mut read = Vec::new();
            reader.read_to_end(&mut read).unwrap();
            read
        });
        let image = Image::new(OwnedFd::from(writer).into(), Path::new("-"));
        export(&mut DataFile::read_only(&disk.open()).unwrap(), image, false, &mut |_| {}).unwrap();
        assert!(reader.join().unwrap() == content);
    });
}

#[test]
fn interrupted_import_leaves_no_partition_table() {
    let disk = Disk::new(4 << 20, SectorSize::Bytes512, true);
    let content = random(4 << 20);
    disk.import(&content).unwrap();
    let stopped = |written: &[u8]| {
        let (reader, mut writer) = io::pipe().unwrap();
        let (stop, signal) = UnixStream::pair().unwrap();
        thread::scope(|scope| {
            // The pipe stays open: without the signal, the import would wait forever.
            scope.spawn(|| {
                writer.write_all(written).unwrap();
                drop(signal);
            });
            let image = Image::new(OwnedFd::from(reader).into(), Path::new("-")).until(stop);
            import(&mut DataFile::writable(&disk.open()).unwrap(), image, &ImportOptions::default(), &mut |_| {})
        })
    };
    disk.assert_refused(stopped(&[1; 1 << 19]), &content, &["interrupted"]);
    disk.assert_partial(stopped(&[1; 3 << 20]), &["interrupted"]);
}

#[test]
fn sha256_is_checked_before_a_file_and_after_a_pipe_is_imported() {
    let disk = Disk::new(2 << 20, SectorSize::Bytes512, true);
    let content = random(2 << 20);
    let other = random(2 << 20);
    let only = |image: &[u8]| ImportOptions { sha256: Some(Sha256::digest(image).into()), raw: false };
    let path = disk.path("image");
    fs::write(&path, &content).unwrap();
    disk.import_file(&path, &only(&content)).unwrap();
    disk.assert_refused(disk.import_file(&path, &only(&other)), &content, &["SHA-256", "download it again"]);
    disk.import_piped(&other, &only(&other)).unwrap();
    assert!(disk.export() == other);
    disk.assert_partial(disk.import_piped(&content, &only(&other)), &["SHA-256", "download it again"]);

    // The digest is that of the downloaded file, not of the disk in it.
    let compressed = gzip(&content);
    fs::write(&path, &compressed).unwrap();
    disk.import_file(&path, &only(&compressed)).unwrap();
    disk.import_piped(&compressed, &only(&compressed)).unwrap();
    assert!(disk.export() == content);
}

#[test]
fn partition_table_must_match_sector_size_and_image_length() {
    let content = |sector_bytes: usize, disk_bytes: usize| {
        let mut image = random(2 << 20);
        image[sector_bytes..][..8].copy_from_slice(b"EFI PART");
        image[sector_bytes + 24..][..8].copy_from_slice(&1u64.to_le_bytes());
        image[sector_bytes + 32..][..8].copy_from_slice(&((disk_bytes / sector_bytes) as u64 - 1).to_le_bytes());
        image
    };
    for (sector_size, own, other) in [(SectorSize::Bytes512, 512, 4096), (SectorSize::Bytes4096, 4096, 512)] {
        let disk = Disk::new(4 << 20, sector_size, true);
        let nothing = vec![0; 4 << 20];
        let advice = format!("--sector-size {other}");
        disk.assert_refused(disk.import(&content(other, 2 << 20)), &nothing, &[&advice, "--raw"]);
        let cut = content(own, 3 << 20);
        disk.assert_refused(disk.import(&cut), &nothing, &["ends after 2 MiB", "3145728"]);
        disk.assert_partial(disk.import_piped(&cut, &ImportOptions::default()), &["ends after 2 MiB (2097152 bytes)"]);
        disk.import_piped(&cut, &ImportOptions { raw: true, sha256: None }).unwrap();
        assert!(disk.export()[..2 << 20] == cut);
        disk.import(&content(own, 2 << 20)).unwrap();
    }
}

#[test]
fn export_to_an_appended_file_keeps_its_content() {
    let disk = Disk::new(1 << 20, SectorSize::Bytes512, true);
    let mut content = random(1 << 20);
    content[4096..65536].fill(0);
    disk.import(&content).unwrap();
    let path = disk.path("kept");
    let appending = File::options().append(true).create(true).open(&path).unwrap();
    let written = || File::options().write(true).truncate(true).create(true).open(&path).unwrap();
    for (name, mut file) in [("appended to", appending), ("written to before", written())] {
        file.write_all(b"header").unwrap();
        export(&mut DataFile::read_only(&disk.open()).unwrap(), Image::new(file, &path), false, &mut |_| {}).unwrap();
        assert!(fs::read(&path).unwrap() == [b"header", &content[..]].concat(), "{name}");
    }
}

#[test]
fn existing_file_is_overwritten_only_on_request() {
    let disk = Disk::new(3 << 20, SectorSize::Bytes512, true);
    let content = random(3 << 20);
    disk.import(&content).unwrap();
    let path = disk.path("precious");
    fs::write(&path, b"precious").unwrap();
    let image = || Image::new(File::options().write(true).open(&path).unwrap(), &path);
    let error = export(&mut DataFile::read_only(&disk.open()).unwrap(), image(), false, &mut |_| {}).unwrap_err();
    assert!(error.to_string().contains("precious exists"), "{error}");
    assert_eq!(fs::read(&path).unwrap(), b"precious");
    export(&mut DataFile::read_only(&disk.open()).unwrap(), image(), true, &mut |_| {}).unwrap();
    assert!(fs::read(&path).unwrap() == content);
}

#[test]
fn progress_counts_data_and_not_the_empty_rest() {
    let disk = Disk::new(64 << 20, SectorSize::Bytes512, false);
    let (path, content) = (disk.path("in"), random(3 << 20));
    let total = |seen: &[Progress]| {
        assert!(seen.is_sorted_by_key(|progress| progress.done_bytes), "{seen:?}");
        let last = seen.last().unwrap();
        assert!(seen.iter().all(|progress| progress.total_bytes == Some(last.done_bytes)), "{seen:?}");
        last.done_bytes
    };
    let imported = || {
        let (image, mut seen) = (Image::new(File::open(&path).unwrap(), &path), Vec::new());
        let options = ImportOptions::default();
        import(&mut DataFile::writable(&disk.open()).unwrap(), image, &options, &mut |now| seen.push(now)).unwrap();
        total(&seen)
    };
    fs::write(&path, &content).unwrap();
    File::options().write(true).open(&path).unwrap().set_len(32 << 20).unwrap();
    assert_eq!(imported(), 3 << 20);
    let compressed = gzip(&[content, vec![0; 8 << 20]].concat());
    fs::write(&path, &compressed).unwrap();
    assert_eq!(imported(), compressed.len() as u64);

    let (image, mut seen) = (Image::new(File::create(disk.path("out")).unwrap(), &path), Vec::new());
    export(&mut DataFile::read_only(&disk.open()).unwrap(), image, false, &mut |now| seen.push(now)).unwrap();
    assert!((2 << 20..=4 << 20).contains(&total(&seen)), "{seen:?}");
}
