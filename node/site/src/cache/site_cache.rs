//! The request handlers and the background tasks of one node's cache.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use metrics::{counter, gauge};
use pacsvault_catalog::{erasure, packs, studies};
use pacsvault_model::{
    catalog::{Error, View, erasure::ErasurePoint},
    ids::{LogIndex, ObjectScope, WriteId},
    limits::LIST_ROWS_MAX,
    site_cache::Inventory,
    wire::v1,
};
use pacsvault_ports::{
    disk::Disk,
    env::{blocking, tick, timeout},
    peer::{
        Class, ErrorCode, GetShard, OfferShards, ReportStudyUse, RequestError, ShardData, Warning,
        parse_study,
    },
    task,
    worker::{self, Worker, WorkerState},
};
use parking_lot::Mutex;

use crate::cache::{
    Host,
    contents::Contents,
    fill,
    priors::Prefetcher,
    router::invalid,
    schedule::Schedule,
    store::{Miss, Store},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after the cache's files could not be loaded.
const ERROR_PAUSE: Duration = Duration::from_secs(5);
/// Offers are ignored once their study uses this fraction of the cache, so that a study that cannot
/// fit does not evict all others. The fill checks the size before it copies the rest.
const OFFERED_SHARE_DIVISOR: u64 = 4;
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two passes over all studies. A pass finds the changes that the catalog does
/// not announce, such as a shard that repair has moved out of the site.
const PASS_INTERVAL: Duration = Duration::from_secs(600);

/// The settings of a node's cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheConfig {
    /// The maximum total size of the cache's files.
    pub size_bytes: u64,
    /// The number of a patient's other studies that are prefetched when a study arrives.
    pub prior_studies: usize,
}

impl CacheConfig {
    pub const DEFAULT_PRIOR_STUDIES: usize = 3;
}

/// The part of the catalog's history that the cache has processed.
#[derive(Default)]
struct Cursor {
    applied: Option<LogIndex>,
    pending_packs: BTreeSet<WriteId>,
}

