//! Tests re-encoding with real processes. Studies change their profile, and change it back. All
//! acknowledged data must remain intact, and the volumes must match the catalog. The simulator
//! tests re-encoding under load.
//!
//! The tests are short by default. `PACSVAULT_FULL=1` makes the timed phases of the workloads ten
//! times as long, and `PACSVAULT_TEST_SEED` repeats the random choices of a run.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, ensure};
use pacsvault_model::{
    catalog::{Command, CommittedVersion},
    ids::{Collection, Digest, ProfileName, StripeIndex, Tenant, Uid, WriteId},
    layout::{DurabilityTarget, Failures, Profile, profile::Code},
};
use pacsvault_ports::peer::ListScope;
use pacsvault_testkit::{
    LoadConfig, Operator, Scenario, WAIT_TIMEOUT,
    inventory::Inventory,
    is_full_run,
    scenario::{FAST_HEALING_CONFIG, load_duration},
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// A generous limit. Re-encoding a study normally takes seconds after the writers stop.
const REENCODE_TIMEOUT: Duration = Duration::from_secs(300);
const HEAL_TIMEOUT: Duration = Duration::from_secs(300);
/// The studies to re-encode, both written by the workload: the first study that only session 1
/// writes, and the first study with hot keys. Hot keys are the keys that all sessions of the
/// workload write concurrently.
const STUDIES: [&str; 2] = ["1.2.826.0.1.0.1.1", "1.2.826.0.9.0.1"];

fn start_scenario() -> anyhow::Result<Scenario> {
    let load_config = LoadConfig {
        bytes_max: 128 << 20,
        large_per_mille: 4,
        // Every session must write often enough for the studies in `STUDIES` to have content.
        pause_ms: if is_full_run() { 0 } else { 200 },
        ..LoadConfig::default()
    };
    Scenario::start_with_load(TMP, 3, 2, FAST_HEALING_CONFIG, load_config)
}

/// Returns a profile with two shards in each site, where any two shards reconstruct the stripe.
/// Each site can therefore serve reads alone.
fn near_profile() -> anyhow::Result<Profile> {
    Ok(Profile {
        name: "near".parse()?,
        version: 1,
        code: Code::new(2, 4).context("a code")?,
        durability_target: DurabilityTarget::single(Failures { sites: 2, nodes: 0 }),
        minimum_durability: DurabilityTarget::single(Failures { sites: 1, nodes: 0 }),
        media: pacsvault_model::layout::Media::Disks,
        pack_profile: None,
    })
}

fn set_study_profiles(scenario: &Scenario, profile: Option<ProfileName>) -> anyhow::Result<()> {
    let tenant: Tenant = "main".parse()?;
    STUDIES.iter().try_for_each(|study| {
        let tenant = tenant.clone();
        let profile = profile.clone();
        scenario.cluster.propose(
            &Command::SetStudyProfile {
                tenant,
                study: study.parse()?,
                profile,
            },
            WAIT_TIMEOUT,
        )
    })
}

/// Returns all live versions of a study, according to the catalog.
fn study_versions(scenario: &Scenario, study: &Uid) -> anyhow::Result<Vec<CommittedVersion>> {
    let client = &scenario.clients[0];
    scenario.cluster.runtime.block_on(async {
        let mut versions = Vec::new();
        let mut token = Vec::new();
        loop {
            let page = client.list(ListScope::Study(study.clone()), token).await?;
            for newest in &page.versions {
                versions.extend(client.versions_of(newest).await?);
            }
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(versions);
            }
        }
    })
}

/// Returns all live versions of the studies in `STUDIES`.
fn target_versions(scenario: &Scenario) -> anyhow::Result<Vec<CommittedVersion>> {
    let versions = STUDIES
        .iter()
        .map(|study| study_versions(scenario, &study.parse()?))
        .collect::<anyhow::Result<Vec<_>>>()?;
    Ok(versions.concat())
}

