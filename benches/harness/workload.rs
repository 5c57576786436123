/// What a load generator does.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// `WORKLOADS` selects by it.
    pub id: &'static str,
    pub name: &'static str,
    /// Writes instead of reads.
    pub write: bool,
    /// Random offsets instead of sequential ones.
    pub random: bool,
    /// Bytes of one request.
    pub bytes: usize,
    /// Requests in flight on each queue.
    pub depth: usize,
    /// Each has a thread of its own in the front end.
    pub queues: usize,
}

pub const RANDOM_READ: Workload = Workload {
    id: "randread-32",
    name: "random read, 4 KiB, depth 32",
    write: false,
    random: true,
    bytes: 4096,
    depth: 32,
    queues: 1,
};
pub const RANDOM_WRITE: Workload =
    Workload { id: "randwrite-32", name: "random write, 4 KiB, depth 32", write: true, ..RANDOM_READ };
pub const SINGLE_READ: Workload =
    Workload { id: "randread-1", name: "random read, 4 KiB, depth 1", depth: 1, ..RANDOM_READ };
pub const SINGLE_WRITE: Workload =
    Workload { id: "randwrite-1", name: "random write, 4 KiB, depth 1", depth: 1, ..RANDOM_WRITE };
pub const SEQUENTIAL_READ: Workload = Workload {
    id: "seqread-16",
    name: "sequential read, 128 KiB, depth 16",
    random: false,
    bytes: 128 << 10,
    depth: 16,
    ..RANDOM_READ
};
pub const SEQUENTIAL_WRITE: Workload =
    Workload { id: "seqwrite-16", name: "sequential write, 128 KiB, depth 16", write: true, ..SEQUENTIAL_READ };
