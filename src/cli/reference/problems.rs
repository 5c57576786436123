//! The page of the problems and warnings of `sealblk status`.

use super::markdown::Page;
use health::problem::CATALOG;

/// Writes `problems.md`.
pub fn page() -> Page {
    let mut problems = Vec::new();
    let mut warnings = Vec::new();
    for entry in CATALOG {
        let code = format!("`{}`", entry.code());
        match entry.kind {
            Some(kind) => problems.push([code, format!("`{}`", kind.name()), entry.meaning.to_owned()]),
            None => warnings.push([code, entry.meaning.to_owned()]),
        }
    }
    let mut page = Page::new("Problems and warnings");
    page.paragraph(INTRODUCTION);
    page.heading(2, "Warnings");
    page.table(["code", "meaning"], &warnings);
    page.heading(2, "Problems");
    page.table(["code", "kind", "meaning"], &problems);
    page
}

const INTRODUCTION: &str = "\
[`sealblk status`](../failures/README.md#see-what-is-wrong) gives these reasons for a guarantee that is not proven. Its JSON has the code and the kind
of each, and the alert `SealblkStatusBad` has the kind.";