/// One node's part of the site cache. Its callers must have authorized the requests.
pub struct SiteCache {
    host: Host,
    contents: Arc<Contents>,
    schedule: Mutex<Schedule>,
    prefetcher: Prefetcher,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl SiteCache {
    /// Creates the cache, and spawns the task that loads and maintains it.
    pub fn start(host: Host, config: CacheConfig, disk: Arc<dyn Disk>) -> Arc<Self> {
        gauge!("pacsvault_site_cache_size_bytes").set(config.size_bytes as f64);
        counter!("pacsvault_site_cache_evictions_total").increment(0);
        counter!("pacsvault_site_cache_corrupt_shards_total").increment(0);
        for source in ["reader", "fill"] {
            counter!("pacsvault_site_cache_added_bytes_total", "source" => source).increment(0);
        }
        let cache = Arc::new(Self {
            contents: Contents::new(host.clone(), Store::new(disk), config.size_bytes),
            host,
            schedule: Mutex::default(),
            prefetcher: Prefetcher::new(config.prior_studies),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        });
        cache.count_reads(0, 0);
        cache
            .host
            .env
            .spawn(task::service("site cache", cache.clone().run()));
        cache
    }

    /// Reads a range of a cached shard. Returns `None` if the shard is absent or corrupt.
    pub async fn read(&self, get: &GetShard) -> Option<ShardData> {
        let id = get.id;
        let range = get.offset_bytes..get.offset_bytes.saturating_add(get.len_bytes);
        if let Some(shard) = self.contents.store.read_from_memory(id, &range) {
            return Some(shard);
        }
        let store = self.contents.store.clone();
        match blocking(self.host.env.as_ref(), move || store.read(id, &range)).await? {
            Ok(shard) => Some(shard),
            Err(Miss::Absent) => None,
            Err(Miss::Dropped(study)) => {
                tracing::warn!(shard = %id, "dropped a corrupt or unreadable shard from the site cache");
                self.schedule.lock().after_use(study, self.now());
                None
            }
        }
    }

    pub fn inventory(&self, study: &ObjectScope) -> Inventory {
        self.contents.store.inventory(study)
    }

    /// Adds the offered shards that match the catalog.
    ///
    /// # Errors
    ///
    /// Fails if the catalog is unreadable or the shards cannot be written.
    pub async fn offer(&self, offer: OfferShards) -> Result<(), RequestError> {
        self.schedule
            .lock()
            .after_use(offer.study.clone(), self.now());
        let study_bytes = self.contents.store.study_bytes(&offer.study);
        if study_bytes >= self.contents.size_bytes / OFFERED_SHARE_DIVISOR {
            return Ok(());
        }
        let bytes = self.contents.admit(offer.study, offer.shards).await?;
        counter!("pacsvault_site_cache_added_bytes_total", "source" => "reader").increment(bytes);
        Ok(())
    }

    pub fn record_use(&self, report: ReportStudyUse) {
        self.count_reads(report.hits.into(), report.misses.into());
        let store = &self.contents.store;
        store.touch(&report.study);
        if report.stored {
            self.prefetcher
                .record_arrival(report.study.clone(), self.now());
        }
        if report.stored || report.misses > 0 || !store.contains(&report.study) {
            self.schedule.lock().after_use(report.study, self.now());
        }
    }

    /// Serves `SiteCache.WarmCache` for a study for which this node is responsible.
    ///
    /// # Errors
    ///
    /// Fails if the study does not exist or is larger than the cache.
    pub async fn warm(
        &self,
        request: &v1::WarmCacheRequest,
    ) -> Result<v1::WarmCacheResponse, RequestError> {
        let study = parse_study(&request.study).map_err(invalid)?;
        // Without a leader, the progress refers to the versions that this replica knows.
        self.catch_up().await;
        let survey = self.contents.survey(&study).await?;
        if survey.stripe_count == 0 {
            let message = "cannot cache the study: it was not found; check its UID and tenant";
            return Err(RequestError::new(
                Class::NotFound,
                ErrorCode::NotFound,
                message,
            ));
        }
        fill::check_fits(&self.contents, &survey)?;
        let complete = survey.incomplete.is_empty() && self.contents.store.is_synced(&study);
        if !request.check_only {
            self.contents.store.touch(&study);
            if !complete {
                self.schedule.lock().immediately(study, self.now());
            }
        }
        Ok(v1::WarmCacheResponse {
            node: self.host.name.to_string(),
            stripes: survey.stripe_count,
            cached_stripes: survey.stripe_count - survey.incomplete.len() as u64,
            complete,
        })
    }

    pub fn status(&self) -> v1::NodeCacheStatus {
        v1::NodeCacheStatus {
            node: self.host.name.to_string(),
            site: self.host.site.to_string(),
            size_bytes: self.contents.size_bytes,
            used_bytes: self.contents.store.used_bytes(),
            studies: self.contents.store.study_count(),
            pending_studies: self.schedule.lock().pending_count(),
            hits: self.hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
            error: String::new(),
        }
    }

    /// Returns a warning if a change of the files has failed recently.
    pub fn warning(&self) -> Option<Warning> {
        self.contents.warning()
    }

    /// Removes the data of all erasures that the local replica has applied.
    ///
    /// # Errors
    ///
    /// Fails if some of the data may remain.
    pub async fn sweep(&self) -> Result<(), RequestError> {
        self.contents.sweep().await
    }

    /// Returns whether none of the cache's files can contain data of `erasure`.
    pub fn is_swept(&self, erasure: ErasurePoint) -> bool {
        self.contents.is_swept(erasure)
    }

    async fn run(self: Arc<Self>) {
        while let Err(error) = self.contents.sync().await {
            tracing::warn!(%error, "cannot load the site cache");
            self.host.env.sleep(ERROR_PAUSE).await;
        }
        let follower = CatalogFollower {
            cache: &self,
            cursor: Cursor::default(),
        };
        futures::future::join3(
            worker::run(self.host.env.as_ref(), follower),
            self.fill_studies(),
            self.prefetch_priors(),
        )
        .await;
    }

    async fn process_changes(
        &self,
        cursor: &mut Cursor,
        applied: LogIndex,
    ) -> Result<(), RequestError> {
        // The first pass over all studies covers the changes from before the start.
        let after = cursor.applied.unwrap_or(applied);
        let store = self.contents.store.clone();
        let query = self.contents.query(move |view| {
            let changed = changed_studies(view, &store, after)?;
            Ok((changed, packs::pending(view)?, erasure::latest(view)?))
        });
        let (changed, pending_packs, latest_erasure) = query.await?;
        if !self.is_swept(latest_erasure) {
            self.sweep().await?;
        }
        let mut schedule = self.schedule.lock();
        for study in changed {
            schedule.after_change(study, self.now());
        }
        for pack in &pending_packs {
            if !cursor.pending_packs.contains(&pack.write_id)
                && self.contents.store.contains(&pack.study)
            {
                schedule.immediately(pack.study.clone(), self.now());
            }
        }
        cursor.applied = Some(applied);
        cursor.pending_packs = pending_packs.iter().map(|pack| pack.write_id).collect();
        Ok(())
    }

    async fn fill_studies(&self) {
        let mut pass = self.contents.store.studies();
        let mut last_checked_at = self.now();
        loop {
            tick(self.host.env.as_ref(), POLL_INTERVAL).await;
            while let Some((study, failures)) = self.take_due() {
                self.fill(study, failures).await;
            }
            if pass.is_empty() {
                if self.now() >= last_checked_at + PASS_INTERVAL {
                    pass = self.contents.store.studies();
                }
            } else if self.catch_up().await {
                last_checked_at = self.now();
                if let Some(study) = pass
                    .pop()
                    .filter(|study| self.contents.store.contains(study))
                {
                    self.schedule.lock().after_change(study, self.now());
                }
            }
        }
    }

    async fn fill(&self, study: ObjectScope, mut failures: u32) {
        let result = if self.catch_up().await {
            fill::reconcile(&self.contents, &study).await
        } else {
            // The shards that readers offered before an isolation must survive a restart.
            self.contents.sync().await.map(|()| false)
        };
        match result {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(code = %error.code, %error, "cannot copy a study to the site cache");
                failures += 1;
            }
        }
        self.schedule.lock().retry(study, failures, self.now());
    }

