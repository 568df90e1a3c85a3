//! Prints results to standard output, as text or as JSON lines.
//!
//! Both formats are derived from one result: [`Output::print`] prints a single [`Report`],
//! [`Listing`] prints typed rows, and [`print_records`] prints JSON objects, whose fields are also
//! the columns of the table.
//!
//! # Invariants
//!
//! - A command that has started a change completes it even if its output is not read, and the exit
//!   code reports the outcome. Only a command that has no effect other than its output exits when
//!   its pipe is closed.
//! - All text passes through [`escape_control_chars`], so a file name or a value from the catalog
//!   cannot send a terminal any control character other than a newline or a tab.

use std::{
    fmt::Write as _,
    io::{ErrorKind, IsTerminal, Write},
    sync::atomic::{AtomicBool, Ordering},
};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Value, json};

use crate::failure::Failure;

pub use pacsvault_model::text::size_text;
pub use pacsvault_view::text::{count_text, failures, path_text, seconds_text, time_text};

/// Prints the output of a command in the selected format.
#[derive(Debug, Clone, Copy)]
pub struct Output {
    /// Whether to print JSON lines instead of text.
    pub json: bool,
    /// Whether the process exits when standard output is closed, as in `pacsvault ls | head`.
    pub exits_on_broken_pipe: bool,
}

/// Set when a write to standard output fails for any reason other than a broken pipe.
static STDOUT_WRITE_FAILED: AtomicBool = AtomicBool::new(false);

/// Returns whether some results could not be written to standard output, for example because the
/// disk is full. A broken pipe does not count as a failure.
pub fn stdout_write_failed() -> bool {
    STDOUT_WRITE_FAILED.load(Ordering::Relaxed)
}

impl Output {
    /// Prints `text` and a newline to standard output.
    pub fn print_line(self, text: impl AsRef<str>) {
        self.write(&format!("{}\n", escape_control_chars(text.as_ref())));
    }

    /// Clears the terminal. Moving the cursor home and erasing everything below it avoids flicker
    /// and removes the remains of a longer previous screen.
    pub fn clear_screen(self) {
        self.write("\u{1b}[H\u{1b}[J");
    }

    fn write(self, text: &str) {
        let mut stdout = std::io::stdout().lock();
        let Err(error) = stdout
            .write_all(text.as_bytes())
            .and_then(|()| stdout.flush())
        else {
            return;
        };
        match error.kind() {
            ErrorKind::BrokenPipe if self.exits_on_broken_pipe => std::process::exit(0),
            ErrorKind::BrokenPipe => {}
            _ => STDOUT_WRITE_FAILED.store(true, Ordering::Relaxed),
        }
    }

    /// Prints `value` as one JSON line.
    pub fn print_json(self, value: &Value) {
        self.print_line(value.to_string());
    }

    /// Prints one result in the selected format.
    pub fn print(self, report: &impl Report) {
        if self.json {
            self.print_json(&report.json())
        } else {
            self.print_line(report.text())
        }
    }

    /// Prints a result whose text is a notice, such as a skipped file. The JSON line goes to
    /// standard output with the other results, and the text goes to standard error.
    pub fn print_notice(self, report: &impl Report) {
        if self.json {
            self.print_json(&report.json())
        } else {
            eprint_line(report.text())
        }
    }

    /// Prints an error or a warning to standard error in the selected format.
    pub fn print_to_stderr(self, report: &impl Report) {
        eprint_line(if self.json {
            report.json().to_string()
        } else {
            report.text()
        });
    }

    /// Returns a progress bar that counts bytes. It is hidden with `--json`, or if standard error
    /// is not a terminal.
    pub fn bytes_bar(self, total: u64) -> ProgressBar {
        self.progress_bar(
            total,
            "{bar:30} {binary_bytes:>10}/{binary_total_bytes} {binary_bytes_per_sec:>12} {eta:>4} \
             {msg}",
        )
    }

    /// Returns a progress bar that counts items. It is hidden with `--json`, or if standard error
    /// is not a terminal.
    pub fn count_bar(self, total: u64) -> ProgressBar {
        self.progress_bar(
            total,
            "{bar:30} {pos:>10}/{len} {per_sec:>12} {eta:>4} {msg}",
        )
    }

    fn progress_bar(self, total: u64, style: &str) -> ProgressBar {
        let hidden = self.json || !std::io::stderr().is_terminal();
        let target = if hidden {
            ProgressDrawTarget::hidden()
        } else {
            ProgressDrawTarget::stderr()
        };
        let bar = ProgressBar::with_draw_target(Some(total), target);
        bar.set_style(
            ProgressStyle::with_template(style).unwrap_or_else(|_| ProgressStyle::default_bar()),
        );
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
        self.to_json()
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
    out: Output,
    rows: Vec<Vec<String>>,
    is_empty: bool,
}

impl Listing {
    pub fn new(out: Output) -> Self {
        Self {
            out,
            rows: Vec::new(),
            is_empty: true,
        }
    }

