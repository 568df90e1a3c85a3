//! Point-in-time recovery, which returns studies and buckets to their state at an earlier time.
//!
//! # Invariants
//!
//! - A restore changes only metadata and deletes nothing.
//! - Repeating a restore completes an interrupted one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pacsvault_client::{Client, correction::corrected_attributes};
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand, history::RestorePoint},
    documents::is_correction,
    ids::{ObjectKey, ObjectScope, Uid, WallMillis},
    wire::{parse, v1},
};
use pacsvault_ports::peer::{ListScope, RequestError};
use pacsvault_transport::status::invalid_argument;
use pacsvault_view::text::time_text;

/// A restore of some scopes to one point in time.
pub struct PointInTimeRestore<'a> {
    /// The client for the current state.
    pub client: &'a Client,
    /// The client for the state at `time`, from [`Client::as_of`].
    pub past_client: &'a Client,
    /// The time to return to.
    pub time: WallMillis,
    /// The tenants, studies or buckets to restore.
    pub scopes: &'a [ObjectScope],
}

/// The number of objects that have changed since the restore time, by the kind of change.
#[derive(Debug, Default, Clone, Copy)]
pub struct ChangeCounts {
    /// Objects that have been moved to the trash, either entirely or only the version that was
    /// current at the restore time.
    pub deleted: u64,
    /// Objects that now have a different current version.
    pub replaced: u64,
    /// Studies whose first correction was made after the restore time.
    pub corrected: u64,
    /// Objects that did not exist at the restore time.
    pub newer: u64,
    /// Objects that the cluster no longer stores.
    pub purged: u64,
    /// The size of the deleted and replaced objects.
    pub size_bytes: u64,
}

/// The effect that a restore would have.
#[derive(Debug, Default)]
pub struct Plan {
    /// The changes in each study or bucket, by its name.
    pub scopes: BTreeMap<String, ChangeCounts>,
    /// The sum over all studies and buckets.
    pub total: ChangeCounts,
}

/// The objects that did not exist at the restore time, under the keys that [`Client`] accepts.
#[derive(Default)]
pub struct NewerObjects {
    /// All objects other than corrections.
    pub objects: Vec<ObjectKey>,
    /// The corrections of studies that had no instances at the restore time. Each must outlive the
    /// instances of its study, which would otherwise appear under their original patient.
    pub corrections: Vec<ObjectKey>,
}

/// How an object has changed since the restore time. The fields of [`ChangeCounts`] describe the
/// variants.
#[derive(Clone, Copy)]
enum Change {
    Deleted,
    Replaced,
    Corrected,
    Newer,
    Purged,
}

/// An object whose current state differs from its state at the restore time.
struct Difference {
    /// The catalog key, which contains a keyed digest in place of the name of a document.
    key: ObjectKey,
    change: Change,
    size_bytes: u64,
}

/// Lists the differences of a restore, one page at a time.
struct DifferencePages<'a> {
    restore: &'a PointInTimeRestore<'a>,
    remaining_scopes: &'a [ObjectScope],
    page_token: Bytes,
}

/// Returns the studies in the tenant of `client` whose correction has changed since `time`.
pub async fn studies_with_changed_correction(
    client: &Client,
    time: WallMillis,
) -> Result<BTreeSet<Uid>, RequestError> {
    let scope = ObjectScope::for_tenant(&client.config().tenant);
    let mut studies = BTreeSet::new();
    let mut page_token = Bytes::new();
    loop {
        let page = list_changes(client, &scope, time, page_token).await?;
        for change in page.changes.iter().filter(|change| change.correction) {
            studies.extend(changed_key(change)?.study().cloned());
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(studies);
        }
    }
}

