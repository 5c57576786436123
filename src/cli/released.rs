//! Tests that command lines and JSON of released versions go on working.
//!
//! Each file in `released/` describes what one version offered, a line for each thing, with its properties. Today's
//! program must offer all of them. `WRITE_RELEASED=NAME` in the environment writes such a file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{env, fs};

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, Command, CommandFactory};
use serde_json::{Value, json, to_value};

use super::{Cli, benchmark, combinations, drive, node, replica, volume};
use admin::replica_status::{CopyStatus, LocalCopyState, ReplicaStatus};
use admin::snapshots::{CloneStatus, SnapshotList, SnapshotStatus};
use block_io::throttle::IoLimits;
use keys::cluster::verification::{KeyFinding, KeyReport};
use keys::names::{KEY_FORM_CLEAR, KEY_FORM_WRAPPED};
use manager::copies::deletable::{Blocks, Members, OldCopy};
use manager::copies::leftovers::{Judged, Verdict};
use model::FailureMode;

/// What is no longer offered on purpose.
const CHANGED: &[(&str, &str)] = &[
    // Machines with more queues could not start.
    ("serve --queues", "default 16"),
    // No disk answered quickly enough for this to poll. docs/upgrade.md names it.
    ("serve --poll-us", "default 50"),
    // No scrub found the rot of a served disk. docs/upgrade.md names it.
    ("serve --scrub-every", "default never"),
    // This made a disk without the copies that it asks for.
    ("beside volume create d --size 1G --no-encryption", "--member"),
    ("beside volume create d --size 1G --key file:k --tls-cert c --tls-key k --tls-ca a", "--member"),
    // The second release said this, and all others say `healed`. docs/upgrade.md names it.
    ("volume verify --json .found.outcome", "repaired"),
];

#[test]
fn command_lines_and_json_of_released_versions_still_work() {
    let mut today = Offers::default();
    today.add_command(&mut Cli::command(), "");
    for (command, documents) in printed() {
        documents.iter().for_each(|json| today.add_json(json, command));
    }
    if let Some(name) = env::var_os("WRITE_RELEASED") {
        today.write(&folder().join(name).with_extension("txt"));
    }
    let mut missing = Vec::new();
    let files: Vec<PathBuf> = fs::read_dir(folder()).unwrap().map(|file| file.unwrap().path()).collect();
    assert!(files.len() >= 2, "there are files for the first two versions");
    for file in files {
        let (name, text) = (file.file_name().unwrap().display(), fs::read_to_string(&file).unwrap());
        for line in text.lines() {
            let (offer, properties) = line.split_once(": ").unwrap();
            // Most releases have the same command lines, and it takes long to try all options beside one.
            let found = today.0.entry(offer.to_owned()).or_insert_with(|| match offer.strip_prefix(BESIDE) {
                Some(line) => accepted_beside(line),
                None => BTreeSet::new(),
            });
            let lost = properties.split(", ").filter(|property| !is_offered(property, found));
            let lost = lost.filter(|property| !CHANGED.contains(&(offer, property)));
            missing.extend(lost.map(|property| format!("{name}: {offer}: {property}")));
        }
    }
    assert!(missing.is_empty(), "what earlier versions offered is gone:\n{}", missing.join("\n"));
}

#[test]
fn renamed_value_of_an_enumeration_is_noticed() {
    let mut today = Offers::default();
    today.add_json(&json!({"outcome": "mended", "name": "a"}), "");
    assert!(!is_offered("repaired", &today.0[".outcome"]));
    assert!(is_offered("text", &today.0[".name"]));
}

/// Whether something has a property, or one that includes it.
fn is_offered(property: &str, today: &BTreeSet<String>) -> bool {
    match property {
        _ if today.contains(property) => true,
        HIDDEN => true,
        "command" | "optional" | "repeatable" | "switch" => false,
        // Only an argument without effect is hidden, and it needs no default.
        _ if property.starts_with("default ") => today.contains(HIDDEN),
        _ => today.contains(ANY_TEXT),
    }
}

/// What a version offers, and the properties of each.
#[derive(Default)]
struct Offers(BTreeMap<String, BTreeSet<String>>);

impl Offers {
    fn add(&mut self, offer: &str, property: impl Into<String>) {
        self.0.entry(offer.to_owned()).or_default().insert(property.into());
    }

