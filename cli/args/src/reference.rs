//! Generates `docs/reference/cli` from the command definitions, and checks that the committed pages
//! are current.
//!
//! To update the pages, run `PACSVAULT_UPDATE_DOCS=1 cargo test -p pacsvault-cli-args
//! reference_pages_are_up_to_date`.

use std::{collections::BTreeMap, env, fs, path::Path};

use clap::{Arg, ArgAction, Command};

use crate::{
    help::{self, Epilog, GLOBAL_SECTIONS},
    tests::{built_tree, flatten, full_name},
};

const NOTICE: &str =
    "<!-- Generated from cli/args/src. Do not edit; see cli/args/src/reference.rs. -->";

const INTRODUCTION: &str = "\
The `pacsvault` command stores and retrieves data and administers a cluster. This reference lists \
                            every command with its
options and examples. The same text is available from `pacsvault COMMAND --help` and, after you \
                            install them with
[`pacsvault tools man`](tools.md#pacsvault-tools-man), from the man pages.

Most commands consist of a noun and a verb, such as `pacsvault study get` or `pacsvault node \
                            drain`. Results are written
to standard output, and errors, warnings and progress to standard error.";

#[test]
fn reference_pages_are_up_to_date() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/cli");
    let expected = pages();
    let mut actual = BTreeMap::new();
    for entry in fs::read_dir(&dir).into_iter().flatten() {
        let entry = entry.expect("the directory is readable");
        let text = fs::read_to_string(entry.path()).expect("the page is readable");
        actual.insert(entry.file_name().to_string_lossy().into_owned(), text);
    }
    let obsolete = actual.keys().filter(|name| !expected.contains_key(*name));
    if env::var_os("PACSVAULT_UPDATE_DOCS").is_some() {
        fs::create_dir_all(&dir).expect("the directory is created");
        for name in obsolete {
            fs::remove_file(dir.join(name)).expect("the page is removed");
        }
        for (name, text) in &expected {
            fs::write(dir.join(name), text).expect("the page is written");
        }
        return;
    }
    let changed = expected
        .keys()
        .filter(|name| actual.get(*name) != expected.get(*name));
    let outdated: Vec<&String> = changed.chain(obsolete).collect();
    assert!(
        outdated.is_empty(),
        "these pages in docs/reference/cli are out of date: {outdated:?}; run this test with \
         PACSVAULT_UPDATE_DOCS=1"
    );
}

/// Returns the text of each page by file name.
fn pages() -> BTreeMap<String, String> {
    let root = built_tree();
    let mut pages = BTreeMap::from([("README.md".to_owned(), index_page(&root))]);
    for command in root.get_subcommands() {
        pages.insert(format!("{}.md", command.get_name()), command_page(command));
    }
    pages
}

fn index_page(root: &Command) -> String {
    let mut blocks = vec![
        "# Command-line reference".to_owned(),
        NOTICE.to_owned(),
        INTRODUCTION.to_owned(),
    ];
    let commands: Vec<&Command> = root.get_subcommands().collect();
    blocks.push(command_table(&commands, |command| {
        format!("{}.md", command.get_name())
    }));
    let mut globals = help::global_options();
    globals.build();
    blocks.push("## Global options".to_owned());
    blocks
        .push("Every command accepts these options, before or after the command name.".to_owned());
    blocks.extend(argument_table(&globals));
    for (title, body) in GLOBAL_SECTIONS {
        blocks.push(format!("## {title}"));
        blocks.push(body.to_owned());
    }
    blocks.join("\n\n") + "\n"
}

fn command_page(top_level: &Command) -> String {
    let mut blocks = vec![format!("# {}", full_name(top_level)), NOTICE.to_owned()];
    blocks.extend(command_section(top_level));
    blocks.push(
        "See also the [global options](README.md#global-options) and [exit \
         codes](README.md#exit-codes)."
            .into(),
    );
    for command in top_level.get_subcommands().flat_map(flatten) {
        blocks.push(format!("## {}", full_name(command)));
        blocks.extend(command_section(command));
    }
    blocks.join("\n\n") + "\n"
}

