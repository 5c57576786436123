//! What a disk is doing, as `sealblk volume status` shows it.

use std::fmt::Write;
use std::time::Duration;

use crate::cli::{duration, size};
use block_io::statistics::{Activity, DeviceStatus, OriginStatus, Requests};
use block_io::throttle::IoLimits;
use manager::words::counted;
use model::Origin;

/// Describes a disk, its virtual machine, and the activity in `lately`. `storage` is the word for where the sectors go:
/// "disk" or "copies".
pub fn for_people(device: &DeviceStatus, lately: &Activity, storage: &'static str) -> String {
    let mut text = String::new();
    let encryption = if device.encrypted { "encrypted" } else { "NOT ENCRYPTED" };
    let _ =
        writeln!(text, "size          {}, {encryption}, process {}", size::rounded(device.size_bytes), device.process);
    text += &origin(device.origin.as_ref());
    if let Some(limits) = limits(&device.limits) {
        let _ = writeln!(text, "limits        {limits}");
    }
    let Some(machine) = &device.machine else {
        text += "VM            none is connected\n";
        return text;
    };
    let name = if machine.name.is_empty() { "unknown" } else { &machine.name };
    let process = if machine.process == 0 { String::new() } else { format!(" (process {})", machine.process) };
    let since = duration::rounded(machine.seconds);
    let queues = counted(lately.queues, "queue");
    let _ = writeln!(text, "VM            {name}{process}, connected for {since}, {queues}");
    let _ = writeln!(text, "in progress   {} requests, {:.1} on average", lately.in_flight, lately.depth());
    if lately.all().latencies.count() == 0 {
        text += "requests      none ended in the last second\n";
        return text;
    }
    let _ = writeln!(text, "time spent    {}", time_spent(lately, storage));
    let _ =
        writeln!(text, "\n{:12}  {:>10} {:>12} {:>9} {:>9} {:>9}", "", "requests/s", "bytes/s", "p50", "p99", "max");
    for (name, requests) in lately.kinds().into_iter().filter(|(_, requests)| requests.latencies.count() > 0) {
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|part| latency(requests, part));
        let number = lately.rate(requests.latencies.count());
        let bytes = bandwidth(lately, requests);
        let _ = writeln!(text, "{name:12}  {number:10.0} {bytes:>12} {p50:>9} {p99:>9} {max:>9}");
        if requests.failed > 0 {
            let _ = writeln!(
                text,
                "{:12}  {} of them FAILED: see the log of process {}",
                "", requests.failed, device.process
            );
        }
    }
    text
}

/// Describes the origin of a clone. Empty for a volume without one.
pub fn origin(origin: Option<&OriginStatus>) -> String {
    let Some(origin) = origin else { return String::new() };
    let percent = size::percent(origin.filled_bytes, origin.size_bytes);
    let filling = if origin.filling { ", filling" } else { "" };
    let mut text = format!("origin        {}, filled to {percent} %{filling}\n", origin.name);
    if let Some(trouble) = &origin.trouble {
        let _ = writeln!(text, "    {trouble}");
    }
    text
}

/// The status of a clone's origin as its record tells it, while no process serves the clone.
pub fn stored_origin(origin: &Origin) -> OriginStatus {
    OriginStatus {
        name: origin.source.to_string(),
        size_bytes: origin.size_bytes,
        filled_bytes: origin.filled_bytes,
        filling: false,
        trouble: None,
        damaged_at: None,
    }
}

/// Formats the limits of a disk, such as `1000 requests/s (3000 for 60s), 100 MiB/s`. `None` if there are none.
pub fn limits(limits: &IoLimits) -> Option<String> {
    let burst_time = limits.burst_time();
    let mut parts = Vec::new();
    if let Some(iops) = limits.iops {
        parts.push(match limits.iops_burst {
            Some(burst) => format!("{iops} requests/s ({burst} for {burst_time:?})"),
            None => format!("{iops} requests/s"),
        });
    }
    if let Some(bandwidth) = limits.bandwidth.map(size::rounded) {
        parts.push(match limits.bandwidth_burst.map(size::rounded) {
            Some(burst) => format!("{bandwidth}/s ({burst} for {burst_time:?})"),
            None => format!("{bandwidth}/s"),
        });
    }
    if parts.is_empty() { None } else { Some(parts.join(", ")) }
}

