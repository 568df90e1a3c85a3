//! Determines what a profile can guarantee on a topology before any data is written.
//!
//! This module selects the built-in profiles, explains why a durability target is unachievable, and
//! produces the plan that is shown to operators.
//!
//! # Invariants
//!
//! - A profile is achievable if and only if the `spread` module finds a distribution of shards that
//!   meets its durability target while all nodes of the topology are available.
//! - Each built-in profile is achievable on the topology for which it was selected.
//! - With three or more storage nodes, each built-in profile accepts writes while any one node is
//!   down.
//! - A guarantee is never lowered implicitly. A topology that is too small for any redundancy has
//!   no built-in profile.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use super::{
    DurabilityTarget, Failures, Layout, Media, NodeState, Profile, Volume, VolumeState,
    profile::Code,
    quorum,
    spread::{SiteLoad, Spread, strongest_spread},
};
use crate::ids::{ProfileName, SiteName};

/// The maximum number of sites, nodes per site or parity shards that a suggested remedy adds. A
/// larger change would amount to a different cluster design.
const REMEDY_MAX: usize = 4;
/// The advice for a profile that uses object storage, to which more storage nodes would not apply.
const OBJECT_STORE_REMEDY: &str = "join an object store node in a site of its own for each \
                                   provider bucket (see docs/operations/object-storage.md)";

/// The sites of a cluster and their storage nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Topology {
    /// The number of volumes of each storage node, by site. The list is empty for a site that has
    /// only witnesses.
    pub sites: BTreeMap<SiteName, Vec<usize>>,
    /// The entries of `sites` whose volumes are in object storage.
    pub object_store_sites: BTreeSet<SiteName>,
    /// The entries of `object_store_sites` that have a voter.
    pub witness_bucket_sites: BTreeSet<SiteName>,
    /// The number of nodes with the voter role in each site that has any.
    pub voter_candidates: BTreeMap<SiteName, usize>,
}

impl Topology {
    /// Returns the topology of a layout. It omits removed nodes, fenced volumes and nodes that have
    /// no other volumes. Nodes and volumes that are currently down are included.
    pub fn from_layout(layout: &Layout) -> Self {
        Self::from_matching_volumes(layout, |_| true)
    }

    /// Like [`Topology::from_layout`], but excludes the nodes and volumes that are being drained.
    pub fn after_drain(layout: &Layout) -> Self {
        Self::from_matching_volumes(layout, |volume| !layout.is_draining(volume.id))
    }

    /// Like [`Topology::from_layout`], but includes only the volumes that match `wanted`.
    pub fn from_matching_volumes(layout: &Layout, wanted: impl Fn(&Volume) -> bool) -> Self {
        let mut topology = Self::default();
        for node in layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed)
        {
            let usable = layout
                .volumes
                .values()
                .filter(|volume| volume.node == node.id && wanted(volume));
            let volumes = usable
                .filter(|volume| volume.state != VolumeState::Fenced)
                .count();
            let site = topology.sites.entry(node.site.clone()).or_default();
            site.extend((volumes > 0).then_some(volumes));
            if node.roles.voter {
                *topology
                    .voter_candidates
                    .entry(node.site.clone())
                    .or_default() += 1;
            }
            if node.roles.object_store {
                topology.object_store_sites.insert(node.site.clone());
                if node.roles.voter {
                    topology.witness_bucket_sites.insert(node.site.clone());
                }
            }
        }
        topology
    }

    /// Creates a topology from the number of storage nodes in each site. Each node has one volume
    /// and can vote. A site without storage nodes has one witness.
    pub fn with_nodes(sites: impl IntoIterator<Item = (SiteName, usize)>) -> Self {
        let mut topology = Self::default();
        for (site, nodes) in sites {
            topology.voter_candidates.insert(site.clone(), nodes.max(1));
            topology.sites.insert(site, vec![1; nodes]);
        }
        topology
    }

    /// Returns the number of nodes with disks in each site that has any.
    pub fn nodes_per_site(&self) -> Vec<usize> {
        self.nodes_with(Media::Disks)
    }

    /// Returns each site that has volumes of the given kinds, with its number of nodes. As in
    /// placement, hybrid and single-provider profiles use only one of the sites with object
    /// storage, and a hybrid profile uses that of a witness if there is one.
    fn sites_with(&self, media: Media) -> impl Iterator<Item = (&SiteName, usize)> {
        let providers = if media == Media::Hybrid && !self.witness_bucket_sites.is_empty() {
            &self.witness_bucket_sites
        } else {
            &self.object_store_sites
        };
        let has_one_provider = matches!(media, Media::Hybrid | Media::SingleProvider);
        let first_provider = providers
            .iter()
            .find(|site| self.sites.get(*site).is_some_and(|nodes| !nodes.is_empty()));
        self.sites
            .iter()
            .map(|(site, nodes)| (site, nodes.len()))
            .filter(move |(site, nodes)| {
                let is_object_store = self.object_store_sites.contains(*site);
                let is_surplus =
                    is_object_store && has_one_provider && Some(*site) != first_provider;
                *nodes > 0 && media.allows(is_object_store) && !is_surplus
            })
    }

    fn nodes_with(&self, media: Media) -> Vec<usize> {
        self.sites_with(media).map(|(_, nodes)| nodes).collect()
    }
}

