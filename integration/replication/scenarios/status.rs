//! `sealblk volume status` of a volume whose writes wait, and of a removed copy.

use support::guest::{Guest, Options};
use support::networked::{Nodes, Plan, name};
use support::request::{Layout, OK, Request};

#[test]
fn status_explains_waiting_writes_and_removed_copy() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect_as(&writer.socket, Options::CLOUD_HYPERVISOR.queues(2));
    guest.stay();
    guest.write(0, &[1; 4096]);

    // A copy is lost, and the view cannot be changed.
    let lock = nodes.lock_view();
    nodes.kill_replica(2);
    let data = [2; 4096];
    let write = Request::write(4096, &data);
    let waiting = guest.submit(0, &write, &Layout::usual(&write));
    guest.kick(0);
    nodes.await_status(0, "node-c is given up and the view is not stored", |status| {
        let next = status.next_view.as_ref();
        status.in_sync == 2 && next.is_some_and(|next| next.obstacle.is_some()) && status.oldest_write_seconds > 0
    });
    assert!(!nodes.status(0).writable);
    let said = nodes.volume(0, "status", &[]).unwrap();
    for part in [
        "in sync       2 of 3",
        "writes        wait until node-c is recorded as out of sync, in the list of copies",
        "oldest write  has been waiting for",
        "has been locked for",
        "offline",
        "cannot reach node node-c",
    ] {
        assert!(said.contains(part), "{part:?} is not in\n{said}");
    }
    drop(lock);
    assert_eq!(guest.finish(&waiting).status, OK);
    nodes.await_out_of_sync(0, 2);

    // The copy is removed while its replica is down.
    nodes.volume(0, "remove-member", &[&name(2)]).unwrap();
    nodes.start_replica(2);
    let said = nodes.volume(2, "status", &[]).unwrap();
    assert!(said.starts_with("NOT SERVED HERE") && said.contains("in sync       3 of 3"), "{said}");
    assert!(!nodes.status(2).writable);
    let said = nodes.volume(2, "status", &["--view", "file:views"]).unwrap();
    assert!(said.contains("in sync       2 of 2") && said.contains("(node-c) was removed from the volume"), "{said}");
    drop(guest);
    writer.process.terminate();
}
