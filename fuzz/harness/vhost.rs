//! An untrusted front end.

use std::fs::File;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use vmm_sys_util::eventfd::EventFd;
use vmm_sys_util::sock_ctrl_msg::ScmSocket;

use super::session::FrontendConnection;
use crate::Disk;
use block_io::EngineKind;
use block_io::adaptive_poll::AdaptivePoll;
use disk_format::{LockMode, SectorSize};
use volume::attachment::Attachment;
use volume::{Creation, Volume};

/// Sends the messages in `bytes` to a session, hangs up, and asserts that the session ends. Accepts them if the back end
/// has answered.
///
/// A message is three bytes (its code, a sum of the switches below, the length of its payload) and its payload. The
/// memory that the front end shares begins with `bytes`.
pub fn converse(bytes: &[u8]) -> bool {
    let Ok(FrontEnd { front, back, memory, event }) = FrontEnd::new(bytes) else { return false };
    let mut rest = bytes;
    for _ in 0..MESSAGES_MAX {
        let Some((&[code, switches, length], after)) = rest.split_first_chunk() else { break };
        let payload = &after[..after.len().min(length.into())];
        rest = &after[payload.len()..];
        let flags = 1 | u32::from(switches & NEED_REPLY);
        let size = if switches & WRONG_LENGTH == 0 { payload.len() as u32 } else { u32::from(switches) << 6 };
        let head = [code.into(), flags, size].map(u32::to_ne_bytes).concat();
        let descriptors: Vec<RawFd> =
            [(EVENT, event.as_raw_fd()), (MEMORY, memory.as_raw_fd()), (MORE, event.as_raw_fd())]
                .into_iter()
                .filter_map(|(switch, descriptor)| (switches & switch != 0).then_some(descriptor))
                .collect();
        let message = [&head[..], payload].concat();
        if front.send_with_fds(&[&message[..]], &descriptors).is_err() {
            break;
        }
    }
    if front.shutdown(Shutdown::Write).is_err() {
        return false;
    }
    let mut connection = FrontendConnection::new(back, DISK.clone(), AdaptivePoll::new(Duration::ZERO));
    while connection.as_mut().is_ok_and(|connection| matches!(connection.handle(), Ok(Some(_)))) {}
    drop(connection);
    DISK.reset();
    let mut answer = [0];
    // SAFETY: `answer` is live, and 1 byte long.
    let received = unsafe { libc::recv(front.as_raw_fd(), answer.as_mut_ptr().cast(), 1, libc::MSG_DONTWAIT) };
    assert!(
        received >= 0 || io::Error::last_os_error().kind() != io::ErrorKind::WouldBlock,
        "the session has not closed its socket"
    );
    received > 0
}

struct FrontEnd {
    front: UnixStream,
    back: UnixStream,
    memory: File,
    event: EventFd,
}

impl FrontEnd {
    fn new(bytes: &[u8]) -> io::Result<FrontEnd> {
        let (front, back) = UnixStream::pair()?;
        let memory = File::from(memfd_create("guest", MemfdFlags::CLOEXEC)?);
        memory.set_len(MEMORY_BYTES)?;
        memory.write_all_at(&bytes[..bytes.len().min(MEMORY_BYTES as usize)], 0)?;
        // Kicked once, so that a ring that starts reads its memory.
        let event = EventFd::new(libc::EFD_NONBLOCK)?;
        event.write(1)?;
        Ok(FrontEnd { front, back, memory, event })
    }
}

/// Two queues, over a volume of 1 MiB in the folder for temporary files.
static DISK: LazyLock<Arc<Disk>> = LazyLock::new(|| {
    let dir = std::env::temp_dir().join(format!("sealblk-fuzz-{}", std::process::id()));
    let creation = Creation { size_bytes: 1 << 20, sector_size: SectorSize::Bytes512, device: None };
    Volume::create(&dir, creation, None).expect("a new volume");
    let volume = Volume::open(&dir, None, LockMode::Exclusive).expect("the volume needs no key");
    let attachment = Attachment::new(volume, EngineKind::Inline, false).expect("an engine");
    // The files stay open without their names.
    std::fs::remove_dir_all(dir).expect("the folder is ours");
    Arc::new(Disk::new(Arc::new(attachment), "fuzz".parse().expect("a serial"), 2))
});

/// Answers to so many messages fit the socket's buffer: the front end reads none before it has sent all.
const MESSAGES_MAX: usize = 64;
const MEMORY_BYTES: u64 = 1 << 16;

