//! The queries that search uses to learn about studies without reading their instances. They read the derived study
//! indexes.

use std::collections::BTreeMap;

use bytes::Bytes;
use pacsvault_model::{
    catalog::{
        CommittedVersion, Error, View,
        command::SharedName,
        query::{ChangedStudy, SeriesGroup},
    },
    ids::{LogIndex, Tenant, Uid},
    wire::{open, v1},
};

use crate::{
    derived::studies::{Count, count_of},
    keys,
    objects::{read_instance, resolve},
};

/// Instances of one UID that are looked at: more than one means that somebody gave it twice.
const SAME_UID_MAX: usize = 64;
/// Looks at rows of a UID while their records change.
const LOOKS: usize = 3;

/// Studies that were changed by entries behind `after`, in the order of these entries: at most `limit` of them, fewer only at the end.
///
/// The view may be of a store that moves: a study that is changed meanwhile comes again, further behind. So whoever has read to the end
/// has met every study that was changed before.
/// # Errors
/// The state is unreadable.
pub fn changed_studies(
    view: &dyn View,
    after: LogIndex,
    last: Option<&ChangedStudy>,
    limit: usize,
) -> Result<Vec<ChangedStudy>, Error> {
    let (mut from, to) = keys::changed_studies(after);
    if let Some(last) = last {
        let study = keys::tenant_study(last.tenant.as_str(), last.study.as_str());
        from = keys::after(keys::changed_study(last.index, &study));
    }
    let one = |(key, _): &(Vec<u8>, Vec<u8>)| {
        let (index, tenant, study) = keys::parse_changed_study(key)?;
        Ok(ChangedStudy { index, tenant, study })
    };
    view.scan(&from, &to, limit)?.iter().map(one).collect()
}

/// Studies that were ever changed, in the order of their keys, behind `last`: at most `limit` of them, fewer only at the end.
///
/// Each comes once, also of a store that moves. What else is known of them lies in the same order, and is read much faster so.
/// # Errors
/// The state is unreadable.
pub fn all_studies(view: &dyn View, last: Option<&ChangedStudy>, limit: usize) -> Result<Vec<ChangedStudy>, Error> {
    let (mut from, to) = keys::study_changes();
    if let Some(last) = last {
        from = keys::after(keys::study_change(&keys::tenant_study(last.tenant.as_str(), last.study.as_str())));
    }
    let one = |(key, value): &(Vec<u8>, Vec<u8>)| {
        let index = LogIndex(open::<v1::StudyChangeRecord>("study change record", value)?.index);
        keys::parse_tenant_study(key).map(|(tenant, study)| ChangedStudy { index, tenant, study })
    };
    view.scan(&from, &to, limit)?.iter().map(one).collect()
}

/// The instances of a study in groups, series by series: one each, unless instances of a series contradict each other.
/// # Errors
/// The state is unreadable.
pub fn series_groups(view: &dyn View, tenant: &Tenant, study: &Uid) -> Result<Vec<SeriesGroup>, Error> {
    let (mut from, to) = keys::series_groups(tenant, study);
    let mut known: BTreeMap<[u8; 8], Bytes> = BTreeMap::new();
    let mut shared = |id: [u8; 8]| {
        if id == [0; 8] {
            return Ok::<Bytes, Error>(Bytes::new());
        }
        if let Some(known) = known.get(&id) {
            return Ok(known.clone());
        }
        let row = view.get(&keys::shared(&SharedName { tenant: tenant.clone(), study: study.clone(), id }))?;
        let gone = || Error::Inconsistent(format!("the shared attributes of study {study} are missing"));
        let encrypted = open::<v1::SharedRecord>("shared attributes", &row.ok_or_else(gone)?)?.encrypted;
        known.insert(id, encrypted.clone());
        Ok(encrypted)
    };
    let mut groups = Vec::new();
    loop {
        let rows = view.scan(&from, &to, 256)?;
        let is_end = rows.len() < 256;
        for (key, value) in rows {
            let (series, [of_study, of_series]) = keys::parse_series_group(&key)?;
            let Count { instances, size_bytes } = count_of(&value)?;
            let (of_study, of_series) = (shared(of_study)?, shared(of_series)?);
            groups.push(SeriesGroup { series, instances, size_bytes, of_study, of_series });
            from = keys::after(key);
        }
        if is_end {
            return Ok(groups);
        }
    }
}

/// Newest versions of the instances with this SOP Instance UID: one, unless somebody gave it twice.
/// # Errors
/// The state is unreadable.
pub fn by_uid(view: &dyn View, tenant: &Tenant, uid: &Uid) -> Result<Vec<CommittedVersion>, Error> {
    let (from, to) = keys::instances_with_uid(tenant, uid);
    let mut found = Vec::new();
    // The view may be of a store that moves: a row whose record was replaced meanwhile has a successor, which is found at another look.
    for _look in 0..LOOKS {
        found.clear();
        let mut moved = false;
        for (key, _) in view.scan(&from, &to, SAME_UID_MAX)? {
            let record = read_instance(view, keys::parse_instance_uid(&key)?)?;
            let Some(record) = record.filter(|record| record.deleted.is_none()) else {
                moved = true;
                continue;
            };
            let sealed = resolve(view, record)?;
            // The row has a digest of both, which others may share.
            if sealed.commit.key.tenant == *tenant && sealed.commit.key.instance() == Some(uid) {
                found.push(sealed);
            }
        }
        if !moved {
            break;
        }
    }
    Ok(found)
}