    fn add_command(&mut self, command: &mut Command, path: &str) {
        let arguments: Vec<Arg> = command.get_arguments().cloned().collect();
        let mut position = 0;
        for argument in &arguments {
            for alias in argument.get_all_aliases().unwrap_or_default() {
                self.add_argument(command, argument, vec![format!("--{alias}")], path);
            }
            let words = match argument.get_long() {
                Some(name) => vec![format!("--{name}")],
                None => {
                    position += 1;
                    vec![String::from("a"); position]
                }
            };
            self.add_argument(command, argument, words, path);
        }
        for subcommand in command.get_subcommands_mut().filter(|command| command.get_name() != "help") {
            let names: Vec<String> =
                [subcommand.get_name()].into_iter().chain(subcommand.get_all_aliases()).map(str::to_owned).collect();
            for name in names {
                let path = format!("{path} {name}").trim_start().to_owned();
                self.add(&path, "command");
                self.add_command(subcommand, &path);
            }
        }
    }

    /// `words` is the option, or a word for each argument up to this one.
    fn add_argument(&mut self, command: &mut Command, argument: &Arg, mut words: Vec<String>, path: &str) {
        let name = match argument.get_long() {
            Some(_) => format!("{path} {}", words[0]),
            None => format!("{path} <{}>", words.len()),
        };
        if !argument.is_required_set() {
            self.add(&name, "optional");
        }
        if argument.is_hide_set() {
            self.add(&name, HIDDEN);
        }
        if matches!(argument.get_action(), ArgAction::Append) {
            self.add(&name, "repeatable");
        }
        if !argument.get_action().takes_values() {
            self.add(&name, "switch");
            return;
        }
        for default in argument.get_default_values() {
            self.add(&name, format!("default {}", default.to_str().unwrap()));
        }
        // Some defaults depend on other options, so that only the help has them.
        let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        let default = help.split_once("[default: ").and_then(|(_, rest)| rest.split_once(']'));
        if let Some((default, _)) = default.filter(|(default, _)| !default.contains(' ')) {
            self.add(&name, format!("default {default}"));
        }
        let last = words.pop().unwrap();
        let mut is_accepted = |value: &str| {
            let value = if argument.get_long().is_some() { format!("{last}={value}") } else { value.to_owned() };
            let words = ["sealblk"].into_iter().chain(words.iter().map(String::as_str)).chain([value.as_str()]);
            let result = command.try_get_matches_from_mut(words);
            !result.is_err_and(|error| matches!(error.kind(), ErrorKind::ValueValidation | ErrorKind::InvalidValue))
        };
        let kind = KINDS.iter().find(|(value, _)| is_accepted(value)).map(|(_, kind)| *kind);
        if let Some(kind) = kind {
            self.add(&name, kind);
        }
        if kind != Some(ANY_TEXT) {
            VALUES.iter().filter(|value| is_accepted(value)).for_each(|value| self.add(&name, *value));
        }
    }

    fn write(&self, file: &Path) {
        let beside = combinations::lines().map(|line| (format!("{BESIDE}{line}"), accepted_beside(line)));
        let mut offers = self.0.clone();
        offers.extend(beside.filter(|(_, accepted)| !accepted.is_empty()));
        let line = |(offer, properties): (String, BTreeSet<String>)| {
            format!("{offer}: {}\n", properties.into_iter().collect::<Vec<_>>().join(", "))
        };
        fs::write(file, offers.into_iter().map(line).collect::<String>()).unwrap();
    }

    /// Adds the names in a JSON document with the types of their values, and the words that a value can be.
    fn add_json(&mut self, value: &Value, path: &str) {
        match value {
            Value::Object(members) => {
                members.iter().for_each(|(name, value)| self.add_json(value, &format!("{path}.{name}")));
            }
            Value::Array(elements) => elements.iter().for_each(|value| self.add_json(value, &format!("{path}[]"))),
            Value::String(text) if ENUMERATIONS.iter().any(|name| path.ends_with(name)) => self.add(path, text),
            Value::String(_) => self.add(path, "text"),
            Value::Number(_) => self.add(path, "number"),
            Value::Bool(_) => self.add(path, "boolean"),
            Value::Null => {}
        }
    }
}

/// The options that can be added to a command line.
fn accepted_beside(line: &str) -> BTreeSet<String> {
    combinations::others(line, true).into_iter().map(|name| format!("--{name}")).collect()
}

