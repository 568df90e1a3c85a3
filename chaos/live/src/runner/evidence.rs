//! Verifies that each fault has an observable effect.
//!
//! # Invariants
//!
//! - A fault without an effect fails its step, because it has not tested anything.
//! - A fault that another fault masks, such as a slow disk on a node that is down, is reported as
//!   masked. The main fault of a step must not be masked.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, bail, ensure};
use pacsvault_model::layout::VolumeState;
use pacsvault_ports::peer::{Freshness, Reply, Request};
use pacsvault_testkit::Operator;

use super::{
    active::{ActiveFault, ActiveFaults},
    procedures::{self, EFFECT_TIMEOUT, REQUEST_TIMEOUT},
    slow_readers::SlowReaders,
    supervisor::Supervisor,
};
use crate::{
    driver::FaultSettings,
    net::{Conditions, Traffic},
    record::{Link, MASKED},
    scenario::plan::Fault,
    topology::Topology,
};

/// The source host and the destination host of a link.
type HostPair = (String, String);
/// The one-way latency of each link without faults.
pub(super) type BaseLatencies = BTreeMap<HostPair, Duration>;

/// Verifies that `fault` has its effect, and describes what was observed. `fault_settings` contains
/// the settings that were written to the fault injection file of each node.
pub(super) fn verify_effect(
    supervisor: &mut Supervisor<'_>,
    active: &ActiveFaults,
    fault: &ActiveFault,
    fault_settings: &BTreeMap<String, FaultSettings>,
    base_latencies: &BaseLatencies,
) -> anyhow::Result<String> {
    match fault.fault {
        Fault::Isolate
        | Fault::DropInbound
        | Fault::DropOutbound
        | Fault::FullPartition
        | Fault::PartialPartition { .. } => verify_partition(supervisor, active, fault),
        Fault::SlowNetwork { .. } => verify_latency(supervisor, active, fault, base_latencies),
        Fault::SlowDisk { .. } | Fault::ClockStep { .. } => verify_settings_applied(
            supervisor,
            &active.running_nodes(&fault.nodes),
            fault_settings,
        ),
        Fault::FillDisk => verify_disk_full(supervisor, &fault.nodes),
        Fault::Kill | Fault::Pause => verify_unresponsive(supervisor, &fault.nodes),
        // The injection itself waits until the disk is erased or the node has started.
        Fault::Wipe | Fault::AddNode | Fault::Upgrade => Ok(String::new()),
        // These faults are verified when they are reverted. Depending on the fault, the revert
        // waits for the scrub to find the corruption, for the volume to be fenced, or for the node
        // to be removed, to catch up or to register its new address.
        Fault::BitRot { .. }
        | Fault::FailSync
        | Fault::RemoveNode
        | Fault::RollBack
        | Fault::ChangeAddress => Ok(String::new()),
        // The operating system applies these immediately.
        Fault::ExhaustFds | Fault::DetachDisk => Ok(String::new()),
        Fault::SlowReaders { .. } => verify_readers_started(supervisor, fault),
    }
}

fn verify_partition(
    supervisor: &mut Supervisor<'_>,
    active: &ActiveFaults,
    fault: &ActiveFault,
) -> anyhow::Result<String> {
    match (supervisor.driver.traffic(), &fault.initial_traffic) {
        (Some(current), Some(initial)) => {
            check_no_traffic(&fault.links, initial, &current).map_err(anyhow::Error::msg)
        }
        _ => verify_no_quorum(supervisor, active, fault),
    }
}

