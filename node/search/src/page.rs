//! Computes one page of search results. Studies and series come from the database, and instances
//! come from the catalog.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
};

use pacsvault_catalog::{nearline, objects::list, studies};
use pacsvault_consensus::Replica;
use pacsvault_dicom::{COMPUTED, Level, Patient, query::Condition, tags, transfer_syntax};
use pacsvault_keys::Keys;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::{ObjectScope, Uid},
    study_view::StudyView,
};
use pacsvault_patients::{registry::Registry, study::Study};
use pacsvault_ports::peer::{Find, FindLevel, FindPage, ListScope};

use crate::query::{self, Error, ParsedQuery};

/// The maximum number of series to scan for one page of instances.
const SERIES_SCANNED_MAX: usize = 2_000;
/// The number of series to read from the database in one query.
const SERIES_PER_BATCH: usize = 64;

/// The position at which a page of an instance search starts. The page token encodes it.
#[derive(Default)]
struct InstanceCursor {
    /// The number of matches that remain to be skipped.
    skip: u64,
    /// The position of the last completed series, or the UID of the study to start with.
    series_position: Vec<u8>,
    /// The catalog's page token within the next series.
    instance_token: Vec<u8>,
}

/// The request and the dependencies of one running search.
pub(crate) struct SearchContext<'a> {
    pub(crate) request: &'a Find,
    pub(crate) keys: &'a Keys,
    pub(crate) replica: Option<&'a dyn Replica>,
    /// The view of the study whose instances were read last.
    pub(crate) last_view: RefCell<Option<(Uid, StudyView)>>,
}

