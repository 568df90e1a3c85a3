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
mod supervisor;
mod topology;

use std::{
    path::{Path, PathBuf},
    sync::Once,
    time::{Duration, Instant},
};

use pacsvault_client::{Settings, config::ENV_CONFIG};
use serde_json::json;

use self::{control::Request, directory::OPERATOR_CONFIG, info::ClusterInfo};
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
            let info = stop(&data_dir, &target, wipe).await?;
            let next_step = if wipe {
                format!(
                    "Its data has been deleted. To replace it, run `pacsvault remove {target} --gone --yes --wait` once \
                     `pacsvault status` shows it as down, and then `pacsvault dev start {target}`."
                )
            } else {
                format!("Run `pacsvault dev start {target}` to start it again.")
            };
            context.out.either(&json!(info), || format!("Stopped {}. {next_step}", describe_target(&target)));
        }
        DevCommand::Start { target } => start(context, &data_dir, &target).await?,
        DevCommand::Restart { target, down_for } => {
            stop(&data_dir, &target, false).await?;
            remark(format!("Stopped {} for {}.", describe_target(&target), span_text(down_for.as_secs().max(1))));
            // Ctrl-C only ends the outage early, so that the target is not left stopped by accident.
            let _ = tokio::time::timeout(down_for, tokio::signal::ctrl_c()).await;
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
    NOTICE.call_once(|| remark(format!("note: using the development cluster in {}", shown(&data_dir))));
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
        return data_dir.canonicalize().map_err(|error| Failure::file("open", &data_dir, &error));
    }
    let settings = Settings::default().gather(context.global.config.as_deref())?;
    let configured = settings.ca.and_then(|ca| Some(ca.canonicalize().ok()?.parent()?.parent()?.to_owned()));
    configured.filter(|path| directory::is_data_directory(path)).or_else(control::default_cluster).ok_or_else(|| {
        failure("no development cluster is running")
            .hint("start one with `pacsvault dev`, or select one with --data-dir")
    })
}

/// Prints `info` as JSON, or as the text that `frame` builds around its summary.
fn print_info(context: &Context, info: &ClusterInfo, frame: impl FnOnce(String) -> String) {
    let is_configured = Settings::default().gather(None).map_or(true, |settings| refers_to_cluster(&settings, None));
    let needs_export = is_configured || control::default_cluster().as_ref() != Some(&info.data_dir);
    let examples = info.examples(needs_export).into_iter();
    let mut value = json!(info);
    value["examples"] =
        examples.map(|(description, command)| json!({"description": description, "command": command})).collect();
    context.out.either(&value, || frame(info.summary(needs_export)));
}

async fn stop(data_dir: &Path, target: &str, wipe: bool) -> Result<ClusterInfo, Failure> {
    topology::resolve_target(target)?;
    if wipe && !topology::NODES.contains(&target) {
        return Err(Failure::usage(format!("cannot wipe {target}: --wipe applies to a single node, such as a1")));
    }
    control::call(data_dir, &Request::Stop { target: target.to_owned(), wipe }).await
}

/// Starts the processes of `target`, and waits until each is serving requests.
async fn start(context: &Context, data_dir: &Path, target: &str) -> Result<(), Failure> {
    let names = topology::resolve_target(target)?;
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
                let problem = if process.pid.is_none() { "exited" } else { "is running but has not become ready" };
                return Err(failure(format!("{name} {problem}. {}", processes::describe_log(&process.log))));
            }
            tokio::time::sleep(readiness::POLL_INTERVAL).await;
            info = control::call(data_dir, &Request::Info).await?;
        }
    }
    context.out.either(&json!(info), || {
        format!("Started {}. Run `pacsvault status --watch` to follow the repair.", describe_target(target))
    });
    Ok(())
}

fn describe_target(target: &str) -> String {
    match topology::site_of(target) {
        Some(_) => format!("node {target}"),
        None if target == topology::GATEWAY => "the gateway".to_owned(),
        None => format!("site {target}"),
    }
}

fn failure(message: impl Into<String>) -> Failure {
    Failure::failed("PV-DEV-CLUSTER", message)
}
