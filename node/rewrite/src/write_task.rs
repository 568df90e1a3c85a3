//! Writes the next pack of a study or bucket, and records it in the catalog as pending.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pacsvault_catalog::{
    erasure,
    packs::{self, queue, redundancy::RedundancyRule},
    tiering,
};
use pacsvault_coordinator::{
    Coordinator, Throttle,
    pack::{PackOptions, PackWriter, WrittenPack, check_readable},
};
use pacsvault_model::{
    catalog::{CommittedVersion, Error, Outcome, View, erasure::ErasurePoint},
    ids::{ObjectScope, ProfileName, WallMillis, WriteId},
    layout::{Layout, placement::Placer},
    limits::WRITE_WINDOW_MILLIS,
    pack::{MANIFEST_BYTES_MAX, MEMBERS_MAX, PackCommand},
    wire::v1::{self, RewriteResult},
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, RequestError, rejection_to_error},
};

use crate::{
    context::{Host, RewriterParts, TaskError, catalog_read_failed},
    plan::{self, ExistingPack, Size},
};

/// The most loose versions that one task considers. It also limits the members of existing packs.
const CANDIDATES_MAX: usize = 4 * MEMBERS_MAX;
/// The most existing packs that one task considers. Listing the members of each reads its whole study.
const SOURCE_PACKS_MAX: usize = 16;
/// The most content in a pack of a bucket. Its objects are deleted one at a time, unlike the
/// instances of a study, and each purge rewrites a pack.
const BUCKET_PACK_BYTES_MAX: u64 = 128 << 20;
/// An upper bound on the size of the UIDs and the fixed fields of one member in a manifest.
const MEMBER_OVERHEAD_BYTES: usize = 320;
/// An upper bound on the size of the fields of a manifest that belong to no member.
const MANIFEST_OVERHEAD_BYTES: usize = 1_024;
/// A node whose clock is further ahead of the catalog writes no packs. The catalog would reject them,
/// and their shards would not be collected until that time. An idle catalog can lag by a day.
const CLOCK_AHEAD_MILLIS_MAX: u64 = 2 * WRITE_WINDOW_MILLIS;

/// An active pack that can be rewritten or merged.
struct SourcePack {
    members: Vec<CommittedVersion>,
    needs_rewrite: bool,
}

/// The versions from which a pack with one profile can be built.
#[derive(Default)]
struct Candidates {
    /// The loose versions, in the order in which to pack them. Those of a bucket form one series.
    loose: Vec<CommittedVersion>,
    packs: Vec<SourcePack>,
}

impl Candidates {
    /// Returns the sources of the next pack, ordered by key and version.
    fn next_pack(&self, mut limit: Size) -> Option<Vec<CommittedVersion>> {
        let members = self.packs.iter().flat_map(|pack| &pack.members);
        let first = self.loose.iter().chain(members).next()?;
        if first.commit.key.study().is_none() {
            limit.content_bytes = limit.content_bytes.min(BUCKET_PACK_BYTES_MAX);
        }
        let series: Vec<&[CommittedVersion]> = self
            .loose
            .chunk_by(|left, right| left.commit.key.series() == right.commit.key.series())
            .collect();
        let series_sizes: Vec<Vec<Size>> = series
            .iter()
            .map(|versions| versions.iter().map(member_size).collect())
            .collect();
        let describe = |pack: &SourcePack| ExistingPack {
            size: total_size(&pack.members),
            needs_rewrite: pack.needs_rewrite,
        };
        let existing: Vec<ExistingPack> = self.packs.iter().map(describe).collect();
        let plan = plan::next_pack(&series_sizes, &existing, limit)?;
        let mut sources = Vec::with_capacity(plan.size.members);
        for (position, count) in plan.series {
            sources.extend_from_slice(&series[position][..count]);
        }
        for position in plan.packs {
            sources.extend_from_slice(&self.packs[position].members);
        }
        sources.sort_by_cached_key(|source| (source.commit.key.clone(), source.version));
        // The replica can change between reads, so a version may have been found in two places.
        sources.dedup_by_key(|source| (source.commit.key.clone(), source.version));
        Some(sources)
    }

    fn remove(&mut self, writes: &BTreeSet<WriteId>) {
        let is_kept = |version: &CommittedVersion| !writes.contains(&version.commit.write_id);
        self.loose.retain(is_kept);
        self.packs.retain(|pack| pack.members.iter().all(is_kept));
    }
}

/// Stops a task whose study is erased. The catalog would reject the pack, but a throttled task could
/// otherwise write shards of the study after the nodes have swept their volumes.
struct ErasureWatch {
    host: Arc<dyn Host>,
    study: ObjectScope,
    initial: Option<ErasurePoint>,
}

