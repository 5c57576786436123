use super::harness::workload::{RANDOM_READ, RANDOM_WRITE, SEQUENTIAL_READ, SEQUENTIAL_WRITE, SINGLE_READ, Workload};

pub const WORKLOADS: [Workload; 7] = [
    RANDOM_READ,
    RANDOM_WRITE,
    SINGLE_READ,
    Workload { id: "randread-2q", name: "random read, 4 KiB, 2 queues of depth 32", queues: 2, ..RANDOM_READ },
    Workload { id: "randwrite-2q", name: "random write, 4 KiB, 2 queues of depth 32", queues: 2, ..RANDOM_WRITE },
    SEQUENTIAL_READ,
    SEQUENTIAL_WRITE,
];
