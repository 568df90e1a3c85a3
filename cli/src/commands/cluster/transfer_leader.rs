//! The `cluster transfer-leader` command.

use std::time::Duration;

use pacsvault_model::layout::Node;
use pacsvault_ports::peer::{PeerExt, Target, TransferLeader};
use serde_json::{Value, json};

use crate::{context::Context, failure::Failure, output::Report, resolve};

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(context: &Context, node: &str) -> Result<(), Failure> {
    let client = context.connect()?;
    let layout = client.layout().await?;
    let new_leader = resolve::cluster::node(&layout, node)?;
    let status = client.admin().status().await;
    // Only the leader can transfer leadership. The request is sent directly to the leader if
    // possible, because another node may not know the leader's address.
    let leader = status
        .nodes
        .iter()
        .find(|view| view.name.is_some() && view.name == status.leader);
    let request = TransferLeader { to: new_leader.id };
    match leader {
        Some(view) => {
            let target = Target {
                address: view.address.clone(),
                name: view.name.clone(),
            };
            client
                .peer()
                .invoke(&target, request, TRANSFER_TIMEOUT)
                .await?
        }
        None => client.coordinator().call(request).await?,
    };
    context.out.print(&TransferRequested { to: new_leader });
    Ok(())
}

/// A leadership transfer that was requested, but may not be complete.
struct TransferRequested<'a> {
    to: &'a Node,
}

impl Report for TransferRequested<'_> {
    fn json(&self) -> Value {
        json!({"to": self.to.name.as_str(), "node": self.to.id.0})
    }

    fn text(&self) -> String {
        format!(
            "Requested a leadership transfer to {}. Check the result with `pacsvault status`.",
            self.to.name
        )
    }
}
