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
    credentials, may_stop, recover_catalog, rescue,
    room::Room,
    shell::{self, End},
    threads, volumes,
};
use pacsvault_ports::peer::{ErrorCode, RequestError};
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

const EXAMPLES: &str = "\
Examples:
  # Run a node
  pacsvault-node --config /etc/pacsvault/node.toml

  # Validate the configuration and certificates without starting the node
  pacsvault-node --config /etc/pacsvault/node.toml --check

  # Wait up to five minutes until the running node can be stopped safely
  pacsvault-node --config /etc/pacsvault/node.toml --ok-to-stop --timeout 5min

  # Allow a replacement disk to be formatted at the path of a failed one
  pacsvault-node --config /etc/pacsvault/node.toml --forget-volume /srv/pacsvault/disk-1

Set PACSVAULT_LOG to change the log level, for example to info,pacsvault_volume=debug.
For all settings, see docs/reference/node-configuration.md.";

const RECOVER_CATALOG_EXAMPLES: &str = "\
Examples:
  # Step 1: stop all nodes, then write an inventory on each node
  pacsvault-node --config /etc/pacsvault/node.toml recover-catalog --inventory a1.inventory

  # Step 2: copy all inventories to one node and rebuild the catalog there
  pacsvault-node --config /etc/pacsvault/node.toml recover-catalog --from *.inventory";

/// Run a pacsvault node, which stores shards, votes in Raft elections, or both.
///
/// The node logs to standard error. SIGTERM and SIGINT shut it down gracefully, and SIGHUP reloads its certificates.
/// Acknowledged writes survive even if the process is killed.
#[derive(Parser)]
#[command(version, after_help = EXAMPLES)]
struct Arguments {
    /// Path of the TOML configuration file.
    #[arg(long, env = "PACSVAULT_NODE_CONFIG", value_name = "FILE")]
    config: PathBuf,
    /// Validate the configuration and certificates, then exit.
    #[arg(long)]
    check: bool,
    /// Remove the record of the lost volume at PATH, then exit.
    ///
    /// Stop the node first. If PATH is still configured and is empty, the next start formats a new volume there. The
    /// cluster rebuilds the shards of the old volume from other volumes.
    #[arg(long, value_name = "PATH")]
    forget_volume: Option<PathBuf>,
    /// Request the cluster's permission to stop this node, then exit.
    ///
    /// Exits with status 0 if the node can be stopped safely. Other nodes are then denied permission until this one
    /// has returned, for at most 15 minutes. Otherwise prints the reason and exits with status 1. Use this in preStop
    /// hooks and maintenance scripts while the node is running.
    #[arg(long)]
    ok_to_stop: bool,
    /// How long --ok-to-stop waits for permission, for example 30s or 5min.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_span, requires = "ok_to_stop")]
    timeout: Duration,
    /// Make this node the only voter after a majority of voters is permanently lost.
    ///
    /// Changes that only the lost nodes recorded are discarded. Stop this node first. Without --yes, prints the
    /// consequences and changes nothing. Read docs/runbooks/quorum-lost.md before you use this option.
    #[arg(long, requires = "lost")]
    unsafe_recover: bool,
    /// Comma-separated names of the permanently lost nodes, for --unsafe-recover.
    #[arg(long, value_name = "NODES", value_delimiter = ',', requires = "unsafe_recover")]
    lost: Vec<NodeName>,
    /// Confirm --unsafe-recover.
    #[arg(long, requires = "unsafe_recover")]
    yes: bool,
    /// Write logs as one JSON object per line.
    #[arg(long)]
    log_json: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

/// Maintenance commands that run instead of the node.
#[derive(Subcommand)]
enum Command {
    /// Rebuild the catalog from the volumes after it was lost on every node.
    ///
    /// This is a last resort. Read docs/runbooks/catalog-lost.md before you use it.
    #[command(after_help = RECOVER_CATALOG_EXAMPLES)]
    RecoverCatalog(RecoverCatalog),
}

#[derive(Args)]
#[group(required = true, multiple = true)]
struct RecoverCatalog {
    /// Write an inventory of the shards on this node's volumes to FILE.
    #[arg(long, value_name = "FILE", conflicts_with = "from")]
    inventory: Option<PathBuf>,
    /// Confirm a destructive step.
    ///
    /// With --inventory, moves this node's remaining Raft log and catalog aside. With --from, proceeds although shards
    /// are missing, and permanently discards the objects that cannot be recovered.
    #[arg(long)]
    yes: bool,
    /// Rebuild the catalog from the inventories of all nodes.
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
        Err(error) if arguments.ok_to_stop || arguments.unsafe_recover || arguments.command.is_some() => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
        Err(error) => {
            let code = code_of(&error).map(|code| format!("[{code}]")).unwrap_or_default();
            eprintln!("error{code}: cannot run the node: {error:#}");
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

/// Returns the first error code in the chain of causes.
fn code_of(error: &anyhow::Error) -> Option<ErrorCode> {
    error.chain().find_map(|cause| {
        let of_volume = || cause.downcast_ref().map(pacsvault_volume::Error::code);
        cause.downcast_ref().map(|fault: &RequestError| fault.code).or_else(of_volume)
    })
}

fn start(arguments: &Arguments, repeats: log::Repeats) -> anyhow::Result<()> {
    let config = Config::load(&arguments.config)?;
    if arguments.check {
        let credentials = credentials::load(&config)?;
        shell::check_network(&config)?;
        volumes::check(&config, credentials.cluster())?;
        let keys = shell::keys(&config, credentials.cluster())?;
        Gate::new(config.console_token.clone())?;
        let mut warnings = expiry::warnings(&credentials, wall_now());
        warnings.extend(keys.warnings());
        warnings.extend(Room { data_dir: config.data_dir.clone() }.warnings());
        for warning in &warnings {
            println!("warning[{}]: {}; {}", warning.code, warning.message, warning.action);
        }
        println!(
            "{}: {}",
            arguments.config.display(),
            if warnings.is_empty() { "configuration is valid" } else { "configuration is valid, with warnings" }
        );
        return Ok(());
    }
    if let Some(path) = &arguments.forget_volume {
        let volume = volumes::forget(&config, credentials::load(&config)?.cluster(), path)?;
        println!(
            "Removed volume {volume} from this node's records. If {} is still configured, the next start creates a \
             new volume there.",
            path.display()
        );
        println!("To rebuild its shards immediately, run: pacsvault volume fence {volume} --yes");
        return Ok(());
    }
    if !arguments.ok_to_stop {
        threads::check()?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads::workers())
        .enable_all()
        .thread_name("pacsvault")
        .build()?;
    if arguments.ok_to_stop {
        return runtime.block_on(may_stop::ask(&config, arguments.timeout));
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
            let program =
                std::env::current_exe().context("cannot restart the node: the path of its executable is unknown")?;
            // Takes the place of this process, and returns only when that failed: then whoever watches over it starts it.
            Err(process::Command::new(program).args(std::env::args_os().skip(1)).exec().into())
        }
    }
}
