use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use sha2::{Digest, Sha256};

use super::content::{DataFile, Served};
use super::format::Format;
use super::*;
use crate::attachment::Attachment;
use crate::{Creation, Volume};
use block_io::EngineKind;
use crypto::xts::XtsKey;
use store::{LockMode, SectorSize, Store};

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
        let open = || Volume::open(&self.path("disk"), self.key.as_ref(), LockMode::Exclusive);
        // A child process that another test forks holds the volume's lock too, until it calls exec.
        for _ in 0..1000 {
            match open() {
                Err(error) if error.to_string().contains("in use") => thread::sleep(Duration::from_millis(5)),
                opened => return opened.unwrap(),
            }
        }
        open().unwrap()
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

fn compressible(length: usize) -> Vec<u8> {
    let mut bytes = random(length);
    bytes.iter_mut().step_by(2).for_each(|byte| *byte = 0);
    bytes
}

/// Runs a command in a folder, with `input` on its standard input.
fn run(folder: &Path, command: &str, input: &[u8]) -> Vec<u8> {
    let mut words = command.split_whitespace();
    let mut child = Command::new(words.next().unwrap());
    child.args(words).current_dir(folder).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = child.spawn().unwrap_or_else(|error| panic!("{command}: {error}"));
    let mut stdin = child.stdin.take().unwrap();
    let output = thread::scope(|scope| {
        scope.spawn(move || stdin.write_all(input));
        child.wait_with_output().unwrap()
    });
    assert!(output.status.success(), "{command}");
    output.stdout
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
    let compressed = run(disk.parent.path(), "gzip -c", &[]);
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
    let compressed = run(disk.parent.path(), "gzip -c", &content);
    fs::write(&path, &compressed).unwrap();
    disk.import_file(&path, &only(&compressed)).unwrap();
    disk.import_piped(&compressed, &only(&compressed)).unwrap();
    assert!(disk.export() == content);
}

#[test]
fn compressed_images_are_imported_and_truncated_ones_refused() {
    let disk = Disk::new(4 << 20, SectorSize::Bytes512, true);
    let mut content = vec![0; 4 << 20];
    content[5000..3 << 20].copy_from_slice(&compressible((3 << 20) - 5000));
    for (compress, format) in [("gzip -c", "gzip"), ("xz -1c", "xz"), ("zstd -qc", "zstd")] {
        let compressed = run(disk.parent.path(), compress, &content);
        let imported = disk.import(&compressed).unwrap();
        assert_eq!(imported.length_bytes, 4 << 20);
        assert_eq!(imported.format.to_string(), format!("raw, compressed with {format}"));
        assert!(disk.export() == content, "{format}");

        // Two concatenated files, which these tools read as one.
        let halves = [&content[..2 << 20], &content[2 << 20..]];
        let both: Vec<u8> = halves.iter().flat_map(|half| run(disk.parent.path(), compress, half)).collect();
        disk.import_piped(&both, &ImportOptions::default()).unwrap();
        assert!(disk.export() == content, "{format}");

        let mut damaged = compressed.clone();
        damaged[compressed.len() / 2] ^= 0x10;
        for broken in [&compressed[..compressed.len() - 1], &compressed[..compressed.len() / 2], &damaged] {
            disk.import(&compressed).unwrap();
            let parts = [format, "damaged or incomplete"];
            match disk.import(broken) {
                // The decoder may read far ahead.
                refused @ Err(ImportError::Refused(_)) => disk.assert_refused(refused, &content, &parts),
                result => disk.assert_partial(result, &parts),
            }
        }
    }
}

