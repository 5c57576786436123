//! Settings of a daemon from a file.
//!
//! `--config FILE` stands for the options in the file: `socket: disk.sock` is read as `--socket=disk.sock`. One parser
//! reads both, so names, checks and errors are the same.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, CommandFactory, Parser, value_parser};
use serde_saphyr::Spanned;

use super::{Cli, CliError, defaults, usage};
pub use manager::settings::{Settings, boolean, read};

/// The option, for a command whose settings can be in a file. `example` says how to write some.
pub fn option(example: &'static str) -> Arg {
    let option = Arg::new(NAME).long(NAME).value_name("FILE").value_parser(value_parser!(PathBuf)).help(example);
    // Not below the last heading of the others.
    option.help_heading(Resettable::Reset)
}

/// A command line. The settings of its `--config` file follow that option.
pub struct CommandLine {
    words: Vec<OsString>,
    file: Option<PathBuf>,
    settings: Settings,
}

impl CommandLine {
    /// Reads the file that the command line names, if it does, and adds the [`defaults`].
    ///
    /// # Errors
    ///
    /// [`CliError::Config`].
    pub fn new(words: impl IntoIterator<Item = OsString>) -> Result<CommandLine, CliError> {
        let mut line = CommandLine { words: words.into_iter().collect(), file: None, settings: Settings::new() };
        let root = Cli::command();
        let command = line.words.get(1).and_then(|word| root.find_subcommand(word));
        let command = command.filter(|command| command.get_arguments().any(|arg| arg.get_id() == NAME));
        if let Some((command, (end, file))) = command.zip(line.config()) {
            line.settings = read(&file)?;
            let arguments: Vec<_> = line.settings.iter().filter_map(|setting| argument(command, setting)).collect();
            line.words.splice(end..end, arguments);
            line.file = Some(file);
        }
        defaults::complete(&mut line.words)?;
        Ok(line)
    }

    /// The position behind `--config FILE`, and the file.
    fn config(&self) -> Option<(usize, PathBuf)> {
        let file = |word: &OsString| Some(OsStr::from_bytes(word.as_bytes().strip_prefix(b"--config=")?).into());
        let at = self.words.iter().position(|word| word == "--config" || file(word).is_some())?;
        match file(&self.words[at]) {
            Some(file) => Some((at + 1, file)),
            None => Some((at + 2, self.words.get(at + 1)?.into())),
        }
    }

    /// # Errors
    ///
    /// Those of the parser, for [`complaint`](Self::complaint).
    pub fn parse(&self) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(&self.words)
    }

    /// The error for the user. It names the line of the file that caused it.
    pub fn complaint(&self, error: &clap::Error) -> CliError {
        let what = usage::sentence(error);
        let line = match error.get(ContextKind::InvalidArg) {
            Some(ContextValue::String(name)) => self.settings.get(&setting(name)).map(|value| value.referenced.line()),
            _ => None,
        };
        match &self.file {
            Some(file) if line.is_some() || error.kind() == ErrorKind::MissingRequiredArgument => {
                CliError::Config { file: file.clone(), line, what }
            }
            _ => CliError::Usage(what),
        }
    }
}

/// The argument for a setting. None for an option without a value that is `false`.
fn argument(command: &Command, (name, value): (&String, &Spanned<String>)) -> Option<OsString> {
    let value = &value.value;
    if command.get_positionals().any(|arg| arg.get_id() == name.as_str()) {
        return Some(value.into());
    }
    let option = command.get_arguments().find(|arg| arg.get_long() == Some(name));
    let is_switch = option.is_some_and(|arg| !arg.get_action().takes_values());
    match boolean(value) {
        Some(true) if is_switch => Some(format!("--{name}").into()),
        Some(false) if is_switch => None,
        _ => Some(format!("--{name}={value}").into()),
    }
}

/// The setting for an argument as errors have it, such as `--socket <PATH>` or `[DIR]`.
fn setting(argument: &str) -> String {
    let name = argument.split([' ', '=']).next().unwrap_or_default();
    match name.strip_prefix("--") {
        Some(name) => name.to_owned(),
        None => name.trim_matches(['<', '>', '[', ']']).to_lowercase(),
    }
}

const NAME: &str = "config";

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::installed::DiskFile;
    use super::*;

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
                assert_eq!(defaults::of_disk(&line.settings, false).len(), usize::from(is_on), "{word}");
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
