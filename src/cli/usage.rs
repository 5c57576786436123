//! Errors about wrong usage, in one line: the mistake, a similar name, and the help to read. Also the examples at the
//! end of each help text.

use std::error::Error;
use std::ffi::OsString;

use clap::CommandFactory;
use clap::builder::{StyledStr, Styles};
use clap::error::{ContextKind, ContextValue};

use super::{Cli, one_line, similar_commands};

/// Shortens the parser's error to one sentence, and suggests a similar name if there is one.
pub fn sentence(error: &clap::Error) -> String {
    let message = error.render().to_string();
    let message = message.strip_prefix("error: ").unwrap_or(&message);
    let wrong = message.split("\n\n").next().unwrap_or_default();
    let mut wrong = one_line(&wrong.replace("the following required arguments were not provided:", "missing"));
    if let Some(cause) = error.source()
        && let Some(advice) = advice(cause)
        && let Some(start) = wrong.strip_suffix(&cause.to_string())
    {
        wrong = format!("{start}{advice}");
    }
    match meant(error) {
        Some(meant) => format!("{wrong}: did you mean {}?", one_line(&meant)),
        None => wrong,
    }
}

/// Replaces the error of a library's parser by advice on what to write. It goes by the error's text, as some errors
/// arrive only as text.
fn advice(cause: &(dyn Error + 'static)) -> Option<String> {
    let text = cause.to_string();
    let advice = match text.as_str() {
        _ if cause.is::<uuid::Error>() => "write a volume's id, such as 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11",
        "invalid digit found in string" | "cannot parse integer from empty string" => {
            "write a whole number, in digits only"
        }
        "number too large to fit in target type" => "the number is too large",
        "number too small to fit in target type" => "the number is too small",
        "invalid socket address syntax" => "write an IP address and a port, such as 0.0.0.0:7420 or [::]:7420",
        _ => {
            let (least, most) = text.split_once(" is not in ")?.1.split_once("..=")?;
            return Some(format!("write a number from {least} to {most}"));
        }
    };
    Some(advice.to_owned())
}

/// The options, subcommands or values with a similar name.
fn meant(error: &clap::Error) -> Option<String> {
    let commands = similar_commands::of(error);
    if !commands.is_empty() {
        return Some(alternatives(&commands));
    }
    let kinds = [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::SuggestedValue];
    kinds.into_iter().find_map(|kind| match error.get(kind)? {
        ContextValue::String(name) => Some(format!("'{name}'")),
        // The most similar one is the last.
        ContextValue::Strings(names) => Some(format!("'{}'", names.last()?)),
        _ => None,
    })
}

fn alternatives(names: &[String]) -> String {
    names.iter().map(|name| format!("'{name}'")).collect::<Vec<_>>().join(" or ")
}

/// Adds to a sentence about wrong usage which `--help` to read.
pub fn with_help(sentence: &str, arguments: impl Iterator<Item = OsString>) -> String {
    let end = if sentence.ends_with('?') { "" } else { "." };
    format!("{sentence}{end} See '{} --help'", command_of(arguments))
}

/// The command that a command line runs, such as `sealblk volume create`.
fn command_of(arguments: impl Iterator<Item = OsString>) -> String {
    let root = Cli::command();
    let (mut command, mut path) = (&root, root.get_name().to_owned());
    for word in arguments.skip(1) {
        let Some(subcommand) = word.to_str().and_then(|word| command.find_subcommand(word)) else { break };
        command = subcommand;
        path = format!("{path} {}", command.get_name());
    }
    path
}

/// Formats the examples at the end of a help text. Lines of more than 79 characters would break on a small terminal.
pub fn examples(lines: &str) -> StyledStr {
    let header = Styles::styled().get_header().to_owned();
    StyledStr::from(format!("{header}Examples:{header:#}\n{lines}"))
}

#[cfg(test)]
mod tests {
    use clap::{Command, Parser};

    use super::*;

    fn complaint(line: &str) -> String {
        let arguments = || line.split(' ').map(OsString::from);
        let error = Cli::try_parse_from(arguments()).err().unwrap();
        with_help(&sentence(&error), arguments())
    }

    #[test]
    fn usage_errors_are_one_line_that_names_the_help_of_the_subcommand() {
        for (line, command) in [
            ("sealblk nonsense", "sealblk"),
            ("sealblk volume create d", "sealblk volume create"),
            ("sealblk volume create d --size 1X --no-encryption", "sealblk volume create"),
            ("sealblk volume scrub", "sealblk volume scrub"),
            ("sealblk replica --root d", "sealblk replica"),
        ] {
            let text = complaint(line);
            assert!(text.ends_with(&format!(" See '{command} --help'")), "{line}: {text}");
            assert!(!text.contains("Usage") && !text.contains('\n') && !text.starts_with("error"), "{text}");
        }
    }

    #[test]
    fn similar_options_and_subcommands_are_suggested() {
        let text = complaint("sealblk volume create d --siz 1G");
        assert!(text.contains("did you mean '--size'? See 'sealblk volume create --help'"), "{text}");
        assert!(complaint("sealblk volume creat").contains("did you mean 'create'?"));
    }

    #[test]
    fn words_of_other_programs_and_misplaced_subcommands_get_a_suggestion() {
        for (line, meant) in [
            ("sealblk volume rm disk", "did you mean 'delete'?"),
            ("sealblk volume remove disk", "did you mean 'remove-member' or 'delete'?"),
            ("sealblk disk delete vm-7", "did you mean 'remove'?"),
            ("sealblk disk clone a@b c", "did you mean 'sealblk disk add NEW --from DISK@SNAPSHOT'?"),
            ("sealblk disk create vm-7", "did you mean 'add'?"),
            (
                "sealblk list",
                "did you mean 'disk list' or 'backup list' or 'node list' or 'drive list' or 'volume list'?",
            ),
            (
                "sealblk ls",
                "did you mean 'disk list' or 'backup list' or 'node list' or 'drive list' or 'volume list'?",
            ),
            ("sealblk scrub", "did you mean 'disk scrub' or 'volume scrub'"),
            ("sealblk volume serve", "did you mean 'sealblk serve'?"),
        ] {
            assert!(complaint(line).contains(meant), "{line}: {}", complaint(line));
        }
    }

    #[test]
    fn errors_of_parsers_say_what_to_write() {
        for (line, advice) in [
            ("sealblk volume set d --iops 5k", "'5k' for '--iops <NUMBER>': write a whole number, in digits only."),
            ("sealblk volume set d --iops=", "write a whole number"),
            ("sealblk volume set d --iops 99999999999999999999", "the number is too large"),
            ("sealblk serve d --socket s --queues many", "write a whole number"),
            ("sealblk serve d --socket s --queues 0", "write a number from 1 to 256."),
            ("sealblk serve d --socket s --poll-us 2000", "write a number from 0 to 1000."),
            ("sealblk metrics --listen host:1", "write an IP address and a port"),
            ("sealblk volume status --view file:v --id vm-1", "write a volume's id"),
        ] {
            assert!(complaint(line).contains(advice), "{line}: {}", complaint(line));
        }
    }

    /// The words of each command of sealblk in some examples, as a shell would split them.
    fn commands_in(examples: &str) -> Vec<Vec<String>> {
        let joined = examples.replace("\\\n", " ");
        let commands = joined.split(['\n', '|', '&']).map(str::trim).filter(|line| line.starts_with("sealblk "));
        let split = |line: &str| {
            let line = line.split(['<', '>', '#']).next().unwrap_or_default();
            let parts = line.split(['\'', '"']).enumerate();
            let words = parts
                .flat_map(|(index, part)| if index % 2 == 1 { vec![part] } else { part.split_whitespace().collect() });
            words.map(str::to_owned).collect()
        };
        commands.map(split).collect()
    }

    #[test]
    fn every_example_is_a_command_that_the_parser_takes() {
        fn check(command: &Command) {
            command.get_subcommands().for_each(check);
            let examples = command.get_after_help().map(StyledStr::to_string).unwrap_or_default();
            assert!(!examples.contains("kubectl apply"), "that would overwrite an object: {examples}");
            for words in commands_in(&examples).iter().filter(|words| !words.contains(&"--config".to_owned())) {
                // The group `kvm` need not exist here.
                let words = words.iter().map(|word| if word == "kvm" { "0" } else { word });
                if let Err(error) = Cli::try_parse_from(words.clone()) {
                    assert!(!error.use_stderr(), "{:?}: {error}", words.collect::<Vec<_>>());
                }
            }
        }
        check(&Cli::command());
    }

    #[test]
    fn every_command_ends_its_help_with_two_examples_that_fit_a_small_terminal() {
        fn check(command: &Command, path: &str) {
            let subcommands: Vec<&Command> = command.get_subcommands().filter(|sub| !sub.is_hide_set()).collect();
            for subcommand in &subcommands {
                check(subcommand, &format!("{path} {}", subcommand.get_name()));
            }
            if subcommands.is_empty() {
                let examples = command.get_after_help().map(StyledStr::to_string).unwrap_or_default();
                assert!(examples.matches(path).count() >= 2, "{path}: {examples}");
                assert!(examples.lines().all(|line| line.len() < 80), "{path}: {examples}");
            }
        }
        check(&Cli::command(), "sealblk");
    }
}
