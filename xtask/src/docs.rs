//! Builds the documentation site with mdBook and checks its links with lychee.

use std::{fs, path::PathBuf};

use anyhow::ensure;
use clap::Args;

use crate::{prerequisites, tools};

/// Markdown files outside the site whose links are also checked.
const OTHER_PAGES: [&str; 7] = [
    "README.md",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "deploy/README.md",
    "deploy/observability/README.md",
];

#[derive(Args)]
pub struct Options {
    /// Serve the site on port 3000 of localhost, and rebuild it when a page changes
    #[arg(long)]
    serve: bool,
}

pub fn run(options: &Options) -> anyhow::Result<()> {
    if !options.serve {
        return check();
    }
    prerequisites::MDBOOK.provide()?;
    tools::run(
        tools::command("mdbook")
            .args(["serve", "--dest-dir"])
            .arg(site_directory())
            .current_dir(tools::root()),
    )
}

/// Builds the site, and fails if a page is missing from the table of contents or a link is broken.
pub fn check() -> anyhow::Result<()> {
    check_table_of_contents()?;
    check_source_paths()?;
    if !prerequisites::MDBOOK.provide_or_skip("the documentation site")? {
        return Ok(());
    }
    let site = site_directory();
    tools::run(
        tools::command("mdbook")
            .args(["build", "--dest-dir"])
            .arg(&site)
            .current_dir(tools::root()),
    )?;
    if prerequisites::LYCHEE.provide_or_skip("the check of documentation links")? {
        let mut pages = tools::find_files(&site, "html")?;
        // Skip the 404 page, because its links resolve only at the address where the site is
        // published.
        pages.retain(|page| !page.ends_with("404.html"));
        // Links to other hosts are not checked, because the result would depend on the network. The
        // Markdown sources are checked as well, so that their links also work in a repository
        // browser.
        let mut lychee = tools::command("lychee");
        lychee.args([
            "--offline",
            "--include-fragments",
            "--no-progress",
            "docs/**/*.md",
        ]);
        lychee
            .args(OTHER_PAGES)
            .args(pages)
            .current_dir(tools::root());
        let output = lychee.output()?;
        ensure!(
            output.status.success(),
            "the documentation has broken links:\n{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }
    println!(
        "The documentation site is in {}",
        site.join("index.html").display()
    );
    Ok(())
}

fn site_directory() -> PathBuf {
    tools::target_dir().join("book")
}

/// Fails if `SUMMARY.md` omits a page, because mdBook would silently leave that page out of the
/// site.
fn check_table_of_contents() -> anyhow::Result<()> {
    let source = tools::root().join("docs");
    let summary = fs::read_to_string(source.join("SUMMARY.md"))?;
    let mut unlisted = Vec::new();
    for path in tools::find_files(&source, "md")? {
        let page = path.strip_prefix(&source)?.display().to_string();
        if page != "SUMMARY.md" && !summary.contains(&format!("]({page})")) {
            unlisted.push(page);
        }
    }
    ensure!(
        unlisted.is_empty(),
        "docs/SUMMARY.md does not list these pages: {}",
        unlisted.join(", ")
    );
    Ok(())
}

/// Fails if `ARCHITECTURE.md` refers to a source file or directory that does not exist.
fn check_source_paths() -> anyhow::Result<()> {
    let root = tools::root();
    let page = fs::read_to_string(root.join("ARCHITECTURE.md"))?;
    let missing: Vec<&str> = cited_paths(&page)
        .filter(|path| !root.join(path).exists())
        .collect();
    ensure!(
        missing.is_empty(),
        "ARCHITECTURE.md refers to paths that do not exist: {}",
        missing.join(", ")
    );
    Ok(())
}

/// Returns the inline code spans that are the path of a directory, a Rust file or a protobuf file.
fn cited_paths(page: &str) -> impl Iterator<Item = &str> {
    let code_spans = page
        .lines()
        .flat_map(|line| line.split('`').skip(1).step_by(2));
    code_spans.filter(|span| {
        let is_source = span.ends_with('/') || span.ends_with(".rs") || span.ends_with(".proto");
        is_source && span.contains('/') && !span.contains(' ')
    })
}
