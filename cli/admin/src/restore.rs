//! Point-in-time recovery, which returns studies and buckets to their state at an earlier time.
//!
//! **Invariants.** A restore changes only metadata and deletes nothing. Repeating it completes an interrupted restore.

use std::collections::BTreeMap;

use bytes::Bytes;
use pacsvault_client::{Client, correction::corrected_attributes};
use pacsvault_model::{
    catalog::{Command, command::Govern, history::Point},
    ids::{Extent, ObjectKey, WallMillis},
    wire::{parse, v1},
};
use pacsvault_ports::peer::{RequestError, Scope};
use pacsvault_transport::fault::invalid;
use pacsvault_view::text::time_text;

/// A restore of some scopes to one point in time.
pub struct PointInTimeRestore<'a> {
    /// The client for the current state.
    pub client: &'a Client,
    /// The client for the state at `time`, from [`Client::as_of`].
    pub past: &'a Client,
    /// The time to return to.
    pub time: WallMillis,
    /// The tenants, studies or buckets to restore.
    pub scopes: &'a [Extent],
}

/// The number of objects that have changed since the restore time, by the kind of change.
#[derive(Debug, Default, Clone, Copy)]
pub struct ChangeCounts {
    /// Objects that are in the trash, or whose version of that time is.
    pub deleted: u64,
    /// Objects that now have a different current version.
    pub replaced: u64,
    /// Studies whose first correction was made since then.
    pub corrected: u64,
    /// Objects that did not exist then.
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

#[derive(Clone, Copy)]
enum Change {
    Deleted,
    Replaced,
    Corrected,
    Newer,
    Purged,
}

struct Difference {
    key: ObjectKey,
    change: Change,
    size_bytes: u64,
}

/// Lists the differences of a restore, one page at a time.
struct Pages<'a> {
    restore: &'a PointInTimeRestore<'a>,
    remaining: &'a [Extent],
    page_token: Bytes,
}

impl PointInTimeRestore<'_> {
    /// Counts the changes since the restore time without modifying anything.
    pub async fn plan(&self) -> Result<Plan, RequestError> {
        let mut plan = Plan::default();
        let mut pages = self.pages();
        while let Some(page) = pages.next().await? {
            for difference in page {
                plan.scopes.entry(Extent::of(&difference.key).to_string()).or_default().add(&difference);
                plan.total.add(&difference);
            }
        }
        Ok(plan)
    }

    /// Reverts the changes since the restore time. `on_restored` receives the number of objects in each step.
    ///
    /// If `list_newer` is set, the result lists the objects that did not exist then. The caller can delete them
    /// afterward, so that a legal hold, a retention rule or a required approval does not block the restore itself.
    pub async fn apply(&self, list_newer: bool, on_restored: impl Fn(u64)) -> Result<Vec<ObjectKey>, RequestError> {
        let mut newer = Vec::new();
        let mut pages = self.pages();
        while let Some(page) = pages.next().await? {
            let mut commands: Vec<Command> = Vec::new();
            for Difference { key, change, .. } in page {
                match (change, key.study()) {
                    (Change::Deleted | Change::Replaced, _) => {
                        commands.push(Govern::Revert(key, Point::Time(self.time)).into());
                    }
                    (Change::Corrected, Some(study)) => {
                        let reason = format!("restored as of {}", time_text(self.time.0));
                        self.client.corrections().correct(study, Vec::new(), &reason).await?;
                        on_restored(1);
                    }
                    (Change::Newer, _) if list_newer => newer.push(key),
                    (Change::Corrected | Change::Newer | Change::Purged, _) => {}
                }
            }
            self.client.governance().execute(&commands).await?;
            on_restored(commands.len() as u64);
        }
        Ok(newer)
    }

    fn pages(&self) -> Pages<'_> {
        Pages { restore: self, remaining: self.scopes, page_token: Bytes::new() }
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

impl Pages<'_> {
    async fn next(&mut self) -> Result<Option<Vec<Difference>>, RequestError> {
        let Some((first, rest)) = self.remaining.split_first() else { return Ok(None) };
        let page_token = std::mem::take(&mut self.page_token);
        let page = self
            .restore
            .client
            .call(v1::ListChangesRequest { scope: first.to_string(), as_of_millis: self.restore.time.0, page_token })
            .await?;
        self.page_token = page.next_page_token;
        if self.page_token.is_empty() {
            self.remaining = rest;
        }
        let mut all = Vec::new();
        for one in page.changes {
            let key = parse("key", one.key.clone()).map_err(|why| invalid(&why))?;
            all.extend(self.classify(&key, &one).await?.map(|change| Difference {
                key,
                change,
                size_bytes: one.size_bytes,
            }));
        }
        Ok(Some(all))
    }

    /// Returns `None` for a correction that was reverted.
    async fn classify(&self, key: &ObjectKey, it: &v1::ObjectChange) -> Result<Option<Change>, RequestError> {
        let study = key.study().filter(|_| it.correction);
        Ok(Some(match (it.previous_version, it.current_version, study) {
            (Some(_), ..) if it.purged => Change::Purged,
            (Some(then), Some(now), _) if then != now => Change::Replaced,
            (Some(_), ..) => Change::Deleted,
            (None, _, Some(study))
                if !self.restore.past.list_instances(&key.tenant, Scope::Study(study.clone())).await?.is_empty() =>
            {
                let present = self.restore.client.corrections().current(&key.tenant, study).await?;
                let counts = present.is_some_and(|it| !corrected_attributes(&it).is_empty());
                return Ok(counts.then_some(Change::Corrected));
            }
            (None, ..) => Change::Newer,
        }))
    }
}
