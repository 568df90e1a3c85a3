//! Tests of re-encoding a study to its assigned profile, with six healers that share one catalog.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{sync::Arc, time::Duration};

use pacsvault_catalog::objects;
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome},
    ids::{ProfileName, VersionNumber},
    layout::{DurabilityTarget, Failures, Profile, profile::Code},
};
use pacsvault_repair::Healer;

use crate::support::{TEST_TIMEOUT, TestCluster, catalog, volume, wait_until};

fn hot_profile() -> Profile {
    Profile {
        name: "hot".parse().unwrap(),
        code: Code::new(2, 4).unwrap(),
        durability_target: DurabilityTarget::single(Failures { sites: 2, nodes: 0 }),
        ..catalog::profile()
    }
}

fn apply_command(cluster: &TestCluster, command: Command) {
    let time = cluster.catalog().machine.time().0;
    let outcome = cluster.catalog().apply_one(time, command);
    assert_eq!(outcome, Outcome::Done);
}

fn assign_profile(cluster: &TestCluster, profile: Option<ProfileName>) {
    let tenant = "main".parse().unwrap();
    let study = "1.2".parse().unwrap();
    apply_command(
        cluster,
        Command::SetStudyProfile {
            tenant,
            study,
            profile,
        },
    );
}

/// Returns a cluster that has the profile `hot` in addition to the default profile.
fn cluster_with_hot_profile() -> Arc<TestCluster> {
    let cluster = TestCluster::new(true);
    apply_command(
        &cluster,
        Command::SetProfile {
            profile: hot_profile(),
            make_default: false,
        },
    );
    cluster
}

/// Returns the live versions of key `number`, oldest first.
fn versions(cluster: &TestCluster, number: u64) -> Vec<CommittedVersion> {
    let key = catalog::key(&format!("main/1.2/1.3/1.4.{number}"));
    let state = &cluster.catalog().state;
    let lookup = |version| objects::lookup(state, &key, Some(VersionNumber(version))).unwrap();
    (1..=4).filter_map(lookup).collect()
}

/// Counts the fully redundant versions of keys 1 to `last` that have the name and erasure code of
/// `profile`.
fn count_in_profile(cluster: &TestCluster, last: u64, profile: &Profile) -> usize {
    let matches = |version: &CommittedVersion| {
        let has_profile =
            version.commit.profile == profile.name && version.commit.code == profile.code;
        has_profile && cluster.is_fully_redundant(version.commit.write_id)
    };
    (1..=last)
        .flat_map(|number| versions(cluster, number))
        .filter(matches)
        .count()
}

async fn delay_reasons(healer: &Healer) -> Vec<String> {
    let polling = async {
        loop {
            match healer.health().report().await {
                Ok(health) => return health.blocked_reasons,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, polling)
        .await
        .expect("a health report arrives in time")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_live_versions_are_reencoded_to_assigned_profile() {
    let cluster = cluster_with_hot_profile();
    for number in 1..=20 {
        cluster.store(number, catalog::ALL);
    }
    let older = cluster.store_under_key(30, 31, catalog::ALL);
    let newer = cluster.store_under_key(30, 32, catalog::ALL);
    let before = versions(&cluster, 30);
    assert_eq!(before.len(), 2);
    let healers = cluster.run_all();
    assign_profile(&cluster, Some(hot_profile().name));
    wait_until("all versions have the hot profile", || {
        count_in_profile(&cluster, 30, &hot_profile()) == 22
    })
    .await;
    let after = versions(&cluster, 30);
    for (old, new) in before.iter().zip(&after) {
        assert_eq!(
            (new.version, new.commit.content_id, &new.commit.key),
            (old.version, old.commit.content_id, &old.commit.key)
        );
        assert_eq!(new.commit.encryption, old.commit.encryption);
        assert!(!new.degraded);
    }
    for old in [older, newer] {
        assert!(
            cluster.committed_version(old).deleted.is_some(),
            "the old shards can be garbage collected"
        );
    }
    // Re-encode back to the default profile under a new leader, which has no backlog.
    cluster.set_leader(3);
    assign_profile(&cluster, Some(catalog::profile().name));
    wait_until("all versions have the default profile", || {
        count_in_profile(&cluster, 30, &catalog::profile()) == 22
    })
    .await;
    assert_eq!(delay_reasons(&healers[1]).await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reencoding_is_delayed_until_durability_target_can_be_met() {
    let cluster = cluster_with_hot_profile();
    let write_id = cluster.store(1, catalog::ALL);
    for node in [0, 3] {
        cluster.set_volume_full(volume(node));
        cluster.set_volume_full(catalog::spare(node));
    }
    let healers = cluster.run_all();
    assign_profile(&cluster, Some(hot_profile().name));
    let delay_reported = async {
        while !delay_reasons(&healers[2])
            .await
            .iter()
            .any(|line| line.starts_with("re-encoding of study main/1.2 is delayed"))
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, delay_reported)
        .await
        .expect("the delay is reported");
    assert_eq!(versions(&cluster, 1)[0].commit.write_id, write_id);
    assert!(cluster.is_fully_redundant(write_id));
    cluster.clear_full_volumes();
    wait_until("the version has the hot profile", || {
        count_in_profile(&cluster, 1, &hot_profile()) == 1
    })
    .await;
    assert_ne!(versions(&cluster, 1)[0].commit.write_id, write_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_runs_before_reencoding() {
    let cluster = cluster_with_hot_profile();
    for number in 1..=3 {
        cluster.store(number, catalog::ALL);
    }
    let degraded = cluster.store(4, 0b01_1111);
    assign_profile(&cluster, Some(hot_profile().name));
    let _healers = cluster.run_all();
    wait_until("all versions have the hot profile", || {
        count_in_profile(&cluster, 4, &hot_profile()) == 4
    })
    .await;
    let repaired = cluster.committed_version(degraded);
    assert!(repaired.deleted.is_some());
    assert_eq!(
        repaired.commit.stripes[0].persisted,
        catalog::ALL,
        "the stripe was repaired before it was re-encoded"
    );
}
