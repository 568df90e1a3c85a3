//! The `pacsvault-node` binary, which runs one node or a maintenance command on its data.

use std::{
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{self, ExitCode},
    time::Duration,
};

use anyhow::Context;
use clap::{Args, Parser, Subcommand};
use pacsvault_catalog::Survivors;
use pacsvault_model::ids::{Date, NodeName};
use pacsvault_model::units::parse_duration;
use pacsvault_node::{
    config::Config,
    console, credentials,
    daemon::{self, ExitReason},
    disk_space::DiskSpaceMonitor,
    identity, ok_to_stop, quarantine, recover_catalog, recover_quorum, rewind, threads,
    volume_watcher, volumes,
};
use pacsvault_ports::{
    peer::{ErrorCode, RequestError},
    task,
};
use pacsvault_runtime::{
    allocator::{Allocator, keep_freed_memory},
    log::{self, TraceExportLayer},
    wall_now,
};
use pacsvault_security::expiry;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// How long the runtime waits for remaining blocking tasks at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "\
Examples:
  # Run a node
  pacsvault-node --config /etc/pacsvault/node.toml

  # Validate the configuration and certificates without starting the node
  pacsvault-node --config /etc/pacsvault/node.toml --check

  # Wait up to five minutes until the running node can be stopped safely
  pacsvault-node --config /etc/pacsvault/node.toml --ok-to-stop --timeout 5min

  # Use a new disk at the path of a failed one, without a restart
  pacsvault-node add-volume /srv/pacsvault/disk-1 --replace

Set PACSVAULT_LOG to change the log level, for example to info,pacsvault_volume=debug.
For all settings, see docs/reference/node-configuration.md.";

const RECOVER_CATALOG_EXAMPLES: &str = "\
Examples:
  # Step 1: stop all nodes, then write an inventory on each node
  pacsvault-node --config /etc/pacsvault/node.toml recover-catalog --inventory a1.inventory

  # Step 2: copy all inventories to one node and rebuild the catalog there
  pacsvault-node --config /etc/pacsvault/node.toml recover-catalog --from *.inventory

  # To rewind the cluster, add the same time to both steps
  pacsvault-node recover-catalog --to 2027-03-01T14:00:00Z --inventory a1.inventory --yes
  pacsvault-node recover-catalog --to 2027-03-01T14:00:00Z --from *.inventory --lost c2";

/// Run a pacsvault node, which stores shards, votes in Raft elections, or both.
///
/// The node logs to standard error. SIGTERM and SIGINT shut it down gracefully, and SIGHUP reloads
/// its certificates. Acknowledged writes survive even if the process is killed.
#[derive(Parser)]
#[command(version, after_help = EXAMPLES)]
struct Arguments {
    /// Path of the TOML configuration file.
    #[arg(
        long,
        env = "PACSVAULT_NODE_CONFIG",
        value_name = "FILE",
        default_value = "/etc/pacsvault/node.toml"
    )]
    config: PathBuf,
    /// Validate the configuration and certificates, then exit.
    #[arg(long)]
    check: bool,
    /// Validate only the configuration file, without reading certificates, keys or disks, then exit.
    #[arg(long, conflicts_with_all = ["check", "forget_volume", "reset_replica", "ok_to_stop", "unsafe_recover"])]
    check_config: bool,
    /// Remove the record of the lost volume at PATH, then exit.
    ///
    /// Stop the node first. If PATH is still configured and is empty, the next start formats a new
    /// volume there. The cluster rebuilds the shards of the old volume from other volumes.
    #[arg(long, value_name = "PATH")]
    forget_volume: Option<PathBuf>,
    /// Make the next start replace this node's Raft log and catalog, then exit.
    ///
    /// Stop the node first. The node keeps its identity and its volumes, and receives the catalog
    /// from the leader, so a majority of the voters must be available without it. The old files are
    /// kept until the new replica is verified. If the data directory is empty because its disk was
    /// replaced, the node rejoins with its volumes. See docs/runbooks/catalog-corruption.md.
    #[arg(long, conflicts_with_all = ["check", "forget_volume", "ok_to_stop", "unsafe_recover"])]
    reset_replica: bool,
    /// Request the cluster's permission to stop this node, then exit.
    ///
    /// Exits with status 0 if the node can be stopped safely. Other nodes are then denied
    /// permission until this one has returned, for at most 15 minutes. Otherwise prints the reason
    /// and exits with status 1. Use this in preStop hooks and maintenance scripts while the node is
    /// running.
    #[arg(long)]
    ok_to_stop: bool,
    /// With --ok-to-stop, accept that writes are rejected while this node is down if even a healthy
    /// cluster could not avoid that.
    #[arg(long, requires = "ok_to_stop")]
    allow_unavoidable_outage: bool,
    /// How long --ok-to-stop waits for permission, for example 30s or 5min.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration, requires = "ok_to_stop")]
    timeout: Duration,
    /// Make this node the only voter after a majority of voters is permanently lost.
    ///
    /// Changes that only the lost nodes recorded are discarded. Stop this node first. Without
    /// --yes, prints the consequences and changes nothing. Read docs/runbooks/quorum-lost.md before
    /// you use this option.
    #[arg(long, requires = "lost")]
    unsafe_recover: bool,
    /// Comma-separated names of the permanently lost nodes, for --unsafe-recover.
    #[arg(
        long,
        value_name = "NODES",
        value_delimiter = ',',
        requires = "unsafe_recover"
    )]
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
    /// Rewind the catalog to an earlier time, or rebuild it from the volumes.
    ///
    /// Read docs/runbooks/rewind.md or docs/runbooks/catalog-lost.md before you use it.
    #[command(after_help = RECOVER_CATALOG_EXAMPLES)]
    RecoverCatalog(RecoverCatalog),
    /// Format an empty disk and add it to the running node
    AddVolume {
        /// Directory at which the disk is mounted
        path: PathBuf,
        /// Give up the volume that was at this path. The cluster rebuilds its shards
        #[arg(long)]
        replace: bool,
    },
}

