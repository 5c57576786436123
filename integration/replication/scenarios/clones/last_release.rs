//! Snapshots and clones on nodes of which some run the last release. The parent and the clone each have a copy of either release.

use std::path::Path;

use support::clones::{MIB, assert_reads, change, golden};
use support::paths::sealblk_program;
use support::releases;

use super::{DISKLESS, ask, count_copies, start, stop};

mod tier_upgrade {
    use super::*;

    #[test]
    fn clone_is_begun_by_the_last_release_and_filled_by_this_one() {
        clone_and_fill(&releases::program(), Path::new(sealblk_program()));
    }

    #[test]
    fn clone_is_begun_by_this_release_and_filled_by_the_last_one() {
        clone_and_fill(Path::new(sealblk_program()), &releases::program());
    }
}

/// The program `first` makes and writes a clone, whose parent the program `second` serves. Then `second` takes the clone over.
fn clone_and_fill(first: &Path, second: &Path) {
    let (mut nodes, parent) = start();
    let (writer, guest) = parent.serve(&mut nodes, 0, &[]);
    ask(&nodes, &writer, "set", &["--sums", "off"]);
    stop(writer, guest);
    for (node, program) in [first, second, first, second, first].into_iter().enumerate() {
        nodes.restart_with_program(node, program);
    }
    nodes.install(DISKLESS, first);
    let (parents_writer, mut parents_guest) = parent.serve(&mut nodes, 1, &[]);
    parents_guest.write(0, &[7; MIB]);
    let clone = parent.clone_on(&nodes, "vm", &[2, 3]);
    assert!(ask(&nodes, &parents_writer, "delete-snapshot", &["v1"]).contains("with the last clone that needs it: vm"));
    stop(parents_writer, parents_guest);

    let mut content = golden();
    let (writer, mut guest) = clone.serve(&mut nodes, 2, &[]);
    change(&mut guest, &mut content, 1);
    let monday = content.clone();
    ask(&nodes, &writer, "snapshot", &["monday"]);
    change(&mut guest, &mut content, 2);
    stop(writer, guest);
    assert!(parent.run(&nodes, "delete", " --yes").contains("Its clones still read its copies"));

    // Either release reads the origin from the replica of either release.
    for away in [0, 1] {
        nodes.stop_replica(away);
        for program in [first, second] {
            nodes.install(DISKLESS, program);
            clone.assert_has(&nodes, "@monday", &monday);
        }
        nodes.start_replica(away);
    }

    // A new copy gets the layers of the clone from the other release.
    let (writer, mut guest) = clone.serve(&mut nodes, 3, &[]);
    assert_reads(&mut guest, &content);
    ask(&nodes, &writer, "add-member", &[&nodes.member(4), "--wait"]);
    change(&mut guest, &mut content, 3);
    ask(&nodes, &writer, "fill", &[]);
    assert_eq!(count_copies(&nodes), 3, "the parent's copies are still there");
    ask(&nodes, &writer, "scrub", &[]);
    clone.assert_has(&nodes, "@monday", &monday);
    ask(&nodes, &writer, "delete-snapshot", &["monday"]);
    stop(writer, guest);
    clone.assert_independent(&nodes, &[2, 3, 4]);
    nodes.install(DISKLESS, first);
    clone.assert_has(&nodes, "", &content);
}
