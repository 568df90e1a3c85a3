//! Tests of the grammar and the help text as a whole.

mod mentions;
mod shell;

use std::{collections::BTreeMap, ffi::OsString, fs};

use clap::{ArgAction, Command};

use crate::{
    Cli, Cluster, ClusterGroup,
    help::{self, Epilog},
    man,
};

fn parse(line: &str) -> Result<Cli, clap::Error> {
    let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
    help::parse(&arguments)
}

fn error_text(line: &str) -> String {
    parse(line).expect_err(line).to_string()
}

/// Returns the command tree with the global options and `--help` added to every command.
pub(crate) fn built_tree() -> Command {
    let mut root = help::definition().disable_help_subcommand(true);
    root.build();
    root
}

/// Returns `command` and all commands below it, each parent before its children.
pub(crate) fn flatten(command: &Command) -> Vec<&Command> {
    std::iter::once(command)
        .chain(command.get_subcommands().flat_map(flatten))
        .collect()
}

/// Returns the full name of a command in a built tree, such as `pacsvault study put`.
pub(crate) fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

#[test]
fn definition_is_consistent() {
    help::command().debug_assert();
}

#[test]
fn overview_fits_one_screen() {
    for line in [
        "pacsvault --help",
        "pacsvault -h",
        "pacsvault help",
        "pacsvault",
    ] {
        let text = error_text(line);
        assert!(text.lines().count() <= 24, "{text}");
        assert!(
            text.lines().all(|line| line.chars().count() <= 80),
            "{text}"
        );
        for command in built_tree().get_subcommands() {
            assert!(
                text.contains(&help::summary(command)),
                "{command} is not described:\n{text}"
            );
        }
    }
}

#[test]
fn global_options_are_described_only_by_the_options_topic() {
    let text = error_text("pacsvault study put --help");
    assert!(
        text.contains("--receipts") && text.contains("pacsvault tools options"),
        "{text}"
    );
    assert!(!text.contains("--endpoints"), "{text}");
    let options = help::options_text();
    for expected in [
        "--endpoints",
        "PACSVAULT_ENDPOINTS",
        "--json",
        "pacsvault.toml",
        "Exit codes",
    ] {
        assert!(
            options.contains(expected),
            "{expected} is missing:\n{options}"
        );
    }
}

#[test]
fn every_command_and_argument_is_documented() {
    for command in flatten(&built_tree()) {
        let name = full_name(command);
        let summary = help::summary(command);
        assert!(
            (1..=78).contains(&summary.len()),
            "{name} needs a one-line summary: {summary:?}"
        );
        for argument in command.get_arguments() {
            assert!(
                argument.get_help().is_some(),
                "{name}: {} has no help",
                argument.get_id()
            );
        }
    }
}

