//! The front end of libblkio with one queue, connected to a vhost-user-blk socket.

use std::path::Path;

use blkio::{Blkio, Blkioq};

use super::harness::Outcome;
use super::harness::guest_memory::Buffer;
use super::harness::random::Random;

/// A connection, and the bytes that all its writes have.
pub struct FrontEnd {
    pub queue: Blkioq,
    pub buffer: Buffer,
    // The last: it holds the memory of the buffer.
    _driver: Blkio,
}

impl FrontEnd {
    pub fn connect(socket: &Path, bytes: usize) -> Outcome<Self> {
        let told = |error: blkio::Error| format!("{}: {}", socket.display(), error.message());
        let mut driver = Blkio::new("virtio-blk-vhost-user").map_err(told)?;
        driver.set_str("path", socket.to_str().ok_or("a path that is not UTF-8")?).map_err(told)?;
        driver.connect().map_err(told)?;
        let queue = driver.start().map_err(told)?.queues.remove(0);
        let region = driver.alloc_mem_region(bytes.next_multiple_of(1 << 20)).map_err(told)?;
        driver.map_mem_region(&region).map_err(told)?;
        let mut buffer = Buffer { start: region.addr, bytes };
        buffer.fill(&mut Random::new(1));
        Ok(Self { queue, buffer, _driver: driver })
    }
}
