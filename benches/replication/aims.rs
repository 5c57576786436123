//! Whether three copies reach their aims, when they are served on a host with a copy. The median of the rounds decides.

use super::harness::load::Flushing;
use super::harness::statistics::Spread;
use super::kind::Kind;
use super::table::Table;

/// One aim in one row, and what was measured.
pub struct Verdict {
    /// The disk and the load.
    pub case: String,
    pub aim: String,
    /// None if the figure cannot be measured on this machine.
    finding: Option<Finding>,
}

/// A measured figure, and whether it reaches its aim.
struct Finding {
    figure: Spread,
    holds: bool,
}

impl Verdict {
    pub fn is_miss(&self) -> bool {
        self.finding.as_ref().is_some_and(|finding| !finding.holds)
    }
}

/// The verdicts on the aims of a table's row.
pub fn judge(table: &Table) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    let Some(series) = table.series.iter().find(|series| series.kind == Kind::ThreeCopies) else { return verdicts };
    if let Some(ratio_min) = table.row.ratio_min {
        let baseline = table.baseline();
        let ratio = series.ratio_to(baseline, |figures| figures.rate);
        verdicts.push(Verdict {
            case: table.title(),
            aim: format!("at least {ratio_min} of {}", baseline.kind.name()),
            finding: Some(Finding { figure: ratio, holds: ratio.median >= ratio_min }),
        });
    }
    if table.row.workload.write && table.row.flushing == Flushing::Never {
        verdicts.push(Verdict {
            case: table.title(),
            aim: format!("under {FLUSHES_BOUND} flushes/s on each copy"),
            finding: series.flushes().map(|figure| Finding { figure, holds: figure.median < FLUSHES_BOUND }),
        });
    }
    if table.row.workload.write
        && let Some(before) = table.series.iter().find(|series| series.kind == Kind::Before)
    {
        let ratio = series.ratio_to(before, |figures| figures.cpu_us);
        verdicts.push(Verdict {
            case: table.title(),
            aim: "at most 1.1 of the CPU time before".to_owned(),
            finding: Some(Finding { figure: ratio, holds: ratio.median <= 1.1 }),
        });
    }
    verdicts
}

pub fn print(verdicts: &[Verdict]) {
    if !verdicts.is_empty() {
        println!("\nAims of {}:\n", Kind::ThreeCopies.name());
    }
    for Verdict { case, aim, finding } in verdicts {
        let result = match finding {
            Some(Finding { figure, holds: true }) => format!("holds   {figure:.2}"),
            Some(Finding { figure, holds: false }) => format!("MISSED  {figure:.2}"),
            None => "unknown".to_owned(),
        };
        println!("  {case:58} {aim:33} {result}");
    }
}

/// The flushes a second that the guest has not asked for should stay below this on each copy.
const FLUSHES_BOUND: f64 = 10.0;
