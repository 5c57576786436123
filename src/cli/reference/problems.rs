//! The page of the problems and warnings of `sealblk status`.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Command;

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

/// Many remedies are put together outside the catalog, so this reads their source.
#[test]
fn each_remedy_names_a_command_and_options_that_exist() {
    let program = super::program();
    let mut checked = 0;
    for source in sources_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/control/health/src")) {
        let text = fs::read_to_string(&source).unwrap();
        for start in ["\"sealblk ", "`sealblk ", "| sealblk ", "& sealblk ", "-- sealblk "] {
            for rest in text.split(start).skip(1) {
                let line = rest.split(['"', '`', '#', ';', '|', '&', ')', '\n']).next().unwrap();
                check_words(&program, line).unwrap_or_else(|word| panic!("{word} in `{line}`, in {source:?}"));
                checked += 1;
            }
        }
    }
    assert!(checked > 100, "only {checked} remedies were found");
}

/// Returns the first word of a command line that is no subcommand or option. A placeholder may be any subcommand.
fn check_words<'a>(program: &Command, line: &'a str) -> Result<(), &'a str> {
    let mut command = program;
    for word in line.split_whitespace().filter(|word| *word != "--help") {
        if let Some(option) = word.strip_prefix("--") {
            let name = option.split(['=', '{']).next().unwrap();
            command.get_arguments().find(|argument| argument.get_long() == Some(name)).ok_or(word)?;
        } else if command.has_subcommands() && word.starts_with('{') {
            return Ok(());
        } else if command.has_subcommands() {
            command = command.find_subcommand(word).ok_or(word)?;
        }
    }
    Ok(())
}

fn sources_in(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { sources_in(&path) } else { vec![path] }).collect()
}
