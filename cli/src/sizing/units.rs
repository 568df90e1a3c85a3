//! Units, and the formatting of quantities. Disks and traffic have decimal units, in which vendors
//! and providers quote them. Memory has binary units.

pub(crate) const GB: f64 = 1e9;
pub(crate) const MIB: f64 = 1024.0 * 1024.0;
pub(crate) const GIB: f64 = 1024.0 * MIB;
pub(crate) const SECONDS_PER_DAY: f64 = 86_400.0;
pub(crate) const DAYS_PER_YEAR: f64 = 365.0;
pub(crate) const MONTHS_PER_YEAR: f64 = 12.0;

/// Returns the largest decimal unit that does not exceed `bytes`, as its size and its symbol.
pub(crate) fn size_unit(bytes: f64) -> (f64, &'static str) {
    [
        (1e15, "PB"),
        (1e12, "TB"),
        (GB, "GB"),
        (1e6, "MB"),
        (1e3, "kB"),
    ]
    .into_iter()
    .find(|(unit_bytes, _)| bytes >= *unit_bytes)
    .unwrap_or((1.0, "B"))
}

pub(crate) fn size_text(bytes: f64) -> String {
    if bytes < 1e3 {
        return format!("{bytes:.0} B");
    }
    let (unit_bytes, symbol) = size_unit(bytes);
    format!("{:.1} {symbol}", bytes / unit_bytes)
}

pub(crate) fn memory_text(bytes: f64) -> String {
    format!("{:.1} GiB", bytes / GIB)
}

pub(crate) fn rate_text(bits_per_second: f64) -> String {
    format!("{:.1} Mbit/s", bits_per_second / 1e6)
}

/// Formats a duration in hours, days or years, whichever is easiest to read.
pub(crate) fn days_text(days: f64) -> String {
    if days < 2.0 {
        format!("{:.1} hours", days * 24.0)
    } else if days < 2.0 * DAYS_PER_YEAR {
        format!("{days:.1} days")
    } else {
        format!("{:.1} years", days / DAYS_PER_YEAR)
    }
}

/// Rounds `count` to an integer, and separates its thousands with commas.
pub(crate) fn count_text(count: f64) -> String {
    separate_thousands(&format!("{count:.0}"))
}

pub(crate) fn cost_text(cost: f64) -> String {
    let text = format!("{cost:.2}");
    let (whole, fraction) = text.split_at(text.len() - ".00".len());
    separate_thousands(whole) + fraction
}

fn separate_thousands(digits: &str) -> String {
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
