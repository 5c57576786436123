//! `sealblk volume import` and `export`: copy a disk image to a volume, and a volume to a disk image.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;

use super::at_snapshot::{NamedState, named_state};
use super::claimed::ClaimArgs;
use super::named::{Named, VolumePlace, named, or_path};
use crate::cli::progress::{self, Meter};
use crate::cli::{CliError, KeyArgs, log_lines, output, signals, size, usage};
use disk_format::{LockMode, StoreError};
use manager::ManagerError;
use manager::copies::claim::ClaimedVolume;
use ownership::service::ClaimError;
use volume::image::content::{DataFile, Served, VolumeContent};
use volume::image::{
    self, ExportError, ExportFile, Image, ImageError, ImportError, ImportOptions, Imported, Progress, Target,
};
use volume::{Location, Volume, VolumeError};

#[derive(Args)]
#[command(after_help = usage::examples(IMPORT_EXAMPLES))]
pub struct ImportArgs {
    /// Folder of the volume. For a replicated one: the folder of the copy on this node, its id, or kubernetes:NAMESPACE/NAME
    #[arg(value_name = "VOLUME", value_parser = or_path(named))]
    volume: Named,
    /// Image to import: qcow2, or raw (also compressed with gzip, xz or zstd); `-` for standard input
    file: PathBuf,
    /// Refuse an image file with another SHA-256 than this one
    #[arg(long, value_name = "HEX", value_parser = sha256)]
    sha256: Option<[u8; 32]>,
    /// Import the file byte by byte, even if it looks like qcow2 or is compressed
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    copies: ClaimArgs,
}