fn command_section(command: &Command) -> Vec<String> {
    let description = command
        .get_long_about()
        .map_or_else(|| help::summary(command), ToString::to_string);
    let Epilog { notes, script } = Epilog::from_command(command);
    let paragraphs = description
        .split("\n\n")
        .chain(notes.split("\n\n"))
        .filter(|text| !text.is_empty());
    let mut blocks: Vec<String> = paragraphs.map(sentence).collect();
    let usage = command.clone().render_usage().to_string();
    blocks.push(format!(
        "```text\n{}\n```",
        usage.trim_start_matches("Usage: ")
    ));
    if command.has_subcommands() {
        let children: Vec<&Command> = command.get_subcommands().collect();
        blocks.push(command_table(&children, |child| {
            format!("#{}", full_name(child).replace(' ', "-"))
        }));
    }
    blocks.extend(argument_table(command));
    if !script.is_empty() {
        blocks.push(format!("Examples:\n\n```sh\n{script}\n```"));
    }
    blocks
}

fn command_table(commands: &[&Command], link: impl Fn(&Command) -> String) -> String {
    let mut table = "| Command | Description |\n|---|---|".to_owned();
    for command in commands {
        let summary = escape(&help::summary(command));
        table.push_str(&format!(
            "\n| [`{}`]({}) | {summary} |",
            full_name(command),
            link(command)
        ));
    }
    table
}

/// Returns `None` if the command has no arguments of its own.
fn argument_table(command: &Command) -> Option<String> {
    let is_listed = |argument: &&Arg| !argument.is_hide_set() && argument.get_id() != "help";
    let options = command
        .get_arguments()
        .filter(|argument| !argument.is_positional());
    let arguments = command.get_positionals().chain(options).filter(is_listed);
    let row = |argument: &Arg| {
        format!(
            "| `{}` | {} |",
            syntax(argument).replace('|', "\\|"),
            describe(argument)
        )
    };
    let rows: Vec<String> = arguments.map(row).collect();
    (!rows.is_empty())
        .then(|| format!("| Argument | Description |\n|---|---|\n{}", rows.join("\n")))
}

fn syntax(argument: &Arg) -> String {
    match argument.get_short() {
        Some(short) => format!("-{short}, {argument}"),
        None => argument.to_string(),
    }
}

fn describe(argument: &Arg) -> String {
    let help = argument
        .get_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    // Defaults and environment variables that clap does not handle are written by hand at the end
    // of the help text, in clap's notation: `[default: ...]` or `[env: ...]`.
    let mut parts = help.split(" [");
    let mut sentences = vec![sentence(parts.next().unwrap_or_default())];
    for note in parts {
        let note = note
            .trim_end_matches(']')
            .replace("default:", "Default:")
            .replace("env:", "Environment:");
        sentences.push(sentence(&note));
    }
    if matches!(argument.get_action(), ArgAction::Set | ArgAction::Append) {
        let values: Vec<String> = argument
            .get_possible_values()
            .iter()
            .map(|value| format!("`{}`", value.get_name()))
            .collect();
        if !values.is_empty() {
            sentences.push(format!("Values: {}.", values.join(", ")));
        }
        if let Some(default) = argument.get_default_values().first() {
            sentences.push(format!("Default: `{}`.", default.to_string_lossy()));
        }
    }
    if let Some(variable) = argument.get_env() {
        sentences.push(format!("Environment: {}.", variable.to_string_lossy()));
    }
    if argument.is_required_set() && !argument.is_positional() {
        sentences.push("Required.".to_owned());
    }
    sentences.join(" ")
}

/// Converts help text to Markdown that ends with a period.
fn sentence(text: &str) -> String {
    format!("{}.", escape(text.trim_end_matches('.')))
}

/// Escapes Markdown syntax outside of code spans.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_code = false;
    for character in text.chars() {
        is_code ^= character == '`';
        if !is_code && matches!(character, '*' | '<' | '[' | '\\' | '|') {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}
