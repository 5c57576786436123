//! JSON files with a checksum: the last field is the SHA-256 of every byte before it.
//!
//! The checksum is found by its position, not by parsing. So it can be verified before the format is known, and by hand
//! with `head -n -2 FILE | sha256sum`.
//!
//! Small records of one line have a shorter checksum, which releases up to 0.8.0 neither write nor read.

use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

/// Renders a record as indented JSON with its checksum. The record must be a struct with named fields.
pub fn render(record: &impl Serialize) -> Vec<u8> {
    let body = serde_json::to_string_pretty(record).expect("a record has string keys only");
    let body = body.strip_suffix("\n}").expect("pretty JSON of a struct ends this way");
    append(format!("{body},\n").into_bytes())
}

/// Appends the checksum of `covered`.
pub fn append(mut covered: Vec<u8>) -> Vec<u8> {
    let checksum = hex(&Sha256::digest(&covered).into());
    covered.extend_from_slice(format!("{CHECKSUM_HEAD}{checksum}{CHECKSUM_TAIL}").as_bytes());
    covered
}

/// Verifies the checksum of a file that [`render`] has produced.
pub fn verify(content: &[u8]) -> Result<(), ChecksumError> {
    let body = content.strip_suffix(CHECKSUM_TAIL.as_bytes()).ok_or(ChecksumError::Absent)?;
    let (rest, checksum) = body.split_last_chunk::<64>().ok_or(ChecksumError::Absent)?;
    let covered = rest.strip_suffix(CHECKSUM_HEAD.as_bytes()).ok_or(ChecksumError::Absent)?;
    if hex(&Sha256::digest(covered).into()).as_bytes() != checksum {
        return Err(ChecksumError::Mismatch);
    }
    Ok(())
}

/// Renders a record as one line of JSON with a short checksum. The record must be a struct with named fields.
pub(crate) fn render_line(record: &impl Serialize) -> Vec<u8> {
    let body = serde_json::to_string(record).expect("a record has string keys only");
    let covered = body.strip_suffix('}').expect("JSON of a struct ends this way");
    format!("{covered}{LINE_HEAD}{}", line_tail(covered)).into_bytes()
}

/// Parses what [`render_line`] has produced, or the same record without a checksum. `None` if it is damaged.
pub(crate) fn parse_line<T: DeserializeOwned>(content: &[u8]) -> Option<T> {
    let line = str::from_utf8(content).ok()?.trim_end();
    if let Some((covered, tail)) = line.rsplit_once(LINE_HEAD)
        && tail != line_tail(covered)
    {
        return None;
    }
    serde_json::from_str(line).ok()
}

/// The digits of a short checksum, and the end of its line.
fn line_tail(covered: &str) -> String {
    format!("{}\"}}", &hex(&Sha256::digest(covered).into())[..LINE_DIGITS])
}

/// Whether `damaged` was once equal to `intact`, as it still has either the same checksum or all that the checksum covers.
pub(crate) fn is_damaged_form(damaged: &[u8], intact: &[u8]) -> bool {
    let (body, checksum) = intact.split_at(covered(intact).len());
    damaged.ends_with(checksum) || (damaged.len() == intact.len() && damaged.starts_with(body))
}

/// The part of an intact content that its checksum covers.
pub fn covered(content: &[u8]) -> &[u8] {
    &content[..content.len() - CHECKSUM_HEAD.len() - 64 - CHECKSUM_TAIL.len()]
}

/// The way in which a file fails its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChecksumError {
    /// The last two lines have no checksum.
    #[error("it does not end with a checksum")]
    Absent,
    /// The checksum does not match the content.
    #[error("its checksum does not match")]
    Mismatch,
}

/// Formats 32 bytes as hexadecimal digits in lower case.
pub(super) fn hex(bytes: &[u8; 32]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(super) const CHECKSUM_HEAD: &str = "  \"checksum\": \"";
const CHECKSUM_TAIL: &str = "\"\n}\n";
const LINE_HEAD: &str = ",\"checksum\":\"";
const LINE_DIGITS: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Record {
        name: &'static str,
    }

    #[test]
    fn a_rendered_record_verifies_and_no_changed_bit_does() {
        let good = render(&Record { name: "disk" });
        assert!(good.starts_with(b"{\n  \"name\": \"disk\",\n  \"checksum\": \""));
        assert_eq!(verify(&good), Ok(()));
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(verify(&bad).is_err(), "bit {bit}");
        }
        for length in 0..good.len() {
            assert_eq!(verify(&good[..length]), Err(ChecksumError::Absent), "{length} bytes");
        }
    }
}
