//! The `pacsvault` command: parses arguments, calls the client library, and prints the results as
//! text or JSON.
//!
//! # Invariants
//!
//! - Results go to standard output, and everything else goes to standard error.
//! - An error is printed as `error[PV-CODE]: message` with an optional hint, or with `--json` as
//!   `{"error":{"code","message","hint"}}`.
//! - The exit code is 0 for success, 1 for failure, 2 for invalid usage and 3 for an unknown
//!   outcome. `health` reports its result with the exit codes of a Nagios plugin instead.
//! - Every command that connects to a cluster warns if its certificate expires soon.

mod commands;
mod context;
mod failure;
mod output;
mod resolve;
mod token_cache;

use std::{ffi::OsString, process::ExitCode};

use clap::error::ContextKind;
use pacsvault_cli_args::{
    Cli, ClusterGroup, Command, ExchangeGroup, ToolsGroup, backup::Backup, help,
    kubernetes::Kubernetes, media::Media,
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::allocator::{Allocator, disable_huge_pages, keep_freed_memory};

use crate::{context::Context, failure::Failure, output::Output};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    pacsvault_runtime::resources::disable_core_dumps();
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let Cli {
        mut global,
        command,
    } = match help::parse(&arguments) {
        Ok(cli) => cli,
        Err(error) => return report_usage_error(&error, &arguments),
    };
    if let Command::Cluster(ClusterGroup::Kubernetes(Kubernetes::Controller { .. })) = &command {
        // The log is the only output of the controller.
        global.verbose = global.verbose.saturating_add(1);
    }
    // Backup jobs have many threads and a tight memory limit.
    if matches!(command, Command::Backup(_)) {
        disable_huge_pages();
    } else {
        keep_freed_memory();
    }
    log_to_stderr(global.verbose);
    if global.purpose.is_none() && copies_archive(&command) {
        global.purpose = Some("backup".to_owned());
    }
    let context = Context {
        out: Output {
            json: global.json,
            exits_on_broken_pipe: is_output_only(&command),
        },
        global,
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            let failure = Failure::new(
                ErrorCode::SystemError,
                format!("cannot start worker threads: {error}"),
            );
            return report_failure(context.out, &failure);
        }
    };
    let supervision = pacsvault_runtime::supervise();
    let result = runtime.block_on(commands::run(&context, command));
    if result.is_ok() {
        runtime.block_on(context::remember_members());
    }
    drop(supervision);
    // A thread that is blocked on a file or on standard input must not keep the process alive.
    runtime.shutdown_background();
    match result {
        Ok(()) if output::stdout_write_failed() => {
            let failure = Failure::new(
                ErrorCode::FileError,
                "cannot write all results to standard output",
            );
            report_failure(
                context.out,
                &failure
                    .with_hint("the operation itself succeeded; check whether the disk is full"),
            )
        }
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => report_failure(context.out, &failure),
    }
}

/// Returns whether the command has no effect other than its output, so that it can exit when a pipe
/// closes.
fn is_output_only(command: &Command) -> bool {
    match command {
        Command::Status(args) => args.watch,
        other => matches!(
            other,
            Command::Ls(_)
                | Command::Find(_)
                | Command::Explain { .. }
                | Command::Exchange(ExchangeGroup::Feed(_))
                | Command::Tools(ToolsGroup::Options)
        ),
    }
}

/// Returns whether the command reads data only to copy it. Such reads must not keep studies out
/// of the cold tier.
fn copies_archive(command: &Command) -> bool {
    match command {
        Command::Backup(backup) => !matches!(backup, Backup::Reports(_)),
        Command::Exchange(ExchangeGroup::Media(Media::Export(args))) => {
            args.patient.is_none() && args.study.is_empty()
        }
        _ => false,
    }
}

/// Prints help, the version or a usage error as clap does, except that `--json` turns an error into
/// a JSON object.
fn report_usage_error(error: &clap::Error, arguments: &[OsString]) -> ExitCode {
    let json = arguments.iter().any(|argument| argument == "--json");
    if !error.use_stderr() || !json {
        error.exit();
    }
    let text = error.to_string();
    let message = text
        .split("\n\n")
        .next()
        .unwrap_or_default()
        .trim_start_matches("error: ");
    let suggestion = error
        .get(ContextKind::Suggested)
        .map(ToString::to_string)
        .filter(|text| !text.is_empty());
    let hint = suggestion
        .unwrap_or_else(|| "run `pacsvault COMMAND --help` for usage and examples".to_owned());
    report_failure(
        Output {
            json,
            exits_on_broken_pipe: false,
        },
        &Failure::usage(message).with_hint(hint),
    )
}

fn report_failure(out: Output, failure: &Failure) -> ExitCode {
    out.print_to_stderr(failure);
    failure.exit.into()
}

fn log_to_stderr(verbose: u8) {
    let level = match verbose {
        0 => tracing::level_filters::LevelFilter::ERROR,
        1 => tracing::level_filters::LevelFilter::INFO,
        _ => tracing::level_filters::LevelFilter::DEBUG,
    };
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(level)
        .with_writer(std::io::stderr)
        .with_target(false);
    // By default, the subscriber reports a failed write by printing to standard error. That would
    // panic if standard error is not writable, so the reporting is disabled.
    subscriber.log_internal_errors(false).init();
}
