//! Calculates the statistics of a run from its recorded operations: throughput and latency for each
//! second, and the gap in service that each fault caused.
//!
//! # Invariants
//!
//! - All functions are pure.
//! - Every operation is counted in exactly one sample.
//! - Only successful writes and reads end a gap in service. Deletions are counted separately.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_testkit::history::{OperationKind, OperationSample};

use crate::{
    observer::Observation,
    record::{Counts, FaultRecord, MASKED, Outage, STOP_KIND, Sample, SiteOutage, Totals},
};

/// The interval that one sample covers.
const SAMPLE_MS: u64 = 1_000;

/// Sorts `values` and returns the given percentile, or `None` if there are no values.
pub fn percentile(values: &mut [u64], percent: usize) -> Option<u64> {
    values.sort_unstable();
    let last = values.len().checked_sub(1)?;
    values
        .get((values.len() * percent / 100).min(last))
        .copied()
}

fn millis(micros: Option<u64>) -> Option<f64> {
    micros.map(|micros| micros as f64 / 1_000.0)
}

/// Groups the operations into one-second samples by their completion time. Each sample also
/// contains the cluster state from the latest observation that had finished by the end of that
/// second.
pub fn samples(
    operations: &[OperationSample],
    observations: &[Observation],
    duration_ms: u64,
) -> Vec<Sample> {
    let mut samples = Vec::new();
    let mut operations = operations.to_vec();
    let mut observations = observations.iter().peekable();
    operations.sort_unstable_by_key(|operation| operation.ended_us);
    let mut remaining = operations.as_slice();
    let mut latest: Option<&Observation> = None;
    let mut at_ms = 0;
    while at_ms < duration_ms || !remaining.is_empty() {
        at_ms += SAMPLE_MS;
        let count = remaining.partition_point(|operation| operation.ended_us < at_ms * 1_000);
        let (current, later) = remaining.split_at(count);
        remaining = later;
        while let Some(observation) =
            observations.next_if(|observation| observation.finished_ms <= at_ms)
        {
            latest = Some(observation);
        }
        samples.push(sample(at_ms, current, latest));
    }
    samples
}

fn sample(at_ms: u64, operations: &[OperationSample], observation: Option<&Observation>) -> Sample {
    let latencies_us = |kind: OperationKind| -> Vec<u64> {
        let successful = operations
            .iter()
            .filter(|operation| operation.succeeded && operation.kind == kind);
        successful
            .map(|operation| operation.ended_us - operation.started_us)
            .collect()
    };
    let mut writes = latencies_us(OperationKind::Write);
    let mut reads = latencies_us(OperationKind::Read);
    Sample {
        at_ms,
        counts: counts(operations),
        write_p50_ms: millis(percentile(&mut writes, 50)),
        write_p99_ms: millis(percentile(&mut writes, 99)),
        read_p50_ms: millis(percentile(&mut reads, 50)),
        read_p99_ms: millis(percentile(&mut reads, 99)),
        bytes_by_failures_tolerated: observation
            .and_then(|observation| observation.bytes_by_failures_tolerated),
        bytes_unreadable: observation.and_then(|observation| observation.unreadable_bytes),
        bytes_below_target: observation.and_then(|observation| observation.bytes_below_target),
        leader: observation.and_then(|observation| observation.leader.clone()),
        nodes_responding: observation.map(|observation| observation.responding.len() as u64),
    }
}

fn counts(operations: &[OperationSample]) -> Counts {
    let mut counts = Counts::default();
    for operation in operations {
        let (count, bytes) = match (operation.kind, operation.succeeded) {
            (OperationKind::Write, true) => {
                (&mut counts.writes_acked, Some(&mut counts.bytes_written))
            }
            (OperationKind::Write, false) if operation.rejected => {
                (&mut counts.writes_rejected, None)
            }
            (OperationKind::Write, false) => (&mut counts.writes_unknown, None),
            (OperationKind::Delete, true) => (&mut counts.deletes, None),
            (OperationKind::Delete, false) => (&mut counts.deletes_failed, None),
            (OperationKind::Read, true) => (&mut counts.reads_ok, Some(&mut counts.bytes_read)),
            (OperationKind::Read, false) => (&mut counts.reads_failed, None),
        };
        *count += 1;
        if let Some(bytes) = bytes {
            *bytes += operation.bytes;
        }
    }
    counts
}

