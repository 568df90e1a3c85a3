//! Draws profiles that fit a topology.
//!
//! # Invariants
//!
//! Every drawn profile can meet its durability target on the topology, and tolerates the loss of
//! any one site. The site outage check in `trials` relies on this when it reads all data with one
//! site powered off.

use pacsvault_model::layout::{
    DurabilityTarget, Failures, Profile,
    plan::{Topology, check_achievable},
    profile::Code,
};

use crate::rng::SimRng;

/// Returns the standard profile for a topology.
pub(super) fn profile_for(sites: usize, nodes_per_site: usize, witness: bool) -> Profile {
    let site = Failures { sites: 1, nodes: 0 };
    let site_and_node = Failures { sites: 1, nodes: 1 };
    let (data, parity, failures) = match (sites, nodes_per_site) {
        (3, 1) => (2, 1, site),
        (3, 2) => (4, 2, site),
        (3, _) if witness => (3, 3, site),
        (3, _) => (5, 4, site_and_node),
        (4, 1) => (2, 2, site),
        (4, _) => (4, 4, site_and_node),
        (_, 1) => (3, 2, site_and_node),
        _ => (6, 4, site_and_node),
    };
    Profile {
        name: "standard".parse().expect("a valid name"),
        version: 1,
        code: Code::new(data, parity).expect("a valid code"),
        durability_target: DurabilityTarget::single(failures),
        minimum_durability: DurabilityTarget::single(Failures { sites: 0, nodes: 1 }),
        media: pacsvault_model::layout::Media::Disks,
        pack_profile: None,
    }
}

/// Returns either `standard` or another profile that can meet its durability target on `topology`.
/// `standard` must be able to meet its own target. In some runs, the minimum durability of the
/// result equals its target.
pub(super) fn draw_profile(rng: &mut SimRng, standard: Profile, topology: &Topology) -> Profile {
    let mut profile = standard.clone();
    if rng.chance(500) {
        let candidates: Vec<Profile> = candidate_profiles(&standard)
            .into_iter()
            .filter(|other| check_achievable(other, topology).is_ok())
            .collect();
        if !candidates.is_empty() {
            profile = rng.pick(&candidates).clone();
        }
    }
    // Sometimes raise the minimum durability to the target. The cluster then rejects degraded
    // writes, so the simulator may inject any damage that the durability target covers.
    if rng.chance(300) {
        profile.minimum_durability = profile.durability_target.clone();
    }
    profile
}

/// In half of the runs, returns a second profile that has a different erasure code and also fits
/// `topology`.
pub(super) fn draw_alternate(
    rng: &mut SimRng,
    default: &Profile,
    topology: &Topology,
) -> Option<Profile> {
    let fits =
        |other: &Profile| other.code != default.code && check_achievable(other, topology).is_ok();
    let candidates: Vec<Profile> = candidate_profiles(default)
        .into_iter()
        .filter(fits)
        .collect();
    if candidates.is_empty() || !rng.chance(500) {
        return None;
    }
    let mut alternate = Profile {
        name: "other".parse().expect("a valid name"),
        ..rng.pick(&candidates).clone()
    };
    let strict = default.minimum_durability == default.durability_target;
    alternate.minimum_durability = if strict {
        alternate.durability_target.clone()
    } else {
        default.minimum_durability.clone()
    };
    Some(alternate)
}

fn candidate_profiles(standard: &Profile) -> Vec<Profile> {
    let site = Failures { sites: 1, nodes: 0 };
    let site_and_node = Failures { sites: 1, nodes: 1 };
    let two_sites = Failures { sites: 2, nodes: 0 };
    let two_nodes = Failures { sites: 0, nodes: 2 };
    let site_or_nodes = DurabilityTarget::new(vec![site, two_nodes]);
    let single = |failures| Some(DurabilityTarget::single(failures));
    let candidates = [
        (1, 2, single(two_sites)),
        (2, 1, single(site)),
        (2, 2, single(site)),
        (2, 4, single(site)),
        (2, 4, single(two_sites)),
        (3, 3, single(site)),
        (3, 6, single(site_and_node)),
        (4, 2, single(site)),
        (4, 4, single(site)),
        (4, 5, single(site_and_node)),
        (5, 4, single(site_and_node)),
        (4, 2, site_or_nodes.clone()),
        (3, 4, site_or_nodes),
    ];
    let build = |(data, parity, target): (u8, u8, Option<DurabilityTarget>)| {
        Some(Profile {
            code: Code::new(data, parity)?,
            durability_target: target?,
            ..standard.clone()
        })
    };
    candidates.into_iter().filter_map(build).collect()
}
