//! Tests legal holds, retention and revocation in simulated clusters with node crashes, partitions
//! and clock jumps.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_catalog::audit;
use pacsvault_chaos::{
    checks::workload::Workload,
    clients::Client,
    cluster::Cluster,
    exec::{ProcessId, Sim},
    faults::Nemesis,
    scenario::{Fault, Scenario},
};
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader};
use pacsvault_model::{
    catalog::command::{Attribute, GovernanceCommand},
    ids::{ObjectKey, ObjectScope, ShardIndex, StripeIndex, VersionNumber, VolumeId, WriteId},
    origin::{Origin, Principal, RequestId},
    policy::Policy,
    shard::ShardId,
    wire::{Proposal, v1},
};
use pacsvault_ports::peer::{ErrorCode, GetShard, Peer, Request};

const FAULT_DURATION: Duration = Duration::from_secs(40);
const HEALING_TIME: Duration = Duration::from_secs(30);
const MAX_STALENESS_S: u32 = 8;
const YEAR_MILLIS: i64 = 366 * 86_400_000;

/// Returns a policy that retains mammograms for a year. The trash is disabled, so any delete that
/// the catalog accepts destroys the data.
fn policy(version: u64, blocked: Vec<String>) -> v1::Policy {
    let rule = v1::RetentionRule {
        name: "mg".into(),
        when: vec!["Modality=MG".into()],
        years: Some(1),
        ..Default::default()
    };
    let tenants = vec![v1::TenantPolicy {
        name: "main".into(),
        trash_retention_s: Some(0),
        retention_rules: vec![rule],
        ..Default::default()
    }];
    v1::Policy {
        version,
        blocked,
        tenants,
        max_staleness_s: Some(MAX_STALENESS_S),
        ..Policy::development().message().clone()
    }
}

async fn put(client: &Coordinator, number: u64, modality: &str) -> Option<ObjectKey> {
    let key: ObjectKey = format!("main/1.2.{number}/1.3/1.4.{number}")
        .parse()
        .expect("the key is valid");
    let mut header = PutHeader::new(key.clone(), "application/dicom");
    header.attributes = vec![Attribute {
        tag: 0x0008_0060,
        value: modality.into(),
    }];
    // Some simulated clients deliberately drop some of their own requests, so retry.
    for _ in 0..5 {
        if client
            .put(header.clone(), key.to_string().into())
            .await
            .is_ok()
        {
            return Some(key);
        }
    }
    None
}

async fn can_read(client: &Coordinator, key: &ObjectKey) -> bool {
    let Ok(download) = client.get(GetQuery::whole(key.clone())).await else {
        return false;
    };
    download
        .bytes()
        .await
        .is_ok_and(|bytes| bytes == key.to_string())
}

async fn try_delete(client: &Coordinator, key: &ObjectKey) -> bool {
    client
        .delete(key.clone(), Some(VersionNumber(1)))
        .await
        .is_ok()
}

async fn run_scenario(sim: Sim, cluster: Arc<Cluster>) {
    let nemesis = Nemesis::new(&cluster);
    let workload = Workload::new(cluster.clone());
    crate::support::init_cluster(&cluster, policy(0, Vec::new())).await;
    let clients = [0, 1].map(|site| Client::new(&workload, site));
    let [curator, revoked_client] = clients.each_ref().map(Client::coordinator);
    let first_key = put(&curator, 0, "MG").await.expect("the object is stored");
    let unprotected = put(&curator, 1, "CT").await.expect("the object is stored");
    assert!(can_read(&revoked_client, &first_key).await);
    let until = sim.now() + FAULT_DURATION;
    let mut protected = vec![first_key.clone()];
    let mut read_scopes = BTreeSet::new();
    let protect_objects = async {
        for number in (2..).take_while(|_| sim.now() < until) {
            sim.wait(Duration::from_millis(200)).await;
            let Some(key) = put(&curator, number, if number % 2 == 0 { "MG" } else { "CT" }).await
            else {
                continue;
            };
            let scope = ObjectScope::containing(&key).to_string();
            read_scopes.extend(can_read(&curator, &key).await.then(|| scope.clone()));
            let hold = v1::PlaceHoldRequest {
                scope,
                name: "case".into(),
                ..v1::PlaceHoldRequest::default()
            };
            if number % 2 == 0 || curator.call(Box::new(hold)).await.is_ok() {
                protected.push(key);
            }
            for key in [
                &protected[protected.len() - 1],
                &protected[protected.len() / 2],
            ] {
                assert!(!try_delete(&curator, key).await, "{key} was deleted");
            }
        }
    };
    let revoke_client = async {
        sim.wait(FAULT_DURATION / 3).await;
        crate::support::set_policy(
            &cluster,
            policy(1, vec![clients[1].principal().to_string()]),
        )
        .await;
        let revoked_everywhere_at = sim.now() + Duration::from_secs(u64::from(MAX_STALENESS_S) + 1);
        assert!(
            put(&revoked_client, 1 << 40, "CT").await.is_none(),
            "a revoked client stored an object"
        );
        while sim.now() < until.max(revoked_everywhere_at) {
            sim.wait(Duration::from_millis(500)).await;
            assert!(
                sim.now() < revoked_everywhere_at || !can_read(&revoked_client, &first_key).await,
                "a revoked client read an object"
            );
        }
    };
    let inject_and_heal = async {
        nemesis.clone().run(until).await;
        nemesis.heal();
    };
    futures::join!(protect_objects, revoke_client, inject_and_heal);
    sim.wait(HEALING_TIME).await;

    let view = cluster
        .newest_replica()
        .expect("a replica is running")
        .view();
    for scope in read_scopes {
        let (records, _) = audit::page(view.as_ref(), scope.parse().ok().as_ref(), 0..u64::MAX)
            .expect("the audit log is readable");
        assert!(
            ["store", "read"]
                .iter()
                .all(|action| records.iter().any(|record| record.0.action == *action)),
            "{records:?}"
        );
    }
    cluster.advance_clocks(30 * YEAR_MILLIS).await;
    sim.wait(HEALING_TIME).await;
    assert!(
        try_delete(&curator, &unprotected).await,
        "an unprotected object must be deletable"
    );
    for key in &protected {
        assert!(
            !try_delete(&curator, key).await && can_read(&curator, key).await,
            "{key} was deleted or is unreadable"
        );
    }
}

