use super::*;
use block_io::file::Caching;
use block_io::request_queue::FULL_DISK_PAUSE;

const FULL: Result<(), Errno> = Err(Errno(libc::ENOSPC));

/// Drives a queue whose engine answers at once, and not so long that anything is tried again.
fn drive(queue: &mut QueueIo) -> Vec<Completion> {
    let mut ended = Vec::new();
    (0..4).for_each(|_| queue.drive(&mut ended).unwrap());
    ended
}

#[test]
fn write_waits_for_room_while_reads_and_flushes_continue() {
    for error in [libc::ENOSPC, libc::EDQUOT, libc::EFBIG] {
        let (_folder, mut queue, _) = scripted_on(OnFull::Suspend, &[Err(Errno(error))]);
        let (mut data, mut target) = (pattern(4096, 0), pattern(4096, 1));
        // SAFETY: both outlive the requests, which `results` waits for.
        unsafe { queue.write(1, 0, &split(&mut data, &[]), true) };
        assert_eq!(drive(&mut queue), []);
        // SAFETY: as above.
        unsafe { queue.read(2, 0, &split(&mut target, &[])) };
        queue.flush(3);
        assert_eq!(drive(&mut queue).iter().map(|ended| ended.token).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(queue.in_flight(), 1);
        assert_eq!(results(&mut queue), [Ok(())]);
    }
}

#[test]
fn whole_write_is_repeated_when_there_is_room() {
    let (_folder, mut queue, submitted) = scripted_on(OnFull::Suspend, &[Ok(()), FULL, Ok(()), FULL]);
    let mut data = pattern(3 * BUFFER_BYTES_MAX, 0);
    // SAFETY: `data` outlives the request, which `results` waits for.
    unsafe { queue.write(1, 0, &split(&mut data, &[4096]), false) };
    assert_eq!(results(&mut queue), [Ok(())]);
    let operations = submitted.lock().unwrap();
    let whole = [0, 1, 2].map(|piece| Operation::Write { offset: piece * BUFFER_BYTES_MAX as u64, durable: false });
    assert_eq!(operations.len() % 3, 0);
    assert!(operations.len() > 3 && operations.chunks(3).all(|pieces| pieces == whole), "{operations:?}");
}

#[test]
fn failed_zeroing_is_repeated_when_there_is_room() {
    let unsupported = Err(Errno(libc::EOPNOTSUPP));
    let len = BUFFER_BYTES_MAX as u64;
    // A hole that takes room; zeros that do; and a flush at the end that does.
    let cases = [(&[FULL][..], &[0][..]), (&[unsupported, unsupported, Ok(()), FULL], &[len]), (&[Ok(()), FULL], &[])];
    for (script, expected) in cases {
        let (_folder, mut queue, submitted) = scripted_on(OnFull::Suspend, script);
        queue.zero(1, [Extent { offset: 0, len: 2 * len }], true);
        assert_eq!(drive(&mut queue), [], "{script:?}");
        assert_eq!(results(&mut queue), [Ok(())], "{script:?}");
        let operations = submitted.lock().unwrap();
        assert_eq!(operations.last(), Some(&Operation::Sync), "{script:?}");
        let again = &operations[script.len()..];
        let offsets: Vec<u64> = again.iter().filter_map(offset).collect();
        assert_eq!(offsets, expected, "{script:?}: {operations:?}");
    }
}

fn offset(operation: &Operation) -> Option<u64> {
    match *operation {
        Operation::Zero { offset, .. } | Operation::Write { offset, .. } => Some(offset),
        _ => None,
    }
}

/// From the page cache the kernel may have dropped pages that found no room.
#[test]
fn flush_waits_for_room_with_direct_io() {
    let (_folder, mut queue, submitted) = scripted_on(OnFull::Suspend, &[FULL]);
    queue.flush(1);
    let is_direct = queue.target().state().file().unwrap().caching() == Caching::Direct;
    assert_eq!(results(&mut queue), [if is_direct { Ok(()) } else { FULL }]);
    assert_eq!(submitted.lock().unwrap().len(), if is_direct { 2 } else { 1 });
    assert_eq!(queue.target().state().has_lost_writes(), !is_direct);
}

#[test]
fn waiting_requests_can_be_withdrawn() {
    let (_folder, mut queue, submitted) = scripted_on(OnFull::Suspend, &[FULL; 2]);
    let mut data = pattern(4096, 0);
    for token in [7, 8] {
        // SAFETY: `data` outlives the requests, which are withdrawn.
        unsafe { queue.write(token, 0, &split(&mut data, &[]), false) };
    }
    assert_eq!(drive(&mut queue), []);
    assert_eq!(queue.withdraw_parked(), [7, 8]);
    assert_eq!(queue.in_flight(), 0);
    std::thread::sleep(2 * FULL_DISK_PAUSE);
    assert_eq!(drive(&mut queue), []);
    assert_eq!(submitted.lock().unwrap().len(), 2);
}
