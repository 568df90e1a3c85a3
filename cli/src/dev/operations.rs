//! Operations on a development cluster that runs in another process.
//!
//! A target is a site, a node or the gateway. Every function fails if no cluster is running in the
//! data directory.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use crate::dev::{
    Error,
    control::{self, Request},
    info::{ClusterInfo, ProcessInfo},
    processes, readiness, topology,
};

/// How long `pacsvault dev start` waits in total for the processes of a target to respond.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the state of the cluster.
pub async fn info(data_dir: &Path) -> Result<ClusterInfo, Error> {
    control::call(data_dir, &Request::Info).await
}

/// Returns whether any process of `target` is running.
pub async fn is_running(data_dir: &Path, target: &str) -> Result<bool, Error> {
    let info = info(data_dir).await?;
    let names = topology::resolve_target(info.topology, target)?;
    Ok(info.running_count(&names) > 0)
}

/// Stops the cluster, and waits until its data directory is released.
pub async fn shut_down(data_dir: &Path) -> Result<(), Error> {
    control::call(data_dir, &Request::Shutdown).await.map(drop)
}

/// Kills the processes of `target`. With `wipe`, the target must be a node, and its data is
/// deleted.
pub async fn stop(data_dir: &Path, target: &str, wipe: bool) -> Result<ClusterInfo, Error> {
    topology::resolve_target(info(data_dir).await?.topology, target)?;
    if wipe && !topology::NODES.contains(&target) {
        return Err(Error::WipeRequiresNode(target.to_owned()));
    }
    control::call(
        data_dir,
        &Request::Stop {
            target: target.to_owned(),
            wipe,
        },
    )
    .await
}

/// The result of [`start`].
#[derive(Debug)]
pub struct Started {
    /// The state of the cluster afterward.
    pub info: ClusterInfo,
    /// Whether all processes of the target were already running.
    pub was_running: bool,
}

/// Starts the processes of `target`, and waits until each is serving requests.
pub async fn start(data_dir: &Path, target: &str) -> Result<Started, Error> {
    let before = info(data_dir).await?;
    let names = topology::resolve_target(before.topology, target)?;
    let was_running = before.running_count(&names) == names.len();
    let mut info = control::call(
        data_dir,
        &Request::Start {
            target: target.to_owned(),
        },
    )
    .await?;
    let client = readiness::connect(data_dir)?;
    let started_at = Instant::now();
    for name in names {
        while let Some(process) = info.processes.iter().find(|process| process.name == name) {
            let is_serving = match &process.grpc_address {
                Some(address) => readiness::node_status(&client, address)
                    .await
                    .is_some_and(|status| status.node.is_some()),
                None => {
                    readiness::reports_ready(process.operations_url.trim_start_matches("http://"))
                        .await
                }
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
    Ok(Started { info, was_running })
}

fn start_failure(process: &ProcessInfo) -> Error {
    let name = &process.name;
    let log = processes::describe_log(&process.log);
    if process.pid.is_some() {
        return Error::unavailable(format!("{name} is running but did not become ready. {log}"));
    }
    Error::unavailable(format!("{name} exited. {log}"))
}