const IMPORT_EXAMPLES: &str = "  \
  sealblk volume import disk debian-13-generic-amd64.qcow2 --key file:key.yaml
  sealblk volume import node-a/* debian-13-generic-amd64.qcow2 \\
      --key file:key.yaml --view file:views \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem
  curl -L https://example.org/disk.raw.xz | \\
      sealblk volume import disk - --key file:key.yaml";

#[derive(Args)]
#[command(after_help = usage::examples(EXPORT_EXAMPLES))]
pub struct ExportArgs {
    /// Folder of the volume. For a replicated one: the folder of the copy on this node, its id, or kubernetes:NAMESPACE/NAME.
    /// VOLUME@NAME is a snapshot, which can be exported while the virtual machine runs
    #[arg(value_name = "VOLUME", value_parser = or_path(named_state))]
    volume: NamedState,
    /// Raw image to write; `-` for standard output. An earlier export, which is as long as the disk, is replaced when the new one is complete
    file: PathBuf,
    /// Overwrite any other file, or a block device
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    copies: ClaimArgs,
}

const EXPORT_EXAMPLES: &str = "  \
  sealblk volume export disk backup.raw --key file:key.yaml
  sealblk volume export disk@monday backup.raw --key file:key.yaml
  sealblk volume export disk - --key file:key.yaml | zstd >backup.raw.zst";

pub fn import(args: &ImportArgs) -> Result<(), CliError> {
    match args.copies.place(&args.volume, &args.key)? {
        VolumePlace::Folder(dir) => {
            let volume = Volume::open(&dir, args.key.load()?.as_ref(), LockMode::Exclusive)?;
            import_into(args, &mut DataFile::writable(&volume).map_err(ImportError::Refused)?)
        }
        VolumePlace::Copies { view, id, dir } => {
            let claimed = args.copies.open(view, id, dir, &args.key)?.claim()?;
            with_content(claimed, |content| import_into(args, content))
        }
    }
}

fn import_into(args: &ImportArgs, content: &mut dyn Target) -> Result<(), CliError> {
    let file = match is_standard(&args.file) {
        true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        false => File::open(&args.file),
    };
    let file = file.map_err(open_error(&args.file))?;
    let size_bytes = content.volume().size_bytes();
    let mut import = |raw| {
        let file = file.try_clone().map_err(open_error(&args.file))?;
        let image = Image::new(file, &args.file).until(signals::stop().map_err(CliError::Signals)?);
        let options = ImportOptions { raw, sha256: args.sha256 };
        image::import(content, image, &options, &mut shown("imported")).map_err(CliError::from)
    };
    let start = (&file).stream_position().ok();
    let imported = match import(args.raw) {
        // What guests write to the start of a disk, such as LUKS, can look like a format that is refused.
        Err(CliError::Import(ImportError::Refused(ImageError::Format { .. } | ImageError::CutShort { .. })))
            if start.is_some_and(|start| is_whole_disk(&file, start, size_bytes)) =>
        {
            log::info!("{} is as long as the disk, and so it is imported byte by byte", args.file.display());
            import(true)?
        }
        imported => imported?,
    };
    let Imported { length_bytes, format } = imported;
    let (file, volume) = (args.file.display(), content.volume().location());
    output::show(&format!("imported {} from {file} ({format}) into {volume}\n", size::exact(length_bytes)))
}

/// Whether a file, of which `start` bytes were read before, can be an export of the same disk. Goes back to its start.
fn is_whole_disk(mut file: &File, start: u64, size_bytes: u64) -> bool {
    let is_as_long = file.metadata().is_ok_and(|file| file.is_file() && file.len() == start + size_bytes);
    is_as_long && file.seek(SeekFrom::Start(start)).is_ok()
}

pub fn export(args: &ExportArgs) -> Result<(), CliError> {
    let target = Arc::new(ExportFile::new(&args.file));
    let theirs = target.clone();
    signals::before_ending(move || abandon(&theirs)).map_err(CliError::Signals)?;
    let volume = match &args.volume {
        NamedState::Present(volume) => volume,
        NamedState::Snapshot(snapshot) => {
            let (mut content, _) = args.copies.read_snapshot(snapshot, &args.key, None, None)?;
            return export_from(args, &target, &mut content);
        }
    };
    match args.copies.place(volume, &args.key)? {
        VolumePlace::Folder(dir) => {
            let opened = Volume::open(&dir, args.key.load()?.as_ref(), LockMode::Shared);
            let volume = opened.map_err(|error| match error {
                VolumeError::Store(StoreError::InUse { .. }) => {
                    let owner = "another process".to_owned();
                    CliError::ExportServed { volume: Location::Folder(dir.clone()), owner }
                }
                error => error.into(),
            })?;
            export_from(args, &target, &mut DataFile::read_only(&volume).map_err(ExportError::Refused)?)
        }
        VolumePlace::Copies { view, id, dir } => {
            let claimed = args.copies.open(view, id, dir, &args.key)?.claim().map_err(|error| match error {
                ManagerError::Claim { volume, source: ClaimError::InUse { owner } } => {
                    CliError::ExportServed { volume, owner }
                }
                error => error.into(),
            })?;
            with_content(claimed, |content| export_from(args, &target, content))
        }
    }
}

/// Reads or writes a replicated volume, and releases it.
fn with_content(
    mut claimed: ClaimedVolume,
    work: impl FnOnce(&mut Served) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let volume = claimed.content.volume().location().clone();
    let done = work(&mut claimed.content);
    done.and(claimed.release().map_err(|source| CliError::Unflushed { volume, source }))
}

fn export_from(args: &ExportArgs, target: &ExportFile, content: &mut dyn VolumeContent) -> Result<(), CliError> {
    let progress = &mut shown("exported");
    if !is_standard(&args.file) {
        return Ok(target.write(content, args.force, progress)?);
    }
    let file = output::standard_output().map_err(open_error(&args.file))?;
    // The shell has already truncated its file, or the user chose to append.
    Ok(target.write_into(content, file, true, progress)?)
}

/// Removes the draft of an export that a signal ends, and says what remains.
fn abandon(target: &ExportFile) {
    if let Some(remains) = target.abandon() {
        if progress::has_bars() {
            log_lines::end("\n");
        }
        output::complain(&CliError::ExportInterrupted(remains));
    }
}

/// Reads a SHA-256 as `sha256sum` prints it.
pub fn sha256(text: &str) -> Result<[u8; 32], &'static str> {
    let digit = |byte: u8| char::from(byte).to_digit(16).map(|digit| digit as u8);
    let bytes = text.as_bytes().chunks(2).map(|pair| match pair {
        [high, low] => Some(digit(*high)? << 4 | digit(*low)?),
        _ => None,
    });
    let bytes: Option<Vec<u8>> = bytes.collect();
    bytes
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or("not a SHA-256: give the 64 hexadecimal digits that `sha256sum` prints")
}

fn is_standard(file: &Path) -> bool {
    file == Path::new("-")
}

fn open_error(path: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |source| CliError::Open { path: path.to_owned(), source }
}

fn shown(verb: &'static str) -> impl FnMut(Progress) {
    let mut meter = Meter::new(verb);
    move |Progress { done_bytes, total_bytes }| meter.show(done_bytes, total_bytes)
}
