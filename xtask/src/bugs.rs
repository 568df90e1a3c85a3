//! Builds and runs the simulator with planted bugs, to verify that it detects them. Each bug is a
//! patch in `chaos/bugs` that is applied to a copy of the source tree.
//!
//! # Invariants
//!
//! - The source tree is never modified, so only binaries that are built from the copy contain
//!   planted bugs.
//! - A hunk is located by its content, not by its line numbers, so the code around it may move. Its
//!   original lines must occur consecutively in exactly one place, which prevents a bug from being
//!   applied to the wrong code.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail};

use crate::{build::Build, tools};

const PATCH_DIR: &str = "chaos/bugs";
/// The patch that adds the run-time switch with which the other patches enable their bugs. It
/// contains no bug.
const BASE_PATCH: &str = "planted";
const PAGE: &str = "docs/internals/simulation.md";

/// The patched content of each file, by its path relative to the repository root.
type PatchedFiles = BTreeMap<String, String>;

/// Fails if a patch no longer applies. Modifies no files.
pub fn check() -> anyhow::Result<()> {
    let bugs = bug_names()?;
    apply_patches(&bugs)?;
    println!("planted bugs: {} patches, all apply", bugs.len());
    Ok(())
}

/// Fails if the patched source tree does not compile. A patch can still apply after a change to a
/// type or function that it uses.
pub fn check_compiles() -> anyhow::Result<()> {
    tools::run(&mut cargo_for_patched_tree("check")?).with_context(|| {
        format!(
            "the simulator does not compile with the patches in {PATCH_DIR}; regenerate the \
             affected patch as described under \"Add a bug\" in {PAGE}"
        )
    })
}

/// Builds the simulator with all patches applied, and runs it with `arguments`. A bug is inactive
/// unless a simulation selects it by name.
pub fn simulate(arguments: &[String]) -> anyhow::Result<()> {
    tools::run(&mut cargo_for_patched_tree("build")?)?;
    let simulator = output_dir()
        .join(Build::Development.directory_name())
        .join("pacsvault-sim");
    tools::run(
        Command::new(simulator)
            .args(arguments)
            .current_dir(tools::root()),
    )
}

fn output_dir() -> PathBuf {
    tools::target_dir().join("bugs")
}

/// Updates the patched copy of the source tree, and returns a Cargo command for its simulator.
fn cargo_for_patched_tree(subcommand: &str) -> anyhow::Result<Command> {
    let bugs = bug_names()?;
    let tree_copy = output_dir().join("tree");
    write_patched_tree(&tree_copy, &apply_patches(&bugs)?)?;
    let mut cargo = Build::Development.cargo(subcommand);
    cargo.args(["--bin", "pacsvault-sim", "--manifest-path"]);
    cargo
        .arg(tree_copy.join("Cargo.toml"))
        .env("PACSVAULT_BUGS", bugs.join(","));
    // Share the build directory to reuse compiled dependencies, but write the binaries to a
    // separate directory. The base patch changes the version of the workspace crates, which keeps
    // their artifacts apart from the unpatched ones.
    cargo
        .env("CARGO_BUILD_BUILD_DIR", tools::target_dir())
        .env("CARGO_TARGET_DIR", output_dir());
    Ok(cargo)
}

/// Returns the sorted names of all bugs.
fn bug_names() -> anyhow::Result<Vec<String>> {
    let patches = tools::find_files(&tools::root().join(PATCH_DIR), "patch")?;
    let names = patches
        .iter()
        .filter_map(|path| Some(path.file_stem()?.to_string_lossy().into_owned()));
    Ok(names.filter(|name| name != BASE_PATCH).collect())
}

/// Applies the base patch and the patches of `bugs` in memory.
fn apply_patches(bugs: &[String]) -> anyhow::Result<PatchedFiles> {
    let mut files = PatchedFiles::new();
    for name in [BASE_PATCH]
        .into_iter()
        .chain(bugs.iter().map(String::as_str))
    {
        let patch = fs::read_to_string(tools::root().join(format!("{PATCH_DIR}/{name}.patch")))?;
        for hunk in parse_hunks(&patch) {
            let before = match files.remove(hunk.file) {
                Some(text) => text,
                None => fs::read_to_string(tools::root().join(hunk.file)).unwrap_or_default(),
            };
            let after = hunk.apply(&before).with_context(|| {
                format!(
                    "cannot apply {PATCH_DIR}/{name}.patch; regenerate it as described under \
                     \"Add a bug\" in {PAGE}"
                )
            })?;
            files.insert(hunk.file.to_owned(), after);
        }
    }
    Ok(files)
}