#[test]
fn qcow2_images_are_read_as_qemu_reads_them() {
    let disk = Disk::new(8 << 20, SectorSize::Bytes512, true);
    let folder = disk.parent.path();
    for options in [
        "compat=0.10",
        "compat=1.1,cluster_size=512",
        "compat=1.1,cluster_size=2M,lazy_refcounts=on",
        "compat=1.1,compression_type=zstd,cluster_size=4k",
        "compat=1.1,extended_l2=on,cluster_size=128k",
        "compat=1.1,extended_l2=on,cluster_size=16k,compression_type=zstd",
    ] {
        run(folder, &format!("qemu-img create -q -f qcow2 -o {options} image.qcow2 7000k"), &[]);
        // Whole clusters, parts of them, compressed ones, zeros over data, discarded data, and the disk's end.
        let writes = "write -q -P 1 0 3M\nwrite -q -P 2 66k 3k\nwrite -q -P 3 4000k 5k\nwrite -q -z 1M 300k\n\
                      discard -q 2M 256k\nwrite -q -c -P 4 4M 2M\nwrite -q -P 5 4200k 1k\nwrite -q -P 6 6998k 2k\n";
        run(folder, "qemu-io -f qcow2 image.qcow2", writes.as_bytes());
        run(folder, "qemu-img convert -f qcow2 -O raw image.qcow2 image.raw", &[]);
        run(folder, &format!("qemu-img convert -f raw -O qcow2 -c -o {options} image.raw compressed.qcow2"), &[]);
        let mut expected = fs::read(disk.path("image.raw")).unwrap();
        expected.resize(8 << 20, 0);
        for name in ["image.qcow2", "compressed.qcow2"] {
            let imported = disk.import_file(&disk.path(name), &ImportOptions::default()).unwrap();
            assert_eq!(imported, Imported { length_bytes: 7000 << 10, format: Format::Qcow2 });
            assert!(disk.export() == expected, "{options} {name}");
        }
    }
    run(folder, "qemu-img create -q -f qcow2 -o preallocation=metadata image.qcow2 8M", &[]);
    disk.import_file(&disk.path("image.qcow2"), &ImportOptions::default()).unwrap();
    assert!(disk.export() == vec![0; 8 << 20]);
}

#[test]
fn qcow2_cluster_may_have_several_zstd_frames() {
    let disk = Disk::new(64 << 10, SectorSize::Bytes512, true);
    let folder = disk.parent.path();
    let content = [[1; 32 << 10], [2; 32 << 10]].concat();
    fs::write(disk.path("image.raw"), &content).unwrap();
    run(folder, "qemu-img convert -c -f raw -O qcow2 -o compression_type=zstd image.raw image.qcow2", &[]);
    let mut image = fs::read(disk.path("image.qcow2")).unwrap();
    let offset_at = |at: usize| u32::from_be_bytes(image[at + 4..at + 8].try_into().unwrap()) as usize;
    // The header names the L1 table, which names the L2 table, which names the cluster.
    let cluster = offset_at(offset_at(offset_at(40)));
    let mut frames: Vec<u8> = content.chunks(32 << 10).flat_map(|half| run(folder, "zstd -qc", half)).collect();
    frames.resize(512, 0);
    image.splice(cluster.., frames);
    fs::write(disk.path("image.qcow2"), &image).unwrap();
    run(folder, "qemu-img compare image.raw image.qcow2", &[]);
    disk.import(&image).unwrap();
    assert!(disk.export() == content);
}

#[test]
fn truncated_qcow2_images_are_refused() {
    let disk = Disk::new(4 << 20, SectorSize::Bytes512, true);
    let content = compressible(4 << 20);
    disk.import(&content).unwrap();
    fs::write(disk.path("image.raw"), &content).unwrap();
    for compress in ["", "-c"] {
        run(disk.parent.path(), &format!("qemu-img convert -f raw -O qcow2 {compress} image.raw image.qcow2"), &[]);
        let image = fs::read(disk.path("image.qcow2")).unwrap();
        for length in [10, 1000, 70_000, 200_000, image.len() / 2, image.len() - 1024] {
            disk.assert_refused(disk.import(&image[..length]), &content, &["incomplete", "download it again"]);
        }
    }
}

