//! Back ends beside each other: each round gives every workload to every back end, in an order that changes from round to
//! round. The machine drifts, so what counts is the ratio within a round.

use super::guest_memory::has_huge_pages;
use super::load::Sample;
use super::rounds::order;
use super::scratch::Scratch;
use super::statistics::Spread;
use super::workload::Workload;
use super::{Outcome, machine};

/// What to compare, and for how long.
pub struct Comparison<'a> {
    pub title: &'a str,
    /// Names of the back ends. The first is the baseline of all ratios.
    pub backends: Vec<&'a str>,
    pub workloads: &'a [Workload],
    pub rounds: usize,
    /// Length of each measurement.
    pub seconds: f64,
    /// Size of each disk in bytes.
    pub size: u64,
    pub scratch: &'a Scratch,
}

/// The least rate that one back end should reach in each workload, as a multiple of another's. The median decides.
pub struct Aim {
    /// The index of the back end that is judged.
    pub backend: usize,
    /// The index of the back end that it is compared with.
    pub baseline: usize,
    pub ratio_min: f64,
}

impl Comparison<'_> {
    /// Measures with `run`, which takes the index of a back end, and prints medians over the rounds with the smallest and
    /// the largest.
    pub fn run(&self, run: impl Fn(usize, &Workload) -> Outcome<Sample>) -> Outcome<()> {
        self.run_with_aims(&[], run)
    }

    /// Does what [`run`](Self::run) does, and prints whether each aim holds.
    pub fn run_with_aims(&self, aims: &[Aim], run: impl Fn(usize, &Workload) -> Outcome<Sample>) -> Outcome<()> {
        let mut samples = vec![vec![Vec::with_capacity(self.rounds); self.backends.len()]; self.workloads.len()];
        for round in 0..self.rounds {
            eprintln!("  round {} of {}", round + 1, self.rounds);
            for (workload, samples) in self.workloads.iter().zip(&mut samples) {
                for index in order(self.backends.len(), round) {
                    samples[index].push(run(index, workload)?);
                    if workload.write {
                        // Otherwise the kernel writes this data to the disk while the next back end is measured.
                        self.scratch.sync()?;
                    }
                }
            }
        }
        self.print(&samples);
        for aim in aims {
            self.print_verdicts(aim, &samples);
        }
        Ok(())
    }

    fn print_verdicts(&self, aim: &Aim, samples: &[Vec<Vec<Sample>>]) {
        let Aim { backend, baseline, ratio_min } = *aim;
        println!("\nAim ({}): at least {ratio_min} of {}", self.backends[backend], self.backends[baseline]);
        for (workload, samples) in self.workloads.iter().zip(samples) {
            let rounds = samples[backend].iter().zip(&samples[baseline]);
            let ratio = Spread::of(rounds.map(|(own, other)| own.operations / other.operations));
            let verdict = if ratio.median >= ratio_min { "holds" } else { "MISSED" };
            println!("  {:44} {verdict:7} {ratio:.2}", workload.name);
        }
    }

    /// `samples` are by workload, back end and round.
    fn print(&self, samples: &[Vec<Vec<Sample>>]) {
        println!(
            "\n{} on {} ({}): {} rounds of {} s, disks of {} MiB, {} pages; {}, Linux {}",
            self.title,
            if self.scratch.tmpfs { "tmpfs" } else { "disk" },
            self.scratch.place().display(),
            self.rounds,
            self.seconds,
            self.size >> 20,
            if has_huge_pages() { "huge" } else { "ordinary" },
            machine::processor(),
            machine::kernel(),
        );
        for (workload, samples) in self.workloads.iter().zip(samples) {
            println!("\n{} ({})", workload.name, workload.id);
            for (name, own) in self.backends.iter().zip(samples) {
                let (unit, scale) = if workload.bytes > 64 << 10 {
                    ("MiB/s", workload.bytes as f64 / f64::from(1 << 20))
                } else {
                    ("kop/s", 1e-3)
                };
                let rate = Spread::of(own.iter().map(|sample| sample.operations * scale));
                let latency = Spread::of(own.iter().map(|sample| sample.p50_us));
                let cpu = Spread::of(own.iter().map(|sample| sample.cpu_per_gib));
                let ratio = |value: fn(&Sample) -> f64| {
                    Spread::of(samples[0].iter().zip(own).map(|(first, own)| value(own) / value(first)))
                };
                println!(
                    "  {name:27} {rate:7.1} {unit}  p50 {latency:7.1} us  {:5.2} CPU s/GiB  this/first: speed {:.2}, p50 {:.2}",
                    cpu.median,
                    ratio(|sample| sample.operations),
                    ratio(|sample| sample.p50_us),
                );
            }
        }
    }
}