/// Lists where the time of requests went, the largest share first.
pub fn time_spent(lately: &Activity, storage: &'static str) -> String {
    let mut shares = lately.time.shares(storage);
    shares.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    let shown = shares.iter().filter(|(_, share)| *share >= 0.005);
    let shown: Vec<String> = shown.map(|(place, share)| format!("{place} {:.0} %", share * 100.0)).collect();
    if shown.is_empty() { "not measured yet".to_owned() } else { shown.join(", ") }
}

/// Formats a quantile of the latencies: the time within which this part of the requests has ended.
pub fn latency(requests: &Requests, part: f64) -> String {
    match requests.latencies.quantile(part) {
        None => "-".to_owned(),
        Some(time) if time < Duration::from_millis(1) => format!("{} µs", time.as_micros()),
        Some(time) if time < Duration::from_secs(1) => format!("{:.1} ms", time.as_secs_f64() * 1e3),
        Some(time) => format!("{:.1} s", time.as_secs_f64()),
    }
}

/// Formats the bytes a second that these requests have transferred.
pub fn bandwidth(lately: &Activity, requests: &Requests) -> String {
    if requests.bytes == 0 { "-".to_owned() } else { size::rounded(lately.rate(requests.bytes) as u64) }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use admin::testing::device;

    pub fn example_origin() -> OriginStatus {
        let (name, trouble) = ("golden@v1".to_owned(), Some("node-a does not answer".to_owned()));
        OriginStatus { name, size_bytes: 1000, filled_bytes: 639, filling: true, trouble, damaged_at: Some(639) }
    }

    #[test]
    fn status_shows_the_origin_and_its_trouble() {
        let text =
            for_people(&DeviceStatus { origin: Some(example_origin()), ..device() }, &Activity::default(), "disk");
        assert!(
            text.contains("\norigin        golden@v1, filled to 63 %, filling\n    node-a does not answer\n"),
            "{text}"
        );
    }

    #[test]
    fn status_shows_latencies_and_where_the_time_goes() {
        let text = r#"{"elapsed_us":2000000,"queues":4,"in_flight":3,
            "read":{"latencies":[[128000,198],[2048000,2]],"total_ns":24000000,"bytes":819200,"failed":0},
            "write":{"latencies":[[256000,2]],"total_ns":500000,"bytes":8192,"failed":1},
            "flush":{"latencies":[],"total_ns":0,"bytes":0,"failed":0},
            "discard":{"latencies":[],"total_ns":0,"bytes":0,"failed":0},
            "time":{"storage_ns":800,"cipher_ns":150,"queue_ns":50,"room_ns":0,"limit_ns":1000}}"#;
        let lately = serde_json::from_str(text).unwrap();
        let text = for_people(&device(), &lately, "disk");
        for line in [
            "size          10 GiB, encrypted, process 812",
            "VM            vm-1 (process 900), connected for 2 hours, 4 queues",
            "time spent    limit 50 %, disk 40 %, encryption 8 %, busy queue 2 %",
            "read                 100      400 KiB    128 µs    128 µs    2.0 ms",
            "              1 of them FAILED: see the log of process 812",
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line:?} is not in\n{text}");
        }
        assert!(!text.contains("flush"), "{text}");
        assert!(!text.contains("limits"), "{text}");
        let idle = for_people(&device(), &Activity::default(), "disk");
        assert!(idle.contains("none ended in the last second"), "{idle}");
    }

    #[test]
    fn status_shows_limits_and_bursts() {
        let (iops, iops_burst, bandwidth) = (Some(1000), Some(3000), Some(100 << 20));
        let set = IoLimits { iops, iops_burst, bandwidth, ..IoLimits::default() };
        let text = for_people(&DeviceStatus { limits: set, machine: None, ..device() }, &Activity::default(), "disk");
        assert!(text.contains("\nlimits        1000 requests/s (3000 for 60s), 100 MiB/s\n"), "{text}");
    }
}
