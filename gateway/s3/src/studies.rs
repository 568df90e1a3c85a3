//! The read-only `studies` bucket, which presents the DICOM instances of a tenant as objects named
//! `STUDY/SERIES/INSTANCE.dcm`.
//!
//! # Invariants
//!
//! - Names are listed in byte order, as in S3. The catalog sorts by UID instead: it has `1.2`
//!   before `1.2.3`, whereas S3 has `1.2.3/` before `1.2/`. A listing therefore finds each name by
//!   seeking, and never has to scan from the start.
//! - The contents of a study are read only if its UID alone does not determine the next entry. As a
//!   result, a study that contains only documents appears as an empty folder.
//! - Instances that the outgoing view hides are not listed.

use pacsvault_client::Client;
use pacsvault_dicom::{edit::Edit, view::StudyView};
use pacsvault_model::{
    catalog::{CommittedVersion, query::token_from},
    ids::{ObjectKey, ObjectLocation, StudyItem, Tenant, Uid},
    limits::LIST_ROWS_MAX,
};
use pacsvault_ports::peer::{Freshness, List, ListScope, RequestError};

const EXTENSION: &str = ".dcm";
/// Sorts before every character that can occur in a name. Appending it to a name gives the lower
/// bound of all later names.
const MIN_CHAR: &str = "\u{1}";
/// Sorts after every UID, because UIDs begin with a digit.
const UID_UPPER_BOUND: &str = ":";
/// The number of catalog responses that a listing caches. This is enough for a few responses at
/// each folder level. Each response takes at most about 1 MiB.
const WINDOWS_MAX: usize = 8;
/// The number of rows per request when only the names of series are needed.
const SERIES_READ_AHEAD_ROWS: usize = 32;
/// The number of catalog requests after which a page ends early, which S3 allows. Reading a study
/// takes one such request, its view and one audit record, so a page that reaches this limit takes
/// several seconds if the sites are far apart.
const REQUESTS_MAX: usize = 64;

/// The current version of a visible instance.
#[derive(Debug, Clone)]
pub struct Instance {
    pub version: CommittedVersion,
    /// The changes that the outgoing view makes to its file.
    pub edit: Option<Edit>,
}

/// A page of a listing.
#[derive(Debug)]
pub struct Page<T = Instance> {
    /// The object names with their instances, in order.
    pub objects: Vec<(String, T)>,
    /// Common prefixes, in order.
    pub prefixes: Vec<String>,
    /// The last name or common prefix in this page, if more entries follow.
    pub next: Option<String>,
}

/// Returns the key of the instance with this object name, or `None` if the name is not valid.
pub fn instance_key(tenant: &Tenant, name: &str) -> Option<ObjectKey> {
    let (study, rest) = name.strip_suffix(EXTENSION)?.split_once('/')?;
    let (series, instance) = rest.split_once('/')?;
    let item = StudyItem::Instance {
        series: series.parse().ok()?,
        instance: instance.parse().ok()?,
    };
    Some(ObjectKey::in_study(
        tenant.clone(),
        study.parse().ok()?,
        item,
    ))
}

/// Returns the object name of an instance, or `None` for a document or an object in a bucket.
pub fn instance_name(key: &ObjectKey) -> Option<String> {
    let ObjectLocation::Study {
        study,
        item: StudyItem::Instance { series, instance },
    } = &key.location
    else {
        return None;
    };
    Some(format!("{study}/{series}/{instance}{EXTENSION}"))
}

/// Lists up to `rows_max` names and common prefixes that begin with `prefix` and sort after
/// `after`. An empty `delimiter` disables grouping. A page other than the last can be short, but is
/// never empty.
///
/// # Errors
/// Fails if the request is denied or no node responds.
pub async fn list(
    client: &Client,
    tenant: &Tenant,
    prefix: &str,
    delimiter: &str,
    after: &str,
    rows_max: usize,
) -> Result<Page, RequestError> {
    Listing::new(
        ClusterCatalog { client, tenant },
        prefix,
        delimiter,
        rows_max,
    )
    .page(after)
    .await
}

