//! Converts the `--help` output of a program to a man page. The command-line tool generates its
//! own pages.

use std::{path::Path, process::Command};

use super::release::VERSION;
use crate::tools;

/// The width of the help text. With the indentation of a man page, it fills 80 columns.
const HELP_COLUMNS: &str = "72";

/// Returns the page of the program `name` in `bin_dir`, for section 1.
pub fn help_page(bin_dir: &Path, name: &str, summary: &str) -> anyhow::Result<String> {
    // The help text would otherwise show the values of the builder's environment variables.
    let help = tools::output(
        Command::new(bin_dir.join(name))
            .arg("--help")
            .env_clear()
            .env("COLUMNS", HELP_COLUMNS),
    )?;
    let mut page = format!(
        ".TH {} 1 \"\" \"pacsvault {VERSION}\"\n.SH NAME\n{name} \\- {summary}\n.SH DESCRIPTION\n.nf\n",
        name.to_uppercase()
    );
    for line in help.lines() {
        let heading = line
            .strip_suffix(':')
            .filter(|text| text.starts_with(char::is_uppercase));
        page += &match heading {
            Some(heading) => format!(".SH {}\n.nf\n", heading.to_uppercase()),
            None => format!("\\&{}\n", escape(line.trim_end())),
        };
    }
    Ok(page + ".SH SEE ALSO\n.BR pacsvault (1)\n")
}

fn escape(text: &str) -> String {
    text.replace('\\', "\\e")
        .replace('-', "\\-")
        .replace('\'', "\\(aq")
}
