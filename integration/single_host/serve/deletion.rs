//! A volume in a folder is deleted, unless a process has it open.

use std::fs;
use std::process::{Command, Output};

use support::configuration::Configuration;
use support::paths::sealblk_program;
use support::process::Process;
use support::served::Served;
use support::volume::Volume;

fn delete(volume: &Volume, arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(sealblk_program());
    let command = command.args(["volume", "delete"]).arg(volume.directory()).args(arguments);
    let Output { status, stdout, stderr } = command.output().expect("running sealblk");
    (status.success(), String::from_utf8([stdout, stderr].concat()).expect("text"))
}

#[test]
fn volume_in_use_is_not_deleted() {
    let volume = Volume::create(Configuration::USUAL, 1 << 20);
    let served = Served::start(&volume);
    let (done, said) = delete(&volume, &["--yes"]);
    assert!(!done && said.contains(&format!("is in use by process {}", served.pid())), "on standby: {said}");
    let mut guest = served.guest();
    guest.write(0, &[1; 4096]);
    let (done, said) = delete(&volume, &["--yes"]);
    assert!(!done && said.contains(&format!("is in use by process {}", served.pid())), "{said}");
    drop(guest);
    served.terminate().assert_clean();

    let (done, said) = delete(&volume, &[]);
    assert!(!done && said.contains("1 MiB, encrypted") && said.contains("confirm with --yes"), "{said}");
    let (done, said) = delete(&volume, &["--yes"]);
    assert!(done && said.contains("deleted "), "{said}");
    assert!(!volume.directory().exists());
    assert!(fs::exists(volume.key_path()).unwrap(), "the key is not the volume's");
    let (done, said) = delete(&volume, &["--yes"]);
    assert!(!done && said.contains("is not a volume"), "{said}");
}

#[test]
fn process_with_another_volume_under_the_same_path_is_not_its_user() {
    let ours = Volume::create(Configuration::USUAL, 1 << 20);
    let theirs = Volume::create(Configuration::USUAL, 1 << 20);
    // As in a container.
    let script = r#"mount --bind "$1" "$2" && shift 2 && exec "$@""#;
    let mut serve = Command::new("unshare");
    serve.args(["--mount", "sh", "-c", script, "sh"]).arg(theirs.directory()).arg(ours.directory());
    serve.args([sealblk_program(), "serve"]).arg(ours.directory()).args(theirs.key_arguments());
    serve.args(["--socket", "socket"]).current_dir(theirs.folder());
    let mut server = Process::start("serve", theirs.folder(), &mut serve);
    server.await_line("ready");

    let (done, said) = delete(&ours, &["--yes"]);
    assert!(done && !ours.directory().exists(), "{said}");
    server.kill();
}
