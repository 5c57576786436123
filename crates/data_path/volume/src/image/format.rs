//! Detects the format of an image from its first bytes.
//!
//! An image without a known signature counts as raw: a disk with partitions, a file system without them, or a CD.

use std::fmt;
use std::path::Path;

use super::ImageError;
use super::compression::Compression;

/// A format that can be imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The bytes of the disk.
    Raw,
    /// The bytes of the disk, compressed.
    Compressed(Compression),
    Qcow2,
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Format::Raw => f.write_str("raw"),
            Format::Compressed(compression) => write!(f, "raw, compressed with {compression}"),
            Format::Qcow2 => f.write_str("qcow2"),
        }
    }
}

impl Format {
    /// Detects the format of the image `path` from `head`, its first [`Format::HEAD_BYTES`].
    ///
    /// Fails with [`ImageError::Format`] for a known format that cannot be imported.
    pub fn of(head: &[u8], path: &Path) -> Result<Format, ImageError> {
        match Known::by(head) {
            None => Ok(Format::Raw),
            Some(Known::Accepted(format)) => Ok(*format),
            Some(Known::Refused(what, advice)) => Err(refusal(path, (*what).to_owned(), advice.text(path))),
        }
    }

    /// Refuses a VHD image of fixed size, which has its signature only in the last [`Format::TAIL_BYTES`].
    pub fn check_tail(tail: &[u8], path: &Path) -> Result<(), ImageError> {
        if tail.starts_with(VHD) {
            Format::of(tail, path)?;
        }
        Ok(())
    }

    /// Refuses a compressed image that is not raw. `head` is its decompressed beginning.
    pub fn check_decompressed(head: &[u8], compression: Compression, path: &Path) -> Result<(), ImageError> {
        let what = match Known::by(head) {
            None => return Ok(()),
            Some(Known::Refused(what, Advice::Text(text))) => {
                return Err(refusal(path, (*what).to_owned(), (*text).to_owned()));
            }
            Some(Known::Refused(what, _)) => (*what).to_owned(),
            Some(Known::Accepted(format)) => format!("a {format} image"),
        };
        let advice = format!("decompress it with `{compression} -d` first");
        Err(refusal(path, format!("{what} inside {compression}"), advice))
    }

    /// The error for a qcow2 image from a pipe. The format needs random access, because its clusters are in any order.
    pub fn refuse_piped_qcow2(path: &Path) -> ImageError {
        let advice = "save it to a file and import that, as this format cannot be read from a pipe";
        refusal(path, "a qcow2 image from a pipe".to_owned(), advice.to_owned())
    }

    /// The error for an image that cannot be the origin of a clone, which needs random access and a file whose changes
    /// show.
    pub fn refuse_as_origin(path: &Path, what: &str) -> ImageError {
        refusal(path, what.to_owned(), "create an empty volume, and use `sealblk disk import`".to_owned())
    }

    /// The length of the beginning of an image that contains every signature.
    pub const HEAD_BYTES: usize = 512;

    /// The length of the footer of a VHD image.
    pub const TAIL_BYTES: usize = 512;
}

/// A format that is recognized by its signature.
enum Known {
    Accepted(Format),
    /// The format's name with an article, and advice for the user.
    Refused(&'static str, Advice),
}

impl Known {
    fn by(head: &[u8]) -> Option<&'static Known> {
        let matches = |at: usize, signature| head.get(at..).is_some_and(|head| head.starts_with(signature));
        FORMATS.iter().find(|(at, signature, _)| matches(*at, signature)).map(|(_, _, known)| known)
    }
}

