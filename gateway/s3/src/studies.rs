//! The read-only bucket `studies`: a tenant's instances under the names `STUDY/SERIES/INSTANCE.dcm`.
//!
//! **Invariants.** Names come in the order of their bytes, as in S3. The catalog sorts by bare UIDs, so it has `1.2` before `1.2.3`, and
//! S3 has `1.2.3/` before `1.2/`. Each name is therefore found by seeks, and no listing reads from the beginning. A study is opened only
//! when its own name does not settle the answer. So one that has nothing but documents shows as an empty folder.

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{CommittedVersion, query::token_from},
    ids::{Leaf, ObjectKey, Place, Tenant, Uid},
    limits::LIST_ROWS_MAX,
};
use pacsvault_ports::peer::{Freshness, List, RequestError, Scope};

const EXTENSION: &str = ".dcm";
/// Sorts before every character of a name: behind a name, it makes the bound of all later ones.
const LEAST: &str = "\u{1}";
/// No UID is at or behind this: they begin with digits.
const BEYOND_UIDS: &str = ":";
/// Answers of the catalog that a listing keeps, of about 1 MiB each at most: some for each level of names.
const WINDOWS_MAX: usize = 8;
/// Rows read at once where only the names of series are wanted.
const ROWS_OF_SERIES: usize = 32;
/// After so many questions a page ends early, as S3 allows. Each study that is opened takes one, and a record in the audit log: some
/// seconds together between far sites.
const QUESTIONS_MAX: usize = 64;

/// A page of a listing.
#[derive(Debug)]
pub struct Page<T = CommittedVersion> {
    /// Names with their newest versions, in order.
    pub objects: Vec<(String, T)>,
    /// Common prefixes, in order.
    pub prefixes: Vec<String>,
    /// The last name or common prefix that was given, when there is more.
    pub next: Option<String>,
}

/// The instance that `name` stands for.
pub fn key(tenant: &Tenant, name: &str) -> Option<ObjectKey> {
    let (study, rest) = name.strip_suffix(EXTENSION)?.split_once('/')?;
    let (series, instance) = rest.split_once('/')?;
    let leaf = Leaf::Instance { series: series.parse().ok()?, instance: instance.parse().ok()? };
    Some(ObjectKey::in_study(tenant.clone(), study.parse().ok()?, leaf))
}

/// The name of an instance. Documents and objects of buckets have none.
pub fn name(key: &ObjectKey) -> Option<String> {
    let Place::Study { study, leaf: Leaf::Instance { series, instance } } = &key.place else { return None };
    Some(format!("{study}/{series}/{instance}{EXTENSION}"))
}

/// At most `rows_max` names and common prefixes that begin with `prefix` and come behind `after`. An empty `delimiter` is none. A page
/// may be short before the end, but not empty.
///
/// # Errors
/// It is denied, or nobody answers.
pub async fn list(
    client: &Client,
    tenant: &Tenant,
    prefix: &str,
    delimiter: &str,
    after: &str,
    rows_max: usize,
) -> Result<Page, RequestError> {
    Listing::new(Vault { client, tenant }, prefix, delimiter, rows_max).page(after).await
}

/// A study by its UID; or an instance by `SERIES 00 INSTANCE`, with its record. These texts sort as the catalog does.
type Row<T> = (String, Option<T>);
/// Some rows, and whether they are the last.
type Rows<T> = (Vec<Row<T>>, bool);

/// What a listing reads.
trait Catalog {
    type Record: Clone;

    /// Rows of `study`, or the studies, at or behind `from`: at least one, unless they are the last.
    fn rows(
        &self,
        study: Option<&Uid>,
        from: &str,
        rows_max: usize,
    ) -> impl Future<Output = Result<Rows<Self::Record>, RequestError>> + Send;
}

struct Vault<'a> {
    client: &'a Client,
    tenant: &'a Tenant,
}

