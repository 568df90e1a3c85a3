//! Verifies that the data in a repository can be restored.
//!
//! # Invariants
//!
//! Verification reads everything from the store, without a local cache, and writes nothing.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map},
    sync::atomic::Ordering::Relaxed,
};

use pacsvault_model::ids::Digest;
use rustic_core::{CheckOptions, ReadSubsetOption, TreeId};

use crate::{
    Error, JobProgress, Repository, Snapshot,
    backend::AccessMode,
    entry::SnapshotEntry,
    error::one_line_message,
    metadata,
    repository::{find_by_prefix, find_latest},
    restore::on_corruption,
};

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
        for entry in entries.iter().filter(|entry| entry.tree.is_none()) {
            progress.record_problem(format!("cannot read snapshot {}", entry.short_id()));
        }
        let DataSubset { part, parts } = data_subset.unwrap_or(DataSubset::ALL);
        let subset = ReadSubsetOption::IdSubSet((part, parts));
        let options = CheckOptions::default()
            .read_data(data_subset.is_some())
            .read_data_subset(subset);
        let trees = entries.iter().filter_map(|entry| entry.tree).collect();
        let results = self
            .open_with_mode(AccessMode::Append)?
            .0
            .check_with_trees(options, trees)
            .map_err(Error::reading("the repository"))?;
        for finding in results.0 {
            // Warnings, such as those about the leftovers of an interrupted run, are ignored. Only
            // `is_ok` distinguishes them from errors, so it is called on each finding separately.
            let single = rustic_core::CheckResults(vec![finding]);
            if single.is_ok().is_err() {
                progress.record_sensitive_problem(
                    describe_finding(&single.0[0].1),
                    "the repository check found damaged or missing data",
                );
            }
        }
        let entry = id.map_or_else(
            || find_latest(&entries, None),
            |id| find_by_prefix(&entries, id),
        )?;
        let snapshot = self.open_snapshot(entry)?;
        snapshot.verify(data_subset, progress)?;
        Ok(snapshot)
    }

    /// Like [`Repository::snapshots`], but a complete snapshot that does not contain the number of
    /// objects and bytes that it claims is reported as unreadable. If several snapshots share the
    /// directory of a study or bucket, its metadata is read only once.
    ///
    /// # Errors
    /// Fails if the repository or its index cannot be read.
    pub fn verified_snapshots(&self) -> Result<Vec<SnapshotEntry>, Error> {
        let mut entries = self.snapshots()?;
        let (indexed, _) = self.open_indexed(AccessMode::Append)?;
        let mut totals_cache = BTreeMap::new();
        for entry in entries
            .iter_mut()
            .filter(|entry| entry.info.as_ref().is_some_and(|info| info.complete))
        {
            let snapshot = entry
                .tree
                .map(|tree| Snapshot::new(entry.clone(), tree, indexed.clone()));
            let claimed = entry
                .info
                .as_ref()
                .map(|info| (info.objects, info.size_bytes));
            if snapshot.and_then(|snapshot| snapshot.actual_totals(&mut totals_cache)) != claimed {
                entry.info = None;
                entry.tree = None;
            }
        }
        Ok(entries)
    }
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

impl Snapshot {
    /// Returns the actual number of versions and bytes, or `None` if a file is missing, unreadable
    /// or of the wrong size, or if two studies or buckets have the same tree ID. `totals_cache`
    /// stores the totals of directories that were already examined.
    fn actual_totals(&self, totals_cache: &mut BTreeMap<TreeId, (u64, u64)>) -> Option<(u64, u64)> {
        self.size(metadata::POLICY_FILE).ok()??;
        let mut objects = 0_u64;
        let mut size_bytes = 0_u64;
        let mut seen = BTreeSet::new();
        for table_entry in self.contents(None).ok()? {
            let dir = metadata::scope_dir(&table_entry.scope);
            let tree = self
                .node(&dir)
                .ok()??
                .subtree
                .filter(|tree| seen.insert(*tree))?;
            let (collection_objects, collection_bytes) = match totals_cache.entry(tree) {
                btree_map::Entry::Occupied(totals) => *totals.get(),
                btree_map::Entry::Vacant(slot) => {
                    let versions = metadata::read_collection(self, &table_entry.scope)
                        .ok()?
                        .versions;
                    let bytes = versions.iter().try_fold(0_u64, |sum, version| {
                        let size = self.size(&format!("{dir}/{}", version.path)).ok()?;
                        sum.checked_add(size.filter(|size| *size == version.size_bytes)?)
                    });
                    *slot.insert((versions.len() as u64, bytes?))
                }
            };
            objects += collection_objects;
            size_bytes = size_bytes.checked_add(collection_bytes)?;
        }
        Some((objects, size_bytes))
    }

    fn verify(&self, data_subset: Option<DataSubset>, progress: &JobProgress) -> Result<(), Error> {
        let record = |message| {
            progress.record_sensitive_problem(
                message,
                "cannot read a table of contents of the snapshot",
            )
        };
        let table_entries = on_corruption(self.contents(None), record)?.unwrap_or_default();
        progress
            .total
            .fetch_add(table_entries.len() as u64, Relaxed);
        for table_entry in table_entries {
            let read_content =
                data_subset.is_some_and(|subset| subset.contains(&table_entry.scope.to_string()));
            let Some(collection) = self.load_collection(&table_entry.scope, progress)? else {
                continue;
            };
            Self::for_each_version(&collection, progress, |path, version| {
                if self.size(path)? != Some(version.size_bytes) {
                    return Err(Error::Corrupt(format!(
                        "file is missing or has the wrong size: {path}"
                    )));
                }
                if read_content {
                    self.read_verified(path, version.blake3, |_| Ok(()))?;
                    progress.record_version(version.size_bytes);
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}
