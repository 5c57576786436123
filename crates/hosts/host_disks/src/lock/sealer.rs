//! The programs that seal a host key and open it again. sealblk links no client of theirs.
//!
//! The key passes only through pipes. A program gets the same environment in a command and at boot, so a seal that has opened
//! once does not depend on the shell of an administrator.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::str::FromStr;
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::json;
use zeroize::Zeroizing;

use crypto::xts::XtsKey;
use keys::locked;
use process::program::{self, SYSTEM_PATH};

/// What seals a host key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Sealer {
    /// `tpm2` or `tpm2:DEVICE`, by `systemd-creds`.
    Tpm { device: Option<String> },
    /// `tang:URL` or `tang:URL#THUMBPRINT`, by `clevis`.
    Tang { url: String, thumbprint: Option<String> },
    /// `program:PATH`, which is called with `seal` or `open`.
    Program(PathBuf),
}

/// The registers of a TPM whose values a seal needs. Without any, the seal outlasts every update of the firmware.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pcrs(BTreeSet<u8>);

/// A text names no PCRs.
#[derive(Debug, thiserror::Error)]
#[error("write none, or numbers from 0 to 23 such as 7 or 0+7")]
pub struct NoPcrs;

/// A text names no sealer.
#[derive(Debug, thiserror::Error)]
#[error("write tpm2, tang:http://HOST, or program:PATH with an absolute path")]
pub struct NoSealer;

/// Why a sealer has failed.
#[derive(Debug, thiserror::Error)]
pub enum SealError {
    #[error("cannot run {program}: {source}")]
    NotRun { program: String, source: io::Error },
    #[error("it has not answered within {} s", TIME_LIMIT.as_secs())]
    Silent,
    #[error("it has failed with {status}{said}")]
    Failed { status: ExitStatus, said: Said },
    #[error("it has printed nothing{0}")]
    NoOutput(Said),
    #[error("it has printed more than {} KiB", OUTPUT_BYTES_MAX >> 10)]
    TooMuchOutput,
    #[error("its list of keys cannot be read")]
    NoAdvertisement,
    #[error("its output is not the host key")]
    NoKey,
    #[error("its output has the host key in the clear")]
    Clear,
}

/// What a program has written to its standard error, as one line without anything that looks like a key.
#[derive(Debug)]
pub struct Said(String);

type Output = Zeroizing<Vec<u8>>;

impl Sealer {
    /// Seals a host key. `scratch` is a directory in memory, for the temporary files of the program.
    pub(super) fn seal(&self, host_key: &XtsKey, pcrs: &Pcrs, scratch: &Path) -> Result<Output, SealError> {
        let line = locked::line_of(host_key);
        let sealed = run(self.sealing_command(pcrs), line.as_bytes(), scratch)?;
        let has = |secret: &[u8]| sealed.windows(secret.len()).any(|window| window == secret);
        if has(line.trim_end().as_bytes()) || has(host_key.bytes()) {
            return Err(SealError::Clear);
        }
        Ok(sealed)
    }

    pub(super) fn open(&self, sealed: &[u8], scratch: &Path) -> Result<XtsKey, SealError> {
        locked::key_in_text(&run(self.opening_command(), sealed, scratch)?).ok_or(SealError::NoKey)
    }

    /// What to check if sealing fails, as a sentence and a space. It may be empty.
    pub(super) fn advice(&self) -> &'static str {
        match self {
            Sealer::Tang { thumbprint: Some(_), .. } => "Check the address and the thumbprint. ",
            _ => "",
        }
    }

    fn sealing_command(&self, pcrs: &Pcrs) -> Command {
        match self {
            // By default systemd-creds falls back to a secret on the same drive, and its PCRs depend on its release.
            Sealer::Tpm { device } => {
                systemd_creds(&["encrypt", "--with-key=tpm2", &format!("--tpm2-pcrs={pcrs}")], device.as_deref())
            }
            Sealer::Tang { url, thumbprint: Some(thumbprint) } => {
                command("clevis", &["encrypt", "tang", &json!({"url": url, "thp": thumbprint}).to_string()])
            }
            Sealer::Tang { url, thumbprint: None } => {
                command("clevis", &["encrypt", "tang", &json!({"url": url}).to_string(), "-y"])
            }
            Sealer::Program(path) => command(path, &["seal"]),
        }
    }

    fn opening_command(&self) -> Command {
        match self {
            Sealer::Tpm { device } => systemd_creds(&["decrypt"], device.as_deref()),
            Sealer::Tang { .. } => command("clevis", &["decrypt"]),
            Sealer::Program(path) => command(path, &["open"]),
        }
    }
}

fn systemd_creds(arguments: &[&str], device: Option<&str>) -> Command {
    let mut command = command("systemd-creds", arguments);
    command.args(device.map(|device| format!("--tpm2-device={device}")));
    command.args(["--name=sealblk-host-key", "-", "-"]);
    command
}

pub(super) fn command(program: impl AsRef<Path>, arguments: &[&str]) -> Command {
    let mut command = program::command(program.as_ref());
    command.args(arguments);
    command
}

