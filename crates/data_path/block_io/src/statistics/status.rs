//! The statistics of a disk in the form in which other processes read them.

use serde::{Deserialize, Serialize};

use super::Latencies;
use crate::throttle::IoLimits;

/// The status of a disk, as reported by the process that serves the volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceStatus {
    /// The volume's id.
    pub volume: String,
    /// The volume's PVC as NAMESPACE/NAME. Without a PVC, the volume's folder, or its id on a node without a copy.
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "claim")]
    pub pvc: Option<PvcRef>,
    /// Size of the disk in bytes.
    pub size_bytes: u64,
    /// Space in bytes that the copy on this node takes. None if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocated_bytes: Option<u64>,
    /// The origin, if the volume is a clone that is not filled yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<OriginStatus>,
    /// Whether sectors are encrypted.
    pub encrypted: bool,
    /// The id of the process that serves it.
    pub process: u32,
    /// The virtual machine that is connected.
    pub machine: Option<Machine>,
    /// How many times a virtual machine has connected.
    pub connections: u64,
    /// The rate limits for the virtual machine.
    #[serde(default)]
    pub limits: IoLimits,
    /// What its queues have done since the process started.
    pub activity: Activity,
    /// What keeps a guest from the disk. A process of 0.9.0 does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hindrance: Option<Hindrance>,
}

/// A guest that is refused, or whose requests make no progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hindrance {
    /// Completes a sentence about the guest.
    pub reason: String,
    /// The id of the process that was refused; 0 if not known.
    pub process: i32,
}

/// The source of the sectors that a clone lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginStatus {
    /// DISK@NAME, or the path of an image.
    pub name: String,
    pub size_bytes: u64,
    /// The clone holds all data below this offset.
    pub filled_bytes: u64,
    /// Whether the fill runs.
    pub filling: bool,
    /// Why the last read of the origin or the last step of the fill has failed.
    pub trouble: Option<String>,
    /// The offset of a read that has met a damaged block of the origin, until the fill has passed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged_at: Option<u64>,
}

/// The PersistentVolumeClaim of a cluster that a volume is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PvcRef {
    pub namespace: String,
    pub name: String,
}

/// A connected virtual machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Its name, or that of its program. Empty if not known, as in another container.
    pub name: String,
    /// The id of its process; 0 if not known.
    pub process: i32,
    /// Seconds since it has connected.
    pub seconds: u64,
    /// True from the end of its connection until its last writes are durable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_left: bool,
    /// True if it keeps the record of its requests in flight, without which it cannot go on with another process.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_requests: bool,
    /// True while it is moving to another host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_migrating: bool,
}

/// What the queues of a disk have done in some time. Counters only grow, until the process ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// The length of the period in microseconds.
    pub elapsed_us: u64,
    /// Queues that run now.
    pub queues: usize,
    /// Requests that have begun and not ended now.
    pub in_flight: u64,
    pub read: Requests,
    pub write: Requests,
    pub flush: Requests,
    /// Discards and zeroes.
    pub discard: Requests,
    /// Where the time of all requests went, measured for some of them.
    pub time: TimeSpent,
}

/// Requests of one kind that have ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requests {
    /// How long each took: upper bounds in nanoseconds, with the number of requests.
    pub latencies: Latencies,
    /// The sum of those times.
    pub total_ns: u64,
    /// Bytes of those that succeeded.
    pub bytes: u64,
    /// How many failed.
    pub failed: u64,
}

/// Where requests spend their time, in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeSpent {
    /// With the disk, or with the copies of a replicated volume.
    pub storage_ns: u64,
    /// Being encrypted or decrypted.
    pub cipher_ns: u64,
    /// Waiting for the thread of their queue, which works on others.
    pub queue_ns: u64,
    /// Waiting for room on a full disk.
    pub room_ns: u64,
    /// Waiting in the ring because of a rate limit. This time is not part of the latency.
    #[serde(default)]
    pub limit_ns: u64,
}

impl Activity {
    /// What happened after `earlier`. If the process has been replaced meanwhile, what happened since its start.
    pub fn since(&self, earlier: &Activity) -> Activity {
        if earlier.elapsed_us > self.elapsed_us {
            return self.clone();
        }
        Activity {
            elapsed_us: self.elapsed_us - earlier.elapsed_us,
            queues: self.queues,
            in_flight: self.in_flight,
            read: self.read.since(&earlier.read),
            write: self.write.since(&earlier.write),
            flush: self.flush.since(&earlier.flush),
            discard: self.discard.since(&earlier.discard),
            time: TimeSpent {
                storage_ns: self.time.storage_ns.saturating_sub(earlier.time.storage_ns),
                cipher_ns: self.time.cipher_ns.saturating_sub(earlier.time.cipher_ns),
                queue_ns: self.time.queue_ns.saturating_sub(earlier.time.queue_ns),
                room_ns: self.time.room_ns.saturating_sub(earlier.time.room_ns),
                limit_ns: self.time.limit_ns.saturating_sub(earlier.time.limit_ns),
            },
        }
    }

    /// Each kind of request, with its name.
    pub fn kinds(&self) -> [(&'static str, &Requests); 4] {
        [("read", &self.read), ("write", &self.write), ("flush", &self.flush), ("discard", &self.discard)]
    }

    /// The requests of all kinds together.
    pub fn all(&self) -> Requests {
        let mut all = Requests::default();
        for (_, one) in self.kinds() {
            all.latencies.add(&one.latencies);
            all.total_ns = all.total_ns.saturating_add(one.total_ns);
            all.bytes = all.bytes.saturating_add(one.bytes);
            all.failed = all.failed.saturating_add(one.failed);
        }
        all
    }

    /// Converts a count in this period to a rate per second.
    pub fn rate(&self, number: u64) -> f64 {
        number as f64 * 1e6 / self.elapsed_us.max(1) as f64
    }

    /// How many requests were in progress on average (Little's law).
    pub fn depth(&self) -> f64 {
        self.rate(self.all().total_ns) / 1e9
    }
}

impl Requests {
    fn since(&self, earlier: &Requests) -> Requests {
        Requests {
            latencies: self.latencies.since(&earlier.latencies),
            total_ns: self.total_ns.saturating_sub(earlier.total_ns),
            bytes: self.bytes.saturating_sub(earlier.bytes),
            failed: self.failed.saturating_sub(earlier.failed),
        }
    }
}

impl TimeSpent {
    /// The name of each component, and its share of the time from 0 to 1. `storage` is the name for the disk or the
    /// copies.
    pub fn shares(&self, storage: &'static str) -> [(&'static str, f64); 5] {
        let parts = [
            (storage, self.storage_ns),
            ("encryption", self.cipher_ns),
            ("busy queue", self.queue_ns),
            ("full disk", self.room_ns),
            ("limit", self.limit_ns),
        ];
        let all: f64 = parts.iter().map(|(_, time)| *time as f64).sum();
        parts.map(|(place, time)| (place, if all > 0.0 { time as f64 / all } else { 0.0 }))
    }
}
