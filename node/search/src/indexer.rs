//! Reads changed studies from the catalog and writes them to the database.
//!
//! # Invariants
//!
//! A log entry counts as applied only after every study that changed up to that entry has been read
//! from a view that contains the entry. A study that changes again in the meantime is read again in
//! the next round.

use std::collections::BTreeMap;

use pacsvault_catalog::{
    conflicts, digest::digest_at, labels, objects::collection_totals, studies::changed_studies,
};
use pacsvault_dicom::tags;
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{View, identity::conflict_kind_name, query::ChangedStudy},
    ids::{Date, Digest, LogIndex, ObjectScope, Uid, WallMillis},
};
use pacsvault_patients::{registry::Registry, study::Study};

use crate::{
    database::{CatalogCheckpoint, Database, StudyUpdate},
    rows::{StudyRow, build_rows},
};

/// The number of studies that are read and written in one batch.
const STUDIES_PER_BATCH: usize = 512;
/// If no study has changed, the checkpoint is written only once in this many log entries. Each search
/// adds an audit entry, which would otherwise make every node write and discard its readers' caches.
const ENTRIES_PER_IDLE_CHECKPOINT: u64 = 256;

/// Writes all studies that changed after the log entry `from` to the database, and returns the last
/// entry that it then includes. `view` must include the entry `applied`. Without `from`, this performs the initial
/// load.
///
/// # Errors
///
/// Fails if the catalog cannot be read or the database cannot be written. Unless this was the
/// initial load, the database then remains valid as of `from`.
pub fn catch_up(
    database: &Database,
    view: &dyn View,
    applied: LogIndex,
    keyring: &Keyring,
    from: Option<LogIndex>,
) -> Result<LogIndex, String> {
    let digest = digest_at(view, applied).map_err(|error| error.to_string())?;
    let checkpoint = CatalogCheckpoint {
        applied,
        digest: digest.map_or(Digest([0; 32]), |(_, digest)| digest),
    };
    if from.is_none() {
        load_studies(database, view, applied, keyring)?;
    }
    let is_checkpoint_due = from.is_none_or(|from| {
        from.0 / ENTRIES_PER_IDLE_CHECKPOINT != applied.0 / ENTRIES_PER_IDLE_CHECKPOINT
    });
    let from = from.unwrap_or(applied);
    let mut cursor = None;
    loop {
        let mut changed = changed_studies(view, from, cursor.as_ref(), STUDIES_PER_BATCH)
            .map_err(|error| error.to_string())?;
        if changed.is_empty() && cursor.is_none() && !is_checkpoint_due {
            return Ok(applied);
        }
        let is_last_batch = changed.len() < STUDIES_PER_BATCH;
        let studies = read_studies(view, keyring, &changed)?;
        database
            .write(&studies, is_last_batch.then_some(&checkpoint))
            .map_err(|error| error.to_string())?;
        if is_last_batch {
            // The view advances during a long round, and the next one need not repeat what was read.
            let last = changed.last().or(cursor.as_ref());
            return Ok(last.map_or(applied, |last| applied.max(LogIndex(last.index.0 - 1))));
        }
        cursor = changed.pop();
    }
}

/// Loads an empty database with the studies that have not changed since the entry `applied`. In log
/// order, the studies of one day share a few pages, as they do in a database that has grown over time.
fn load_studies(
    database: &Database,
    view: &dyn View,
    applied: LogIndex,
    keyring: &Keyring,
) -> Result<(), String> {
    let mut cursor = None;
    loop {
        let mut studies = changed_studies(view, LogIndex(0), cursor.as_ref(), STUDIES_PER_BATCH)
            .map_err(|error| error.to_string())?;
        // A study that changes during the load would otherwise be loaded twice.
        studies.retain(|study| study.index <= applied);
        if studies.is_empty() {
            return database.finish_load().map_err(|error| error.to_string());
        }
        database
            .write(&read_studies(view, keyring, &studies)?, None)
            .map_err(|error| error.to_string())?;
        cursor = studies.pop();
    }
}

fn read_studies(
    view: &dyn View,
    keyring: &Keyring,
    studies: &[ChangedStudy],
) -> Result<Vec<StudyUpdate>, String> {
    let read_study = |changed| study_rows(view, keyring, changed);
    studies.iter().map(read_study).collect()
}

/// Builds the rows of a study.
fn study_rows(
    view: &dyn View,
    keyring: &Keyring,
    changed: &ChangedStudy,
) -> Result<StudyUpdate, String> {
    let ChangedStudy { tenant, study, .. } = changed;
    let registry = Registry {
        view,
        keyring,
        tenant,
    };
    let rows = presented_rows(study, Study::load(registry, study, None));
    let mut rows = rows.map_err(|error| error.to_string())?;
    let scope = ObjectScope::for_study(tenant, study.clone());
    let labels = labels::of_study(view, &scope).map_err(|error| error.to_string())?;
    let kinds = conflicts::open_kinds(view, &scope).map_err(|error| error.to_string())?;
    let kinds = Vec::from_iter(kinds.into_iter().map(conflict_kind_name));
    let totals = collection_totals(view, &scope).map_err(|error| error.to_string())?;
    let arrival = Date(WallMillis(totals.arrived_millis));
    for row in &mut rows {
        row.attributes.insert(tags::ARRIVAL, arrival.to_string());
        row.attributes
            .insert(tags::OPEN_CONFLICTS, kinds.join("\\"));
        // Even an empty list is inserted, to replace a value that a writer has forged.
        row.attributes.insert(tags::STUDY_LABELS, labels.join("\\"));
    }
    Ok((tenant.clone(), study.clone(), rows))
}

/// Returns the rows of a study, given the result of loading its view.
///
/// If its correction or the rule of its patient cannot be decrypted, the study gets no rows and a
/// warning is logged. Rows without them could list the study under the wrong patient. The catalog
/// cannot verify ciphertext, so an error would let one forged record stop the indexing of every
/// tenant.
pub(crate) fn presented_rows(
    uid: &Uid,
    loaded: Result<Study<'_>, pacsvault_patients::Error>,
) -> Result<Vec<StudyRow>, pacsvault_patients::Error> {
    if let Err(pacsvault_patients::Error::Keys(error)) = &loaded {
        tracing::warn!(
            study = %uid,
            %error,
            "cannot decrypt the correction of a study; searches by attribute will not find it"
        );
        return Ok(Vec::new());
    }
    let study = loaded?;
    let Registry {
        keyring, tenant, ..
    } = study.registry;
    let groups = study.visible_groups()?;
    let precedence = match study.precedence(&groups) {
        // `build_rows` omits and reports the groups whose keys are missing.
        Err(pacsvault_patients::Error::Keys(_)) => BTreeMap::new(),
        result => result?,
    };
    Ok(build_rows(
        keyring,
        tenant,
        uid,
        groups,
        &study.view,
        &precedence,
    ))
}
