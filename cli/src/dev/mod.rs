//! `pacsvault dev`: a three-site cluster with a gateway on this machine, for evaluation and development.
//!
//! The cluster consists of ordinary `pacsvault-node` and `pacsvault-gateway` processes with generated configuration files,
//! so it behaves like a production cluster. The [`supervisor`] runs in the foreground, and the subcommands send requests
//! to it through the [`control`] socket.

mod control;
mod directory;
mod info;
mod processes;
mod readiness;
mod signals;
mod supervisor;
mod topology;

use std::{
    path::{Path, PathBuf},
    sync::Once,
    time::{Duration, Instant},
};

use pacsvault_client::{Settings, config::ENV_CONFIG};
use pacsvault_ports::peer::ErrorCode;
use serde_json::json;

use self::{
    control::Request,
    directory::OPERATOR_CONFIG,
    info::{ClusterInfo, ProcessInfo},
    signals::TerminationSignals,
};
use crate::{
    Context,
    args::dev::{Dev, DevCommand},
    failure::Failure,
    output::{remark, shown, span_text},
};

/// How long `pacsvault dev start` waits for a process to respond.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a cluster, or runs a subcommand against a running one.
pub async fn run(context: &Context, args: Dev) -> Result<(), Failure> {
    let Some(command) = args.command else {
        if args.data_dir.as_ref().is_some_and(|path| path.to_str().is_none()) {
            return Err(Failure::usage("the path of the data directory must be valid UTF-8"));
        }
        return supervisor::run(context, args.data_dir.as_deref(), args.base_port).await;
    };
    if args.base_port.is_some() {
        return Err(Failure::usage("--base-port cannot be combined with a subcommand")
            .hint("select a running cluster with --data-dir"));
    }
    let data_dir = select_cluster(context, args.data_dir)?;
    match command {
        DevCommand::Info => {
            let info = control::call(&data_dir, &Request::Info).await?;
            print_info(context, &info, |summary| format!("{summary}\n\n{}", info.process_table()));
        }
        DevCommand::Stop { target, wipe } => {
            let names = topology::resolve_target(&target)?;
            let was_running = control::call(&data_dir, &Request::Info).await?.running_count(&names) > 0;
            let info = stop(&data_dir, &target, wipe).await?;
            let description = describe_target(&target);
            let text = if wipe {
                format!(
                    "Stopped {description} and deleted its data. To replace it, wait 10 seconds and then run:\n  \
                     pacsvault node remove {target} --lost --yes --wait\n  pacsvault dev start {target}"
                )
            } else if was_running {
                format!("Stopped {description}. Run `pacsvault dev start {target}` to start it again.")
            } else {
                format!("Nothing was stopped, because {description} is not running.")
            };
            print_result(context, &info, &text);
        }
        DevCommand::Start { target } => start(context, &data_dir, &target).await?,
        DevCommand::Restart { target, down_for } => {
            let mut signals = TerminationSignals::install()?;
            stop(&data_dir, &target, false).await?;
            remark(format!("Stopped {} for {}.", describe_target(&target), span_text(down_for.as_secs().max(1))));
            // A signal only ends the outage early, so that the target is not left stopped by accident.
            let _ = tokio::time::timeout(down_for, signals.received()).await;
            start(context, &data_dir, &target).await?;
        }
        DevCommand::Shutdown => {
            control::call(&data_dir, &Request::Shutdown).await?;
            context.out.either(&json!({"done": true}), || "The development cluster has stopped.".to_owned());
        }
    }
    Ok(())
}

/// Completes `settings` with those of the default development cluster, but only if they do not refer to any cluster.
///
/// A command that is meant for a configured cluster must never reach the development cluster, even if that
/// configuration is incomplete.
pub fn apply_fallback(settings: Settings, config_flag: Option<&Path>) -> Result<Settings, Failure> {
    static NOTICE: Once = Once::new();
    if refers_to_cluster(&settings, config_flag) {
        return Ok(settings);
    }
    let Some(data_dir) = control::default_cluster() else { return Ok(settings) };
    NOTICE.call_once(|| {
        remark(format!(
            "note: no cluster is configured, so this command uses the development cluster in {}",
            shown(&data_dir)
        ))
    });
    Ok(settings.or(Settings::from_file(&data_dir.join(OPERATOR_CONFIG))?))
}

fn refers_to_cluster(settings: &Settings, config_flag: Option<&Path>) -> bool {
    let credentials = [&settings.ca, &settings.cert, &settings.key, &settings.keyring];
    named_config(config_flag).is_some() || settings.endpoints.is_some() || credentials.iter().any(|path| path.is_some())
}

/// Returns the configuration file that `--config` or `PACSVAULT_CONFIG` names.
fn named_config(config_flag: Option<&Path>) -> Option<PathBuf> {
    let from_environment = || std::env::var_os(ENV_CONFIG).filter(|path| !path.is_empty()).map(PathBuf::from);
    config_flag.map(Path::to_owned).or_else(from_environment)
}

