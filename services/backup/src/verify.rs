//! Verifies that the data in a repository can be restored.
//!
//! # Invariants
//!
//! Verification reads everything from the store, without a local cache, and writes nothing.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::ids::{Digest, ObjectScope};
use parking_lot::Mutex;
use rustic_core::{CheckOptions, FileType, ReadSubsetOption, TreeId};

use crate::{
    Error, JobProgress, Repository, Snapshot,
    backend::AccessMode,
    entry::SnapshotEntry,
    error::one_line_message,
    manifest::{Manifest, Part},
    metadata::{self, SnapshotFiles},
    parallel,
    repository::{find_by_prefix, find_latest, list_snapshots},
    restic::Restic,
    restore::record_corruption,
    table::Table,
};

/// The number of versions and their size in bytes.
type Totals = (u64, u64);
/// The totals of the directories that were already examined, by their tree and by a digest of the paths
/// that it is expected to contain.
type TotalsCache = Mutex<BTreeMap<(TreeId, Digest), Option<Totals>>>;

/// One of several partitions of the data that have roughly equal size. Together, the partitions
/// cover all data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataSubset {
    /// The number of this partition, from 1 to `parts`.
    pub part: u32,
    /// The number of partitions, at least 1.
    pub parts: u32,
}

impl DataSubset {
    /// The subset that contains all data.
    pub const ALL: Self = Self { part: 1, parts: 1 };

    fn contains(self, name: &str) -> bool {
        let [a, b, c, d, ..] = Digest::of(name.as_bytes()).0;
        u32::from_le_bytes([a, b, c, d]) % self.parts == self.part % self.parts
    }
}

impl Repository {
    /// Checks the structure of all snapshots, and checks that one snapshot contains every file that
    /// its metadata lists.
    ///
    /// That snapshot is the one with the given `id`, or else the latest complete one. If
    /// `data_subset` is set, that subset of the packs and of the snapshot's files is also read and
    /// verified. Corruption is recorded in `progress`.
    ///
    /// # Errors
    /// Fails if the repository or the snapshot cannot be opened.
    pub fn verify(
        &self,
        id: Option<&str>,
        data_subset: Option<DataSubset>,
        progress: &JobProgress,
    ) -> Result<Snapshot, Error> {
        let entries = self.snapshots()?;
        check(&self.root, &BTreeSet::new(), data_subset, progress)?;
        let mut referenced: BTreeMap<u32, BTreeSet<String>> = BTreeMap::new();
        for (_, manifest) in self.manifests()? {
            for part in record_corruption(manifest, progress)?
                .unwrap_or_default()
                .saved_parts()
            {
                referenced
                    .entry(part.number)
                    .or_default()
                    .extend(part.snapshot.clone());
            }
        }
        for (number, ids) in referenced {
            record_corruption(
                check(&self.root.part(number), &ids, data_subset, progress),
                progress,
            )?;
        }
        let entry = id.map_or_else(|| find_latest(&entries), |id| find_by_prefix(&entries, id))?;
        let snapshot = self.open_snapshot(entry)?;
        record_corruption(snapshot.verify(data_subset, progress), progress)?;
        Ok(snapshot)
    }

