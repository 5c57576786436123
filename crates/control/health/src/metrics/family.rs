//! Writes a family of metrics: its description, and a value for each set of labels.

use std::fmt::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::exemplar::Exemplar;
use prometheus_client::registry::Unit;

use block_io::statistics::Requests;

/// Writes families of metrics, one after the other.
pub struct Families<'a>(pub DescriptorEncoder<'a>);

/// The names and values of the labels of one sample. The encoder escapes the values.
pub type Labels = Vec<(&'static str, String)>;

/// A path as the value of a label. Bytes that are not UTF-8 are written as `\xFC`: Prometheus would drop one of two
/// series whose labels are equal.
pub fn path_label(path: &Path) -> String {
    let mut text = String::new();
    for chunk in path.as_os_str().as_bytes().utf8_chunks() {
        text += chunk.valid();
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02X}");
        }
    }
    text
}

/// A value of a family.
pub enum Value {
    Gauge(u64),
    /// A gauge of a time, in nanoseconds.
    Duration(u64),
    Count(u64),
    /// A sum of times, in nanoseconds.
    Time(u64),
    Latencies(Requests),
}

impl Families<'_> {
    /// Writes a family with its description and its samples.
    pub fn add(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<Unit>,
        kind: MetricType,
        mut samples: impl Iterator<Item = (Labels, Value)>,
    ) -> fmt::Result {
        let mut metrics = self.0.encode_descriptor(name, help, unit.as_ref(), kind)?;
        samples.try_for_each(|(labels, value)| value.encode(metrics.encode_family(&labels)?))
    }

    /// Writes a family of gauges.
    pub fn gauge(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<Unit>,
        samples: impl Iterator<Item = (Labels, Value)>,
    ) -> fmt::Result {
        self.add(name, help, unit, MetricType::Gauge, samples)
    }
}

impl Value {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let none = None::<&Exemplar<Labels, f64>>;
        match self {
            Value::Gauge(number) => encoder.encode_gauge(number),
            Value::Duration(nanoseconds) => encoder.encode_gauge(&seconds(*nanoseconds)),
            Value::Count(number) => encoder.encode_counter(number, none),
            Value::Time(nanoseconds) => encoder.encode_counter(&seconds(*nanoseconds), none),
            Value::Latencies(requests) => {
                let all = requests.latencies.count();
                let mut before = 0;
                let mut buckets = Vec::new();
                for power in BOUNDS {
                    let bound_ns = 1000 << power;
                    let up_to = requests.latencies.up_to(bound_ns);
                    buckets.push((seconds(bound_ns), up_to - before));
                    before = up_to;
                }
                buckets.push((f64::INFINITY, all - before));
                encoder.encode_histogram::<Labels>(seconds(requests.total_ns), all, &buckets, None)
            }
        }
    }
}

fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

/// The bounds of a histogram's buckets, as exponents: 2^4 µs to 2^24 µs, that is 16 µs to 17 s.
const BOUNDS: std::ops::RangeInclusive<u32> = 4..=24;