/// Verifies a partition on a network without traffic counters: the isolated nodes must fail a
/// linearizable read.
fn verify_no_quorum(
    supervisor: &mut Supervisor<'_>,
    active: &ActiveFaults,
    fault: &ActiveFault,
) -> anyhow::Result<String> {
    let nodes = supervisor.driver.nodes();
    let isolated = nodes
        .iter()
        .filter(|node| fault.fault == Fault::FullPartition || fault.sites.contains(&node.site));
    let isolated: Vec<String> = isolated.map(|node| node.name.clone()).collect();
    let isolated = active.running_nodes(&isolated);
    for name in &isolated {
        let observer = supervisor.observer.clone();
        let name = name.clone();
        supervisor.wait_until(
            EFFECT_TIMEOUT,
            &format!("node {name} to be isolated"),
            || {
                let response = observer.call_node(
                    &name,
                    Request::GetLayout(Freshness::Linearizable),
                    REQUEST_TIMEOUT,
                );
                response
                    .is_ok()
                    .then(|| "the node can still reach a quorum".to_owned())
            },
        )?;
    }
    Ok(if isolated.is_empty() {
        MASKED.to_owned()
    } else {
        format!("no quorum is reachable from {}", isolated.join(", "))
    })
}

fn verify_latency(
    supervisor: &mut Supervisor<'_>,
    active: &ActiveFaults,
    fault: &ActiveFault,
    base_latencies: &BaseLatencies,
) -> anyhow::Result<String> {
    let combined = active.conditions();
    let nodes: Vec<String> = supervisor
        .driver
        .nodes()
        .into_iter()
        .map(|node| node.name)
        .collect();
    let unavailable: BTreeSet<String> = {
        let running: BTreeSet<String> = active.running_nodes(&nodes).into_iter().collect();
        nodes
            .into_iter()
            .filter(|name| !running.contains(name))
            .collect()
    };
    let mut unmasked = fault.links.clone();
    unmasked.links.retain(|pair, _| {
        let masked = combined.links.get(pair).is_some_and(|link| link.blocked);
        !masked && !unavailable.contains(&pair.0) && !unavailable.contains(&pair.1)
    });
    if unmasked.links.is_empty() {
        return Ok(MASKED.to_owned());
    }
    let initial = fault
        .initial_traffic
        .clone()
        .context("cannot verify the added latency: this network has no traffic counters")?;
    let started_at = Instant::now();
    loop {
        let current = supervisor
            .driver
            .traffic()
            .context("cannot verify the added latency: this network has no traffic counters")?;
        match check_added_delay(&unmasked, base_latencies, &initial, &current) {
            Ok(effect) => return Ok(effect),
            Err(reason) if started_at.elapsed() > EFFECT_TIMEOUT => bail!(reason),
            Err(_) => supervisor.sleep(Duration::from_millis(100))?,
        }
    }
}

/// Waits until each running node acknowledges its fault injection settings.
fn verify_settings_applied(
    supervisor: &mut Supervisor<'_>,
    running: &[String],
    fault_settings: &BTreeMap<String, FaultSettings>,
) -> anyhow::Result<String> {
    for name in running {
        let expected = fault_settings.get(name).copied().unwrap_or_default();
        let started_at = Instant::now();
        while !supervisor
            .driver
            .has_applied_fault_settings(name, &expected)?
        {
            ensure!(
                started_at.elapsed() < EFFECT_TIMEOUT,
                "node {name} did not log that it applied {expected:?}"
            );
            supervisor.sleep(Duration::from_millis(50))?;
        }
    }
    Ok(if running.is_empty() {
        MASKED.to_owned()
    } else {
        format!("confirmed in the log of {}", running.join(", "))
    })
}

/// Waits until at least one slow reader has received data. The node may reject the others.
fn verify_readers_started(
    supervisor: &mut Supervisor<'_>,
    fault: &ActiveFault,
) -> anyhow::Result<String> {
    let started_at = Instant::now();
    loop {
        let started = fault
            .slow_readers
            .as_ref()
            .map_or(0, SlowReaders::started_count);
        if started > 0 {
            return Ok(format!("{started} readers started"));
        }
        ensure!(
            started_at.elapsed() < EFFECT_TIMEOUT,
            "no reader received any data"
        );
        supervisor.sleep(Duration::from_millis(50))?;
    }
}

fn verify_disk_full(supervisor: &mut Supervisor<'_>, nodes: &[String]) -> anyhow::Result<String> {
    let mut names = Vec::new();
    for name in nodes {
        procedures::wait_for_volumes(supervisor, name, "report that its disk is full", |state| {
            state != VolumeState::Up
        })?;
        names.push(name.as_str());
    }
    Ok(format!("{} reported a full disk", names.join(", ")))
}