/// Examples of everything that commands print in JSON. `docs/reference/json.md` is made from them, too.
pub fn printed() -> Vec<(&'static str, Vec<Value>)> {
    let states = [
        LocalCopyState::InSync,
        LocalCopyState::Behind,
        LocalCopyState::Removed,
        LocalCopyState::Unknown,
        LocalCopyState::Failed,
    ];
    let copy = |state| CopyStatus { volume: uuid::Uuid::nil(), name: "a".parse().ok(), view: 1, state, connections: 1 };
    let copies = states.into_iter().map(copy).collect();
    let replica = ReplicaStatus {
        certificate_files: None,
        drives: drive::list::tests::example_drives(),
        unused_mounts: vec!["a".to_owned()],
        drive_fault: Some("a".to_owned()),
        nodes: vec!["a".to_owned()],
        certificate_seconds: 1,
        free_bytes: Some(1),
        refused_version: Some("a".to_owned()),
        copies,
    };
    let mut old = OldCopy::without_view(uuid::Uuid::nil(), None);
    old.state = model::CopyState::Superseded;
    let verdicts = [
        Verdict::Old { copy: old, members: Members::Gone },
        Verdict::Old { copy: old, members: Members::Complete(Blocks::Intact) },
        Verdict::Empty,
        Verdict::Unknown("a".to_owned()),
    ];
    let judged = |verdict| Judged {
        volume: uuid::Uuid::nil(),
        former: None,
        name: "a".parse().ok(),
        allocated_bytes: Some(1),
        verdict,
    };
    let replica = replica::status::as_json(&replica, Some(&verdicts.map(judged)));
    let finding = |form| KeyFinding { secret: "a".to_owned(), form, problem: Some("lost".to_owned()) };
    let volume_keys = vec![finding(KEY_FORM_CLEAR), finding(KEY_FORM_WRAPPED)];
    let keys = KeyReport { namespace: "a".to_owned(), rotation_unfinished: true, old_namespace_keys: 1, volume_keys };
    let needed_by = Some(vec![CloneStatus { volume: uuid::Uuid::nil(), name: "a".to_owned(), filled_bytes: Some(1) }]);
    let name = "a".parse().unwrap();
    let snapshot = SnapshotStatus { name, taken_s: 1, size_bytes: 1, changed_bytes: Some(1), deleted: true, needed_by };
    let snapshots =
        SnapshotList { snapshots: vec![snapshot], merging_bytes: Some(1), merge_obstacle: Some("a".to_owned()) };
    let [scrub, verify] = volume::scrub::tests::json();
    let mut outputs = vec![
        ("benchmark --json ", vec![benchmark::tests::json()]),
        ("drive list --json ", vec![drive::list::tests::json()]),
        ("key verify --json ", vec![to_value(keys).unwrap()]),
        ("node list --json ", vec![node::list::tests::json()]),
        ("replica status --json ", vec![serde_json::from_str(&replica).unwrap()]),
        ("status --json ", vec![super::status::report::tests::json()]),
        ("volume gc --json ", vec![volume::gc::tests::json()]),
        ("volume info --json ", volume::info::tests::json()),
        ("volume list --all --json ", vec![volume::list_all::tests::json()]),
        ("volume list --json ", vec![volume::list::tests::json()]),
        ("volume scrub --json ", scrub),
        ("volume snapshots --json ", vec![to_value(snapshots).unwrap()]),
        ("volume status --json ", volume::status::tests::json()),
        ("volume status --json ", settings_in_status()),
        ("volume verify --json ", verify),
    ];
    outputs.extend(super::backup::tests::printed());
    outputs
}

/// The parts of a volume's status that only some settings give.
fn settings_in_status() -> Vec<Value> {
    let modes = [FailureMode::Hard, FailureMode::Soft, FailureMode::AlwaysOn, FailureMode::AtLeast(2)];
    let some = Some(1);
    let limits = IoLimits { iops: some, iops_burst: some, bandwidth: some, bandwidth_burst: some, burst_ms: some };
    modes.map(|mode| json!({"failure_mode": mode, "class": "a", "device": {"limits": limits}})).into()
}

fn folder() -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "src", "cli", "released"].iter().collect()
}

/// Before a command line to which options are added.
const BESIDE: &str = "beside ";

/// Members of JSON documents whose values are one of a few words.
pub const ENUMERATIONS: &[&str] = &[
    ".cipher",
    ".condition",
    ".failure_mode",
    ".form",
    ".guarantee",
    ".kind",
    ".operation",
    ".outcome",
    ".source",
    ".state",
];

const HIDDEN: &str = "hidden";
const ANY_TEXT: &str = "any text";

/// Values that only some kinds of options take.
const KINDS: &[(&str, &str)] = &[(ANY_TEXT, ANY_TEXT), ("node-a.example", "any name"), ("node-a", "any label")];

/// Values in all forms that the other options take.
const VALUES: &[&str] = &[
    "0",
    "1",
    "16",
    "64",
    "512",
    "4096",
    "64K",
    "64k",
    "1M",
    "10G",
    "2T",
    "0s",
    "100ms",
    "30s",
    "5m",
    "2h",
    "7d",
    "90d",
    "a/b",
    "a=b:1",
    "a=[::1]:1,zone=eu-1a",
    "a,10.0.0.1,::1",
    "file:a/b",
    "kubernetes:a/b",
    "etcd:https://a:1,https://b:2",
    "etcd:http://127.0.0.1:1",
    "127.0.0.1:0",
    "[::]:8443",
    "suspend",
    "error",
    "hard",
    "soft",
    "alwayson",
    "auto",
    "io-uring",
    "threads",
    "inline",
    "6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11",
];
