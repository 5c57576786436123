//! `volume import` of images that `qemu-img`, `gzip`, `xz`, `zstd` and `tar` have made.

use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::thread;

use crate::{Bench, random};

#[test]
fn compressed_images_are_imported_and_truncated_ones_refused() {
    let disk = Disk::new("4M");
    let mut content = vec![0; 4 * MIB];
    content[5000..3 * MIB].copy_from_slice(&compressible(3 * MIB - 5000));
    for (compress, format) in [("gzip -c", "gzip"), ("xz -1c", "xz"), ("zstd -qc", "zstd")] {
        let compressed = disk.tool(compress, &content);
        let said = printed(disk.import(&compressed));
        assert!(said.contains("(4194304 bytes)"), "{said}");
        assert!(said.contains(&format!("(raw, compressed with {format})")), "{said}");
        assert!(disk.export() == content, "{format}");

        // Two concatenated files, which these tools read as one.
        let both: Vec<u8> = content.chunks(2 * MIB).flat_map(|half| disk.tool(compress, half)).collect();
        printed(disk.import_piped(&both, ""));
        assert!(disk.export() == content, "{format}");

        let mut damaged = compressed.clone();
        damaged[compressed.len() / 2] ^= 0x10;
        for broken in [&compressed[..compressed.len() - 1], &compressed[..compressed.len() / 2], &damaged] {
            printed(disk.import(&compressed));
            let parts = [format, "damaged or incomplete"];
            let output = disk.import(broken);
            // The decoder may read so far ahead that it finds the damage before the first write.
            if String::from_utf8_lossy(&output.stderr).contains(NOTHING_WRITTEN) {
                disk.assert_refused(&output, &content, &parts);
            } else {
                disk.assert_partial(&output, &parts);
            }
        }
    }
}

#[test]
fn qcow2_images_are_read_as_qemu_reads_them() {
    let disk = Disk::new("8M");
    for options in [
        "compat=0.10",
        "compat=1.1,cluster_size=512",
        "compat=1.1,cluster_size=2M,lazy_refcounts=on",
        "compat=1.1,compression_type=zstd,cluster_size=4k",
        "compat=1.1,extended_l2=on,cluster_size=128k",
        "compat=1.1,extended_l2=on,cluster_size=16k,compression_type=zstd",
    ] {
        disk.qemu_img(&format!("create -q -f qcow2 -o {options} image.qcow2 7000k"));
        // Whole clusters, parts of them, compressed ones, zeros over data, discarded data, and the disk's end.
        let writes = "write -q -P 1 0 3M\nwrite -q -P 2 66k 3k\nwrite -q -P 3 4000k 5k\nwrite -q -z 1M 300k\n\
                      discard -q 2M 256k\nwrite -q -c -P 4 4M 2M\nwrite -q -P 5 4200k 1k\nwrite -q -P 6 6998k 2k\n";
        disk.tool("qemu-io -f qcow2 image.qcow2", writes.as_bytes());
        disk.qemu_img("convert -f qcow2 -O raw image.qcow2 image.raw");
        disk.qemu_img(&format!("convert -f raw -O qcow2 -c -o {options} image.raw compressed.qcow2"));
        let mut expected = disk.bench.read("image.raw");
        expected.resize(8 * MIB, 0);
        for name in ["image.qcow2", "compressed.qcow2"] {
            let said = printed(disk.import_file(name));
            assert!(said.contains(&format!("(7168000 bytes) from {name} (qcow2)")), "{said}");
            assert!(disk.export() == expected, "{options} {name}");
        }
    }
    disk.qemu_img("create -q -f qcow2 -o preallocation=metadata image.qcow2 8M");
    printed(disk.import_file("image.qcow2"));
    assert!(disk.export() == vec![0; 8 * MIB]);
}

#[test]
fn qcow2_cluster_may_have_several_zstd_frames() {
    let disk = Disk::new("64K");
    let content = [[1; 32 << 10], [2; 32 << 10]].concat();
    disk.bench.write("image.raw", &content);
    disk.qemu_img("convert -c -f raw -O qcow2 -o compression_type=zstd image.raw image.qcow2");
    let mut image = disk.bench.read("image.qcow2");
    let offset_at = |at: usize| u32::from_be_bytes(image[at + 4..at + 8].try_into().unwrap()) as usize;
    // The header names the L1 table, which names the L2 table, which names the cluster.
    let cluster = offset_at(offset_at(offset_at(40)));
    let mut frames: Vec<u8> = content.chunks(32 << 10).flat_map(|half| disk.tool("zstd -qc", half)).collect();
    frames.resize(512, 0);
    image.splice(cluster.., frames);
    disk.bench.write("image.qcow2", &image);
    disk.qemu_img("compare image.raw image.qcow2");
    printed(disk.import(&image));
    assert!(disk.export() == content);
}

#[test]
fn truncated_qcow2_images_are_refused() {
    let disk = Disk::new("4M");
    let content = compressible(4 * MIB);
    printed(disk.import(&content));
    disk.bench.write("image.raw", &content);
    for compress in ["", "-c"] {
        disk.qemu_img(&format!("convert -f raw -O qcow2 {compress} image.raw image.qcow2"));
        let image = disk.bench.read("image.qcow2");
        for length in [10, 1000, 70_000, 200_000, image.len() / 2, image.len() - 1024] {
            disk.assert_refused(&disk.import(&image[..length]), &content, &["incomplete", "download it again"]);
        }
    }
}

