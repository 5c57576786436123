//! Sizes as people write them: 10G and 10GiB count in powers of 1024, 10GB in powers of 1000.

pub use block_io::size::{exact, rounded};

/// Reads a size in bytes: a whole number, perhaps with a unit.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(end);
    if digits.is_empty() {
        return Err(SizeError::NotASize);
    }
    let unit_bytes = unit_bytes(unit).ok_or(SizeError::NotASize)?;
    let number = digits.parse::<u64>().map_err(|_| SizeError::TooLarge)?;
    number.checked_mul(unit_bytes).ok_or(SizeError::TooLarge)
}

fn unit_bytes(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_lowercase();
    let Some(prefix) = unit.chars().next() else { return Some(1) };
    let power = "kmgt".find(prefix)? as u32 + 1;
    match &unit[1..] {
        "" | "i" | "ib" => Some(1024u64.pow(power)),
        "b" => Some(1000u64.pow(power)),
        _ => None,
    }
}

/// Why a text is no size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    /// Not a whole number with a known unit.
    #[error("write a size such as 10G (or 10GiB, in powers of 1024) or 10GB (in powers of 1000)")]
    NotASize,
    /// Does not fit 64 bits.
    #[error("too large: give a size below 8388608T")]
    TooLarge,
}

/// How much of the whole a part is, rounded down.
pub fn percent(part_bytes: u64, whole_bytes: u64) -> u128 {
    u128::from(part_bytes) * 100 / u128::from(whole_bytes.max(1))
}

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
    fn malformed_sizes_are_refused() {
        for text in ["", "K", "-1", "+1", "1.5G", "1 G", "1B", "1GBi", "1Gib/s", "0x10", "1P", "１", "1é", "1Gé"] {
            assert_eq!(parse(text), Err(SizeError::NotASize), "{text}");
        }
        for text in ["18446744073709551616", "16777216T", "99999999999999999999G"] {
            assert_eq!(parse(text), Err(SizeError::TooLarge), "{text}");
        }
    }
}
