//! Tests of which options can be given together.
//!
//! clap ignores a `requires` if the required option conflicts with one that was given: `volume create DIR --member ...`
//! once made a disk without copies. It does not ignore a required group. So `requires` names a group wherever the
//! required option has conflicts, and these tests try every option in every way to use a command.

use std::cell::RefCell;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, CommandFactory, FromArgMatches};

use super::{Cli, Command, serve, usage};
use manager::VolumeOptions;

/// A way to use a command, and the options that are refused beside it.
struct Way {
    line: &'static str,
    refused: &'static [&'static str],
}

const WAYS: &[Way] = &[
    Way {
        line: "volume create d --size 1G --no-encryption",
        refused: &[
            "key",
            "namespace-key",
            "member",
            "force",
            "raw",
            "view",
            "failure-mode",
            "lease",
            "name",
            "class",
            "writer",
            "tls-cert",
            "tls-key",
            "tls-ca",
            "tls-crl",
            "etcd-cert",
            "etcd-key",
        ],
    },
    Way {
        line: "volume create d --size 1G --key file:k --tls-cert c --tls-key k --tls-ca a",
        refused: &[
            "force",
            "raw",
            "no-encryption",
            "member",
            "view",
            "failure-mode",
            "lease",
            "name",
            "class",
            "writer",
            "etcd-cert",
            "etcd-key",
        ],
    },
    Way {
        line: "volume create --size 1G --key file:k --view file:v --member a=b:1 --tls-cert c --tls-key k --tls-ca a",
        refused: &["force", "raw", "no-encryption", "device", "etcd-cert", "etcd-key"],
    },
    Way {
        line: "volume create --view kubernetes:a/b --tls-cert c --tls-key k --tls-ca a",
        refused: &["force", "raw", "device", "failure-mode", "lease", "writer", "member", "etcd-cert", "etcd-key"],
    },
    Way {
        line: "serve d --socket s --key file:k",
        refused: &[
            "backup-freeze",
            "backup-thaw",
            "mounted",
            "must-replace",
            "no-encryption",
            "take-over",
            "volume",
            "id",
            "root",
            "node",
            "one-node",
            "moves",
            "peer-timeout",
            "below-min",
            "scrub-repair",
            "tls-cert",
            "tls-key",
            "tls-ca",
            "tls-crl",
            "etcd-cert",
            "etcd-key",
        ],
    },
    Way {
        line: "serve d --socket s --key file:k --tls-cert c --tls-key k --tls-ca a",
        refused: &[
            "backup-freeze",
            "backup-thaw",
            "mounted",
            "must-replace",
            "no-encryption",
            "take-over",
            "volume",
            "id",
            "root",
            "node",
            "one-node",
            "moves",
            "peer-timeout",
            "below-min",
            "scrub-repair",
            "etcd-cert",
            "etcd-key",
        ],
    },
    Way {
        line: "serve d --socket s --key file:k --view file:v --tls-cert c --tls-key k --tls-ca a",
        refused: &[
            "backup-freeze",
            "backup-thaw",
            "mounted",
            "must-replace",
            "no-encryption",
            "volume",
            "id",
            "root",
            "read-only",
            "on-full",
            "scrub-repair",
            "etcd-cert",
            "etcd-key",
        ],
    },
    Way {
        line: "serve --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 --socket s --key file:k --view file:v --tls-cert c \
               --tls-key k --tls-ca a",
        refused: &[
            "backup-freeze",
            "backup-thaw",
            "mounted",
            "must-replace",
            "no-encryption",
            "volume",
            "on-full",
            "scrub-repair",
            "etcd-cert",
            "etcd-key",
        ],
    },
    Way {
        line: "serve --volume kubernetes:a/b --socket s --tls-cert c --tls-key k --tls-ca a",
        refused: &[
            "backup-freeze",
            "backup-thaw",
            "mounted",
            "must-replace",
            "id",
            "view",
            "read-only",
            "on-full",
            "below-min",
            "scrub-repair",
            "etcd-cert",
            "etcd-key",
        ],
    },
    Way {
        line: "serve d@a --socket s --key file:k --view file:v --tls-cert c --tls-key k --tls-ca a",
        refused: &[
            "backup-freeze",
            "backup-thaw",
            "mounted",
            "must-replace",
            "no-encryption",
            "volume",
            "id",
            "on-full",
            "take-over",
            "one-node",
            "moves",
            "peer-timeout",
            "below-min",
            "scrub-every",
            "scrub-repair",
            "fill-after",
            "resync-rate-max",
            "resync-rate-min",
            "etcd-cert",
            "etcd-key",
        ],
    },
    Way { line: "replica --root d --listen 127.0.0.1:1 --tls-cert c --tls-key k --tls-ca a", refused: &[] },
    Way {
        line: "controller --tls-cert c --tls-key k",
        refused: &["node-authority", "node-account", "service-account", "tool-accounts", "tls-secret"],
    },
    Way {
        line: "controller --tls-secret a/b --service-name c --node-authority a/b --node-account a/b --service-account a/b",
        refused: &["tls-cert", "tls-key"],
    },
    Way { line: "key generate", refused: &["wrapped-only"] },
    Way { line: "key verify a", refused: &[] },
    Way { line: "volume status d", refused: &["volume", "id", "etcd-cert", "etcd-key"] },
    Way { line: "volume status --volume kubernetes:a/b", refused: &["watch", "view", "id", "etcd-cert", "etcd-key"] },
    Way {
        line: "volume status --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 --view file:v",
        refused: &["volume", "etcd-cert", "etcd-key"],
    },
    Way {
        line: "volume salvage --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 --view file:v --tls-cert c --tls-key k --tls-ca a",
        refused: &["etcd-cert", "etcd-key"],
    },
    Way { line: "volume set d --iops 1", refused: &["yes"] },
    Way {
        line: "volume replicate d --key file:k --member a=b:1 --view file:v --tls-cert c --tls-key k --tls-ca a",
        refused: &["copies", "no-encryption", "etcd-cert", "etcd-key"],
    },
    Way { line: "disk add a --size 1G", refused: &["failure-mode", "force", "source-key"] },
    Way {
        line: "disk add a --size 1G --member a=b:1",
        refused: &["copies", "device", "force", "no-copies", "source-key"],
    },
    Way { line: "disk add a --size 1G --copies 3", refused: &["device", "force", "member", "no-copies", "source-key"] },
    Way { line: "disk attach a --key file:k", refused: &["from", "no-encryption"] },
    Way { line: "disk add a --from b", refused: &["device", "failure-mode", "force"] },
    Way {
        line: "volume clone d@a n --key file:k",
        refused: &["no-encryption", "tls-cert", "tls-key", "tls-ca", "tls-crl", "etcd-cert", "etcd-key"],
    },
    Way {
        line: "volume fill d",
        refused: &["yes", "tls-cert", "tls-key", "tls-ca", "tls-crl", "etcd-cert", "etcd-key"],
    },
    Way { line: "volume scrub d", refused: &["trust"] },
    Way {
        line: "volume import d f --no-encryption",
        refused: &["key", "namespace-key", "tls-cert", "tls-key", "tls-ca", "tls-crl", "etcd-cert", "etcd-key"],
    },
    Way { line: "volume resize d 1G", refused: &["tls-cert", "tls-key", "tls-ca", "tls-crl", "etcd-cert", "etcd-key"] },
    Way { line: "volume delete d", refused: &["tls-cert", "tls-key", "tls-ca", "tls-crl", "etcd-cert", "etcd-key"] },
    Way {
        line: "volume delete d --view file:v --without-key --tls-cert c --tls-key k --tls-ca a",
        refused: &["key", "no-encryption", "etcd-cert", "etcd-key"],
    },
    Way { line: "replica clean d --view file:v", refused: &["etcd-cert", "etcd-key"] },
    Way { line: "tls bootstrap d --node a", refused: &[] },
    Way { line: "tls request d --name a", refused: &[] },
];

