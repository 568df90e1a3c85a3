//! `pacsvault`, the command line of a cluster: arguments in, calls of the client library, words or JSON out.
//!
//! **Invariants.** Results go to standard output, everything else to standard error. An error is one line
//! `error[PV-CODE]: message`, then a hint if there is one; with `--json` one line `{"error":{"code","message","hint"}}`. Exit codes: 0 done, 1 failed, 2 usage, 3 outcome unknown.
//! Whatever a command does, it warns of its own certificate's end: `warning[PV-CODE]: message: action`, or `{"warning":{...}}`.

mod admin;
mod args;
mod backup;
mod bench;
mod bundle;
mod correct;
mod dev;
mod drain;
mod explain;
mod failure;
mod find;
mod found;
mod gather;
mod get;
mod govern;
mod health;
mod inspect;
mod keys;
mod media;
mod names;
mod offline;
mod output;
mod places;
mod plan;
mod probe;
mod put;
mod receipt;
mod repair;
mod scrub;
mod secrets;
mod status;
mod studies;
mod synthetic;
mod verify;
mod webhook;
mod what_if;

use std::process::ExitCode;

use args::{Cli, Command, Global};
use clap::Parser;
use failure::Failure;
use output::{Out, remark};
use pacsvault_client::{Client, Config, Settings};
use pacsvault_ports::{
    peer::Warning,
    trail::{RequestId, name_process},
};
use pacsvault_runtime::{
    allocator::{Allocator, keep_freed_memory},
    outlive_file_limits, wall_now,
};
use pacsvault_security::expiry;
use serde_json::json;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// What commands work with.
pub struct Context {
    global: Global,
    /// Where results go.
    pub out: Out,
}

impl Context {
    /// Returns the connection settings from flags, the environment, a file, or else a running development cluster.
    fn settings(&self) -> Result<Settings, Failure> {
        let global = &self.global;
        let flags = Settings {
            endpoints: (!global.endpoints.is_empty()).then(|| global.endpoints.clone()),
            ca: global.ca.clone(),
            cert: global.cert.clone(),
            key: global.key_file.clone(),
            keyring: global.keyring.clone(),
            site: global.site.clone(),
            tenant: global.tenant.clone(),
            via_node: global.via_node.then_some(true),
            source: None,
        };
        dev::apply_fallback(flags.gather(global.config.as_deref())?, global.config.as_deref())
    }

    /// The same without an own site from the flags.
    fn without_site(&self) -> Self {
        Self { global: Global { site: None, ..self.global.clone() }, out: self.out }
    }

    /// The cluster. Says so when the certificate used ends: many never run anything but a nightly `put`.
    fn connect(&self) -> Result<Client, Failure> {
        let client = self.connect_quietly()?;
        for Warning { code, message, action } in expiry::warnings(&client.credentials(), wall_now()) {
            remark(if self.out.json {
                json!({"warning": {"code": code, "message": message, "action": action}}).to_string()
            } else {
                format!("warning[{code}]: {message}: {action}")
            });
        }
        Ok(client)
    }

    /// The cluster as it is, or as it was. Says so when something of that time may have been purged.
    async fn connect_as_of(&self, when: args::AsOf) -> Result<Client, Failure> {
        let client = self.connect()?;
        let Some(time) = when.as_of else { return Ok(client) };
        let past = client.as_of(time).await?;
        // Who may not ask this hears so from the command itself.
        if let Ok(overview) = client.overview().await
            && wall_now().0.saturating_sub(time.0) / 1_000 > overview.trash_s
        {
            let window = output::span_text(overview.trash_s);
            remark(format!("note: what is deleted stays for {window}; what was purged since is not shown"));
        }
        Ok(past)
    }

    /// [`Context::connect`] for a command that shows all warnings by itself.
    fn connect_quietly(&self) -> Result<Client, Failure> {
        let client = Client::connect(Config::try_from(self.settings()?)?)?;
        // One command is one request to whoever reads the nodes' logs.
        name_process(RequestId::new(client.env().random()));
        govern::login::resume(&client, self.global.purpose.clone().unwrap_or_default())?;
        Ok(client)
    }
}

