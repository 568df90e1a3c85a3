//! Has a gateway send a study to a peer.

use std::time::Duration;

use pacsvault_catalog::gateways;
use pacsvault_model::{
    ids::{Digest, ObjectScope},
    wire::v1::{self, job_task},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::{error::Error, local::LocalNode};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A gateway needs one heartbeat to receive a task and another to report on it.
const SILENT_POLLS_MAX: u32 = 28;

/// Tries the gateways in turn. The error is temporary if none of them has responded.
pub(super) async fn run(
    node: &LocalNode,
    job: &v1::Job,
    study: &ObjectScope,
    send: &job_task::Send,
    on_progress: &(dyn Fn(u32, u32) + Sync),
) -> Result<(), Error> {
    let mut gateways = Vec::from_iter(gateways::all(node.view()?.as_ref())?.into_values());
    gateways.retain(|gateway| send.gateway.is_empty() || send.gateway == gateway.name);
    gateways.sort_by_key(|gateway| gateway.site != send.site);
    if gateways.is_empty() {
        let message = "cannot send the study: no matching gateway is registered; see `pacsvault gateway list`";
        return Err(RequestError::new(Class::NotFound, ErrorCode::NotFound, message).into());
    }
    let mut class = Class::Retry;
    let mut problems = Vec::new();
    for v1::GatewayRegistration { name, .. } in gateways {
        // A new leader computes the same ID, so the gateway can continue its transfer.
        let id =
            Digest::of(format!("{} {} {} {name}", job.id, job.cursor, job.resumptions).as_bytes());
        let task = v1::GatewayTask {
            id: u64::from_be_bytes(std::array::from_fn(|index| id.0[index])),
            kind: v1::GatewayTaskKind::Send.into(),
            gateway: name.clone(),
            peer: send.peer.clone(),
            study: study.to_string(),
        };
        let Some(result) = wait_for_result(node, &task, on_progress).await? else {
            problems.push(format!("gateway {name} does not respond"));
            continue;
        };
        if result.error.is_empty() {
            return Ok(());
        }
        class = Class::Reject;
        problems.push(format!(
            "gateway {name} sent {} of {} instances: {}",
            result.sent_instances, result.total_instances, result.error
        ));
        // The peer is reachable, so another gateway would only repeat the transfer.
        if result.sent_instances > 0 {
            break;
        }
    }
    let message = format!(
        "cannot send {study} to {}: {}",
        send.peer,
        problems.join("; ")
    );
    Err(RequestError::new(class, ErrorCode::PeerFailing, message).into())
}

/// Withdraws a task when it is dropped, so that pausing or canceling a job stops the transfer.
struct Posting<'a> {
    node: &'a LocalNode,
    id: u64,
}

impl Drop for Posting<'_> {
    fn drop(&mut self) {
        self.node
            .tasks
            .withdraw(self.id, self.node.parts.env.now().0);
    }
}

async fn wait_for_result(
    node: &LocalNode,
    task: &v1::GatewayTask,
    on_progress: &(dyn Fn(u32, u32) + Sync),
) -> Result<Option<v1::GatewayTaskResult>, RequestError> {
    let env = &node.parts.env;
    let _posting = Posting { node, id: task.id };
    let mut silent_polls = 0;
    while silent_polls < SILENT_POLLS_MAX {
        silent_polls += 1;
        if let Some(result) = node.tasks.poll(task, env.now().0)?.pop() {
            on_progress(result.sent_instances, result.total_instances);
            if result.finished {
                return Ok(Some(result));
            }
            silent_polls = 0;
        }
        env.sleep(POLL_INTERVAL).await;
    }
    Ok(None)
}
