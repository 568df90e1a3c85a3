//! `pacsvault-node`: one storage node.

use std::{
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{self, ExitCode},
    time::Duration,
};

use anyhow::Context;
use clap::{Args, Parser, Subcommand};
use pacsvault_model::ids::NodeName;
use pacsvault_node::{
    config::{Config, parse_span},
    may_stop, recover_catalog, rescue,
    room::Room,
    shell::{self, End},
    threads, volumes,
};
use pacsvault_ports::peer::Fault;
use pacsvault_runtime::{
    allocator::{Allocator, keep_freed_memory},
    log::{self, Traces},
    wall_now,
};
use pacsvault_security::{expiry, gate::Gate};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// How long what is left of a node may take when it was told to stop.
const STOPPING_WITHIN: Duration = Duration::from_secs(5);

/// One pacsvault storage node: holds shards, votes, or both.
///
/// Writes its log to standard error. SIGTERM stops it in order; SIGKILL loses nothing that was acknowledged.
#[derive(Parser)]
#[command(
    version,
    after_help = "Example:\n  pacsvault-node --config /etc/pacsvault/node.toml\n\nThe configuration's keys are in docs/configuration.md. Log level: PACSVAULT_LOG=info,pacsvault_volume=debug"
)]
struct Arguments {
    /// Configuration file (TOML).
    #[arg(long, env = "PACSVAULT_NODE_CONFIG", value_name = "FILE")]
    config: PathBuf,
    /// Check configuration and certificates, then exit.
    #[arg(long)]
    check: bool,
    /// Forget the volume that PATH held, because its disk is gone for good, then exit. The next start formats a new volume
    /// there, if the directory is empty. Stop the node first. What the old volume held is rebuilt from the others.
    #[arg(long, value_name = "PATH")]
    forget_volume: Option<PathBuf>,
    /// Ask the cluster whether this node may be stopped now, then exit: 0 when it may, and then no other node may before this one
    /// is back; 1 when not, with the reason. For preStop hooks and maintenance scripts, beside the running node.
    #[arg(long)]
    may_stop: bool,
    /// How long to wait for that.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_span, requires = "may_stop")]
    wait: Duration,
    /// Go on alone, because most voters are lost for good. Stop this node first. Gives up what only the lost ones knew; says what
    /// that means, and does it only with --yes. Read docs/runbooks/quorum-lost.md before.
    #[arg(long, requires = "lost")]
    unsafe_recover: bool,
    /// The members that are gone for good.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', requires = "unsafe_recover")]
    lost: Vec<NodeName>,
    /// Do it.
    #[arg(long, requires = "unsafe_recover")]
    yes: bool,
    /// Log one JSON object per line.
    #[arg(long)]
    log_json: bool,
    /// Instead of running the node.
    #[command(subcommand)]
    command: Option<Command>,
}

/// What is done instead of running the node.
#[derive(Subcommand)]
enum Command {
    /// Make the catalog again from the volumes, when it is lost on every node. Read docs/runbooks/catalog-lost.md before.
    #[command(
        after_help = "With all nodes stopped:\n  pacsvault-node --config FILE recover-catalog --inventory a1.inventory     on every node\n  pacsvault-node --config FILE recover-catalog --from *.inventory           on one of them, with the files of all"
    )]
    RecoverCatalog(RecoverCatalog),
}

/// Which step.
#[derive(Args)]
#[group(required = true, multiple = true)]
struct RecoverCatalog {
    /// Write down in FILE what lies on this node's volumes.
    #[arg(long, value_name = "FILE", conflicts_with = "from")]
    inventory: Option<PathBuf>,
    /// With --inventory: move aside what is left of this node's log and catalog. With --from: leave out for good what cannot be used.
    #[arg(long)]
    yes: bool,
    /// Make the catalog from the inventories of all nodes.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    from: Vec<PathBuf>,
}

fn main() -> ExitCode {
    keep_freed_memory();
    let arguments = Arguments::parse();
    let filter = std::env::var("PACSVAULT_LOG").unwrap_or_else(|_| "info,openraft=warn".to_owned());
    let repeats = log::start(&filter, arguments.log_json, traces());
    match start(&arguments, repeats) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if arguments.may_stop || arguments.unsafe_recover || arguments.command.is_some() => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
        Err(error) => {
            let code = code_of(&error).map(|code| format!("[{code}]")).unwrap_or_default();
            eprintln!("error{code}: this node cannot start or go on: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// What sends traces away, in a program that was built for that.
#[cfg(feature = "otlp")]
fn traces() -> Option<Traces> {
    pacsvault_node::traces::layer()
}

#[cfg(not(feature = "otlp"))]
fn traces() -> Option<Traces> {
    None
}

/// The code of the error, if it has a page.
fn code_of(error: &anyhow::Error) -> Option<&'static str> {
    error.chain().find_map(|cause| {
        let of_volume = || cause.downcast_ref().map(pacsvault_volume::Error::code);
        cause.downcast_ref().map(|fault: &Fault| fault.code).or_else(of_volume)
    })
}

fn start(arguments: &Arguments, repeats: log::Repeats) -> anyhow::Result<()> {
    let config = Config::load(&arguments.config)?;
    if arguments.check {
        let credentials = shell::credentials(&config)?;
        shell::check_network(&config)?;
        volumes::check(&config, credentials.cluster())?;
        let keys = shell::keys(&config, credentials.cluster())?;
        Gate::new(config.console_token.clone())?;
        let mut warnings = expiry::warnings(&credentials, wall_now());
        warnings.extend(keys.warnings());
        warnings.extend(Room { data_dir: config.data_dir.clone() }.warnings());
        for warning in &warnings {
            println!("warning[{}]: {}: {}", warning.code, warning.message, warning.action);
        }
        println!("{}: {}", arguments.config.display(), if warnings.is_empty() { "fine" } else { "fine for now" });
        return Ok(());
    }
    if let Some(path) = &arguments.forget_volume {
        let volume = volumes::forget(&config, shell::credentials(&config)?.cluster(), path)?;
        println!(
            "volume {volume} is forgotten; if {} is in the configuration, the next start makes a new one there",
            path.display()
        );
        println!("to have its shards rebuilt at once: pacsvault cluster fence-volume {volume} --yes");
        return Ok(());
    }
    if !arguments.may_stop {
        threads::check()?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads::workers())
        .enable_all()
        .thread_name("pacsvault")
        .build()?;
    if arguments.may_stop {
        return runtime.block_on(may_stop::ask(&config, arguments.wait));
    }
    if arguments.unsafe_recover {
        return runtime.block_on(rescue::run(&config, &arguments.lost, arguments.yes));
    }
    if let Some(Command::RecoverCatalog(recover)) = &arguments.command {
        return match &recover.inventory {
            Some(out) => {
                let _inside = runtime.enter();
                recover_catalog::take_inventory(&config, out, recover.yes)
            }
            None => runtime.block_on(recover_catalog::rebuild(&config, &recover.from, recover.yes)),
        };
    }
    runtime.spawn(repeats.tell());
    let end = runtime.block_on(shell::run(config))?;
    // Volumes that are still being opened hold up nobody: opening may be cut off at any moment.
    runtime.shutdown_timeout(STOPPING_WITHIN);
    match end {
        End::Told => Ok(()),
        End::BeginsAnew => {
            let program = std::env::current_exe().context("cannot find this program to start it again")?;
            // Takes the place of this process, and returns only when that failed: then whoever watches over it starts it.
            Err(process::Command::new(program).args(std::env::args_os().skip(1)).exec().into())
        }
    }
}
