//! Prometheus metrics for repair. Only the leader has values for most of them;
//! `pacsvault_repair_is_leader` identifies that node.
//!
//! # Invariants
//!
//! - Label values are bounded: they are redundancy margins, causes or cluster members.
//! - A node resets the leader's gauges to 0 when it loses leadership, so that stale values are not
//!   mistaken for current ones.

use std::{collections::BTreeSet, time::Duration};

use metrics::{counter, gauge};
use pacsvault_model::{
    health::{Cause, RedundancyMargin, report::RepairOutcome},
    layout::NodeState,
};
use parking_lot::Mutex;

use crate::{pass::CatalogSurvey, task_queue::TaskQueue};

/// The values of the `failures_tolerated` label, each with the largest redundancy margin that it
/// includes.
const MARGIN_BUCKETS: [(&str, RedundancyMargin); 4] = [
    ("unreadable", RedundancyMargin::Unreadable),
    ("0", RedundancyMargin::Tolerates(0)),
    ("1", RedundancyMargin::Tolerates(1)),
    ("2+", RedundancyMargin::Tolerates(u8::MAX)),
];
const CAUSES: [(&str, Cause); 4] = [
    ("repair", Cause::Repair),
    ("redistribute", Cause::Misplaced),
    ("drain", Cause::Drain),
    ("rebalance", Cause::Rebalance),
];

/// The members for which this process has exported a state. A gauge persists after its member is
/// removed, so it must be reset.
static EXPORTED_MEMBERS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Records whether this node is the leader. Resets the leader's gauges if it is not.
pub fn set_leader(is_leader: bool) {
    gauge!("pacsvault_repair_is_leader").set(f64::from(u8::from(is_leader)));
    if !is_leader {
        reset_leader_gauges();
    }
}

fn reset_leader_gauges() {
    for (label, _) in MARGIN_BUCKETS {
        gauge!("pacsvault_content_bytes", "failures_tolerated" => label).set(0.0);
    }
    gauge!("pacsvault_content_below_target_bytes").set(0.0);
    gauge!("pacsvault_repair_quarantined_stripes").set(0.0);
    for (label, _) in CAUSES {
        gauge!("pacsvault_repair_pending_stripes", "cause" => label).set(0.0);
        gauge!("pacsvault_repair_pending_bytes", "cause" => label).set(0.0);
    }
    gauge!("pacsvault_repair_running_stripes").set(0.0);
    gauge!("pacsvault_repair_rate_bytes_per_second").set(0.0);
    set_member_states(std::iter::empty());
}

/// Exports `states`, and resets the gauge of every other previously exported member to 0, which is
/// not a valid state.
fn set_member_states(states: impl Iterator<Item = (String, NodeState)>) {
    let mut exported = EXPORTED_MEMBERS.lock();
    let mut stale = std::mem::take(&mut *exported);
    for (name, state) in states {
        gauge!("pacsvault_member_state", "member" => name.clone()).set(f64::from(state as u8));
        stale.remove(&name);
        exported.insert(name);
    }
    for name in stale {
        gauge!("pacsvault_member_state", "member" => name).set(0.0);
    }
}

/// Counts the result of a finished task.
pub fn record_task(result: &RepairOutcome) {
    match result {
        RepairOutcome::Relocated {
            written_bytes,
            read_bytes,
            wan_bytes,
        } => {
            counter!("pacsvault_repair_stripes_total").increment(1);
            counter!("pacsvault_repair_written_bytes_total").increment(*written_bytes);
            counter!("pacsvault_repair_read_bytes_total").increment(*read_bytes);
            counter!("pacsvault_repair_wan_bytes_total").increment(*wan_bytes);
        }
        RepairOutcome::Outdated => counter!("pacsvault_repair_stale_tasks_total").increment(1),
        RepairOutcome::Irreparable(_) => {
            counter!("pacsvault_repair_irreparable_total").increment(1)
        }
    }
}

/// Updates the gauges from a completed survey.
pub fn record_survey(catalog_survey: &CatalogSurvey, queue: &mut TaskQueue, now: Duration) {
    let survey = &catalog_survey.survey;
    let mut previous_max = None;
    for (label, bucket_max) in MARGIN_BUCKETS {
        let in_bucket = survey.by_margin.0.iter().filter(|(margin, _)| {
            **margin <= bucket_max && previous_max.is_none_or(|last| **margin > last)
        });
        let bytes: u64 = in_bucket.map(|(_, totals)| totals.content_bytes).sum();
        gauge!("pacsvault_content_bytes", "failures_tolerated" => label).set(bytes as f64);
        previous_max = Some(bucket_max);
    }
    gauge!("pacsvault_content_below_target_bytes").set(survey.below_target.content_bytes as f64);
    gauge!("pacsvault_repair_quarantined_stripes").set(catalog_survey.quarantined.1 as f64);
    for (label, cause) in CAUSES {
        let totals = survey.pending.get(&cause).copied().unwrap_or_default();
        gauge!("pacsvault_repair_pending_stripes", "cause" => label).set(totals.stripes as f64);
        gauge!("pacsvault_repair_pending_bytes", "cause" => label).set(totals.shard_bytes as f64);
    }
    gauge!("pacsvault_repair_running_stripes").set(queue.running_count() as f64);
    gauge!("pacsvault_repair_rate_bytes_per_second").set(queue.progress.rate(now) as f64);
    let members = catalog_survey
        .inputs
        .layout
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Removed);
    set_member_states(members.map(|node| (node.name.as_str().to_owned(), node.state)));
}
