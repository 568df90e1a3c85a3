//! Computes one page of search results. Studies and series come from the database, and instances come from the catalog.

use pacsvault_catalog::{history::list, studies};
use pacsvault_consensus::Replica;
use pacsvault_dicom::{Level, Patient, correction::correct, searched};
use pacsvault_keys::Keys;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::Uid,
};
use pacsvault_ports::peer::{Find, FindLevel, FoundPage, Scope};

use crate::{
    follow,
    query::{self, Error, Question},
};

/// Series looked through for one page of instances.
const SERIES_SEEN_MAX: usize = 2_000;
/// Series taken from the database at once.
const SERIES_AT_ONCE: usize = 64;

/// One search at work.
pub(crate) struct Searching<'a> {
    pub(crate) find: &'a Find,
    pub(crate) keys: &'a Keys,
    pub(crate) replica: Option<&'a dyn Replica>,
}

impl Searching<'_> {
    pub(crate) fn page(&self, connection: &mut rusqlite::Connection) -> Result<FoundPage, Error> {
        let mut question = Question::read(self.find)?;
        let named = std::mem::take(&mut question.instances);
        // Only the present has an index of UIDs. In the past they are matched like other attributes of instances.
        let is_past = self.find.freshness.as_of().is_some();
        if is_past && !named.is_empty() && self.find.level != FindLevel::Instance {
            return Err(Error::Question(
                "a point-in-time search by SOPInstanceUID is supported only at the instance level".to_owned(),
            ));
        }
        if !named.is_empty() && !is_past {
            let instances = self.located(&named)?;
            if self.find.level == FindLevel::Instance {
                let (skip, ..) = self.place()?;
                return Ok(self.named(&instances, skip));
            }
            let of = |sealed: &CommittedVersion| {
                Some((sealed.commit.key.study()?.to_string(), sealed.commit.key.series()?.to_string()))
            };
            question.within = Some(instances.iter().filter_map(of).collect());
            if instances.is_empty() {
                return Ok(FoundPage { total: self.find.count.then_some(0), ..FoundPage::default() });
            }
        }
        if self.find.level == FindLevel::Instance {
            return self.instances(connection, &question);
        }
        let limit = self.find.page_size;
        let mut found =
            query::rows(connection, self.find, &question, &self.find.page_token, (self.find.skip_rows, limit + 1))?;
        let more = found.len() > limit;
        found.truncate(limit);
        let next_page_token = found.last().filter(|_| more).map(|(_, place)| place.clone()).unwrap_or_default();
        let total = self.find.count.then(|| query::count(connection, self.find, &question)).transpose()?;
        Ok(FoundPage { rows: found.into_iter().map(|(row, _)| row).collect(), next_page_token, total })
    }

    fn replica(&self) -> Result<&dyn Replica, Error> {
        self.replica.ok_or_else(|| Error::Question("this node is still starting; retry shortly".to_owned()))
    }

    /// Instances with these UIDs.
    fn located(&self, uids: &[String]) -> Result<Vec<CommittedVersion>, Error> {
        let view = self.replica()?.view();
        let mut found = Vec::new();
        for uid in uids.iter().filter_map(|uid| uid.parse::<Uid>().ok()) {
            found.extend(studies::by_uid(view.as_ref(), &self.find.tenant, &uid).map_err(unreadable)?);
        }
        Ok(found)
    }

    /// Those of `instances` that match everything.
    fn named(&self, instances: &[CommittedVersion], skip: u64) -> FoundPage {
        let all: Vec<Vec<Attribute>> = instances.iter().filter_map(|sealed| self.described(sealed)).collect();
        let wanted: Vec<Vec<Attribute>> = all.into_iter().filter(|row| self.accepts(row, |_| true)).collect();
        let total = self.find.count.then_some(wanted.len() as u64);
        let skip = usize::try_from(skip).unwrap_or(usize::MAX);
        let end = skip.saturating_add(self.find.page_size);
        let next_page_token = if end < wanted.len() { joined(end as u64, &[], &[]) } else { Vec::new() };
        let rows = wanted.into_iter().skip(skip).take(self.find.page_size).collect();
        FoundPage { rows, next_page_token, total }
    }

    /// What is known of an instance; `None` when its keys are not here.
    fn described(&self, sealed: &CommittedVersion) -> Option<Vec<Attribute>> {
        let keyring = self.keys.to_read().ok()?;
        let mut attributes = keyring.details(&sealed.commit).ok()?.attributes;
        let (view, key) = (self.replica.map(|replica| replica.view())?, &sealed.commit.key);
        let as_of = self.find.freshness.as_of();
        correct(
            &mut attributes,
            &follow::correction(view.as_ref(), &keyring, (&key.tenant, key.study()?), as_of).ok()?,
        );
        Some(attributes)
    }

    /// Whether the attributes of an instance are what is wanted of them, as far as `asked` says that it matters.
    fn accepts(&self, row: &[Attribute], asked: impl Fn(Level) -> bool) -> bool {
        self.find.filters.iter().all(|Attribute { tag, value }| {
            let Some(attribute) = searched(*tag).filter(|attribute| asked(attribute.level)) else { return true };
            let wanted = match attribute.vr {
                pacsvault_dicom::Vr::Pn if self.find.fuzzy => Ok(pacsvault_dicom::matching::Wanted::words(value)),
                _ => pacsvault_dicom::matching::Wanted::read(attribute, value),
            };
            let stored = row.iter().find(|attribute| attribute.tag == *tag).map_or("", |attribute| &attribute.value);
            wanted.is_ok_and(|wanted| wanted.accepts(stored))
        })
    }

    /// Where a page of instances begins.
    fn place(&self) -> Result<(u64, Vec<u8>, Vec<u8>), Error> {
        if self.find.page_token.is_empty() {
            return Ok((self.find.skip_rows, Vec::new(), Vec::new()));
        }
        let bad = || {
            Error::Question(
                "the page token belongs to a different search; restart the search without a token".to_owned(),
            )
        };
        split(&self.find.page_token).ok_or_else(bad)
    }

    /// Instances, series after series: the catalog has them, the database says in which series to look.
    fn instances(&self, connection: &mut rusqlite::Connection, question: &Question) -> Result<FoundPage, Error> {
        let view = self.replica()?.view();
        let (mut skip, mut after, mut within) = self.place()?;
        let (mut page, mut seen) = (FoundPage::default(), 0);
        loop {
            let series = query::rows(connection, self.find, question, &after, (0, SERIES_AT_ONCE))?;
            let is_end = series.len() < SERIES_AT_ONCE;
            for (row, place) in series {
                let Some((study, uid)) = query::series_of(&row) else { continue };
                let Some(scope) = study.parse().ok().zip(uid.parse().ok()).map(|(a, b)| Scope::Series(a, b)) else {
                    continue;
                };
                loop {
                    // A page that is full ends exactly there.
                    let wanted = self.find.page_size - page.rows.len();
                    if wanted == 0 || seen >= SERIES_SEEN_MAX {
                        page.next_page_token = joined(skip, &after, &within);
                        return Ok(page);
                    }
                    let listed =
                        list(view.as_ref(), &self.find.tenant, &scope, (&within, wanted), self.find.freshness.as_of());
                    let listed = listed.map_err(unreadable)?;
                    for sealed in &listed.instances {
                        let Some(found) = self.described(sealed) else { continue };
                        // A series may have images of two patients; it has a row for each.
                        let is_other = Patient::of(&found).zip(Patient::of(&row)).is_some_and(|(a, b)| a.is_not(&b));
                        if is_other || !self.accepts(&found, |level| level == Level::Instance) {
                            continue;
                        }
                        if skip > 0 {
                            skip -= 1;
                            continue;
                        }
                        page.rows.push(found);
                    }
                    within = listed.next_page_token;
                    if within.is_empty() {
                        break;
                    }
                }
                (after, seen) = (place, seen + 1);
            }
            if is_end {
                // Fewer may be there than were to be skipped.
                let seen = || self.find.skip_rows - skip + page.rows.len() as u64;
                let total = (self.find.count && self.find.page_token.is_empty()).then(seen);
                page.total = total;
                return Ok(page);
            }
        }
    }
}

fn unreadable(error: pacsvault_model::catalog::Error) -> Error {
    match error {
        pacsvault_model::catalog::Error::PageToken => Error::Question(
            "the page token belongs to a different search; restart the search without a token".to_owned(),
        ),
        error => Error::Question(format!("cannot read the catalog on this node: {error}; try another node")),
    }
}

/// A page token of instances: how many are still to be skipped, behind which series, then where in the next one.
fn joined(skip: u64, after: &[u8], within: &[u8]) -> Vec<u8> {
    let length = u32::try_from(after.len()).unwrap_or(u32::MAX);
    [&skip.to_be_bytes()[..], &length.to_be_bytes(), after, within].concat()
}

fn split(token: &[u8]) -> Option<(u64, Vec<u8>, Vec<u8>)> {
    let (skip, rest) = token.split_first_chunk::<8>()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let (after, within) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
    Some((u64::from_be_bytes(*skip), after.to_vec(), within.to_vec()))
}