#[derive(Args)]
#[group(required = true, multiple = true)]
struct RecoverCatalog {
    /// Write an inventory of the shards on this node's volumes to FILE.
    #[arg(long, value_name = "FILE", conflicts_with = "from")]
    inventory: Option<PathBuf>,
    /// Confirm a destructive step.
    ///
    /// With --inventory, moves this node's remaining Raft log and catalog aside. With --from,
    /// proceeds although shards are missing, and permanently discards the objects that cannot be
    /// recovered.
    #[arg(long)]
    yes: bool,
    /// Rebuild the catalog from the inventories of all nodes.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    from: Vec<PathBuf>,
    /// Return to this time within the recovery window, such as 2027-03-01T14:00:00Z.
    #[arg(long, value_name = "TIME")]
    to: Option<Date>,
    /// Rewind without these compromised or unavailable nodes, and block them.
    #[arg(long, value_name = "NODE", num_args = 0.., value_delimiter = ',', requires = "to", conflicts_with = "inventory")]
    lost: Vec<NodeName>,
    /// Block these subjects, such as operator/alice, in the rewound policy.
    #[arg(long, value_name = "SUBJECT", num_args = 0.., requires = "to", conflicts_with = "inventory")]
    block: Vec<String>,
}

impl RecoverCatalog {
    async fn run(&self, config: &Config) -> anyhow::Result<()> {
        match (&self.inventory, self.to) {
            (Some(path), None) => recover_catalog::take_inventory(config, path, self.yes).await,
            (None, None) => recover_catalog::rebuild(config, &self.from, self.yes).await,
            (Some(path), Some(Date(to))) => {
                rewind::take_inventory(config, to, path, self.yes).await
            }
            (None, Some(Date(to))) => {
                let survivors = Survivors {
                    lost: self.lost.clone(),
                    blocked: self.block.clone(),
                    ..Survivors::default()
                };
                rewind::rebuild(config, to, &self.from, survivors).await
            }
        }
    }
}