/// The message carries an eventfd.
const EVENT: u8 = 1;
/// It carries the memory.
const MEMORY: u8 = 2;
/// It carries an eventfd after these.
const MORE: u8 = 4;
/// The back end has to acknowledge the message, as in the protocol.
const NEED_REPLY: u8 = 8;
/// The header announces a length that the payload does not have.
const WRONG_LENGTH: u8 = 16;

#[cfg(test)]
mod tests {
    use vhost::vhost_user::message::FrontendReq as Code;

    use super::*;

    #[test]
    fn seeds_are_up_to_date() {
        let protocol = (1u64 | 1 << 3 | 1 << 9 | 1 << 15).to_le_bytes();
        let features = (1u64 << 30 | 1 << 32).to_le_bytes();
        let negotiation = [
            message(Code::SET_OWNER, 0, &[]),
            message(Code::GET_FEATURES, 0, &[]),
            message(Code::GET_PROTOCOL_FEATURES, 0, &[]),
            message(Code::SET_PROTOCOL_FEATURES, 0, &protocol),
            message(Code::SET_FEATURES, NEED_REPLY, &features),
        ]
        .concat();
        let ring = |value: u32| [0u32.to_le_bytes(), value.to_le_bytes()].concat();
        let words = |words: &[u64]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
        let region = words(&[0, MEMORY_BYTES, 0x10000, 0]);
        let start = [
            message(Code::SET_VRING_NUM, NEED_REPLY, &ring(16)),
            message(Code::SET_VRING_BASE, NEED_REPLY, &ring(0)),
            message(Code::SET_VRING_ADDR, NEED_REPLY, &words(&[0, 0x11000, 0x13000, 0x12000, 0])),
            message(Code::SET_VRING_CALL, NEED_REPLY | EVENT, &words(&[0])),
            message(Code::SET_VRING_ERR, NEED_REPLY | EVENT, &words(&[0])),
            message(Code::SET_VRING_KICK, NEED_REPLY | EVENT, &words(&[0])),
            message(Code::SET_VRING_ENABLE, NEED_REPLY, &ring(1)),
        ]
        .concat();
        let end = [message(Code::SET_VRING_ENABLE, NEED_REPLY, &ring(0)), message(Code::GET_VRING_BASE, 0, &ring(0))]
            .concat();
        let table = message(Code::SET_MEM_TABLE, NEED_REPLY | MEMORY, &[words(&[1]), region.clone()].concat());
        let added = message(Code::ADD_MEM_REG, NEED_REPLY | MEMORY, &[words(&[0]), region.clone()].concat());
        let removed = message(Code::REM_MEM_REG, NEED_REPLY, &[words(&[0]), region].concat());
        let config = [
            message(Code::GET_QUEUE_NUM, 0, &[]),
            message(Code::GET_MAX_MEM_SLOTS, 0, &[]),
            message(Code::GET_CONFIG, 0, &[&[0, 0, 0, 0, 60, 0, 0, 0, 0, 0, 0, 0][..], &[0; 60]].concat()),
            message(Code::SET_CONFIG, NEED_REPLY, &[32, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1]),
        ]
        .concat();
        // The log of written pages lies in guest memory itself.
        let migration = [
            message(Code::SET_PROTOCOL_FEATURES, 0, &words(&[1 << 1 | 1 << 3])),
            message(Code::SET_LOG_BASE, MEMORY, &words(&[4096, 0])),
            message(Code::SET_FEATURES, NEED_REPLY, &words(&[1 << 26 | 1 << 30 | 1 << 32])),
            message(Code::SET_VRING_ADDR, NEED_REPLY, &words(&[1 << 32, 0x11000, 0x13000, 0x12000, 0x3000])),
            message(Code::SET_FEATURES, NEED_REPLY, &features),
        ]
        .concat();
        for (name, parts) in [
            ("table", [&negotiation, &table, &start, &end]),
            ("regions", [&negotiation, &added, &start, &removed]),
            ("migration", [&negotiation, &table, &start, &migration]),
            ("configuration", [&negotiation, &config, &table, &config]),
        ] {
            seeds::assert_seed("vhost", name, &parts.map(Vec::as_slice).concat());
        }
    }

    fn message(code: Code, switches: u8, payload: &[u8]) -> Vec<u8> {
        [&[code as u8, switches, payload.len() as u8], payload].concat()
    }
}
