//! The `cluster init`, `cluster join` and `cluster transfer-leader` commands.

use std::time::Duration;

use pacsvault_admin::discovery::{self, Found, Inconclusive};
use pacsvault_cli_args::Membership;
use pacsvault_client::{Client, config::check_endpoint};
use pacsvault_model::layout::{
    Node, Profile,
    plan::{check_possible, defaults_for},
};
use pacsvault_ports::peer::{Call, ErrorCode, InitCluster, JoinVia, Joined, PeerExt, Target, TransferLeader};
use pacsvault_runtime::wall_now;
use serde_json::{Value, json};

use super::plan;
use crate::{
    commands::shared::keyring,
    context::Context,
    failure::Failure,
    output::{Report, done, remark},
    resolve,
};

/// How long a change of membership may take: a join replicates the whole catalog's snapshot before it is answered.
const CHANGE_WITHIN: Duration = Duration::from_secs(60);

/// Administers.
pub async fn run(context: &Context, command: Membership) -> Result<(), Failure> {
    let client = context.connect()?;
    match command {
        Membership::Init { sites, witness, profiles, node, once, within } => {
            let address = node.unwrap_or_else(|| client.config().endpoints[0].clone());
            let profiles = possible_profiles(&sites, witness, profiles.into_iter().map(|profile| profile.0).collect())?;
            let there = "The cluster is already initialized. Run `pacsvault status` to see its state.";
            let print_waiting = |missing: &str| remark(format!("waiting for all endpoints: {missing}"));
            if once && discovery::wait(&client, &address, within, print_waiting).await? == Found::Cluster {
                return done(context.out, there);
            }
            keyring::remind(client.config().keyring.as_deref());
            let next = format!(
                "Nodes that have `join` in their configuration join automatically. To add any other node, run \
                 `pacsvault cluster join ADDRESS --via {address}`."
            );
            let request = InitCluster { profiles, asked_at: Some(wall_now()) };
            match member(context, &client, &address, request, &next).await {
                Err(failure) if once && failure.code == ErrorCode::AlreadyMember => done(context.out, there),
                made => made,
            }
        }
        Membership::Join { node, via } => {
            for seed in &via {
                check_endpoint(seed)?;
            }
            let seeds = via.into_iter().map(|address| Target { address, name: None }).collect();
            member(context, &client, &node, JoinVia { seeds }, "").await
        }
        Membership::TransferLeader { node } => transfer(context, &client, &node).await,
    }
}

impl From<Inconclusive> for Failure {
    fn from(error: Inconclusive) -> Self {
        Self::failed(ErrorCode::Timeout, error.to_string())
            .hint("start these nodes, or list only running nodes in --endpoints")
    }
}

/// The profiles asked for, or the built-in ones; an impossible one is refused with the arithmetic before anything begins.
fn possible_profiles(sites: &[u8], witness: bool, asked: Vec<Profile>) -> Result<Vec<Profile>, Failure> {
    let topology = plan::topology(sites, witness)?;
    let profiles = if asked.is_empty() { defaults_for(&topology) } else { asked };
    if profiles.is_empty() {
        let text = "no built-in profile is available: redundancy requires at least two storage nodes";
        return Err(Failure::failed(ErrorCode::ProfileNotFound, text).hint("specify more nodes with --sites"));
    }
    for profile in &profiles {
        check_possible(profile, &topology).map_err(|impossible| {
            Failure::failed(ErrorCode::TargetUnachievable, impossible.to_string())
                .hint("use `pacsvault cluster plan` to compare profiles and topologies")
        })?;
    }
    Ok(profiles)
}

async fn member(
    context: &Context,
    client: &Client,
    address: &str,
    request: impl Call<Reply = Joined>,
    next: &str,
) -> Result<(), Failure> {
    check_endpoint(address)?;
    let target = Target { address: address.to_owned(), name: None };
    let joined = client.peer().ask(&target, request, CHANGE_WITHIN).await?;
    context.out.print(&NodeJoined { joined, address, next_step: next });
    Ok(())
}

async fn transfer(context: &Context, client: &Client, node: &str) -> Result<(), Failure> {
    let layout = client.layout().await?;
    let found = resolve::cluster::node(&layout, node)?;
    let status = client.admin().status().await;
    // Only the leader can hand leadership over; whoever else is asked may not know where it is.
    let leader = status.nodes.iter().find(|view| view.name.is_some() && view.name == status.leader);
    let request = TransferLeader { to: found.id };
    match leader {
        Some(view) => {
            let target = Target { address: view.address.clone(), name: view.name.clone() };
            client.peer().ask(&target, request, CHANGE_WITHIN).await?
        }
        None => client.coordinator().ask(request).await?,
    };
    context.out.print(&TransferRequested { to: found });
    Ok(())
}

/// A node that has created or joined a cluster.
struct NodeJoined<'a> {
    joined: Joined,
    address: &'a str,
    /// Advice for the operator, which can be empty.
    next_step: &'a str,
}

impl Report for NodeJoined<'_> {
    fn json(&self) -> Value {
        let Joined { node, cluster, incarnation } = &self.joined;
        json!({
            "node": node.0, "cluster": cluster.to_string(), "incarnation": incarnation.to_string(),
            "address": self.address,
        })
    }

    fn text(&self) -> String {
        let text = format!("{} is now node {} of cluster {}.", self.address, self.joined.node, self.joined.cluster);
        if self.next_step.is_empty() { text } else { format!("{text}\n{}", self.next_step) }
    }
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
        format!("Requested a leadership transfer to {}. Check the result with `pacsvault status`.", self.to.name)
    }
}