impl Catalog for Vault<'_> {
    type Record = CommittedVersion;

    async fn rows(
        &self,
        study: Option<&Uid>,
        from: &str,
        rows_max: usize,
    ) -> Result<Rows<CommittedVersion>, RequestError> {
        let scope = study.cloned().map_or(Scope::Studies, Scope::Study);
        let (tenant, page_token) = (self.tenant.clone(), token_from(self.tenant, &scope, from));
        let mut list = List { tenant, scope, page_token, rows_max, freshness: Freshness::Linearizable };
        loop {
            let page = self.client.coordinator().list(list.clone()).await?;
            let mut rows = Vec::from_iter(page.collections.iter().map(|row| (row.collection.to_string(), None)));
            for sealed in page.instances {
                // Documents follow all series.
                let Place::Study { leaf: Leaf::Instance { series, instance }, .. } = &sealed.commit.key.place else {
                    return Ok((rows, true));
                };
                rows.push((format!("{series}\0{instance}"), Some(sealed)));
            }
            if !rows.is_empty() || page.next_page_token.is_empty() {
                return Ok((rows, page.next_page_token.is_empty()));
            }
            list.page_token = page.next_page_token;
        }
    }
}

/// One answer of the catalog.
struct Window<T> {
    study: Option<Uid>,
    from: String,
    rows: Vec<Row<T>>,
    is_last: bool,
}

impl<T> Window<T> {
    /// Whether it tells what comes at or behind `at`.
    fn covers(&self, study: Option<&Uid>, at: &str) -> bool {
        let reaches = self.is_last || self.rows.last().is_some_and(|(last, _)| at <= last.as_str());
        self.study.as_ref() == study && self.from.as_str() <= at && reaches
    }
}

/// The bucket itself, a study, or a series.
struct Folder {
    study: Option<Uid>,
    series: Option<Uid>,
}

impl Folder {
    /// The innermost one that `name` lies in, and the rest of the name.
    fn of(name: &str) -> (Self, &str) {
        fn enter(name: &str) -> (Option<Uid>, &str) {
            let inner = name.split_once('/').and_then(|(uid, rest)| Some((Some(uid.parse().ok()?), rest)));
            inner.unwrap_or((None, name))
        }
        let (study, rest) = enter(name);
        let (series, rest) = enter(rest);
        (Self { study, series }, rest)
    }

    /// What follows the UID in the names of its entries.
    fn ending(&self) -> &'static str {
        if self.series.is_some() { EXTENSION } else { "/" }
    }
}

struct Listing<'a, C: Catalog> {
    catalog: C,
    prefix: &'a str,
    delimiter: &'a str,
    rows_max: usize,
    /// The one that was used last comes last.
    windows: Vec<Window<C::Record>>,
    questions: usize,
}

impl<'a, C: Catalog> Listing<'a, C> {
    fn new(catalog: C, prefix: &'a str, delimiter: &'a str, rows_max: usize) -> Self {
        Self { catalog, prefix, delimiter, rows_max, windows: Vec::new(), questions: 0 }
    }

    async fn page(&mut self, after: &str) -> Result<Page<C::Record>, RequestError> {
        let mut page = Page { objects: Vec::new(), prefixes: Vec::new(), next: None };
        let behind = self.common_prefix(after).map_or_else(|| format!("{after}{LEAST}"), beyond);
        // In the catalog 00 ends a UID. Among names, the two have the same place.
        let (mut from, mut last) = (behind.as_str().max(self.prefix).replace('\0', LEAST), None);
        while let Some((name, record)) = self.first(from).await? {
            let is_full = page.objects.len() + page.prefixes.len() >= self.rows_max;
            if is_full || (self.questions > QUESTIONS_MAX && last.is_some()) {
                page.next = last;
                break;
            }
            from = if record.is_some() { format!("{name}{LEAST}") } else { beyond(&name) };
            last = Some(name.clone());
            match record {
                Some(record) => page.objects.push((name, record)),
                None => page.prefixes.push(name),
            }
        }
        Ok(page)
    }

