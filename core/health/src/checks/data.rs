//! The checks of the stored data, its durability and its repair.

use pacsvault_model::{text::size_text, wire::v1};

use super::{capacity::new_writes, nodes::expects_lower_redundancy, requests::is_significant};
use crate::{ClusterEvidence, findings::Findings};

/// Returns the size of `amount` as text, or `None` if it contains no stripe.
pub(crate) fn describe_amount(amount: Option<v1::DataAmount>) -> Option<String> {
    let amount = amount.filter(|amount| amount.stripes > 0)?;
    Some(format!(
        "{} of stored data",
        size_text(amount.content_bytes)
    ))
}

pub(crate) fn availability(evidence: &ClusterEvidence, findings: &mut Findings) {
    let Some(data) = findings.require_data(evidence) else {
        return;
    };
    if let Some(amount) = describe_amount(data.unreadable) {
        findings.critical(format!(
            "{amount} is unreadable because too few shards are available"
        ));
    }
}

pub(crate) fn durability_target(evidence: &ClusterEvidence, findings: &mut Findings) {
    new_writes(evidence, findings);
    if let Some(data) = findings.require_data(evidence)
        && let Some(amount) = describe_amount(data.below_target)
    {
        findings.warning(format!("{amount} is below its durability target"));
    }
    for process in evidence.processes() {
        if let Some(stores) = &process.evidence.stores
            && is_significant(stores.degraded, stores.succeeded)
        {
            findings.warning(format!(
                "{} of {} recent writes through {process} missed their durability target",
                stores.degraded, stores.succeeded
            ));
        }
    }
}

pub(crate) fn repair(evidence: &ClusterEvidence, findings: &mut Findings) {
    let Some(data) = findings.require_data(evidence) else {
        return;
    };
    if data.quarantined_stripes > 0 {
        findings.critical(format!(
            "stripes that could not be repaired are quarantined ({} in total)",
            data.quarantined_stripes
        )).advise("fix the disks that the repair status names, and run `pacsvault storage repair retry`");
    }
    if data.repair_paused {
        findings
            .warning("repair is paused")
            .advise("run `pacsvault storage repair resume`");
    }
    if describe_amount(data.below_target).is_none() {
        return;
    }
    if !data.repair_failure.is_empty() {
        findings.warning(&data.repair_failure);
    }
    for reason in &data.blocked_reasons {
        findings.add_unless_expected(
            expects_lower_redundancy(evidence),
            v1::HealthStatus::Warning,
            format!("repair is waiting: {reason}"),
        );
    }
}
