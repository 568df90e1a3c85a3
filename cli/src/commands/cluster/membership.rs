//! The `cluster init`, `cluster join` and `cluster transfer-leader` commands.

use std::time::Duration;

use pacsvault_admin::discovery::{self, Discovery, Inconclusive};
use pacsvault_cli_args::Membership;
use pacsvault_client::{Client, config::check_endpoint};
use pacsvault_model::layout::{
    Node, Profile,
    plan::{check_achievable, defaults_for},
};
use pacsvault_ports::peer::{
    Call, ErrorCode, InitCluster, JoinResult, JoinVia, PeerExt, Target, TransferLeader,
};
use pacsvault_runtime::wall_now;
use serde_json::{Value, json};

use super::plan;
use crate::{
    commands::shared::{keyring, write_outage},
    context::Context,
    failure::Failure,
    output::{Report, eprint_line, report_done},
    resolve,
};

/// The timeout for a membership change. A join replicates a snapshot of the entire catalog before
/// it returns.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(context: &Context, command: Membership) -> Result<(), Failure> {
    let client = context.connect()?;
    match command {
        Membership::Init {
            sites,
            witness,
            profiles,
            allow_write_outage,
            first_node: node,
            development_policy,
            if_not_exists,
            timeout,
        } => {
            let address = node.unwrap_or_else(|| client.config().endpoints[0].clone());
            let profiles = validate_profiles(
                &sites,
                witness,
                profiles.into_iter().map(|profile| profile.0).collect(),
                allow_write_outage,
            )?;
            let already_initialized =
                "The cluster is already initialized. Run `pacsvault status` to see its state.";
            let print_waiting =
                |missing: &str| eprint_line(format!("waiting for all endpoints: {missing}"));
            if if_not_exists
                && discovery::wait(&client, &address, &[], timeout, print_waiting).await?
                    == Discovery::ClusterExists
            {
                return report_done(context.out, already_initialized);
            }
            keyring::warn_unless_shares_exported(client.config().keyring.as_deref());
            let access = if development_policy {
                "The development policy lets every certificate and every gateway client access \
                 data. Do not store patient data in this cluster."
            } else {
                "Only this certificate can administer the cluster, and no client can access data \
                 until you grant it roles with `pacsvault access grant`."
            };
            let next_step = format!(
                "Nodes that have `join` in their configuration join automatically. To add any \
                 other node, run `pacsvault cluster join ADDRESS --via {address}`.\n{access}"
            );
            let request = InitCluster {
                profiles,
                client_time: Some(wall_now()),
                development_policy,
            };
            match request_membership(context, &client, &address, request, &next_step).await {
                Err(failure) if if_not_exists && failure.code == ErrorCode::AlreadyMember => {
                    report_done(context.out, already_initialized)
                }
                result => result,
            }
        }
        Membership::Join { node, via } => {
            for seed in &via {
                check_endpoint(seed)?;
            }
            let seeds = via
                .into_iter()
                .map(|address| Target {
                    address,
                    name: None,
                })
                .collect();
            request_membership(context, &client, &node, JoinVia { seeds }, "").await
        }
        Membership::TransferLeader { node } => transfer_leader(context, &client, &node).await,
    }
}

impl From<Inconclusive> for Failure {
    fn from(error: Inconclusive) -> Self {
        Self::new(ErrorCode::Timeout, error.to_string())
            .with_hint("start these nodes, or list only running nodes in --endpoints")
    }
}

/// Returns the requested profiles, or the built-in profiles if none were requested. Fails if the
/// topology cannot meet a profile's durability target, so that the error is reported before the
/// cluster is initialized.
pub(super) fn validate_profiles(
    sites: &[u8],
    witness: bool,
    requested: Vec<Profile>,
    allow_write_outage: bool,
) -> Result<Vec<Profile>, Failure> {
    let topology = plan::build_topology(sites, witness)?;
    let profiles = if requested.is_empty() {
        defaults_for(&topology)
    } else {
        requested
    };
    if profiles.is_empty() {
        let text =
            "no built-in profile is available: redundancy requires at least two storage nodes";
        return Err(Failure::new(ErrorCode::TargetUnachievable, text)
            .with_hint("specify more nodes with --sites"));
    }
    for profile in &profiles {
        check_achievable(profile, &topology).map_err(|error| {
            Failure::new(ErrorCode::TargetUnachievable, error.to_string())
                .with_hint("use `pacsvault cluster plan` to compare profiles and topologies")
        })?;
        if !allow_write_outage {
            write_outage::check_profile(profile, &topology)?;
        }
    }
    Ok(profiles)
}

/// Sends an init or join request to the node at `address`, and prints its new membership.
async fn request_membership(
    context: &Context,
    client: &Client,
    address: &str,
    request: impl Call<Reply = JoinResult>,
    next_step: &str,
) -> Result<(), Failure> {
    check_endpoint(address)?;
    let target = Target {
        address: address.to_owned(),
        name: None,
    };
    let joined = client
        .peer()
        .invoke(&target, request, MEMBERSHIP_CHANGE_TIMEOUT)
        .await?;
    context.out.print(&NodeJoined {
        joined,
        address,
        next_step,
    });
    Ok(())
}

async fn transfer_leader(context: &Context, client: &Client, node: &str) -> Result<(), Failure> {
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
                .invoke(&target, request, MEMBERSHIP_CHANGE_TIMEOUT)
                .await?
        }
        None => client.coordinator().call(request).await?,
    };
    context.out.print(&TransferRequested { to: new_leader });
    Ok(())
}

/// A node that has created or joined a cluster.
struct NodeJoined<'a> {
    joined: JoinResult,
    address: &'a str,
    /// Advice for the operator, which can be empty.
    next_step: &'a str,
}

impl Report for NodeJoined<'_> {
    fn json(&self) -> Value {
        let JoinResult {
            node,
            cluster,
            incarnation,
        } = &self.joined;
        json!({
            "node": node.0, "cluster": cluster.to_string(), "incarnation": incarnation.to_string(),
            "address": self.address,
        })
    }

    fn text(&self) -> String {
        let text = format!(
            "{} is now node {} of cluster {}.",
            self.address, self.joined.node, self.joined.cluster
        );
        if self.next_step.is_empty() {
            text
        } else {
            format!("{text}\n{}", self.next_step)
        }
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
        format!(
            "Requested a leadership transfer to {}. Check the result with `pacsvault status`.",
            self.to.name
        )
    }
}
