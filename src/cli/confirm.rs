//! Asks before a change that cannot be undone.

use std::io::{BufRead, IsTerminal, Write};

use super::{CliError, wording};

/// Asks a question on the terminal, unless the user has confirmed with `--yes`. Fails unless the answer is yes, and
/// also if there is no terminal.
pub fn confirm(yes: bool, question: &str) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    check_can_ask(yes)?;
    eprint!("{} Type yes: ", wording::apply(question));
    let _ = std::io::stderr().flush();
    let mut answer = String::new();
    let read = std::io::stdin().lock().read_line(&mut answer);
    match (read, answer.trim()) {
        (Ok(_), "yes") => Ok(()),
        _ => Err(CliError::NotConfirmed),
    }
}

/// Fails if [`confirm`] will fail for lack of a terminal.
pub fn check_can_ask(yes: bool) -> Result<(), CliError> {
    if yes || std::io::stdin().is_terminal() {
        return Ok(());
    }
    Err(CliError::Usage("nothing was changed: confirm with --yes".to_owned()))
}