/// Runs a program within the time limit, and returns its output, which is not empty.
pub(super) fn run(mut command: Command, input: &[u8], scratch: &Path) -> Result<Output, SealError> {
    command.env_clear().env("PATH", SYSTEM_PATH).env("HOME", "/root").env("TMPDIR", scratch);
    command.current_dir("/").process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let program = command.get_program().display().to_string();
    let not_run = |source| SealError::NotRun { program: program.clone(), source };
    let mut child = command.spawn().map_err(not_run)?;
    let deadline = Instant::now() + TIME_LIMIT;
    let output = collect(child.stdout.take().expect("a pipe"));
    let errors = collect(child.stderr.take().expect("a pipe"));
    // The input fits into the pipe. A program that does not read it gives a wrong result.
    let _ = child.stdin.take().expect("a pipe").write_all(input);

    let status = program::wait_or_kill(&mut child, TIME_LIMIT).map_err(not_run)?.ok_or(SealError::Silent)?;
    let said = Said::of(&errors.recv_timeout(LAST_WORDS_TIME).unwrap_or_default());
    if !status.success() {
        return Err(SealError::Failed { status, said });
    }
    let time_left = deadline.saturating_duration_since(Instant::now()).max(LAST_WORDS_TIME);
    let output = output.recv_timeout(time_left).map_err(|_| SealError::Silent)?;
    if output.len() > OUTPUT_BYTES_MAX {
        return Err(SealError::TooMuchOutput);
    }
    if output.trim_ascii().is_empty() { Err(SealError::NoOutput(said)) } else { Ok(output) }
}

/// Reads a pipe in the background, up to one byte beyond the limit.
fn collect(pipe: impl Read + Send + 'static) -> Receiver<Output> {
    let (sender, receiver) = sync_channel(1);
    thread::spawn(move || {
        // A buffer that grows would leave copies behind.
        let mut content = Zeroizing::new(Vec::with_capacity(2 * OUTPUT_BYTES_MAX));
        let _ = pipe.take(OUTPUT_BYTES_MAX as u64 + 1).read_to_end(&mut content);
        let _ = sender.send(content);
    });
    receiver
}

impl Said {
    fn of(errors: &[u8]) -> Said {
        let is_of_base64 = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '/' | '=' | '-' | '_');
        let may_be_key = |word: &str| word.split(|c| !is_of_base64(c)).any(|run| run.len() >= SECRET_CHARS_MIN);
        let text = Zeroizing::new(String::from_utf8_lossy(errors).into_owned());
        let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
        let words: Vec<&str> = words.map(|word| if may_be_key(word) { "[hidden]" } else { word }).collect();
        // The reason comes last.
        let last_words = &words[words.len().saturating_sub(SAID_WORDS_MAX)..];
        Said(last_words.join(" ").trim_end_matches('.').to_owned())
    }
}

impl fmt::Display for Said {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() { Ok(()) } else { write!(f, ", and said: {}", self.0) }
    }
}

impl Pcrs {
    /// The register for debugging, which is zero after each start, and which no firmware or boot loader extends.
    pub(super) fn unused() -> Pcrs {
        Pcrs(BTreeSet::from([16]))
    }
}

impl FromStr for Pcrs {
    type Err = NoPcrs;

    fn from_str(text: &str) -> Result<Pcrs, NoPcrs> {
        if text == "none" {
            return Ok(Pcrs::default());
        }
        let parse = |number: &str| number.parse().ok().filter(|&number| number < PCR_COUNT).ok_or(NoPcrs);
        text.split(['+', ',']).map(parse).collect::<Result<_, _>>().map(Pcrs)
    }
}

impl fmt::Display for Pcrs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(u8::to_string).collect::<Vec<_>>().join("+"))
    }
}

impl FromStr for Sealer {
    type Err = NoSealer;

    fn from_str(text: &str) -> Result<Sealer, NoSealer> {
        match text.split_once(':') {
            None if text == "tpm2" => Ok(Sealer::Tpm { device: None }),
            Some(("tpm2", device)) if !device.is_empty() => Ok(Sealer::Tpm { device: Some(device.to_owned()) }),
            Some(("tang", url)) if url.starts_with("http://") || url.starts_with("https://") => {
                Ok(match url.split_once('#') {
                    Some((_, "")) => return Err(NoSealer),
                    Some((url, thumbprint)) => {
                        Sealer::Tang { url: url.to_owned(), thumbprint: Some(thumbprint.to_owned()) }
                    }
                    None => Sealer::Tang { url: url.to_owned(), thumbprint: None },
                })
            }
            Some(("program", path)) if path.starts_with('/') => Ok(Sealer::Program(path.into())),
            _ => Err(NoSealer),
        }
    }
}

impl fmt::Display for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Sealer::Tpm { device: None } => write!(f, "tpm2"),
            Sealer::Tpm { device: Some(device) } => write!(f, "tpm2:{device}"),
            Sealer::Tang { url, thumbprint: None } => write!(f, "tang:{url}"),
            Sealer::Tang { url, thumbprint: Some(thumbprint) } => write!(f, "tang:{url}#{thumbprint}"),
            Sealer::Program(path) => write!(f, "program:{}", path.display()),
        }
    }
}

impl From<Sealer> for String {
    fn from(sealer: Sealer) -> String {
        sealer.to_string()
    }
}

impl TryFrom<String> for Sealer {
    type Error = NoSealer;

    fn try_from(text: String) -> Result<Sealer, NoSealer> {
        text.parse()
    }
}

const PCR_COUNT: u8 = 24;
const TIME_LIMIT: Duration = Duration::from_secs(20);
/// How long the pipes of a program that has ended may stay open.
const LAST_WORDS_TIME: Duration = Duration::from_secs(1);
const OUTPUT_BYTES_MAX: usize = 32 << 10;
const SAID_WORDS_MAX: usize = 30;
/// The length of 32 bytes in base64.
const SECRET_CHARS_MIN: usize = 43;
