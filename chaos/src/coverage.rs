//! Coverage requirements for a large batch of seeds.
//!
//! A batch must exercise every fault type, every kind of persistent failure in the liveness check,
//! and every coverage probe in production code. [`EXEMPT_PROBES`] lists the probes that are not
//! required, with the reason for each.

use std::collections::BTreeMap;

use pacsvault_model::probe;

use crate::{scenario::FAULTS, trials::liveness};

/// The smallest batch to which the coverage requirements apply.
pub const FULL_COVERAGE_SEEDS: usize = 1_000;

/// Required coverage tags that the harness itself records.
const HARNESS_TAGS: &[&str] = &[
    "excess failures: linearizable read rejected without a quorum",
    "excess failures: read of lost content returned an error code",
    "excess failures: restarted on corrupted volumes",
    "excess failures: write rejected without a quorum",
    "catalog compared with the disks",
    "tolerable damage on several machines",
    "deletion checked against the logs",
    "disk failed: directory operation",
    "disk failed: write",
    "follow-up: a machine wiped",
    "follow-up: a node drained and removed",
    "follow-up: a site wiped",
    "follow-up: all studies re-encoded",
    "follow-up: all orphans garbage collected",
    "follow-up: volumes scanned for orphans",
    "follow-up: disks of a machine corrupted",
    "health returned to OK",
    "all versions requested after disk corruption",
    "all versions verified on disk",
    "machine restarted with a write only in its disk cache",
    "operator: removed a drained node",
    "operator: emptied the trash of a study",
    "packing: activation checked",
    "packing: activation during faults",
    "packing: all released shards deleted",
    "packing: backlog drained",
    "packing: defective pack discarded",
    "packing: entire member read",
    "packing: erased study stayed empty",
    "packing: late arrival merged into a pack",
    "packing: leader crashed at Activate",
    "packing: leader crashed at Prepare",
    "packing: member compressed",
    "packing: member verified on disk",
    "packing: pack discarded for another reason",
    "packing: pack of several content stripes",
    "packing: pack repaired by a node without keys",
    "packing: pack rewritten without its dead members",
    "packing: pack with two versions of an instance",
    "packing: packed study erased",
    "packing: packer crashed at Prepare",
    "packing: range of a member of several blocks read",
    "packing: range of a member read",
    "packing: re-encoded member verified on disk",
    "packing: series imported",
    "packing: shards joined in place",
    "packing: shards moved and joined",
    "packing: verifier crashed at Activate",
    "packing: write returned the receipt of a member",
    "re-encoded version verified on disk",
    "receipt verified on disk",
    "rows of all replicas compared",
    "optional version verified on disk",
    "volume contents compared across a restart",
    "write acknowledged through an open pack",
];

/// Limits on how often a check may be skipped, as (tag for a skip, reference tag, maximum skips per
/// 1,000 occurrences of the reference tag).
///
/// Most limits are about twice the rate measured over 230 seeds. If a check is skipped more often
/// than its limit allows, it no longer runs often enough to be trusted.
const SKIP_LIMITS: &[(&str, &str, u64)] = &[
    (
        "excess failures: quorum loss skipped, voters unknown",
        "excess failures: logs of half of the voters destroyed",
        100,
    ),
    (
        "liveness: content unavailable during the outage",
        "liveness: version with enough surviving shards read",
        100,
    ),
    (
        "liveness: risk check skipped, no replica running",
        "liveness: survivors made progress",
        20,
    ),
    (
        "liveness: no leader candidate reaches all survivors",
        "liveness: leader reaches all survivors",
        300,
    ),
    (
        "liveness: skipped, voters unknown",
        "liveness: survivors made progress",
        40,
    ),
    (
        "liveness: skipped, no tolerable outage",
        "liveness: survivors made progress",
        40,
    ),
    (
        "liveness: quorum lost to a pending membership change",
        "liveness: survivors made progress",
        20,
    ),
    (
        "liveness: stripe skipped, damage exceeds its guarantee",
        "liveness: survivors made progress",
        500,
    ),
    (
        "liveness: too few nodes for this code to tolerate another failure",
        "liveness: survivors made progress",
        100,
    ),
    (
        "liveness: too few survivors for repair",
        "liveness: survivors made progress",
        250,
    ),
    (
        "liveness: write skipped, minimum durability unachievable",
        "liveness: write accepted",
        1000,
    ),
    (
        "site outage: minimum durability unachievable",
        "site outage: all versions read",
        650,
    ),
    (
        "receipt check skipped: version re-encoded",
        "receipt verified on disk",
        10,
    ),
    (
        "receipt check skipped: version packed",
        "receipt verified on disk",
        20,
    ),
    (
        "receipt check skipped: shards relocated",
        "receipt verified on disk",
        10,
    ),
    (
        "follow-up: all orphans garbage collected except newer ones",
        "follow-up: all orphans garbage collected",
        60,
    ),
    (
        "follow-up: deleted shard with a corrupt tombstone",
        "follow-up: volumes scanned for orphans",
        60,
    ),
];
/// A probe's exemption must be removed if more than this many seeds per 1,000 reach the probe.
const EXEMPT_SEEDS_MAX: u64 = 10;