impl SearchContext<'_> {
    pub(crate) fn fetch_page(&self, connection: &rusqlite::Connection) -> Result<FindPage, Error> {
        let mut parsed = ParsedQuery::parse(self.request)?;
        let instance_uids = std::mem::take(&mut parsed.instance_uids);
        if !instance_uids.is_empty() {
            let mut instances = self.lookup_instances(&instance_uids)?;
            instances.retain(|version| self.instance_attributes(version).is_some());
            if self.request.level == FindLevel::Instance {
                let start = self.start_position()?;
                self.sort_by_study(&mut instances, &start);
                let rows = self.instance_rows(connection, &instances)?;
                return Ok(self.page_from_instances(rows, &parsed, &start));
            }
            let series_key = |version: &CommittedVersion| {
                Some((
                    version.commit.key.study()?.to_string(),
                    version.commit.key.series()?.to_string(),
                ))
            };
            parsed.within_series = Some(instances.iter().filter_map(series_key).collect());
            if instances.is_empty() {
                return Ok(FindPage {
                    total: self.request.count.then_some(0),
                    ..FindPage::default()
                });
            }
        }
        if self.request.level == FindLevel::Instance {
            return self.scan_instances(connection, &parsed);
        }
        let limit = self.request.page_size;
        let mut found = query::fetch_rows(
            connection,
            self.request,
            &parsed,
            &self.request.page_token,
            self.request.skip_rows,
            limit + 1,
        )?;
        let has_more = found.len() > limit;
        found.truncate(limit);
        let next_page_token = found
            .last()
            .filter(|_| has_more)
            .map(|(_, position)| position.clone())
            .unwrap_or_default();
        let total = self
            .request
            .count
            .then(|| query::count_rows(connection, self.request, &parsed))
            .transpose()?;
        Ok(FindPage {
            rows: found.into_iter().map(|(row, _)| row).collect(),
            next_page_token,
            total,
        })
    }

    fn replica(&self) -> Result<&dyn Replica, Error> {
        self.replica
            .ok_or_else(|| Error::Rejected("this node is still starting; retry shortly".to_owned()))
    }

    /// Looks up instances by SOP Instance UID. Malformed and repeated UIDs are ignored.
    fn lookup_instances(&self, uids: &[String]) -> Result<Vec<CommittedVersion>, Error> {
        let view = self.replica()?.view();
        let mut found = Vec::new();
        let mut seen = BTreeSet::new();
        for uid in uids.iter().filter_map(|uid| uid.parse::<Uid>().ok()) {
            if !seen.insert(uid.clone()) {
                continue;
            }
            found.extend(
                studies::by_uid(view.as_ref(), &self.request.tenant, &uid)
                    .map_err(from_catalog_error)?,
            );
            studies::check_uid_reuse(seen.len(), found.len()).map_err(Error::Rejected)?;
        }
        Ok(found)
    }

    /// If the request is sorted by study UID, sorts `instances` and removes those before `start`.
    fn sort_by_study(&self, instances: &mut Vec<CommittedVersion>, start: &InstanceCursor) {
        let Some((tags::STUDY_INSTANCE_UID, descending)) = self.request.order else {
            return;
        };
        let compare = |left: Option<&Uid>, right: Option<&Uid>| {
            let order = left.map(Uid::as_str).cmp(&right.map(Uid::as_str));
            if descending { order.reverse() } else { order }
        };
        instances.sort_by(|left, right| compare(left.commit.key.study(), right.commit.key.study()));
        if let Some(first) = query::first_study(self.request, &start.series_position) {
            instances.retain(|version| compare(version.commit.key.study(), Some(&first)).is_ge());
        }
    }

    /// Returns the search results for `instances`.
    fn instance_rows(
        &self,
        connection: &rusqlite::Connection,
        instances: &[CommittedVersion],
    ) -> Result<Vec<Vec<Attribute>>, Error> {
        let tenant = self.request.tenant.as_str();
        let mut rows_by_series = BTreeMap::new();
        let mut rows = Vec::new();
        for version in instances {
            let key = &version.commit.key;
            let (Some(study), Some(series), Some(mut attributes)) =
                (key.study(), key.series(), self.instance_attributes(version))
            else {
                continue;
            };
            let series_rows = match rows_by_series.entry((study, series)) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(query::series_rows(
                    connection,
                    tenant,
                    study.as_str(),
                    series.as_str(),
                )?),
            };
            let series_row = series_rows
                .iter()
                .find(|row| !is_other_patient(&attributes, row));
            add_computed_attributes(&mut attributes, series_row.map_or(&[], Vec::as_slice));
            rows.push(attributes);
        }
        Ok(rows)
    }

    /// Returns a page of the `instances` that match all filters, beginning at `start`.
    fn page_from_instances(
        &self,
        instances: Vec<Vec<Attribute>>,
        parsed: &ParsedQuery,
        start: &InstanceCursor,
    ) -> FindPage {
        let matching: Vec<Vec<Attribute>> = instances
            .into_iter()
            .filter(|row| satisfies(row, &parsed.conditions))
            .collect();
        let total = self.request.count.then_some(matching.len() as u64);
        let skip = usize::try_from(start.skip).unwrap_or(usize::MAX);
        let end = skip.saturating_add(self.request.page_size);
        let next_page_token = if end < matching.len() {
            encode_page_token(end as u64, &start.series_position, &[])
        } else {
            Vec::new()
        };
        let rows = matching
            .into_iter()
            .skip(skip)
            .take(self.request.page_size)
            .collect();
        FindPage {
            rows,
            next_page_token,
            total,
        }
    }

    /// Returns the attributes with which an instance is presented, or `None` if it is hidden or this
    /// node cannot read or decrypt them.
    fn instance_attributes(&self, version: &CommittedVersion) -> Option<Vec<Attribute>> {
        let keyring = self.keys.for_read().ok()?;
        let attributes = keyring.decrypt_details(&version.commit).ok()?.attributes;
        let uid = version.commit.key.study()?;
        let mut last_view = self.last_view.borrow_mut();
        if last_view.as_ref().is_none_or(|(study, _)| study != uid) {
            let catalog = self.replica?.view();
            let registry = Registry {
                view: catalog.as_ref(),
                keyring: &keyring,
                tenant: &self.request.tenant,
            };
            let study = Study::load(registry, uid, None).ok()?;
            *last_view = Some((uid.clone(), study.view));
        }
        let (_, view) = last_view.as_ref()?;
        (!view.hides(version)).then(|| view.attributes(&attributes))
    }

    /// Returns the position at which the requested page of instances starts.
    fn start_position(&self) -> Result<InstanceCursor, Error> {
        let token = &self.request.page_token;
        if token.is_empty() || query::first_study(self.request, token).is_some() {
            return Ok(InstanceCursor {
                skip: self.request.skip_rows,
                series_position: token.clone(),
                ..InstanceCursor::default()
            });
        }
        decode_page_token(token).ok_or_else(Error::invalid_token)
    }

    /// Returns a page of instances. The database selects the series, and the catalog lists the
    /// instances of each.
    fn scan_instances(
        &self,
        connection: &rusqlite::Connection,
        parsed: &ParsedQuery,
    ) -> Result<FindPage, Error> {
        let view = self.replica()?.view();
        let InstanceCursor {
            mut skip,
            mut series_position,
            mut instance_token,
        } = self.start_position()?;
        let mut page = FindPage::default();
        let mut scanned_series = 0;
        loop {
            let series = query::fetch_rows(
                connection,
                self.request,
                parsed,
                &series_position,
                0,
                SERIES_PER_BATCH,
            )?;
            let is_last_batch = series.len() < SERIES_PER_BATCH;
            for (row, position) in series {
                let Some((study, uid)) = query::study_and_series_uids(&row) else {
                    continue;
                };
                let (Ok(study), Ok(series)) = (study.parse::<Uid>(), uid.parse()) else {
                    continue;
                };
                let study_scope = ObjectScope::for_study(&self.request.tenant, study.clone());
                if nearline::is_nearline(view.as_ref(), &study_scope).map_err(from_catalog_error)? {
                    // A row that has only a study UID makes the guard wait for that study.
                    page.rows = vec![vec![Attribute {
                        tag: tags::STUDY_INSTANCE_UID,
                        value: study.to_string(),
                    }]];
                    return Ok(page);
                }
                let scope = ListScope::Series(study, series);
                loop {
                    // List no more instances than fit, so that the catalog's token points exactly
                    // at the end of a full page.
                    let rows_needed = self.request.page_size - page.rows.len();
                    if rows_needed == 0 || scanned_series >= SERIES_SCANNED_MAX {
                        page.next_page_token =
                            encode_page_token(skip, &series_position, &instance_token);
                        return Ok(page);
                    }
                    let listed = list(
                        view.as_ref(),
                        &self.request.tenant,
                        &scope,
                        &instance_token,
                        rows_needed,
                    );
                    let listed = listed.map_err(from_catalog_error)?;
                    for version in &listed.versions {
                        let Some(mut attributes) = self.instance_attributes(version) else {
                            continue;
                        };
                        add_computed_attributes(&mut attributes, &row);
                        let conditions = parsed
                            .conditions
                            .iter()
                            .filter(|condition| condition.level() == Level::Instance);
                        if is_other_patient(&attributes, &row)
                            || !satisfies(&attributes, conditions)
                        {
                            continue;
                        }
                        if skip > 0 {
                            skip -= 1;
                            continue;
                        }
                        page.rows.push(attributes);
                    }
                    instance_token = listed.next_page_token;
                    if instance_token.is_empty() {
                        break;
                    }
                }
                series_position = position;
                scanned_series += 1;
            }
            if is_last_batch {
                // There may be fewer matches than rows to skip, so count only the rows that were
                // actually skipped.
                let total_matches = || self.request.skip_rows - skip + page.rows.len() as u64;
                let total =
                    (self.request.count && self.request.page_token.is_empty()).then(total_matches);
                page.total = total;
                return Ok(page);
            }
        }
    }
}