    fn common_prefix<'n>(&self, name: &'n str) -> Option<&'n str> {
        let at = name.strip_prefix(self.prefix)?.find(self.delimiter).filter(|_| !self.delimiter.is_empty())?;
        Some(&name[..self.prefix.len() + at + self.delimiter.len()])
    }

    /// The first name at or behind `from` with its record, or its common prefix without one.
    async fn first(&mut self, mut from: String) -> Result<Option<Row<C::Record>>, RequestError> {
        while from.starts_with(self.prefix) {
            let (folder, rest) = Folder::of(&from);
            let path = &from[..from.len() - rest.len()];
            from = match self.first_in(&folder, rest).await? {
                None if path.is_empty() => break,
                None => beyond(path),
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

    /// The first entry of `folder` at or behind `from`: `UID/`, or `UID.dcm` with its record.
    async fn first_in(&mut self, folder: &Folder, from: &str) -> Result<Option<Row<C::Record>>, RequestError> {
        let is_skipping = folder.study.is_some() && folder.series.is_none() && !self.delimiter.is_empty();
        // One more tells whether the page is the last, and another one whether that is so.
        let ahead = if is_skipping { ROWS_OF_SERIES } else { self.rows_max.min(LIST_ROWS_MAX) + 2 };
        let is_before = |best: &Option<Row<C::Record>>, text: &str| best.as_ref().is_none_or(|best| *text < *best.0);
        let (mut best, mut at) = (None, from.to_owned());
        // A UID may be overtaken by longer ones that begin with it.
        while let Some((uid, record)) = self.seek(folder, &at, ahead).await? {
            let entry = format!("{uid}{}", folder.ending());
            if !is_before(&best, &entry) {
                break;
            }
            (best, at) = (Some((entry, record)), format!("{uid}{LEAST}"));
        }
        // And one that `from` begins with lies before it in the catalog, though its entry may be yet to come.
        for uid in (1..from.len()).map_while(|length| from.get(..length)).take_while(|uid| uid.parse::<Uid>().is_ok()) {
            let entry = format!("{uid}{}", folder.ending());
            if from <= entry.as_str()
                && is_before(&best, &entry)
                && let Some((_, record)) = self.seek(folder, uid, 1).await?.filter(|(found, _)| found == uid)
            {
                best = Some((entry, record));
            }
        }
        Ok(best)
    }

    /// The first UID in `folder` at or behind `from` in the catalog's order; of an instance, with its record. Reads `ahead` rows if it
    /// has to ask.
    async fn seek(
        &mut self,
        folder: &Folder,
        from: &str,
        ahead: usize,
    ) -> Result<Option<Row<C::Record>>, RequestError> {
        if from >= BEYOND_UIDS {
            return Ok(None);
        }
        let (study, within) = (folder.study.as_ref(), folder.series.as_ref().map(|series| format!("{series}\0")));
        let at = format!("{}{from}", within.as_deref().unwrap_or_default());
        let window = match self.windows.iter().rposition(|window| window.covers(study, &at)) {
            Some(known) => self.windows.remove(known),
            None => {
                let (rows, is_last) = self.catalog.rows(study, &at, ahead.min(LIST_ROWS_MAX)).await?;
                self.questions += 1;
                Window { study: study.cloned(), from: at.clone(), rows, is_last }
            }
        };
        let row = window.rows.get(window.rows.partition_point(|(key, _)| *key < at));
        let found = row.and_then(|(key, record)| match &within {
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

/// The bound of the names behind all that begin with `beginning`.
fn beyond(beginning: &str) -> String {
    match beginning.as_bytes() {
        [.., last @ ..0x7f] => format!("{}{}", &beginning[..beginning.len() - 1], char::from(last + 1)),
        // No name begins so.
        _ => beginning.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::FutureExt;
    use proptest::prelude::*;

    use super::*;

    /// Studies, series and instances, in the catalog's order.
    type Stored = BTreeSet<[String; 3]>;

    impl Catalog for &Stored {
        type Record = ();

        async fn rows(&self, study: Option<&Uid>, from: &str, rows_max: usize) -> Result<Rows<()>, RequestError> {
            let row = |[own, series, instance]: &[String; 3]| match study {
                None => Some((own.clone(), None)),
                Some(study) => (study.as_str() == own).then(|| (format!("{series}\0{instance}"), Some(()))),
            };
            let mut rows = Vec::from_iter(self.iter().filter_map(row).filter(|(key, _)| key.as_str() >= from));
            rows.dedup();
            let is_last = rows.len() < rows_max;
            rows.truncate(rows_max);
            Ok((rows, is_last))
        }
    }

    fn page_of(listing: &mut Listing<'_, &Stored>, after: &str) -> Page<()> {
        listing.page(after).now_or_never().expect("nothing waits").expect("nothing fails")
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]
        #[test]
        fn pages_together_are_the_sorted_names(
            stored in prop::collection::btree_set(prop::array::uniform3("[12](\\.1|\\.|-|0|\\.dcm|\\.e){0,2}"), 0..60),
            (of_prefix, prefix_bytes) in (any::<prop::sample::Index>(), prop_oneof![Just(0_usize), 0_usize..16]),
            (of_after, after_bytes, tail) in (any::<prop::sample::Index>(), 0_usize..24, "[\\x00/.1dé@]{0,2}"),
            delimiter in "|/|/|\\.|/1|1/|m|é",
            rows_max in 1_usize..6,
        ) {
            let names = BTreeSet::from_iter(stored.iter().map(|uids| uids.join("/") + EXTENSION));
            let beginning = |of: prop::sample::Index, bytes: usize| -> String {
                names.iter().nth(of.index(names.len() + 1)).map_or("", String::as_str).chars().take(bytes).collect()
            };
            let (prefix, mut after) = (beginning(of_prefix, prefix_bytes), beginning(of_after, after_bytes) + &tail);
            let told = |name: &String| match name.strip_prefix(&prefix)?.split_once(&delimiter) {
                Some((first, _)) if !delimiter.is_empty() => Some(format!("{prefix}{first}{delimiter}")),
                _ => Some(name.clone()),
            };
            let mut wanted = Vec::from_iter(names.iter().filter_map(told).filter(|name| *name > after));
            wanted.dedup();
            loop {
                let page = page_of(&mut Listing::new(&stored, &prefix, &delimiter, rows_max), &after);
                let mut given = Vec::from_iter(page.objects.into_iter().map(|(name, ())| name).chain(page.prefixes));
                given.sort();
                prop_assert_eq!(&given, &Vec::from_iter(wanted.drain(..rows_max.min(wanted.len()))));
                prop_assert_eq!(page.next.as_ref(), given.last().filter(|_| !wanted.is_empty()));
                let Some(next) = page.next else { break };
                after = next;
            }
        }
    }

    #[test]
    fn a_page_from_the_middle_takes_few_questions_and_a_slow_one_ends_early() {
        let study = |number: u32| format!("1.2.840.113619.2.55.{number}.1");
        let stored = Stored::from_iter((10_000..15_000).map(|n| [study(n), study(n) + ".2", study(n) + ".2.1"]));
        let after = study(12_000) + "/";
        let mut folders = Listing::new(&stored, "", "/", 900);
        assert_eq!(page_of(&mut folders, &after).next, Some(study(12_900) + "/"));
        assert!(folders.questions <= 3 && folders.windows.iter().all(|window| window.study.is_none()));
        let page = page_of(&mut Listing::new(&stored, "", "", 900), &after);
        assert!((QUESTIONS_MAX - 10..QUESTIONS_MAX).contains(&page.objects.len()), "one question for each study");
        assert_eq!(page.next.as_ref(), page.objects.last().map(|(name, ())| name));
    }

    #[test]
    fn only_instances_have_names() {
        let tenant: Tenant = "main".parse().expect("a tenant");
        let found = key(&tenant, "1.2/1.3/1.4.dcm").expect("an instance");
        assert_eq!((found.to_string(), name(&found)), ("main/1.2/1.3/1.4".into(), Some("1.2/1.3/1.4.dcm".into())));
        for other in ["1.2/1.3/1.4", "1.2/@/a.dcm", "1.2/1.4.dcm", "1/2/3/4.dcm", "@bucket/1/2.dcm"] {
            assert_eq!(key(&tenant, other), None, "{other}");
        }
        assert_eq!(name(&"main/1.2/@/a.dcm".parse().expect("a key")), None);
    }
}