#[test]
fn every_command_has_examples_that_parse() {
    let mut failures = Vec::new();
    for command in flatten(&built_tree()) {
        let name = full_name(command);
        let invocations = shell::invocations(&Epilog::from_command(command).script);
        if !command.has_subcommands()
            && !invocations
                .iter()
                .any(|invocation| invocation.words.join(" ").starts_with(name))
        {
            failures.push(format!("{name} has no example"));
        }
        for invocation in invocations {
            let arguments: Vec<OsString> = invocation.words.iter().map(OsString::from).collect();
            if let Err(error) = help::parse(&arguments) {
                failures.push(format!("{}\n{error}", invocation.words.join(" ")));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn long_flags_have_one_signature() {
    let root = built_tree();
    let mut first_uses = BTreeMap::new();
    for command in flatten(&root) {
        // `pacsvault --version` is clap's own flag. In subcommands, `--version` selects a version
        // of an object.
        for argument in command
            .get_arguments()
            .filter(|arg| !matches!(arg.get_action(), ArgAction::Version))
        {
            let Some(long) = argument.get_long() else {
                continue;
            };
            let value_names = argument
                .get_value_names()
                .filter(|_| argument.get_action().takes_values());
            let signature = (argument.get_short(), value_names, argument.get_num_args());
            let (expected, origin) = *first_uses
                .entry(long)
                .or_insert((signature, full_name(command)));
            assert_eq!(
                signature,
                expected,
                "--{long} differs between {} and {origin}",
                full_name(command)
            );
        }
    }
}

#[test]
fn verb_without_group_suggests_groups() {
    let text = error_text("pacsvault put ./study --strict");
    assert!(
        text.contains("'pacsvault study put' or 'pacsvault object put'"),
        "{text}"
    );
    let text = error_text("pacsvault --site east scrub start");
    assert!(text.contains("'pacsvault storage scrub'"), "{text}");
    let text = error_text("pacsvault study drain");
    assert!(!text.contains("node drain"), "{text}");
}

#[test]
fn wrong_kind_of_target_points_to_other_group() {
    for verb in ["get", "verify", "delete", "restore --as-of 1h"] {
        for target in ["@backups", "1.2/1.2.1/1.2.1.1", "main/1.2/@/report.pdf"] {
            let text = error_text(&format!("pacsvault study {verb} {target}"));
            assert!(text.contains("use `pacsvault object`"), "{text}");
        }
        for target in ["1.2.840.1", "main/1.2.840.1"] {
            let text = error_text(&format!("pacsvault object {verb} {target}"));
            assert!(text.contains("use `pacsvault study`"), "{text}");
        }
    }
}

#[test]
fn lost_sites_are_separate_from_the_client_site() {
    let cli =
        parse("pacsvault cluster what-if --lose-site east --lose-site west,north --site south")
            .expect("the command line is valid");
    assert_eq!(cli.global.site.as_deref(), Some("south"));
    let super::Command::Cluster(ClusterGroup::Cluster(Cluster::WhatIf(loss))) = cli.command else {
        panic!("unexpected command: {:?}", cli.command)
    };
    assert_eq!(loss.sites, ["east", "west", "north"]);
}

#[test]
fn invalid_combinations_are_rejected() {
    for line in [
        "pacsvault node drain",
        "pacsvault node drain east-1 --volume 13fd2e24",
        "pacsvault node drain east-1 --dry-run --yes",
        "pacsvault node remove",
        "pacsvault node remove east-1 --yes --wait",
        "pacsvault status --interval 2s",
        "pacsvault health --timeout 2s",
        "pacsvault study put x --bucket backups",
        "pacsvault study set-profile 1.2",
        "pacsvault study set-profile 1.2 archive --clear",
        "pacsvault object put x",
        "pacsvault object put x --bucket backups --study 1.2",
        "pacsvault object restore --as-of 1h",
        "pacsvault access revoke user/mallory",
        "pacsvault access key revoke pacs",
        "pacsvault tools bench put --duration 5s --requests 10",
        "pacsvault storage repair",
    ] {
        assert!(parse(line).is_err(), "{line}");
    }
}

#[test]
fn every_command_has_a_man_page() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let page_count = man::write_pages(dir.path()).expect("the pages are written");
    assert_eq!(page_count, flatten(&built_tree()).len());
    assert_eq!(
        fs::read_dir(dir.path())
            .expect("the directory exists")
            .count(),
        page_count
    );
    let read = |name: &str| fs::read_to_string(dir.path().join(name)).expect(name);
    assert!(read("pacsvault.1").contains("endpoints"));
    assert!(read("pacsvault-study-put.1").contains(".SH EXAMPLES"));
    for page in ["pacsvault-node.1", "pacsvault-gateway.1"] {
        assert!(
            !dir.path().join(page).exists(),
            "{page} belongs to a server"
        );
    }
    assert!(read("pacsvault.1").contains(r"pacsvault\-node\-commands(1)"));
    assert!(read("pacsvault-node-commands.1").contains(r"pacsvault\-node\-drain(1)"));
}
