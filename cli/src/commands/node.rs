//! The `node` commands, which drain and remove nodes, and check whether a node can be stopped.

use std::time::Duration;

use pacsvault_cli_args::{Node, Target, Undrain};
use pacsvault_client::Client;
use pacsvault_model::health::report::StopRequest;
use serde_json::{Value, json};

use super::shared::drain;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, eprint_line},
    resolve,
};

pub async fn run(context: &Context, command: Node) -> Result<(), Failure> {
    match command {
        Node::Drain { node, options } => {
            drain::drain(context, options.for_target(Target::Node(node))).await
        }
        Node::Undrain { node } => {
            drain::undrain(
                context,
                Undrain {
                    target: Target::Node(node),
                },
            )
            .await
        }
        Node::Remove(args) => drain::remove(context, args).await,
        Node::OkToStop {
            node,
            timeout,
            allow_write_outage,
        } => {
            ok_to_stop(
                context,
                &context.connect()?,
                &node,
                timeout.unwrap_or_default(),
                allow_write_outage,
            )
            .await
        }
    }
}

/// Waits up to `timeout` for the disruption lease that permits `node` to stop.
async fn ok_to_stop(
    context: &Context,
    client: &Client,
    node: &str,
    timeout: Duration,
    allow_write_outage: bool,
) -> Result<(), Failure> {
    let layout = client.layout().await?;
    let name = &resolve::cluster::node(&layout, node)?.name;
    let request = StopRequest {
        node: name.clone(),
        allow_write_outage,
    };
    client
        .admin()
        .ok_to_stop(&request, timeout, |reason| {
            eprint_line(format!("not yet safe to stop: {reason}"))
        })
        .await?;
    context.out.print(&StopPermission {
        node: name.as_str(),
        allow_write_outage,
    });
    Ok(())
}

/// The confirmation that a node can be stopped safely.
struct StopPermission<'a> {
    node: &'a str,
    allow_write_outage: bool,
}

impl Report for StopPermission<'_> {
    fn json(&self) -> Value {
        json!({"node": self.node, "ok_to_stop": true})
    }

    fn text(&self) -> String {
        let caveat = if self.allow_write_outage {
            ", but writes may be rejected while it is down"
        } else {
            ""
        };
        format!(
            "It is safe to stop {}{caveat}. Do not stop another node until it is back.",
            self.node
        )
    }
}
