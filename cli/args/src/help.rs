//! Help that clap does not generate: the one-screen overview, the `options` topic, examples and
//! command suggestions.

use std::ffi::OsString;

use clap::{
    Args, Command, CommandFactory, FromArgMatches,
    error::{ContextKind, ContextValue, ErrorKind},
};

use crate::command::{Cli, Global};

/// Titles and bodies of the sections that follow the global options. Each body must be readable as
/// plain text and also be valid Markdown.
pub(crate) const GLOBAL_SECTIONS: [(&str, &str); 3] = [
    (
        "Configuration",
        "\
Flags take precedence over environment variables, which take precedence over
the configuration file. Unless `--config` or `PACSVAULT_CONFIG` names a file,
the command reads `./pacsvault.toml` or, if that does not exist,
`~/.config/pacsvault/config.toml`. Relative paths in the file are resolved from
the file's directory. For example:

    endpoints = [\"10.1.0.5:7400\", \"10.2.0.5:7400\"]
    ca = \"pki/ca.pem\"
    cert = \"pki/operator-alice.pem\"
    key = \"pki/operator-alice.key\"
    site = \"east\"

With an operator certificate, data is transferred through a node. With a
gateway certificate, the command encrypts the data and transfers the shards
itself, so it needs either the keyring or `--via-node`.

If no cluster is configured and `pacsvault dev` is running, commands use the
development cluster.",
    ),
    (
        "Durations and times",
        "\
A DURATION has a unit, as in `500ms`, `30s`, `5m` (or `5min`), `12h` or `30d`.
Units can be combined, as in `1h30m`. A day is 24 hours. If an option limits
the range, its help states the limits.

A TIME is a UTC time such as `2025-05-03 14:00`, a time with an offset such as
`2025-05-03T16:00:05+02:00`, or a duration such as `2h`, which means two hours
ago.",
    ),
    (
        "Exit codes",
        "\
- 0: The command succeeded.
- 1: The command failed.
- 2: The command line or the configuration is invalid.
- 3: The outcome is unknown. It is safe to run the command again.

`pacsvault health` exits with 0 for OK, 1 for WARNING, 2 for CRITICAL and 3 if
it cannot request the checks.",
    ),
];

const OPTIONS_HINT: &str =
    "Run `pacsvault tools options` for global options, configuration and exit codes.";

/// The text that follows a command's options, split up for the man pages and the reference.
#[derive(Default)]
pub(crate) struct Epilog {
    /// Paragraphs that precede the examples.
    pub notes: String,
    /// The examples as a shell script.
    pub script: String,
}

impl Epilog {
    pub fn from_command(command: &Command) -> Self {
        let text = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        let sections = text
            .split_once("Examples:\n")
            .or_else(|| text.split_once("Example:\n"));
        let Some((notes, examples)) = sections else {
            return Self::default();
        };
        let script_line = |line: &str| {
            let line = line.strip_prefix("  ").unwrap_or(line);
            // The examples of `pacsvault dev` have their descriptions in a second column.
            match line.split_once("  ") {
                Some((example, description)) if !example.is_empty() => {
                    format!("# {}\n{example}", description.trim())
                }
                _ => line.to_owned(),
            }
        };
        let lines: Vec<String> = examples.lines().map(script_line).collect();
        Self {
            notes: notes.trim().to_owned(),
            script: lines.join("\n"),
        }
    }
}

/// Parses a command line, whose first element is the program name.
///
/// # Errors
/// Returns a usage error, or a pseudo-error that carries the help or version text.
pub fn parse(arguments: &[OsString]) -> Result<Cli, clap::Error> {
    let mut matches = command()
        .try_get_matches_from(arguments)
        .map_err(|error| suggest_groups(error, arguments))?;
    Cli::from_arg_matches_mut(&mut matches)
}

/// Returns the text that `pacsvault tools options` prints.
pub fn options_text() -> String {
    let mut options = global_options()
        .help_template("Global options:\n{options}")
        .max_term_width(100);
    let mut text = options.render_help().to_string().trim_end().to_owned();
    for (title, body) in GLOBAL_SECTIONS {
        text.push_str(&format!("\n\n{title}:\n{body}"));
    }
    text
}

/// Returns the command tree with the global options hidden, so that the help of each command lists
/// only its own options.
pub(crate) fn definition() -> Command {
    Cli::command().mut_args(|global| global.hide(true))
}

/// Returns a command that has only the global options.
pub(crate) fn global_options() -> Command {
    Global::augment_args(Command::new("pacsvault")).disable_help_flag(true)
}

/// Returns the command tree as it is presented in a terminal.
pub(crate) fn command() -> Command {
    let root = definition();
    let overview = overview(&root);
    root.override_help(overview)
        .mut_subcommands(append_options_hint)
}

fn append_options_hint(command: Command) -> Command {
    let epilog = match command.get_after_help() {
        Some(text) => format!("{text}\n\n{OPTIONS_HINT}"),
        None => OPTIONS_HINT.to_owned(),
    };
    command
        .after_help(epilog)
        .mut_subcommands(append_options_hint)
}

pub(crate) fn summary(command: &Command) -> String {
    command
        .get_about()
        .map(ToString::to_string)
        .unwrap_or_default()
}

/// Returns the text of `pacsvault --help`, which must fit a terminal of 80 by 24 characters.
fn overview(root: &Command) -> String {
    let mut text = format!(
        "{}\nUsage: pacsvault [OPTIONS] <COMMAND>\n\n",
        summary(root)
    );
    for command in root.get_subcommands() {
        text.push_str(&format!(
            "  {:<10} {}\n",
            command.get_name(),
            summary(command)
        ));
    }
    text + "\nRun `pacsvault COMMAND --help` for subcommands, options and examples."
}

/// If the user typed a noun or a verb without its group, adds the commands of that name to the
/// error.
fn suggest_groups(mut error: clap::Error, arguments: &[OsString]) -> clap::Error {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    let root = definition();
    let Ok(matches) = root
        .clone()
        .allow_external_subcommands(true)
        .try_get_matches_from(arguments)
    else {
        return error;
    };
    let Some(name) = matches.subcommand_name() else {
        return error;
    };
    let groups = root
        .get_subcommands()
        .filter(|group| group.find_subcommand(name).is_some());
    let candidates: Vec<String> = groups
        .map(|group| format!("'pacsvault {} {name}'", group.get_name()))
        .collect();
    if !candidates.is_empty() {
        let tip = format!("did you mean {}?", candidates.join(" or "));
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
    error
}
