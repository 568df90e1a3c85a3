//! The `explain` command, which prints the documentation of an error code.
//!
//! The pages of the error reference in `docs/reference/errors/` are compiled into the binary. Each
//! code has one section, which starts with the heading `## PV-NAME`. The first paragraph of the
//! section is the summary of the code.

use pacsvault_model::codes::ErrorCode;
use serde_json::{Value, json};

use crate::{
    failure::Failure,
    output::{Listing, Output, Report, Row},
};

const PAGES: [&str; 8] = [
    include_str!("../../../../docs/reference/errors/requests.md"),
    include_str!("../../../../docs/reference/errors/data.md"),
    include_str!("../../../../docs/reference/errors/cluster.md"),
    include_str!("../../../../docs/reference/errors/raft.md"),
    include_str!("../../../../docs/reference/errors/volumes.md"),
    include_str!("../../../../docs/reference/errors/security.md"),
    include_str!("../../../../docs/reference/errors/protection.md"),
    include_str!("../../../../docs/reference/errors/commands.md"),
];

/// The number of similar codes that are suggested for an unknown code.
const SUGGESTION_COUNT: usize = 3;

/// The documentation of one error code.
struct Section {
    code: &'static str,
    markdown: &'static str,
}

impl Section {
    /// Returns the first paragraph as a single line.
    fn summary(&self) -> String {
        let paragraph = self.markdown.split("\n\n").next().unwrap_or_default();
        plain_text(paragraph).replace('\n', " ")
    }

    /// Returns the whole section as plain text.
    fn description(&self) -> String {
        plain_text(self.markdown)
    }
}

/// Prints the documentation of the given code, or lists all codes if none is given.
pub fn run(out: Output, code: Option<&str>) -> Result<(), Failure> {
    let sections = sections();
    let Some(code) = code else {
        list(out, &sections);
        return Ok(());
    };
    let name = canonical_name(code);
    let Some(section) = sections.iter().find(|section| section.code == name) else {
        let similar = similar_codes(&name).join(", ");
        return Err(
            Failure::usage(format!("unknown error code {name}")).with_hint(format!(
                "similar codes are {similar}; run `pacsvault explain` to list all codes"
            )),
        );
    };
    out.print(section);
    Ok(())
}

impl Report for Section {
    fn json(&self) -> Value {
        json!({"code": self.code, "summary": self.summary(), "description": self.description()})
    }

    fn text(&self) -> String {
        format!("{}\n\n{}", self.code, self.description())
    }
}

impl Row for Section {
    fn json(&self) -> Value {
        json!({"code": self.code, "summary": self.summary()})
    }

    fn cells(&self) -> Vec<String> {
        vec![self.code.to_owned(), self.summary()]
    }
}

fn list(out: Output, sections: &[Section]) {
    let mut listing = Listing::new(out);
    sections.iter().for_each(|section| listing.push(section));
    listing.finish(&["CODE", "SUMMARY"]);
}

/// Returns the sections of all pages, sorted by code.
fn sections() -> Vec<Section> {
    let mut sections: Vec<Section> = PAGES
        .iter()
        .flat_map(|page| page.split("\n## ").skip(1))
        .filter_map(|section| section.split_once('\n'))
        .map(|(code, markdown)| Section {
            code,
            markdown: markdown.trim(),
        })
        .collect();
    sections.sort_by_key(|section| section.code);
    sections
}

/// Prepares Markdown for a terminal by removing bold markers and link targets.
///
/// If a link points to documentation outside `docs/reference/`, the path of the target is printed
/// after the link text.
fn plain_text(markdown: &str) -> String {
    let mut text = String::new();
    let mut rest = markdown;
    while let Some((before, after)) = rest.split_once("](") {
        let (Some((prefix, label)), Some((target, suffix))) =
            (before.rsplit_once('['), after.split_once(')'))
        else {
            break;
        };
        text.extend([prefix, label]);
        if let Some(path) = target.strip_prefix("../../") {
            text.extend([" (docs/", path, ")"]);
        }
        rest = suffix;
    }
    text.push_str(rest);
    text.replace("**", "")
}

/// Converts a name such as `no-leader` to `PV-NO-LEADER`.
fn canonical_name(code: &str) -> String {
    let name = code.to_uppercase();
    if name.starts_with("PV-") {
        name
    } else {
        format!("PV-{name}")
    }
}

/// Returns the codes whose spelling is closest to `name`, best match first.
fn similar_codes(name: &str) -> Vec<&'static str> {
    let mut names: Vec<&str> = ErrorCode::ALL.iter().map(|code| code.as_str()).collect();
    names.sort_by_key(|candidate| strsim::levenshtein(name, candidate));
    names.truncate(SUGGESTION_COUNT);
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_exactly_one_section() {
        let mut defined: Vec<&str> = ErrorCode::ALL.iter().map(|code| code.as_str()).collect();
        defined.sort_unstable();
        let documented: Vec<&str> = sections().iter().map(|section| section.code).collect();
        assert_eq!(documented, defined);
    }

    #[test]
    fn every_section_has_the_required_paragraphs() {
        for section in sections() {
            for label in ["**Cause:**", "**Impact:**", "**Resolution:**"] {
                assert!(
                    section.markdown.contains(label),
                    "{} has no {label} paragraph",
                    section.code
                );
            }
        }
    }

    #[test]
    fn closest_code_is_suggested_for_a_misspelling() {
        assert_eq!(
            similar_codes(&canonical_name("volumefull"))[0],
            "PV-VOLUME-FULL"
        );
    }

    #[test]
    fn links_are_printed_as_text() {
        let markdown = "**Resolution:** See [PV-NO-LEADER](raft.md#pv-no-leader) and [the \
                        runbook](../../runbooks/no-leader.md).";
        assert_eq!(
            plain_text(markdown),
            "Resolution: See PV-NO-LEADER and the runbook (docs/runbooks/no-leader.md)."
        );
    }
}
