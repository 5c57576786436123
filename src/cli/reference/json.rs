//! The page of JSON output, from serialized values of the types that the commands print.

use std::collections::{BTreeMap, BTreeSet};

use clap::Command;
use serde_json::Value;

use super::markdown::{Page, code_list};
use super::{full_name, visible_commands};
use crate::cli::released::{ENUMERATIONS, printed};

/// Writes `json.md`.
pub fn page(program: &Command) -> Page {
    let mut outputs: BTreeMap<String, Fields> = BTreeMap::new();
    for (command, documents) in printed() {
        let fields = outputs.entry(format!("sealblk {}", command.trim_end())).or_default();
        for document in &documents {
            fields.add("", document);
        }
    }
    for command in visible_commands(program) {
        let line = format!("{} --json", full_name(command));
        let prints_json = command.get_arguments().any(|argument| argument.get_long() == Some("json"));
        assert!(!prints_json || outputs.contains_key(&line), "add an example of `{line}` to `released::printed`");
    }

    let mut page = Page::new("JSON output");
    page.paragraph(INTRODUCTION);
    page.code("sh", EXAMPLE);
    page.paragraph(RULES);
    for (line, fields) in outputs {
        page.heading(2, line.trim_end_matches(" --json"));
        page.table(["field", "value", "meaning"], &fields.rows());
    }
    page
}

/// The fields in a command's output by their paths, each with the types or words that were seen as its value.
#[derive(Default)]
struct Fields(BTreeMap<String, BTreeSet<String>>);

impl Fields {
    /// Adds a value, and everything that the value contains.
    fn add(&mut self, path: &str, value: &Value) {
        match value {
            Value::Object(members) => {
                for (name, member) in members {
                    self.add(&format!("{path}.{name}"), member);
                }
            }
            Value::Array(elements) => {
                let path = if path.is_empty() { ".[]".to_owned() } else { format!("{path}[]") };
                for element in elements {
                    self.add(&path, element);
                }
            }
            Value::String(word) if is_enumeration(path) => self.note(path, &code_list([format!("\"{word}\"")])),
            Value::String(_) => self.note(path, "string"),
            Value::Number(_) => self.note(path, "number"),
            Value::Bool(_) => self.note(path, "boolean"),
            Value::Null => self.note(path, "null"),
        }
    }

    fn note(&mut self, path: &str, kind: &str) {
        self.0.entry(path.to_owned()).or_default().insert(kind.to_owned());
    }

    fn rows(self) -> Vec<[String; 3]> {
        let mut rows = Vec::new();
        for (path, kinds) in self.0 {
            rows.push([format!("`{path}`"), Vec::from_iter(kinds).join(", "), meaning(&path).to_owned()]);
        }
        rows
    }
}

/// What the field at a path means.
fn meaning(path: &str) -> &'static str {
    let lines = include_str!("json_fields.txt").lines().filter_map(|line| line.split_once(' '));
    let fitting = lines.filter(|(end, _)| path.ends_with(end)).max_by_key(|(end, _)| end.len());
    let Some((_, text)) = fitting else { panic!("add the meaning of `{path}` to json_fields.txt") };
    text
}

/// Whether the value at a path is one of a few words.
fn is_enumeration(path: &str) -> bool {
    ENUMERATIONS.iter().any(|name| path.ends_with(name))
}

const INTRODUCTION: &str = "\
Scripts should read the output of `--json`. Its names and values stay the same in later releases, which may add fields.
The text that commands print for people can change.

This page gives each field as a path for `jq`, in which `[]` stands for every element of an array. For example, this prints
the state of each copy of a disk:";

const EXAMPLE: &str = "sealblk disk status vm-7 --json | jq -r '.members[] | .node + \" \" + .state'";

const RULES: &str = "\
A field that does not apply is absent or `null`: a disk without copies has no `members`, for example. The end of a name
gives the unit: `_bytes`, `_seconds` or `_s`, `_ms`, `_us` and `_ns`. `disk scrub`, `volume verify` and
`disk status --watch` print one JSON document on each line.";
