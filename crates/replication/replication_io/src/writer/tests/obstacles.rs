//! The status of a volume whose writes have to wait.

use super::*;

#[test]
fn status_names_the_copy_and_the_store_that_writes_wait_for() {
    let mut cluster = Cluster::new(3, FailureMode::Soft);
    let volume = cluster.attach();
    let mut queue = Queue::new(&volume);
    queue.write(0, 4096, 1);
    let status = volume.status();
    assert_eq!((status.in_sync, status.writable, &status.writes, &status.next_view), (3, true, &None, &None));
    assert!(status.members[1..].iter().all(|member| member.answer_us > 0), "{status:?}");

    // No view can be stored.
    let lock = cluster.root.path().join(format!("{}.lock", cluster.volume));
    fs::remove_file(&lock).unwrap();
    fs::create_dir(&lock).unwrap();
    cluster.stop(2);
    until("node 2 is given up", || volume.status().in_sync == 2);
    until("the store is in the way", || volume.status().next_view.is_some_and(|next| next.obstacle.is_some()));
    until("it is known why it does not come back", || {
        let trouble = volume.status().members[2].trouble.clone();
        trouble.is_some_and(|trouble| trouble.reason.contains("cannot reach node node-2"))
    });
    let status = volume.status();
    assert_eq!(
        (status.writable, status.members[2].state, status.members[2].connected),
        (false, CopyState::Behind, false)
    );
    assert_eq!(status.writes.unwrap(), "wait until node-2 is recorded as out of sync, in the list of copies");
    let next = status.next_view.unwrap();
    assert_eq!(next.number, status.view + 1);
    assert!(next.obstacle.is_some_and(|obstacle| obstacle.contains("cannot use")));

    fs::remove_dir(&lock).unwrap();
    until("writes go on", || volume.status().writable);
    queue.write(4096, 4096, 2);
    drop(queue);
    volume.settle();
    drop(volume);
}