    async fn prefetch_priors(&self) {
        loop {
            tick(self.host.env.as_ref(), 2 * POLL_INTERVAL).await;
            self.prefetcher.run_once(&self.contents).await;
        }
    }

    /// Returns whether the replica now includes every acknowledged write.
    async fn catch_up(&self) -> bool {
        let catch_up = self.host.catalog.catch_up();
        let result = timeout(self.host.env.as_ref(), CATCH_UP_TIMEOUT, catch_up).await;
        matches!(result, Some(Ok(())))
    }

    fn take_due(&self) -> Option<(ObjectScope, u32)> {
        self.schedule.lock().take_due(self.now())
    }

    fn count_reads(&self, hits: u64, misses: u64) {
        self.hits.fetch_add(hits, Ordering::Relaxed);
        self.misses.fetch_add(misses, Ordering::Relaxed);
        counter!("pacsvault_site_cache_reads_total", "result" => "hit").increment(hits);
        counter!("pacsvault_site_cache_reads_total", "result" => "miss").increment(misses);
    }

    fn now(&self) -> Duration {
        self.host.env.now().0
    }
}

/// Returns the cached studies that have changed after the log entry `after`.
fn changed_studies(
    view: &dyn View,
    store: &Store,
    after: LogIndex,
) -> Result<BTreeSet<ObjectScope>, Error> {
    let mut changed = BTreeSet::new();
    let mut last = None;
    loop {
        let mut page = studies::changed_studies(view, after, last.as_ref(), LIST_ROWS_MAX)?;
        let scopes = page
            .iter()
            .map(|row| ObjectScope::for_study(&row.tenant, row.study.clone()));
        changed.extend(scopes.filter(|study| store.contains(study)));
        if page.len() < LIST_ROWS_MAX {
            return Ok(changed);
        }
        last = page.pop();
    }
}

/// Applies the changes of the catalog to the cache.
struct CatalogFollower<'a> {
    cache: &'a SiteCache,
    cursor: Cursor,
}

impl Worker for CatalogFollower<'_> {
    const NAME: &'static str = "site-cache";

    fn interval(&self) -> Duration {
        POLL_INTERVAL
    }

    async fn work(&mut self) -> Result<WorkerState, RequestError> {
        let cache = self.cache;
        gauge!("pacsvault_site_cache_used_bytes").set(cache.contents.store.used_bytes() as f64);
        if let Ok(applied) = cache.host.catalog.applied()
            && self.cursor.applied != Some(applied)
        {
            cache.process_changes(&mut self.cursor, applied).await?;
        }
        Ok(WorkerState::Idle)
    }
}
