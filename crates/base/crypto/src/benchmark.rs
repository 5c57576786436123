//! Measures how fast this machine encrypts, for `sealblk benchmark`.
//!
//! Rates are per second of CPU time. Measured by wall-clock time, the CPU of a busy host would look slow.

use std::hint::black_box;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use super::xts::{Xts, XtsError, XtsKey, XtsKeyError};

pub use super::xts::Direction as Operation;

/// The throughput of one operation on one core.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Throughput {
    /// Bytes in a data unit: 512 or 4096.
    pub unit: usize,
    pub operation: Operation,
    pub bytes_per_second: f64,
}

#[derive(Debug, thiserror::Error)]
pub enum BenchmarkError {
    #[error(transparent)]
    Key(#[from] XtsKeyError),
    #[error(transparent)]
    Cipher(#[from] XtsError),
}

/// Measures the fastest implementation for about a second each: 512 and 4096-byte units, encrypt
/// and decrypt, 64 KiB batches in place, on the calling thread.
pub fn run() -> Result<Vec<Throughput>, BenchmarkError> {
    measure(WARM_UP, MEASURED)
}

fn measure(warm_up: Duration, measured: Duration) -> Result<Vec<Throughput>, BenchmarkError> {
    let key = XtsKey::generate()?;
    let xts = Xts::new(&key)?;
    let mut batch = vec![0; BATCH_BYTES];
    let mut measurements = Vec::new();
    for unit in [512, 4096] {
        for operation in [Operation::Encrypt, Operation::Decrypt] {
            let mut throughput = |limit| {
                batches_per_second(limit, || {
                    xts.apply_in_place(operation, black_box(&mut batch), unit, 0);
                })
            };
            throughput(warm_up);
            measurements.push(Throughput {
                unit,
                operation,
                bytes_per_second: throughput(measured) * BATCH_BYTES as f64,
            });
        }
    }
    Ok(measurements)
}

/// Runs batches until `limit` has elapsed. Returns the number of batches per second of this thread's CPU time.
fn batches_per_second(limit: Duration, mut run: impl FnMut()) -> f64 {
    let start = Instant::now();
    let used_before = processor_time();
    let mut batches = 0u64;
    loop {
        // Run several batches per clock read, so that reading the clock costs next to nothing.
        for _ in 0..BATCHES_BETWEEN_LOOKS {
            run();
        }
        batches += BATCHES_BETWEEN_LOOKS;
        if start.elapsed() >= limit {
            let used = processor_time().saturating_sub(used_before);
            // Some kernels count processor time in ticks.
            if !used.is_zero() {
                return batches as f64 / used.as_secs_f64();
            }
        }
    }
}

/// The CPU time that this thread has used.
fn processor_time() -> Duration {
    let used = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(used.tv_sec as u64, used.tv_nsec as u32)
}

const BATCH_BYTES: usize = 64 * 1024;
const BATCHES_BETWEEN_LOOKS: u64 = 16;
const WARM_UP: Duration = Duration::from_millis(200);
const MEASURED: Duration = Duration::from_millis(800);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_without_the_processor_does_not_count() {
        // By elapsed time, at most 20 batches a second.
        let rate = batches_per_second(Duration::ZERO, || std::thread::sleep(Duration::from_millis(50)));
        assert!(rate > 20.0, "{rate}");
    }

    #[test]
    fn benchmark_covers_both_directions_and_unit_sizes() {
        let brief = Duration::from_millis(2);
        let measurements = measure(brief, brief).unwrap();
        let kinds: Vec<_> =
            measurements.iter().map(|measurement| (measurement.unit, measurement.operation.to_string())).collect();
        let named = |unit, operation: &str| (unit, operation.to_string());
        assert_eq!(
            kinds,
            [named(512, "encrypt"), named(512, "decrypt"), named(4096, "encrypt"), named(4096, "decrypt"),]
        );
        for measurement in measurements {
            let rate = measurement.bytes_per_second;
            assert!(rate.is_finite() && rate > 0.0, "{measurement:?}");
        }
    }
}
