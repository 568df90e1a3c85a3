//! `cluster`: making one, letting nodes in, moving leadership.

use std::time::Duration;

use pacsvault_client::{Client, config::check_endpoint, status::ClusterView};
use pacsvault_model::{
    ids::VolumeId,
    layout::{
        Profile, VolumeState,
        plan::{check_possible, defaults_for},
    },
};
use pacsvault_ports::peer::{
    Call, ErrorCode, Freshness, InitCluster, JoinVia, Joined, PeerExt, Target, TransferLeader,
};
use pacsvault_runtime::wall_now;
use serde_json::json;

use super::{
    Context,
    args::Membership,
    failure::Failure,
    found::{self, Found},
    keys, names,
    output::remark,
    plan,
};

/// How long a change of membership may take: a join replicates the whole catalog's snapshot before it is answered.
const CHANGE_WITHIN: Duration = Duration::from_secs(60);

/// How long a volume that returns is waited for. Its node looks every five seconds, and the leader wants it steady for some more.
const RETURN_WITHIN: Duration = Duration::from_secs(60);
/// Pause between two looks at it.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Administers.
pub async fn run(context: &Context, command: Membership) -> Result<(), Failure> {
    let client = context.connect()?;
    match command {
        Membership::Init { sites, witness, profiles, node, once, within } => {
            let address = node.unwrap_or_else(|| client.config().endpoints[0].clone());
            let profiles = possible_profiles(&sites, witness, profiles.into_iter().map(|profile| profile.0).collect())?;
            let there = "The cluster is already initialized. Run `pacsvault status` to see its state.";
            if once && found::wait(&client, &address, within).await? == Found::Cluster {
                done(context, there);
                return Ok(());
            }
            keys::remind(client.config().keyring.as_deref());
            let next = format!(
                "Nodes that have `join` in their configuration join automatically. To add any other node, run \
                 `pacsvault cluster join ADDRESS --via {address}`."
            );
            let request = InitCluster { profiles, asked_at: Some(wall_now()) };
            match member(context, &client, &address, request, &next).await {
                Err(failure) if once && failure.code == ErrorCode::AlreadyMember => {
                    done(context, there);
                    Ok(())
                }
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

/// Takes a volume out of service.
pub async fn fence(context: &Context, client: &Client, volume: VolumeId) -> Result<(), Failure> {
    client.fence_volume(volume).await?;
    let text = "Fenced the volume. Its shards are being moved to other volumes. Repair may still read from the disk, \
                so keep it attached until `pacsvault repair status` shows that repair is idle and nothing is waiting.";
    done(context, text);
    Ok(())
}

/// Lets a volume return and waits for its node's judgement.
pub async fn unfence(context: &Context, client: &Client, volume: VolumeId) -> Result<(), Failure> {
    let said = |view: &ClusterView| {
        let volumes = view.nodes.iter().filter_map(|node| node.answer.as_ref().ok()).flat_map(|status| &status.volumes);
        volumes.filter(|one| one.volume == volume).map(|one| one.reason.clone()).next()
    };
    if said(&client.status().await).is_none() {
        let text = format!("cannot unfence volume {volume}: no reachable node serves it");
        return Err(
            Failure::failed(ErrorCode::UnknownVolume, text).hint("mount its disk and start its node, then try again")
        );
    }
    client.unfence_volume(volume).await?;
    let began = std::time::Instant::now();
    while began.elapsed() < RETURN_WITHIN {
        let layout = client.coordinator().ask(Freshness::Linearizable).await?;
        match layout.volumes.get(&volume).map(|known| known.state) {
            Some(VolumeState::Up | VolumeState::ReadOnly) => {
                done(context, "Unfenced the volume. It is back in service, and its shards are available again.");
                return Ok(());
            }
            // Its node has found out what it had to say.
            Some(VolumeState::Fenced) => {
                let why = said(&client.status().await).unwrap_or_default();
                let text = format!("volume {volume} was fenced again by its node: {why}");
                let hint =
                    "restart the node so that it reopens the volume; if the volume fails again, replace its disk";
                return Err(Failure::failed(ErrorCode::VolumeFenced, text).hint(hint));
            }
            Some(VolumeState::Away) | None => tokio::time::sleep(LOOK_EVERY).await,
        }
    }
    done(context, "Unfenced the volume. Its node is still verifying it; `pacsvault status` shows when it is up.");
    Ok(())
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

fn done(context: &Context, words: &str) {
    context.out.either(&json!({"done": true}), || words.to_owned());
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
    let Joined { node, cluster, incarnation } = client.peer().ask(&target, request, CHANGE_WITHIN).await?;
    let value = json!({
        "node": node.0, "cluster": cluster.to_string(), "incarnation": incarnation.to_string(), "address": address,
    });
    context.out.either(&value, || {
        let text = format!("{address} is now node {node} of cluster {cluster}.");
        if next.is_empty() { text } else { format!("{text}\n{next}") }
    });
    Ok(())
}

pub async fn ok_to_stop(context: &Context, client: &Client, node: &str, wait: Duration) -> Result<(), Failure> {
    let layout = client.layout().await?;
    let name = &names::node(&layout, node)?.name;
    client.ok_to_stop(name, wait, |why| remark(format!("not yet safe to stop: {why}"))).await?;
    let value = json!({"node": name.as_str(), "ok_to_stop": true});
    context.out.either(&value, || format!("It is safe to stop {name}. Do not stop another node until it is back."));
    Ok(())
}

async fn transfer(context: &Context, client: &Client, node: &str) -> Result<(), Failure> {
    let layout = client.layout().await?;
    let found = names::node(&layout, node)?;
    let status = client.status().await;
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
    let value = json!({"to": found.name.as_str(), "node": found.id.0});
    context.out.either(&value, || {
        format!("Requested a leadership transfer to {}. Check the result with `pacsvault status`.", found.name)
    });
    Ok(())
}
