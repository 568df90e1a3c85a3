//! Lists the contents of a study in another archive.
//!
//! Only hierarchical queries are used, because support for relational queries is optional.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_dicom::{Attribute, Patient, tags};
use pacsvault_remote::{Matches, Query, RemoteArchive, RemoteError, Row, Scope};

use crate::{
    archives::{Instance, Instances, Listing, STUDY_INSTANCES_MAX, Study},
    attributes::COMPARED_TAGS,
    error::Error,
};

const SERIES_MAX: usize = 10_000;
/// The most results that are read for a query that names one UID.
const LOOKUP_MATCHES_MAX: usize = 100;

/// The query service of another archive.
pub trait Finder {
    async fn query(&self, query: &Query) -> Result<Matches, Error>;

    /// Like [`Finder::query`], but repeats a query that fails or finds nothing, because some
    /// archives intermittently omit results.
    async fn query_twice(&self, query: &Query) -> Result<Matches, Error> {
        match self.query(query).await {
            Ok(matches) if matches.rows.is_empty() => self.query(query).await,
            Err(Error::Request(_)) => self.query(query).await,
            result => result,
        }
    }
}

impl Finder for RemoteArchive {
    async fn query(&self, query: &Query) -> Result<Matches, Error> {
        match self.find(query).await {
            Ok(matches) => Ok(matches),
            Err(error) => Err(classify(self, error).await),
        }
    }
}

/// Distinguishes an outage from the failure of one request. An archive can drop the connection
/// whenever it reads a certain corrupt file, and the migration must not wait for that to end.
pub async fn classify(archive: &RemoteArchive, error: RemoteError) -> Error {
    if matches!(error, RemoteError::Settings(_)) {
        return Error::Remote(error);
    }
    if (error.affects_all_requests() || error.is_transient())
        && let Err(outage) = archive.check().await
    {
        return Error::Unavailable {
            archive: "the other archive",
            cause: outage.to_string(),
        };
    }
    Error::Request(error.to_string())
}

pub async fn find_study(finder: &impl Finder, study_uid: &str) -> Result<Option<Study>, Error> {
    let rows = study_rows(finder, study_uid).await?;
    Ok(rows
        .first()
        .map(|row| Study::from_attributes(|tag| row.value(tag))))
}

/// Lists the series that the archive returns for a study, and the series of `known`. Returns `None`
/// if the archive does not have the study.
pub async fn list(
    finder: &impl Finder,
    study_uid: &str,
    known: &Instances,
) -> Result<Option<Listing>, Error> {
    let study_rows = study_rows(finder, study_uid).await?;
    let Some(row) = study_rows.first() else {
        return Ok(None);
    };
    let study = Study::from_attributes(|tag| row.value(tag));
    let mut listing = Listing {
        study_count: study.instance_count.map(u64::from),
        ..Listing::default()
    };
    for row in &study_rows {
        listing.attributes.add(|tag| row.value(tag));
    }

    let mut patients = BTreeSet::from_iter(study_rows.iter().map(|row| {
        Patient::from_attributes(&COMPARED_TAGS.map(|tag| Attribute {
            tag,
            value: row.value(tag).to_owned(),
        }))
    }));
    listing.patient = patients
        .pop_first()
        .flatten()
        .filter(|_| patients.is_empty());
    let series_query = Query {
        scope: Scope::Series {
            study_uid: study_uid.to_owned(),
        },
        filters: Vec::new(),
        returned: vec![tags::NUMBER_OF_SERIES_RELATED_INSTANCES],
        matches_max: SERIES_MAX,
    };
    let (series_rows, is_partial) = available_rows(finder, &series_query).await?;
    listing.is_partial = is_partial;
    let mut series_counts: BTreeMap<&str, u32> = known
        .values()
        .map(|instance| (instance.series_uid.as_str(), 0))
        .collect();
    series_counts.remove("");
    for row in &series_rows {
        let count = row.value(tags::NUMBER_OF_SERIES_RELATED_INSTANCES).parse();
        series_counts.insert(row.value(tags::SERIES_INSTANCE_UID), count.unwrap_or(0));
    }

    for (series_uid, count) in series_counts {
        let remaining_count = STUDY_INSTANCES_MAX.saturating_sub(listing.instances.len());
        if remaining_count == 0 {
            listing.is_partial = true;
            break;
        }
        let mut query = instance_query(study_uid, series_uid, remaining_count);
        // C-GET needs the SOP classes, but the key is optional. Orthanc reads it from the files, and
        // fails the query if one of them is lost.
        query.returned.push(tags::SOP_CLASS_UID);
        let (rows, mut is_partial) = available_rows(finder, &query).await?;
        let mut plain_rows = Vec::new();
        if is_partial || rows.len() < count as usize {
            query.returned.clear();
            (plain_rows, is_partial) = available_rows(finder, &query).await?;
        }
        listing.is_partial |= is_partial;
        listing.series_total += u64::from(count).max(rows.len().max(plain_rows.len()) as u64);
        for row in plain_rows.into_iter().chain(rows) {
            let instance = Instance {
                series_uid: series_uid.to_owned(),
                sop_class: row.value(tags::SOP_CLASS_UID).to_owned(),
            };
            listing
                .instances
                .insert(row.value(tags::SOP_INSTANCE_UID).to_owned(), instance);
        }
    }
    Ok(Some(listing))
}