/// Returns the longest gap between successes, in milliseconds, from `from_ms` until the first
/// success at or after `to_ms`. If there is no such success, the last gap ends at `to_ms`.
/// `ended_us` must be sorted.
pub fn longest_gap_ms(ended_us: &[u64], from_ms: u64, to_ms: u64) -> u64 {
    let mut longest_us = 0;
    let mut last_us = from_ms * 1_000;
    for at_us in ended_us
        .iter()
        .copied()
        .filter(|at_us| *at_us >= from_ms * 1_000)
    {
        longest_us = longest_us.max(at_us - last_us);
        last_us = at_us;
        if at_us >= to_ms * 1_000 {
            return longest_us / 1_000;
        }
    }
    longest_us.max((to_ms * 1_000).saturating_sub(last_us)) / 1_000
}

/// Returns the sorted completion times of the successful operations of one kind, in one site or in
/// all sites.
fn success_times_us(
    operations: &[OperationSample],
    kind: OperationKind,
    site: Option<&str>,
) -> Vec<u64> {
    let is_in_site =
        |operation: &&OperationSample| site.is_none_or(|site| *operation.site == *site);
    let successful = operations
        .iter()
        .filter(|operation| operation.succeeded && operation.kind == kind)
        .filter(is_in_site);
    let mut ended_us: Vec<u64> = successful.map(|operation| operation.ended_us).collect();
    ended_us.sort_unstable();
    ended_us
}

/// Describes a gap in writes or reads that exceeded `limit_ms` in one of `sites` between `from_ms`
/// and `to_ms`. Returns `None` if there was no such gap.
pub fn find_service_gap(
    operations: &[OperationSample],
    sites: &BTreeSet<String>,
    from_ms: u64,
    to_ms: u64,
    limit_ms: u64,
) -> Option<String> {
    sites.iter().find_map(|site| {
        [
            ("acknowledged writes", OperationKind::Write),
            ("reads", OperationKind::Read),
        ]
        .into_iter()
        .find_map(|(label, kind)| {
            let gap = longest_gap_ms(
                &success_times_us(operations, kind, Some(site)),
                from_ms,
                to_ms,
            );
            (gap > limit_ms).then(|| format!("{gap} ms without {label} in site {site}"))
        })
    })
}

/// The fault kinds that make nodes unreachable. They are measured even as secondary faults, which
/// are faults that accompany the main fault of a step.
const OUTAGE_KINDS: [&str; 7] = [
    "kill",
    STOP_KIND,
    "pause",
    "partition",
    "one-way partition",
    "partial partition",
    "full partition",
];

/// Returns the gaps in service that each fault caused. `until_ms` is the time at which the workload
/// ended.
///
/// Masked faults, whose effect another fault hides, are omitted. So are secondary faults that leave
/// all nodes reachable, because the main fault of their step covers the same period.
pub fn outages(
    operations: &[OperationSample],
    sites: &BTreeSet<String>,
    faults: &[FaultRecord],
    until_ms: u64,
) -> Vec<Outage> {
    let writes_and_reads = |site| {
        [
            success_times_us(operations, OperationKind::Write, site),
            success_times_us(operations, OperationKind::Read, site),
        ]
    };
    let [writes, reads] = writes_and_reads(None);
    let by_site: BTreeMap<&String, [Vec<u64>; 2]> = sites
        .iter()
        .map(|site| (site, writes_and_reads(Some(site))))
        .collect();
    let outage = |fault: &FaultRecord| {
        let from_ms = fault.started_ms;
        let to_ms = fault.ended_ms.unwrap_or(until_ms);
        let overlapping = faults.iter().filter(|other| {
            other.started_ms <= to_ms && other.ended_ms.unwrap_or(until_ms) >= from_ms
        });
        let isolated: BTreeSet<&String> = overlapping
            .flat_map(|other| &other.isolated_sites)
            .collect();
        let site_outage = |(site_name, [writes, reads]): (&&String, &[Vec<u64>; 2])| SiteOutage {
            site: (*site_name).clone(),
            write_gap_ms: longest_gap_ms(writes, from_ms, to_ms),
            read_gap_ms: longest_gap_ms(reads, from_ms, to_ms),
            isolated: isolated.contains(*site_name),
        };
        Outage {
            fault: fault.number,
            kind: fault.kind.clone(),
            started_ms: fault.started_ms,
            write_gap_ms: longest_gap_ms(&writes, from_ms, to_ms),
            read_gap_ms: longest_gap_ms(&reads, from_ms, to_ms),
            sites: by_site.iter().map(site_outage).collect(),
        }
    };
    let is_measured =
        |fault: &&FaultRecord| !fault.secondary || OUTAGE_KINDS.contains(&fault.kind.as_str());
    faults
        .iter()
        .filter(|fault| fault.effect != MASKED)
        .filter(is_measured)
        .map(outage)
        .collect()
}