    pub fn push(&mut self, row: &impl Row) {
        self.is_empty = false;
        if self.out.json {
            self.out.print_json(&row.json())
        } else {
            self.rows.push(row.cells())
        }
    }

    pub fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// Prints the table, unless the rows were printed as JSON.
    pub fn finish(self, headers: &[&str]) {
        if !self.out.json {
            self.out.print_line(format_table(headers, &self.rows));
        }
    }
}

/// Prints a note, a warning or an error to standard error.
pub fn eprint_line(text: impl AsRef<str>) {
    // If standard error is not writable, there is nowhere left to report the error.
    let _ = writeln!(std::io::stderr(), "{}", escape_control_chars(text.as_ref()));
}

/// Escapes the characters that could control a terminal or reorder the displayed text. Newlines and
/// tabs are preserved.
///
/// The escape sequence has the form `\u001b`, which is also valid in a JSON string.
pub fn escape_control_chars(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if (c.is_control() && !matches!(c, '\n' | '\t')) || is_bidi_control_or_separator(c) {
            // Writing to a string does not fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Returns whether `c` is a Unicode bidirectional control or a line or paragraph separator. A
/// bidirectional control can make `exe.fdp` appear as `pdf.exe`.
fn is_bidi_control_or_separator(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Formats a table with left-aligned columns, each as wide as its widest cell.
pub fn format_table(headers: &[&str], rows: &[Vec<String>]) -> String {
    let mut widths: Vec<usize> = headers
        .iter()
        .map(|header| header.chars().count())
        .collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let format_row = |cells: &mut dyn Iterator<Item = &str>| {
        let padded: Vec<String> = cells
            .zip(&widths)
            .map(|(cell, width)| {
                format!(
                    "{cell}{}",
                    " ".repeat(width.saturating_sub(cell.chars().count()))
                )
            })
            .collect();
        padded.join("  ").trim_end().to_owned()
    };
    let mut lines = vec![format_row(&mut headers.iter().copied())];
    lines.extend(
        rows.iter()
            .map(|row| format_row(&mut row.iter().map(String::as_str))),
    );
    lines.join("\n")
}

/// Prints each JSON object in `rows` on its own line or, in the text format, prints the given
/// `fields` as a table.
pub fn print_records(out: Output, fields: &[&str], rows: impl IntoIterator<Item = Value>) {
    fn format_cell(value: &Value) -> String {
        match value {
            Value::Null | Value::Bool(false) => String::new(),
            Value::Bool(true) => "yes".to_owned(),
            Value::String(text) => text.replace(['\n', '\t'], " "),
            Value::Array(items) => items.iter().map(format_cell).collect::<Vec<_>>().join(", "),
            other => other.to_string(),
        }
    }
    if out.json {
        return rows.into_iter().for_each(|row| out.print_json(&row));
    }
    let rows: Vec<Vec<String>> = rows
        .into_iter()
        .map(|row| {
            fields
                .iter()
                .map(|field| format_cell(&row[field]))
                .collect()
        })
        .collect();
    let headers: Vec<String> = fields
        .iter()
        .map(|field| field.to_uppercase().replace('_', " "))
        .collect();
    if rows.is_empty() {
        eprint_line("No entries found.")
    } else {
        out.print_line(format_table(
            &Vec::from_iter(headers.iter().map(String::as_str)),
            &rows,
        ))
    }
}

/// Prints the final result of a dry run. Always returns `Ok`, so that a handler can end with this
/// call.
pub fn report_dry_run(out: Output) -> Result<(), Failure> {
    let message =
        "\nDry run: no changes were made. Run the command again with --yes to apply them.";
    out.print(&Completion {
        done: false,
        message,
    });
    Ok(())
}

/// Prints the final result of a command that has made its change. Always returns `Ok`, so that a
/// handler can end with this call.
pub fn report_done(out: Output, message: impl ToString) -> Result<(), Failure> {
    out.print(&Completion {
        done: true,
        message: &message.to_string(),
    });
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
    fn control_characters_are_escaped() {
        let name = "a\u{1b}[31m\u{9b}2J\u{7f}b\tc\u{fc}\u{202e}fdp.exe";
        assert_eq!(
            escape_control_chars(name),
            "a\\u001b[31m\\u009b2J\\u007fb\tc\u{fc}\\u202efdp.exe"
        );
        let json = escape_control_chars(&serde_json::json!({ "name": name }).to_string());
        let parsed: Value = serde_json::from_str(&json).expect("still JSON");
        assert_eq!(parsed["name"], name);
    }

    #[test]
    fn tables_are_aligned() {
        let text = format_table(
            &["A", "LONGER"],
            &[
                vec!["wide cell".into(), "x".into()],
                vec!["y".into(), String::new()],
            ],
        );
        assert_eq!(text, "A          LONGER\nwide cell  x\ny");
    }
}
