//! Formats sizes and lists for messages and reports, and bounds the length of messages.

/// The maximum length of the message of an error or a warning, in bytes.
pub const MESSAGE_TEXT_BYTES_MAX: usize = 1_200;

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

/// Joins the first `shown_max` items with commas, and counts the others: `a1, a2 and 3 more`.
pub fn list_text<T: ToString>(items: impl IntoIterator<Item = T>, shown_max: usize) -> String {
    let mut items = items.into_iter().fuse();
    let shown: Vec<String> = items
        .by_ref()
        .take(shown_max)
        .map(|item| item.to_string())
        .collect();
    match items.count() {
        0 => shown.join(", "),
        omitted => format!("{} and {omitted} more", shown.join(", ")),
    }
}

/// Shortens `text` to at most `bytes_max` bytes. It omits the middle, because a message starts with
/// the failed operation and ends with the next step.
pub fn shorten(mut text: String, bytes_max: usize) -> String {
    const OMISSION: &str = " [...] ";
    if text.len() <= bytes_max {
        return text;
    }
    let kept_bytes = bytes_max.saturating_sub(OMISSION.len());
    let mut start = kept_bytes - kept_bytes / 4;
    while !text.is_char_boundary(start) {
        start -= 1;
    }
    let mut end = text.len() - kept_bytes / 4;
    while !text.is_char_boundary(end) {
        end += 1;
    }
    text.replace_range(start..end, OMISSION);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_list_ends_with_a_count() {
        assert_eq!(list_text(1..=2, 2), "1, 2");
        assert_eq!(list_text(1..=5, 2), "1, 2 and 3 more");
    }

    #[test]
    fn shortened_text_keeps_both_ends() {
        for bytes_max in 100..110 {
            let text = shorten(
                format!("cannot read: {}; retry", "€".repeat(1_000)),
                bytes_max,
            );
            assert!(text.len() <= bytes_max);
            assert!(text.starts_with("cannot read") && text.ends_with("; retry"));
        }
    }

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