/// Returns the data directory of the cluster that a subcommand controls: the one given with `--data-dir`, else the
/// development cluster that other commands are configured to use, else the default one.
fn select_cluster(context: &Context, data_dir: Option<PathBuf>) -> Result<PathBuf, Failure> {
    if let Some(data_dir) = data_dir {
        return Ok(data_dir);
    }
    let settings = Settings::default().load(context.global.config.as_deref())?;
    configured_data_dir(&settings).or_else(control::default_cluster).ok_or_else(|| {
        failure("no development cluster is running, or it is still starting")
            .hint("start one with `pacsvault dev`, or select one with --data-dir")
    })
}

/// Prints `info` as JSON, or as the text that `frame` builds around its summary.
fn print_info(context: &Context, info: &ClusterInfo, frame: impl FnOnce(String) -> String) {
    let needs_export = !is_selected(info);
    let examples = info.examples(needs_export).into_iter();
    let mut value = json!(info);
    value["examples"] =
        examples.map(|(description, command)| json!({"description": description, "command": command})).collect();
    context.out.either(&value, || frame(info.summary(needs_export)));
}

/// Prints the result of a subcommand. `text` suggests further commands, which must not reach another cluster by accident.
fn print_result(context: &Context, info: &ClusterInfo, text: &str) {
    if !context.out.json && !is_selected(info) {
        remark(format!(
            "warning: other pacsvault commands in this shell do not use the development cluster in {}. Select it \
             before you run them:\n{}\n",
            shown(&info.data_dir),
            info.selection_commands()
        ));
    }
    context.out.either(&json!(info), || text.to_owned());
}

/// Returns whether a `pacsvault` command without flags would connect to this cluster.
fn is_selected(info: &ClusterInfo) -> bool {
    let Ok(settings) = Settings::default().load(None) else { return false };
    if !refers_to_cluster(&settings, None) {
        return control::default_cluster().as_ref() == Some(&info.data_dir);
    }
    // A client connects only to nodes whose certificates its CA has signed, so the CA identifies the cluster.
    configured_data_dir(&settings).as_ref() == Some(&info.data_dir)
}

/// Returns the data directory of the development cluster whose CA certificate `settings` names.
fn configured_data_dir(settings: &Settings) -> Option<PathBuf> {
    let ca = settings.ca.as_ref()?.canonicalize().ok()?;
    Some(ca.parent()?.parent()?.to_owned()).filter(|path| directory::is_data_directory(path))
}

async fn stop(data_dir: &Path, target: &str, wipe: bool) -> Result<ClusterInfo, Failure> {
    topology::resolve_target(target)?;
    if wipe && !topology::NODES.contains(&target) {
        return Err(Failure::usage(format!("cannot wipe {target}: --wipe applies to a single node, such as a1")));
    }
    let info = control::call(data_dir, &Request::Stop { target: target.to_owned(), wipe }).await?;
    if info.running_count(&topology::NODES) <= topology::NODES.len() / 2 {
        remark(
            "warning: at least half of the nodes are stopped. Reads and writes may fail until you start some again.",
        );
    }
    Ok(info)
}

/// Starts the processes of `target`, and waits until each is serving requests.
async fn start(context: &Context, data_dir: &Path, target: &str) -> Result<(), Failure> {
    let names = topology::resolve_target(target)?;
    let was_running = control::call(data_dir, &Request::Info).await?.running_count(&names) == names.len();
    let mut info = control::call(data_dir, &Request::Start { target: target.to_owned() }).await?;
    let client = readiness::connect(data_dir)?;
    let started_at = Instant::now();
    for name in names {
        while let Some(process) = info.processes.iter().find(|process| process.name == name) {
            let is_serving = match &process.grpc_address {
                Some(address) => readiness::node_status(&client, address).await.is_some_and(|it| it.node.is_some()),
                None => readiness::reports_ready(process.operations_url.trim_start_matches("http://")).await,
            };
            if is_serving {
                break;
            }
            if process.pid.is_none() || started_at.elapsed() > START_TIMEOUT {
                return Err(start_failure(process));
            }
            tokio::time::sleep(readiness::POLL_INTERVAL).await;
            info = control::call(data_dir, &Request::Info).await?;
        }
    }
    let description = describe_target(target);
    let text = if was_running {
        format!("Nothing was started, because {description} is already running.")
    } else {
        format!("Started {description}. Run `pacsvault status --watch` to see the state of the cluster.")
    };
    print_result(context, &info, &text);
    Ok(())
}

fn start_failure(process: &ProcessInfo) -> Failure {
    let name = &process.name;
    let log = processes::describe_log(&process.log);
    if process.pid.is_some() {
        return failure(format!("{name} is running but did not become ready. {log}"));
    }
    if log.contains("[PV-JOIN-REJECTED]") {
        return failure(format!("cannot start {name}: its data was deleted, but it is still a member of the cluster"))
            .hint(format!(
                "run `pacsvault node remove {name} --lost --yes --wait` against the development cluster first"
            ));
    }
    failure(format!("{name} exited. {log}"))
}

fn describe_target(target: &str) -> String {
    match topology::site_of(target) {
        Some(_) => format!("node {target}"),
        None if target == topology::GATEWAY => "the gateway".to_owned(),
        None => format!("site {target}"),
    }
}

fn failure(message: impl Into<String>) -> Failure {
    Failure::failed(ErrorCode::DevClusterUnavailable, message)
}
