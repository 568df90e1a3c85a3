//! Prints results to standard output, as text or as JSON lines.
//!
//! Both formats are derived from one result: [`Out::print`] prints a single [`Report`], [`Listing`] prints typed rows, and
//! [`show`] prints JSON rows, whose fields are also the columns of the table.
//!
//! **Invariants.** A command that has started a change completes it even if its output is not read, and the exit code
//! reports the outcome. Only a command that merely lists exits when its pipe is closed. All text passes through
//! [`harmless`], so no control character from a file name or from the catalog reaches a terminal.

use std::{
    fmt::Write as _,
    io::{ErrorKind, IsTerminal, Write},
    sync::atomic::{AtomicBool, Ordering},
};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Value, json};

use crate::failure::Failure;

pub use pacsvault_model::text::size_text;
pub use pacsvault_view::text::{counted, failures, path_text, span_text, time_text};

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

    /// Prints one result in the selected format.
    pub fn print(self, report: &impl Report) {
        if self.json { self.value(&report.json()) } else { self.say(report.text()) }
    }

    /// Prints a result whose text is a notice, such as a skipped file. The JSON line goes to standard output with the
    /// other results, and the text goes to standard error.
    pub fn print_notice(self, report: &impl Report) {
        if self.json { self.value(&report.json()) } else { remark(report.text()) }
    }

    /// Prints an error or a warning to standard error in the selected format.
    pub fn print_to_stderr(self, report: &impl Report) {
        remark(if self.json { report.json().to_string() } else { report.text() });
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

/// The result of a command, which provides both of its output formats.
pub trait Report {
    /// Returns the JSON line.
    fn json(&self) -> Value;

    /// Returns the text for a human reader, without a final newline.
    fn text(&self) -> String;
}

impl Report for Failure {
    fn json(&self) -> Value {
        self.value()
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

/// One record of a listing, which provides both of its output formats.
pub trait Row {
    /// Returns the JSON line.
    fn json(&self) -> Value;

    /// Returns the cells of the table row.
    fn cells(&self) -> Vec<String>;
}

/// Prints rows as JSON lines as soon as they arrive, or collects them for a table.
pub struct Listing {
    out: Out,
    rows: Vec<Vec<String>>,
    is_empty: bool,
}

impl Listing {
    pub fn new(out: Out) -> Self {
        Self { out, rows: Vec::new(), is_empty: true }
    }

    pub fn push(&mut self, row: &impl Row) {
        self.is_empty = false;
        if self.out.json { self.out.value(&row.json()) } else { self.rows.push(row.cells()) }
    }

    pub fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// Prints the table, unless the rows were printed as JSON.
    pub fn finish(self, headers: &[&str]) {
        if !self.out.json {
            self.out.say(table(headers, &self.rows));
        }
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

/// Prints objects as JSON, or these fields of them as a table.
pub fn show(out: Out, fields: &[&str], rows: impl IntoIterator<Item = Value>) {
    fn cell(value: &Value) -> String {
        match value {
            Value::Null | Value::Bool(false) => String::new(),
            Value::Bool(true) => "yes".to_owned(),
            Value::String(text) => text.replace(['\n', '\t'], " "),
            Value::Array(all) => all.iter().map(cell).collect::<Vec<_>>().join(", "),
            other => other.to_string(),
        }
    }
    if out.json {
        return rows.into_iter().for_each(|row| out.value(&row));
    }
    let rows: Vec<Vec<String>> =
        rows.into_iter().map(|row| fields.iter().map(|field| cell(&row[field])).collect()).collect();
    let headers: Vec<String> = fields.iter().map(|field| field.to_uppercase().replace('_', " ")).collect();
    if rows.is_empty() {
        remark("No entries found.")
    } else {
        out.say(table(&Vec::from_iter(headers.iter().map(String::as_str)), &rows))
    }
}

/// Ends a command that has only shown what it would do.
pub fn dry_run(out: Out) -> Result<(), Failure> {
    let message = "\nDry run: no changes were made. Run the command again with --yes to apply them.";
    out.print(&Completion { done: false, message });
    Ok(())
}

/// Ends a command that has made its change.
pub fn done(out: Out, words: impl ToString) -> Result<(), Failure> {
    out.print(&Completion { done: true, message: &words.to_string() });
    Ok(())
}

/// The final result of a command, which states whether the command made its change.
struct Completion<'a> {
    done: bool,
    message: &'a str,
}

impl Report for Completion<'_> {
    fn json(&self) -> Value {
        json!({"done": self.done})
    }

    fn text(&self) -> String {
        self.message.to_owned()
    }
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
    fn tables_are_aligned() {
        let text = table(&["A", "LONGER"], &[vec!["wide cell".into(), "x".into()], vec!["y".into(), String::new()]]);
        assert_eq!(text, "A          LONGER\nwide cell  x\ny");
    }
}