/// Explains why no placement on a topology meets a profile's durability target. The operator must
/// choose another profile or extend the cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct UnachievableTarget {
    pub profile: ProfileName,
    pub code: Code,
    pub target: DurabilityTarget,
    /// The number of storage nodes in each site that has any.
    pub nodes: Box<[usize]>,
    /// A failure scenario that no placement survives, and the largest number of shards that any
    /// placement retains in it. It is `None` if each scenario is survivable, but no single
    /// placement survives all of them.
    pub unmet_scenario: Option<(Failures, usize)>,
    /// Changes that would make the target achievable. Those for disks have been verified.
    pub remedies: Box<[String]>,
}

impl fmt::Display for UnachievableTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            profile,
            code,
            target,
            nodes,
            unmet_scenario,
            remedies,
        } = self;
        write!(
            f,
            "profile {profile} ({code}) cannot meet its durability target on {}: ",
            sites_text(nodes)
        )?;
        match unmet_scenario {
            Some((failures, remaining)) => {
                write!(
                    f,
                    "losing {failures} leaves at most {remaining} of the {} required shards",
                    code.data()
                )?;
            }
            None => write!(
                f,
                "no single placement survives all of these failures: {target}"
            )?,
        }
        if remedies.is_empty() {
            Ok(())
        } else {
            write!(f, "; {}", remedies.join(", or "))
        }
    }
}

fn sites_text(nodes: &[usize]) -> String {
    match nodes {
        [] => "a cluster with no storage nodes".to_owned(),
        [1] => "one site with 1 node".to_owned(),
        [only] => format!("one site with {only} nodes"),
        [others @ .., last] => {
            let others: Vec<String> = others.iter().map(ToString::to_string).collect();
            format!(
                "{} sites with {} and {last} nodes",
                nodes.len(),
                others.join(", ")
            )
        }
    }
}

/// Checks that a profile can meet its durability target on a topology while all nodes are
/// available.
///
/// # Errors
///
/// Returns the reason and possible remedies if no placement meets the target.
pub fn check_achievable(profile: &Profile, topology: &Topology) -> Result<(), UnachievableTarget> {
    achievable_spread(profile, &topology.nodes_with(profile.media)).map(|_| ())
}

/// Returns whether a profile can meet its minimum durability while all nodes are available.
pub fn accepts_writes(profile: &Profile, topology: &Topology) -> bool {
    spread_over(profile, &topology.nodes_with(profile.media))
        .is_some_and(|spread| spread.meets_minimum)
}

/// Returns the failures that a new stripe tolerates while all nodes are available.
pub fn best_durability(profile: &Profile, topology: &Topology) -> Vec<Failures> {
    spread_over(profile, &topology.nodes_with(profile.media))
        .map_or_else(Vec::new, |spread| spread.durability)
}

/// Returns whether a profile can meet its minimum durability while any one node is down.
pub fn tolerates_node_outage(profile: &Profile, topology: &Topology) -> bool {
    let one_node = Failures { sites: 0, nodes: 1 };
    let writes = writes_during_outage(profile, &topology.nodes_with(profile.media), one_node);
    !matches!(writes, WriteAvailability::Rejected(_))
}

