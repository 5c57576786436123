//! A log for live migration that cannot hold what the device has to mark.

use std::fs::File;
use std::os::fd::{AsRawFd, RawFd};

use support::dirty_log::DirtyLog;
use support::memory::BASE;
use support::message::Wire;
use support::request::Request;
use support::served::Served;
use vhost::vhost_user::message::FrontendReq;
use vmm_sys_util::eventfd::EventFd;

use super::fixture::{Fixture, PLAYGROUND, content};

#[test]
fn invalid_logs_are_refused() {
    let mut fixture = Fixture::new();
    let log = DirtyLog::new(1 << 30);
    let bytes = log.file.metadata().expect("the log's size").len();
    let (event, null) = (EventFd::new(0).expect("an eventfd"), File::open("/dev/null").expect("/dev/null"));
    let file = [log.file.as_raw_fd()];
    let cases: [(&str, u64, u64, &[RawFd]); 12] = [
        ("nothing wrong", bytes, 0, &file),
        ("no file", bytes, 0, &[]),
        ("two files", bytes, 0, &[file[0], file[0]]),
        ("no size", 0, 0, &file),
        ("more than its file", bytes + 1, 0, &file),
        ("petabytes", 1 << 50, 0, &file),
        ("an offset beyond the file", bytes, 1 << 40, &file),
        ("an offset that wraps", bytes, u64::MAX - 4095, &file),
        ("an offset that is no page's", bytes - 64, 64, &file),
        ("everything", u64::MAX, 0, &file),
        ("an eventfd", bytes, 0, &[event.as_raw_fd()]),
        ("a device", bytes, 0, &[null.as_raw_fd()]),
    ];
    for (what, size, offset, descriptors) in cases {
        let mut wire = Wire::negotiated(fixture.served.socket());
        let features = u64::to_le_bytes(1 << 1 | 1 << 3);
        assert_eq!(wire.acknowledged(FrontendReq::SET_PROTOCOL_FEATURES, &features, &[]), Some(0));
        let payload = [size.to_le_bytes(), offset.to_le_bytes()].concat();
        wire.request(FrontendReq::SET_LOG_BASE, &payload, descriptors);
        // The answer repeats the message. There is no other, so an error ends the connection.
        assert_eq!(wire.reply().is_some(), what == "nothing wrong", "{what}");
        wire.close();
        fixture.served.assert_alive();
    }
    fixture.assert_unharmed();
}

/// The disk goes on, and the server says once that the migration must not.
#[test]
fn log_that_ends_too_early_harms_only_the_migration() {
    let mut fixture = Fixture::new();
    for is_truncated in [false, true] {
        let mut guest = fixture.guest();
        let log = if is_truncated { DirtyLog::over(&guest) } else { DirtyLog::new(BASE / 2) };
        let errors = |served: &Served| served.stderr().matches("Cancel the migration").count();
        let before = errors(&fixture.served);
        guest.share_log(&log);
        if is_truncated {
            log.file.set_len(0).expect("truncating the log");
        }
        guest.log_writes(true);
        for _ in 0..5 {
            assert!(guest.read(0, 65536) == content()[..65536]);
            guest.done(1, &Request::write(PLAYGROUND, &content()[..4096]));
        }
        drop(guest);
        fixture.served.wait_for("an error in the log", |served| errors(served) > before);
        assert_eq!(errors(&fixture.served), before + 1, "truncated: {is_truncated}");
    }
    fixture.assert_unharmed();
}
