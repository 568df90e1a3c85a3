//! The `man` command, which writes the man pages.

use std::path::Path;

use pacsvault_cli_args::man;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, count_text, path_text},
};

/// Writes the man pages to `dir`.
pub fn run(context: &Context, dir: &Path) -> Result<(), Failure> {
    let page_count =
        man::write_pages(dir).map_err(|error| Failure::file("write man pages to", dir, &error))?;
    context.out.print(&PagesWritten { page_count, dir });
    Ok(())
}

/// The man pages that were written.
struct PagesWritten<'a> {
    page_count: usize,
    dir: &'a Path,
}

impl Report for PagesWritten<'_> {
    fn json(&self) -> Value {
        json!({"pages": self.page_count, "dir": path_text(self.dir)})
    }

    fn text(&self) -> String {
        format!(
            "Wrote {} to {}.",
            count_text(self.page_count, "man page"),
            path_text(self.dir)
        )
    }
}