impl PointInTimeRestore<'_> {
    /// Counts the changes since the restore time without modifying anything.
    pub async fn plan(&self) -> Result<Plan, RequestError> {
        let mut plan = Plan::default();
        let mut pages = self.pages();
        while let Some(page) = pages.next_page().await? {
            for difference in page {
                plan.scopes
                    .entry(ObjectScope::containing(&difference.key).to_string())
                    .or_default()
                    .add(&difference);
                plan.total.add(&difference);
            }
        }
        Ok(plan)
    }

    /// Reverts the changes since the restore time. `on_restored` receives the number of objects in
    /// each step.
    ///
    /// If `list_newer` is set, the result lists the objects that did not exist then. This function
    /// does not delete them, because a legal hold, a retention rule or a required approval could
    /// then block the restore. The caller can delete them afterward.
    pub async fn apply(
        &self,
        list_newer: bool,
        on_restored: impl Fn(u64),
    ) -> Result<NewerObjects, RequestError> {
        let mut newer = Vec::new();
        let mut pages = self.pages();
        while let Some(page) = pages.next_page().await? {
            let mut commands: Vec<Command> = Vec::new();
            for Difference { key, change, .. } in page {
                match (change, key.study()) {
                    (Change::Deleted | Change::Replaced, _) => {
                        commands.push(
                            GovernanceCommand::Revert(key, RestorePoint::Time(self.time)).into(),
                        );
                    }
                    (Change::Corrected, Some(study)) => {
                        let reason = format!("restored as of {}", time_text(self.time.0));
                        self.client
                            .corrections()
                            .correct(study, Vec::new(), &reason)
                            .await?;
                        on_restored(1);
                    }
                    (Change::Newer, _) if list_newer => newer.push(key),
                    (Change::Corrected | Change::Newer | Change::Purged, _) => {}
                }
            }
            self.client.governance().execute(&commands).await?;
            on_restored(commands.len() as u64);
        }
        self.resolve_names(newer).await
    }

    /// Replaces the digests in `catalog_keys` with document names, which only the records of the
    /// documents contain. Omits documents that have been deleted in the meantime.
    async fn resolve_names(
        &self,
        catalog_keys: Vec<ObjectKey>,
    ) -> Result<NewerObjects, RequestError> {
        let mut newer = NewerObjects::default();
        let mut documents: BTreeMap<Uid, BTreeSet<ObjectKey>> = BTreeMap::new();
        for key in catalog_keys {
            match key.study().cloned() {
                Some(study) if key.document().is_some() => {
                    documents.entry(study).or_default().insert(key);
                }
                _ => newer.objects.push(key),
            }
        }
        for (study, keys) in documents {
            let mut page_token = Vec::new();
            loop {
                let scope = ListScope::Study(study.clone());
                let page = self.client.list(scope, page_token).await?;
                for version in &page.versions {
                    if !keys.contains(&version.commit.key) {
                        continue;
                    }
                    if is_correction(version) {
                        newer.corrections.push(version.key());
                    } else {
                        newer.objects.push(version.key());
                    }
                }
                page_token = page.next_page_token;
                if page_token.is_empty() {
                    break;
                }
            }
        }
        Ok(newer)
    }

    fn pages(&self) -> DifferencePages<'_> {
        DifferencePages {
            restore: self,
            remaining_scopes: self.scopes,
            page_token: Bytes::new(),
        }
    }
}

impl ChangeCounts {
    /// Returns the number of objects that the restore returns to their earlier state.
    pub fn restorable(&self) -> u64 {
        self.deleted + self.replaced + self.corrected
    }

    fn add(&mut self, difference: &Difference) {
        match difference.change {
            Change::Deleted => self.deleted += 1,
            Change::Replaced => self.replaced += 1,
            Change::Corrected => self.corrected += 1,
            Change::Newer => self.newer += 1,
            Change::Purged => self.purged += 1,
        }
        if matches!(difference.change, Change::Deleted | Change::Replaced) {
            self.size_bytes += difference.size_bytes;
        }
    }
}

impl DifferencePages<'_> {
    async fn next_page(&mut self) -> Result<Option<Vec<Difference>>, RequestError> {
        let Some((scope, rest)) = self.remaining_scopes.split_first() else {
            return Ok(None);
        };
        let page_token = std::mem::take(&mut self.page_token);
        let page = list_changes(self.restore.client, scope, self.restore.time, page_token).await?;
        self.page_token = page.next_page_token;
        if self.page_token.is_empty() {
            self.remaining_scopes = rest;
        }
        let mut differences = Vec::new();
        for entry in page.changes {
            let key = changed_key(&entry)?;
            differences.extend(self.classify(&key, &entry).await?.map(|change| Difference {
                key,
                change,
                size_bytes: entry.size_bytes,
            }));
        }
        Ok(Some(differences))
    }

    /// Determines how an object has changed since the restore time. Returns `None` for a correction
    /// that has already been reverted.
    async fn classify(
        &self,
        key: &ObjectKey,
        change: &v1::ObjectChange,
    ) -> Result<Option<Change>, RequestError> {
        let study = key.study().filter(|_| change.correction);
        Ok(Some(
            match (change.previous_version, change.current_version, study) {
                (Some(_), ..) if change.purged => Change::Purged,
                (Some(previous), Some(current), _) if previous != current => Change::Replaced,
                (Some(_), ..) => Change::Deleted,
                (None, _, Some(study))
                    if !self
                        .restore
                        .past_client
                        .list_instances(&key.tenant, ListScope::Study(study.clone()))
                        .await?
                        .is_empty() =>
                {
                    let correction = self
                        .restore
                        .client
                        .corrections()
                        .history(study)
                        .await?
                        .pop();
                    let is_corrected =
                        correction.is_some_and(|record| !corrected_attributes(&record).is_empty());
                    return Ok(is_corrected.then_some(Change::Corrected));
                }
                (None, ..) => Change::Newer,
            },
        ))
    }
}

async fn list_changes(
    client: &Client,
    scope: &ObjectScope,
    time: WallMillis,
    page_token: Bytes,
) -> Result<v1::ListChangesResponse, RequestError> {
    let request = v1::ListChangesRequest {
        scope: scope.to_string(),
        as_of_millis: time.0,
        page_token,
    };
    client.call(request).await
}

fn changed_key(change: &v1::ObjectChange) -> Result<ObjectKey, RequestError> {
    parse("key", change.key.clone()).map_err(|error| invalid_argument(&error))
}
