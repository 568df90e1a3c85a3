//! The `dev` commands, which run and control a development cluster.

mod summary;

use std::{
    env,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    time::Duration,
};

use pacsvault_cli::dev::{
    Error, GATEWAY, PortOrigin, TerminationSignals,
    info::ClusterInfo,
    nodes,
    operations::{self, Started},
    selection::{configured_or_default, is_selected},
    site_of,
    supervisor::{self, Event},
};
use pacsvault_cli_args::dev::{Dev, DevCommand};
use pacsvault_client::Settings;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, eprint_line, path_text, report_done, seconds_text},
};

/// Starts a cluster, or runs a subcommand against a running one.
pub async fn run(context: &Context, args: Dev) -> Result<(), Failure> {
    let Some(command) = args.command else {
        if args
            .data_dir
            .as_ref()
            .is_some_and(|path| path.to_str().is_none())
        {
            return Err(Failure::usage(
                "the path of the data directory must be valid UTF-8",
            ));
        }
        let on_event = |event: Event| print_event(context, event);
        let listen = args.bind.map_or_else(default_bind_address, Ok)?;
        if !listen.is_loopback() {
            eprint_line(format!(
                "warning: every client that can reach {listen} can store and retrieve images with \
                 DICOM. In a container, publish the ports only on 127.0.0.1 unless you trust the \
                 network."
            ));
        }
        return Ok(supervisor::run(&args, listen, &on_event).await?);
    };
    if args.base_port.is_some() || args.bind.is_some() || args.topology.is_some() || args.empty {
        return Err(Failure::usage(
            "--base-port, --bind, --topology and --empty cannot be combined with a subcommand",
        )
        .with_hint("select a running cluster with --data-dir"));
    }
    let data_dir = select_cluster(context, args.data_dir)?;
    match command {
        DevCommand::Info => {
            let info = operations::info(&data_dir).await?;
            context.out.print(&ClusterSummary {
                info: &info,
                needs_export: !is_selected(&info),
                startup: None,
            });
        }
        DevCommand::Stop { target, wipe } => {
            let was_running = operations::is_running(&data_dir, &target).await?;
            let info = stop(&data_dir, &target, wipe).await?;
            let outcome = if wipe {
                TargetOutcome::Wiped
            } else if was_running {
                TargetOutcome::Stopped
            } else {
                TargetOutcome::AlreadyStopped
            };
            print_result(
                context,
                &TargetResult {
                    info: &info,
                    target: &target,
                    outcome,
                },
            );
        }
        DevCommand::Start { target } => start(context, &data_dir, &target).await?,
        DevCommand::Restart { target, down_for } => {
            let mut signals = TerminationSignals::install()?;
            stop(&data_dir, &target, false).await?;
            eprint_line(format!(
                "Stopped {} for {}.",
                describe_target(&target),
                seconds_text(down_for.as_secs().max(1))
            ));
            // A signal only ends the outage early, so that the target is not left stopped by
            // accident.
            let _ = tokio::time::timeout(down_for, signals.recv()).await;
            start(context, &data_dir, &target).await?;
        }
        DevCommand::Shutdown => {
            operations::shut_down(&data_dir).await?;
            report_done(context.out, "The development cluster has stopped.")?;
        }
    }
    Ok(())
}

/// Returns the address that applies without `--bind`. The container image sets the variable. The
/// argument parser does not read it, because subcommands must ignore it but reject the option.
fn default_bind_address() -> Result<IpAddr, Failure> {
    match env::var("PACSVAULT_DEV_BIND") {
        Ok(text) if !text.is_empty() => text.parse().map_err(|_| {
            Failure::usage(format!(
                "PACSVAULT_DEV_BIND must be an IP address, but is {text:?}"
            ))
        }),
        Ok(_) | Err(_) => Ok(Ipv4Addr::LOCALHOST.into()),
    }
}