fn achievable_spread(profile: &Profile, nodes: &[usize]) -> Result<Spread, UnachievableTarget> {
    let spread = spread_over(profile, nodes);
    if let Some(spread) = spread.filter(|spread| spread.meets_target) {
        return Ok(spread);
    }
    let remaining = spread_over(profile, nodes).map_or_else(
        || vec![0; profile.durability_target.failures().len()],
        |spread| spread.max_remaining,
    );
    let unmet_scenario = profile
        .durability_target
        .failures()
        .iter()
        .copied()
        .zip(remaining)
        .find(|&(_, remaining)| remaining < profile.code.data());
    Err(UnachievableTarget {
        profile: profile.name.clone(),
        code: profile.code,
        target: profile.durability_target.clone(),
        nodes: nodes.into(),
        unmet_scenario,
        remedies: if profile.media.uses_object_storage() {
            [OBJECT_STORE_REMEDY.to_owned()].into()
        } else {
            suggest_remedies(profile, nodes).into()
        },
    })
}

/// Returns the most durable distribution of one stripe over empty sites with the given node counts.
fn spread_over(profile: &Profile, nodes: &[usize]) -> Option<Spread> {
    let load = |&nodes: &usize| SiteLoad {
        writable: vec![0; nodes],
        unwritable: Vec::new(),
    };
    let loads: Vec<SiteLoad> = nodes.iter().map(load).collect();
    strongest_spread(
        &loads,
        profile.code.data_u8() + profile.code.parity_u8(),
        profile,
    )
}

/// Suggests the smallest change of each kind that makes the durability target achievable. A kind is
/// omitted if it needs a change larger than `REMEDY_MAX`.
fn suggest_remedies(profile: &Profile, nodes: &[usize]) -> Vec<String> {
    let is_achievable = |profile: &Profile, nodes: &[usize]| {
        spread_over(profile, nodes).is_some_and(|spread| spread.meets_target)
    };
    let with_code = |code: Code| Profile {
        code,
        ..profile.clone()
    };
    let largest = nodes.iter().copied().max().unwrap_or(1);
    let plural = |count: usize, noun: &str| {
        if count == 1 {
            format!("1 {noun}")
        } else {
            format!("{count} {noun}s")
        }
    };
    let more_sites = (1..=REMEDY_MAX).find(|&extra| {
        let extended: Vec<usize> = nodes
            .iter()
            .copied()
            .chain(std::iter::repeat_n(largest, extra))
            .collect();
        is_achievable(profile, &extended)
    });
    let more_nodes = (1..=REMEDY_MAX).find(|&extra| {
        let extended: Vec<usize> = nodes.iter().map(|count| count + extra).collect();
        is_achievable(profile, &extended)
    });
    let data = profile.code.data_u8();
    let parity = profile.code.parity_u8();
    let fewer_data = (1..data)
        .rev()
        .filter_map(|fewer| Code::new(fewer, data + parity - fewer));
    let fewer_data = fewer_data
        .take(REMEDY_MAX)
        .find(|&code| is_achievable(&with_code(code), nodes));
    let more_parity = (parity + 1..=u8::MAX).map_while(|count| Code::new(data, count));
    let more_parity = more_parity
        .take(REMEDY_MAX)
        .find(|&code| is_achievable(&with_code(code), nodes));
    let more_sites = more_sites.map(|extra| {
        format!(
            "add {} with {}",
            plural(extra, "site"),
            plural(largest, "storage node")
        )
    });
    let more_nodes =
        more_nodes.map(|extra| format!("add {} to every site", plural(extra, "storage node")));
    let codes = [fewer_data, more_parity]
        .into_iter()
        .flatten()
        .map(|code| format!("use erasure code {code}"));
    more_sites
        .into_iter()
        .chain(more_nodes)
        .chain(codes)
        .collect()
}

