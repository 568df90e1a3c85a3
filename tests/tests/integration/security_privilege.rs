//! Attacks with node certificates and with the operator role, and the policy of a new cluster.

use std::{process::Command as Process, time::Duration};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use pacsvault_harness::output;
use pacsvault_model::{
    catalog::{
        Command, CommitRecord,
        command::{GovernanceCommand, JoinNode},
        shares::Share,
    },
    ids::{Digest, Incarnation, LogIndex, ObjectKey, ShardIndex, StripeIndex, WriteId},
    layout::{NodeState, Roles, VolumeState},
    origin::{Origin, RequestId},
    shard::ShardId,
    wire::{Proposal, v1},
};
use pacsvault_ports::{
    peer::{
        ErrorCode, FindOutdated, Freshness, GetShard, Lookup, Peer, Reply, Request, RequestError,
        Target,
    },
    trace_context::{Actor, TraceContext},
};
use pacsvault_testkit::{
    TestCluster, WAIT_TIMEOUT, assertions::ensure_contains, cluster::load_credentials,
    operator::Operator,
};
use pacsvault_transport::TonicPeer;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The UID of the study that `pacsvault study generate --seed 1` creates.
const STUDY: &str = "2.25.7000000000001";
const DOCUMENT: &str = "main/1.2.3/@/note";
const PUT_DOCUMENT: &str = "object put admin.toml --study 1.2.3 --name note";

/// Runs the CLI in the cluster directory. The arguments are separated by spaces.
fn run(cluster: &TestCluster, mut command: Process, arguments: &str) -> anyhow::Result<String> {
    output(
        command
            .current_dir(&cluster.processes.dir)
            .args(arguments.split(' ')),
    )
}

fn admin(cluster: &TestCluster, arguments: &str) -> anyhow::Result<String> {
    run(cluster, cluster.processes.admin(), arguments)
}

/// Runs the CLI with the certificate `pki/<stem>.pem`, and lets the nodes use their own keys.
fn run_as(cluster: &TestCluster, stem: &str, arguments: &str) -> anyhow::Result<String> {
    let credentials = format!("--cert pki/{stem}.pem --key pki/{stem}.key --via-node");
    admin(cluster, &format!("{credentials} {arguments}"))
}

fn ensure_fails(result: anyhow::Result<String>, fragments: &[&str]) -> anyhow::Result<()> {
    match result {
        Ok(text) => bail!("the command succeeded: {text}"),
        Err(error) => ensure_contains(&format!("{error:#}"), fragments),
    }
}

fn ensure_denied(result: Result<Reply, RequestError>, fragment: &str) -> anyhow::Result<()> {
    match result {
        Ok(reply) => bail!("the request succeeded: {reply:?}"),
        Err(error) => {
            ensure!(error.code == ErrorCode::PermissionDenied, "{error:?}");
            ensure_contains(&error.message, &[fragment])
        }
    }
}

fn store_study(cluster: &TestCluster) -> anyhow::Result<()> {
    admin(cluster, "study generate study --slices 1 --seed 1")?;
    admin(cluster, "study put study --strict").map(drop)
}

fn store_document(cluster: &TestCluster) -> anyhow::Result<CommitRecord> {
    admin(cluster, &format!("{PUT_DOCUMENT} --strict"))?;
    let key: ObjectKey = DOCUMENT.parse()?;
    let client = cluster.client(false)?;
    Ok(cluster.runtime.block_on(client.lookup(&key, None))?.commit)
}

fn proposal(origin: &str, command: Command) -> anyhow::Result<Request> {
    let origin = Origin::new(origin.parse()?, RequestId::new(1));
    Ok(Request::Propose(Proposal::new(origin, [command])))
}

/// Sends requests with a stolen node certificate. It keeps its connections open.
struct Attacker(TonicPeer);

impl Attacker {
    fn new(cluster: &TestCluster, node: &str) -> anyhow::Result<Self> {
        let credentials = load_credentials(&cluster.processes.pki_dir(), &format!("node-{node}"))?;
        let _runtime = cluster.runtime.enter();
        Ok(Self(TonicPeer::new(credentials)))
    }

