//! The `node` commands, which drain and remove nodes, and check whether a node can be stopped.

use std::time::Duration;

use pacsvault_cli_args::{Node, Target, Undrain};
use pacsvault_client::Client;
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
        Node::OkToStop { node, timeout } => {
            ok_to_stop(
                context,
                &context.connect()?,
                &node,
                timeout.unwrap_or_default(),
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
) -> Result<(), Failure> {
    let layout = client.layout().await?;
    let name = &resolve::cluster::node(&layout, node)?.name;
    client
        .admin()
        .ok_to_stop(name, timeout, |reason| {
            eprint_line(format!("not yet safe to stop: {reason}"))
        })
        .await?;
    context.out.print(&StopPermission {
        node: name.as_str(),
    });
    Ok(())
}

/// The confirmation that a node can be stopped safely.
struct StopPermission<'a> {
    node: &'a str,
}

impl Report for StopPermission<'_> {
    fn json(&self) -> Value {
        json!({"node": self.node, "ok_to_stop": true})
    }

    fn text(&self) -> String {
        format!(
            "It is safe to stop {}. Do not stop another node until it is back.",
            self.node
        )
    }
}
