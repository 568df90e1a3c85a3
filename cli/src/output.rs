//! Results on standard output: JSON lines or tables.
//!
//! **Invariants.** Whoever reads the results, or does not, work that was begun is done to its end, and the exit code tells
//! how it went. Only what lists for long or for ever ends, quietly, when nobody reads any more. No control character of a
//! file's name or of the catalog reaches a terminal: all words pass [`harmless`]. Names that are no text are shown with their
//! bytes escaped; they never end the command.

use std::{
    fmt::Write as _,
    io::{ErrorKind, IsTerminal, Write},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
pub use pacsvault_view::text::{counted, failures, size_text, span_text, time_text};
use serde_json::Value;

/// Where results go.
#[derive(Debug, Clone, Copy)]
pub struct Out {
    /// JSON lines instead of words.
    pub json: bool,
    /// The command does nothing but list: `pacsvault ls | head` ends it.
    pub only_lists: bool,
}

/// Some result could not be written, for another reason than that nobody reads.
static INCOMPLETE: AtomicBool = AtomicBool::new(false);

/// Whether results are missing on standard output, as on a full disk.
pub fn is_incomplete() -> bool {
    INCOMPLETE.load(Ordering::Relaxed)
}

impl Out {
    /// One line of words.
    pub fn say(self, text: impl AsRef<str>) {
        self.write(&format!("{}\n", harmless(text.as_ref())));
    }

    /// Makes room for the next look on a terminal. Home and erase below: no flicker, and no leftovers of a longer screen.
    pub fn clear(self) {
        self.write("\u{1b}[H\u{1b}[J");
    }

    fn write(self, text: &str) {
        let mut stdout = std::io::stdout().lock();
        let Err(error) = stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) else { return };
        match error.kind() {
            ErrorKind::BrokenPipe if self.only_lists => std::process::exit(0),
            ErrorKind::BrokenPipe => {}
            _ => INCOMPLETE.store(true, Ordering::Relaxed),
        }
    }

    /// One JSON line.
    pub fn value(self, value: &Value) {
        self.say(value.to_string());
    }

    /// JSON, or these words.
    pub fn either(self, value: &Value, words: impl FnOnce() -> String) {
        if self.json { self.value(value) } else { self.say(words()) }
    }

    /// A progress bar over bytes; hidden without a terminal and with JSON.
    pub fn bytes_bar(self, total: u64) -> ProgressBar {
        self.bar(total, "{bar:30} {binary_bytes:>10}/{binary_total_bytes} {binary_bytes_per_sec:>12} {eta:>4} {msg}")
    }

    /// A progress bar over things; hidden without a terminal and with JSON.
    pub fn count_bar(self, total: u64) -> ProgressBar {
        self.bar(total, "{bar:30} {pos:>10}/{len} {per_sec:>12} {eta:>4} {msg}")
    }

    fn bar(self, total: u64, style: &str) -> ProgressBar {
        let hidden = self.json || !std::io::stderr().is_terminal();
        let target = if hidden { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let bar = ProgressBar::with_draw_target(Some(total), target);
        bar.set_style(ProgressStyle::with_template(style).unwrap_or_else(|_| ProgressStyle::default_bar()));
        bar
    }
}

/// One line on standard error, for people: notes, warnings, failures.
pub fn remark(text: impl AsRef<str>) {
    // When nobody reads these either, there is nobody to tell.
    let _ = writeln!(std::io::stderr(), "{}", harmless(text.as_ref()));
}

/// `text` without what would steer a terminal or show it in another order: such characters become `\u001b`, in words as in JSON.
pub fn harmless(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for c in text.chars() {
        if (c.is_control() && !matches!(c, '\n' | '\t')) || turns_text(c) {
            // Writing to a string does not fail.
            let _ = write!(plain, "\\u{:04x}", u32::from(c));
        } else {
            plain.push(c);
        }
    }
    plain
}

/// Whether `c` changes the direction of what follows, or breaks a line: `exe.fdp` would be shown as `pdf.exe`.
fn turns_text(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// A path as text in one line, for words and for JSON. Line breaks, tabs and bytes that are no text are written as `\xE9`; the rest is
/// left to [`harmless`].
pub fn shown(path: &Path) -> String {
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

/// Columns as wide as their widest cell; numbers should be given right-aligned by the caller.
pub fn table(headers: &[&str], rows: &[Vec<String>]) -> String {
    let mut widths: Vec<usize> = headers.iter().map(|header| header.chars().count()).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let line = |cells: &mut dyn Iterator<Item = &str>| {
        let padded: Vec<String> = cells
            .zip(&widths)
            .map(|(cell, width)| format!("{cell}{}", " ".repeat(width.saturating_sub(cell.chars().count()))))
            .collect();
        padded.join("  ").trim_end().to_owned()
    };
    let mut lines = vec![line(&mut headers.iter().copied())];
    lines.extend(rows.iter().map(|row| line(&mut row.iter().map(String::as_str))));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_steers_the_terminal() {
        let name = "a\u{1b}[31m\u{9b}2J\u{7f}b\tc\u{fc}\u{202e}fdp.exe";
        assert_eq!(harmless(name), "a\\u001b[31m\\u009b2J\\u007fb\tc\u{fc}\\u202efdp.exe");
        let json = harmless(&serde_json::json!({ "name": name }).to_string());
        let back: Value = serde_json::from_str(&json).expect("still JSON");
        assert_eq!(back["name"], name);
    }

    #[test]
    fn names_that_are_no_text_are_shown_byte_by_byte() {
        use std::{ffi::OsStr, os::unix::ffi::OsStrExt};
        let path = |bytes: &'static [u8]| shown(Path::new(OsStr::from_bytes(bytes)));
        assert_eq!(path(b"dir/M\xfcller.pdf"), "dir/M\\xFCller.pdf");
        assert_eq!(path("dir/M\u{fc}ller.pdf".as_bytes()), "dir/M\u{fc}ller.pdf");
        assert_ne!(path(b"\xe9"), path(b"\xe8"));
        assert_eq!(path(b"a\nerror: b"), "a\\x0Aerror: b", "a name is never two lines");
    }

    #[test]
    fn tables_are_aligned() {
        let text = table(&["A", "LONGER"], &[vec!["wide cell".into(), "x".into()], vec!["y".into(), String::new()]]);
        assert_eq!(text, "A          LONGER\nwide cell  x\ny");
    }
}
