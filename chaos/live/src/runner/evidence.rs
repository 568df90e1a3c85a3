//! Whether each fault did what it says: what is seen of it while it lasts.
//!
//! **Invariants.** A fault that shows no effect fails its step: what was not broken proves nothing. What another fault hides (a slow
//! disk of a node that is down) is told as hidden, and never by the main fault of a step.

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
    crowd::Crowd,
    procedures::{self, ANSWER_WITHIN, SHOWN_WITHIN},
    supervisor::Supervisor,
};
use crate::{
    driver::Inject,
    net::{Conditions, Traffic},
    record::{HIDDEN, Link},
    scenario::plan::Fault,
    topology::Topology,
};

/// A link, from host to host.
type Pair = (String, String);
/// How long each link takes without a fault, at least.
pub(super) type Ways = BTreeMap<Pair, Duration>;

/// Verifies that the fault `one` has its effect, and describes what was observed. `injected` holds the settings that were
/// written to the fault injection file of each node.
pub(super) fn verify_effect(
    cluster: &mut Supervisor<'_>,
    active: &ActiveFaults,
    one: &ActiveFault,
    injected: &BTreeMap<String, Inject>,
    ways: &Ways,
) -> anyhow::Result<String> {
    match one.fault {
        Fault::Isolate | Fault::Deafen | Fault::Mute | Fault::Split | Fault::Sever { .. } => {
            seen_cut(cluster, active, one)
        }
        Fault::Slow { .. } => seen_slow(cluster, active, one, ways),
        Fault::SlowDisk { .. } | Fault::Clock { .. } => seen_injected(cluster, &active.running(&one.nodes), injected),
        Fault::Fill => seen_full(cluster, &one.nodes),
        Fault::Kill | Fault::Pause => seen_still(cluster, &one.nodes),
        // Waited for when they begin: the disk's emptiness, the node's start.
        Fault::Wipe | Fault::Add | Fault::Upgrade => Ok(String::new()),
        // Waited for when they are lifted: damage that is found, a volume that is given up, a node that is let go, follows again
        // or is known by its address.
        Fault::Rot { .. } | Fault::FailSync | Fault::Retire | Fault::Restore | Fault::Move => Ok(String::new()),
        // The system's own doing, at once.
        Fault::Starve | Fault::Detach => Ok(String::new()),
        Fault::SlowReaders { .. } => seen_reading(cluster, one),
    }
}

fn seen_cut(cluster: &mut Supervisor<'_>, active: &ActiveFaults, one: &ActiveFault) -> anyhow::Result<String> {
    match (cluster.driver.traffic(), &one.since) {
        (Some(now), Some(since)) => silent(&one.links, since, &now).map_err(anyhow::Error::msg),
        _ => seen_alone(cluster, active, one),
    }
}

/// For networks that count nothing: nodes that are cut off from a majority cannot tell what is newest.
fn seen_alone(cluster: &mut Supervisor<'_>, active: &ActiveFaults, one: &ActiveFault) -> anyhow::Result<String> {
    let all = cluster.driver.nodes();
    let alone = all.iter().filter(|node| one.fault == Fault::Split || one.sites.contains(&node.site));
    let alone: Vec<String> = alone.map(|node| node.name.clone()).collect();
    let alone = active.running(&alone);
    for name in &alone {
        let (observer, name) = (cluster.observer.clone(), name.clone());
        cluster.until(SHOWN_WITHIN, &format!("node {name} to be isolated"), || {
            let asked = observer.ask(&name, Request::Layout(Freshness::Linearizable), ANSWER_WITHIN);
            asked.is_ok().then(|| "the node can still reach a quorum".to_owned())
        })?;
    }
    Ok(if alone.is_empty() { HIDDEN.to_owned() } else { format!("no quorum is reachable from {}", alone.join(", ")) })
}

fn seen_slow(
    cluster: &mut Supervisor<'_>,
    active: &ActiveFaults,
    one: &ActiveFault,
    ways: &Ways,
) -> anyhow::Result<String> {
    let cut = active.conditions();
    let hosts: Vec<String> = cluster.driver.nodes().into_iter().map(|node| node.name).collect();
    let gone: BTreeSet<String> = {
        let running: BTreeSet<String> = active.running(&hosts).into_iter().collect();
        hosts.into_iter().filter(|name| !running.contains(name)).collect()
    };
    let mut own = one.links.clone();
    own.links.retain(|pair, _| {
        let hidden = cut.links.get(pair).is_some_and(|link| link.cut);
        !hidden && !gone.contains(&pair.0) && !gone.contains(&pair.1)
    });
    if own.links.is_empty() {
        return Ok(HIDDEN.to_owned());
    }
    let since = one.since.clone().context("cannot verify the added latency: this network has no traffic counters")?;
    let began = Instant::now();
    loop {
        let now = cluster
            .driver
            .traffic()
            .context("cannot verify the added latency: this network has no traffic counters")?;
        match late(&own, ways, &since, &now) {
            Ok(seen) => return Ok(seen),
            Err(why) if began.elapsed() > SHOWN_WITHIN => bail!(why),
            Err(_) => cluster.rest(Duration::from_millis(100))?,
        }
    }
}