/// A catalog row: either the UID of a study, or `SERIES\0INSTANCE` with the record of that
/// instance. These strings sort in catalog order.
type Row<T> = (String, Option<T>);
/// Consecutive rows, and whether they reach the end of the listing.
type Rows<T> = (Vec<Row<T>>, bool);

/// The source of the rows of a listing. Tests use an in-memory implementation.
trait Catalog {
    type Record: Clone;

    /// Returns the instances of `study`, or the studies if it is `None`, starting at `from`
    /// inclusive. The result is empty only at the end of the listing.
    fn rows(
        &self,
        study: Option<&Uid>,
        from: &str,
        rows_max: usize,
    ) -> impl Future<Output = Result<Rows<Self::Record>, RequestError>> + Send;
}

struct ClusterCatalog<'a> {
    client: &'a Client,
    tenant: &'a Tenant,
}

impl Catalog for ClusterCatalog<'_> {
    type Record = Instance;

    async fn rows(
        &self,
        study: Option<&Uid>,
        from: &str,
        rows_max: usize,
    ) -> Result<Rows<Instance>, RequestError> {
        let scope = study.cloned().map_or(ListScope::Studies, ListScope::Study);
        let tenant = self.tenant.clone();
        let page_token = token_from(self.tenant, &scope, from);
        let mut list = List {
            tenant,
            scope,
            page_token,
            rows_max,
            freshness: Freshness::Linearizable,
        };
        loop {
            let page = self.client.coordinator().list(list.clone()).await?;
            let mut rows = Vec::from_iter(
                page.collections
                    .iter()
                    .map(|row| (row.collection.to_string(), None)),
            );
            let view = match study.filter(|_| !page.versions.is_empty()) {
                Some(study) => {
                    self.client
                        .patients()
                        .study_view(self.tenant, study)
                        .await?
                }
                None => StudyView::default(),
            };
            for version in page.versions {
                // Documents sort after all series, so there are no more instances.
                let ObjectLocation::Study {
                    item: StudyItem::Instance { series, instance },
                    ..
                } = &version.commit.key.location
                else {
                    return Ok((rows, true));
                };
                if !view.hides(&version) {
                    let position = format!("{series}\0{instance}");
                    let edit = view.edit(&version);
                    rows.push((position, Some(Instance { version, edit })));
                }
            }
            if !rows.is_empty() || page.next_page_token.is_empty() {
                return Ok((rows, page.next_page_token.is_empty()));
            }
            list.page_token = page.next_page_token;
        }
    }
}

/// One cached catalog response.
struct Window<T> {
    study: Option<Uid>,
    from: String,
    rows: Vec<Row<T>>,
    is_last: bool,
}

impl<T> Window<T> {
    /// Returns whether this window determines the first row at or after `position`.
    fn covers(&self, study: Option<&Uid>, position: &str) -> bool {
        let reaches_position = self.is_last
            || self
                .rows
                .last()
                .is_some_and(|(last, _)| position <= last.as_str());
        self.study.as_ref() == study && self.from.as_str() <= position && reaches_position
    }
}

/// The bucket itself, a study, or a series.
struct Folder {
    study: Option<Uid>,
    series: Option<Uid>,
}

impl Folder {
    /// Returns the innermost folder that contains `name`, and the rest of the name.
    fn containing(name: &str) -> (Self, &str) {
        fn enter(name: &str) -> (Option<Uid>, &str) {
            let inner = name
                .split_once('/')
                .and_then(|(uid, rest)| Some((Some(uid.parse().ok()?), rest)));
            inner.unwrap_or((None, name))
        }
        let (study, rest) = enter(name);
        let (series, rest) = enter(rest);
        (Self { study, series }, rest)
    }

    /// Returns the suffix that follows the UID in the name of each entry.
    fn entry_suffix(&self) -> &'static str {
        if self.series.is_some() {
            EXTENSION
        } else {
            "/"
        }
    }
}

