use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use vhost::vhost_user::message::{VhostUserConfigFlags, VhostUserHeaderFlag};
use vhost::vhost_user::{Frontend, VhostUserFrontend};
use vhost::{VhostBackend, VhostUserMemoryRegionInfo, VringConfigData};
use vmm_sys_util::eventfd::EventFd;

use super::give::{Given, give};
use super::*;
use crate::Disk;
use crate::vhost::session::{FrontendConnection, PROTOCOL_FEATURES};
use block_io::EngineKind;
use block_io::adaptive_poll::AdaptivePoll;
use disk_format::{LockMode, SectorSize};
use process::poll::first_ready;
use volume::attachment::Attachment;
use volume::{Creation, Volume};

#[test]
fn lines_of_version_1_are_pinned() {
    let request = HandoverRequest { replace: 1, volume: Uuid::nil(), folder: false };
    let line = r#"{"replace":1,"volume":"00000000-0000-0000-0000-000000000000"}"#;
    assert_eq!(serde_json::to_string(&request).unwrap(), line);
    assert_eq!(serde_json::from_str::<HandoverRequest>(line).unwrap(), request);
    for (answer, line) in [
        (HandoverAnswer::Accepted(1), r#"{"accepted":1}"#),
        (HandoverAnswer::Refused("no".to_owned()), r#"{"refused":"no"}"#),
    ] {
        assert_eq!(serde_json::to_string(&answer).unwrap(), line);
        assert_eq!(serde_json::from_str::<HandoverAnswer>(line).unwrap(), answer);
    }
}

/// A device with two queues, of which one runs. Its write cache is off.
#[test]
fn messages_of_version_1_are_pinned() {
    let folder = tempfile::tempdir().unwrap();
    let (dir, path) = (folder.path().join("disk"), folder.path().join("s"));
    let creation = Creation { size_bytes: 1 << 20, sector_size: SectorSize::Bytes512, device: None };
    Volume::create(&dir, creation, None).unwrap();
    let volume = Volume::open(&dir, None, LockMode::Exclusive).unwrap();
    let id = volume.id();
    let attachment = Arc::new(Attachment::new(volume, EngineKind::Inline, false).unwrap());
    let disk = Arc::new(Disk::new(attachment, "disk".parse().unwrap(), 2));
    let sockets = Sockets::bind(&path, SocketPermissions::default()).unwrap();

    let (front, back) = UnixStream::pair().unwrap();
    let mut connection = FrontendConnection::new(back, disk.clone(), AdaptivePoll::new(Duration::ZERO)).unwrap();
    let monitor = thread::spawn(move || set_up(Frontend::from_stream(front, 2)));
    while !monitor.is_finished() {
        if first_ready(&[connection.as_fd()], Some(Duration::from_millis(5))).unwrap().is_some() {
            connection.handle().unwrap();
        }
    }
    let _monitor = monitor.join().unwrap();

    let successor = thread::spawn(move || record(&path, id));
    first_ready(&[sockets.successors_or(connection.as_fd())], None).unwrap();
    assert!(matches!(give(&sockets, &disk, Some(&connection)), Given::Away(_)));
    let messages = successor.join().unwrap();
    assert!(messages == MESSAGES, "{messages:#?}");
}

/// Sets the device up as a virtual machine monitor does.
fn set_up(mut monitor: Frontend) -> (Frontend, File) {
    let features = monitor.get_features().unwrap();
    monitor.get_protocol_features().unwrap();
    monitor.set_protocol_features(PROTOCOL_FEATURES).unwrap();
    monitor.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
    monitor.set_features(features & 0x1_4000_0a00).unwrap();
    monitor.set_config(32, VhostUserConfigFlags::WRITABLE, &[0]).unwrap();
    let memory = File::from(rustix::fs::memfd_create("guest", rustix::fs::MemfdFlags::CLOEXEC).unwrap());
    memory.set_len(0x10000).unwrap();
    let region = VhostUserMemoryRegionInfo {
        guest_phys_addr: 0x100000,
        memory_size: 0x10000,
        userspace_addr: 0x7f0000000000,
        mmap_offset: 0,
        mmap_handle: memory.as_raw_fd(),
    };
    monitor.set_mem_table(&[region]).unwrap();
    monitor.set_vring_num(0, 8).unwrap();
    let addresses = VringConfigData {
        queue_max_size: 8,
        queue_size: 8,
        flags: 0,
        desc_table_addr: 0x7f0000001000,
        used_ring_addr: 0x7f0000003000,
        avail_ring_addr: 0x7f0000002000,
        log_addr: None,
    };
    monitor.set_vring_addr(0, &addresses).unwrap();
    monitor.set_vring_base(0, 0).unwrap();
    let event = EventFd::new(0).unwrap();
    monitor.set_vring_call(0, &event).unwrap();
    monitor.set_vring_kick(0, &event).unwrap();
    monitor.set_vring_enable(0, true).unwrap();
    (monitor, memory)
}

/// Takes over, and returns the messages: each with its code, its flags, and its payload as hexadecimal digits.
fn record(path: &Path, volume: Uuid) -> Vec<String> {
    let mut stream = UnixStream::connect(beside(path)).unwrap();
    send(&stream, &HandoverRequest { replace: 1, volume, folder: false }, &[]).unwrap();
    let (answer, descriptors) = receive::<HandoverAnswer>(&stream).unwrap();
    assert_eq!((answer, descriptors.len()), (HandoverAnswer::Accepted(1), 4));
    let mut messages = Vec::new();
    loop {
        let mut header = [0; 12];
        if stream.read_exact(&mut header).is_err() {
            return messages;
        }
        let [code, flags, size] = [0, 4, 8].map(|at| u32::from_ne_bytes(header[at..at + 4].try_into().unwrap()));
        let mut payload = vec![0; size as usize];
        stream.read_exact(&mut payload).unwrap();
        let digits: String = payload.iter().map(|byte| format!("{byte:02x}")).collect();
        messages.push(format!("{code} {flags:x} {digits}"));
        let answer = match code {
            // GET_FEATURES: everything but VIRTIO_BLK_F_RO. GET_PROTOCOL_FEATURES: everything.
            1 => !(1u64 << 5),
            15 => u64::MAX,
            _ if flags & 8 != 0 => 0,
            _ => continue,
        };
        let header = [code, 5, 8].map(u32::to_ne_bytes).concat();
        stream.write_all(&[&header[..], &answer.to_ne_bytes()].concat()).unwrap();
    }
}

/// The names are those of the specification, "Front-end message types".
const MESSAGES: &[&str] = &[
    "1 1 ",                                                                                  // GET_FEATURES
    "15 1 ",                                                                                 // GET_PROTOCOL_FEATURES
    "16 1 2b92000000000000",                                                                 // SET_PROTOCOL_FEATURES
    "2 9 0008004000000000",                                                                  // SET_FEATURES
    "25 9 20000000010000000100000000",                                                       // SET_CONFIG
    "2 9 000a004001000000",                                                                  // SET_FEATURES
    "37 9 00000000000000000000100000000000000001000000000000000000007f00000000000000000000", // ADD_MEM_REG
    "8 9 0000000008000000",                                                                  // SET_VRING_NUM
    "9 9 000000000000000000100000007f000000300000007f000000200000007f00000000000000000000",  // SET_VRING_ADDR
    "13 9 0000000000000000",                                                                 // SET_VRING_CALL
    "12 9 0000000000000000",                                                                 // SET_VRING_KICK
    "10 9 0000000000000000",                                                                 // SET_VRING_BASE
    "18 9 0000000001000000",                                                                 // SET_VRING_ENABLE
    "3 9 ",                                                                                  // SET_OWNER
];
