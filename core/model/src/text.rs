//! Formats sizes for messages and reports.

/// Formats a size in the largest binary unit that it reaches, truncated to one decimal place: 1536
/// is `1.5 KiB`.
pub fn size_text(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut unit = 0;
    let mut scale = 1_u64;
    while unit + 1 < UNITS.len() && bytes / scale >= 1024 {
        unit += 1;
        scale *= 1024;
    }
    if unit == 0 {
        return format!("{bytes} B");
    }
    let tenths = u128::from(bytes) * 10 / u128::from(scale);
    format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_uses_the_largest_binary_unit() {
        assert_eq!(size_text(0), "0 B");
        assert_eq!(size_text(1536), "1.5 KiB");
        assert_eq!(size_text(16 << 20), "16.0 MiB");
        assert_eq!(size_text(u64::MAX), "16383.9 PiB");
        assert_eq!(size_text(1023), "1023 B");
        assert_eq!(size_text(5 << 30), "5.0 GiB");
        assert_eq!(size_text(3 << 39), "1.5 TiB");
    }
}
