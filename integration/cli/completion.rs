//! The script for bash completes the names of disks and snapshots, whatever becomes of the site's store.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use support::paths::sealblk_program;
use support::timing::repeat_if_late;
use support::wait_until;

use crate::names::Host;

#[test]
fn bash_completes_disks_and_snapshots_beside_a_silent_store_and_without_root() {
    let host = Host::with_disk("--size 1M");
    host.run("disk snapshot vm-1@monday");
    host.run("generate-docs share");
    let as_root = |line: &str| complete(&host, "", line);
    assert_eq!(as_root("disk resi"), "resize");
    assert_eq!(as_root("disk status v"), "vm-1");
    assert_eq!(as_root("disk status ./da"), "./data/");
    for line in ["disk revert v", "disk export vm-1@", "disk add new --from v"] {
        // A busy machine may miss the time limit for the folders.
        wait_until(line, || as_root(line) == "vm-1@monday");
    }

    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    host.bench.write("etc/sealblk/defaults.yaml", format!("view: etcd:http://{}\n", silent.local_addr().unwrap()));
    repeat_if_late(|timing| {
        let begun = Instant::now();
        assert_eq!(as_root("disk status v"), "vm-1");
        timing.expect_below("the completion", begun.elapsed(), Duration::from_secs(2));
    });

    // This user can read neither the defaults nor the disk's settings.
    for folder in ["etc", "etc/sealblk", "etc/sealblk/disks"] {
        fs::set_permissions(host.bench.path(folder), Permissions::from_mode(0o755)).unwrap();
    }
    let as_nobody = |line: &str| complete(&host, "setpriv --reuid 65534", line);
    assert_eq!(as_nobody("disk status v"), "vm-1");
    assert_eq!(as_nobody("disk revert v"), "");
    assert_eq!(as_nobody("node drain n"), "");
}

/// The candidates for the last word of `sealblk LINE`. `starter` stands before the program. Fails if there is any message.
fn complete(host: &Host, starter: &str, line: &str) -> String {
    // The user nobody may have no way to the program's folder.
    let script = format!(
        r#"exec 3<"$0"
        sealblk() {{ {starter} /proc/self/fd/3 "$@"; }}
        . share/bash-completion/completions/sealblk
        COMP_WORDS=(sealblk {line})
        COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
        [[ $(complete -p sealblk) =~ -F\ ([^ ]+) ]] && ${{BASH_REMATCH[1]}} sealblk "${{COMP_WORDS[-1]}}"
        echo -n "${{COMPREPLY[*]}}""#
    );
    let output = host.enter("bash").args(["-c", &script, sealblk_program()]).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}
