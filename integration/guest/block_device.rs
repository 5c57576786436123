//! A block device on Debian's own kernel, in a guest. Unlike root on many test machines, the guest's root may join the
//! kernel's writeback, and grow a mounted ext4.

use std::fs;
use std::path::Path;
use std::process::Command;

use support::backend::{Backend, Disk, Engine};
use support::loopback::run;
use support::machine::{Machine, Start};
use support::paths::sealblk_program;

#[test]
fn host_that_is_short_of_memory_writes_back_through_a_killed_disk_and_grows_ext4() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let files = folder.path().join("files");
    gather_files(&files);
    let image = folder.path().join("image");
    run(Command::new("mkfs.ext4").args(["-q", "-d"]).arg(&files).arg(&image).arg("512M"));
    let disk = Disk::create(512, 512);
    disk.import(&image);

    let backend = Backend::start(&disk, Engine::IoUring, &[""; 0]);
    let job = include_str!("block_device.sh");
    let mut guest = Machine { disk: &backend.socket(), queues: 1, start: Start::Kernel, job }.boot();
    guest.booted();
    guest.all_ok(&["writeback", "format", "mount", "write", "limit", "grown", "fsck"]);
    guest.done();
    backend.stop();
}

/// Fills a folder with the program, its libraries, and a volume.
fn gather_files(files: &Path) {
    fs::create_dir_all(files.join("libraries")).unwrap();
    run(Command::new("strip").arg("-o").arg(files.join("sealblk")).arg(sealblk_program()));
    for library in
        run(Command::new("ldd").arg(sealblk_program())).split_whitespace().filter(|word| word.starts_with('/'))
    {
        fs::copy(library, files.join("libraries").join(Path::new(library).file_name().unwrap())).unwrap();
    }
    // The emulated processor has no AES instructions, and would take minutes to encrypt.
    let create = ["volume", "create", "volume", "--size", "256M", "--sector-size", "4096", "--no-encryption"];
    run(Command::new(sealblk_program()).current_dir(files).args(create));
}
