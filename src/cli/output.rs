//! Standard output, for texts that must be whole or be an error; and the line that says why a command failed.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;

use serde::Serialize;

use super::{CliError, journal, log_lines, one_line, usage, wording};

/// Writes a text to standard output without a buffer in between: it may hold a key, and a buffer
/// would keep a copy.
pub fn print(text: &str) -> Result<(), CliError> {
    standard_output().and_then(|mut output| output.write_all(text.as_bytes())).map_err(CliError::Output)
}

/// Writes a text for people, in [their words](wording). Control characters that a terminal would obey are replaced.
pub fn show(text: &str) -> Result<(), CliError> {
    print(&printable(&wording::apply(text)))
}

/// Formats a value as indented JSON, with a line break at its end.
pub fn json(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).expect("a record of strings and numbers") + "\n"
}

/// Formats a value as one line of JSON.
pub fn json_line(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("a record of strings and numbers") + "\n"
}

/// Replaces the control characters in a text, except for the ends of lines.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() && c != '\n' { char::REPLACEMENT_CHARACTER } else { c }).collect()
}

/// Says on standard error why a command has failed. Does not wait long for a terminal that is closed or paused.
pub fn complain(error: &CliError) {
    let text = one_line(&wording::apply(&error.to_string()));
    let text = match error {
        CliError::Usage(_) | CliError::Config { .. } => usage::with_help(&text, std::env::args_os()),
        _ => text,
    };
    let name = if is_coloured(&io::stderr()) { red("sealblk:") } else { "sealblk:".to_owned() };
    log_lines::end(&format!("{}{name} {text}\n", journal::priority(log::Level::Error)));
}

/// Whether a stream may show colours: it is a terminal, and NO_COLOR is not set.
pub fn is_coloured(stream: &impl IsTerminal) -> bool {
    let is_refused = !std::env::var_os("NO_COLOR").unwrap_or_default().is_empty();
    let is_dumb = std::env::var_os("TERM") == Some("dumb".into());
    stream.is_terminal() && !is_refused && !is_dumb
}

/// Colours a text red, for something that a person has to act on.
pub fn red(text: &str) -> String {
    format!("\x1b[1;31m{text}\x1b[0m")
}

/// Opens standard output as a file without a buffer.
pub fn standard_output() -> io::Result<File> {
    Ok(io::stdout().as_fd().try_clone_to_owned()?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_do_not_reach_a_terminal() {
        assert_eq!(printable("node \x1b[2Jä\r\n\u{9b}1m\n"), "node \u{fffd}[2Jä\u{fffd}\n\u{fffd}1m\n");
    }
}