    /// Sends `request` to `node`, and claims to act for the administrator.
    fn call(
        &self,
        cluster: &TestCluster,
        node: &str,
        request: Request,
    ) -> Result<Reply, RequestError> {
        let target = Target {
            address: cluster.node(node).address.clone(),
            name: None,
        };
        let actor = Actor {
            principal: "operator/admin".parse().ok(),
            ..Actor::default()
        };
        let call = async { self.0.call(&target, request, CALL_TIMEOUT).await };
        let context = TraceContext::default().with_actor(Some(actor));
        cluster.runtime.block_on(context.attach(call))
    }
}

#[test]
fn node_certificate_cannot_read_or_destroy_data() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        store_study(cluster)?;
        let commit = store_document(cluster)?;
        node_certificate_cannot_read_phi(cluster, &commit).context("reading")?;
        node_certificate_cannot_destroy_data(cluster, &commit).context("destroying")
    })
}

/// The holder of a node certificate asks the nodes that have the keys to search and decrypt for it,
/// both under its own name and in the name of the administrator.
fn node_certificate_cannot_read_phi(
    cluster: &TestCluster,
    commit: &CommitRecord,
) -> anyhow::Result<()> {
    for arguments in [
        "find PHANTOM".to_owned(),
        "ls".to_owned(),
        format!("study get {STUDY} --out stolen"),
        format!("object get {DOCUMENT} --out stolen-note"),
        format!(
            "exchange share create {STUDY} --gateway https://example.org --recipient thief --purpose treatment"
        ),
        "security audit show".to_owned(),
        "access policy show".to_owned(),
    ] {
        let denial = ["PV-PERMISSION-DENIED", "node/c1 cannot"];
        ensure_fails(run_as(cluster, "node-c1", &arguments), &denial).context(arguments)?;
    }
    run_as(cluster, "node-c1", "health --wait")?;

    let attacker = Attacker::new(cluster, "c1")?;
    let lookup = Request::Lookup(Lookup {
        key: commit.key.clone(),
        version: None,
        freshness: Freshness::Linearizable,
    });
    // A node must not mistake its own certificate for one of its own components.
    for node in ["a1", "c1"] {
        ensure_denied(attacker.call(cluster, node, lookup.clone()), "node/c1")?;
    }
    let share = Share::try_from(v1::Share {
        scope: format!("main/{STUDY}"),
        digest: Bytes::copy_from_slice(&Digest::of(b"a chosen secret").0),
        duration_ms: 60_000,
        ..v1::Share::default()
    })?;
    let share = Command::from(GovernanceCommand::Share(Box::new(share)));
    let (_, leader) = cluster.leader()?;
    for origin in ["node/c1", "operator/admin"] {
        let request = proposal(origin, share.clone())?;
        ensure_denied(attacker.call(cluster, &leader, request), "cannot submit")?;
    }
    Ok(())
}

/// The holder of a member's certificate tries to delete an object, and to take the other volumes
/// out of service.
fn node_certificate_cannot_destroy_data(
    cluster: &TestCluster,
    commit: &CommitRecord,
) -> anyhow::Result<()> {
    let layout = cluster.layout()?;
    let (_, leader) = cluster.leader()?;
    let attacker = Attacker::new(cluster, "c1")?;
    let victim = layout
        .volumes
        .values()
        .find(|volume| layout.nodes[&volume.node].name.as_str() == "a1")
        .context("a1 has a volume")?;
    let commands = [
        Command::Delete {
            key: commit.key.clone(),
            version: None,
        },
        Command::SetVolumeState {
            volume: victim.id,
            state: VolumeState::Fenced,
        },
        Command::SetNodeState {
            node: victim.node,
            state: NodeState::Down,
        },
        Command::ReportCorruption {
            volume: victim.id,
            shards: Vec::new(),
        },
    ];
    for command in commands {
        for origin in ["node/c1", "node/a1", "operator/admin", "gateway/demo"] {
            let request = proposal(origin, command.clone())?;
            ensure_denied(attacker.call(cluster, &leader, request), "cannot submit")
                .with_context(|| format!("{origin}: {command:?}"))?;
        }
    }
    let mut foreign = commit.clone();
    foreign.key = "clinic/1.2/1.3/1.4".parse()?;
    let request = proposal("gateway/demo", Command::Commit(Box::new(foreign)))?;
    ensure_denied(attacker.call(cluster, &leader, request), "tenant clinic")?;
    admin(cluster, &format!("object get {DOCUMENT} --out copy")).map(drop)
}