/// Returns the operation counts of the run, and the longest gaps between `from_ms` and `until_ms`.
pub fn totals(operations: &[OperationSample], faults: u64, from_ms: u64, until_ms: u64) -> Totals {
    Totals {
        counts: counts(operations),
        faults,
        max_write_gap_ms: longest_gap_ms(
            &success_times_us(operations, OperationKind::Write, None),
            from_ms,
            until_ms,
        ),
        max_read_gap_ms: longest_gap_ms(
            &success_times_us(operations, OperationKind::Read, None),
            from_ms,
            until_ms,
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(started_ms: u64, ended_ms: u64, succeeded: bool) -> OperationSample {
        OperationSample {
            site: "a".into(),
            started_us: started_ms * 1_000,
            ended_us: ended_ms * 1_000,
            kind: OperationKind::Write,
            succeeded,
            rejected: !succeeded,
            bytes: 10,
        }
    }

    fn success_at(ms: u64, kind: OperationKind, site: &str) -> OperationSample {
        OperationSample {
            kind,
            site: site.into(),
            ..write(ms, ms, true)
        }
    }

    fn sites(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn deletions_do_not_count_as_writes() {
        let deletes: Vec<OperationSample> = (0..60)
            .map(|second| success_at(second * 1_000, OperationKind::Delete, "a"))
            .collect();
        let reason = find_service_gap(&deletes, &sites(&["a"]), 0, 30_000, 20_000)
            .expect("nothing was stored");
        assert!(
            reason.contains("without acknowledged writes in site a"),
            "{reason}"
        );
        let totals = totals(&deletes, 0, 0, 60_000);
        assert_eq!((totals.counts.deletes, totals.counts.writes_acked), (60, 0));
        assert_eq!(totals.max_write_gap_ms, 60_000);
    }

    #[test]
    fn gap_extends_to_first_success_after_fault() {
        let ended_us: Vec<u64> = [900, 1_100, 1_200, 6_000, 6_100, 9_000]
            .map(|ms| ms * 1_000)
            .into();
        assert_eq!(longest_gap_ms(&ended_us, 1_000, 5_000), 4_800);
        assert_eq!(longest_gap_ms(&ended_us, 1_150, 1_160), 50);
        assert_eq!(longest_gap_ms(&ended_us, 9_500, 12_000), 2_500);
        assert_eq!(longest_gap_ms(&[], 1_000, 3_000), 2_000);
    }

    #[test]
    fn early_successes_do_not_hide_later_gap() {
        let site_a = sites(&["a"]);
        let early = |n: u64| {
            [
                success_at(10_000 + n, OperationKind::Write, "a"),
                success_at(10_000 + n, OperationKind::Read, "a"),
            ]
        };
        let early: Vec<OperationSample> = (0..50).flat_map(early).collect();
        assert_eq!(
            find_service_gap(&early, &site_a, 10_000, 29_000, 20_000),
            None
        );
        let reason = find_service_gap(&early, &site_a, 10_000, 31_000, 20_000)
            .expect("the successes ended early");
        assert!(reason.contains("without acknowledged writes"), "{reason}");
        let mut only_writes = early;
        only_writes
            .extend((0..20).map(|n| success_at(11_000 + n * 1_000, OperationKind::Write, "a")));
        let reason = find_service_gap(&only_writes, &site_a, 10_000, 31_000, 20_000);
        assert_eq!(reason.as_deref(), Some("20951 ms without reads in site a"));
    }

    #[test]
    fn gaps_are_measured_per_site() {
        let writes_and_reads = |n: u64| {
            [
                success_at(n * 1_000, OperationKind::Write, "a"),
                success_at(n * 1_000, OperationKind::Read, "a"),
            ]
        };
        let only_a: Vec<OperationSample> = (0..40).flat_map(writes_and_reads).collect();
        assert_eq!(
            find_service_gap(&only_a, &sites(&["a"]), 0, 39_000, 20_000),
            None
        );
        let reason = find_service_gap(&only_a, &sites(&["a", "b"]), 0, 39_000, 20_000)
            .expect("site b has no successes");
        assert!(reason.contains("in site b"), "{reason}");
        let partition = |number: u64, started_ms: u64, isolated_sites: &[&str]| FaultRecord {
            number,
            started_ms,
            ended_ms: Some(started_ms + 5_000),
            isolated_sites: isolated_sites
                .iter()
                .map(|site| (*site).to_owned())
                .collect(),
            ..FaultRecord::default()
        };
        let outages = outages(
            &only_a,
            &sites(&["a", "b"]),
            &[partition(1, 1_000, &[]), partition(2, 20_000, &["b"])],
            39_000,
        );
        let gaps: Vec<_> = outages
            .iter()
            .map(|outage| (outage.write_gap_ms, outage.sites[1].isolated))
            .collect();
        assert_eq!(gaps, [(1_000, false), (1_000, true)]);
        assert!(
            outages
                .iter()
                .all(|outage| outage.sites[0].write_gap_ms == 1_000 && outage.sites[1].site == "b")
        );
        assert!(
            outages
                .iter()
                .all(|outage| outage.sites[1].write_gap_ms == 5_000),
            "a site without operations is reported"
        );
    }

    fn write_at(ms: u64) -> OperationSample {
        write(ms, ms, true)
    }

    #[test]
    fn secondary_fault_is_measured_only_if_it_causes_outage() {
        let fault = |number: u64, kind: &str, secondary: bool, effect: &str| FaultRecord {
            number,
            kind: kind.to_owned(),
            started_ms: 1_000,
            ended_ms: Some(5_000),
            effect: effect.to_owned(),
            secondary,
            ..FaultRecord::default()
        };
        let faults = [
            fault(1, "wipe", false, ""),
            fault(2, "clock step", true, ""),
            fault(3, "kill", true, "no response from b1, b2"),
            fault(4, "pause", true, MASKED),
        ];
        let outages = outages(
            &[write_at(500), write_at(6_000)],
            &sites(&["a"]),
            &faults,
            9_000,
        );
        let gaps: Vec<_> = outages
            .iter()
            .map(|outage| (outage.fault, outage.write_gap_ms))
            .collect();
        assert_eq!(gaps, [(1, 5_000), (3, 5_000)]);
    }

    #[test]
    fn every_operation_is_in_one_sample() {
        let operations = [
            write(0, 999, true),
            write(0, 1_000, true),
            write(10, 2_500, false),
            write(0, 7_000, true),
        ];
        let samples = samples(&operations, &[], 4_000);
        assert_eq!(
            samples
                .iter()
                .map(|sample| sample.counts.writes_acked)
                .collect::<Vec<_>>(),
            [1, 1, 0, 0, 0, 0, 0, 1]
        );
        assert_eq!(
            samples
                .iter()
                .map(|sample| sample.counts.writes_rejected)
                .sum::<u64>(),
            1
        );
        assert_eq!(totals(&operations, 0, 0, 8_000).counts.writes_acked, 3);
        assert_eq!(totals(&operations, 0, 0, 8_000).max_write_gap_ms, 6_000);
    }

    #[test]
    fn samples_add_up_to_the_totals() {
        let kinds = [
            OperationKind::Write,
            OperationKind::Delete,
            OperationKind::Read,
        ];
        let operation = |n: u64| OperationSample {
            succeeded: !n.is_multiple_of(3),
            rejected: n.is_multiple_of(5),
            kind: kinds[usize::try_from(n % 7 % 3).unwrap_or(0)],
            ..write(n * 37, n * 37 + n % 11 * 90, true)
        };
        let operations: Vec<OperationSample> = (0..400).map(operation).collect();
        let mut sum = Counts::default();
        for sample in samples(&operations, &[], 9_000) {
            let Counts {
                writes_acked,
                writes_rejected,
                writes_unknown,
                ..
            } = sample.counts;
            let Counts {
                deletes,
                deletes_failed,
                reads_ok,
                reads_failed,
                bytes_written,
                bytes_read,
                ..
            } = sample.counts;
            sum.writes_acked += writes_acked;
            sum.writes_rejected += writes_rejected;
            sum.writes_unknown += writes_unknown;
            sum.deletes += deletes;
            sum.deletes_failed += deletes_failed;
            sum.reads_ok += reads_ok;
            sum.reads_failed += reads_failed;
            sum.bytes_written += bytes_written;
            sum.bytes_read += bytes_read;
        }
        let totals = totals(&operations, 0, 0, 20_000);
        assert_eq!(sum, totals.counts);
        assert!(
            sum.writes_rejected > 0
                && sum.writes_unknown > 0
                && sum.deletes_failed > 0
                && sum.reads_failed > 0
        );
    }

    #[test]
    fn node_count_is_absent_before_first_observation() {
        let observation = Observation {
            finished_ms: 1_500,
            responding: ["a1".to_owned()].into(),
            ..Observation::default()
        };
        let nodes: Vec<_> = samples(&[], &[observation], 3_000)
            .iter()
            .map(|sample| sample.nodes_responding)
            .collect();
        assert_eq!(nodes, [None, Some(1), Some(1)]);
    }
}
