//! Sizes in messages.

/// Formats a size both for people and in bytes: `10 GiB (10737418240 bytes)`. Use this for sizes that may differ by
/// only a sector.
pub fn exact(bytes: u64) -> String {
    let is_short = |number: u64| number < 10_000;
    match UNITS.into_iter().find(|(shift, _)| bytes > 0 && bytes.is_multiple_of(1 << shift)) {
        Some((shift, unit)) if is_short(bytes >> shift) => format!("{} {unit} ({bytes} bytes)", bytes >> shift),
        _ if is_short(bytes) => format!("{bytes} bytes"),
        _ => format!("{} ({bytes} bytes)", rounded(bytes)),
    }
}

/// Writes a size in about three digits: `404 MiB`.
pub fn rounded(bytes: u64) -> String {
    for (shift, unit) in UNITS {
        if bytes >= 1 << shift {
            let number = bytes as f64 / (1u64 << shift) as f64;
            let text = if number < 100.0 { format!("{number:.1}") } else { format!("{number:.0}") };
            return format!("{} {unit}", text.strip_suffix(".0").unwrap_or(&text));
        }
    }
    format!("{bytes} bytes")
}

const UNITS: [(u32, &str); 4] = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_displayed_in_their_largest_unit() {
        assert_eq!([0, 1536].map(exact), ["0 bytes", "1536 bytes"]);
        assert_eq!(exact(10 << 30), "10 GiB (10737418240 bytes)");
        assert_eq!(exact(1025 << 10), "1025 KiB (1049600 bytes)");
        assert_eq!(exact(10_000_000_000), "9.3 GiB (10000000000 bytes)");
        assert_eq!(exact((10 << 30) + 1), "10 GiB (10737418241 bytes)");
        assert_eq!([512, 404 << 20, 8 << 20].map(rounded), ["512 bytes", "404 MiB", "8 MiB"]);
        assert_eq!(rounded(1536 << 20), "1.5 GiB");
    }
}
