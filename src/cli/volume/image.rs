//! `sealblk volume import` and `export`: copy a disk image to a volume, and a volume to a disk image.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;

use super::overwrite;
use crate::cli::disk::map;
use crate::cli::disk_args::{DiskArg, VolumeArgs, disk_parser, snapshot_in};
use crate::cli::progress::{self, Meter};
use crate::cli::{CliError, log_lines, output, signals, size, usage};
use disk_format::StoreError;
use manager::handle::Finished;
use manager::operations::CommandJob;
use manager::{DiskRef, Handle, Kind, ManagerError};
use ownership::contract::ClaimError;
use ownership::folder::scrub::recheck_lost;
use volume::VolumeError;
use volume::image::content::VolumeContent;
use volume::image::{self, ExportError, ExportFile, Image, ImageError, ImportError, ImportOptions, Imported, Target};

#[derive(Args)]
#[command(after_help = usage::examples(IMPORT_EXAMPLES))]
pub struct ImportArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// Image to import: qcow2, or raw (also compressed with gzip, xz or zstd); `-` for standard input
    file: PathBuf,
    /// Refuse the image file unless it has this SHA-256
    #[arg(long, value_name = "HEX", value_parser = sha256)]
    sha256: Option<[u8; 32]>,
    /// Import the file byte by byte, even if it looks like qcow2 or is compressed
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    volume: VolumeArgs,
}