/// A node is removed, and its thief keeps using its certificate: on a connection that was already
/// open, to join again, and after a replacement has taken the name.
#[test]
fn removal_revokes_the_node_certificate() -> anyhow::Result<()> {
    const NODE: &str = "c2";
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.add_node("c")?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        let first = Attacker::new(cluster, NODE)?;
        first.call(cluster, "a1", Request::Status)?;
        let id = cluster.member_id(NODE)?;
        cluster.processes.kill(|node| node.name == NODE)?;
        let removal = Command::SetNodeState {
            node: id,
            state: NodeState::Removed,
        };
        cluster.propose(&removal, WAIT_TIMEOUT)?;
        cluster.wait_until(WAIT_TIMEOUT, "the node to leave the Raft group", || {
            let status = cluster.node_status("a1")?;
            let layout = Request::GetLayout(Freshness::Linearizable);
            let is_current = cluster.call_node("a1", layout, CALL_TIMEOUT).is_ok();
            Ok(is_current && !status.voters.contains(&id))
        })?;
        ensure_revoked(cluster, &first)?;

        cluster.processes.wipe(NODE)?;
        cluster.processes.start(|node| node.name == NODE)?;
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        ensure!(
            cluster.member_id(NODE)? != id,
            "the replacement has a new ID"
        );
        ensure_revoked(cluster, &first)
    })
}

/// The removed node is the leader, and it keeps running. Its revocation must not leave the cluster
/// without a leader.
#[test]
fn cluster_stays_available_after_removal_of_its_leader() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.add_node("a")?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        admin(cluster, "cluster transfer-leader a1")?;
        let id = cluster.member_id("a1")?;
        let removal = Command::SetNodeState {
            node: id,
            state: NodeState::Removed,
        };
        cluster.propose(&removal, WAIT_TIMEOUT)?;
        cluster.wait_until(WAIT_TIMEOUT, "the node to leave the Raft group", || {
            let status = cluster.node_status("b1")?;
            Ok(status.leader.is_some_and(|leader| leader != id) && !status.voters.contains(&id))
        })?;
        admin(cluster, PUT_DOCUMENT)?;
        admin(cluster, &format!("object get {DOCUMENT} --out copy")).map(drop)
    })
}

/// Checks that the certificate of node `c2` that `attacker` holds is denied everything that it
/// could do as a member.
fn ensure_revoked(cluster: &TestCluster, attacker: &Attacker) -> anyhow::Result<()> {
    let layout = cluster.layout()?;
    let volume = *layout.volumes.keys().next().context("a volume")?;
    let join = JoinNode {
        name: "c2".parse()?,
        incarnation: Incarnation([9; 16]),
        site: "c".parse()?,
        address: "127.0.0.1:1".to_owned(),
        roles: Roles {
            storage: false,
            voter: true,
            object_store: false,
        },
        volumes: Vec::new(),
        version: layout.cluster_version,
        key: Some(Digest::of(b"another key")),
    };
    let get_shard = GetShard {
        volume,
        id: ShardId {
            write_id: WriteId([1; 16]),
            stripe: StripeIndex(0),
            shard: ShardIndex(0),
        },
        offset_bytes: 0,
        len_bytes: 1,
        background: false,
        relay: false,
        permit: Bytes::new(),
    };
    for request in [
        Request::Status,
        Request::Health,
        Request::ReadIndex,
        Request::GetLayout(Freshness::AtLeast(LogIndex(0))),
        Request::GetShard(get_shard),
        Request::Raft(Bytes::new()),
        Request::SnapshotFiles(v1::SnapshotFilesRequest::default()),
        Request::Join(join.clone()),
        proposal("node/c2", Command::JoinNode(join))?,
    ] {
        let method = request.method();
        let Err(error) = attacker.call(cluster, "a1", request) else {
            bail!("{method:?} succeeded");
        };
        ensure_contains(&error.message, &["revoked its certificate"])
            .with_context(|| format!("{method:?}"))?;
    }
    Ok(())
}