/// Command lines that mix two ways to use a command, and what their error names.
const INCOMPLETE: &[(&str, &str)] = &[
    ("volume create d --size 1G --no-encryption --member a=b:1", "'[DIR]' cannot be used with '--member"),
    ("volume create d --size 1G --no-encryption --failure-mode hard", "--member"),
    ("serve d --socket s --key file:k --root r", "--id"),
    ("serve --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 --socket s --key file:k --read-only", "--view"),
    ("controller --tls-cert c --tls-key k --node-authority a/b", "--node-account"),
];

#[test]
fn options_that_contradict_others_are_refused() {
    for Way { line, refused } in WAYS {
        parse(line, &[]).unwrap_or_else(|error| panic!("{line}: {error}"));
        let (mut found, mut expected) = (others(line, false), refused.to_vec());
        found.sort_unstable();
        expected.sort_unstable();
        assert_eq!(found, expected, "{line}");
    }
}

#[test]
fn errors_name_the_missing_option() {
    for (line, missing) in INCOMPLETE {
        let error = parse(line, &[]).expect_err(line);
        let sentence = usage::sentence(&error);
        assert!(sentence.contains(missing), "{line}: {sentence}");
    }
}

/// A command line for each way to use a command.
pub fn lines() -> impl Iterator<Item = &'static str> {
    WAYS.iter().map(|way| way.line)
}