fn main() -> ExitCode {
    pacsvault_runtime::resources::disable_core_dumps();
    keep_freed_memory();
    let arguments = Arguments::parse();
    let filter = std::env::var("PACSVAULT_LOG").unwrap_or_else(|_| "info,openraft=warn".to_owned());
    let log_rate_limiter = log::install_subscriber(&filter, arguments.log_json, traces());
    match task::enter("main", || start(&arguments, log_rate_limiter)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error)
            if arguments.ok_to_stop
                || arguments.reset_replica
                || arguments.unsafe_recover
                || arguments.command.is_some() =>
        {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
        Err(error) => {
            let code = find_error_code(&error)
                .map(|code| format!("[{code}]"))
                .unwrap_or_default();
            eprintln!("error{code}: cannot run the node: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the layer that exports traces over OTLP, if an endpoint is configured.
#[cfg(feature = "otlp")]
fn traces() -> Option<TraceExportLayer> {
    pacsvault_node::traces::layer()
}

#[cfg(not(feature = "otlp"))]
fn traces() -> Option<TraceExportLayer> {
    None
}

/// Returns the first error code in the chain of causes.
fn find_error_code(error: &anyhow::Error) -> Option<ErrorCode> {
    error.chain().find_map(|cause| {
        let volume_code = || cause.downcast_ref().map(pacsvault_volume::Error::code);
        cause
            .downcast_ref()
            .map(|request_error: &RequestError| request_error.code)
            .or_else(volume_code)
    })
}

fn start(arguments: &Arguments, log_rate_limiter: log::LogRateLimiter) -> anyhow::Result<()> {
    let config = Config::load(&arguments.config)?;
    if arguments.check_config {
        println!("{}: settings are valid", arguments.config.display());
        return Ok(());
    }
    // This precedes every command that uses the data directory. `--ok-to-stop` does not use it, and
    // may run after an upgrade has replaced the binary of the running node.
    if !arguments.ok_to_stop {
        identity::check_format(&config.data_dir)?;
    }
    if arguments.check {
        let credentials = credentials::load(&config)?;
        daemon::check_network(&config)?;
        volumes::check(&config, credentials.cluster())?;
        let keys = daemon::load_keys(&config, credentials.cluster())?;
        console::authenticator(&config)?;
        let mut warnings = expiry::warnings(&credentials, wall_now());
        warnings.extend(keys.warnings());
        warnings.extend(
            DiskSpaceMonitor {
                data_dir: config.data_dir.clone(),
            }
            .warnings(),
        );
        for warning in &warnings {
            println!(
                "warning[{}]: {}; {}",
                warning.code, warning.message, warning.action
            );
        }
        println!(
            "{}: {}",
            arguments.config.display(),
            if warnings.is_empty() {
                "configuration is valid"
            } else {
                "configuration is valid, with warnings"
            }
        );
        return Ok(());
    }
    if let Some(path) = &arguments.forget_volume {
        let volume = volumes::forget(&config, credentials::load(&config)?.cluster(), path)?;
        println!(
            "Removed volume {volume} from this node's records. If {} is still configured, the \
             next start creates a new volume there.",
            path.display()
        );
        println!(
            "To rebuild its shards immediately, run: pacsvault node volume fence {volume} --yes"
        );
        return Ok(());
    }
    if let Some(Command::AddVolume { path, replace }) = &arguments.command {
        eprintln!("Asking the running node to format {}...", path.display());
        let volume = volume_watcher::request_volume(&arguments.config, &config, path, *replace)?;
        println!("Added {} as volume {volume}.", path.display());
        return Ok(());
    }
    if arguments.reset_replica {
        let cluster = credentials::load(&config)?.cluster();
        if !config.volumes.is_empty() && !identity::has_joined(&config.data_dir) {
            volumes::inherit(&config, cluster)?;
            println!(
                "At the next start, this node rejoins the cluster with its volumes, and receives \
                 the catalog from the leader."
            );
            return Ok(());
        }
        quarantine::reset_replica(&config, cluster)?;
        println!(
            "The next start sets this node's Raft log and catalog aside, and receives new ones \
             from the leader. The volumes are not changed."
        );
        return Ok(());
    }
    if !arguments.ok_to_stop {
        threads::check_limit()?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads::worker_count())
        .enable_all()
        .thread_name("pacsvault")
        .build()?;
    let supervision = pacsvault_runtime::supervise();
    if arguments.ok_to_stop {
        return runtime.block_on(ok_to_stop::wait_for_permission(
            &config,
            arguments.timeout,
            arguments.allow_unavoidable_outage,
        ));
    }
    if arguments.unsafe_recover {
        return runtime.block_on(recover_quorum::run(&config, &arguments.lost, arguments.yes));
    }
    if let Some(Command::RecoverCatalog(recover)) = &arguments.command {
        return runtime.block_on(recover.run(&config));
    }
    runtime.spawn(task::service(
        "log summaries",
        log_rate_limiter.run_summaries(),
    ));
    let exit_reason = runtime.block_on(daemon::run(config, arguments.config.clone()))?;
    drop(supervision);
    // Wait at most `SHUTDOWN_TIMEOUT` for volumes that are still being opened. Opening is safe to
    // interrupt at any point.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    match exit_reason {
        ExitReason::StopRequested => Ok(()),
        ExitReason::RestartRequired => {
            let executable = std::env::current_exe()
                .context("cannot restart the node: the path of its executable is unknown")?;
            // `exec` replaces this process and returns only on failure. In that case the supervisor
            // restarts the node.
            Err(process::Command::new(executable)
                .args(std::env::args_os().skip(1))
                .exec()
                .into())
        }
    }
}
