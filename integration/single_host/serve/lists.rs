//! `sealblk volume list`, `top` and `metrics`, where they cannot see everything.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Stdio};

use support::configuration::Configuration;
use support::confined::confined;
use support::exporter::Exporter;
use support::paths::sealblk_program;
use support::served::Served;
use support::volume::Volume;
use support::wait_until;

#[test]
fn list_without_permission_fails_instead_of_being_empty() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = started(&volume);
    let sockets = served.socket().parent().unwrap();
    give_away(&sockets.join("blk.sock.writer"));
    give_away(volume.folder());
    for command in ["volume list", "volume list --json", "top"] {
        let (status, printed, error) = run(confined(sealblk_program()), command, &[sockets, volume.folder()]);
        assert_eq!((status, printed.as_str(), error.lines().count()), (1, "", 1), "{command}: {error}");
        let (socket, folder) = (served.socket().display(), volume.folder().display());
        assert!(error.contains(&format!("found nothing in {}, {folder}, but", sockets.display())), "{error}");
        assert!(error.contains(&format!("may not see {socket}, {folder}: run the command as root")), "{error}");
    }

    let exporter = Exporter::start_by(confined(sealblk_program()), [sockets, volume.folder()]);
    exporter.await_value("sealblk_path_unreadable", "reason=\"permission\"", 1.0);
    let scrape = exporter.await_value("sealblk_volume_unanswered", "reason=\"permission\"", 1.0);
    assert!(scrape.values("sealblk_volume_served", "").is_empty(), "{}", scrape.0);
}

#[test]
fn folders_whose_names_are_not_utf8_have_series_of_their_own() {
    let root = tempfile::tempdir().unwrap();
    for name in [b"m\xe4ller", b"m\xfcller"] {
        let folder = root.path().join(OsStr::from_bytes(name));
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("volume.json"), "damaged").unwrap();
    }
    let exporter = Exporter::start([root.path()]);
    exporter.await_value("sealblk_path_unreadable", r"m\\xE4ller", 1.0);
    exporter.await_value("sealblk_path_unreadable", r"m\\xFCller", 1.0);
}

#[test]
fn partial_list_succeeds_with_a_warning_beside_its_json() {
    let [own, foreign] = [(); 2].map(|()| Volume::create(Configuration::USUAL, SIZE));
    give_away(&foreign.directory().join("volume.json"));
    fs::create_dir(own.folder().join("lost+found")).unwrap();
    give_away(&own.folder().join("lost+found"));
    let (status, printed, error) =
        run(confined(sealblk_program()), "volume list --json", &[own.folder(), foreign.folder()]);
    assert_eq!((status, serde_json::from_str::<Vec<serde_json::Value>>(&printed).unwrap().len()), (0, 1));
    let warning = format!("incomplete, as this user may not see {}: run", foreign.directory().display());
    assert!(error.contains(&warning), "{error}");
}

#[test]
fn list_names_process_that_hangs() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = started(&volume);
    served.signal(libc::SIGSTOP);
    let state = format!("/proc/{}/stat", served.pid());
    wait_until("the stop", || fs::read_to_string(&state).unwrap().contains(") T "));
    let dirs = [served.socket().parent().unwrap(), volume.folder()];
    let (status, printed, error) = run(Command::new(sealblk_program()), "volume list", &dirs);
    assert!(status == 0 && printed.contains("not served?"), "{printed}");
    assert!(error.contains(&format!("{} (no answer in time)", served.socket().display())), "{error}");
}

#[test]
fn empty_list_says_where_it_has_looked() {
    let folder = tempfile::tempdir().unwrap();
    let dirs = [folder.path(), &folder.path().join("typo")];
    let places = format!(" in {}, {} (no such directory)", dirs[0].display(), dirs[1].display());
    for (command, expected) in [
        ("volume list", format!("0 volumes{places}")),
        ("top", format!("0 disks{places}")),
        ("volume list --json", "[]\n".to_owned()),
    ] {
        let (status, printed, error) = run(Command::new(sealblk_program()), command, &dirs);
        assert!(status == 0 && printed.contains(&expected) && error.is_empty(), "{command}: {printed}{error}");
    }
}

fn started(volume: &Volume) -> Served {
    let mut served = Served::start(volume);
    served.wait_for("its log", |served| served.stderr().contains("ready"));
    served.wait_for("its admin socket", |served| served.socket().with_extension("sock.writer").exists());
    served
}

/// Makes a file private to another user. A [`confined`] command cannot get past that.
fn give_away(path: &Path) {
    chown(path, Some(65534), Some(65534)).expect("this test needs root");
    fs::set_permissions(path, Permissions::from_mode(0o700)).unwrap();
}

/// The exit status, the output and the errors of a command.
fn run(mut program: Command, command: &str, dirs: &[&Path]) -> (i32, String, String) {
    let output = program.args(command.split(' ')).args(dirs).stdin(Stdio::null()).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

const SIZE: u64 = 16 << 20;
