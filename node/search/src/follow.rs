//! Reads changed studies from the catalog and writes them to the database.
//!
//! **Invariant.** A log entry counts as applied only after every study that changed up to that entry has been read from
//! a view that contains the entry. A study that changes again in the meantime is read again in the next round.

use std::{
    sync::{Mutex, PoisonError, mpsc},
    thread,
};

use pacsvault_catalog::{
    digest::remembered_digest,
    history::lookup,
    studies::{all_studies, changed_studies, series_groups},
};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{
        View,
        command::Attribute,
        query::{ChangedStudy, SeriesGroup},
    },
    documents::{correction_of, is_correction},
    ids::{Digest, LogIndex, Tenant, Uid, WallMillis},
};

use crate::{
    database::{Changed, Database, Mark},
    rows::rows,
};

/// Studies read and written at once.
pub(crate) const STUDIES_AT_ONCE: usize = 512;
/// Threads that read the catalog for a new database. A study takes four times as long to read as to write.
const FILLERS: usize = 3;

/// Writes down everything that changed behind `from` in a catalog that has `applied`, up to where the database is right then.
///
/// # Errors
/// The catalog cannot be read, or the database not be written. It is right up to `from`, as before.
pub fn catch_up(
    database: &Database,
    view: &dyn View,
    applied: LogIndex,
    keyring: &Keyring,
    from: LogIndex,
) -> Result<LogIndex, String> {
    let digest = remembered_digest(view, applied).map_err(|error| error.to_string())?;
    let mark = Mark { applied, digest: digest.map_or(Digest([0; 32]), |(_, digest)| digest) };
    let mut from = from;
    if from == LogIndex(0) {
        fill(database, view, keyring)?;
        from = applied;
    }
    let mut last = None;
    loop {
        let mut changed =
            changed_studies(view, from, last.as_ref(), STUDIES_AT_ONCE).map_err(|error| error.to_string())?;
        let is_end = changed.len() < STUDIES_AT_ONCE;
        let studies = rows_of(view, keyring, &changed)?;
        database.write(&studies, is_end.then_some(&mark)).map_err(|error| error.to_string())?;
        if is_end {
            return Ok(applied);
        }
        last = changed.pop();
    }
}

/// Writes each study once into a new database, and completes it.
fn fill(database: &Database, view: &dyn View, keyring: &Keyring) -> Result<(), String> {
    let last = Mutex::new(None);
    let next_page = || {
        let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
        let studies = all_studies(view, last.as_ref(), STUDIES_AT_ONCE).map_err(|error| error.to_string());
        if let Ok(studies) = &studies {
            *last = Some(studies.last()?.clone());
        }
        drop(last);
        Some(studies.and_then(|studies| rows_of(view, keyring, &studies)))
    };
    thread::scope(|scope| {
        let (read, pages) = mpsc::sync_channel(FILLERS);
        for read in vec![read; FILLERS] {
            // It ends with the studies, or when nobody takes its pages any more.
            scope.spawn(move || std::iter::from_fn(next_page).all(|page| read.send(page).is_ok()));
        }
        pages.into_iter().try_for_each(|page| database.write(&page?, None).map_err(|error| error.to_string()))
    })?;
    database.complete().map_err(|error| error.to_string())
}

fn rows_of(view: &dyn View, keyring: &Keyring, studies: &[ChangedStudy]) -> Result<Vec<Changed>, String> {
    let one = |changed: &ChangedStudy| {
        let groups = series_groups(view, &changed.tenant, &changed.study).map_err(|error| error.to_string())?;
        study_rows(view, keyring, changed, groups, None)
    };
    studies.iter().map(one).collect()
}

/// What counts in place of what the images of a study say, as of a time or of now.
pub fn correction(
    view: &dyn View,
    keyring: &Keyring,
    (tenant, study): (&Tenant, &Uid),
    as_of: Option<WallMillis>,
) -> Result<Vec<Attribute>, String> {
    let key = keyring.catalog_key(&correction_of(tenant, study));
    let found = lookup(view, &key, None, as_of).map_err(|error| error.to_string())?;
    let details = found
        .filter(is_correction)
        .map(|found| keyring.details(&found.commit))
        .transpose()
        .map_err(|error| error.to_string())?;
    Ok(details.map(|details| details.attributes).unwrap_or_default())
}

/// The rows of a study with these instances.
pub(crate) fn study_rows(
    view: &dyn View,
    keyring: &Keyring,
    changed: &ChangedStudy,
    groups: Vec<SeriesGroup>,
    as_of: Option<WallMillis>,
) -> Result<Changed, String> {
    let ChangedStudy { tenant, study, .. } = changed;
    let correction = correction(view, keyring, (tenant, study), as_of)?;
    let rows = rows(keyring, tenant, study, groups, &correction).unwrap_or_else(|error| {
        tracing::warn!(%study, %error, "cannot decrypt the attributes of a study; searches by attribute will not find it");
        Vec::new()
    });
    Ok((tenant.clone(), study.clone(), rows))
}
