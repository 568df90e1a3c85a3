//! The `pack` commands, which monitor and control automatic packing.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use pacsvault_admin::retry;
use pacsvault_cli_args::pack::Pack;
use pacsvault_client::Client;
use pacsvault_model::{
    ids::ObjectScope,
    wire::v1::{self, PackingState},
};
use pacsvault_ports::peer::{Class, ErrorCode};
use pacsvault_view::packing;
use serde_json::{Value, json};

use super::shared::retention_status::{fetch_statuses, retention_request};
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, count_text},
    resolve::object::no_objects_failure,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long `storage pack run` waits without progress while the cluster reports an obstacle. Without
/// `--timeout`, it also limits the wait for a cluster that does not respond.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(context: &Context, command: Pack) -> Result<(), Failure> {
    let client = context.connect()?;
    match command {
        Pack::Status => {
            let status =
                retry::during_election(async || client.admin().packing_status().await).await?;
            context.out.print(&StatusReport(status));
        }
        Pack::Run {
            collection,
            timeout,
        } => {
            let scope = collection.map(|collection| ObjectScope {
                tenant: client.config().tenant.clone(),
                collection: Some(collection),
            });
            if let Some(scope) = &scope {
                check_exists(&client, scope).await?;
            }
            let bar = context.out.count_bar(0);
            let result = pack_now(&client, scope.as_ref(), timeout, &bar).await;
            bar.finish_and_clear();
            context.out.print(&result?);
        }
        Pack::Pause | Pack::Resume => {
            let paused = matches!(command, Pack::Pause);
            client.admin().set_packing_paused(paused).await?;
            context.out.print(&PauseChanged { paused });
        }
    }
    Ok(())
}

/// Fails for an unknown study or bucket, which would otherwise appear to be completely packed.
async fn check_exists(client: &Client, scope: &ObjectScope) -> Result<(), Failure> {
    let statuses = fetch_statuses(client, retention_request(scope)).await?;
    if statuses
        .iter()
        .any(|status| status.objects + status.trashed > 0)
    {
        Ok(())
    } else {
        Err(no_objects_failure(&scope.to_string()))
    }
}

/// Repeats the request until its work is complete, so that it survives a change of leader.
async fn pack_now(
    client: &Client,
    scope: Option<&ObjectScope>,
    timeout: Option<Duration>,
    bar: &ProgressBar,
) -> Result<RunCompleted, Failure> {
    let mut request = v1::RequestPackingRequest {
        scope: scope.map(ToString::to_string).unwrap_or_default(),
        cutoff_millis: 0,
    };
    let started_at = Instant::now();
    let mut unblocked_at = started_at;
    let mut previous_remaining = 0;
    let mut instances: u64 = 0;
    loop {
        let send = async || client.admin().request_packing(request.clone()).await;
        let response = match retry::during_election(send).await {
            Ok(response) => response,
            Err(error) => {
                let is_transient = matches!(
                    error.class,
                    Class::Retry | Class::Unknown | Class::Exhausted
                );
                let has_time_left = match timeout {
                    Some(timeout) => started_at.elapsed() < timeout,
                    None => unblocked_at.elapsed() < BLOCKED_TIMEOUT,
                };
                if !is_transient || !has_time_left {
                    return Err(error.into());
                }
                bar.set_message(format!("retrying: {error}"));
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        request.cutoff_millis = response.cutoff_millis;
        let status = response.status.unwrap_or_default();
        if response.complete {
            return Ok(RunCompleted { instances, status });
        }
        let remaining = response.remaining_instances;
        let reasons = status.blocked_reasons.join("; ");
        instances = instances.max(remaining);
        bar.set_length(instances);
        bar.set_position(instances - remaining);
        bar.set_message(reasons.clone());
        if reasons.is_empty() || remaining != previous_remaining {
            unblocked_at = Instant::now();
        }
        previous_remaining = remaining;
        let is_blocked = status.running_tasks == 0 && unblocked_at.elapsed() >= BLOCKED_TIMEOUT;
        if is_blocked || status.state() == PackingState::Disabled {
            let failure =
                Failure::new(ErrorCode::PackingStalled, format!("cannot pack: {reasons}"));
            return Err(failure.with_hint("see docs/runbooks/packing.md"));
        }
        if timeout.is_some_and(|timeout| started_at.elapsed() >= timeout) {
            let left = count_text(remaining, "instance");
            let mut message =
                format!("packing did not finish before the timeout, with {left} left");
            if !reasons.is_empty() {
                message = format!("{message}: {reasons}");
            }
            let failure = Failure::new(ErrorCode::Timeout, message);
            return Err(failure.with_hint("check the backlog with `pacsvault storage pack status`"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct StatusReport(v1::PackingStatus);

impl Report for StatusReport {
    fn json(&self) -> Value {
        packing::json(&self.0)
    }

    fn text(&self) -> String {
        format!("packing:\n{}", packing::text_lines(&self.0).join("\n"))
    }
}

struct RunCompleted {
    /// The number of instances that were in the backlog.
    instances: u64,
    status: v1::PackingStatus,
}

impl Report for RunCompleted {
    fn json(&self) -> Value {
        json!({"instances": self.instances, "packing": packing::json(&self.status)})
    }

    fn text(&self) -> String {
        let result = if self.instances == 0 {
            "Packing is complete".to_owned()
        } else {
            format!("Packed {}", count_text(self.instances, "new instance"))
        };
        format!(
            "{result}. The cluster stores {} in {}.",
            count_text(self.status.packed_instances, "instance"),
            count_text(self.status.packs, "pack")
        )
    }
}

struct PauseChanged {
    paused: bool,
}

impl Report for PauseChanged {
    fn json(&self) -> Value {
        json!({"paused": self.paused})
    }

    fn text(&self) -> String {
        if self.paused {
            "Paused automatic packing. Resume it with `pacsvault storage pack resume`.".to_owned()
        } else {
            "Resumed automatic packing.".to_owned()
        }
    }
}