/// The node's own word that a setting of its fault port is in force.
fn seen_injected(
    cluster: &mut Supervisor<'_>,
    running: &[String],
    injected: &BTreeMap<String, Inject>,
) -> anyhow::Result<String> {
    for name in running {
        let wanted = injected.get(name).copied().unwrap_or_default();
        let began = Instant::now();
        while !cluster.driver.injected(name, &wanted)? {
            ensure!(began.elapsed() < SHOWN_WITHIN, "node {name} did not log that it applied {wanted:?}");
            cluster.rest(Duration::from_millis(50))?;
        }
    }
    Ok(if running.is_empty() { HIDDEN.to_owned() } else { format!("confirmed in the log of {}", running.join(", ")) })
}

/// At least some readers have got something and stand still: a node may turn others away.
fn seen_reading(cluster: &mut Supervisor<'_>, one: &ActiveFault) -> anyhow::Result<String> {
    let began = Instant::now();
    loop {
        let reading = one.crowd.as_ref().map_or(0, Crowd::reading);
        if reading > 0 {
            return Ok(format!("{reading} readers started"));
        }
        ensure!(began.elapsed() < SHOWN_WITHIN, "no reader received any data");
        cluster.rest(Duration::from_millis(50))?;
    }
}

fn seen_full(cluster: &mut Supervisor<'_>, nodes: &[String]) -> anyhow::Result<String> {
    let mut told = Vec::new();
    for name in nodes {
        procedures::wait_for_volumes(cluster, name, "report that its disk is full", |state| state != VolumeState::Up)?;
        told.push(name.as_str());
    }
    Ok(format!("{} reported a full disk", told.join(", ")))
}

fn seen_still(cluster: &mut Supervisor<'_>, nodes: &[String]) -> anyhow::Result<String> {
    for name in nodes {
        let (observer, name) = (cluster.observer.clone(), name.clone());
        cluster.until(SHOWN_WITHIN, &format!("node {name} to stop responding"), || {
            let asked = observer.ask(&name, Request::Status, Duration::from_millis(200));
            asked.is_ok().then(|| "the node still responds".to_owned())
        })?;
    }
    Ok(if nodes.is_empty() { HIDDEN.to_owned() } else { format!("no response from {}", nodes.join(", ")) })
}

/// What damage was found since nodes were started after their files were harmed.
pub(super) fn verify_damage_found(cluster: &Supervisor<'_>, nodes: &[String]) -> anyhow::Result<String> {
    let mut found = BTreeMap::new();
    for name in nodes {
        let Reply::Status(status) = cluster.observer.ask(name, Request::Status, ANSWER_WITHIN)? else {
            bail!("node {name} sent an unexpected response to a status request");
        };
        found.insert(name.clone(), status.volumes.iter().map(|volume| volume.scrub.damaged).sum());
    }
    damage(&found).map_err(|why| anyhow!(why))
}

/// Latency between hosts, from that between their sites.
pub(super) fn ways(topology: &Topology, links: &[Link]) -> Ways {
    let pairs = links.iter().flat_map(|link| {
        let way = Duration::from_secs_f64(link.latency_ms.max(0.0) / 1_000.0);
        let to = topology.hosts(&link.to);
        let from = topology.hosts(&link.from).into_iter();
        from.flat_map(move |from| to.clone().into_iter().map(move |to| ((from.clone(), to), way)))
    });
    pairs.collect()
}

