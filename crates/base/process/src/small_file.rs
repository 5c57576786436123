//! Reads files that are needed whole, such as settings and certificates.
//!
//! A mistyped path may name a disk or a device, so every read has a limit. People also pass these files through editors
//! and shells that add a byte order mark or write UTF-16, which [`as_utf8`] and [`as_plain_pem`] undo.
//!
//! A file may have a key in it. So each buffer is wiped when it is freed, and has its full size from the start: a
//! buffer that grows leaves copies behind.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use zeroize::Zeroizing;

/// The content of a file, in memory that is wiped when it is freed.
pub type Content = Zeroizing<Vec<u8>>;

/// Reads a whole file, which may be a pipe.
///
/// # Errors
///
/// `FileTooLarge` if the file is larger than `mebibytes_max` MiB.
pub fn read(path: &Path, mebibytes_max: u64) -> io::Result<Content> {
    read_open(File::open(path)?, mebibytes_max)
}

/// Reads a whole file that is open already.
pub fn read_open(file: File, mebibytes_max: u64) -> io::Result<Content> {
    let too_large = || io::Error::new(io::ErrorKind::FileTooLarge, format!("it has more than {mebibytes_max} MiB"));
    let bytes_max = mebibytes_max << 20;
    let metadata = file.metadata()?;
    let expected_bytes = if metadata.is_file() { metadata.len() } else { bytes_max };
    if expected_bytes > bytes_max {
        return Err(too_large());
    }
    let mut content = Zeroizing::new(Vec::with_capacity(expected_bytes as usize + 1));
    file.take(bytes_max + 1).read_to_end(&mut content)?;
    if content.len() as u64 > bytes_max {
        return Err(too_large());
    }
    Ok(content)
}

/// Reads a PEM file and normalizes it with [`as_plain_pem`]. Fails like [`read`], with the limit [`PEM_MEBIBYTES_MAX`].
pub fn read_pem(path: &Path) -> io::Result<Content> {
    Ok(as_plain_pem(&read(path, PEM_MEBIBYTES_MAX)?))
}

/// Removes a byte order mark, and converts the text to UTF-8 if the mark is that of UTF-16. Other content stays as it
/// is, so the result need not be valid UTF-8.
pub fn as_utf8(content: &[u8]) -> Content {
    let converted = match content {
        [0xff, 0xfe, text @ ..] => from_utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => from_utf16(text, u16::from_be_bytes),
        _ => None,
    };
    converted.unwrap_or_else(|| Zeroizing::new(without_mark(content).to_vec()))
}

/// Rewrites PEM so that each `-----BEGIN` is at the start of a line. Parsers skip any other section without an error.
///
/// An editor puts a byte order mark before the first section, and `cat` moves that mark into the middle of a bundle.
/// `cat` also joins two lines if a file lacks its last line feed. A section that was copied from YAML is indented. A
/// section that is commented out stays so.
pub fn as_plain_pem(content: &[u8]) -> Content {
    let text = as_utf8(content);
    // At worst, each line gets one more line feed.
    let mut plain = Zeroizing::new(Vec::with_capacity(2 * text.len() + 1));
    for line in text.split(|byte| matches!(byte, b'\n' | b'\r')) {
        let mut line = without_mark(line).trim_ascii();
        if line.starts_with(b"-----END ")
            && let Some(next) = line.windows(BEGIN.len()).position(|window| window == BEGIN)
        {
            let end = &line[..next];
            plain.extend_from_slice(end.strip_suffix(MARK).unwrap_or(end));
            plain.push(b'\n');
            line = &line[next..];
        }
        if !line.is_empty() {
            plain.extend_from_slice(line);
            plain.push(b'\n');
        }
    }
    plain
}

/// Returns advice if a line of YAML has a flaw that is typical of text copied from a web page. Lines count from 1.
pub fn flaw_of_yaml(text: &str, line: u64) -> Option<&'static str> {
    let line = text.lines().nth(line.checked_sub(1)? as usize)?;
    if line.contains('\u{a0}') {
        Some("replace the no-break space by a plain one")
    } else if line.starts_with('\t') {
        Some("indent with spaces, not with tabs")
    } else if line.starts_with("```") {
        Some("remove the lines with ``` around the text")
    } else {
        None
    }
}

fn without_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix(MARK).unwrap_or(text)
}

/// Converts UTF-16 to UTF-8. Returns `None` if the text is not valid UTF-16.
fn from_utf16(text: &[u8], unit: fn([u8; 2]) -> u16) -> Option<Content> {
    let (pairs, []) = text.as_chunks::<2>() else { return None };
    let mut converted = Zeroizing::new(Vec::with_capacity(3 * pairs.len()));
    for character in char::decode_utf16(pairs.iter().copied().map(unit)) {
        converted.extend_from_slice(character.ok()?.encode_utf8(&mut [0; 4]).as_bytes());
    }
    Some(converted)
}

/// The size limit for a PEM file. A bundle of all public authorities takes a quarter of this.
pub const PEM_MEBIBYTES_MAX: u64 = 1;

/// The byte order mark in UTF-8.
const MARK: &[u8] = "\u{feff}".as_bytes();
const BEGIN: &[u8] = b"-----BEGIN ";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_or_device_beyond_the_limit_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();
        assert_eq!(read(file.path(), 1).unwrap().len(), 1 << 20);
        file.as_file().set_len((1 << 20) + 1).unwrap();
        for path in [file.path(), Path::new("/dev/zero")] {
            assert_eq!(read(path, 1).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        }
    }

    #[test]
    fn byte_order_marks_are_removed_and_utf16_is_converted() {
        let marked = "\u{feff}name: müller\n";
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for content in [marked.as_bytes(), &little, &big] {
            assert_eq!(*as_utf8(content), "name: müller\n".as_bytes());
        }
        assert_eq!(*as_utf8(b"\xff\xfe\x01"), b"\xff\xfe\x01");
    }

    #[test]
    fn each_pem_section_begins_its_line_unless_it_is_commented_out() {
        let section = "-----BEGIN A-----\nYQ==\n-----END A-----\n";
        let unfinished = section.trim_end();
        for bundle in [
            format!("\u{feff}{section}\u{feff}{section}"),
            format!("{unfinished}{unfinished}"),
            format!("{unfinished}\u{feff}{section}"),
            section.replace('\n', " \r\n\t").repeat(2),
        ] {
            assert_eq!(*as_plain_pem(bundle.as_bytes()), section.repeat(2).as_bytes(), "{bundle:?}");
        }
        let commented = b"# -----BEGIN A-----\n# -----END A-----\n";
        assert_eq!(*as_plain_pem(commented), commented);
    }
}
