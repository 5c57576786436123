//! Reads the settings of a daemon from a file.
//!
//! `--config FILE` stands for the options in the file: `socket: disk.sock` is read as `--socket=disk.sock`. One parser
//! reads both, so names, checks and errors are the same.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgMatches, Command, CommandFactory, Parser, value_parser};

use super::similar_commands::SnapshotVerb;
use super::{Cli, CliError, help_groups, usage};
use manager::ManagerError;
use manager::settings::{self, Settings};

/// Makes the option `--config`, for a command whose settings can be in a file. `help` shows how to write some.
pub fn option(help: &'static str) -> Arg {
    let option = Arg::new(NAME).long(NAME).value_name("FILE").value_parser(value_parser!(PathBuf)).help(help);
    // Otherwise the help would list it under the heading of the last other option.
    option.help_heading(Resettable::Reset)
}

/// Parses a file alone, as the `--config` file of `command`.
pub fn parse_file(command: Command, file: &Path) -> Result<ArgMatches, ManagerError> {
    let settings = settings::read(file)?;
    let mut words = vec![command.get_name().into(), "--config".into(), OsString::from(file)];
    words.extend(settings.iter().filter_map(|(name, setting)| argument(&command, name, &setting.value)));
    command.try_get_matches_from(words).map_err(|error| {
        let line = line_of(&settings, &error);
        ManagerError::SettingsFile { file: file.to_owned(), line, what: usage::sentence(&error) }
    })
}

/// A command line, with the settings of its `--config` file inserted behind that option.
pub struct CommandLine {
    words: Vec<OsString>,
    file: Option<PathBuf>,
    settings: Settings,
}

/// The option `--config FILE` in a command line.
struct ConfigOption {
    file: PathBuf,
    /// The index of the first word behind it.
    end: usize,
}

impl CommandLine {
    /// Takes the words of a command line, and reads its `--config` file if it names one.
    pub fn new(words: impl IntoIterator<Item = OsString>) -> Result<CommandLine, CliError> {
        let mut line = CommandLine { words: words.into_iter().collect(), file: None, settings: Settings::new() };
        let Some(ConfigOption { file, end }) = ConfigOption::find(&line.words) else { return Ok(line) };
        let root = Cli::command();
        let Some(command) = line.words.get(1).and_then(|word| root.find_subcommand(word)) else { return Ok(line) };
        if !command.get_arguments().any(|arg| arg.get_id() == NAME) {
            return Ok(line);
        }
        line.settings = settings::read(&file)?;
        let arguments = line.settings.iter().filter_map(|(name, setting)| argument(command, name, &setting.value));
        line.words.splice(end..end, arguments);
        line.file = Some(file);
        Ok(line)
    }

    /// Parses the line. [`complaint`](Self::complaint) turns an error into one for the user.
    pub fn parse(&self) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(&self.words)
    }

    /// The help that the line asks for, with the commands in groups. Formatting these would slow every command down.
    pub fn help(&self) -> Option<clap::Error> {
        help_groups::apply(Cli::for_people()).try_get_matches_from(&self.words).err()
    }

    /// The error for the user. If a setting has caused it, it names the file and the line.
    pub fn complaint(&self, error: &clap::Error) -> CliError {
        if let Some(verb) = SnapshotVerb::in_line(&self.words) {
            return CliError::Usage(verb.add_to(&usage::sentence(error)));
        }
        let what = usage::sentence(error);
        let Some(file) = self.file.clone() else { return CliError::Usage(what) };
        let line = line_of(&self.settings, error);
        if line.is_some() || error.kind() == ErrorKind::MissingRequiredArgument {
            return CliError::Config { file, line, what };
        }
        CliError::Usage(what)
    }
}

impl ConfigOption {
    fn find(words: &[OsString]) -> Option<ConfigOption> {
        for (index, word) in words.iter().enumerate() {
            if word == "--config" {
                return Some(ConfigOption { file: words.get(index + 1)?.into(), end: index + 2 });
            }
            if let Some(file) = word.as_bytes().strip_prefix(b"--config=") {
                return Some(ConfigOption { file: OsStr::from_bytes(file).into(), end: index + 1 });
            }
        }
        None
    }
}

/// The argument that a setting stands for. `None` for a switch that is off.
fn argument(command: &Command, name: &str, value: &str) -> Option<OsString> {
    if command.get_positionals().any(|arg| arg.get_id() == name) {
        return Some(value.into());
    }
    let is_switch = command.get_arguments().any(|arg| arg.get_long() == Some(name) && !arg.get_action().takes_values());
    match settings::boolean(value) {
        Some(true) if is_switch => Some(format!("--{name}").into()),
        Some(false) if is_switch => None,
        _ => Some(format!("--{name}={value}").into()),
    }
}