/// Nothing has come over the links that are cut, and they were used before.
fn silent(cut: &Conditions, since: &Traffic, now: &Traffic) -> Result<String, String> {
    let cut: Vec<&Pair> = cut.links.iter().filter(|(_, link)| link.cut).map(|(pair, _)| pair).collect();
    let count = |traffic: &Traffic, pair: &Pair| traffic.get(pair).copied().unwrap_or_default();
    let before: u64 = cut.iter().map(|pair| count(since, pair).bytes).sum();
    let leaks = cut.iter().map(|pair| (pair, count(now, pair).since(count(since, pair)).bytes));
    if let Some(((from, to), bytes)) = leaks.into_iter().find(|(_, bytes)| *bytes > 0) {
        return Err(format!("{bytes} bytes crossed the partition from {from} to {to}"));
    }
    if before == 0 {
        return Err("the blocked links carried no traffic before the partition".to_owned());
    }
    Ok(format!("no traffic on {} links that previously carried {before} bytes", cut.len()))
}

/// Something has come over links that are slow, and all of it was under way for as long as they are anyway and the fault makes it.
fn late(slow: &Conditions, ways: &Ways, since: &Traffic, now: &Traffic) -> Result<String, String> {
    let (mut pieces, mut least) = (0, None::<u64>);
    for (pair, link) in &slow.links {
        let before = since.get(pair).copied().unwrap_or_default();
        let came = now.get(pair).copied().unwrap_or_default().since(before);
        let Some(mean_us) = came.under_way_us.checked_div(came.pieces) else { continue };
        let least_way = ways.get(pair).copied().unwrap_or_default() + link.extra_delay;
        let asked_us = u64::try_from(least_way.as_micros()).unwrap_or(u64::MAX);
        if mean_us < asked_us {
            let (from, to) = pair;
            return Err(format!(
                "the mean delay from {from} to {to} was {mean_us} µs, less than the expected {asked_us} µs"
            ));
        }
        pieces += came.pieces;
        least = Some(least.map_or(mean_us, |least| least.min(mean_us)));
    }
    let least = least.ok_or("the slow links carried no traffic")?;
    Ok(format!("{pieces} packets, with a mean delay of at least {} ms on each link", least / 1_000))
}

/// Damage was found at all: bytes that somebody keeps were harmed.
fn damage(found: &BTreeMap<String, u64>) -> Result<String, String> {
    let told: Vec<String> = found.iter().map(|(node, shards)| format!("{node} found {shards}")).collect();
    if found.values().sum::<u64>() == 0 {
        return Err("the scrub found no corrupt shards".to_owned());
    }
    Ok(format!("corrupt shards: {}", told.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{Carried, LinkState};

    fn traffic(bytes: u64, pieces: u64, under_way_ms: u64) -> Traffic {
        let carried = Carried { bytes, pieces, under_way_us: under_way_ms * 1_000 };
        [(("a1".to_owned(), "b1".to_owned()), carried)].into()
    }

    fn conditions(state: LinkState) -> Conditions {
        let mut conditions = Conditions::default();
        *conditions.link("a1", "b1") = state;
        conditions
    }

    #[test]
    fn a_cut_that_lets_something_through_or_cuts_nothing_has_no_effect() {
        let cut = conditions(LinkState { cut: true, ..LinkState::default() });
        assert!(silent(&cut, &traffic(100, 3, 3), &traffic(100, 3, 3)).is_ok());
        let leaky = silent(&cut, &traffic(100, 3, 3), &traffic(101, 4, 4)).expect_err("leaky");
        assert!(leaky.contains("1 bytes crossed the partition from a1 to b1"), "{leaky}");
        let unused = silent(&cut, &Traffic::new(), &Traffic::new()).expect_err("unused");
        assert!(unused.contains("no traffic before the partition"), "{unused}");
    }

    #[test]
    fn a_slow_link_that_is_fast_or_idle_has_no_effect() {
        let slow = conditions(LinkState { extra_delay: Duration::from_millis(50), ..LinkState::default() });
        let ways: Ways = [(("a1".to_owned(), "b1".to_owned()), Duration::from_millis(40))].into();
        let since = traffic(100, 10, 400);
        let then = |way_ms: u64| late(&slow, &ways, &since, &traffic(200, 12, 400 + 2 * way_ms));
        assert!(then(90).expect("slow").contains("2 packets"));
        assert!(then(40).is_err(), "as fast as before");
        assert!(then(60).is_err(), "slower than the fault alone, and faster than it and the way");
        assert!(late(&slow, &ways, &since, &since).is_err(), "nothing came");
    }

    #[test]
    fn damage_that_nobody_finds_was_none() {
        let found = |a1: u64, a2: u64| damage(&[("a1".to_owned(), a1), ("a2".to_owned(), a2)].into());
        assert!(found(0, 0).is_err());
        assert_eq!(found(3, 0).expect("found"), "corrupt shards: a1 found 3, a2 found 0");
    }
}
