//! Serves the cluster configuration, and passes it and the administrators' tasks to the gateways.

use std::collections::BTreeSet;

use pacsvault_authz::{GrantScope, Permission};
use pacsvault_catalog::{config, gateways};
use pacsvault_model::{
    catalog::gateways::GatewayName,
    config::ConfigChange,
    ids::Tenant,
    origin::Principal,
    wire::{
        InvalidField, parse_optional_text,
        v1::{self, GatewayTaskKind},
    },
};
use pacsvault_ports::peer::{Method, Reply, Request};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
    local::LocalNode,
};

/// The limit on the names in a task, which every heartbeat response repeats.
const TASK_TEXT_BYTES_MAX: usize = 512;

/// Returns the shared settings, and those of the tenants in which the requester may read them.
pub async fn get_config(
    context: &RequestContext<'_>,
    request: v1::GetConfigRequest,
) -> Result<Authorized<v1::GetConfigResponse>, Error> {
    // The history describes all tenants.
    let scope = if request.history {
        GrantScope::Cluster
    } else {
        GrantScope::Anywhere
    };
    let permit = context
        .require_within(Method::GetConfig.permission(), scope, None)
        .await?;
    let replica = context.node.replica()?;
    let config = replica.config();
    let mut response = v1::GetConfigResponse {
        configuration: Some(config.stored_for(|tenant| may_read(context, tenant))),
        history: Vec::new(),
    };
    if request.history {
        response.history = config::history(replica.view().as_ref())?;
    }
    Ok(Authorized::new(permit, response))
}

/// Returns whether the requester may see the peers and the settings of `tenant`.
pub fn may_read(context: &RequestContext<'_>, tenant: &Tenant) -> bool {
    context.is_allowed(Permission::READ_CONFIG, GrantScope::Tenant(tenant))
}

/// Returns the tenants whose peers `change` affects, or `None` if it can affect more than that.
pub fn tenants_of_peers(node: &LocalNode, change: &ConfigChange) -> Option<BTreeSet<Tenant>> {
    let replica = node.replica().ok()?;
    replica
        .config()
        .tenants_of_peers(change, &*replica.layout()?)
}

pub async fn run_gateway_task(
    context: &RequestContext<'_>,
    task: v1::GatewayTask,
) -> Result<Authorized<v1::GatewayTaskStatus>, Error> {
    let gateway: Option<GatewayName> = parse_optional_text("gateway", &task.gateway)?;
    if task.peer.len() + task.study.len() > TASK_TEXT_BYTES_MAX {
        return Err(InvalidField::new("peer", "the name is too long").into());
    }
    if task.kind() == GatewayTaskKind::Send {
        return Err(InvalidField::new("kind", "only a job can send a study").into());
    }
    let node = context.node;
    let config = node.replica()?.config();
    let scope = config
        .peers
        .get(&task.peer)
        .map_or(GrantScope::Anywhere, |peer| {
            GrantScope::Tenant(&peer.tenant)
        });
    let permit = context
        .require_within(Method::RunGatewayTask.permission(), scope, None)
        .await?;
    let mut results = node.tasks.poll(&task, node.parts.env.now().0)?;
    for result in &mut results {
        result.activity.retain(|system| {
            let peer = config.peers.get(&system.name);
            peer.is_none_or(|peer| may_read(context, &peer.tenant))
        });
    }
    let view = node.view()?;
    let mut silent_gateways = Vec::new();
    for name in gateways::all(view.as_ref())?.into_keys() {
        let text = name.to_string();
        if gateway.as_ref().is_none_or(|gateway| *gateway == name)
            && results.iter().all(|result| result.gateway != text)
            && gateways::running(view.as_ref(), &name)?.is_some()
        {
            silent_gateways.push(text);
        }
    }
    Ok(Authorized::new(
        permit,
        v1::GatewayTaskStatus {
            results,
            silent_gateways,
        },
    ))
}

/// Serves a heartbeat, and adds the configuration and the tasks of its gateway to the response.
pub async fn serve_heartbeat(
    context: &RequestContext<'_>,
    mut request: Box<v1::SendGatewayHeartbeatRequest>,
) -> Result<Reply, Error> {
    let node = context.node;
    let results = std::mem::take(&mut request.task_results);
    let changed_millis = request.config_changed_millis;
    let name = sender_name(&context.caller, &request);
    let mut reply = context
        .call_service(Request::SendGatewayHeartbeat(request))
        .await?;
    if let (Reply::SendGatewayHeartbeat(response), Some(name)) = (&mut reply, name) {
        // In this order, the configuration is at least as recent as the tasks.
        response.tasks = node
            .tasks
            .exchange(&name.to_string(), &results, node.parts.env.now().0);
        response.configuration = replacement(node, changed_millis).await?;
    }
    Ok(reply)
}

/// Returns the configuration for a gateway whose own one was changed at `changed_millis`.
async fn replacement(
    node: &LocalNode,
    changed_millis: Option<u64>,
) -> Result<Option<v1::Configuration>, Error> {
    let replica = node.replica()?;
    let config = replica.config();
    let status = replica.status();
    let must_replace = match changed_millis {
        // A node that is still catching up could start the gateway without its issuers.
        None => node.has_recent_policy() || node.is_isolated(),
        // A recovery can undo changes. Only a confirmed replica can distinguish that from lag.
        Some(millis) if millis > config.stored.changed_millis => {
            status.current_leader() == Some(status.node) && node.confirm_with_leader().await.is_ok()
        }
        Some(millis) => millis < config.stored.changed_millis,
    };
    Ok(must_replace.then(|| replica.config().stored.clone()))
}

fn sender_name(
    caller: &Principal,
    request: &v1::SendGatewayHeartbeatRequest,
) -> Option<GatewayName> {
    let Principal::Gateway(certificate) = caller else {
        return None;
    };
    GatewayName::new(
        certificate,
        &request.heartbeat.as_ref()?.evidence.as_ref()?.name,
    )
    .ok()
}