struct Listing<'a, C: Catalog> {
    catalog: C,
    prefix: &'a str,
    delimiter: &'a str,
    rows_max: usize,
    /// Ordered from least to most recently used.
    windows: Vec<Window<C::Record>>,
    request_count: usize,
}

impl<'a, C: Catalog> Listing<'a, C> {
    fn new(catalog: C, prefix: &'a str, delimiter: &'a str, rows_max: usize) -> Self {
        Self {
            catalog,
            prefix,
            delimiter,
            rows_max,
            windows: Vec::new(),
            request_count: 0,
        }
    }

    async fn page(&mut self, after: &str) -> Result<Page<C::Record>, RequestError> {
        let mut page = Page {
            objects: Vec::new(),
            prefixes: Vec::new(),
            next: None,
        };
        let start = self
            .common_prefix(after)
            .map_or_else(|| format!("{after}{MIN_CHAR}"), prefix_end);
        // A NUL byte terminates a UID in the catalog. Replacing it with `MIN_CHAR` does not change
        // the position among names.
        let mut from = start.as_str().max(self.prefix).replace('\0', MIN_CHAR);
        let mut last = None;
        while let Some((name, record)) = self.first_entry(from).await? {
            let is_full = page.objects.len() + page.prefixes.len() >= self.rows_max;
            if is_full || (self.request_count > REQUESTS_MAX && last.is_some()) {
                page.next = last;
                break;
            }
            from = if record.is_some() {
                format!("{name}{MIN_CHAR}")
            } else {
                prefix_end(&name)
            };
            last = Some(name.clone());
            match record {
                Some(record) => page.objects.push((name, record)),
                None => page.prefixes.push(name),
            }
        }
        Ok(page)
    }