/// Returns the built-in profiles for a topology, starting with the default profile. All of them are
/// achievable.
///
/// With fewer than two storage nodes, no failure can be tolerated and the result is empty. Such a
/// cluster must define its profile and minimum durability explicitly.
pub fn defaults_for(topology: &Topology) -> Vec<Profile> {
    let nodes = topology.nodes_per_site();
    let smallest_site = nodes.iter().copied().min().unwrap_or(0);
    let largest_site = nodes.iter().copied().max().unwrap_or(0);
    let nodes_after_site_loss = nodes.iter().sum::<usize>() - largest_site;
    let failures = |sites, nodes| Failures { sites, nodes };
    // Selects the data shards, parity shards and durability target from the number of sites and the
    // number of nodes in the smallest site.
    let standard = match (nodes.len(), smallest_site) {
        (0, _) | (1, ..=1) => return Vec::new(),
        (1, 2) => (1, 1, failures(0, 1)),
        (1, 3) => (2, 2, failures(0, 1)),
        (1, 4..=5) => (2, 2, failures(0, 2)),
        (1, _) => (4, 2, failures(0, 2)),
        (2, 1) => (1, 1, failures(1, 0)),
        (2, 2) => (2, 2, failures(1, 0)),
        (2, _) => (3, 3, failures(1, 0)),
        // A 2+1 stripe needs three nodes to survive a failure, while a 2+2 stripe needs only two.
        (3, 1) if nodes_after_site_loss < 3 => (2, 2, failures(1, 0)),
        (3, 1) => (2, 1, failures(1, 0)),
        (_, ..=2) => (4, 2, failures(1, 0)),
        _ => (5, 4, failures(1, 1)),
    };
    let hot = (nodes.len() >= 3).then_some((2, 4, failures(2, 0)));
    let (data, parity, target) = standard;
    let standard = built_in("standard", data, parity, target);
    let hot = hot.and_then(|(data, parity, target)| built_in("hot", data, parity, target));
    standard
        .into_iter()
        .chain(hot)
        .filter(|profile| check_achievable(profile, topology).is_ok())
        .collect()
}

fn built_in(name: &str, data: u8, parity: u8, failures: Failures) -> Option<Profile> {
    Some(Profile {
        name: name.parse().ok()?,
        version: 1,
        code: Code::new(data, parity)?,
        durability_target: DurabilityTarget::single(failures),
        minimum_durability: DurabilityTarget::single(Failures { sites: 0, nodes: 1 }),
        media: Media::Disks,
        pack_profile: None,
    })
}

/// The effect of an outage on new writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteAvailability {
    /// Writes are accepted and are fully redundant.
    Full,
    /// Writes are accepted, but tolerate only the given failures.
    Degraded(Vec<Failures>),
    /// Writes are rejected, because the best achievable durability is below the minimum. The field
    /// contains that best durability.
    Rejected(Vec<Failures>),
    /// Enough disks remain, but writes are rejected, because the catalog has no quorum.
    NoQuorum,
}

/// The guarantees of one profile on one topology, as presented to an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub profile: Profile,
    /// For each site, its name, its number of storage nodes and its number of shards per stripe. If
    /// the shard counts vary from stripe to stripe, this is one example.
    pub shards: Vec<(SiteName, usize, u8)>,
    /// The maximal failure scenarios that a fully redundant stripe tolerates, in descending order
    /// of sites.
    pub durability: Vec<Failures>,
    /// The worst-case effect of each kind of outage on new writes.
    pub outages: Vec<(Failures, WriteAvailability)>,
}

impl Plan {
    /// Builds the plan, or explains why the profile's durability target is unachievable.
    pub fn new(profile: &Profile, topology: &Topology) -> Result<Self, UnachievableTarget> {
        let storage_sites: Vec<(&SiteName, usize)> = topology.sites_with(profile.media).collect();
        let nodes: Vec<usize> = storage_sites.iter().map(|&(_, nodes)| nodes).collect();
        let spread = achievable_spread(profile, &nodes)?;
        let mut shards: Vec<(SiteName, usize, u8)> = storage_sites
            .iter()
            .map(|&(site, nodes)| (site.clone(), nodes, 0))
            .collect();
        let split = spread.splits.first().map_or(&[][..], Vec::as_slice);
        for (site_group, counts) in spread.site_groups.iter().zip(split) {
            site_group
                .iter()
                .zip(counts)
                .for_each(|(&site, &count)| shards[site].2 = count);
        }
        let outages = [(0, 1), (1, 0), (1, 1)].map(|(sites, node_count)| Failures {
            sites,
            nodes: node_count,
        });
        let candidates: Vec<usize> = topology.voter_candidates.values().copied().collect();
        let availability = |failures| match writes_during_outage(profile, &nodes, failures) {
            WriteAvailability::Full | WriteAvailability::Degraded(_)
                if !quorum::survives(&candidates, failures) =>
            {
                WriteAvailability::NoQuorum
            }
            writes => writes,
        };
        let outages = outages
            .map(|failures| (failures, availability(failures)))
            .into();
        Ok(Self {
            profile: profile.clone(),
            shards,
            durability: spread.durability,
            outages,
        })
    }

    /// Returns the number of bytes stored per 100 bytes of content.
    pub fn overhead_percent(&self) -> usize {
        self.profile.code.total() * 100 / self.profile.code.data()
    }
}

