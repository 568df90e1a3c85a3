//! Finds mentions of commands and flags in the documentation and the source code, and checks that
//! those commands and flags exist.
//!
//! A mention is often a fragment, so required arguments can be missing, and values are not
//! validated.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Command;

use super::{
    built_tree, full_name,
    shell::{self, Invocation},
};

const CHECKED_TOP_LEVEL_PAGES: [&str; 3] = ["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md"];

#[test]
fn mentioned_commands_exist() {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let root = built_tree();
    let mut mention_count = 0;
    let mut failures = Vec::new();
    for path in files_below(&repository) {
        let relative = path
            .strip_prefix(&repository)
            .expect("the file is in the repository");
        if !is_checked(relative) {
            continue;
        }
        // Images and other binary files contain no commands.
        let Ok(text) = fs::read_to_string(&path) else {
            continue;
        };
        let mut mentions = inline_code(&text, has_extension(relative, "rs"));
        if has_extension(relative, "md") {
            mentions.extend(shell::invocations(&shell_blocks(&text)));
        }
        if has_extension(relative, "service") {
            mentions.extend(shell::invocations(&text.replace("ExecStart=", "")));
        }
        mention_count += mentions.len();
        for Invocation { line, words } in mentions {
            if let Err(problem) = check(&root, &words[1..]) {
                failures.push(format!(
                    "{}:{}: {problem}, in: {}",
                    relative.display(),
                    line + 1,
                    words.join(" ")
                ));
            }
        }
    }
    assert!(
        mention_count > 100,
        "only {mention_count} commands were found"
    );
    assert!(
        failures.is_empty(),
        "{} invalid commands:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

#[test]
fn unknown_commands_and_flags_are_detected() {
    let root = built_tree();
    let is_valid = |line: &str| {
        check(
            &root,
            &line.split(' ').map(str::to_owned).collect::<Vec<_>>(),
        )
        .is_ok()
    };
    for line in [
        "--ca ca.pem study get",
        "node remove NODE [--lost]",
        "COMMAND --help",
        "help node",
        "ls --as-of=1h",
    ] {
        assert!(is_valid(line), "{line}");
    }
    for line in [
        "put FILE",
        "study erase",
        "node remove NODE [--gone]",
        "status --every 1s",
    ] {
        assert!(!is_valid(line), "{line}");
    }
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).expect("the directory is readable") {
        let entry = entry.expect("the directory is readable");
        let name = entry.file_name().to_string_lossy().into_owned();
        if !entry.file_type().expect("the file exists").is_dir() {
            files.push(entry.path());
        } else if !name.starts_with('.') && name != "target" && name != "node_modules" {
            files.extend(files_below(&entry.path()));
        }
    }
    files.sort();
    files
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|actual| actual == extension)
}

/// Returns whether the file is searched for commands. Architecture decision records are not,
/// because they describe the commands as they were when the decision was made.
fn is_checked(path: &Path) -> bool {
    let is_documentation =
        path.starts_with("docs") && !path.starts_with("docs/adr") && has_extension(path, "md");
    is_documentation
        || has_extension(path, "rs")
        || path.starts_with("deploy")
        || CHECKED_TOP_LEVEL_PAGES
            .iter()
            .any(|page| path == Path::new(page))
}

/// Returns `markdown` with every line outside of `sh` code blocks left empty, which preserves the
/// line numbers.
fn shell_blocks(markdown: &str) -> String {
    let mut script = String::new();
    let mut is_inside = false;
    for line in markdown.lines().map(str::trim) {
        if let Some(info) = line.strip_prefix("```") {
            is_inside = info.split([' ', ',']).next() == Some("sh");
        } else if is_inside {
            script.push_str(line);
        }
        script.push('\n');
    }
    script
}

/// Returns the commands in backticks. A command can continue on the next line of a paragraph,
/// comment or string.
fn inline_code(text: &str, is_rust: bool) -> Vec<Invocation> {
    let mut invocations = Vec::new();
    for (offset, _) in text.match_indices(concat!("`", "pacsvault ")) {
        // In Rust, a string literal can end before the closing backtick.
        let span = text[offset + 1..]
            .split(|character| character == '`' || (is_rust && character == '"'))
            .next()
            .unwrap_or_default();
        let fragments: Vec<&str> = span
            .lines()
            .map(|line| {
                line.trim_start()
                    .trim_start_matches(['/', '!', '#', '>'])
                    .trim_end_matches('\\')
            })
            .collect();
        let line = text[..offset].matches('\n').count();
        invocations.extend(
            shell::invocations(&fragments.join(" "))
                .into_iter()
                .map(|invocation| Invocation { line, ..invocation }),
        );
    }
    invocations
}

fn check(root: &Command, words: &[String]) -> Result<(), String> {
    let mut command = root;
    let mut words = words.iter().map(|word| word.trim_matches(['[', ']']));
    while let Some(word) = words.next() {
        if let Some(flag) = word.strip_prefix("--") {
            let name = flag.split_once('=').map_or(flag, |(name, _)| name);
            if is_placeholder(name) {
                break;
            }
            let argument = command
                .get_arguments()
                .find(|argument| argument.get_long() == Some(name));
            let argument =
                argument.ok_or_else(|| format!("{} has no flag --{name}", full_name(command)))?;
            // The value must not be mistaken for a subcommand.
            if command.has_subcommands() && argument.get_action().takes_values() && name == flag {
                words.next();
            }
        } else if command.has_subcommands() && !word.starts_with('-') && word != "help" {
            if is_placeholder(word) {
                break;
            }
            let child = command.find_subcommand(word);
            command =
                child.ok_or_else(|| format!("{} has no subcommand {word}", full_name(command)))?;
        }
    }
    Ok(())
}

/// Recognizes words such as `COMMAND`, `...`, `$1` and `{name}`.
fn is_placeholder(word: &str) -> bool {
    !word.starts_with(|first: char| first.is_ascii_lowercase())
}