fn attribute_value(row: &[Attribute], tag: u32) -> &str {
    row.iter()
        .find(|attribute| attribute.tag == tag)
        .map_or("", |attribute| &attribute.value)
}

fn satisfies<'a>(row: &[Attribute], conditions: impl IntoIterator<Item = &'a Condition>) -> bool {
    conditions
        .into_iter()
        .all(|condition| condition.accepts(|tag| attribute_value(row, tag)))
}

/// Returns whether `instance` belongs to a different patient than `series_row`. A series that
/// contains instances of two patients has one row for each patient.
fn is_other_patient(instance: &[Attribute], series_row: &[Attribute]) -> bool {
    Patient::from_attributes(instance)
        .zip(Patient::from_attributes(series_row))
        .is_some_and(|(instance_patient, row_patient)| instance_patient.differs_from(&row_patient))
}

/// Adds the attributes that no instance stores, such as the number of instances in its series.
fn add_computed_attributes(instance: &mut Vec<Attribute>, series_row: &[Attribute]) {
    for computed in &COMPUTED {
        let value = match computed.tag {
            tags::AVAILABLE_TRANSFER_SYNTAX_UID => {
                let stored_syntax = attribute_value(instance, tags::TRANSFER_SYNTAX_UID);
                transfer_syntax::available(stored_syntax).join("\\")
            }
            tag => attribute_value(series_row, tag).to_owned(),
        };
        let attribute = Attribute {
            tag: computed.tag,
            value,
        };
        instance.retain(|stored| stored.tag != computed.tag);
        if !attribute.value.is_empty() {
            instance.push(attribute);
        }
    }
    instance.sort_by_key(|attribute| attribute.tag);
}

fn from_catalog_error(error: pacsvault_model::catalog::Error) -> Error {
    match error {
        pacsvault_model::catalog::Error::PageToken => Error::invalid_token(),
        error => Error::Rejected(format!(
            "cannot read the catalog on this node: {error}; try another node"
        )),
    }
}

/// Encodes the fields of an `InstanceCursor` as a page token.
fn encode_page_token(skip: u64, series_position: &[u8], instance_token: &[u8]) -> Vec<u8> {
    let length = u32::try_from(series_position.len()).unwrap_or(u32::MAX);
    [
        &skip.to_be_bytes()[..],
        &length.to_be_bytes(),
        series_position,
        instance_token,
    ]
    .concat()
}

fn decode_page_token(token: &[u8]) -> Option<InstanceCursor> {
    let (skip, rest) = token.split_first_chunk::<8>()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let (series_position, instance_token) =
        rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
    Some(InstanceCursor {
        skip: u64::from_be_bytes(*skip),
        series_position: series_position.to_vec(),
        instance_token: instance_token.to_vec(),
    })
}
