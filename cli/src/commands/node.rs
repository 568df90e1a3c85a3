//! The `node` commands.

use std::time::Duration;

use pacsvault_cli_args::{Node, Target, Undrain};
use pacsvault_client::Client;
use serde_json::json;

use super::shared::drain;
use crate::{context::Context, failure::Failure, output::remark, resolve};

pub async fn run(context: &Context, command: Node) -> Result<(), Failure> {
    match command {
        Node::Drain { node, options } => drain::drain(context, options.for_target(Target::Node(node))).await,
        Node::Undrain { node } => drain::undrain(context, Undrain { target: Target::Node(node) }).await,
        Node::Remove(args) => drain::remove(context, args).await,
        Node::OkToStop { node, timeout } => {
            ok_to_stop(context, &context.connect()?, &node, timeout.unwrap_or_default()).await
        }
    }
}

async fn ok_to_stop(context: &Context, client: &Client, node: &str, wait: Duration) -> Result<(), Failure> {
    let layout = client.layout().await?;
    let name = &resolve::cluster::node(&layout, node)?.name;
    client.admin().ok_to_stop(name, wait, |why| remark(format!("not yet safe to stop: {why}"))).await?;
    let value = json!({"node": name.as_str(), "ok_to_stop": true});
    context.out.either(&value, || format!("It is safe to stop {name}. Do not stop another node until it is back."));
    Ok(())
}
