//! Checks that a test exercises every crash point, that is, every `CRASH(tag)` comment in the
//! source code.
//!
//! Tests with `crash` in their names print `CRASH-CROSSED tag` for each point at which they
//! simulated a power failure or killed the process. This module compares those tags with the tags
//! in the source code.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use anyhow::bail;

use crate::tools;

/// Fails if a tag is not in `exercised` or occurs more than once. Prints every crash point if
/// `verbose` is set.
pub fn check_coverage(exercised: &BTreeSet<String>, verbose: bool) -> anyhow::Result<()> {
    let tags = find_tags()?;
    let mut errors = Vec::new();
    for (tag, locations) in &tags {
        let coverage = if exercised.contains(tag) {
            "tested"
        } else {
            "UNTESTED"
        };
        if verbose {
            println!("{tag:24} {coverage:10} {}", locations.join(" "));
        }
        if !exercised.contains(tag) {
            errors.push(format!("{tag} is not exercised by any test"));
        }
        if locations.len() > 1 {
            errors.push(duplicate_message(tag, locations));
        }
    }
    if !errors.is_empty() {
        bail!("crash points:\n  {}", errors.join("\n  "));
    }
    println!("crash points: {}, each exercised by a test", tags.len());
    Ok(())
}

/// Fails if a tag occurs more than once, because a test of one location would then also be credited
/// to the other. Runs no tests.
pub fn check_unique() -> anyhow::Result<()> {
    let tags = find_tags()?;
    let duplicates = tags.iter().filter(|(_, locations)| locations.len() > 1);
    let errors: Vec<String> = duplicates
        .map(|(tag, locations)| duplicate_message(tag, locations))
        .collect();
    if !errors.is_empty() {
        bail!("crash tags:\n  {}", errors.join("\n  "));
    }
    println!("crash tags: {}, each in one place", tags.len());
    Ok(())
}

fn duplicate_message(tag: &str, locations: &[String]) -> String {
    format!(
        "{tag} occurs in {} places: {}",
        locations.len(),
        locations.join(" ")
    )
}

/// Returns each tag in non-test code with its locations, as `path:line`.
fn find_tags() -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut tags: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for path in tools::find_files(&tools::root(), "rs")? {
        let relative_path = path
            .strip_prefix(tools::root())
            .unwrap_or(&path)
            .display()
            .to_string();
        if relative_path.starts_with("xtask/") || relative_path.contains("tests") {
            continue;
        }
        for (number, line) in fs::read_to_string(&path)?.lines().enumerate() {
            let tag = line
                .split_once("// CRASH(")
                .and_then(|(_, rest)| rest.split_once(')'))
                .map(|(tag, _)| tag);
            if let Some(tag) = tag {
                tags.entry(tag.to_owned())
                    .or_default()
                    .push(format!("{relative_path}:{}", number + 1));
            }
        }
    }
    Ok(tags)
}
