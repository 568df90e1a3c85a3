//! Performs the tasks of `pacsvault gateway peer` and `pacsvault study send`. A node has authorized them.
//!
//! They run in a gateway because only gateways have the peers' network access and certificates.

use std::{panic::AssertUnwindSafe, sync::Arc};

use futures::FutureExt;
use pacsvault_client::gateway::Task;
use pacsvault_dicom::{tags, transfer_syntax::IMPLICIT_LITTLE};
use pacsvault_dimse::{
    command::{Command, field, status},
    connect::{CONNECT_TIMEOUT, connect},
};
use pacsvault_model::{config::Peer, ids::ObjectScope, wire::v1::GatewayTaskKind};
use pacsvault_net::{budget::Account, fair::Owner};
use pacsvault_ports::trace_context::{Actor, TraceContext};

use crate::{
    dimse::{retrieve::RetrieveService, server::VERIFICATION_CLASS},
    gateway::Gateway,
};

/// Performs tasks until the process exits.
pub async fn run(gateway: Arc<Gateway>) {
    loop {
        let task = gateway.monitor.next_task().await;
        let gateway = gateway.clone();
        tokio::spawn(async move {
            // The leader waits for a result, so a panic must produce one too.
            let outcome = AssertUnwindSafe(perform(&gateway, &task))
                .catch_unwind()
                .await;
            let outcome =
                outcome.unwrap_or_else(|_| Err("internal error; see the gateway's log".to_owned()));
            task.result.send_modify(|result| {
                result.finished = true;
                result.error = outcome.err().unwrap_or_default();
            });
            gateway.monitor.report_soon();
        });
    }
}

async fn perform(gateway: &Arc<Gateway>, task: &Task) -> Result<(), String> {
    let name = &task.request.peer;
    let config = gateway.config();
    let peer = || {
        config
            .peers
            .get(name)
            .ok_or_else(|| format!("there is no peer {name}"))
    };
    let account = || Account::for_peer(Owner::configured(name));
    match task.request.kind() {
        GatewayTaskKind::Unspecified => Err("this gateway does not support the task".to_owned()),
        GatewayTaskKind::Confirm => Ok(()),
        GatewayTaskKind::Activity => {
            task.result
                .send_modify(|result| result.activity = gateway.activity.report(name));
            Ok(())
        }
        GatewayTaskKind::Echo => account().scope(echo(gateway, peer()?)).await,
        GatewayTaskKind::Send => {
            account()
                .scope(Box::pin(send(gateway, peer()?, task)))
                .await
        }
    }
}

async fn echo(gateway: &Gateway, peer: &Peer) -> Result<(), String> {
    let contexts = [(
        VERIFICATION_CLASS.to_owned(),
        vec![IMPLICIT_LITTLE.to_owned()],
    )];
    let outgoing = connect(&gateway.destination(peer)?, &contexts, false)
        .await
        .map_err(|error| error.to_string())?;
    let association = outgoing.association.clone();
    let (context_id, _) = association
        .request_contexts(VERIFICATION_CLASS)
        .next()
        .ok_or("the peer accepts associations, but does not support C-ECHO")?;
    let command = |message_id| {
        Command::request(field::C_ECHO, message_id)
            .with_text(tags::AFFECTED_SOP_CLASS_UID, VERIFICATION_CLASS)
    };
    let response = association
        .request(context_id, command, None, CONNECT_TIMEOUT)
        .await;
    outgoing.release().await;
    match response
        .map_err(|error| error.to_string())?
        .command
        .status()
    {
        status::SUCCESS => Ok(()),
        code => Err(format!("the peer responded with status {code:04X}")),
    }
}

async fn send(gateway: &Arc<Gateway>, peer: &Peer, task: &Task) -> Result<(), String> {
    let scope = task
        .request
        .study
        .parse::<ObjectScope>()
        .ok()
        .filter(|scope| scope.tenant == peer.tenant);
    let study = scope
        .as_ref()
        .and_then(ObjectScope::study)
        .ok_or("the study is not in the tenant of the peer")?;
    let actor = Actor {
        recipient: format!("ae/{}", peer.ae_title),
        ..Actor::default()
    };
    let service = RetrieveService::new(gateway.clone(), Arc::new(peer.clone()));
    TraceContext::current()
        .with_actor(Some(actor))
        .attach(service.send_study(study, task))
        .await
}