    /// Like [`Repository::snapshots`], but a complete snapshot that does not contain the number of
    /// objects and bytes that it claims is reported as unreadable. If several snapshots share a
    /// directory, it is read only once.
    ///
    /// # Errors
    /// Fails if the repository or its index cannot be read.
    pub fn verified_snapshots(&self) -> Result<Vec<SnapshotEntry>, Error> {
        let mut entries = self.snapshots()?;
        let indexed = self.root.open_indexed()?;
        let mut claims: BTreeMap<u32, Vec<(Snapshot, Part)>> = BTreeMap::new();
        let mut invalid_ids = BTreeSet::new();
        let roots = parallel::map(&entries, self.root.read_concurrency(), |entry| {
            let info = entry.info.as_ref().filter(|info| info.complete)?;
            let root = Snapshot::new(entry.clone(), entry.tree?, indexed.clone());
            let manifest = Manifest::read(&root).ok().filter(|manifest| {
                manifest.total(|part| part.objects) == info.objects
                    && manifest.total(|part| part.size_bytes) == info.size_bytes
                    && matches!(root.size(metadata::POLICY_FILE), Ok(Some(_)))
            });
            // This caches the directory, which the loop below would otherwise fetch for one snapshot at a time.
            drop(Table::ByPart.shards(&root));
            Some((root, manifest))
        });
        for (root, manifest) in roots.into_iter().flatten() {
            let Some(manifest) = manifest else {
                invalid_ids.insert(root.entry().id.clone());
                continue;
            };
            for part in manifest.saved_parts() {
                claims
                    .entry(part.number)
                    .or_default()
                    .push((root.clone(), part.clone()));
            }
        }
        for (number, claims) in claims {
            let indexed = self.root.part(number).open_indexed().ok();
            let tree_totals = TotalsCache::default();
            let mut part_totals = BTreeMap::new();
            let mut actual_totals = |root: &Snapshot, part: &Part| {
                let list = root.node(&Table::ByPart.path(&part.shard())).ok()??.content;
                *part_totals
                    .entry((part.snapshot.clone(), part.collections, list))
                    .or_insert_with(|| {
                        let content = Snapshot::load(indexed.as_ref()?, part.snapshot_id()).ok()?;
                        content.actual_totals(&part.scopes(root).ok()?, &tree_totals)
                    })
            };
            for (root, part) in claims {
                if actual_totals(&root, &part) != Some((part.objects, part.size_bytes)) {
                    invalid_ids.insert(root.entry().id.clone());
                }
            }
        }
        for entry in entries
            .iter_mut()
            .filter(|entry| invalid_ids.contains(&entry.id))
        {
            entry.info = None;
            entry.tree = None;
        }
        Ok(entries)
    }
}

/// Checks the structure of the root or of a part, which must contain the snapshots `required_ids`.
fn check(
    restic: &Restic,
    required_ids: &BTreeSet<String>,
    data_subset: Option<DataSubset>,
    progress: &JobProgress,
) -> Result<(), Error> {
    let entries = list_snapshots(restic)?;
    let mut unreadable = required_ids.clone();
    for entry in &entries {
        match entry.tree {
            Some(_) => unreadable.remove(&entry.id),
            None => unreadable.insert(entry.id.clone()),
        };
    }
    for id in unreadable {
        progress.record_problem(format!(
            "cannot read {}/{id}",
            restic.path(FileType::Snapshot)
        ));
    }
    if restic.key_ids()?.is_empty() {
        progress.record_problem(format!("{} is empty", restic.path(FileType::Key)));
    }
    let dir = restic.path(FileType::Pack);
    let DataSubset { part, parts } = data_subset.unwrap_or(DataSubset::ALL);
    let subset = ReadSubsetOption::IdSubSet((part, parts));
    let options = CheckOptions::default()
        .read_data(data_subset.is_some())
        .read_data_subset(subset);
    let trees = entries.iter().filter_map(|entry| entry.tree).collect();
    let results = restic
        .open(AccessMode::Append)?
        .0
        .check_with_trees(options, trees)
        .map_err(Error::reading("the repository"))?;
    for finding in results.0 {
        // Warnings, such as those about the leftovers of an interrupted run, are ignored. Only
        // `is_ok` distinguishes them from errors, so it is called on each finding separately.
        let single = rustic_core::CheckResults(vec![finding]);
        if single.is_ok().is_err() {
            progress.record_sensitive_problem(
                format!("{dir}: {}", describe_finding(&single.0[0].1)),
                format!("{dir}: the repository check found damaged or missing data"),
            );
        }
    }
    Ok(())
}