/// Returns the data directory of the cluster that a subcommand controls: the one given with
/// `--data-dir`, else the development cluster that other commands are configured to use, else the
/// default one.
fn select_cluster(context: &Context, data_dir: Option<PathBuf>) -> Result<PathBuf, Failure> {
    if let Some(data_dir) = data_dir {
        return Ok(data_dir);
    }
    let settings = Settings::default().load(context.global.config.as_deref())?;
    configured_or_default(&settings).ok_or_else(|| {
        Failure::new(
            ErrorCode::SystemError,
            "no development cluster is running, or it is still starting",
        )
        .with_hint("start one with `pacsvault dev`, or select one with --data-dir")
    })
}

/// Prints the result of a subcommand. The text suggests further commands, so a warning precedes it
/// if those commands would reach a different cluster.
fn print_result(context: &Context, result: &TargetResult) {
    let info = result.info;
    if !context.out.json && !is_selected(info) {
        eprint_line(format!(
            "warning: other pacsvault commands in this shell do not use the development cluster \
             in {}. Select it before you run them:\n{}\n",
            path_text(&info.data_dir),
            summary::selection_commands(info)
        ));
    }
    context.out.print(result);
}

fn describe_target(target: &str) -> String {
    match site_of(target) {
        Some(_) => format!("node {target}"),
        None if target == GATEWAY => "the gateway".to_owned(),
        None => format!("site {target}"),
    }
}

async fn stop(data_dir: &Path, target: &str, wipe: bool) -> Result<ClusterInfo, Failure> {
    let info = operations::stop(data_dir, target, wipe).await?;
    let nodes = nodes(info.topology);
    if info.running_count(nodes) <= nodes.len() / 2 {
        eprint_line(
            "warning: at least half of the nodes are stopped. Reads and writes may fail until you \
             start some again.",
        );
    }
    Ok(info)
}

async fn start(context: &Context, data_dir: &Path, target: &str) -> Result<(), Failure> {
    let Started { info, was_running } = operations::start(data_dir, target).await?;
    let outcome = if was_running {
        TargetOutcome::AlreadyRunning
    } else {
        TargetOutcome::Started
    };
    print_result(
        context,
        &TargetResult {
            info: &info,
            target,
            outcome,
        },
    );
    Ok(())
}

fn print_event(context: &Context, event: Event) {
    match event {
        Event::Starting => eprint_line("Starting a development cluster..."),
        Event::Ready(info, startup) => {
            context.out.print(&ClusterSummary {
                info,
                needs_export: !is_selected(info),
                startup: Some(startup),
            });
        }
        Event::NodesUnavailable => eprint_line(
            "warning: some nodes are not available. Run `pacsvault status` for details.",
        ),
        Event::Exited(report) => eprint_line(format!("warning: {report}")),
        Event::Killed(names) => eprint_line(format!("Killed {}.", names.join(" and "))),
        Event::Started(name) => eprint_line(format!("Started {name}.")),
        Event::Stopping => eprint_line("Stopping the development cluster..."),
    }
}

/// A running development cluster, with example commands.
struct ClusterSummary<'a> {
    info: &'a ClusterInfo,
    /// Whether other commands use this cluster only after the shell has selected it.
    needs_export: bool,
    /// The time that the cluster took to start, if this command started it.
    startup: Option<Duration>,
}

impl Report for ClusterSummary<'_> {
    fn json(&self) -> Value {
        let examples = summary::examples(self.info, self.needs_export).into_iter();
        let mut value = json!(self.info);
        value["examples"] = examples
            .map(|(description, command)| json!({"description": description, "command": command}))
            .collect();
        value
    }

    fn text(&self) -> String {
        let summary = summary::summary(self.info, self.needs_export);
        match self.startup {
            Some(startup) => format!(
                "The cluster is ready after {:.1} s. It runs on one machine, so do not store real \
                 patient data in it.\n\n{summary}\n\n{}Press Ctrl-C to stop the cluster.",
                startup.as_secs_f64(),
                self.info.sign_in_link.as_ref().map_or_else(String::new, |link| {
                    format!("Open this link to sign in as the administrator. It works once:\n\n  {link}\n\n")
                })
            ),
            None => format!("{summary}\n\n{}", summary::process_table(self.info)),
        }
    }
}

