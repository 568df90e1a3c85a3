//! Man pages: `pacsvault.1`, and one page for each group and command, such as
//! `pacsvault-study-put.1`.

use std::{fs, io, path::Path};

use clap::Command;
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};

use crate::help::{self, Epilog, GLOBAL_SECTIONS};

/// The server binaries whose names would also be the default page names of command groups. The
/// groups' pages get the suffix `-commands`. Putting a server's page in another manual section
/// would not resolve the conflict, because `man` searches section 1 first.
const SERVERS: [&str; 2] = ["pacsvault-node", "pacsvault-gateway"];

/// Writes all pages to `dir`, which is created if necessary, and returns their number.
///
/// # Errors
/// Returns the first error of the file system.
pub fn write_pages(dir: &Path) -> io::Result<usize> {
    fs::create_dir_all(dir)?;
    let mut root = help::definition().disable_help_subcommand(true);
    root.build();
    write_tree(&root, true, dir)
}

fn write_tree(command: &Command, is_root: bool, dir: &Path) -> io::Result<usize> {
    let mut page_command = command.clone();
    if let Some(name) = command.get_display_name()
        && SERVERS.contains(&name)
    {
        page_command = page_command.display_name(format!("{name}-commands"));
    }
    let man = Man::new(page_command).source(concat!("pacsvault ", env!("CARGO_PKG_VERSION")));
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    if is_root {
        Man::new(help::global_options()).render_options_section(&mut page)?;
    } else {
        man.render_options_section(&mut page)?;
    }
    if command.has_subcommands() {
        page.extend(subcommands_section(command)?.into_bytes());
    }
    closing_sections(command, is_root).to_writer(&mut page)?;
    fs::write(dir.join(man.get_filename()), page)?;

    let mut page_count = 1;
    for child in command.get_subcommands() {
        page_count += write_tree(child, false, dir)?;
    }
    Ok(page_count)
}

/// Renders the references to the pages of the subcommands. `clap_mangen` derives each page name
/// from the parent's name, so the references to [`SERVERS`] are corrected.
fn subcommands_section(command: &Command) -> io::Result<String> {
    let mut section = Vec::new();
    Man::new(command.clone()).render_subcommands_section(&mut section)?;
    let reference = |page: &str| format!("{}(1)", page.replace('-', "\\-"));
    let mut text = String::from_utf8_lossy(&section).into_owned();
    for name in SERVERS {
        text = text.replace(&reference(name), &reference(&format!("{name}-commands")));
    }
    Ok(text)
}

/// Renders the sections after the options. They are rendered here because `clap_mangen` would
/// reflow the examples into a single paragraph.
fn closing_sections(command: &Command, is_root: bool) -> Roff {
    let mut roff = Roff::new();
    let Epilog { notes, script } = Epilog::from_command(command);
    if !notes.is_empty() {
        roff.control("SH", ["NOTES"]).text([roman(notes)]);
    }
    if !script.is_empty() {
        preformatted_section(&mut roff, "Examples", &script);
    }
    if is_root {
        for (title, body) in GLOBAL_SECTIONS {
            preformatted_section(&mut roff, title, body);
        }
    } else {
        roff.control("SH", ["SEE ALSO"]);
        roff.text([roman(
            "pacsvault(1) describes the global options, the configuration file and the exit codes.",
        )]);
    }
    roff
}

fn preformatted_section(roff: &mut Roff, title: &str, body: &str) {
    roff.control("SH", [title.to_uppercase().as_str()])
        .control("nf", []);
    for line in body.lines() {
        roff.text([roman(line)]);
    }
    roff.control("fi", []);
}
