//! The metrics of what `sealblk status` has found.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::family::{Families, Labels, Value};
use crate::proof::{Guarantee, State};
use crate::status::report::Report;

/// The part of a status that does not change with each look.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusSummary {
    pub findings: Vec<Finding>,
    /// The name of each warning that is not accepted.
    pub warnings: Vec<String>,
    pub proofs: BTreeMap<Guarantee, BTreeMap<State, u64>>,
}

/// A problem in the status.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Finding {
    pub kind: String,
    pub subject: String,
}

impl StatusSummary {
    pub fn of(report: &Report) -> StatusSummary {
        let mut summary = StatusSummary::default();
        for finding in report.problems.iter().chain(&report.remarks) {
            match finding.kind {
                Some(kind) => summary.findings.push(Finding { kind: kind.name(), subject: finding.subject.clone() }),
                None => summary.warnings.push(finding.code.clone()),
            }
        }
        for row in &report.proofs {
            *summary.proofs.entry(row.guarantee).or_default().entry(row.proof.state()).or_default() += 1;
        }
        summary
    }
}

/// Writes the families of the status.
pub(super) fn encode(status: &StatusSummary, families: &mut Families<'_>) -> fmt::Result {
    let findings =
        status.findings.iter().cloned().map(|Finding { kind, subject }| vec![("kind", kind), ("subject", subject)]);
    families.gauge(
        "status_findings",
        "The problems of one kind that `sealblk status` finds with a subject",
        None,
        counted(findings),
    )?;
    let warnings = status.warnings.iter().map(|code| vec![("code", code.clone())]);
    families.gauge(
        "status_warnings",
        "The warnings of `sealblk status` that are not accepted",
        None,
        counted(warnings),
    )?;
    let mut proofs = Vec::new();
    for (guarantee, states) in &status.proofs {
        for (state, count) in states {
            proofs
                .push((vec![("guarantee", guarantee.to_string()), ("state", state.to_string())], Value::Gauge(*count)));
        }
    }
    families.gauge(
        "status_proofs",
        "The disks, or the site, for which a guarantee has a state",
        None,
        proofs.into_iter(),
    )
}

/// A sample for each set of labels, which says how often the set occurs.
fn counted(all: impl Iterator<Item = Labels>) -> impl Iterator<Item = (Labels, Value)> {
    let mut counts = BTreeMap::new();
    for labels in all {
        *counts.entry(labels).or_default() += 1;
    }
    counts.into_iter().map(|(labels, count)| (labels, Value::Gauge(count)))
}
