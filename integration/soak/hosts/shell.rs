//! Command lines on hosts, and the transcript of what they have printed.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::process::Child;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use rustix::process::{Pid, Signal, kill_process_group};

use super::node::Node;

/// A command line that runs. Dropping it kills its processes.
pub struct Shell {
    prompt: String,
    process: Child,
    stdout: File,
    stderr: File,
    transcript: File,
    began: Instant,
}

/// The end of a command line.
pub struct Exit {
    pub is_success: bool,
    pub stdout: String,
    pub stderr: String,
}

impl Shell {
    pub fn start(node: &Node, line: &str, transcript: &File) -> Shell {
        // A pipe would stay open for as long as any process that the command has left behind.
        let stdout = tempfile::tempfile().expect("a file for output");
        let stderr = tempfile::tempfile().expect("a file for errors");
        let mut command = node.host.command(line);
        command.stdout(duplicate(&stdout)).stderr(duplicate(&stderr)).process_group(0);
        let process = command.spawn().expect("nsenter starts");
        let prompt = format!("{}$ {line}", node.id);
        Shell { prompt, process, stdout, stderr, transcript: duplicate(transcript), began: Instant::now() }
    }

    pub fn try_wait(&mut self) -> Option<Exit> {
        let status = self.process.try_wait().expect("the state of a command")?;
        Some(Exit { is_success: status.success(), stdout: text(&self.stdout), stderr: text(&self.stderr) })
    }

    /// Waits for the end, and kills a command that hangs.
    pub fn wait(mut self) -> Exit {
        loop {
            if let Some(exit) = self.try_wait() {
                return exit;
            }
            if self.began.elapsed() > support::PATIENCE {
                self.kill();
            }
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns whether the command was still running.
    pub fn kill(&mut self) -> bool {
        let is_running = matches!(self.process.try_wait(), Ok(None));
        is_running && kill_process_group(Pid::from_child(&self.process), Signal::KILL).is_ok()
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        self.kill();
        let status = self.process.wait().expect("the end of a command");
        let said = text(&self.stdout) + &text(&self.stderr);
        let said =
            if said.starts_with(['{', '[']) { said.split_whitespace().collect::<Vec<_>>().join(" ") } else { said };
        note(&self.transcript, &format!("{}    # {status}, after {:.1?}\n{said}", self.prompt, self.began.elapsed()));
    }
}

/// Adds to the transcript, with the time in the form of the hosts' logs.
pub fn note(mut transcript: &File, text: &str) {
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("the time");
    writeln!(transcript, "{:.6} {}", now.as_secs_f64(), text.trim_end()).expect("writing the transcript");
}

fn duplicate(file: &File) -> File {
    file.try_clone().expect("another handle of a file")
}

fn text(mut file: &File) -> String {
    let mut bytes = Vec::new();
    file.rewind().expect("rewinding a command's output");
    file.read_to_end(&mut bytes).expect("reading a command's output");
    String::from_utf8_lossy(&bytes).into_owned()
}