impl ErasureWatch {
    fn start(host: Arc<dyn Host>, study: ObjectScope) -> Result<Self, RequestError> {
        let initial =
            erasure::of_study(host.view().as_ref(), &study).map_err(catalog_read_failed)?;
        Ok(Self {
            host,
            study,
            initial,
        })
    }

    fn check(&self) -> Result<(), RequestError> {
        let current = erasure::of_study(self.host.view().as_ref(), &self.study)
            .map_err(catalog_read_failed)?;
        if current == self.initial {
            return Ok(());
        }
        let text = "the study was erased while it was being rewritten";
        Err(RequestError::new(
            Class::NotFound,
            ErrorCode::NotFound,
            text,
        ))
    }
}

/// Prepares this node to write shards for `scope`, and returns a throttle that also fails if the scope
/// is erased. `cutoff` is a lower bound on the cluster time.
pub(crate) async fn begin<'a>(
    parts: &RewriterParts,
    scope: ObjectScope,
    cutoff: WallMillis,
    throttle: Throttle<'a>,
) -> Result<
    impl Fn(u64) -> BoxFuture<'static, Result<(), RequestError>> + Send + Sync + use<'a>,
    TaskError,
> {
    parts.host.catch_up().await?;
    let catalog_time = parts.host.catalog_time().max(cutoff);
    if parts.env.wall().0.saturating_sub(catalog_time.0) > CLOCK_AHEAD_MILLIS_MAX {
        return Err(TaskError(
            "its clock is far ahead of cluster time".to_owned(),
        ));
    }
    let watch = Arc::new(ErasureWatch::start(parts.host.clone(), scope)?);
    Ok(
        move |bytes| -> BoxFuture<'static, Result<(), RequestError>> {
            let rest = throttle(bytes);
            let watch = watch.clone();
            Box::pin(async move {
                rest.await?;
                watch.check()
            })
        },
    )
}

/// Writes at most one pack. Sources that cannot be packed are left out, and cause a failure only if
/// the study has no other work.
pub(crate) async fn run(
    parts: &RewriterParts,
    coordinator: &Coordinator,
    task: v1::WritePackTask,
    throttle: Throttle<'_>,
) -> Result<RewriteResult, TaskError> {
    let invalid_scope = || TaskError("the task does not name a study or bucket".to_owned());
    let scope: ObjectScope = task.study.parse().map_err(|_| invalid_scope())?;
    let collection = scope.collection.clone().ok_or_else(invalid_scope)?;
    let tenant = scope.tenant.clone();
    let cutoff = WallMillis(task.cutoff_millis);
    let throttle: Throttle<'_> = &begin(parts, scope.clone(), cutoff, throttle).await?;
    let writable = task.profiles.clone();
    let layout = parts.layout()?;
    let by_profile = parts
        .read(move |view| read_candidates(view, &layout, &scope, cutoff, &writable))
        .await?;
    let mut result = Ok(RewriteResult::Unneeded);
    for (profile, candidates) in by_profile {
        match select_sources(parts, coordinator, &task, &profile, candidates, throttle).await {
            Ok(None) => {}
            Ok(Some(sources)) => {
                let options = PackOptions {
                    tenant,
                    collection,
                    profile: Some(profile),
                    strict: true,
                };
                let mut writer = PackWriter::begin(coordinator, options, throttle).await?;
                // An erasure cancels only the writes that started before it, so the watch must see
                // every erasure that precedes the new write ID.
                parts.host.catch_up().await?;
                writer.add_versions(&sources).await?;
                let written = writer.finish().await?;
                return prepare(parts, written).await;
            }
            Err(error) => result = Err(error),
        }
    }
    result
}

