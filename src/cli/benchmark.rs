//! `sealblk benchmark`: how fast this machine encrypts.

use std::fmt::Write;

use clap::Args;
use serde::Serialize;

use super::{CliError, output, usage};
use crypto::benchmark::{self, Operation, Throughput};
use crypto::xts::Implementation;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct BenchmarkArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "  \
  sealblk benchmark
  sealblk benchmark --json";

/// Runs `sealblk benchmark`.
pub fn run(args: &BenchmarkArgs) -> Result<(), CliError> {
    let measurements = benchmark::run()?;
    let text = if args.json { as_json(&measurements) } else { for_people(&measurements) };
    output::print(&text)
}

/// What `benchmark --json` prints.
#[derive(Serialize)]
struct Report {
    results: Vec<Line>,
}

/// One measurement. `unit` is the size of a sector in bytes.
#[derive(Serialize)]
struct Line {
    unit: usize,
    operation: &'static str,
    bytes_per_second: u64,
}

fn as_json(measurements: &[Throughput]) -> String {
    let line = |measurement: &Throughput| Line {
        unit: measurement.unit,
        operation: name(measurement.operation),
        bytes_per_second: measurement.bytes_per_second as u64,
    };
    let report = Report { results: measurements.iter().map(line).collect() };
    output::json_line(&report)
}

fn for_people(measurements: &[Throughput]) -> String {
    let fastest = Implementation::available()[0];
    let mut text = format!("AES-256-XTS ({fastest}) in memory, one core, by processor time:\n");
    for measurement in measurements {
        let _ = writeln!(
            text,
            "  sectors of {:4} bytes  {}  {:8.1} MiB/s",
            measurement.unit,
            name(measurement.operation),
            measurement.bytes_per_second / f64::from(1 << 20),
        );
    }
    text
}

fn name(operation: Operation) -> &'static str {
    match operation {
        Operation::Encrypt => "encrypt",
        Operation::Decrypt => "decrypt",
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn json() -> serde_json::Value {
        serde_json::from_str(&as_json(&MEASUREMENTS)).unwrap()
    }

    const MEASUREMENTS: [Throughput; 2] = [
        Throughput { unit: 512, operation: Operation::Encrypt, bytes_per_second: 1048576.9 },
        Throughput { unit: 4096, operation: Operation::Decrypt, bytes_per_second: 2097152.0 },
    ];

    #[test]
    fn json_format_is_pinned() {
        let expected = concat!(
            r#"{"results":[{"unit":512,"operation":"encrypt","bytes_per_second":1048576},"#,
            r#"{"unit":4096,"operation":"decrypt","bytes_per_second":2097152}]}"#,
            "\n"
        );
        assert_eq!(as_json(&MEASUREMENTS), expected);
    }

    #[test]
    fn table_has_one_line_per_measurement() {
        let text = for_people(&MEASUREMENTS);
        assert!(text.contains("sectors of  512 bytes  encrypt       1.0 MiB/s\n"), "{text}");
        assert!(text.contains("sectors of 4096 bytes  decrypt       2.0 MiB/s\n"), "{text}");
    }
}
