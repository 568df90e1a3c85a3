//! The `man` command, which writes the man pages.

use std::path::Path;

use pacsvault_cli_args::man;
use serde_json::json;

use crate::{
    context::Context,
    failure::Failure,
    output::{counted, path_text},
};

/// Writes the man pages to `dir`.
pub fn run(context: &Context, dir: &Path) -> Result<(), Failure> {
    let page_count = man::write_pages(dir).map_err(|error| Failure::file("write man pages to", dir, &error))?;
    let value = json!({"pages": page_count, "dir": path_text(dir)});
    context.out.either(&value, || format!("Wrote {} to {}.", counted(page_count, "man page"), path_text(dir)));
    Ok(())
}