fn verify_unresponsive(
    supervisor: &mut Supervisor<'_>,
    nodes: &[String],
) -> anyhow::Result<String> {
    for name in nodes {
        let observer = supervisor.observer.clone();
        let name = name.clone();
        supervisor.wait_until(
            EFFECT_TIMEOUT,
            &format!("node {name} to stop responding"),
            || {
                let response =
                    observer.call_node(&name, Request::Status, Duration::from_millis(200));
                response
                    .is_ok()
                    .then(|| "the node still responds".to_owned())
            },
        )?;
    }
    Ok(if nodes.is_empty() {
        MASKED.to_owned()
    } else {
        format!("no response from {}", nodes.join(", "))
    })
}

/// Verifies that the scrub found corrupt shards on `nodes` after their restart, and describes the
/// counts.
pub(super) fn verify_corruption_found(
    supervisor: &Supervisor<'_>,
    nodes: &[String],
) -> anyhow::Result<String> {
    let mut corrupt_shard_counts = BTreeMap::new();
    for name in nodes {
        let Reply::Status(status) =
            supervisor
                .observer
                .call_node(name, Request::Status, REQUEST_TIMEOUT)?
        else {
            bail!("node {name} sent an unexpected response to a status request");
        };
        corrupt_shard_counts.insert(
            name.clone(),
            status
                .volumes
                .iter()
                .map(|volume| volume.scrub.corrupt)
                .sum(),
        );
    }
    check_corruption_found(&corrupt_shard_counts).map_err(|reason| anyhow!(reason))
}

/// Expands the latencies between sites to latencies between their hosts.
pub(super) fn latencies_by_host(topology: &Topology, links: &[Link]) -> BaseLatencies {
    let mut latencies = BaseLatencies::new();
    for link in links {
        let latency = Duration::from_secs_f64(link.latency_ms.max(0.0) / 1_000.0);
        for from in topology.hosts(&link.from) {
            for to in topology.hosts(&link.to) {
                latencies.insert((from.clone(), to), latency);
            }
        }
    }
    latencies
}

/// Checks that the blocked links carried traffic before the `initial` snapshot, and none after it.
fn check_no_traffic(
    blocked: &Conditions,
    initial: &Traffic,
    current: &Traffic,
) -> Result<String, String> {
    let blocked: Vec<&HostPair> = blocked
        .links
        .iter()
        .filter(|(_, link)| link.blocked)
        .map(|(pair, _)| pair)
        .collect();
    let link_traffic =
        |traffic: &Traffic, pair: &HostPair| traffic.get(pair).copied().unwrap_or_default();
    let bytes_before: u64 = blocked
        .iter()
        .map(|pair| link_traffic(initial, pair).bytes)
        .sum();
    let leaks = blocked.iter().map(|pair| {
        (
            pair,
            link_traffic(current, pair)
                .since(link_traffic(initial, pair))
                .bytes,
        )
    });
    if let Some(((from, to), bytes)) = leaks.into_iter().find(|(_, bytes)| *bytes > 0) {
        return Err(format!(
            "{bytes} bytes crossed the partition from {from} to {to}"
        ));
    }
    if bytes_before == 0 {
        return Err("the blocked links carried no traffic before the partition".to_owned());
    }
    Ok(format!(
        "no traffic on {} links that previously carried {bytes_before} bytes",
        blocked.len()
    ))
}

