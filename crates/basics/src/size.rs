//! Human-readable byte sizes.

/// Formats a size in decimal units, rounding up: `12 kB`, `3.4 MB`, `5.0 GB`.
#[must_use]
pub fn format_bytes(bytes: u64) -> String {
    let (unit, unit_bytes) = match bytes {
        0..1_000_000 => return format!("{} kB", bytes.div_ceil(1000)),
        1_000_000..1_000_000_000 => ("MB", 1_000_000),
        1_000_000_000..1_000_000_000_000 => ("GB", 1_000_000_000),
        _ => ("TB", 1_000_000_000_000),
    };
    let tenths = bytes.div_ceil(unit_bytes / 10);
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_size_is_formatted_in_the_largest_fitting_unit_and_rounded_up() {
        for (bytes, expected) in [
            (0, "0 kB"),
            (1, "1 kB"),
            (999_000, "999 kB"),
            (3_400_000, "3.4 MB"),
            (5_000_000_000, "5.0 GB"),
            (5_000_000_001, "5.1 GB"),
            (7_200_000_000_000, "7.2 TB"),
        ] {
            assert_eq!(format_bytes(bytes), expected);
        }
    }
}