/// Waits until every live version of the studies uses `profile`, and returns the number of
/// versions.
fn wait_until_reencoded(scenario: &Scenario, profile: &Profile) -> anyhow::Result<usize> {
    let mut count = 0;
    scenario.cluster.wait_until(
        REENCODE_TIMEOUT,
        "every version of the studies to be re-encoded",
        || {
            let versions = target_versions(scenario)?;
            let is_reencoded = |version: &&CommittedVersion| {
                version.commit.profile == profile.name && version.commit.code == profile.code
            };
            let reencoded_count = versions.iter().filter(is_reencoded).count();
            ensure!(!versions.is_empty(), "the studies are empty");
            ensure!(
                reencoded_count == versions.len(),
                "{reencoded_count} of {}, deferred because: {:?}",
                versions.len(),
                scenario.health()?.blocked_reasons
            );
            count = versions.len();
            Ok(true)
        },
    )?;
    eprintln!("all {count} versions of the studies are {}", profile.name);
    Ok(count)
}

/// Runs all checks, stops all nodes, and verifies that the volumes match the catalog for every
/// study.
fn verify_reencoded(scenario: &mut Scenario) -> anyhow::Result<()> {
    scenario.wait_until_healed(HEAL_TIMEOUT)?;
    scenario.check_all()?;
    let near = near_profile()?;
    let reencoded = target_versions(scenario)?;
    ensure!(
        reencoded
            .iter()
            .all(|version| version.commit.profile == near.name && !version.degraded),
        "a version is degraded or has the wrong profile"
    );
    let mut versions = reencoded.clone();
    for row in scenario
        .cluster
        .runtime
        .block_on(scenario.clients[0].list(ListScope::Studies, Vec::new()))?
        .collections
    {
        if let Collection::Study(study) = row.collection
            && !STUDIES.contains(&study.as_str())
        {
            versions.extend(study_versions(scenario, &study)?);
        }
    }
    let expected: BTreeMap<WriteId, (u64, Digest)> = versions
        .iter()
        .filter_map(|version| {
            Some((
                version.commit.write_id,
                (version.commit.size_bytes, version.digest()?),
            ))
        })
        .collect();
    scenario.cluster.processes.stop(WAIT_TIMEOUT, |_| true)?;
    let inventory = Inventory::read(&scenario.cluster.processes)?;
    let stats = inventory.verify_redundancy(&expected)?;
    ensure!(
        inventory.corrupt_shards.is_empty(),
        "corrupt shards remain: {:?}",
        inventory.corrupt_shards
    );
    eprintln!("verified from the volumes: {stats:?}");
    for version in &reencoded {
        let range = (version.commit.write_id, StripeIndex(0))
            ..=(version.commit.write_id, StripeIndex(u32::MAX));
        for ((write_id, index), stripe) in inventory.stripes.range(range) {
            let mut by_site: BTreeMap<&str, usize> = BTreeMap::new();
            for location in stripe.shards.values().flatten() {
                *by_site.entry(&location.site).or_default() += 1;
            }
            ensure!(
                stripe.code == near.code
                    && by_site.len() == 3
                    && by_site.values().all(|shards| *shards >= 2),
                "{write_id}/{index} is {} with shards {by_site:?}: it would not survive the loss \
                 of two sites",
                stripe.code
            );
        }
    }
    Ok(())
}

#[test]
fn reencoding_survives_leader_change_and_is_reversible() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        let near = near_profile()?;
        scenario.load().run_for(load_duration(2));
        scenario.stop_load()?;
        scenario.cluster.propose(
            &Command::SetProfile {
                profile: near.clone(),
                make_default: false,
            },
            WAIT_TIMEOUT,
        )?;
        set_study_profiles(scenario, Some(near.name.clone()))?;
        // The kill may come before, during or after re-encoding. In each case the next leader
        // determines the remaining work from the catalog.
        std::thread::sleep(load_duration(3));
        let (_, leader) = scenario.cluster.leader()?;
        scenario
            .cluster
            .processes
            .kill(|node| node.name == leader)?;
        scenario.cluster.processes.start(|_| true)?;
        scenario.cluster.wait_until_ready(WAIT_TIMEOUT)?;
        let count = wait_until_reencoded(scenario, &near)?;
        let layout = scenario.cluster.layout()?;
        let standard = layout
            .profiles
            .get(&layout.default_profile)
            .context("the default profile")?;
        set_study_profiles(scenario, Some(standard.name.clone()))?;
        ensure!(
            wait_until_reencoded(scenario, standard)? == count,
            "the number of versions changed"
        );
        scenario.check_all()?;
        set_study_profiles(scenario, Some(near.name.clone()))?;
        ensure!(
            wait_until_reencoded(scenario, &near)? == count,
            "the number of versions changed"
        );
        verify_reencoded(scenario)
    })
}
