//! Gives the writes of a study their [preferred profile](tiering::preferred_profile), without keys.
//! One node [writes](write()) a batch of new encodings, another node [verifies](verify) them, and the
//! leader [commits](commit) them.
//!
//! # Invariants
//!
//! - Only the leader proposes `Replace`, which frees the old shards. It does so only if the writer
//!   and the verifier have returned the same command, and the profile is still the preferred one.
//! - The preferred profile respects the durability floor, and is a cold profile only if that is
//!   cheaper. A write that has none is not remaining work, so its study still becomes cold.
//! - Every live version is re-encoded, not only the current one. A pack is re-encoded as a whole.
//! - Nothing is written while the durability target cannot be met, because it would leave orphans.

use std::pin::pin;

use futures::{StreamExt, stream};
use pacsvault_catalog::{objects, packs, tiering};
use pacsvault_coordinator::{Coordinator, Reencoder, Throttle};
use pacsvault_model::{
    catalog::{CommittedVersion, Error, Replace, View, query::ListScope},
    ids::{ObjectScope, ProfileName, VersionNumber, WallMillis, WriteId},
    layout::{Layout, Profile},
    pack::is_member,
    wire::v1::{self, RewriteResult},
};
use pacsvault_ports::peer::{ErrorCode, RequestError};

use crate::{
    context::{RewriterParts, TaskError, TaskOutcome},
    write_task,
};

/// The most instances per catalog query.
const PAGE_INSTANCES: usize = 64;
/// The most writes that one task re-encodes.
const BATCH_WRITES_MAX: usize = 64;
/// The number of writes that are processed concurrently. Each reads three stripes at twice their
/// size, which must fit in the coordinator's read memory.
const CONCURRENCY: usize = 2;
/// Writes up to this size are limited by round trips, so more of them are processed concurrently.
const SMALL_WRITE_BYTES: u64 = 1 << 20;
const SMALL_WRITE_CONCURRENCY: usize = 16;

/// The packs and the live unpacked versions of a study.
#[derive(Default)]
pub(crate) struct Listing {
    /// The writes that need `profile`, with their sizes.
    pub due: Vec<(WriteId, u64)>,
    pub profile: Option<ProfileName>,
    /// The size of all writes.
    pub bytes: v1::TierBytes,
}

impl Listing {
    pub(crate) fn read(
        view: &dyn View,
        layout: &Layout,
        study: &ObjectScope,
    ) -> Result<Self, Error> {
        let mut listing = Self::default();
        let Some(scope) = study.study().cloned().map(ListScope::Study) else {
            return Ok(listing);
        };
        for pack in packs::of_study(view, study)? {
            listing.add(view, layout, &pack)?;
        }
        let mut token = Vec::new();
        loop {
            let page = objects::list(view, &study.tenant, &scope, &token, PAGE_INSTANCES)?;
            for newest in page.versions {
                listing.add(view, layout, &newest)?;
                let highest = newest.highest_version.unwrap_or(newest.version);
                for number in (1..=highest.0).map(VersionNumber) {
                    if number != newest.version
                        && let Some(other) =
                            objects::lookup(view, &newest.commit.key, Some(number))?
                    {
                        listing.add(view, layout, &other)?;
                    }
                }
            }
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(listing);
            }
        }
    }

    fn add(
        &mut self,
        view: &dyn View,
        layout: &Layout,
        write: &CommittedVersion,
    ) -> Result<(), Error> {
        let commit = &write.commit;
        if is_member(commit) {
            return Ok(());
        }
        self.bytes.content_bytes += commit.encryption.extent.length;
        for stripe in &commit.stripes {
            self.bytes.stored_bytes +=
                commit.code.shard_bytes(stripe.stripe_bytes) * commit.code.total() as u64;
        }
        if let Some(profile) = tiering::preferred_profile(view, layout, write)? {
            self.due.push((commit.write_id, commit.size_bytes));
            self.profile = Some(profile.name.clone());
        }
        Ok(())
    }
}

/// Writes new encodings for one batch of the writes of `study`.
pub(crate) async fn write(
    parts: &RewriterParts,
    coordinator: &Coordinator,
    study: &str,
    throttle: Throttle<'_>,
) -> Result<TaskOutcome, TaskError> {
    let invalid_study = |_| TaskError("the task does not name a study".to_owned());
    let study: ObjectScope = study.parse().map_err(invalid_study)?;
    let throttle: Throttle<'_> =
        &write_task::begin(parts, study.clone(), WallMillis(0), throttle).await?;
    let layout = parts.layout()?;
    let mut due = parts
        .read(move |view| Listing::read(view, &layout, &study))
        .await?
        .due;
    // With a random start, unreadable writes cannot block the rest of the study.
    let start = parts
        .env
        .random()
        .checked_rem(due.len() as u64)
        .unwrap_or(0);
    due.rotate_left(usize::try_from(start).unwrap_or(0));
    let mut steps = Vec::new();
    let mut batch_bytes = 0;
    for (write_id, size_bytes) in due.into_iter().take(BATCH_WRITES_MAX) {
        let step = async move {
            let Some((old, profile)) = find_due(parts, write_id).await? else {
                return Ok(None);
            };
            coordinator.check_target_achievable(parts.layout()?.as_ref(), &profile)?;
            let written = coordinator.reencoder().write(&old, &profile.name, throttle);
            written.await
        };
        steps.push((size_bytes, step));
        batch_bytes += size_bytes;
        if batch_bytes >= parts.host.config().max_bytes {
            break;
        }
    }
    run_steps(steps, RewriteResult::Prepared).await
}

