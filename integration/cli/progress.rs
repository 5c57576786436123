//! Long commands report their progress also where standard error is no terminal.

use std::fs::{self, File};
use std::io::Write;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use crate::Bench;

/// Whether a line reports progress, as any import or export may on a slow machine.
pub fn is_line(line: &str) -> bool {
    line.starts_with("sealblk: import: ") || line.starts_with("sealblk: export: ")
}

#[test]
fn slow_import_logs_its_progress() {
    let bench = Bench::new();
    bench.run("volume create disk --size 1G --key file:key");
    let mut import = bench.command("volume import disk - --key file:key");
    let log = File::create(bench.path("log")).unwrap();
    let mut import = import.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    let said = || fs::read_to_string(bench.path("log")).unwrap();
    for _ in (0..100).take_while(|_| said().is_empty()) {
        input.write_all(&vec![0; 1 << 20]).unwrap();
        thread::sleep(Duration::from_millis(500));
    }
    drop(input);
    assert!(import.wait().unwrap().success());
    let said = said();
    assert!(is_line(&said) && said.contains(" MiB, ") && said.ends_with("/s\n"), "{said:?}");
}

#[test]
fn status_watches_the_import_into_a_disk_without_a_vm() {
    let bench = Bench::new();
    bench.run("volume create disk --size 1G --key file:key");
    let mut import = bench.command("volume import disk - --key file:key").stdin(Stdio::piped()).spawn().unwrap();
    import.stdin.as_mut().unwrap().write_all(&vec![1; 2 << 20]).unwrap();
    let status = || bench.command("volume status disk").output().unwrap().stdout;
    support::wait_until("the job", || String::from_utf8_lossy(&status()).contains("import: 2 MiB"));

    let log = File::create(bench.path("log")).unwrap();
    let mut watch = bench.command("volume status disk --watch").stdout(log).spawn().unwrap();
    support::wait_until("a second line", || {
        fs::read_to_string(bench.path("log")).unwrap().matches("import: ").count() > 1
    });
    assert!(import.wait().unwrap().success());
    assert_eq!(watch.wait().unwrap().code(), Some(1));
}