/// The reason for exempting probes that at most one of the first 300 seeds reached.
const RARE: &str =
    "believed to be too rare for 1,000 seeds; require it once larger batches reach it";

/// The reason for exempting probes that no simulated fault can reach.
const NOT_SIMULATED: &str =
    "address changes and rollbacks are not simulated; the consensus integration tests cover them";

/// Probes that a batch does not have to reach, each with the reason.
pub const EXEMPT_PROBES: &[(&str, &str)] = &[
    (
        "recovery: repair aborted: its writes took too long",
        "calls time out after 20 s, which is a third of the limit for a repair's writes",
    ),
    (
        "recovery: newer cluster version activated",
        "there is only one cluster version; node/consensus/tests/integration/autopilot.rs tests \
         the activation",
    ),
    (
        "recovery: volume unfenced automatically",
        "no disk fails for as long as `lost_after`; node/planner/src/liveness_tests.rs tests it",
    ),
    ("recovery: node updated its outdated registration", RARE),
    ("recovery: member found at another address", NOT_SIMULATED),
    (
        "recovery: rolled-back member added again as a learner",
        NOT_SIMULATED,
    ),
    ("recovery: replica rollback detected", NOT_SIMULATED),
    (
        "recovery: earlier record of a retried write is no longer durable enough",
        RARE,
    ),
    ("recovery: relocation rejected: its target is fenced", RARE),
    ("recovery: quarantined stripe retried", RARE),
    (
        "recovery: garbage collection skipped: the volume is not assigned to this node",
        RARE,
    ),
    (
        "recovery: write rejected while a stale copy is being deleted",
        RARE,
    ),
];

/// Required coverage tags for faults that affect clients.
pub const CLIENT_TAGS: &[&str] = &[
    "clients isolated with their site",
    "clients stopped with their site",
    "client link disrupted",
    "write rejected: client clock off by more than a day",
];

/// Returns a message for each coverage requirement that a batch of `seeds` seeds did not meet.
/// `table` is the result of [`crate::run::coverage`].
pub fn gaps(table: &BTreeMap<&'static str, (u64, u64)>, seeds: usize) -> Vec<String> {
    let faults = FAULTS.into_iter().map(|fault| fault.coverage_tag());
    let is_required = |tag: &&str| !EXEMPT_PROBES.iter().any(|(exempt, _)| exempt == tag);
    let harness_tags = HARNESS_TAGS
        .iter()
        .chain(liveness::REQUIRED_TAGS)
        .chain(CLIENT_TAGS)
        .copied();
    let required = faults
        .chain(harness_tags)
        .chain(probe::TAGS.iter().copied().filter(is_required));
    let missed = required
        .filter(|tag| !table.contains_key(tag))
        .map(|tag| format!("no seed covered `{tag}`"));
    missed
        .chain(excessive_skips(table))
        .chain(obsolete_exemptions(table, seeds))
        .collect()
}

