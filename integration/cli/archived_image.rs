//! An unfilled clone and its image come back from `tar`, which keeps whole seconds of a file's time.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::{Duration, SystemTime};

use crate::{Bench, random};

#[test]
fn clone_opens_after_its_image_came_back_from_tar() {
    let (bench, content) = bench_with_clone();
    through_tar(&bench);
    assert!(bench.run(EXPORT) == content);
}

#[test]
fn image_that_changed_right_after_the_cloning_is_refused_after_tar() {
    let (bench, content) = bench_with_clone();
    open_image(&bench).write_all_at(&[!content[MIDDLE]], MIDDLE as u64).unwrap();
    through_tar(&bench);
    assert_refused(&bench, "volume fill vm --key file:key", "changed or replaced since the volume");
    assert_refused(&bench, TRUST, "changed or replaced since the volume");
}

#[test]
fn image_with_another_time_in_the_same_second_is_refused() {
    let (bench, _) = bench_with_clone();
    let image = open_image(&bench);
    image.set_modified(image.metadata().unwrap().modified().unwrap() + Duration::from_nanos(1)).unwrap();
    assert_refused(&bench, "volume fill vm --key file:key", "changed or replaced");
}

#[test]
fn clone_of_version_0_6_opens_and_after_tar_is_filled_on_trust() {
    let (bench, content) = bench_with_released_clone();
    assert!(bench.run(EXPORT) == content);
    through_tar(&bench);
    assert_refused(&bench, "volume fill vm --key file:key", "--trust-image");
    let filled = bench.command(TRUST).output().unwrap();
    assert!(filled.status.success(), "{}", String::from_utf8_lossy(&filled.stderr));
    fs::remove_file(bench.path("image")).unwrap();
    assert!(bench.run(EXPORT) == content);
}

#[test]
fn image_of_another_size_is_not_trusted() {
    let (bench, _) = bench_with_released_clone();
    open_image(&bench).set_len(8 << 20).unwrap();
    through_tar(&bench);
    assert_refused(&bench, TRUST, "another size");
}

/// The clone `vm` of the file `image`, which was written in this very second, and the content of both.
fn bench_with_clone() -> (Bench, Vec<u8>) {
    let bench = Bench::new();
    let content = random(2 * MIDDLE);
    bench.write("image", &content);
    let seconds = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    open_image(&bench).set_modified(SystemTime::UNIX_EPOCH + Duration::new(seconds, 123)).unwrap();
    bench.run("volume create vm --from image --raw --key file:key");
    (bench, content)
}

/// The same with the record that version 0.6.0 has written for this key, content and time.
fn bench_with_released_clone() -> (Bench, Vec<u8>) {
    let bench = Bench::new();
    let content: Vec<u8> = (0..2 * MIDDLE).map(|at| (at % 251) as u8).collect();
    bench.write("key", Vec::from_iter(0..64u8));
    bench.write("image", &content);
    open_image(&bench).set_modified(SystemTime::UNIX_EPOCH + Duration::new(1_790_000_000, 123_456_789)).unwrap();
    bench.run("volume create vm --from image --raw --key file:key");
    bench.write("vm/volume.json", include_bytes!("archived_image/55935a5.json"));
    (bench, content)
}

fn open_image(bench: &Bench) -> File {
    File::options().write(true).open(bench.path("image")).unwrap()
}

fn through_tar(bench: &Bench) {
    let script =
        "tar --create --sparse --file backup.tar vm image && rm -r vm image && tar --extract --file backup.tar";
    assert!(Command::new("sh").args(["-c", script]).current_dir(bench.path("")).status().unwrap().success());
}

fn assert_refused(bench: &Bench, arguments: &str, reason: &str) {
    let output = bench.command(arguments).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains(reason), "{arguments}: {said}");
}

/// A byte that is in neither end of the image, so that the digest does not have it.
const MIDDLE: usize = 2 << 20;
const EXPORT: &str = "volume export vm - --key file:key";
const TRUST: &str = "volume fill vm --key file:key --trust-image";
