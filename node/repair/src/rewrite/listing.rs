//! The catalog queries of re-encoding: the profile that each study should have, and the versions that are encoded
//! differently.
//!
//! **Invariants.** This module only reads. A page holds at most [`FOUND_MAX`] versions, regardless of how many
//! versions an instance has.

use std::collections::BTreeMap;

use pacsvault_catalog::{objects, tiering};
use pacsvault_model::{
    catalog::{CommittedVersion, Error, View, query::Scope},
    ids::{Extent, ProfileName, Tenant, Uid, VersionNumber},
    layout::profile::Code,
};

/// Rows read at once.
const ROWS: usize = 1_000;
/// Listed instances of one page; the page of a listing ends at 1 MiB of records too.
const PAGE: usize = 64;
/// Versions of one page that are kept to be re-encoded; what is beyond is found by the next count.
const FOUND_MAX: usize = 512;

/// Names a study.
pub type Study = (Tenant, Uid);

/// All wanted profiles.
pub(crate) fn read_rows(view: &dyn View) -> Result<BTreeMap<Study, ProfileName>, Error> {
    let mut rows = BTreeMap::new();
    loop {
        let after = rows.last_key_value().map(|(study, _): (&Study, _)| study.clone());
        let page = tiering::study_profiles(view, after, ROWS)?;
        let end = page.len() < ROWS;
        rows.extend(page.into_iter().map(|(tenant, study, profile)| ((tenant, study), profile)));
        if end {
            return Ok(rows);
        }
    }
}

/// Shows `each` all live versions in a part of the listing of a study. Answers the token of the next part; empty at the end.
pub(crate) fn visit(
    view: &dyn View,
    study: &Extent,
    token: &[u8],
    mut each: impl FnMut(CommittedVersion),
) -> Result<Vec<u8>, Error> {
    let Some(uid) = study.study() else { return Ok(Vec::new()) };
    let listed = objects::list(view, &study.tenant, &Scope::Study(uid.clone()), token, PAGE)?;
    for newest in listed.instances {
        for number in (1..=newest.highest.unwrap_or(newest.version).0).filter(|number| *number != newest.version.0) {
            objects::lookup(view, &newest.commit.key, Some(VersionNumber(number)))?.into_iter().for_each(&mut each);
        }
        each(newest);
    }
    Ok(listed.next_page_token)
}

/// What one study is to have.
#[derive(Debug, Clone)]
pub(crate) struct Wanted {
    pub(crate) study: Study,
    pub(crate) profile: ProfileName,
    pub(crate) code: Code,
}

/// Versions of a study that are coded otherwise, from a part of its listing.
#[derive(Default)]
pub(crate) struct Page {
    pub(crate) found: Vec<CommittedVersion>,
    /// All of them, kept in `found` or not.
    pub(crate) count: u64,
    /// Empty at the end.
    pub(crate) next: Vec<u8>,
}

impl Wanted {
    fn differs(&self, sealed: &CommittedVersion) -> bool {
        sealed.commit.profile != self.profile || sealed.commit.code != self.code
    }

    /// What a part of the listing has of other codes.
    pub(crate) fn page(&self, view: &dyn View, token: &[u8]) -> Result<Page, Error> {
        let (tenant, study) = &self.study;
        let mut page = Page::default();
        page.next =
            visit(view, &Extent::of_study(tenant, study.clone()), token, |sealed| self.take(&mut page, sealed))?;
        Ok(page)
    }

    fn take(&self, page: &mut Page, sealed: CommittedVersion) {
        if self.differs(&sealed) {
            page.count += 1;
            if page.found.len() < FOUND_MAX {
                page.found.push(sealed);
            }
        }
    }

    /// Versions of the whole study that are coded otherwise.
    pub(crate) fn count(&self, view: &dyn View) -> Result<u64, Error> {
        let (mut count, mut token) = (0, Vec::new());
        loop {
            let page = self.page(view, &token)?;
            count += page.count;
            token = page.next;
            if token.is_empty() {
                return Ok(count);
            }
        }
    }
}