fn read_candidates(
    view: &dyn View,
    layout: &Layout,
    study: &ObjectScope,
    cutoff: WallMillis,
    writable: &[v1::WritableProfile],
) -> Result<BTreeMap<ProfileName, Candidates>, Error> {
    // Writing with the preferred profile saves a re-encoding, but packing does not wait for it.
    let profile_of = |version: &CommittedVersion| -> Result<ProfileName, Error> {
        let preferred = tiering::preferred_pack_profile(view, layout, version)?.filter(|name| {
            writable.iter().any(|profile| {
                profile.name == name.as_str()
                    && profile.available_bytes >= version.commit.size_bytes
            })
        });
        Ok(preferred
            .unwrap_or(layout.pack_profile(&version.commit.profile))
            .clone())
    };
    let mut by_profile: BTreeMap<ProfileName, Candidates> = BTreeMap::new();
    if packs::pending(view)?
        .iter()
        .any(|pending| pending.study == *study)
    {
        return Ok(by_profile);
    }
    for version in queue::loose_versions(view, study, cutoff, CANDIDATES_MAX)? {
        let candidates = by_profile.entry(profile_of(&version)?).or_default();
        candidates.loose.push(version);
    }
    let mut member_count = 0;
    for packs::SourcePack {
        pack,
        needs_rewrite,
    } in packs::sources(view, study, cutoff, SOURCE_PACKS_MAX)?
    {
        if member_count >= CANDIDATES_MAX {
            break;
        }
        let source = SourcePack {
            members: packs::members(view, &pack)?,
            needs_rewrite,
        };
        member_count += source.members.len();
        by_profile
            .entry(profile_of(&pack)?)
            .or_default()
            .packs
            .push(source);
    }
    Ok(by_profile)
}

/// Returns the sources of the next pack with `profile`, or `None` if the profile has no work. It
/// checks the conditions that would make the pack fail, so that no shards are written in vain.
async fn select_sources(
    parts: &RewriterParts,
    coordinator: &Coordinator,
    task: &v1::WritePackTask,
    profile: &ProfileName,
    mut candidates: Candidates,
    throttle: Throttle<'_>,
) -> Result<Option<Vec<CommittedVersion>>, TaskError> {
    let layout = parts.layout()?;
    let writable = task
        .profiles
        .iter()
        .find(|writable| writable.name == profile.as_str());
    // If space is short, a smaller pack still frees some.
    let available_bytes = writable.map_or(0, |writable| writable.available_bytes);
    let limit = Size {
        members: parts.host.config().max_instances,
        content_bytes: parts.host.config().max_bytes.min(available_bytes),
        manifest_bytes: MANIFEST_BYTES_MAX - MANIFEST_OVERHEAD_BYTES,
    };
    let placer = layout
        .profiles
        .get(profile)
        .and_then(|current| Placer::new(&layout, current, &BTreeSet::new()).ok())
        .filter(|placer| !placer.is_degraded());
    let mut result = Ok(None);
    // Each iteration that does not return removes at least one candidate.
    while let Some(sources) = candidates.next_pack(limit) {
        let Some((writable, placer)) = writable.zip(placer.as_ref()) else {
            return Err(TaskError(format!(
                "new writes cannot meet the durability target of profile {profile}"
            )));
        };
        if sources
            .iter()
            .map(|source| source.commit.encryption.extent.length)
            .sum::<u64>()
            > writable.available_bytes
        {
            return Err(TaskError(format!(
                "profile {profile} has too little free space"
            )));
        }
        let rule = RedundancyRule::new(&layout, profile, placer.durability());
        let mut excluded = BTreeSet::new();
        for source in &sources {
            let write_id = source.commit.write_id;
            if excluded.contains(&write_id) {
                continue;
            }
            if let Some(lost) = rule.lost_scenario(source) {
                excluded.insert(write_id);
                result = Err(TaskError(format!(
                    "a new pack with profile {profile} would not survive the loss of {lost}"
                )));
            } else if task.check_sources
                && let Err(error) = check_readable(coordinator, source, throttle).await
            {
                excluded.insert(write_id);
                result = Err(TaskError(format!(
                    "reading write {write_id} failed with {}",
                    error.code
                )));
            }
        }
        if excluded.is_empty() {
            return Ok(Some(sources));
        }
        candidates.remove(&excluded);
    }
    result
}

async fn prepare(parts: &RewriterParts, written: WrittenPack) -> Result<RewriteResult, TaskError> {
    let WrittenPack { commit, manifest } = written;
    match parts
        .propose(PackCommand::Prepare { commit, manifest })
        .await?
    {
        Outcome::Rejected(rejection) => Err(rejection_to_error(&rejection).into()),
        _ => Ok(RewriteResult::Prepared),
    }
}

fn member_size(version: &CommittedVersion) -> Size {
    let commit = &version.commit;
    let encryption = &commit.encryption;
    let attribute_bytes =
        encryption.details.len() + encryption.study.len() + encryption.series.len();
    let name_bytes = commit
        .key
        .object_name()
        .map_or(0, |name| name.as_str().len());
    Size {
        members: 1,
        content_bytes: commit.size_bytes,
        manifest_bytes: MEMBER_OVERHEAD_BYTES
            + name_bytes
            + commit.media_type.len()
            + attribute_bytes,
    }
}

fn total_size(versions: &[CommittedVersion]) -> Size {
    versions.iter().fold(Size::default(), |total, version| {
        total + member_size(version)
    })
}