/// Reports the checks that were skipped more often than [`SKIP_LIMITS`] allows.
fn excessive_skips(table: &BTreeMap<&'static str, (u64, u64)>) -> impl Iterator<Item = String> {
    let times = |tag: &str| table.get(tag).map_or(0, |(times, _)| *times);
    let check_limit =
        |(skip_tag, reference_tag, max_per_mille): &(&'static str, &'static str, u64)| {
            let skipped = times(skip_tag);
            let total = times(reference_tag);
            let exceeded = skipped * 1_000 > total * max_per_mille;
            exceeded.then(|| {
                format!(
                    "`{skip_tag}` occurred {skipped} times for {total} occurrences of \
                     `{reference_tag}`; the limit is {max_per_mille} per 1,000"
                )
            })
        };
    SKIP_LIMITS
        .iter()
        .filter_map(check_limit)
        .collect::<Vec<_>>()
        .into_iter()
}

/// Reports the exempt probes that are reached often enough to be required.
fn obsolete_exemptions(
    table: &BTreeMap<&'static str, (u64, u64)>,
    seeds: usize,
) -> impl Iterator<Item = String> {
    let check_exemption = |(tag, _): &(&'static str, &str)| {
        let seeds_reached = table.get(tag).map_or(0, |(_, seeds)| *seeds);
        let is_frequent = seeds_reached * 1_000 > EXEMPT_SEEDS_MAX * seeds as u64;
        is_frequent.then(|| {
            format!(
                "`{tag}` is exempt, but {seeds_reached} of {seeds} seeds reached it; remove the \
                 exemption"
            )
        })
    };
    EXEMPT_PROBES
        .iter()
        .filter_map(check_exemption)
        .collect::<Vec<_>>()
        .into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exemptions_name_existing_probes() {
        assert!(
            EXEMPT_PROBES
                .iter()
                .all(|(tag, reason)| probe::is_known(tag) && !reason.is_empty())
        );
    }

    #[test]
    fn gaps_lists_exactly_the_missing_required_tags() {
        let harness_tags = HARNESS_TAGS
            .iter()
            .chain(liveness::REQUIRED_TAGS)
            .chain(CLIENT_TAGS)
            .copied();
        let all_tags = FAULTS
            .into_iter()
            .map(|fault| fault.coverage_tag())
            .chain(harness_tags)
            .chain(probe::TAGS.iter().copied());
        let is_exempt = |tag: &&str| EXEMPT_PROBES.iter().any(|(exempt, _)| exempt == tag);
        let table: BTreeMap<_, _> = all_tags
            .filter(|tag| !is_exempt(tag))
            .map(|tag| (tag, (1, 1)))
            .collect();
        assert_eq!(gaps(&table, 1_000), Vec::<String>::new());
        assert_eq!(gaps(&BTreeMap::new(), 1_000).len(), table.len());
    }

    #[test]
    fn excessive_skips_are_reported() {
        let (skip_tag, reference_tag, max_per_mille) = SKIP_LIMITS[0];
        let table =
            |skipped| BTreeMap::from([(skip_tag, (skipped, 1)), (reference_tag, (1_000, 1))]);
        assert_eq!(excessive_skips(&table(max_per_mille)).count(), 0);
        assert_eq!(excessive_skips(&table(max_per_mille + 1)).count(), 1);
        assert_eq!(
            excessive_skips(&BTreeMap::from([(skip_tag, (1, 1))])).count(),
            1
        );
    }
    #[test]
    fn obsolete_exemptions_are_reported() {
        let table = |seeds| BTreeMap::from([(EXEMPT_PROBES[0].0, (seeds, seeds))]);
        assert_eq!(
            obsolete_exemptions(&table(EXEMPT_SEEDS_MAX), 1_000).count(),
            0
        );
        assert_eq!(
            obsolete_exemptions(&table(EXEMPT_SEEDS_MAX + 1), 1_000).count(),
            1
        );
    }
}
