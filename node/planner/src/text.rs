//! Formats quantities for the reasons that the planner reports.

use std::time::Duration;

/// Formats a count of stripes, such as `1 stripe` or `2 stripes`.
pub(crate) fn stripes_text(count: u64) -> String {
    if count == 1 { "1 stripe".to_owned() } else { format!("{count} stripes") }
}

/// Bytes in the largest unit that leaves at least one, with a tenth.
pub(crate) fn bytes_text(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{}.{} {unit}", bytes >> shift, ((bytes >> (shift - 10)) & 1023) * 10 / 1024),
        None => format!("{bytes} B"),
    }
}

pub(crate) fn duration_text(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        3600.. => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
        60.. => format!("{} min {} s", seconds / 60, seconds % 60),
        _ => format!("{seconds} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_and_times_read_well() {
        for (bytes, text) in
            [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (5 << 30, "5.0 GiB"), (3 << 39, "1.5 TiB")]
        {
            assert_eq!(bytes_text(bytes), text);
        }
        for (seconds, text) in [(0, "0 s"), (61, "1 min 1 s"), (86_340, "23 h 59 min")] {
            assert_eq!(duration_text(Duration::from_secs(seconds)), text);
        }
    }
}
