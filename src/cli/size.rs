//! Sizes as people write them: 10G and 10GiB count in powers of 1024, 10GB in powers of 1000.

pub use block_io::size::{exact, rounded};

/// Parses a size in bytes: a number, perhaps with a unit. That includes all that [`exact`] and [`rounded`] write.
///
/// A fraction such as `9.3 GiB`, which is no whole number of bytes, is rounded up. From a megabyte on, it is rounded
/// up to whole sectors, so that a disk can have that size.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    if let Some((_, in_brackets)) = text.split_once(" (") {
        let bytes = parse_number_with_unit(in_brackets.strip_suffix(')').ok_or(SizeError::NotASize)?)?;
        return if exact(bytes) == text { Ok(bytes) } else { Err(SizeError::NotASize) };
    }
    parse_number_with_unit(text)
}

/// Parses a rate in bytes a second: a size, perhaps with `/s`.
pub fn parse_rate(text: &str) -> Result<u64, SizeError> {
    parse(text.strip_suffix("/s").unwrap_or(text))
}

fn parse_number_with_unit(text: &str) -> Result<u64, SizeError> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let unit_bytes = unit_bytes(unit.trim_start()).ok_or(SizeError::NotASize)?;
    let (whole, decimals) = match number.split_once('.') {
        Some((whole, decimals)) => (whole, Some(decimals)),
        None => (number, None),
    };
    if whole.is_empty() {
        return Err(SizeError::NotASize);
    }
    let whole = whole.parse::<u64>().map_err(|_| SizeError::TooLarge)?;
    let whole_bytes = whole.checked_mul(unit_bytes).ok_or(SizeError::TooLarge)?;
    let Some(decimals) = decimals else { return Ok(whole_bytes) };

    // With three digits after it, the point may separate thousands.
    if unit_bytes == 1 || !(1..=2).contains(&decimals.len()) {
        return Err(SizeError::NotASize);
    }
    let numerator = decimals.parse::<u64>().map_err(|_| SizeError::NotASize)? * unit_bytes;
    let denominator = 10u64.pow(decimals.len() as u32);
    let bytes = whole_bytes.checked_add(numerator.div_ceil(denominator)).ok_or(SizeError::TooLarge)?;
    if numerator.is_multiple_of(denominator) || bytes < 1_000_000 {
        return Ok(bytes);
    }
    bytes.checked_next_multiple_of(LARGEST_SECTOR_BYTES).ok_or(SizeError::TooLarge)
}

fn unit_bytes(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_lowercase();
    if ["", "b", "byte", "bytes"].contains(&unit.as_str()) {
        return Some(1);
    }
    let power = "kmgt".find(unit.chars().next()?)? as u32 + 1;
    match &unit[1..] {
        "" | "i" | "ib" => Some(1024u64.pow(power)),
        "b" => Some(1000u64.pow(power)),
        _ => None,
    }
}

/// Why a text is no size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    /// Not a number with a known unit.
    #[error("write a size such as 10G or 1.5G (or 10GiB, in powers of 1024) or 10GB (in powers of 1000)")]
    NotASize,
    /// Does not fit 64 bits.
    #[error("too large: give a size below 8388608T")]
    TooLarge,
}

/// Formats a size as [`rounded`] does, or returns `unknown` if there is none.
pub fn rounded_or(bytes: Option<u64>, unknown: &str) -> String {
    match bytes {
        Some(bytes) => rounded(bytes),
        None => unknown.to_owned(),
    }
}

/// The share of a part in the whole, in percent and rounded down.
pub fn percent(part_bytes: u64, whole_bytes: u64) -> u128 {
    u128::from(part_bytes) * 100 / u128::from(whole_bytes.max(1))
}

const LARGEST_SECTOR_BYTES: u64 = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_units_are_powers_of_1024_unless_they_end_in_b_alone() {
        let sizes = [
            ("0", 0),
            ("512", 512),
            ("1K", 1024),
            ("3m", 3 << 20),
            ("10G", 10 << 30),
            ("10Gi", 10 << 30),
            ("10GiB", 10 << 30),
            ("10GB", 10_000_000_000),
            ("5kb", 5000),
            ("2T", 2 << 40),
        ];
        for (text, bytes) in sizes {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn sizes_are_read_as_they_are_printed() {
        for bytes in [0, 512, 1536, 100 << 20, 1536 << 20, 2 << 40] {
            assert_eq!(parse(&rounded(bytes)), Ok(bytes));
            assert_eq!(parse_rate(&format!("{}/s", rounded(bytes))), Ok(bytes));
        }
        for bytes in [0, 1536, 10 << 30, 10_000_000_000, (10 << 30) + 1, u64::MAX] {
            assert_eq!(parse(&exact(bytes)), Ok(bytes));
        }
        assert_eq!(parse("9.3 GiB"), Ok(9_985_802_240));
        assert_eq!(parse("1.25GB"), Ok(1_250_000_000));
    }

    #[test]
    fn malformed_sizes_are_refused() {
        for text in [
            "",
            "K",
            "-1",
            "+1",
            "1.5",
            "1,5G",
            "1.024M",
            "1.G",
            ".5G",
            "1..G",
            "2 GiB (1 bytes)",
            "1GBi",
            "1Gib/s",
            "0x10",
            "1P",
            "１",
            "1é",
            "1Gé",
        ] {
            assert_eq!(parse(text), Err(SizeError::NotASize), "{text}");
        }
        for text in ["18446744073709551616", "16777216T", "99999999999999999999G"] {
            assert_eq!(parse(text), Err(SizeError::TooLarge), "{text}");
        }
    }
}