#[test]
fn qcow2_backing_and_data_files_are_never_opened() {
    let disk = Disk::new("1M");
    disk.bench.write("secret", vec![7; MIB]);
    let nothing = vec![0; MIB];
    let refused = |parts: &[&str]| disk.assert_refused(&disk.import_file("image.qcow2"), &nothing, parts);
    disk.qemu_img("create -q -f qcow2 -b secret -F raw image.qcow2");
    refused(&["backing file \"secret\"", "does not open", "qemu-img convert"]);
    disk.qemu_img("create -q -f qcow2 -o data_file=secret,data_file_raw=on image.qcow2 1M");
    refused(&["data in another file", "does not open", "qemu-img convert"]);

    disk.qemu_img("create -q -f qcow2 image.qcow2 1M");
    let whole = disk.bench.read("image.qcow2");
    let changes = [(35, 2, "encrypted"), (79, 2, "corrupt"), (79, 0x80, "features 0x80"), (7, 4, "version 4")];
    for (at, value, part) in changes {
        let mut image = whole.clone();
        image[at] = value;
        disk.bench.write("image.qcow2", image);
        refused(&[part]);
    }
}

#[test]
fn other_formats_are_refused_by_name() {
    // An image that is exactly as long as the disk counts as raw, and a VHDX image has 8 MiB.
    let disk = Disk::new("9M");
    let nothing = vec![0; 9 * MIB];
    let refused = |output: Output, parts: &[&str]| disk.assert_refused(&output, &nothing, parts);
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
        disk.qemu_img(&format!("create -q -f {format} image 4M"));
        let convert = format!("qemu-img convert -f {}", format.split(' ').next().unwrap());
        refused(disk.import_file("image"), &[name, &convert]);
    }
    refused(disk.import(b"LUKS\xba\xbe\0\x02"), &["LUKS", "cryptsetup open", "--raw"]);
    refused(disk.import(b"<!DOCTYPE html><title>404"), &["web page", "address"]);

    disk.bench.write("disk.raw", b"disk");
    let archive = disk.tool("tar -cf - disk.raw", &[]);
    refused(disk.import(&archive), &["tar archive", "tar -xf"]);
    refused(disk.import(&disk.tool("gzip -c", &archive)), &["tar archive", "tar -xf"]);

    disk.qemu_img("create -q -f qcow2 image.qcow2 1M");
    let qcow2 = disk.bench.read("image.qcow2");
    refused(disk.import_piped(&qcow2, ""), &["qcow2 image from a pipe", "save it to a file"]);
    refused(disk.import(&disk.tool("xz -c", &qcow2)), &["qcow2 image inside xz", "xz -d"]);

    // Unless the user asks for the raw bytes.
    printed(disk.import_piped(&qcow2, "--raw"));
    assert!(disk.export()[..qcow2.len()] == qcow2);
}

/// An encrypted volume, in a folder where the test makes its images.
struct Disk {
    bench: Bench,
}

impl Disk {
    fn new(size: &str) -> Disk {
        let bench = Bench::new();
        bench.run(&format!("volume create disk --size {size} --sector-size 512 --key file:key"));
        Disk { bench }
    }

    fn import(&self, image: &[u8]) -> Output {
        self.bench.write("in", image);
        self.import_file("in")
    }

    fn import_file(&self, name: &str) -> Output {
        self.bench.command(&format!("volume import disk {name} --key file:key")).output().unwrap()
    }

    fn import_piped(&self, image: &[u8], options: &str) -> Output {
        feed(&mut self.bench.command(&format!("volume import disk - --key file:key {options}")), image)
    }

    fn export(&self) -> Vec<u8> {
        self.bench.run("volume export disk - --key file:key")
    }

    fn qemu_img(&self, arguments: &str) {
        self.tool(&format!("qemu-img {arguments}"), &[]);
    }

    /// Runs another program in the folder, with `input` on its standard input. Returns its output.
    fn tool(&self, line: &str, input: &[u8]) -> Vec<u8> {
        let mut words = line.split_whitespace();
        let mut command = Command::new(words.next().unwrap());
        let output = feed(command.args(words).current_dir(self.bench.path("")), input);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    /// Asserts that an import was refused, and that the volume still has `content`.
    fn assert_refused(&self, output: &Output, content: &[u8], parts: &[&str]) {
        self.bench.check_failure(output, 1, "volume import", &[parts, &[NOTHING_WRITTEN]].concat());
        assert!(self.export() == content, "{parts:?}");
    }

    /// Asserts that an import has failed after its first write, and that the volume does not look like a complete disk.
    fn assert_partial(&self, output: &Output, parts: &[&str]) {
        self.bench.check_failure(output, 1, "volume import", &[parts, &["old content is lost"]].concat());
        assert!(self.export()[..MIB] == vec![0; MIB], "{parts:?}");
    }
}

/// What an import has printed. The import must have succeeded.
fn printed(output: Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command with `input` on its standard input, of which the command may read only a part.
fn feed(command: &mut Command, input: &[u8]) -> Output {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let mut stdin = child.stdin.take().unwrap();
    thread::scope(|scope| {
        scope.spawn(move || stdin.write_all(input));
        child.wait_with_output().unwrap()
    })
}

fn compressible(length: usize) -> Vec<u8> {
    let mut bytes = random(length);
    bytes.iter_mut().step_by(2).for_each(|byte| *byte = 0);
    bytes
}

const MIB: usize = 1 << 20;
const NOTHING_WRITTEN: &str = "nothing was written";