/// The effect of `dev start` or `dev stop` on its target.
enum TargetOutcome {
    Started,
    AlreadyRunning,
    Stopped,
    AlreadyStopped,
    Wiped,
}

/// The result of starting or stopping a node, a site or the gateway.
struct TargetResult<'a> {
    info: &'a ClusterInfo,
    target: &'a str,
    outcome: TargetOutcome,
}

impl Report for TargetResult<'_> {
    fn json(&self) -> Value {
        json!(self.info)
    }

    fn text(&self) -> String {
        let target = self.target;
        let description = describe_target(target);
        match self.outcome {
            TargetOutcome::Started => {
                format!(
                    "Started {description}. Run `pacsvault status --watch` to see the state of \
                     the cluster."
                )
            }
            TargetOutcome::AlreadyRunning => {
                format!("Nothing was started, because {description} is already running.")
            }
            TargetOutcome::Stopped => format!(
                "Stopped {description}. Run `pacsvault dev start {target}` to start it again."
            ),
            TargetOutcome::AlreadyStopped => {
                format!("Nothing was stopped, because {description} is not running.")
            }
            TargetOutcome::Wiped => format!(
                "Stopped {description} and deleted its data. To replace it, wait 10 seconds and \
                 then run:\n  pacsvault node remove {target} --lost --yes --wait\n  pacsvault dev \
                 start {target}"
            ),
        }
    }
}

fn port_hint(origin: PortOrigin) -> &'static str {
    match origin {
        PortOrigin::NewCluster => {
            "stop the process that uses the port, or choose other ports, for example with \
             --base-port 21000"
        }
        PortOrigin::SecondCluster => {
            "a development cluster is already running; see `pacsvault dev info`, or start another \
             one with --base-port"
        }
        PortOrigin::ExistingCluster => {
            "stop the process that uses the port; an existing cluster cannot move to other ports"
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        let unavailable = Self::new(ErrorCode::SystemError, &message);
        match error {
            Error::Config(error) => error.into(),
            Error::Connect(error) => error.into(),
            Error::File { .. } => Self::new(ErrorCode::FileError, message),
            Error::AccessKeyFile { .. } => Self::new(ErrorCode::FileError, message)
                .with_hint("delete the file to create a new secret"),
            Error::NotRunning(data_dir) => unavailable.with_hint(format!(
                "run `pacsvault dev --data-dir {}`, and wait until it reports that it is ready",
                path_text(&data_dir)
            )),
            Error::AlreadyRunning(data_dir) => unavailable.with_hint(format!(
                "stop it with Ctrl-C or `pacsvault dev shutdown --data-dir {}`",
                path_text(&data_dir)
            )),
            Error::DirectoryNotEmpty(_) => {
                unavailable.with_hint("specify a new or empty directory with --data-dir")
            }
            Error::ShapeChanged(_) => Self::usage(message).with_hint(
                "omit --topology and --base-port, or create a cluster in another directory",
            ),
            Error::PortInUse { origin, .. } | Error::Listen { origin, .. } => {
                unavailable.with_hint(port_hint(origin))
            }
            Error::BinaryNotFound { .. } => unavailable.with_hint(
                "install pacsvault, pacsvault-node and pacsvault-gateway in the same directory",
            ),
            Error::UnknownTarget(_) => Self::usage(message).with_hint(
                "specify a site or a process that `pacsvault dev info` lists; to stop everything, \
                 run `pacsvault dev shutdown`",
            ),
            Error::WipeRequiresNode(target) => Self::usage(format!(
                "cannot wipe {target}: --wipe applies to a single node, such as a1"
            )),
            Error::Unavailable(_) => unavailable,
        }
    }
}
