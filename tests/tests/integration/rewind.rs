//! Attacks a cluster with stolen credentials and from compromised hosts, and then follows
//! `docs/runbooks/rewind.md` exactly as it is written. The steps are in `tests/tools/rewind.sh`.

use std::fs;

use anyhow::{Context, ensure};
use pacsvault_model::{
    catalog::{
        Outcome,
        command::GovernanceCommand,
        identity::{IdentityChange, IdentityCommand, InstanceRejection},
    },
    ids::ObjectKey,
    origin::{Origin, RequestId},
    wire::{Proposal, v1::RejectionReason},
};
use pacsvault_ports::peer::{Peer, Reply, Request, Target};
use pacsvault_testkit::{
    Operator, TestCluster, WAIT_TIMEOUT,
    cluster::load_credentials,
    runbook::{run_script, runbook_blocks, start_with_simulated_hosts},
};
use pacsvault_transport::TonicPeer;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tools/rewind.sh");

fn run_step(cluster: &mut TestCluster, step: &str) -> anyhow::Result<()> {
    run_script(cluster, step, &format!("source '{SCRIPT}'; {step}"), &[])
}

/// Uses a gateway's certificate to declare that the image in the file `victim` is a rejection note.
fn forge_rejection_note(cluster: &TestCluster) -> anyhow::Result<()> {
    let key: ObjectKey = fs::read_to_string(cluster.processes.dir.join("victim"))?
        .trim()
        .parse()?;
    let instance = key.instance().context("an instance")?;
    let command = GovernanceCommand::Identity(IdentityCommand {
        tenant: key.tenant.clone(),
        kind: IdentityChange::Reject(InstanceRejection {
            study: key.study().context("a study")?.clone(),
            instances: vec!["1.2.3".parse()?],
            reason: RejectionReason::PatientSafety,
            note: Some(instance.clone()),
        }),
    });
    let origin = Origin::new("gateway/east".parse()?, RequestId::new(1));
    let request = Request::Propose(Proposal::new(origin, vec![command.into()]));
    let credentials = load_credentials(&cluster.processes.pki_dir(), "gateway-east")?;
    let target = Target {
        address: cluster.node(&cluster.leader()?.1).address.clone(),
        name: None,
    };
    let call = async {
        TonicPeer::new(credentials)
            .call(&target, request, WAIT_TIMEOUT)
            .await
    };
    let reply = cluster.runtime.block_on(call)?;
    ensure!(
        matches!(&reply, Reply::Propose(outcomes) if outcomes[..] == [Outcome::Done]),
        "{reply:?}"
    );
    Ok(())
}

#[test]
fn rewind_runbook_undoes_insider_attacks() -> anyhow::Result<()> {
    // The cluster starts with five nodes, so that the witness becomes a voter.
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.add_node("a")?;
    let witness = cluster.processes.add_node("w")?;
    cluster.processes.node_mut(&witness).disks.clear();
    for (number, block) in (1..).zip(runbook_blocks("rewind")?) {
        fs::write(cluster.processes.dir.join(format!("block-{number}")), block)?;
    }
    start_with_simulated_hosts(cluster)?.run(|cluster| {
        for site in ["b", "c"] {
            let name = cluster.processes.add_node(site)?;
            cluster.processes.start(|node| node.name == name)?;
        }
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        run_step(cluster, "populate")?;
        forge_rejection_note(cluster)?;
        for step in ["attack", "follow_runbook", "verify"] {
            run_step(cluster, step)?;
        }
        let status = cluster.node_status("a1")?;
        let witness = cluster.member_id(&witness)?;
        ensure!(
            !status.voters.contains(&witness) && !status.learners.contains(&witness),
            "the catalog must not be replicated to a compromised node: {status:?}"
        );
        Ok(())
    })
}
