//! Checks that requested re-encodings complete.
//!
//! The requested profile of each study is read from the catalog, where the latest request takes
//! precedence. In a healed cluster, every required version (an acknowledged version that no delete
//! can have removed) must reach that profile within a time limit. [`crate::checks::durability`]
//! checks that the result still satisfies the version's receipt.

use std::{sync::Arc, time::Duration};

use pacsvault_catalog::tiering;
use pacsvault_consensus::Replica;

use super::healing::wait_for_healing;
use crate::{
    checks::{durability::current_record, workload::Workload},
    faults::Nemesis,
};

/// Simulated time within which re-encoding must complete: the longest time until a study is
/// listed again, plus two minutes.
const REENCODING_TIMEOUT: Duration = Duration::from_secs(180 + 120);

/// Waits until every study uses its requested profile and the cluster is fully redundant. Reports a
/// violation and returns `false` on timeout.
pub async fn wait_for_reencoding(workload: &Arc<Workload>, nemesis: &Arc<Nemesis>) -> bool {
    let sim = &workload.cluster.sim;
    if workload.cluster.scenario.alternate_profile.is_none() {
        return true;
    }
    sim.phase("re-encoding");
    let deadline = sim.now() + REENCODING_TIMEOUT;
    loop {
        let pending = match workload.cluster.newest_replica() {
            Some(replica) => find_pending_version(workload, replica.as_ref()),
            None => Some("no replica is running".to_owned()),
        };
        let Some(pending) = pending else { break };
        sim.event("not re-encoded", &[], || pending.clone());
        if sim.now() > deadline {
            let deferrals = nemesis
                .operator
                .health()
                .await
                .map(|health| health.blocked_reasons);
            workload.report_violation(format!(
                "the healed cluster does not re-encode: {pending}; {deferrals:?}"
            ));
            return false;
        }
        sim.wait(Duration::from_millis(500)).await;
    }
    sim.hit("all studies use their requested profiles");
    wait_for_healing(workload, nemesis).await
}

/// Describes a required version that does not yet use the profile or code requested for its study.
fn find_pending_version(workload: &Workload, replica: &dyn Replica) -> Option<String> {
    let view = replica.view();
    let Some(layout) = replica.layout() else {
        return Some("there is no layout".to_owned());
    };
    for required_version in workload.with_model(|model| model.required_versions()) {
        let key = &required_version.acked_record.commit.key;
        let Some(study) = key.study() else {
            continue;
        };
        let requested = tiering::study_profile(view.as_ref(), &key.tenant, study)
            .ok()
            .flatten();
        let (Some(requested), Some(current)) =
            (requested, current_record(replica, &required_version))
        else {
            continue;
        };
        if current.commit.profile != requested {
            let version = current.version;
            let actual = &current.commit.profile;
            return Some(format!(
                "version {version} of {key} uses profile {actual} instead of {requested}"
            ));
        }
        let code = layout.profiles.get(&requested).map(|profile| profile.code);
        if code.is_some_and(|code| code != current.commit.code) {
            return Some(format!(
                "version {} of {key} uses code {}, which is not the code of profile {requested}",
                current.version, current.commit.code
            ));
        }
    }
    None
}