/// The line of the setting that has caused an error of the parser.
fn line_of(settings: &Settings, error: &clap::Error) -> Option<u64> {
    let Some(ContextValue::String(argument)) = error.get(ContextKind::InvalidArg) else { return None };
    let setting = settings.get(setting_name(argument))?;
    Some(setting.referenced.line())
}

/// The name of the setting for an argument as the parser's errors spell it, such as `--socket <PATH>`.
fn setting_name(argument: &str) -> &str {
    let name = argument.split([' ', '=']).next().unwrap_or_default();
    // The only argument that is no option is the disk of `serve`.
    name.strip_prefix("--").unwrap_or(if name == "[DISK]" { "dir" } else { name })
}

const NAME: &str = "config";

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use manager::installed::DiskFile;

    /// The error for a file, read by `sealblk serve --config FILE` with more arguments behind it. None for a good file.
    fn problem(text: &str, more: &[&str]) -> Option<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        let path = file.path().to_str().unwrap();
        let words = ["sealblk", "serve", "--config", path].into_iter().chain(more.iter().copied()).map(OsString::from);
        let error = match CommandLine::new(words) {
            Ok(line) => line.complaint(&line.parse().err()?),
            Err(error) => error,
        };
        Some(error.to_string().replace(path, "FILE"))
    }

    const GOOD: &str = "dir: disk\nsocket: disk.sock # for QEMU\nsocket-mode: 0660\nread-only: true\nkey: file:key\n";

    #[test]
    fn settings_are_read_as_options() {
        assert_eq!(problem(GOOD, &[]), None);
        assert_eq!(problem(GOOD, &["--replace"]), None);
        assert_eq!(
            problem(
                "read-only: false\nid: 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11\nview: file:v\nsocket: s\n\
                            tls-cert: c\ntls-key: k\ntls-ca: a\n",
                &[]
            ),
            None
        );
    }

    #[test]
    fn every_reader_of_settings_knows_the_booleans_of_yaml() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (words, is_on) in [(["true", "True", "YES", "on"], true), (["false", "FALSE", "no", "Off"], false)] {
            for word in words {
                fs::write(file.path(), format!("read-only: {word}\nno-encryption: {word}\nserial: {word}\n")).unwrap();
                let words = ["sealblk".into(), "serve".into(), "--config".into(), file.path().into()];
                let line = CommandLine::new(words).unwrap();
                let switches = line.words.iter().filter(|word| word.as_bytes().starts_with(b"--read-only"));
                assert_eq!(switches.collect::<Vec<_>>(), if is_on { vec!["--read-only"] } else { vec![] }, "{word}");
                assert!(line.words.contains(&format!("--serial={word}").into()));
                assert_eq!(DiskFile::read(file.path()).unwrap().is_read_only, is_on, "{word}");
                assert_eq!(settings::is_on(&line.settings, "no-encryption"), is_on, "{word}");
            }
        }
    }

    #[test]
    fn errors_name_file_and_line() {
        for (line, expected) in [
            ("sockt: disk", "FILE, line 6: unexpected argument '--sockt' found: did you mean '--socket'"),
            ("queues: 0", "FILE, line 6: invalid value '0' for '--queues <NUMBER>'"),
            ("replace: 5", "FILE, line 6: unexpected value '5' for '--replace'"),
            ("config: other", "FILE, line 6: the argument '--config <FILE>' cannot be used multiple times"),
            ("socket: other", "FILE, line 6: write `name: value`, and each name once"),
            ("serial:", "FILE, line 6: write `name: value`"),
            ("serial: [a, b]", "FILE, line 6: write `name: value`"),
            ("serial: a: b", "FILE, line 6: put a value that contains `: ` in quotes"),
            ("serial", "FILE, line 6: write `name: value`"),
            ("serial:\u{a0}a", "FILE, line 6: replace the no-break space"),
            ("```", "FILE, line 6: remove the lines with ```"),
            ("on-full: error", "FILE, line "),
        ] {
            let problem = problem(&format!("{GOOD}{line}\n"), &[]).expect(line);
            assert!(problem.starts_with(expected), "{line}: {problem}");
        }
        assert_eq!(problem("dir: disk\nkey: file:key\n", &[]).unwrap(), "FILE: missing --socket <PATH>");
        // The mistake is not in the file.
        assert!(problem(GOOD, &["--replac"]).unwrap().starts_with("unexpected argument '--replac'"));
        let missing = CommandLine::new(["sealblk", "replica", "--config=nowhere"].map(OsString::from)).err().unwrap();
        assert!(missing.to_string().starts_with("nowhere: cannot be read: No such file"), "{missing}");
    }
}
