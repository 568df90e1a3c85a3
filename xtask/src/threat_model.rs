//! Checks that the threat model cites only tests that exist.
//!
//! Each statement that an attacker cannot do something is a row of a table whose last column is
//! "Tests". That column must name at least one test function. The check reads the source code and
//! runs no tests.

use std::{collections::BTreeSet, fs};

use anyhow::{Context, ensure};

use crate::tools;

const PAGE: &str = "docs/concepts/threat-model.md";

/// A table row that states what an attacker cannot do.
struct Claim<'a> {
    line_number: usize,
    tests: Vec<&'a str>,
}

/// Fails if a claim cites no test, or cites a test that does not exist.
pub fn check() -> anyhow::Result<()> {
    let root = tools::root();
    let mut tests = BTreeSet::new();
    for path in tools::find_files(&root, "rs")? {
        let source =
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        tests.extend(find_tests(&source));
    }
    let page =
        fs::read_to_string(root.join(PAGE)).with_context(|| format!("cannot read {PAGE}"))?;
    let claims = find_claims(&page);
    ensure!(
        !claims.is_empty(),
        "{PAGE} has no table with a Tests column"
    );
    let errors = find_errors(&claims, &tests);
    ensure!(
        errors.is_empty(),
        "the threat model has claims without evidence; cite an existing test or remove the \
         claim:\n  {}",
        errors.join("\n  ")
    );
    println!("threat model: {} claims, each with a test", claims.len());
    Ok(())
}

/// Returns the names of the test functions in a source file.
fn find_tests(source: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut follows_test_attribute = false;
    for line in source.lines().map(str::trim_start) {
        if line.starts_with("#[test]") || line.starts_with("#[tokio::test") {
            follows_test_attribute = true;
        } else if let Some(signature) = line.trim_start_matches("async ").strip_prefix("fn ") {
            if follows_test_attribute && let Some((name, _)) = signature.split_once('(') {
                names.push(name.to_owned());
            }
            follows_test_attribute = false;
        }
    }
    names
}

fn find_claims(page: &str) -> Vec<Claim<'_>> {
    let mut claims = Vec::new();
    let mut is_in_claim_table = false;
    for (index, line) in page.lines().enumerate() {
        let Some((_, last_cell)) = line.strip_suffix('|').and_then(|row| row.rsplit_once('|'))
        else {
            is_in_claim_table = false;
            continue;
        };
        if last_cell.trim() == "Tests" {
            is_in_claim_table = true;
        } else if is_in_claim_table && !line.starts_with("|---") {
            claims.push(Claim {
                line_number: index + 1,
                tests: last_cell.split('`').skip(1).step_by(2).collect(),
            });
        }
    }
    claims
}

fn find_errors(claims: &[Claim<'_>], tests: &BTreeSet<String>) -> Vec<String> {
    let mut errors = Vec::new();
    for claim in claims {
        let location = format!("{PAGE}:{}", claim.line_number);
        if claim.tests.is_empty() {
            errors.push(format!("{location}: the row cites no test"));
        }
        for name in claim.tests.iter().filter(|name| !tests.contains(**name)) {
            errors.push(format!("{location}: there is no test named {name}"));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_without_an_existing_test_is_reported() {
        let source = "#[test]\nfn first() {}\nfn helper() {}\n#[tokio::test]\nasync fn second() {}";
        let page = [
            "| The attacker cannot | Tests |",
            "|---|---|",
            "| Use `allow` | `first`, `second` |",
            "| Read | `helper` |",
            "| Write | |",
            "",
            "| Another table | `setting` |",
        ]
        .join("\n");
        let tests = find_tests(source).into_iter().collect();
        assert_eq!(
            find_errors(&find_claims(&page), &tests),
            [
                format!("{PAGE}:4: there is no test named helper"),
                format!("{PAGE}:5: the row cites no test"),
            ]
        );
    }
}