#[test]
fn qcow2_backing_and_data_files_are_never_opened() {
    let disk = Disk::new(1 << 20, SectorSize::Bytes512, true);
    let folder = disk.parent.path();
    fs::write(disk.path("secret"), [7; 1 << 20]).unwrap();
    let nothing = vec![0; 1 << 20];
    let refused = |parts: &[&str]| {
        let result = disk.import_file(&disk.path("image.qcow2"), &ImportOptions::default());
        disk.assert_refused(result, &nothing, parts);
    };
    run(folder, "qemu-img create -q -f qcow2 -b secret -F raw image.qcow2", &[]);
    refused(&["backing file \"secret\"", "does not open", "qemu-img convert"]);
    run(folder, "qemu-img create -q -f qcow2 -o data_file=secret,data_file_raw=on image.qcow2 1M", &[]);
    refused(&["data in another file", "does not open", "qemu-img convert"]);

    run(folder, "qemu-img create -q -f qcow2 image.qcow2 1M", &[]);
    let whole = fs::read(disk.path("image.qcow2")).unwrap();
    for (at, value, part) in
        [(35, 2, "encrypted"), (79, 2, "corrupt"), (79, 0x80, "features 0x80"), (7, 4, "version 4")]
    {
        let mut image = whole.clone();
        image[at] = value;
        fs::write(disk.path("image.qcow2"), image).unwrap();
        refused(&[part]);
    }
}

#[test]
fn other_formats_are_refused_by_name() {
    let disk = Disk::new(8 << 20, SectorSize::Bytes512, true);
    let folder = disk.parent.path();
    let nothing = vec![0; 8 << 20];
    let refused = |result, parts: &[&str]| disk.assert_refused(result, &nothing, parts);
    let default = ImportOptions::default();
    for (format, name) in [
        ("vmdk", "a VMDK image"),
        ("vmdk -o subformat=monolithicFlat", "a VMDK image"),
        ("vhdx", "a VHDX image"),
        ("vpc", "a VHD image"),
        ("vpc -o subformat=fixed", "a VHD image"),
        ("vdi", "a VDI image"),
        ("qcow", "a qcow image of version 1"),
        ("qed", "a QED image"),
        ("parallels", "a Parallels image"),
    ] {
        run(folder, &format!("qemu-img create -q -f {format} image 4M"), &[]);
        let convert = format!("qemu-img convert -f {}", format.split(' ').next().unwrap());
        refused(disk.import_file(&disk.path("image"), &default), &[name, &convert]);
    }
    refused(disk.import(b"LUKS\xba\xbe\0\x02"), &["LUKS", "cryptsetup open", "--raw"]);
    refused(disk.import(b"<!DOCTYPE html><title>404"), &["web page", "address"]);

    fs::write(disk.path("disk.raw"), b"disk").unwrap();
    let archive = run(folder, "tar -cf - disk.raw", &[]);
    refused(disk.import(&archive), &["tar archive", "tar -xf"]);
    refused(disk.import(&run(folder, "gzip -c", &archive)), &["tar archive", "tar -xf"]);

    run(folder, "qemu-img create -q -f qcow2 image.qcow2 1M", &[]);
    let qcow2 = fs::read(disk.path("image.qcow2")).unwrap();
    refused(disk.import_piped(&qcow2, &default), &["qcow2 image from a pipe", "save it to a file"]);
    refused(disk.import(&run(folder, "xz -c", &qcow2)), &["qcow2 image inside xz", "xz -d"]);

    // Unless the user asks for the raw bytes.
    disk.import_piped(&qcow2, &ImportOptions { raw: true, sha256: None }).unwrap();
    assert!(disk.export()[..qcow2.len()] == qcow2);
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
    let compressed = run(disk.parent.path(), "gzip -c", &[content, vec![0; 8 << 20]].concat());
    fs::write(&path, &compressed).unwrap();
    assert_eq!(imported(), compressed.len() as u64);

    let (image, mut seen) = (Image::new(File::create(disk.path("out")).unwrap(), &path), Vec::new());
    export(&mut DataFile::read_only(&disk.open()).unwrap(), image, false, &mut |now| seen.push(now)).unwrap();
    assert!((2 << 20..=4 << 20).contains(&total(&seen)), "{seen:?}");
}