    fn common_prefix<'n>(&self, name: &'n str) -> Option<&'n str> {
        let position = name
            .strip_prefix(self.prefix)?
            .find(self.delimiter)
            .filter(|_| !self.delimiter.is_empty())?;
        Some(&name[..self.prefix.len() + position + self.delimiter.len()])
    }

    /// Returns the first name at or after `from` with its record, or the common prefix of that name
    /// without a record.
    async fn first_entry(
        &mut self,
        mut from: String,
    ) -> Result<Option<Row<C::Record>>, RequestError> {
        while from.starts_with(self.prefix) {
            let (folder, rest) = Folder::containing(&from);
            let path = &from[..from.len() - rest.len()];
            from = match self.first_entry_in(&folder, rest).await? {
                None if path.is_empty() => break,
                None => prefix_end(path),
                Some((entry, record)) => {
                    let name = format!("{path}{entry}");
                    if let Some(common) = self.common_prefix(&name) {
                        return Ok(Some((common.to_owned(), None)));
                    }
                    if record.is_some() && name.starts_with(self.prefix) {
                        return Ok(Some((name, record)));
                    }
                    name
                }
            };
        }
        Ok(None)
    }

    /// Returns the first entry of `folder` at or after `from`: either `UID/`, or `UID.dcm` with its
    /// record.
    async fn first_entry_in(
        &mut self,
        folder: &Folder,
        from: &str,
    ) -> Result<Option<Row<C::Record>>, RequestError> {
        let needs_only_series =
            folder.study.is_some() && folder.series.is_none() && !self.delimiter.is_empty();
        // Read two extra rows. The first shows whether another page follows. The second shows
        // whether the entry of a longer UID sorts before the entry of the first extra row.
        let read_ahead = if needs_only_series {
            SERIES_READ_AHEAD_ROWS
        } else {
            self.rows_max.min(LIST_ROWS_MAX) + 2
        };
        let is_before = |best: &Option<Row<C::Record>>, text: &str| {
            best.as_ref().is_none_or(|best| *text < *best.0)
        };
        let mut best = None;
        let mut position = from.to_owned();
        // The entry of a longer UID can sort before the entry of a UID that is its prefix, so
        // continue until the entries stop decreasing.
        while let Some((uid, record)) = self.seek(folder, &position, read_ahead).await? {
            let entry = format!("{uid}{}", folder.entry_suffix());
            if !is_before(&best, &entry) {
                break;
            }
            best = Some((entry, record));
            position = format!("{uid}{MIN_CHAR}");
        }
        // A UID that is a prefix of `from` precedes `from` in the catalog, but its entry can still
        // sort at or after `from`.
        for uid in (1..from.len())
            .map_while(|length| from.get(..length))
            .take_while(|uid| uid.parse::<Uid>().is_ok())
        {
            let entry = format!("{uid}{}", folder.entry_suffix());
            if from <= entry.as_str()
                && is_before(&best, &entry)
                && let Some((_, record)) = self
                    .seek(folder, uid, 1)
                    .await?
                    .filter(|(found, _)| found == uid)
            {
                best = Some((entry, record));
            }
        }
        Ok(best)
    }

    /// Returns the first UID in `folder` at or after `from` in catalog order, with its record if it
    /// is an instance. Reads `read_ahead` rows on a cache miss.
    async fn seek(
        &mut self,
        folder: &Folder,
        from: &str,
        read_ahead: usize,
    ) -> Result<Option<Row<C::Record>>, RequestError> {
        if from >= UID_UPPER_BOUND {
            return Ok(None);
        }
        let study = folder.study.as_ref();
        let series_prefix = folder.series.as_ref().map(|series| format!("{series}\0"));
        let position = format!("{}{from}", series_prefix.as_deref().unwrap_or_default());
        let window = match self
            .windows
            .iter()
            .rposition(|window| window.covers(study, &position))
        {
            Some(index) => self.windows.remove(index),
            None => {
                let (rows, is_last) = self
                    .catalog
                    .rows(study, &position, read_ahead.min(LIST_ROWS_MAX))
                    .await?;
                self.request_count += 1;
                Window {
                    study: study.cloned(),
                    from: position.clone(),
                    rows,
                    is_last,
                }
            }
        };
        let row = window
            .rows
            .get(window.rows.partition_point(|(key, _)| *key < position));
        let found = row.and_then(|(key, record)| match &series_prefix {
            Some(series) => Some((key.strip_prefix(series)?.to_owned(), record.clone())),
            None => Some((key.split('\0').next()?.to_owned(), None)),
        });
        self.windows.push(window);
        if self.windows.len() > WINDOWS_MAX {
            self.windows.remove(0);
        }
        Ok(found)
    }
}