/// Checks that at least one slow link carried traffic, and that the mean delay on each link with
/// traffic was at least its base latency plus the injected delay.
fn check_added_delay(
    slow: &Conditions,
    base_latencies: &BaseLatencies,
    initial: &Traffic,
    current: &Traffic,
) -> Result<String, String> {
    let mut chunks = 0;
    let mut min_mean_us = None::<u64>;
    for (pair, link) in &slow.links {
        let before = initial.get(pair).copied().unwrap_or_default();
        let delivered = current.get(pair).copied().unwrap_or_default().since(before);
        let Some(mean_us) = delivered.transit_us.checked_div(delivered.chunks) else {
            continue;
        };
        let expected_delay =
            base_latencies.get(pair).copied().unwrap_or_default() + link.extra_delay;
        let expected_us = u64::try_from(expected_delay.as_micros()).unwrap_or(u64::MAX);
        if mean_us < expected_us {
            let (from, to) = pair;
            return Err(format!(
                "the mean delay from {from} to {to} was {mean_us} µs, less than the expected \
                 {expected_us} µs"
            ));
        }
        chunks += delivered.chunks;
        min_mean_us = Some(min_mean_us.map_or(mean_us, |min_mean_us| min_mean_us.min(mean_us)));
    }
    let min_mean_us = min_mean_us.ok_or("the slow links carried no traffic")?;
    Ok(format!(
        "{chunks} packets, with a mean delay of at least {} ms on each link",
        min_mean_us / 1_000
    ))
}

/// Checks that at least one corrupt shard was found, which shows that the corruption affected
/// stored data.
fn check_corruption_found(corrupt_shard_counts: &BTreeMap<String, u64>) -> Result<String, String> {
    let descriptions: Vec<String> = corrupt_shard_counts
        .iter()
        .map(|(node, shards)| format!("{node} found {shards}"))
        .collect();
    if corrupt_shard_counts.values().sum::<u64>() == 0 {
        return Err("the scrub found no corrupt shards".to_owned());
    }
    Ok(format!("corrupt shards: {}", descriptions.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{LinkState, LinkTraffic};

    fn traffic(bytes: u64, chunks: u64, transit_ms: u64) -> Traffic {
        let delivered = LinkTraffic {
            bytes,
            chunks,
            transit_us: transit_ms * 1_000,
        };
        [(("a1".to_owned(), "b1".to_owned()), delivered)].into()
    }

    fn conditions(state: LinkState) -> Conditions {
        let mut conditions = Conditions::default();
        *conditions.link("a1", "b1") = state;
        conditions
    }

    #[test]
    fn leaky_or_idle_partition_fails_verification() {
        let blocked = conditions(LinkState {
            blocked: true,
            ..LinkState::default()
        });
        assert!(check_no_traffic(&blocked, &traffic(100, 3, 3), &traffic(100, 3, 3)).is_ok());
        let leaky = check_no_traffic(&blocked, &traffic(100, 3, 3), &traffic(101, 4, 4))
            .expect_err("traffic crossed the partition");
        assert!(
            leaky.contains("1 bytes crossed the partition from a1 to b1"),
            "{leaky}"
        );
        let unused = check_no_traffic(&blocked, &Traffic::new(), &Traffic::new())
            .expect_err("the link was idle");
        assert!(
            unused.contains("no traffic before the partition"),
            "{unused}"
        );
    }

    #[test]
    fn fast_or_idle_slow_link_fails_verification() {
        let slow = conditions(LinkState {
            extra_delay: Duration::from_millis(50),
            ..LinkState::default()
        });
        let base_latencies: BaseLatencies = [(
            ("a1".to_owned(), "b1".to_owned()),
            Duration::from_millis(40),
        )]
        .into();
        let initial = traffic(100, 10, 400);
        let check_delay = |delay_ms: u64| {
            check_added_delay(
                &slow,
                &base_latencies,
                &initial,
                &traffic(200, 12, 400 + 2 * delay_ms),
            )
        };
        assert!(
            check_delay(90)
                .expect("the delay was added")
                .contains("2 packets")
        );
        assert!(check_delay(40).is_err(), "no delay was added");
        assert!(
            check_delay(60).is_err(),
            "the delay must include the base latency"
        );
        assert!(
            check_added_delay(&slow, &base_latencies, &initial, &initial).is_err(),
            "the link was idle"
        );
    }

    #[test]
    fn undetected_corruption_fails_verification() {
        let check_counts = |a1: u64, a2: u64| {
            check_corruption_found(&[("a1".to_owned(), a1), ("a2".to_owned(), a2)].into())
        };
        assert!(check_counts(0, 0).is_err());
        assert_eq!(
            check_counts(3, 0).expect("found"),
            "corrupt shards: a1 found 3, a2 found 0"
        );
    }
}
