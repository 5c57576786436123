//! Writes an invitation to a file or a pipe, and reads it from a file, a pipe or a terminal.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::path::Path;

use crate::cli::disk::host::this_host;
use crate::cli::key::saved_file;
use crate::cli::{CliError, output};
use process::durable::{self, Access, FolderSync};
use process::small_file::Content;
use site_setup::SiteError;
use site_setup::invitation::{END, Invitation};

/// Writes an invitation to a new file, or else to standard output.
pub fn write(invitation: &Invitation, file: Option<&Path>) -> Result<(), CliError> {
    let text = invitation.to_text();
    let secret = if invitation.is_storage_only() { "Keep it secret" } else { "Keep it secret: it opens every disk" };
    if !invitation.is_storage_only() {
        saved_file::check_place(&this_host(), file.unwrap_or(Path::new("-")))?;
    }
    let Some(path) = file else {
        output::print(&text)?;
        if io::stdout().is_terminal() {
            output::print(&format!("Paste this into `sealblk site join` on {}. {secret}.\n", invitation.node))?;
        }
        return Ok(());
    };
    let written =
        durable::create(path, Access::PRIVATE, FolderSync::IfPossible, |file| file.write_all(text.as_bytes()));
    written.map_err(|source| SiteError::File { path: path.to_owned(), source })?;
    output::show(&format!("{} invites {}. {secret}.\n", path.display(), invitation.node))
}

/// Reads an invitation from a file, or else from standard input.
pub fn read(file: Option<&Path>) -> Result<Invitation, CliError> {
    let file = file.filter(|path| *path != Path::new("-"));
    let input = match file {
        Some(path) => File::open(path),
        None => io::stdin().as_fd().try_clone_to_owned().map(File::from),
    };
    let path = file.unwrap_or(Path::new("standard input"));
    let content = input.and_then(read_to_last_line);
    let content = content.map_err(|source| SiteError::File { path: path.to_owned(), source })?;
    Ok(Invitation::parse(&content).map_err(SiteError::from)?)
}

/// Reads to the end of the input, or of an invitation. A terminal does not end by itself.
fn read_to_last_line(mut input: File) -> io::Result<Content> {
    if input.is_terminal() {
        log::info!("paste the invitation, and press Enter");
    }
    let mut content = Content::new(vec![0; BYTES_MAX]);
    let mut filled = 0;
    while !content[..filled].trim_ascii_end().ends_with(END.as_bytes()) {
        match input.read(&mut content[filled..])? {
            0 => break,
            count => filled += count,
        }
    }
    content.truncate(filled);
    Ok(content)
}

const BYTES_MAX: usize = 256 << 10;