/// Returns the worst-case effect of `failures` on new writes.
fn writes_during_outage(
    profile: &Profile,
    nodes: &[usize],
    failures: Failures,
) -> WriteAvailability {
    let mut topologies = BTreeSet::from([nodes.to_vec()]);
    for _ in 0..failures.sites {
        topologies = topologies
            .iter()
            .flat_map(|nodes| (0..nodes.len()).map(|site| without_nodes(nodes, site, usize::MAX)))
            .collect();
    }
    for _ in 0..failures.nodes {
        topologies = topologies
            .iter()
            .flat_map(|nodes| (0..nodes.len()).map(|site| without_nodes(nodes, site, 1)))
            .collect();
    }
    let outcome = |nodes: &Vec<usize>| {
        let Some(spread) = spread_over(profile, nodes) else {
            return (0, WriteAvailability::Rejected(Vec::new()));
        };
        match (spread.meets_target, spread.meets_minimum) {
            (true, _) => (2, WriteAvailability::Full),
            (_, true) => (1, WriteAvailability::Degraded(spread.durability)),
            _ => (0, WriteAvailability::Rejected(spread.durability)),
        }
    };
    let durability = |writes: &WriteAvailability| match writes {
        WriteAvailability::Full | WriteAvailability::NoQuorum => Vec::new(),
        WriteAvailability::Degraded(durability) | WriteAvailability::Rejected(durability) => {
            durability.clone()
        }
    };
    let worst = topologies
        .iter()
        .map(outcome)
        .min_by_key(|(rank, writes)| (*rank, durability(writes)));
    worst.map_or(WriteAvailability::Rejected(Vec::new()), |(_, writes)| {
        writes
    })
}

/// Returns the node counts after `count` nodes of `site` have failed. The result is sorted, so that
/// equivalent cases compare equal.
fn without_nodes(nodes: &[usize], site: usize, count: usize) -> Vec<usize> {
    let mut nodes = nodes.to_vec();
    nodes[site] = nodes[site].saturating_sub(count);
    nodes.retain(|&nodes| nodes > 0);
    nodes.sort_unstable();
    nodes
}

/// Describes which failures a write tolerates, as a verb phrase such as `survive the loss of any
/// one site`.
pub fn survival_text(durability: &[Failures]) -> String {
    let tolerated = durability
        .iter()
        .filter(|scenario| scenario.sites > 0 || scenario.nodes > 0);
    let tolerated: Vec<String> = tolerated.map(ToString::to_string).collect();
    if tolerated.is_empty() {
        return "not survive any failure".to_owned();
    }
    format!("survive the loss of {}", tolerated.join(", or "))
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Profile {
            name,
            version,
            code,
            durability_target: target,
            minimum_durability: minimum,
            ..
        } = &self.profile;
        let tolerated: Vec<String> = self.durability.iter().map(ToString::to_string).collect();
        let percent = self.overhead_percent();
        writeln!(f, "Profile {name} (version {version})")?;
        writeln!(f, "  Erasure code:        {code}")?;
        writeln!(
            f,
            "  Storage overhead:    {}.{:02}x",
            percent / 100,
            percent % 100
        )?;
        writeln!(f, "  Durability target:   {target}")?;
        writeln!(f, "  Minimum durability:  {minimum}")?;
        writeln!(f, "  Failures tolerated:  {}", tolerated.join("; "))?;
        write!(f, "  Shards per site:    ")?;
        for (index, (site, nodes, shards)) in self.shards.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            write!(
                f,
                "{comma} {site}: {shards} ({nodes} {})",
                if *nodes == 1 { "node" } else { "nodes" }
            )?;
        }
        write!(f, "\n  New writes during an outage of:")?;
        for (outage, writes) in &self.outages {
            write!(f, "\n    {outage}: ")?;
            match writes {
                WriteAvailability::Full => write!(f, "accepted, fully redundant")?,
                WriteAvailability::NoQuorum => write!(f, "rejected, no quorum of voters remains")?,
                WriteAvailability::Degraded(durability) => write!(
                    f,
                    "accepted, degraded (would {})",
                    survival_text(durability)
                )?,
                WriteAvailability::Rejected(durability) if durability.is_empty() => {
                    write!(f, "rejected, too few nodes remain")?
                }
                WriteAvailability::Rejected(durability) => {
                    write!(
                        f,
                        "rejected, below the minimum durability (would {})",
                        survival_text(durability)
                    )?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