#[test]
fn governance_controls_are_enforced_under_faults() {
    let fault_kinds = [
        Fault::Crash,
        Fault::PowerLoss,
        Fault::SitePowerLoss,
        Fault::IsolateSite,
        Fault::Bridge,
        Fault::ClockJump,
        Fault::LargeClockError,
    ];
    for seed in 0..crate::support::seed_count(3, 256) {
        crate::support::run_with_faults(seed, &fault_kinds, run_scenario);
    }
}

#[test]
fn witness_has_no_access_to_shards_or_client_commands() {
    let seed = (0..1_000)
        .find(|seed| Scenario::draw(*seed).witness)
        .expect("some seed has a witness");
    crate::support::run_with_faults(seed, &[], |sim, cluster| async move {
        crate::support::init_cluster(&cluster, policy(0, Vec::new())).await;
        sim.wait(HEALING_TIME).await;
        let witness = cluster.machine_count() - 1;
        let leader = crate::support::leader(&cluster).expect("there is a leader");
        let host = cluster.machines()[witness].host;
        let name = cluster.machines()[witness].name.clone();
        let stolen: Arc<dyn Peer> =
            cluster
                .net
                .peer(host, ProcessId::HARNESS, Principal::Node(name.clone()));
        let study: ObjectScope = "main/1.2".parse().expect("the scope is valid");
        let propose = |command: GovernanceCommand| {
            let origin = Origin::new(Principal::Operator("operator".into()), RequestId::new(1));
            Request::Propose(Proposal::new(origin, [command.into()]))
        };
        let restore = propose(GovernanceCommand::Restore(study.clone()));
        let read = |permit: &str| {
            Request::GetShard(GetShard {
                volume: VolumeId([1; 16]),
                id: ShardId {
                    write_id: WriteId([1; 16]),
                    stripe: StripeIndex(0),
                    shard: ShardIndex(0),
                },
                offset_bytes: 0,
                len_bytes: 1,
                background: false,
                relay: false,
                permit: permit.to_owned().into(),
            })
        };
        let error_of = |peer: Arc<dyn Peer>, machine, request| {
            let call = peer.call(&cluster.target(machine), request, Duration::from_secs(5));
            async { call.await.err().map(|error| error.code) }
        };
        assert_eq!(
            error_of(stolen.clone(), leader, read("sim")).await,
            Some(ErrorCode::UnknownVolume)
        );
        for request in [read(""), read(name.as_str()), restore.clone()] {
            assert_eq!(
                error_of(stolen.clone(), leader, request).await,
                Some(ErrorCode::PermissionDenied)
            );
        }
        let redirect = Some(ErrorCode::NotLeader);
        assert_eq!(
            error_of(cluster.operator(), witness, restore.clone()).await,
            redirect
        );

        let [from, to] = [leader, witness].map(|index| cluster.replica(index).expect("it runs"));
        from.transfer_leader(to.status().node)
            .await
            .expect("the witness takes over");
        sim.wait(Duration::from_secs(1)).await;
        let purge = propose(GovernanceCommand::Purge(study));
        assert_eq!(error_of(cluster.operator(), witness, purge).await, redirect);
        assert_eq!(error_of(cluster.operator(), witness, restore).await, None);
    });
}
