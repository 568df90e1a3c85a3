//! Checks that a healed cluster finishes packing and frees what packing has made obsolete.
//!
//! # Checked properties
//!
//! - Within a time limit, every current instance is in a pack, no pack is pending, and no pack
//!   contains a purged version. The catalog's own backlog and totals agree with that.
//! - The shards of the originals, of replaced packs and of purged versions are then deleted.
//! - An erased study has no version and no pack.

use std::{collections::BTreeSet, time::Duration};

use pacsvault_catalog::{
    objects,
    packs::{self, queue},
};
use pacsvault_model::{
    catalog::{Error, View},
    ids::{LogIndex, ObjectScope},
    pack::is_member,
    wire::v1,
};
use pacsvault_ports::peer::PeerExt;

use crate::{
    checks::{
        orphans::{OrphanReason, find_orphans},
        workload::Workload,
    },
    cluster::Cluster,
    scenario::key_name,
};

/// Simulated time within which the backlog must be empty.
const PACKING_TIMEOUT: Duration = Duration::from_secs(90);
/// Simulated time within which released shards must be deleted. It covers many passes of the
/// garbage collector.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until nothing remains to be packed, and reports a violation on timeout. Does nothing if the
/// scenario has a long idle time.
pub(super) async fn wait_for_packing(workload: &Workload) {
    let cluster = &workload.cluster;
    if !cluster.scenario.packing.has_short_idle_time() {
        return;
    }
    cluster.sim.phase("packing");
    let deadline = cluster.sim.now() + PACKING_TIMEOUT;
    loop {
        let remaining = match cluster.newest_replica() {
            Some(replica) => find_remaining_work(workload, replica.view().as_ref())
                .unwrap_or_else(|error| Some(error.to_string())),
            None => Some("no replica is running".to_owned()),
        };
        let Some(remaining) = remaining else {
            return cluster.sim.hit("packing: backlog drained");
        };
        if cluster.sim.now() > deadline {
            let request = Box::new(v1::GetPackingStatusRequest {});
            let status = cluster
                .operator()
                .invoke(&cluster.target(0), request, STATUS_TIMEOUT)
                .await;
            return workload.report_violation(format!(
                "the healed cluster does not finish packing: {remaining}; {status:?}"
            ));
        }
        cluster.sim.wait(Duration::from_millis(200)).await;
    }
}

fn find_remaining_work(workload: &Workload, view: &dyn View) -> Result<Option<String>, Error> {
    let backlog = queue::totals(view)?;
    if backlog != queue::Backlog::default() {
        return Ok(Some(format!("the backlog is {backlog:?}")));
    }
    if let Some(pending) = packs::pending(view)?.first() {
        return Ok(Some(format!("pack {} is pending", pending.write_id)));
    }
    if let Some(rewrite) = queue::rewrites(view, None, 1)?.first() {
        return Ok(Some(format!(
            "pack {} waits for a rewrite",
            rewrite.pack_id
        )));
    }
    // The queues could have lost an item, so the versions are examined as well.
    let mut studies = BTreeSet::new();
    for key in workload.with_model(|model| model.written_keys()) {
        let key = key_name(key);
        studies.insert(ObjectScope::containing(&key));
        if key.document().is_none()
            && objects::lookup(view, &key, None)?.is_some_and(|current| !is_member(&current.commit))
        {
            return Ok(Some(format!("{key} is loose, but is not in the backlog")));
        }
    }
    let mut pack_count = 0;
    let mut member_count = 0;
    for study in &studies {
        for pack in packs::of_study(view, study)? {
            let write_id = pack.commit.write_id;
            let live_count = packs::members(view, &pack)?.len();
            let written_count = workload.cluster.logs.member_count(write_id);
            if live_count != written_count {
                return Ok(Some(format!(
                    "pack {write_id} has {live_count} of its {written_count} members, but is not \
                     queued for a rewrite"
                )));
            }
            pack_count += 1;
            member_count += live_count as u64;
        }
    }
    let totals = packs::totals(view)?;
    let totals_match = totals.packs == pack_count && totals.members == member_count;
    Ok((!totals_match).then(|| {
        format!("there are {pack_count} packs with {member_count} members, but the totals are {totals:?}")
    }))
}

/// Waits until the volumes have deleted every shard that the entries up to `index` released, and
/// reports a violation on timeout.
pub(super) async fn wait_for_release(workload: &Workload, index: LogIndex) {
    let cluster = &workload.cluster;
    let deadline = cluster.sim.now() + cluster.scenario.recovery_window + RELEASE_TIMEOUT;
    while let Err(reason) = check_released(cluster, index) {
        if cluster.sim.now() > deadline {
            return workload
                .report_violation(format!("released shards were not deleted: {reason}"));
        }
        cluster.sim.wait(Duration::from_secs(1)).await;
    }
    cluster.sim.hit("packing: all released shards deleted");
}

fn check_released(cluster: &Cluster, index: LogIndex) -> Result<(), String> {
    let replica = cluster.newest_replica().ok_or("no replica is running")?;
    let layout = replica.layout().ok_or("no layout")?;
    for orphan in find_orphans(cluster, replica.as_ref(), &layout)? {
        let is_due =
            matches!(orphan.reason, OrphanReason::Deleted(released_at) if released_at <= index);
        if is_due && !orphan.has_corrupt_tombstone(cluster) {
            return Err(format!("{orphan:?}"));
        }
    }
    Ok(())
}

/// Checks that no version or pack of an erased study has returned.
pub(super) fn check_erasures(workload: &Workload) {
    let Some(replica) = workload.cluster.newest_replica() else {
        return;
    };
    for study in workload.with_model(|model| model.erased_studies.clone()) {
        match find_live_data(replica.view().as_ref(), &study) {
            Ok(None) => workload
                .cluster
                .sim
                .hit("packing: erased study stayed empty"),
            Ok(Some(data)) => {
                workload.report_violation(format!("erased data has returned: {data}"))
            }
            Err(error) => workload
                .report_violation(format!("an erased study is unreadable: {study}: {error}")),
        }
    }
}

fn find_live_data(view: &dyn View, study: &ObjectScope) -> Result<Option<String>, Error> {
    if let Some(pending) = packs::pending(view)?
        .iter()
        .find(|pack| pack.study == *study)
    {
        return Ok(Some(format!(
            "pack {} of {study} is pending",
            pending.write_id
        )));
    }
    let mut records = objects::all_versions(view, study)?;
    records.extend(packs::of_study(view, study)?);
    let live = records.iter().find(|record| record.deleted.is_none());
    Ok(live.map(|record| {
        format!(
            "version {} of {} is live",
            record.version, record.commit.key
        )
    }))
}
