//! Writes and reads the file in which a user keeps a wrapping key, with or without a passphrase.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

use age::secrecy::SecretString;
use clap::Args;
use rustix::termios::{self, LocalModes, OptionalActions};
use zeroize::Zeroizing;

use crate::cli::backup::day_text;
use crate::cli::{CliError, output};
use admin::snapshots::now_s;
use crypto::xts::XtsKey;
use host_disks::wrapping::{self, UnopenedArchive};
use host_disks::{DiskError, Host, key_place};
use keys::ring::{KeyId, KeyRing};
use keys::saved::{self, SavedKey};
use process::small_file;
use site_setup::SiteFiles;
use site_setup::dump_file::DumpFile;
use site_setup::record::HostRecord;

/// The option of the commands that write a saved file.
#[derive(Args, Clone)]
pub struct PassphraseArg {
    /// Encrypt the file with a passphrase, in the format of age. Commands ask for it on the terminal, or read it from the file
    /// that SEALBLK_PASSPHRASE_FILE names
    #[arg(long, requires = "file")]
    passphrase: bool,
}

/// Why a passphrase was not used.
#[derive(Debug, thiserror::Error)]
pub enum PassphraseError {
    #[error("cannot ask for the passphrase: {0}. Use a terminal, or name a file with it in SEALBLK_PASSPHRASE_FILE")]
    NoTerminal(#[source] io::Error),
    #[error("cannot read the passphrase in {}: {source}", .path.display())]
    Unread { path: PathBuf, source: io::Error },
    #[error("the passphrase is empty")]
    Empty,
    #[error("the two passphrases differ")]
    Differs,
    #[error("the passphrase does not open {}", .0.display())]
    Wrong(PathBuf),
    #[error("{} is damaged, or was not encrypted with a passphrase: {source}", .path.display())]
    Undecrypted { path: PathBuf, source: age::DecryptError },
    #[error("cannot encrypt the file: {0}")]
    Unencrypted(#[from] age::EncryptError),
}

/// Reads the key in a saved file, or in standard input for `-`.
pub fn read(file: &Path) -> Result<SavedKey, CliError> {
    let path = if is_stream(file) { Path::new("/dev/stdin") } else { file };
    let content = keys::read_plain(path)?;
    let Some(encrypted) = saved::find_encrypted(&content) else { return Ok(saved::find(path, &content)?) };
    let passphrase = passphrase(&format!("Passphrase of {}: ", file.display()))?;
    Ok(saved::find(path, &decrypt(path, &encrypted, &passphrase)?)?)
}

/// Reads the file that `--wrapping-key` names.
pub fn read_ring(file: &Path) -> Result<KeyRing, CliError> {
    Ok(KeyRing::around(file, read(file)?.key)?)
}

/// Gives the user a key, in a new file or on standard output. A file that has this key already stays as it is.
pub fn hand_out(host: &Host, file: &Path, key: &XtsKey, option: &PassphraseArg) -> Result<(), CliError> {
    hand_out_for(host, &origin(host), file, key, option)
}

/// As [`hand_out`]. `origin` tells a person what the file is for.
pub fn hand_out_for(
    host: &Host,
    origin: &str,
    file: &Path,
    key: &XtsKey,
    option: &PassphraseArg,
) -> Result<(), CliError> {
    check_place(host, file)?;
    if !is_stream(file) && file.is_file() && read(file).is_ok_and(|found| KeyId::of(&found.key) == KeyId::of(key)) {
        let is_encrypted = saved::find_encrypted(&keys::read_plain(file)?).is_some();
        if is_encrypted || !option.passphrase {
            return Ok(());
        }
    }
    let mut text = saved::for_person(key, &format!("Saved on {}, {origin}.", day_text(now_s())))?;
    if option.passphrase {
        text = encrypt(file, &text)?;
    }
    if is_stream(file) { output::print(&text) } else { Ok(wrapping::save(file, text.as_bytes())?) }
}

/// Fails for a place that must not get a key.
pub fn check_place(host: &Host, file: &Path) -> Result<(), CliError> {
    let destination = if is_stream(file) { Path::new("/dev/stdout") } else { file };
    Ok(key_place::check(&host.root, destination).map_err(DiskError::from)?)
}

/// Warns of a new file with a key that would be lost, or stolen, with this host.
pub fn warn_if_on_own_drive(host: &Host, file: &Path) {
    if !is_stream(file) && key_place::is_on_own_drive(&host.root, file) {
        log::warn!("{} is on a drive of this host: move it elsewhere, where only you can read it", file.display());
    }
}

pub fn is_stream(file: &Path) -> bool {
    file == Path::new("-")
}

/// Names the saved file with a wrapping key, for a person who has to find it.
pub fn describe(key: KeyId, saved_s: Option<u64>) -> String {
    let day = saved_s.map(|time_s| format!(", saved on {} or before", day_text(time_s))).unwrap_or_default();
    format!("the file with the wrapping key {key}{day}")
}

/// Names what opens some backups.
pub fn describe_needed(archive: &UnopenedArchive) -> String {
    let files: Vec<String> = archive.needed.iter().map(|(&key, &saved_s)| describe(key, saved_s)).collect();
    if files.is_empty() { "the disk's own key file".to_owned() } else { files.join(", or ") }
}

/// The words by which a person tells this file from others.
fn origin(host: &Host) -> String {
    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let on = format!("on the host {}", host_name.trim());
    let Ok(Some(record)) = HostRecord::read(&SiteFiles::new(&host.root)) else { return on };
    let on_drive = DumpFile::of_node(&host.root.replica_root()).ok().flatten();
    let mut nodes: Vec<String> = on_drive.iter().flat_map(DumpFile::nodes).map(|node| node.to_string()).collect();
    if nodes.is_empty() {
        nodes.push(record.node.name.to_string());
    }
    let others = if nodes.len() > NAMED_NODES_MAX { " and others" } else { "" };
    nodes.truncate(NAMED_NODES_MAX);
    format!("{on}, for the site of {}{others}", nodes.join(", "))
}

/// Encrypts a text, and sees that the passphrase opens the result.
fn encrypt(file: &Path, text: &str) -> Result<Zeroizing<String>, CliError> {
    let chosen = passphrase("New passphrase: ")?;
    if *passphrase("The same again: ")? != *chosen {
        return Err(PassphraseError::Differs.into());
    }
    let mut recipient = age::scrypt::Recipient::new(SecretString::from(chosen.as_str()));
    recipient.set_work_factor(WORK_FACTOR);
    let armored = age::encrypt_and_armor(&recipient, text.as_bytes()).map_err(PassphraseError::from)?;
    let encrypted = saved::find_encrypted(armored.as_bytes()).unwrap_or_default();
    if *decrypt(file, &encrypted, &chosen)? != text.as_bytes() {
        return Err(PassphraseError::Wrong(file.to_owned()).into());
    }
    Ok(Zeroizing::new(armored))
}

fn decrypt(path: &Path, encrypted: &[u8], passphrase: &str) -> Result<Zeroizing<Vec<u8>>, PassphraseError> {
    let mut identity = age::scrypt::Identity::new(SecretString::from(passphrase));
    // By default the limit depends on the speed of this host, which may be a slow one after a disaster.
    identity.set_max_work_factor(WORK_FACTOR_MAX);
    age::decrypt(&identity, encrypted).map(Zeroizing::new).map_err(|source| match source {
        age::DecryptError::DecryptionFailed => PassphraseError::Wrong(path.to_owned()),
        source => PassphraseError::Undecrypted { path: path.to_owned(), source },
    })
}

/// The first line of the file that the environment names, or else a line from the terminal.
fn passphrase(question: &str) -> Result<Zeroizing<String>, PassphraseError> {
    let text = match std::env::var_os(PASSPHRASE_FILE).map(PathBuf::from) {
        Some(path) => read_once(path)?,
        None => ask(question).map_err(PassphraseError::NoTerminal)?,
    };
    let line = text.lines().next().filter(|line| !line.is_empty()).ok_or(PassphraseError::Empty)?;
    Ok(Zeroizing::new(line.to_owned()))
}

/// Reads a file at the first call only, as it may be a pipe.
fn read_once(path: PathBuf) -> Result<Zeroizing<String>, PassphraseError> {
    static CONTENT: std::sync::OnceLock<Zeroizing<String>> = std::sync::OnceLock::new();
    if let Some(text) = CONTENT.get() {
        return Ok(text.clone());
    }
    let content = small_file::read(&path, 1).map_err(|source| PassphraseError::Unread { path, source })?;
    let text = Zeroizing::new(String::from_utf8_lossy(&small_file::as_utf8(&content)).into_owned());
    Ok(CONTENT.get_or_init(|| text).clone())
}

/// Asks on the terminal, without an echo. Standard input may have the file.
fn ask(question: &str) -> io::Result<Zeroizing<String>> {
    let mut terminal = File::options().read(true).write(true).open("/dev/tty")?;
    let usual = termios::tcgetattr(&terminal)?;
    let mut silent = usual.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    silent.local_modes.insert(LocalModes::ECHONL);
    termios::tcsetattr(&terminal, OptionalActions::Now, &silent)?;
    let mut line = Zeroizing::new(String::new());
    let read = terminal.write_all(question.as_bytes()).and_then(|()| BufReader::new(&terminal).read_line(&mut line));
    termios::tcsetattr(&terminal, OptionalActions::Now, &usual)?;
    read.map(|_| line)
}

const PASSPHRASE_FILE: &str = "SEALBLK_PASSPHRASE_FILE";
/// The logarithm of scrypt's cost. This is the default of the program `age`, and takes 256 MiB.
const WORK_FACTOR: u8 = 18;
const WORK_FACTOR_MAX: u8 = 22;
const NAMED_NODES_MAX: usize = 5;