/// Like [`list`], but also queries each absent instance of `expected` by its UID, in case the
/// results were truncated.
pub async fn list_expected(
    finder: &impl Finder,
    study_uid: &str,
    expected: &Instances,
) -> Result<Listing, Error> {
    let Some(mut listing) = list(finder, study_uid, expected).await? else {
        return Ok(Listing::default());
    };
    for (uid, instance) in expected {
        if listing.contains(uid) {
            continue;
        }
        let mut query = instance_query(study_uid, &instance.series_uid, LOOKUP_MATCHES_MAX);
        query.filters.push((tags::SOP_INSTANCE_UID, uid.clone()));
        let rows = finder.query_twice(&query).await?.rows;
        if rows
            .iter()
            .any(|row| row.value(tags::SOP_INSTANCE_UID) == uid)
        {
            listing.instances.insert(uid.clone(), instance.clone());
            listing.is_partial = true;
        }
    }
    Ok(listing)
}

/// Returns several rows if the archive has the study under more than one patient.
async fn study_rows(finder: &impl Finder, study_uid: &str) -> Result<Vec<Row>, Error> {
    let returned = BTreeSet::from_iter(COMPARED_TAGS.into_iter().chain(Study::TAGS));
    let query = Query {
        scope: Scope::Studies,
        filters: vec![(tags::STUDY_INSTANCE_UID, study_uid.to_owned())],
        returned: Vec::from_iter(returned),
        matches_max: LOOKUP_MATCHES_MAX,
    };
    let matches = finder.query_twice(&query).await?;
    let rows = matches.rows.into_iter().chain(matches.repeated_rows);
    Ok(rows
        .filter(|row| row.value(tags::STUDY_INSTANCE_UID) == study_uid)
        .collect())
}

fn instance_query(study_uid: &str, series_uid: &str, matches_max: usize) -> Query {
    Query {
        scope: Scope::Instances {
            study_uid: study_uid.to_owned(),
            series_uid: series_uid.to_owned(),
        },
        filters: Vec::new(),
        returned: Vec::new(),
        matches_max,
    }
}

/// Returns the results of `query`, and whether some are evidently missing. Neither a study nor a
/// series can be empty.
async fn available_rows(finder: &impl Finder, query: &Query) -> Result<(Vec<Row>, bool), Error> {
    match finder.query_twice(query).await {
        Ok(matches) => {
            let is_partial =
                matches.is_truncated || matches.invalid_count > 0 || matches.rows.is_empty();
            Ok((matches.rows, is_partial))
        }
        Err(error) => {
            let cause = error.into_request_failure()?;
            tracing::info!(cause, "cannot list a part of a study");
            Ok((Vec::new(), true))
        }
    }
}
