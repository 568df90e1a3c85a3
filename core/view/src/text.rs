//! Numbers, states and names as people read them: with units, short, and always in the same way.

use std::{fmt::Write as _, path::Path};

use pacsvault_model::{
    health::{Cause, Tier},
    ids::{Date, VolumeId, WallMillis},
    layout::{Failures, Layout, NodeState, VolumeState},
};

/// `90` seconds as `1.5 min`.
pub fn span_text(seconds: u64) -> String {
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

/// Milliseconds since 1970 as a date, UTC.
pub fn time_text(millis: u64) -> String {
    Date(WallMillis(millis)).to_string()
}

/// `1 file`, `2 files`.
pub fn counted(count: impl Into<Count>, what: &str) -> String {
    let Count(count) = count.into();
    if count == 1 { format!("1 {what}") } else { format!("{count} {what}s") }
}

/// A number of things.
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
        let label = if index == 0 { format!("{label}:") } else { String::new() };
        format!("  {label:<13}{value}")
    };
    values.into_iter().enumerate().map(line).collect()
}

/// A list of failure sets as texts.
pub fn failures(list: &[Failures]) -> Vec<String> {
    list.iter().map(ToString::to_string).collect()
}

/// How long ago.
pub fn ago(then_millis: u64, now_millis: u64) -> String {
    format!("{} ago", span_text(now_millis.saturating_sub(then_millis) / 1000))
}

/// What a distance to loss means.
pub fn tier_means(tier: Tier) -> String {
    match tier {
        Tier::Unreadable => "unreadable (too few shards are available)".to_owned(),
        Tier::Distance(0) => "cannot tolerate another node failure".to_owned(),
        Tier::Distance(_) => tier.to_string(),
    }
}

/// The word for a cause.
pub fn cause_word(cause: Cause) -> &'static str {
    match cause {
        Cause::Repair => "repair",
        Cause::Respread => "redistribute",
        Cause::Drain => "drain",
        Cause::Rebalance => "rebalance",
    }
}

/// The word for a node's state.
pub fn node_state(state: NodeState) -> &'static str {
    match state {
        NodeState::Up => "up",
        NodeState::Suspect => "suspect",
        NodeState::Down => "down",
        NodeState::Lost => "lost",
        NodeState::Removed => "removed",
    }
}

/// The word for a volume's state.
pub fn volume_state(state: VolumeState) -> &'static str {
    match state {
        VolumeState::Up => "up",
        VolumeState::ReadOnly => "read-only",
        VolumeState::Fenced => "fenced",
        VolumeState::Away => "down",
    }
}

/// A volume for people: the first digits of its id, and where it is.
pub fn volume_name(layout: &Layout, volume: VolumeId) -> String {
    let id = volume.to_string();
    let short = &id[..12];
    match layout.node_of(volume) {
        Some(node) => format!("{short} on {}", node.name),
        None => short.to_owned(),
    }
}

/// Formats a path on one line, for text and JSON output. Line breaks, tabs and bytes that are not valid UTF-8 are written
/// as `\xE9`. Other control characters are kept, so the caller must escape them before printing to a terminal.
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
    fn spans_read_as_people_expect() {
        assert_eq!((span_text(59), span_text(90)), ("59 s".to_owned(), "1.5 min".to_owned()));
        assert_eq!((span_text(7_200), span_text(14 * 86_400)), ("2.0 h".to_owned(), "14.0 d".to_owned()));
    }

    #[test]
    fn names_that_are_no_text_are_shown_byte_by_byte() {
        use std::{ffi::OsStr, os::unix::ffi::OsStrExt};
        let path = |bytes: &'static [u8]| path_text(Path::new(OsStr::from_bytes(bytes)));
        assert_eq!(path(b"dir/M\xfcller.pdf"), "dir/M\\xFCller.pdf");
        assert_eq!(path("dir/M\u{fc}ller.pdf".as_bytes()), "dir/M\u{fc}ller.pdf");
        assert_ne!(path(b"\xe9"), path(b"\xe8"));
        assert_eq!(path(b"a\nerror: b"), "a\\x0Aerror: b", "a name is never two lines");
    }
}
