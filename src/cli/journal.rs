//! Lines for systemd's journal, which notes the time itself and reads a line's priority from its first characters
//! (sd-daemon(3)).

use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::sync::LazyLock;
use std::{env, panic};

use log::Level;

use super::one_line;

/// Whether standard error goes to the journal.
pub fn is_standard_error() -> bool {
    static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
        // Children inherit the variable, even if their standard error goes elsewhere. So it names the device and the
        // inode of the stream (systemd.exec(5)).
        let Some(named) = env::var_os("JOURNAL_STREAM") else { return false };
        let Ok(stream) = rustix::fs::fstat(io::stderr()) else { return false };
        named.as_bytes() == format!("{}:{}", stream.st_dev, stream.st_ino).as_bytes()
    });
    *IS_JOURNAL
}

/// The prefix that gives a line of this level its priority. Empty unless standard error goes to the journal.
pub fn priority(level: Level) -> &'static str {
    match level {
        _ if !is_standard_error() => "",
        Level::Error => "<3>",
        Level::Warn => "<4>",
        Level::Info => "<6>",
        Level::Debug | Level::Trace => "<7>",
    }
}

/// Makes a panic an error in the journal. The usual lines, with the backtrace, follow without a priority.
pub fn report_panics() {
    if !is_standard_error() {
        return;
    }
    let usual = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        // This bypasses the log's queue, as the process may end before the queue is written.
        let line = format!("{}sealblk: {}\n", priority(Level::Error), one_line(&panic.to_string()));
        let _ = io::stderr().write_all(line.as_bytes());
        usual(panic);
    }));
}