/// What to tell a user whose image has a format that cannot be imported.
enum Advice {
    /// `qemu-img` can convert the format, and calls it by this name.
    Convert(&'static str),
    /// This command, with the image's path, writes the disk to its standard output.
    Unpack(&'static str),
    Text(&'static str),
}

impl Advice {
    fn text(&self, path: &Path) -> String {
        let path = path.display();
        match self {
            Advice::Convert(format) => {
                format!(
                    "convert it with `qemu-img convert -f {format} -O qcow2 {path} disk.qcow2`, and import \
                    disk.qcow2"
                )
            }
            Advice::Unpack(command) => format!("import `-`, with `{command} {path}` in front of the pipe"),
            Advice::Text(text) => (*text).to_owned(),
        }
    }
}

fn refusal(path: &Path, what: String, advice: String) -> ImageError {
    ImageError::Format { path: path.to_owned(), what, advice }
}

/// The known formats: the offset of the signature, the signature, and what to do with such an image.
const FORMATS: &[(usize, &[u8], Known)] = &[
    (0, b"QFI\xfb\0\0\0\x01", Known::Refused("a qcow image of version 1", Advice::Convert("qcow"))),
    (0, b"QFI\xfb", Known::Accepted(Format::Qcow2)),
    (0, b"\x1f\x8b", Known::Accepted(Format::Compressed(Compression::Gzip))),
    (0, b"\xfd7zXZ\0", Known::Accepted(Format::Compressed(Compression::Xz))),
    (0, b"\x28\xb5\x2f\xfd", Known::Accepted(Format::Compressed(Compression::Zstd))),
    (0, b"KDMV", Known::Refused("a VMDK image", Advice::Convert("vmdk"))),
    (0, b"COWD", Known::Refused("a VMDK image", Advice::Convert("vmdk"))),
    (0, b"# Disk DescriptorFile", Known::Refused("a VMDK image", Advice::Convert("vmdk"))),
    (0, b"vhdxfile", Known::Refused("a VHDX image", Advice::Convert("vhdx"))),
    (0, VHD, Known::Refused("a VHD image", Advice::Convert("vpc"))),
    (64, b"\x7f\x10\xda\xbe", Known::Refused("a VDI image", Advice::Convert("vdi"))),
    (0, b"QED\0", Known::Refused("a QED image", Advice::Convert("qed"))),
    (0, b"WithoutFreeSpace", Known::Refused("a Parallels image", Advice::Convert("parallels"))),
    (0, b"WithouFreSpacExt", Known::Refused("a Parallels image", Advice::Convert("parallels"))),
    (0, b"LUKS\xba\xbe", Known::Refused("encrypted with LUKS", Advice::Text(LUKS))),
    (0, b"BZh", Known::Refused("compressed with bzip2", Advice::Unpack("bzip2 -dc"))),
    (0, b"\x04\x22\x4d\x18", Known::Refused("compressed with lz4", Advice::Unpack("lz4 -dc"))),
    (0, b"PK\x03\x04", Known::Refused("a ZIP archive", Advice::Unpack("unzip -p"))),
    (0, b"7z\xbc\xaf\x27\x1c", Known::Refused("a 7-Zip archive", Advice::Text("unpack it and import the image in it"))),
    (257, b"ustar", Known::Refused("a tar archive", Advice::Text(TAR))),
    (0, b"<!DOCTYPE", Known::Refused("a web page", Advice::Text(WEB_PAGE))),
    (0, b"<!doctype", Known::Refused("a web page", Advice::Text(WEB_PAGE))),
    (0, b"<html", Known::Refused("a web page", Advice::Text(WEB_PAGE))),
    (0, b"<?xml", Known::Refused("an XML file", Advice::Text(WEB_PAGE))),
];

/// The signature of VHD. It begins the last sector of every such image, and the first sector of a dynamic one.
const VHD: &[u8] = b"conectix";

const LUKS: &str = "open it with `cryptsetup open` and import the device that appears in /dev/mapper; or import it as it \
                    is with `--raw`, for a guest that opens it itself";
const TAR: &str = "unpack it with `tar -xf` and import the image in it";
const WEB_PAGE: &str = "this is not an image: check the address that it was downloaded from";