/// Parses, runs, reports.
fn main() -> ExitCode {
    keep_freed_memory();
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return refuse(&error),
    };
    log_to_stderr(cli.global.verbose);
    let only_lists = match &cli.command {
        Command::Ls(_) | Command::Find(_) | Command::Explain { .. } => true,
        Command::Status(args) => args.watch,
        _ => false,
    };
    // Who copies the archive does not use it: cold studies stay cold.
    let copies = match &cli.command {
        Command::Backup(_) | Command::Drill(_) => true,
        Command::Media(args::media::Command::Export(args)) => args.patient.is_none() && args.study.is_empty(),
        _ => false,
    };
    let purpose = cli.global.purpose.clone().or_else(|| copies.then(|| "backup".to_owned()));
    let context = Context { out: Out { json: cli.global.json, only_lists }, global: Global { purpose, ..cli.global } };
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            return report(context.out, &Failure::failed("PV-SYSTEM", format!("cannot start threads: {error}")));
        }
    };
    let result = runtime.block_on(run(&context, cli.command));
    // Blocked reads of files and standard input must not keep the process.
    runtime.shutdown_background();
    match result {
        Ok(()) if output::is_incomplete() => {
            let failure = Failure::failed("PV-FILE", "standard output did not take all results");
            report(context.out, &failure.hint("the command itself has done its work; is the disk full?"))
        }
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => report(context.out, &failure),
    }
}

async fn run(context: &Context, command: Command) -> Result<(), Failure> {
    outlive_file_limits();
    match command {
        Command::Dev(args) => dev::run(context, args).await,
        Command::Pki(command) => offline::pki(context, command),
        Command::Key(command) => keys::run(context, command).await,
        Command::Cluster(command) => admin::run(context, command).await,
        Command::Put(args) => put::run(context, args).await,
        Command::Get(args) => get::run(context, args).await,
        Command::Ls(args) => inspect::ls(context, args).await,
        Command::Find(args) => find::run(context, args).await,
        Command::Correct(args) => correct::correct(context, args).await,
        Command::Merge(args) => correct::merge(context, args).await,
        Command::Head(args) => inspect::head(context, args).await,
        Command::Verify(args) => verify::verify(context, args).await,
        Command::Rm(args) => inspect::rm(context, args).await,
        Command::Media(command) => media::run(context, command).await,
        Command::Receipt(command) => receipt::run(context, command).await,
        Command::Status(args) => status::run(context, args).await,
        Command::Plan(args) => plan::run(context, args).await,
        Command::WhatIf(args) => what_if::run(context, args).await,
        Command::Drain(args) => drain::drain(context, args).await,
        Command::Undrain(args) => drain::undrain(context, args).await,
        Command::Remove(args) => drain::remove(context, args).await,
        Command::Repair(command) => repair::run(context, command).await,
        Command::Scrub(args) => scrub::run(context, args).await,
        Command::Profile(command) => repair::profile(context, command).await,
        Command::Backup(command) => backup::run(context, command).await,
        Command::Drill(args) => backup::drill::run(context, args).await,
        Command::Sample(args) => offline::sample(context, args),
        Command::Probe(args) => probe::run(context, args).await,
        Command::Bench(command) => bench::run(context, command).await,
        Command::EvictionWebhook(args) => webhook::run(context, args).await,
        Command::Govern(command) => govern::run(context, command).await,
        Command::Explain { code: Some(name) } if name.contains(['.', '/', '@']) => {
            govern::keep::explain(context, &name).await
        }
        Command::Explain { code } => explain::run(context.out, code.as_deref()),
        Command::Completion { shell } => offline::completion(shell),
    }
}

/// Arguments that are no command: help and versions go to standard output, the rest is a failure like others.
fn refuse(error: &clap::Error) -> ExitCode {
    let json = std::env::args_os().any(|argument| argument == "--json");
    if !error.use_stderr() || !json {
        error.exit();
    }
    let text = error.to_string();
    let message = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
    report(
        Out { json, only_lists: false },
        &Failure::usage(message).hint("`pacsvault help` and `pacsvault COMMAND --help` show examples"),
    )
}

fn report(out: Out, failure: &Failure) -> ExitCode {
    if out.json {
        remark(failure.value().to_string());
    } else {
        remark(failure.to_string());
    }
    failure.exit.into()
}

fn log_to_stderr(verbose: u8) {
    let level = match verbose {
        0 => tracing::level_filters::LevelFilter::ERROR,
        1 => tracing::level_filters::LevelFilter::INFO,
        _ => tracing::level_filters::LevelFilter::DEBUG,
    };
    let log = tracing_subscriber::fmt().with_max_level(level).with_writer(std::io::stderr).with_target(false);
    // That it cannot write to standard error it would tell there, and panic.
    log.log_internal_errors(false).init();
}
