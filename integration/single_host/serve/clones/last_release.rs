//! The way back: the last release works with folders in which this one has made snapshots and clones.

use std::path::Path;
use std::process::Command;

use support::clones::{MIB, change, golden};
use support::nodes::succeed;
use support::paths::sealblk_program;
use support::releases::{self, Release};

use super::Host;

fn read_fill_and_merge(release: Release) {
    let released = release.program();
    let host = Host::with_golden(512);
    host.serve("golden", &[]).1.write(0, &[7; MIB]);
    host.clone("golden", "vm");
    let mut content = golden();
    let (served, mut guest) = host.serve("vm", &[]);
    change(&mut guest, &mut content, 1);
    let monday = content.clone();
    host.run("vm", "snapshot vm monday");
    change(&mut guest, &mut content, 2);
    drop(guest);
    served.terminate();
    assert!(run(&released, &host, "golden", "export golden@v1 -") == golden());
    assert!(run(&released, &host, "golden", "export golden -")[..MIB] == [7; MIB]);

    host.delete("golden");
    let parent = host.path(&host.volumes()[0]);
    assert!(run(&released, &host, "vm", "export vm@monday -") == monday);
    assert!(run(&released, &host, "vm", "export vm -") == content);
    // That release deletes only the files that it knows, and then keeps the folder.
    go_back(&host, release);
    run(&released, &host, "vm", "fill vm");
    assert!(!parent.exists(), "the deleted parent has outlasted its last clone");
    host.assert_has("vm@monday", &monday);
    run(&released, &host, "vm", "delete-snapshot vm monday --wait");
    host.assert_has("vm", &content);
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn snapshots_and_a_clone_of_a_deleted_parent_are_read_filled_and_merged() {
        read_fill_and_merge(Release::LAST);
    }

    #[test]
    fn clone_of_an_image_is_read() {
        let host = Host::new();
        host.run("vm", "create vm --from keys/image");
        let mut content = golden();
        let (served, mut guest) = host.serve("vm", &[]);
        change(&mut guest, &mut content, 1);
        drop(guest);
        served.terminate();
        assert!(run(&releases::program(), &host, "vm", "export vm -") == content);
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn release_0_8_reads_fills_and_merges_too() {
        read_fill_and_merge(Release::V0_8);
    }
}

/// Runs `sealblk go-back` on a host whose only disk is `vm`.
fn go_back(host: &Host, release: Release) {
    let script = r#"mount -t tmpfs none /etc && mount -t tmpfs none /var/lib && mkdir -p /etc/sealblk/disks
                    echo "dir: $1" >/etc/sealblk/disks/vm.yaml && "$0" go-back "$2""#;
    succeed(
        Command::new("unshare")
            .args(["--mount", "sh", "-ec", script, sealblk_program()])
            .arg(host.path("vm"))
            .arg(release.version),
    );
}

/// Runs `PROGRAM volume WORDS` with the key of a volume, and returns its output.
fn run(program: &Path, host: &Host, volume: &str, words: &str) -> Vec<u8> {
    let mut command = Command::new(program);
    command.current_dir(host.path("")).arg("volume").args(words.split(' ')).arg(host.key(volume));
    succeed(&mut command).stdout
}