/// Returns the lower bound of the names that sort after every name that begins with `prefix`.
fn prefix_end(prefix: &str) -> String {
    match prefix.as_bytes() {
        [.., last @ ..0x7f] => format!("{}{}", &prefix[..prefix.len() - 1], char::from(last + 1)),
        // The prefix is empty, or ends with DEL or a non-ASCII character. No name contains these
        // characters.
        _ => prefix.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::FutureExt;
    use proptest::prelude::*;

    use super::*;

    /// The study, series and instance UID of each instance, in catalog order.
    type InMemoryCatalog = BTreeSet<[String; 3]>;

    impl Catalog for &InMemoryCatalog {
        type Record = ();

        async fn rows(
            &self,
            study: Option<&Uid>,
            from: &str,
            rows_max: usize,
        ) -> Result<Rows<()>, RequestError> {
            let row = |[study_uid, series, instance]: &[String; 3]| match study {
                None => Some((study_uid.clone(), None)),
                Some(study) => (study.as_str() == study_uid)
                    .then(|| (format!("{series}\0{instance}"), Some(()))),
            };
            let mut rows = Vec::from_iter(
                self.iter()
                    .filter_map(row)
                    .filter(|(key, _)| key.as_str() >= from),
            );
            rows.dedup();
            let is_last = rows.len() < rows_max;
            rows.truncate(rows_max);
            Ok((rows, is_last))
        }
    }

    fn read_page(listing: &mut Listing<'_, &InMemoryCatalog>, after: &str) -> Page<()> {
        listing
            .page(after)
            .now_or_never()
            .expect("the future is ready")
            .expect("the listing succeeds")
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]
        #[test]
        fn pages_match_sorted_reference_listing(
            stored in prop::collection::btree_set(prop::array::uniform3("[12](\\.1|\\.|-|0|\\.dcm|\\.e){0,2}"), 0..60),
            (prefix_index, prefix_bytes) in (any::<prop::sample::Index>(), prop_oneof![Just(0_usize), 0_usize..16]),
            (after_index, after_bytes, tail) in (any::<prop::sample::Index>(), 0_usize..24, "[\\x00/.1dé@]{0,2}"),
            delimiter in "|/|/|\\.|/1|1/|m|é",
            rows_max in 1_usize..6,
        ) {
            let names = BTreeSet::from_iter(stored.iter().map(|uids| uids.join("/") + EXTENSION));
            let name_prefix = |index: prop::sample::Index, bytes: usize| -> String {
                names.iter().nth(index.index(names.len() + 1)).map_or("", String::as_str).chars().take(bytes).collect()
            };
            let prefix = name_prefix(prefix_index, prefix_bytes);
            let mut after = name_prefix(after_index, after_bytes) + &tail;
            let to_entry = |name: &String| match name.strip_prefix(&prefix)?.split_once(&delimiter) {
                Some((first, _)) if !delimiter.is_empty() => Some(format!("{prefix}{first}{delimiter}")),
                _ => Some(name.clone()),
            };
            let mut expected = Vec::from_iter(names.iter().filter_map(to_entry).filter(|name| *name > after));
            expected.dedup();
            loop {
                let page = read_page(&mut Listing::new(&stored, &prefix, &delimiter, rows_max), &after);
                let mut actual = Vec::from_iter(page.objects.into_iter().map(|(name, ())| name).chain(page.prefixes));
                actual.sort();
                prop_assert_eq!(&actual, &Vec::from_iter(expected.drain(..rows_max.min(expected.len()))));
                prop_assert_eq!(page.next.as_ref(), actual.last().filter(|_| !expected.is_empty()));
                let Some(next) = page.next else { break };
                after = next;
            }
        }
    }

    #[test]
    fn catalog_requests_per_page_are_bounded() {
        let study = |number: u32| format!("1.2.840.113619.2.55.{number}.1");
        let stored = InMemoryCatalog::from_iter(
            (10_000..15_000).map(|n| [study(n), study(n) + ".2", study(n) + ".2.1"]),
        );
        let after = study(12_000) + "/";
        let mut folders = Listing::new(&stored, "", "/", 900);
        assert_eq!(
            read_page(&mut folders, &after).next,
            Some(study(12_900) + "/")
        );
        assert!(
            folders.request_count <= 3
                && folders.windows.iter().all(|window| window.study.is_none())
        );
        let page = read_page(&mut Listing::new(&stored, "", "", 900), &after);
        assert!(
            (REQUESTS_MAX - 10..REQUESTS_MAX).contains(&page.objects.len()),
            "each study takes one request"
        );
        assert_eq!(
            page.next.as_ref(),
            page.objects.last().map(|(name, ())| name)
        );
    }

    #[test]
    fn only_instances_have_names() {
        let tenant: Tenant = "main".parse().expect("a tenant");
        let parsed_key = instance_key(&tenant, "1.2/1.3/1.4.dcm").expect("an instance");
        assert_eq!(
            (parsed_key.to_string(), instance_name(&parsed_key)),
            ("main/1.2/1.3/1.4".into(), Some("1.2/1.3/1.4.dcm".into()))
        );
        for invalid_name in [
            "1.2/1.3/1.4",
            "1.2/@/a.dcm",
            "1.2/1.4.dcm",
            "1/2/3/4.dcm",
            "@bucket/1/2.dcm",
        ] {
            assert_eq!(instance_key(&tenant, invalid_name), None, "{invalid_name}");
        }
        assert_eq!(
            instance_name(&"main/1.2/@/a.dcm".parse().expect("a key")),
            None
        );
    }
}