/// Formats a finding of the repository check, and its cause, as one line.
fn describe_finding(finding: &dyn std::error::Error) -> String {
    let text = finding.to_string();
    // Remove the library's advice, which applies to the `rustic` command.
    let summary = ["`rustic_core`", "To repair"]
        .iter()
        .fold(&*text, |text, end| {
            text.split(end).next().unwrap_or_default()
        });
    let summary = summary.trim_end_matches([' ', ':', '.']);
    let cause = finding
        .source()
        .and_then(|cause| cause.downcast_ref::<Box<rustic_core::RusticError>>());
    cause.map_or_else(
        || summary.to_owned(),
        |cause| format!("{summary}: {}", one_line_message(cause)),
    )
}

fn parent(dir: &str) -> &str {
    dir.rsplit_once('/').map_or("", |(parent, _)| parent)
}

fn sum(items: impl IntoIterator<Item = Option<Totals>>) -> Option<Totals> {
    items.into_iter().try_fold((0_u64, 0_u64), |sum, item| {
        Some((sum.0.checked_add(item?.0)?, sum.1.checked_add(item?.1)?))
    })
}

impl Snapshot {
    /// Returns the actual totals of `scopes`, which are in the order of their directories. Returns
    /// `None` if a file is missing, unreadable or of the wrong size.
    fn actual_totals(&self, scopes: &[ObjectScope], cache: &TotalsCache) -> Option<Totals> {
        let dirs = Vec::from_iter(
            scopes
                .iter()
                .map(|scope| (metadata::scope_dir(scope), scope)),
        );
        let siblings =
            Vec::from_iter(dirs.chunk_by(|(left, _), (right, _)| parent(left) == parent(right)));
        let cached = |dir: &str, members: &[(String, &ObjectScope)], count: &dyn Fn() -> _| {
            let paths = String::from_iter(members.iter().flat_map(|(dir, _)| [dir, "\n"]));
            let key = (self.node(dir).ok()??.subtree?, Digest::of(paths.as_bytes()));
            let known = cache.lock().get(&key).copied();
            known.unwrap_or_else(|| {
                let totals = count();
                cache.lock().insert(key, totals);
                totals
            })
        };
        // Few of the parent directories differ between consecutive snapshots.
        sum(parallel::map(
            &siblings,
            self.read_concurrency(),
            |members| {
                cached(parent(&members[0].0), members, &|| {
                    sum(members.iter().map(|member @ (dir, scope)| {
                        let count = || self.collection_totals(dir, scope);
                        cached(dir, std::slice::from_ref(member), &count)
                    }))
                })
            },
        ))
    }

    fn collection_totals(&self, dir: &str, scope: &ObjectScope) -> Option<Totals> {
        let versions = metadata::read_collection(self, scope).ok()?.versions;
        sum(versions.iter().map(|version| {
            let size_bytes = self.size(&format!("{dir}/{}", version.path)).ok()??;
            (size_bytes == version.size_bytes).then_some((1, size_bytes))
        }))
    }

    fn verify(&self, data_subset: Option<DataSubset>, progress: &JobProgress) -> Result<(), Error> {
        for table in [Table::Contents, Table::Identity] {
            for shard in table.shards(self).map_err(Error::corrupt)? {
                table
                    .read::<serde::de::IgnoredAny>(self, &shard)
                    .map_err(Error::corrupt)?;
            }
        }
        self.for_each_collection(None, progress, |part, scope| {
            let read_content =
                data_subset.is_some_and(|subset| subset.contains(&scope.to_string()));
            let Some(collection) = part.load_collection(scope, progress)? else {
                return Ok(());
            };
            part.for_each_version(&collection, progress, |part, path, version| {
                if part.size(path)? != Some(version.size_bytes) {
                    return Err(Error::Corrupt(format!(
                        "file is missing or has the wrong size: {path}"
                    )));
                }
                if read_content {
                    part.read_verified(path, version.blake3, |_| Ok(()))?;
                    progress.record_version(version.size_bytes);
                }
                Ok(())
            })
        })
    }
}
