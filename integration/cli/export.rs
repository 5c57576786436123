//! An export that ends early leaves nothing that looks complete, and keeps the export before it.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};
use std::{ptr, thread};

use rustix::fs::XattrFlags;
use rustix::process::{Pid, Signal, kill_process};
use rustix::termios::{Action, tcflow};
use support::paths::sealblk_program;

use crate::{Bench, random};

const SIZE: usize = 8 << 20;
const EXPORT: &str = "volume export disk backup --key file:key";

/// A volume that is full of data, and that data.
fn filled() -> (Bench, Vec<u8>) {
    let (bench, content) = (Bench::new(), random(SIZE));
    bench.write("image", &content);
    bench.run("volume create disk --size 8M --key file:key");
    bench.run("volume import disk image --raw --key file:key");
    (bench, content)
}

/// Runs a script in which `export_to FILE` exports the volume.
fn script(bench: &Bench, shell: &[&str], text: &str) -> Command {
    let mut command = Command::new(shell[0]);
    let text = format!(r#"set -e; export_to() {{ exec "$0" volume export disk "$@" --key file:key; }}; {text}"#);
    command.args(&shell[1..]).args(["-c", &text, sealblk_program()]).current_dir(bench.path(""));
    command
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// An export that stands still after its first piece, as its progress bar waits for a paused terminal.
struct Held {
    export: Child,
    _terminal: OwnedFd,
}

impl Held {
    /// Waits until the export has begun to write the file of this name.
    fn start(bench: &Bench, written: &str) -> Held {
        let (mut master, mut slave) = (0, 0);
        // SAFETY: both numbers are live, and nothing else is asked for.
        let opened = unsafe { libc::openpty(&mut master, &mut slave, ptr::null_mut(), ptr::null(), ptr::null()) };
        assert_eq!(opened, 0, "no terminal");
        // SAFETY: they have just been opened and have no other owner.
        let (master, slave) = unsafe { (OwnedFd::from_raw_fd(master), OwnedFd::from_raw_fd(slave)) };
        tcflow(&slave, Action::OOff).unwrap();
        let export = script(bench, &["env", "--default-signal", "sh"], "export_to backup")
            .env("TERM", "xterm")
            .stderr(slave)
            .spawn();
        let held = Held { export: export.unwrap(), _terminal: master };
        let deadline = Instant::now() + Duration::from_secs(180);
        while !fs::read(bench.path(written)).is_ok_and(|file| file.starts_with(b"This export") && file.len() > 1 << 20)
        {
            assert!(Instant::now() < deadline, "the export does not write {written}");
            thread::sleep(Duration::from_millis(10));
        }
        held
    }

    fn end_by(mut self, signal: Signal) {
        kill_process(Pid::from_child(&self.export), signal).unwrap();
        assert_eq!(self.export.wait().unwrap().signal(), Some(signal.as_raw()));
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let _ = self.export.kill();
        let _ = self.export.wait();
    }
}

#[test]
fn interrupted_export_leaves_no_file_and_keeps_the_earlier_one() {
    let (bench, _) = filled();
    Held::start(&bench, "backup.partial").end_by(Signal::INT);
    assert!(!bench.path("backup").exists() && !bench.path("backup.partial").exists());

    let earlier = random(SIZE);
    bench.write("backup", &earlier);
    for signal in [Signal::TERM, Signal::HUP] {
        Held::start(&bench, "backup.partial").end_by(signal);
        assert!(bench.read("backup") == earlier && !bench.path("backup.partial").exists());
    }
}

#[test]
fn draft_of_killed_export_is_refused_by_import_and_removed_by_next_export() {
    let (bench, content) = filled();
    let earlier = random(SIZE);
    bench.write("backup", &earlier);
    let held = Held::start(&bench, "backup.partial");
    bench.fails(1, EXPORT, &["another export is writing backup"]);
    held.end_by(Signal::KILL);
    assert!(bench.read("backup") == earlier && bench.read("backup.partial").len() < SIZE);
    bench.fails(1, "volume import disk backup.partial --key file:key", &["interrupted", "nothing was written"]);
    bench.run(EXPORT);
    assert!(bench.read("backup") == content && !bench.path("backup.partial").exists());
}

#[test]
fn export_killed_in_place_is_short_and_next_one_needs_no_force() {
    let (bench, content) = filled();
    bench.write("backup", "");
    Held::start(&bench, "backup").end_by(Signal::KILL);
    assert!(bench.read("backup").len() < SIZE);
    bench.run(EXPORT);
    assert!(bench.read("backup") == content);
}

#[test]
fn failed_export_keeps_the_earlier_one_and_says_so() {
    let (bench, _) = filled();
    let limited = || script(&bench, &["sh"], "ulimit -f 4096; export_to backup").output().unwrap();
    bench.check_failure(&limited(), 1, "limited", &["File too large", "image backup was not written"]);
    assert!(!bench.path("backup").exists());
    let earlier = random(SIZE);
    bench.write("backup", &earlier);
    bench.check_failure(&limited(), 1, "limited", &["File too large", "backup is as it was before"]);
    assert!(bench.read("backup") == earlier && !bench.path("backup.partial").exists());
}

#[test]
fn signal_ends_export_into_a_full_pipe_with_a_word_unless_it_is_ignored() {
    let (bench, content) = filled();
    let signalled = |text, signal| {
        let mut export = script(&bench, &["env", "--default-signal", "sh"], text);
        let mut export = export.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        export.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        kill_process(Pid::from_child(&export), signal).unwrap();
        export
    };
    let mut export = signalled("export_to -", Signal::INT);
    assert_eq!(export.wait().unwrap().signal(), Some(libc::SIGINT));
    let said = said(&export.wait_with_output().unwrap());
    assert!(said.contains("the export was interrupted; image - is incomplete"), "{said}");

    // As under `nohup`.
    let output = signalled("trap '' HUP; export_to -", Signal::HUP).wait_with_output().unwrap();
    assert!(output.status.success() && output.stdout == content[1..]);
}

#[test]
fn replaced_export_keeps_its_links_owner_mode_and_attributes() {
    let (bench, content) = filled();
    let file = bench.path("monday");
    bench.write("monday", random(SIZE));
    symlink("monday", bench.path("backup")).unwrap();
    chown(&file, Some(1234), Some(5678)).expect("this test needs root");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
    rustix::fs::setxattr(&file, "user.day", b"monday", XattrFlags::empty()).unwrap();
    bench.run(EXPORT);
    let found = fs::metadata(&file).unwrap();
    assert!(bench.path("backup").is_symlink() && bench.read("monday") == content);
    assert_eq!((found.uid(), found.gid(), found.mode() & 0o7777), (1234, 5678, 0o640));
    assert_eq!(rustix::fs::getxattr(&file, "user.day", &mut [0; 16]), Ok(6));

    fs::remove_file(&file).unwrap();
    bench.run(EXPORT);
    assert!(bench.path("backup").is_symlink() && bench.read("monday") == content);
}

#[test]
fn export_is_written_in_place_where_no_draft_can_replace_the_file() {
    let (bench, content) = filled();
    for (text, why) in [
        ("ln -f earlier link; export_to link", "other names"),
        ("export_to /dev/fd/3 3<>earlier", "open descriptor"),
        ("touch mounted; mount --bind earlier mounted; export_to mounted", "mounted file"),
        (
            "mkdir small; mount -t tmpfs -o size=12M none small; cp earlier small; (export_to small/earlier); cp small/earlier .",
            "no room",
        ),
        ("echo notes >earlier.partial; export_to earlier", "earlier.partial cannot be created"),
    ] {
        let _ = fs::remove_file(bench.path("earlier"));
        bench.write("earlier", random(SIZE));
        let mut held_open = File::open(bench.path("earlier")).unwrap();
        let output = script(&bench, &["unshare", "--mount", "sh"], text).output().unwrap();
        let said = said(&output);
        assert!(output.status.success(), "{text} (needs root): {said}");
        assert!(said.contains("in place") && said.contains(why), "{text}: {said}");
        let mut found = Vec::new();
        held_open.read_to_end(&mut found).unwrap();
        assert!(found == content, "{text}");
    }
    assert_eq!(bench.read("earlier.partial"), b"notes\n");
}

#[test]
fn export_that_cannot_fit_keeps_the_earlier_one() {
    let (bench, content) = filled();
    let small =
        "mkdir -p small; mount -t tmpfs -o size=6M none small; head -c 4M image >small/old; truncate -s 8M small/old";
    let in_small =
        |text: &str| script(&bench, &["unshare", "--mount", "sh"], &format!("{small}; {text}")).output().unwrap();
    for name in ["old", "link"] {
        let link = if name == "link" { "ln small/old small/link" } else { "true" };
        let output = in_small(&format!("{link}; (export_to small/{name}) || cp small/old kept"));
        assert!(bench.read("kept")[..4 << 20] == content[..4 << 20], "{name}: {}", said(&output));
        assert!(said(&output).contains("has room for only 6"), "{name}: {}", said(&output));
    }

    // Zeros take room in this volume, and none in its export.
    bench.run("volume delete disk --yes");
    bench.run("volume create disk --size 8M --no-encryption");
    bench.write("disk/data", [&content[4 << 20..], &[0; 4 << 20]].concat());
    let output = in_small(r#""$0" volume export disk small/old --no-encryption; cmp small/old disk/data"#);
    assert!(output.status.success(), "{}", said(&output));
}