/// The options that are accepted, or refused, beside those of a command line.
pub fn others(line: &str, accepted: bool) -> Vec<String> {
    let command = Cli::command();
    let words = line.split_whitespace().take_while(|word| !word.starts_with('-'));
    let command = words.fold(&command, |command, word| command.find_subcommand(word).unwrap_or(command));
    let is_in_line = |name: &str| line.split_whitespace().any(|word| word.strip_prefix("--") == Some(name));
    let options = command.get_arguments().filter_map(|option| Some((option, option.get_long()?)));
    let others =
        options.filter(|(option, name)| !is_in_line(name) && with_some_value(line, option).is_ok() == accepted);
    let names =
        others.flat_map(|(option, name)| option.get_all_aliases().unwrap_or_default().into_iter().chain([name]));
    names.map(str::to_owned).collect()
}

/// Parses the line with one more option, and the first of `VALUES` that fits it.
fn with_some_value(line: &str, option: &Arg) -> Result<(), clap::Error> {
    let name = format!("--{}", option.get_long().expect("it has a name"));
    if !matches!(option.get_action(), ArgAction::Set | ArgAction::Append) {
        return parse(line, &[&name]);
    }
    let is_of_value =
        |error: &clap::Error| matches!(error.kind(), ErrorKind::ValueValidation | ErrorKind::InvalidValue);
    let mut tried = VALUES.iter().map(|value| parse(line, &[&name, value]));
    tried
        .find(|result| !result.as_ref().is_err_and(is_of_value))
        .unwrap_or_else(|| panic!("{name}: add a value to VALUES"))
}

fn parse(line: &str, more: &[&str]) -> Result<(), clap::Error> {
    let words = ["sealblk"].into_iter().chain(line.split_whitespace()).chain(more.iter().copied());
    let matches = PARSER.with_borrow_mut(|parser| parser.try_get_matches_from_mut(words))?;
    match Cli::from_arg_matches(&matches)?.command {
        // These rules depend on what the argument names, on a host without defaults.
        Command::Serve(args) => match serve::Request::of(*args, VolumeOptions::default()) {
            Ok(_) => Ok(()),
            Err(error) => Err(clap::Error::raw(ErrorKind::ArgumentConflict, error)),
        },
        _ => Ok(()),
    }
}

thread_local! {
    /// The parser, which takes far longer to build than to use.
    static PARSER: RefCell<clap::Command> = RefCell::new(Cli::command());
}

/// At least one value for every option.
const VALUES: &[&str] = &[
    "1",
    "512",
    "600",
    "64K",
    "1G",
    "1s",
    "5m",
    "10d",
    "a",
    "a/b",
    "a=b:1",
    "/a",
    "daily=7",
    "file:a",
    "kubernetes:a/b",
    "error",
    "io-uring",
    "soft",
    "take",
    "on",
    "127.0.0.1:1",
    "6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11",
    // A SHA-256.
    "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
];
