//! Checks that the `sometimes!("recovery: …")` probes in the source code match the list of tags in
//! `core/model/src/probe.rs`.
//!
//! This check only scans text. The simulator reports whether any seed reaches each probe.

use std::{collections::BTreeMap, fs};

use anyhow::{Context, bail};

use crate::tools;

const TAG_LIST_FILE: &str = "core/model/src/probe.rs";

/// Fails unless every listed tag occurs exactly once and every tag that occurs is listed.
pub fn run() -> anyhow::Result<()> {
    let list = fs::read_to_string(tools::root().join(TAG_LIST_FILE))
        .with_context(|| format!("cannot read {TAG_LIST_FILE}"))?;
    let tags = parse_tag_list(&list);
    let mut locations_by_tag: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for path in tools::find_files(&tools::root(), "rs")? {
        let relative_path = path
            .strip_prefix(tools::root())
            .unwrap_or(&path)
            .display()
            .to_string();
        if relative_path.starts_with("xtask/")
            || relative_path.contains("tests")
            || relative_path == TAG_LIST_FILE
        {
            continue;
        }
        for (line_number, tag) in find_probes(&fs::read_to_string(&path)?) {
            let location = format!("{relative_path}:{line_number}");
            locations_by_tag.entry(tag).or_default().push(location);
        }
    }
    let mut errors = Vec::new();
    for tag in &tags {
        match locations_by_tag.remove(tag).unwrap_or_default().as_slice() {
            [_] => {}
            [] => errors.push(format!("`{tag}` is not used")),
            locations => errors.push(format!(
                "`{tag}` occurs in {} places: {}",
                locations.len(),
                locations.join(" ")
            )),
        }
    }
    errors.extend(
        locations_by_tag
            .iter()
            .map(|(tag, locations)| format!("`{tag}` is not listed: {}", locations.join(" "))),
    );
    if !errors.is_empty() {
        bail!("probes (see {TAG_LIST_FILE}):\n  {}", errors.join("\n  "));
    }
    println!(
        "probes: {} recovery branches marked, each in one place",
        tags.len()
    );
    Ok(())
}

/// Extracts the strings of the `TAGS` constant from its source file.
fn parse_tag_list(source: &str) -> Vec<String> {
    let body = source
        .split_once("pub const TAGS: &[&str] = &[")
        .and_then(|(_, rest)| rest.split_once("];"))
        .map_or("", |(body, _)| body);
    body.split('"')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

/// Returns the line number and the tag of each probe in `source`. Probes in comment lines are
/// ignored. The tag may be on the next line, where rustfmt puts a long one.
fn find_probes(source: &str) -> Vec<(usize, String)> {
    source
        .match_indices("sometimes!(")
        .filter_map(|(offset, invocation)| {
            let before = &source[..offset];
            let line_start = before.rsplit('\n').next()?;
            if line_start.trim_start().starts_with("//") {
                return None;
            }
            let argument = source[offset + invocation.len()..].trim_start();
            let (tag, _) = argument.strip_prefix('"')?.split_once('"')?;
            Some((before.matches('\n').count() + 1, tag.to_owned()))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_list_is_parsed() {
        let source = "pub const TAGS: &[&str] = &[\n    \"a b\",\n    \"c\",\n];\n";
        assert_eq!(parse_tag_list(source), ["a b", "c"]);
    }

    #[test]
    fn probes_are_found_only_outside_comments() {
        let source = "// sometimes!(\"a\");\nsometimes!(\"b\");";
        assert_eq!(find_probes(source), [(2, "b".to_owned())]);
    }

    #[test]
    fn tag_on_the_next_line_is_found() {
        let source = "sometimes!(\n    \"a\"\n);";
        assert_eq!(find_probes(source), [(1, "a".to_owned())]);
    }

    #[test]
    fn workspace_probes_match_tag_list() {
        run().expect("each listed tag occurs exactly once");
    }
}