/// A holder of the operator role tries to read a study, to grant itself a role, and to derive the
/// patient's dates from retention dates.
#[test]
fn operator_role_cannot_reach_phi() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let pki = cluster.processes.pki_dir();
        cluster.processes.issue_certificate(&pki, "operator", "ops")?;
        let all_roles = "reader writer curator auditor operator access-admin --all-tenants";
        for arguments in [
            format!("access grant operator/admin {all_roles} --unattended"),
            format!("access revoke operator/* {all_roles}"),
            "access grant operator/ops operator --all-tenants --unattended".to_owned(),
            "retention add adults --until-age 140 --yes".to_owned(),
        ] {
            admin(cluster, &arguments)?;
        }
        store_study(cluster)?;
        let operator = |arguments: &str| run_as(cluster, "operator-ops", arguments);
        operator("health --wait")?;
        for arguments in [
            "find PHANTOM".to_owned(),
            format!("study get {STUDY} --out stolen"),
            format!("exchange share create {STUDY} --gateway https://example.org --recipient thief --purpose treatment"),
            "security audit show".to_owned(),
            "access grant operator/ops reader".to_owned(),
            "access key create thief".to_owned(),
        ] {
            ensure_fails(operator(&arguments), &["PV-PERMISSION-DENIED"]).context(arguments)?;
        }
        // The records to rewrap contain encrypted patient attributes and the names of objects.
        let credentials = load_credentials(&pki, "operator-ops")?;
        let target = Target {
            address: cluster.node("a1").address.clone(),
            name: None,
        };
        let request = Request::Outdated(FindOutdated {
            current_generation: 2,
            page_token: Vec::new(),
        });
        let reply = cluster.runtime.block_on(async {
            let peer = TonicPeer::new(credentials);
            peer.call(&target, request, CALL_TIMEOUT).await
        });
        ensure_denied(reply, "cannot rewrap keys")?;
        let explain = format!("explain {STUDY}");
        ensure_contains(&admin(cluster, &explain)?, &["adults"])?;
        let text = operator(&explain)?;
        ensure!(!text.contains("adults"), "{text}");
        Ok(())
    })
}

/// A cluster is created as in the installation guide. Certificates and gateway clients that have
/// not been granted a role try to use it.
#[test]
fn new_cluster_denies_by_default() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.create_options = "--sites=1,1,1";
    cluster.processes.start(|_| true)?;
    cluster.run(|cluster| {
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        let policy = admin(cluster, "access policy show")?;
        ensure!(policy.matches("[[grants]]").count() == 1, "{policy}");
        let pki = cluster.processes.pki_dir();
        cluster
            .processes
            .issue_certificate(&pki, "operator", "other")?;
        for (stem, arguments) in [
            ("operator-other", "access policy show"),
            ("operator-admin", "ls"),
            ("gateway-demo", PUT_DOCUMENT),
            ("gateway-demo", "ls"),
        ] {
            let Err(error) = run_as(cluster, stem, arguments) else {
                bail!("{stem} can run `{arguments}` without a grant");
            };
            let error = format!("{error:#}");
            let remedy = error
                .split_once("can run `pacsvault ")
                .and_then(|(_, rest)| rest.split_once('`'))
                .with_context(|| error.clone())?;
            admin(cluster, remedy.0)?;
            run_as(cluster, stem, arguments)?;
        }
        Ok(())
    })
}
