//! Holds, retention and revocations in simulated clusters, while nodes crash, links break and wall clocks leap.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_catalog::audit;
use pacsvault_chaos::{
    checks::work::Work, clients::Client, cluster::Cluster, exec::Sim, faults::Nemesis, scenario::Fault,
};
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader};
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{Extent, ObjectKey, VersionNumber},
    policy::Policy,
    wire::v1,
};

const SEEDS: u64 = 16;
const FAULTS_FOR: Duration = Duration::from_secs(40);
const HEALED_AFTER: Duration = Duration::from_secs(30);
const OFFLINE_S: u32 = 8;
const YEAR_MILLIS: i64 = 366 * 86_400_000;

/// Mammograms stay for a year. There is no trash: what gets past `apply` is swept.
fn policy(version: u64, blocked: Vec<String>) -> v1::Policy {
    let rule =
        v1::RetentionRule { name: "mg".into(), when: vec!["Modality=MG".into()], years: Some(1), ..Default::default() };
    let tenants = vec![v1::TenantPolicy {
        name: "main".into(),
        trash_retention_s: Some(0),
        retention_rules: vec![rule],
        ..Default::default()
    }];
    v1::Policy { version, blocked, tenants, max_staleness_s: Some(OFFLINE_S), ..Policy::first().message().clone() }
}

async fn put(client: &Coordinator, number: u64, modality: &str) -> Option<ObjectKey> {
    let key: ObjectKey = format!("main/1.2.{number}/1.3/1.4.{number}").parse().expect("a key");
    let mut header = PutHeader::new(key.clone(), "application/dicom");
    header.attributes = vec![Attribute { tag: 0x0008_0060, value: modality.into() }];
    // Some simulated clients lose messages of their own.
    for _ in 0..5 {
        if client.put(header.clone(), key.to_string().into()).await.is_ok() {
            return Some(key);
        }
    }
    None
}

async fn reads(client: &Coordinator, key: &ObjectKey) -> bool {
    let Ok(download) = client.get(GetQuery::whole(key.clone())).await else { return false };
    download.bytes().await.is_ok_and(|bytes| bytes == key.to_string())
}

async fn deletes(client: &Coordinator, key: &ObjectKey) -> bool {
    client.delete(key.clone(), Some(VersionNumber(1))).await.is_ok()
}

async fn play(sim: Sim, cluster: Arc<Cluster>) {
    let (faults, work) = (Nemesis::new(&cluster), Work::new(cluster.clone()));
    crate::support::found(&cluster, policy(0, Vec::new())).await;
    let clients = [0, 1].map(|site| Client::new(&work, site));
    let [curator, thief] = clients.each_ref().map(Client::coordinator);
    let (first, free) = (put(&curator, 0, "MG").await.expect("stored"), put(&curator, 1, "CT").await.expect("stored"));
    assert!(reads(&thief, &first).await);
    let (until, mut kept, mut read) = (sim.now() + FAULTS_FOR, vec![first.clone()], BTreeSet::new());
    let curating = async {
        for number in (2..).take_while(|_| sim.now() < until) {
            sim.wait(Duration::from_millis(200)).await;
            let Some(key) = put(&curator, number, if number % 2 == 0 { "MG" } else { "CT" }).await else { continue };
            let extent = Extent::of(&key).to_string();
            read.extend(reads(&curator, &key).await.then(|| extent.clone()));
            let hold = v1::PlaceHoldRequest { scope: extent, name: "case".into(), reason: String::new() };
            if number % 2 == 0 || curator.ask(Box::new(hold)).await.is_ok() {
                kept.push(key);
            }
            for key in [&kept[kept.len() - 1], &kept[kept.len() / 2]] {
                assert!(!deletes(&curator, key).await, "{key} was deleted");
            }
        }
    };
    let revoking = async {
        sim.wait(FAULTS_FOR / 3).await;
        crate::support::set_policy(&cluster, policy(1, vec![clients[1].principal().to_string()])).await;
        let everywhere = sim.now() + Duration::from_secs(u64::from(OFFLINE_S) + 1);
        assert!(put(&thief, 1 << 40, "CT").await.is_none(), "who is revoked has stored");
        while sim.now() < until.max(everywhere) {
            sim.wait(Duration::from_millis(500)).await;
            assert!(sim.now() < everywhere || !reads(&thief, &first).await, "who is revoked has read");
        }
    };
    let healing = async {
        faults.clone().run(until).await;
        faults.heal();
    };
    futures::join!(curating, revoking, healing);
    sim.wait(HEALED_AFTER).await;

    let view = cluster.newest().expect("a replica").view();
    for extent in read {
        let (records, _) = audit::page(view.as_ref(), extent.parse().ok().as_ref(), 0..u64::MAX).expect("a log");
        assert!(["store", "read"].iter().all(|action| records.iter().any(|it| it.0.action == *action)), "{records:?}");
    }
    (0..cluster.count()).for_each(|at| cluster.set_wall(at, 30 * YEAR_MILLIS));
    sim.wait(HEALED_AFTER).await;
    assert!(deletes(&curator, &free).await, "what nothing keeps can be deleted");
    for key in &kept {
        assert!(!deletes(&curator, key).await && reads(&curator, key).await, "{key} is gone");
    }
}

#[test]
fn under_faults_what_is_kept_stays_reads_are_recorded_and_the_revoked_stay_out() {
    let faults = [
        Fault::Crash,
        Fault::PowerLoss,
        Fault::SitePowerLoss,
        Fault::IsolateSite,
        Fault::Bridge,
        Fault::ClockJump,
        Fault::ClockAstray,
    ];
    crate::support::each_seed(SEEDS, &faults, play);
}
