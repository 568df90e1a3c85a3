//! Study queries for the search feature. They use the derived study indexes, so that search does
//! not have to read every instance of a study.

use pacsvault_model::{
    catalog::{
        CommittedVersion, Error, View,
        query::{ChangedStudy, SeriesGroup},
    },
    ids::{LogIndex, ObjectScope, Tenant, Uid, WallMillis},
    wire::{parse_fixed, v1},
};

use crate::{
    context::CommandContext,
    derived::{
        studies::{parse_series_totals, record_change},
        table::SeriesTotals,
    },
    keys,
    objects::{
        packed_uids, read_by_write_id, read_object, resolve, shared::SharedAttributeReader,
        visit_objects,
    },
    overlay::Overlay,
    tables::{Table, read_message, scope_prefix},
};

/// The number of rows read per scan.
const SCAN_ROWS: usize = 256;
/// The most instances examined for one SOP Instance UID. There is more than one only if a sender
/// reused the UID.
const SAME_UID_MAX: usize = 64;
/// The most rows of the index of packed instances that are examined for one UID. They include the
/// rows of deleted instances.
const PACKED_CANDIDATES_MAX: usize = 1_024;
/// The average number of instances per UID that one request may find, beyond [`SAME_UID_MAX`].
const INSTANCES_PER_UID_MAX: usize = 4;
/// The maximum number of attempts of a lookup by UID while its records change concurrently.
const LOOKUP_ATTEMPTS: usize = 3;

/// Returns the studies whose last change has a log index greater than `after`, in log order,
/// continuing after `last`. It returns fewer than `limit` only at the end.
///
/// The view may change between calls. A study that changes in the meantime appears again later, so
/// a caller that reads to the end has seen every study that changed before that point.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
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
    view.scan(&from, &to, limit)?
        .iter()
        .map(parse_change)
        .collect()
}

/// Returns the study that was changed last.
pub fn last_change(view: &dyn View) -> Result<Option<ChangedStudy>, Error> {
    let (from, to) = keys::changed_studies(LogIndex(0));
    view.last(&from, &to)?
        .as_ref()
        .map(parse_change)
        .transpose()
}

/// Returns the index of the last entry that changed `study`, or of a later entry.
pub fn changed_index(view: &dyn View, tenant: &Tenant, study: &Uid) -> Result<LogIndex, Error> {
    let row = keys::study_change(&keys::tenant_study(tenant.as_str(), study.as_str()));
    let record: Option<v1::StudyChangeRecord> = read_message(view, &row)?;
    Ok(LogIndex(record.map_or(0, |record| record.index)))
}

fn parse_change((key, _): &(Vec<u8>, Vec<u8>)) -> Result<ChangedStudy, Error> {
    let (index, tenant, study) = keys::parse_changed_study(key)?;
    Ok(ChangedStudy {
        index,
        tenant,
        study,
    })
}

/// Records that a rejection or a change to a patient has changed how `study` is presented, so that
/// the search indexes read it again.
pub(crate) fn mark_view_changed(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    study: &ObjectScope,
) -> Result<(), Error> {
    if study.study().is_some() {
        let time = context.time.0.to_be_bytes().to_vec();
        overlay.put(Table::ViewChange.scope_key(study), time);
    }
    reindex(overlay, context, study)
}

/// Makes the search indexes read `study` again. Unlike [`mark_view_changed`], this does not
/// invalidate a pending request to erase the study.
pub(crate) fn reindex(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    study: &ObjectScope,
) -> Result<(), Error> {
    let Some(uid) = study.study() else {
        return Ok(());
    };
    let encoded = keys::tenant_study(study.tenant.as_str(), uid.as_str());
    record_change(overlay, &encoded, context.index)
}

/// Returns whether a rejection or a change to a patient has affected `study` after `time`.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn is_view_changed_after(
    view: &dyn View,
    study: &ObjectScope,
    time: WallMillis,
) -> Result<bool, Error> {
    let Some(bytes) = view.get(&Table::ViewChange.scope_key(study))? else {
        return Ok(false);
    };
    Ok(u64::from_be_bytes(parse_fixed("view change", &bytes)?) > time.0)
}

