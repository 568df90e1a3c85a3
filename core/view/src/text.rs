//! Formats numbers, states and names consistently for human-readable output.

use std::{fmt::Write as _, path::Path};

use pacsvault_model::{
    health::{Cause, RedundancyMargin},
    ids::{Date, VolumeId, WallMillis},
    layout::{Failures, Layout, NodeState, VolumeState},
};

/// Formats a duration with a suitable unit, for example 90 seconds as `1.5 min`.
pub fn seconds_text(seconds: u64) -> String {
    let tenths = |unit: u64| {
        let tenths = u128::from(seconds) * 10 / u128::from(unit);
        format!("{}.{}", tenths / 10, tenths % 10)
    };
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3_600 => format!("{} min", tenths(60)),
        3_600..86_400 => format!("{} h", tenths(3_600)),
        _ => format!("{} d", tenths(86_400)),
    }
}

/// Formats a time, given in milliseconds since the Unix epoch, in UTC.
pub fn time_text(millis: u64) -> String {
    Date(WallMillis(millis)).to_string()
}

/// Formats a count with a noun, which is pluralized by appending `s`: `1 file`, `2 files`.
pub fn count_text(count: impl Into<Count>, noun: &str) -> String {
    let Count(count) = count.into();
    if count == 1 {
        format!("1 {noun}")
    } else {
        format!("{count} {noun}s")
    }
}

/// The argument of [`count_text`], which lets it accept both `u64` and `usize`.
pub struct Count(u64);

impl From<u64> for Count {
    fn from(count: u64) -> Self {
        Self(count)
    }
}

impl From<usize> for Count {
    fn from(count: usize) -> Self {
        Self(count as u64)
    }
}

/// Formats an entry of a status section: the label once, then each value on its own aligned line.
pub fn labeled(label: &str, values: impl IntoIterator<Item = String>) -> Vec<String> {
    let line = |(index, value): (usize, String)| {
        let label = if index == 0 {
            format!("{label}:")
        } else {
            String::new()
        };
        format!("  {label:<13}{value}")
    };
    values.into_iter().enumerate().map(line).collect()
}

/// Formats each failure set.
pub fn failures(failure_sets: &[Failures]) -> Vec<String> {
    failure_sets.iter().map(ToString::to_string).collect()
}

/// Formats the time since `then_millis`, for example `1.5 min ago`.
pub fn ago(then_millis: u64, now_millis: u64) -> String {
    format!(
        "{} ago",
        seconds_text(now_millis.saturating_sub(then_millis) / 1000)
    )
}

/// Describes a redundancy margin.
pub fn describe_redundancy(margin: RedundancyMargin) -> String {
    match margin {
        RedundancyMargin::Unreadable => "unreadable (too few shards are available)".to_owned(),
        RedundancyMargin::Tolerates(0) => "cannot tolerate another node failure".to_owned(),
        RedundancyMargin::Tolerates(_) => margin.to_string(),
    }
}

/// Returns the name of a repair cause in text and JSON output.
pub fn cause_name(cause: Cause) -> &'static str {
    match cause {
        Cause::Repair => "repair",
        Cause::Misplaced => "redistribute",
        Cause::Drain => "drain",
        Cause::Rebalance => "rebalance",
    }
}

/// Returns the name of a node state in text and JSON output.
pub fn node_state(state: NodeState) -> &'static str {
    match state {
        NodeState::Up => "up",
        NodeState::Suspect => "suspect",
        NodeState::Down => "down",
        NodeState::Lost => "lost",
        NodeState::Removed => "removed",
    }
}

/// Returns the name of a volume state in text and JSON output.
pub fn volume_state(state: VolumeState) -> &'static str {
    match state {
        VolumeState::Up => "up",
        VolumeState::ReadOnly => "read-only",
        VolumeState::Fenced => "fenced",
        VolumeState::Down => "down",
    }
}

/// Formats a volume as the first 12 digits of its ID, followed by the name of its node if that is
/// known.
pub fn volume_name(layout: &Layout, volume: VolumeId) -> String {
    let id = volume.to_string();
    let short = &id[..12];
    match layout.node_of(volume) {
        Some(node) => format!("{short} on {}", node.name),
        None => short.to_owned(),
    }
}

/// Formats a path on one line, for text and JSON output. Line feeds, tabs and bytes that are not
/// valid UTF-8 are written as hexadecimal escapes, such as `\xE9`. Other control characters are
/// kept, so the caller must escape them before printing to a terminal.
pub fn path_text(path: &Path) -> String {
    let mut text = String::new();
    for chunk in path.as_os_str().as_encoded_bytes().utf8_chunks() {
        text.push_str(&chunk.valid().replace('\n', "\\x0A").replace('\t', "\\x09"));
        for byte in chunk.invalid() {
            // Writing to a string does not fail.
            let _ = write!(text, "\\x{byte:02X}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_suitable_units() {
        assert_eq!(
            (seconds_text(59), seconds_text(90)),
            ("59 s".to_owned(), "1.5 min".to_owned())
        );
        assert_eq!(
            (seconds_text(7_200), seconds_text(14 * 86_400)),
            ("2.0 h".to_owned(), "14.0 d".to_owned())
        );
    }

    #[test]
    fn path_text_escapes_unprintable_bytes() {
        use std::{ffi::OsStr, os::unix::ffi::OsStrExt};
        let path = |bytes: &'static [u8]| path_text(Path::new(OsStr::from_bytes(bytes)));
        assert_eq!(path(b"dir/M\xfcller.pdf"), "dir/M\\xFCller.pdf");
        assert_eq!(
            path("dir/M\u{fc}ller.pdf".as_bytes()),
            "dir/M\u{fc}ller.pdf"
        );
        assert_ne!(path(b"\xe9"), path(b"\xe8"));
        assert_eq!(
            path(b"a\nerror: b"),
            "a\\x0Aerror: b",
            "a path must fit on one line"
        );
    }
}
