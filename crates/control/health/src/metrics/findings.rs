//! The metric of the problems that `sealblk status` has found.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::family::{Families, Value};

/// A problem in the status. Its description is left out, as that may change with each look.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Finding {
    pub kind: String,
    pub subject: String,
}

/// Writes the family of the findings.
pub(super) fn encode(findings: &[Finding], families: &mut Families<'_>) -> fmt::Result {
    let mut counts = BTreeMap::new();
    for finding in findings {
        *counts.entry(finding).or_default() += 1;
    }
    let samples = counts.into_iter().map(|(Finding { kind, subject }, count)| {
        (vec![("kind", kind.clone()), ("subject", subject.clone())], Value::Gauge(count))
    });
    families.gauge(
        "status_findings",
        "The problems of one kind that `sealblk status` finds with a subject",
        None,
        samples,
    )
}
