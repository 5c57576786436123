//! `backup.env`, the file with the variables of nightly backups.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use support::nodes::{fail, succeed};

use super::Disk;

const RUN: &str = "backup run --disks disks --state .";

/// A disk with nightly backups to a directory, on a host with this `backup.env`.
fn disk_with_file(text: &str) -> Disk {
    let mut disk = Disk::with_data();
    let here = disk.volume.folder().display().to_string();
    fs::create_dir(disk.path("disks")).unwrap();
    let settings = format!("dir: {here}/volume\nsocket: {here}/1.sock\nkey: file:{here}/key\nbackup: {here}/target\n");
    fs::write(disk.path("disks/vm-1.yaml"), settings).unwrap();
    fs::write(disk.path("backup.env"), text).unwrap();
    fs::set_permissions(disk.path("backup.env"), Permissions::from_mode(0o600)).unwrap();
    disk.variables.push(("SEALBLK_BACKUP_ENV", "backup.env".to_owned()));
    disk
}

#[test]
fn variables_of_the_file_have_their_effect() {
    let disk = disk_with_file("\u{feff}export AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b\r\nRUST_LOG = off\r\n");
    assert_eq!(disk.run("check-config backup.env"), "backup.env: ok\n");
    // Without a log, the warning about the key is missing.
    let output = disk.command(RUN).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    assert!(fail(disk.command(RUN).env("SEALBLK_BACKUP_ENV", "typo.env")).contains("typo.env: cannot be read"));
}

#[test]
fn line_that_systemd_skips_is_named_without_its_secret_and_fails_no_run() {
    let mut disk = disk_with_file("[default]\nAWS_SECRET_ACCESS_KEY: hush\nhush/1=\n");
    fs::write(
        disk.path("disks/vm-1.yaml"),
        fs::read_to_string(disk.path("disks/vm-1.yaml")).unwrap() + "iops-burst: 9\n",
    )
    .unwrap();
    let said = String::from_utf8(succeed(&mut disk.command(RUN)).stderr).unwrap();
    assert!(said.contains("backup.env: line 2: ") && said.contains("line 3: ") && !said.contains("hush"), "{said}");
    assert!(said.contains("unless the command line of its service has that"), "{said}");
    disk.variables.clear();
    disk.assert_restores("vm-1", &disk.content);
}

#[test]
fn typing_mistake_and_public_file_fail_the_check_but_not_the_run() {
    let disk = disk_with_file("AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=hush\nAWS_REGOIN=hush\n");
    fs::set_permissions(disk.path("backup.env"), Permissions::from_mode(0o644)).unwrap();
    let checked = disk.command("check-config backup.env").output().unwrap();
    let run = disk.command(RUN).output().unwrap();
    assert!(!checked.status.success() && run.status.success(), "{checked:?} {run:?}");
    for said in [checked.stdout, run.stderr] {
        let said = String::from_utf8(said).unwrap();
        assert!(said.contains("line 3: AWS_REGOIN") && said.contains("chmod 600") && !said.contains("hush"), "{said}");
    }
}