/// One contiguous change in a patch.
#[derive(Debug, Default, PartialEq, Eq)]
struct Hunk<'a> {
    file: &'a str,
    /// The context lines and removed lines, which must be present in the file.
    old: Vec<&'a str>,
    /// The lines that replace `old`.
    new: Vec<&'a str>,
}

/// Parses a unified diff.
fn parse_hunks(patch: &str) -> Vec<Hunk<'_>> {
    let mut hunks = Vec::<Hunk<'_>>::new();
    let mut file = "";
    for line in patch.lines() {
        if let Some(path) = line.strip_prefix("+++ b/") {
            file = path;
        } else if line.starts_with("@@ ") {
            hunks.push(Hunk {
                file,
                ..Hunk::default()
            });
        } else if let (Some(hunk), Some((sign, text))) =
            (hunks.last_mut(), line.split_at_checked(1))
        {
            match sign {
                " " => {
                    hunk.old.push(text);
                    hunk.new.push(text);
                }
                "-" if !line.starts_with("--- a/") => hunk.old.push(text),
                "+" => hunk.new.push(text),
                _ => {}
            }
        }
    }
    hunks
}

impl Hunk<'_> {
    fn apply(&self, text: &str) -> anyhow::Result<String> {
        let mut lines: Vec<&str> = text.lines().collect();
        let matches_at = |start: &usize| lines[*start..].starts_with(&self.old);
        let positions: Vec<usize> = (0..lines.len()).filter(matches_at).collect();
        let [start] = positions[..] else {
            let count = positions.len();
            let lines = self.old.join("\n");
            bail!(
                "these lines must occur exactly once in {}, but occur {count} times:\n{lines}",
                self.file
            );
        };
        lines.splice(start..start + self.old.len(), self.new.iter().copied());
        Ok(lines.join("\n") + "\n")
    }
}

/// Updates `tree_copy` to contain the source tree with the patches applied. Unchanged files are not
/// rewritten, so that Cargo recompiles only the crates that changed.
fn write_patched_tree(tree_copy: &Path, patched: &PatchedFiles) -> anyhow::Result<()> {
    let mut git = Command::new("git");
    git.current_dir(tools::root()).args([
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
    ]);
    let listing = tools::output(&mut git)?;
    let exists = |file: &&str| tools::root().join(file).is_file();
    let files: Vec<&str> = listing.split_terminator('\0').filter(exists).collect();
    for file in &files {
        let content = match patched.get(*file) {
            Some(text) => text.clone().into_bytes(),
            None => fs::read(tools::root().join(file))?,
        };
        let path = tree_copy.join(file);
        if fs::read(&path).ok().as_ref() != Some(&content) {
            fs::create_dir_all(path.parent().unwrap_or(tree_copy))?;
            fs::write(&path, content)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    // Remove stale source files, which Cargo or the compiler could otherwise treat as part of a
    // crate.
    for path in tools::find_files(tree_copy, "rs")? {
        if !files.iter().any(|file| tree_copy.join(file) == path) {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATCH: &str = "What it breaks.\n\n--- a/x.rs\n+++ b/x.rs\n@@ -9,2 +9,2 @@ fn f() {\n \
                         one\n-two\n+2\n--- a/y.rs\n+++ b/y.rs\n@@ -1 +1 @@\n-a\n+b\n";

    #[test]
    fn hunk_applies_only_at_unique_match() {
        let hunks = parse_hunks(PATCH);
        assert_eq!(
            hunks[0],
            Hunk {
                file: "x.rs",
                old: vec!["one", "two"],
                new: vec!["one", "2"]
            }
        );
        assert_eq!(
            hunks[1],
            Hunk {
                file: "y.rs",
                old: vec!["a"],
                new: vec!["b"]
            }
        );
        assert_eq!(
            hunks[0]
                .apply("zero\none\ntwo\n")
                .expect("the hunk matches exactly once"),
            "zero\none\n2\n"
        );
        assert!(
            hunks[0].apply("one\n two\n").is_err()
                && hunks[0].apply("one\ntwo\none\ntwo\n").is_err()
        );
    }
}