const IMPORT_EXAMPLES: &str = "  \
  sealblk volume import vm-1 debian-13-generic-amd64.qcow2
  sealblk volume import disk debian-13-generic-amd64.qcow2 --key file:key.yaml
  sealblk volume import node-a/* debian-13-generic-amd64.qcow2 \\
      --key file:key.yaml --view file:views \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem
  curl -L https://example.org/disk.raw.xz | \\
      sealblk volume import disk - --key file:key.yaml";

#[derive(Args)]
#[command(after_help = usage::examples(EXPORT_EXAMPLES))]
pub struct ExportArgs {
    /// The disk, in the same forms as for `disk import`. DISK@NAME is a snapshot, which can be exported while the VM
    /// runs
    #[arg(value_name = "DISK", value_parser = disk_parser())]
    disk: DiskRef,
    /// Raw image to write; `-` for standard output. An earlier export, which is as long as the disk, is replaced when
    /// the new one is complete
    file: PathBuf,
    /// Overwrite any other file, or a block device
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXPORT_EXAMPLES: &str = "  \
  sealblk volume export vm-1@monday backup.raw
  sealblk volume export disk backup.raw --key file:key.yaml
  sealblk volume export disk - --key file:key.yaml | zstd >backup.raw.zst";

/// Runs `volume import`.
pub fn import(args: &ImportArgs) -> Result<(), CliError> {
    let handle = args.volume.resolve_content(&args.disk.disk)?;
    overwrite::check_unused(&handle)?;
    match handle.write_content(|volume| import_into(args, &handle, volume.content())) {
        Ok(finished) => {
            if let Ok(Kind::Folder(dir)) = handle.kind() {
                recheck_lost(dir);
            }
            conclude(&handle, finished)
        }
        Err(ManagerError::Content(error)) => Err(ImportError::Refused(error).into()),
        Err(error) => Err(error.into()),
    }
}

fn import_into(args: &ImportArgs, volume: &Handle, content: &mut dyn Target) -> Result<(), CliError> {
    let file = open_image(&args.file).map_err(open_error(&args.file))?;
    let size_bytes = content.volume().size_bytes();
    let start = (&file).stream_position().ok();
    let mut import = |raw| -> Result<Imported, CliError> {
        let file = file.try_clone().map_err(open_error(&args.file))?;
        let stop = signals::stop().map_err(CliError::Signals)?;
        let image = Image::new(file, &args.file).until(stop);
        let options = ImportOptions { raw, sha256: args.sha256 };
        let id = content.volume().id();
        Ok(image::import(content, image, &options, &mut CommandJob::on(id, &mut Meter::default()))?)
    };
    let mut imported = import(args.raw);
    // What guests write to the start of a disk, such as LUKS, can look like a format that is refused.
    if let Err(CliError::Import(ImportError::Refused(ImageError::Format { .. } | ImageError::CutShort { .. }))) =
        imported
        && let Some(start) = start
        && is_as_long_as_disk(&file, start, size_bytes)
        && (&file).seek(SeekFrom::Start(start)).is_ok()
    {
        log::info!("{} is as long as the disk, and so it is imported byte by byte", args.file.display());
        imported = import(true);
    }
    let Imported { length_bytes, format } = imported?;
    let length = size::exact(length_bytes);
    output::show(&format!("imported {length} from {} ({format}) into {volume}\n", args.file.display()))
}

fn open_image(path: &Path) -> io::Result<File> {
    if is_standard(path) {
        return Ok(io::stdin().as_fd().try_clone_to_owned()?.into());
    }
    File::open(path)
}

/// Whether the rest of a file, from byte `start` on, can be an export of a disk of this size.
fn is_as_long_as_disk(file: &File, start: u64, size_bytes: u64) -> bool {
    let Ok(metadata) = file.metadata() else { return false };
    metadata.is_file() && metadata.len() == start + size_bytes
}

/// Runs `volume export`.
pub fn export(args: &ExportArgs) -> Result<(), CliError> {
    let target = Arc::new(ExportFile::new(&args.file));
    let interrupted = target.clone();
    signals::before_ending(move || abandon(&interrupted)).map_err(CliError::Signals)?;
    if let Some(snapshot) = snapshot_in(&args.disk)? {
        let mut content = args.volume.resolve_content(&snapshot.disk)?.read_snapshot(&snapshot.name)?;
        return export_from(args, &target, &mut content);
    }
    let handle = args.volume.resolve_content(&args.disk)?;
    map::check_not_mapped(&handle)?;
    let served = |owner| CliError::ExportServed { volume: handle.to_string(), owner };
    match handle.read_content(|content| export_from(args, &target, content)) {
        Ok(finished) => conclude(&handle, finished),
        Err(ManagerError::Volume(VolumeError::Store(StoreError::InUse { .. }))) => {
            Err(served("another process".into()))
        }
        Err(ManagerError::Claim { source: ClaimError::InUse { owner }, .. }) => Err(served(owner)),
        Err(ManagerError::Content(error)) => Err(ExportError::Refused(error).into()),
        Err(error) => Err(error.into()),
    }
}

/// The error of the work, or else the error of releasing the volume.
fn conclude(handle: &Handle, finished: Finished<Result<(), CliError>>) -> Result<(), CliError> {
    finished.outcome?;
    finished.released.map_err(|source| CliError::Unflushed { volume: handle.to_string(), source })
}

fn export_from(args: &ExportArgs, target: &ExportFile, content: &mut dyn VolumeContent) -> Result<(), CliError> {
    let mut meter = Meter::default();
    let progress = &mut CommandJob::on(content.volume().id(), &mut meter);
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

/// Parses a SHA-256 as `sha256sum` prints it.
pub fn sha256(text: &str) -> Result<[u8; 32], &'static str> {
    const WRONG: &str = "not a SHA-256: give the 64 hexadecimal digits that `sha256sum` prints";
    let mut digest = [0; 32];
    if text.len() != 2 * digest.len() || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err(WRONG);
    }
    for (index, byte) in digest.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&text[2 * index..][..2], 16).map_err(|_| WRONG)?;
    }
    Ok(digest)
}

/// Whether an argument stands for standard input or standard output.
fn is_standard(file: &Path) -> bool {
    file == Path::new("-")
}

fn open_error(path: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |source| CliError::Open { path: path.to_owned(), source }
}