/// Returns those `replacements` whose shards store the same bytes as the writes that they replace.
pub(crate) async fn verify(
    parts: &RewriterParts,
    reencoder: &Reencoder,
    replacements: Vec<v1::Replace>,
    throttle: Throttle<'_>,
) -> Result<TaskOutcome, TaskError> {
    parts.host.catch_up().await?;
    let mut steps = Vec::new();
    for replace in parse(replacements)? {
        steps.push((replace.commit.size_bytes, async move {
            let Some((old, _)) = find_due(parts, replace.replaces).await? else {
                return Ok(None);
            };
            reencoder.verify(&old, &replace.commit, throttle).await?;
            Ok(Some(replace))
        }));
    }
    run_steps(steps, RewriteResult::Verified).await
}

/// Proposes the replacements that were both `written` and `verified`.
pub(crate) async fn commit(
    parts: &RewriterParts,
    reencoder: &Reencoder,
    mut written: Vec<v1::Replace>,
    verified: &[v1::Replace],
) -> Result<TaskOutcome, TaskError> {
    written.retain(|replace| verified.contains(replace));
    let mut steps = Vec::new();
    for replace in parse(written)? {
        steps.push((0, async move {
            let due = find_due(parts, replace.replaces).await?;
            if due.is_none_or(|(_, profile)| profile.name != replace.commit.profile) {
                return Ok(None);
            }
            let is_replaced = reencoder.replace(replace.clone()).await?.is_some();
            metrics::counter!("pacsvault_reencode_versions_total").increment(is_replaced.into());
            Ok(is_replaced.then_some(replace))
        }));
    }
    run_steps(steps, RewriteResult::Verified).await
}

/// Runs one step for each write, which has the given size. A failed step fails the task only if no
/// other step makes progress.
async fn run_steps(
    steps: Vec<(
        u64,
        impl Future<Output = Result<Option<Replace>, RequestError>>,
    )>,
    success: RewriteResult,
) -> Result<TaskOutcome, TaskError> {
    let (sizes, steps): (Vec<u64>, Vec<_>) = steps.into_iter().unzip();
    let is_small = sizes.iter().all(|size| *size <= SMALL_WRITE_BYTES);
    let concurrency = if is_small {
        SMALL_WRITE_CONCURRENCY
    } else {
        CONCURRENCY
    };
    let mut running = pin!(stream::iter(steps).buffer_unordered(concurrency));
    let mut progress = TaskOutcome::new(success, "");
    let mut no_progress = Ok(TaskOutcome::new(RewriteResult::Unneeded, ""));
    while let Some(result) = running.next().await {
        match result {
            Ok(replace) => progress
                .replacements
                .extend(replace.as_ref().map(Into::into)),
            Err(error) => {
                tracing::info!(code = %error.code, %error, "cannot re-encode an object version");
                let affects_all = matches!(
                    error.code,
                    ErrorCode::InsufficientRedundancy
                        | ErrorCode::NoWritableVolumes
                        | ErrorCode::NodesUnresponsive
                );
                no_progress = Err(error.into());
                if affects_all {
                    break;
                }
            }
        }
    }
    if progress.replacements.is_empty() {
        return no_progress;
    }
    Ok(progress)
}

/// Returns a write and its preferred profile, unless it is gone or no longer needs another one.
async fn find_due(
    parts: &RewriterParts,
    write_id: WriteId,
) -> Result<Option<(CommittedVersion, Profile)>, RequestError> {
    let layout = parts.layout()?;
    let query = parts.read(move |view| {
        let write = objects::by_write_id(view, write_id)?;
        let Some(write) = write.filter(|write| write.deleted.is_none()) else {
            return Ok(None);
        };
        let profile = tiering::preferred_profile(view, &layout, &write)?;
        Ok(profile.map(|profile| (write, profile.clone())))
    });
    query.await
}

fn parse(replacements: Vec<v1::Replace>) -> Result<Vec<Replace>, TaskError> {
    let batch = replacements.into_iter().take(BATCH_WRITES_MAX);
    let parsed: Result<_, _> = batch.map(Replace::try_from).collect();
    parsed.map_err(|_| TaskError("the writer has returned an invalid record".to_owned()))
}
