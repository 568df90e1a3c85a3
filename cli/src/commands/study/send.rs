//! The `study send` command, which has a gateway send a study to a peer.

use pacsvault_client::gateway_tasks;
use pacsvault_model::{ids::Uid, wire::v1};
use pacsvault_ports::peer::ErrorCode;

use crate::{
    context::Context,
    failure::Failure,
    output::{count_text, report_done},
};

pub async fn run(
    context: &Context,
    study: &Uid,
    peer: &str,
    through: Option<String>,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let own_site = client.config().site.as_ref().map(ToString::to_string);
    let mut gateways = client.admin().check_health().await?.gateways;
    gateways.retain(|gateway| {
        gateway.ready && through.as_ref().is_none_or(|name| *name == gateway.name)
    });
    gateways.sort_by_key(|gateway| Some(&gateway.site) != own_site.as_ref());
    if gateways.is_empty() {
        return Err(Failure::new(
            ErrorCode::Unavailable,
            "cannot send the study: no matching gateway is ready",
        )
        .with_hint("see `pacsvault gateway list`"));
    }
    let mut problems = Vec::new();
    for gateway in gateways {
        let task = v1::GatewayTask {
            id: 0,
            kind: v1::GatewayTaskKind::Send.into(),
            gateway: gateway.name.clone(),
            peer: peer.to_owned(),
            study: format!("{}/{study}", client.config().tenant),
        };
        let bar = context.out.count_bar(0);
        let status = gateway_tasks::run(&client, task, |result| {
            bar.set_length(result.total_instances.into());
            bar.set_position(result.sent_instances.into());
        })
        .await;
        bar.finish_and_clear();
        let Some(result) = status?.results.pop() else {
            problems.push(format!("gateway {} stopped responding", gateway.name));
            continue;
        };
        let total = count_text(u64::from(result.total_instances), "instance");
        if result.error.is_empty() {
            return report_done(
                context.out,
                format!("Sent {total} to {peer} through gateway {}.", gateway.name),
            );
        }
        problems.push(format!(
            "gateway {} sent {} of {total}: {}",
            gateway.name, result.sent_instances, result.error
        ));
        // The peer is reachable, so another gateway would only repeat the transfer.
        if result.sent_instances > 0 {
            break;
        }
    }
    Err(Failure::new(
        ErrorCode::PeerFailing,
        format!(
            "cannot send study {study} to {peer}: {}",
            problems.join("; ")
        ),
    ))
}