/// Returns the current versions of the instances in other studies that have the SOP Instance UID
/// of an instance in `study`, each with that instance. The search ends after `results_max`
/// results.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn duplicates(
    view: &dyn View,
    study: &ObjectScope,
    results_max: usize,
) -> Result<Vec<(CommittedVersion, CommittedVersion)>, Error> {
    let mut pairs = Vec::new();
    let range = keys::prefix_range(keys::object(&scope_prefix(study)));
    visit_objects(view, range, |name, object| {
        let last_part = name.rsplit(|byte| *byte == 0).find(|part| !part.is_empty());
        let uid = String::from_utf8_lossy(last_part.unwrap_or_default()).parse::<Uid>();
        if let (Ok(uid), Some(current)) = (uid, object.current) {
            let (from, to) = keys::instances_with_uid(&study.tenant, &uid);
            let loose_count = view.scan(&from, &to, 2)?.len();
            if loose_count + packed_uids::candidates(view, &study.tenant, &uid, 2)?.len() > 1 {
                let own = resolve(view, current)?;
                let others = by_uid(view, &study.tenant, &uid)?
                    .into_iter()
                    .filter(|other| other.commit.key.study() != study.study());
                pairs.extend(others.map(|other| (own.clone(), other)));
            }
        }
        Ok(pairs.len() < results_max)
    })?;
    Ok(pairs)
}

/// Returns the instances of a study grouped by series and shared attributes. A series has one group
/// unless its instances have conflicting attributes.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn series_groups(
    view: &dyn View,
    tenant: &Tenant,
    study: &Uid,
) -> Result<Vec<SeriesGroup>, Error> {
    let (mut from, to) = keys::series_groups(tenant, study);
    let mut shared = SharedAttributeReader::new(view);
    let mut groups = Vec::new();
    loop {
        let rows = view.scan(&from, &to, SCAN_ROWS)?;
        let is_end = rows.len() < SCAN_ROWS;
        for (key, value) in rows {
            let (series, [study_id, series_id]) = keys::parse_series_group(&key)?;
            let SeriesTotals {
                instances,
                size_bytes,
            } = parse_series_totals(&value)?;
            let study_attributes = shared.by_id(tenant, study, &study_id)?;
            let series_attributes = shared.by_id(tenant, study, &series_id)?;
            groups.push(SeriesGroup {
                series,
                instances,
                size_bytes,
                study_attributes,
                series_attributes,
            });
            from = keys::after(key);
        }
        if is_end {
            return Ok(groups);
        }
    }
}

/// Checks that a request for `uid_count` SOP Instance UIDs may return `instance_count` instances.
/// A writer that reuses UIDs could otherwise make a small request need a large amount of memory.
///
/// # Errors
///
/// Returns a message for the caller if there are too many instances.
pub fn check_uid_reuse(uid_count: usize, instance_count: usize) -> Result<(), String> {
    let instance_count_max = SAME_UID_MAX + INSTANCES_PER_UID_MAX * uid_count;
    if instance_count <= instance_count_max {
        return Ok(());
    }
    Err(format!(
        "cannot look up {uid_count} SOP Instance UIDs: more than {instance_count_max} instances \
         have these UIDs, because senders reused them; request fewer UIDs at a time, or request \
         whole series"
    ))
}

/// Returns the current versions of the instances with this SOP Instance UID. There is more than one
/// only if a sender reused the UID.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn by_uid(view: &dyn View, tenant: &Tenant, uid: &Uid) -> Result<Vec<CommittedVersion>, Error> {
    // An instance can be packed between the two reads, so the loose versions must be read first.
    let mut versions = loose_by_uid(view, tenant, uid)?;
    for name in packed_uids::candidates(view, tenant, uid, PACKED_CANDIDATES_MAX)? {
        if versions.len() >= SAME_UID_MAX {
            break;
        }
        let Some(record) = read_object(view, &name)?.and_then(|object| object.current) else {
            continue;
        };
        let committed = resolve(view, record)?;
        let key = &committed.commit.key;
        if key.tenant == *tenant && versions.iter().all(|known| known.commit.key != *key) {
            versions.push(committed);
        }
    }
    // The order must not depend on which of the instances are packed.
    versions
        .sort_by(|left, right| (left.time, &left.commit.key).cmp(&(right.time, &right.commit.key)));
    Ok(versions)
}

fn loose_by_uid(
    view: &dyn View,
    tenant: &Tenant,
    uid: &Uid,
) -> Result<Vec<CommittedVersion>, Error> {
    let (from, to) = keys::instances_with_uid(tenant, uid);
    let mut versions = Vec::new();
    // The view may change between reads. If a record was replaced after its index row was read, the
    // next attempt finds its successor.
    for _attempt in 0..LOOKUP_ATTEMPTS {
        versions.clear();
        let mut changed_concurrently = false;
        for (key, _) in view.scan(&from, &to, SAME_UID_MAX)? {
            let record = read_by_write_id(view, keys::parse_instance_uid(&key)?)?;
            let Some(record) = record.filter(|record| record.deleted.is_none()) else {
                changed_concurrently = true;
                continue;
            };
            let committed = resolve(view, record)?;
            // The index key contains only a digest of the tenant and the UID, so collisions must be
            // filtered out.
            if committed.commit.key.tenant == *tenant
                && committed.commit.key.instance() == Some(uid)
            {
                versions.push(committed);
            }
        }
        if !changed_concurrently {
            break;
        }
    }
    Ok(versions)
}
