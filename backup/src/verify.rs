//! Whether a repository would give back what it was given.
//!
//! **Invariants.** Everything is read from the store, and nothing is written.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map},
    sync::atomic::Ordering::Relaxed,
};

use pacsvault_model::ids::Digest;
use rustic_core::{CheckOptions, ReadSubsetOption, TreeId};

use crate::{
    Error, Repository, Snapshot, Watch,
    backend::Use,
    entry::Entry,
    error::words,
    facts,
    repository::{named, newest},
    restore::on_damage,
};

/// One of some equal parts of the content. All of them together are everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    /// From 1 to `parts`.
    pub part: u32,
    /// At least 1.
    pub parts: u32,
}

impl Share {
    /// Everything.
    pub const ALL: Self = Self { part: 1, parts: 1 };

    fn has(self, name: &str) -> bool {
        let [a, b, c, d, ..] = Digest::of(name.as_bytes()).0;
        u32::from_le_bytes([a, b, c, d]) % self.parts == self.part % self.parts
    }
}

impl Repository {
    /// Checks that every snapshot has all that it names, and that the one with this id (else the newest complete one) has all that its
    /// facts name. Of `data`, the packs are read and so are the files of that snapshot. Damage is noted in `watch`.
    ///
    /// # Errors
    /// It cannot even be looked at.
    pub fn verify(&self, id: Option<&str>, data: Option<Share>, watch: &Watch) -> Result<Snapshot, Error> {
        let entries = self.snapshots()?;
        for entry in entries.iter().filter(|entry| entry.tree.is_none()) {
            watch.problem(format!("cannot read snapshot {}", entry.short_id()));
        }
        let Share { part, parts } = data.unwrap_or(Share::ALL);
        let subset = ReadSubsetOption::IdSubSet((part, parts));
        let options = CheckOptions::default().read_data(data.is_some()).read_data_subset(subset);
        let trees = entries.iter().filter_map(|entry| entry.tree).collect();
        let found =
            self.using(Use::Add)?.0.check_with_trees(options, trees).map_err(Error::reading("the repository"))?;
        for finding in found.0 {
            // Only so does the library tell errors from what a killed run leaves behind.
            let alone = rustic_core::CheckResults(vec![finding]);
            if alone.is_ok().is_err() {
                watch.sensitive_problem(told(&alone.0[0].1), "the repository check found damaged or missing data");
            }
        }
        let entry = id.map_or_else(|| newest(&entries, None), |id| named(&entries, id))?;
        let snapshot = self.read(entry)?;
        snapshot.verify(data, watch)?;
        Ok(snapshot)
    }

    /// [`Repository::snapshots`], where one that does not hold what it says of itself counts as one that cannot be read. It reads the
    /// facts of each state of each study once.
    ///
    /// # Errors
    /// The repository or its index cannot be read.
    pub fn proven_snapshots(&self) -> Result<Vec<Entry>, Error> {
        let (mut entries, (indexed, _)) = (self.snapshots()?, self.indexed(Use::Add)?);
        let mut known = BTreeMap::new();
        for entry in entries.iter_mut().filter(|entry| entry.about.as_ref().is_some_and(|about| about.complete)) {
            let snapshot = entry.tree.map(|tree| Snapshot::new(entry.clone(), tree, indexed.clone()));
            let claimed = entry.about.as_ref().map(|about| (about.objects, about.size_bytes));
            if snapshot.and_then(|snapshot| snapshot.sums(&mut known)) != claimed {
                (entry.about, entry.tree) = (None, None);
            }
        }
        Ok(entries)
    }
}

/// A finding in one line, without the screen that the library makes of its cause.
fn told(finding: &dyn std::error::Error) -> String {
    let text = finding.to_string();
    // Its advice is about another program.
    let what =
        ["`rustic_core`", "To repair"].iter().fold(&*text, |text, end| text.split(end).next().unwrap_or_default());
    let what = what.trim_end_matches([' ', ':', '.']);
    let cause = finding.source().and_then(|cause| cause.downcast_ref::<Box<rustic_core::RusticError>>());
    cause.map_or_else(|| what.to_owned(), |cause| format!("{what}: {}", words(cause)))
}

impl Snapshot {
    /// The versions and bytes that it really has, unless something is missing. `known` has those of folders that were looked at.
    fn sums(&self, known: &mut BTreeMap<TreeId, (u64, u64)>) -> Option<(u64, u64)> {
        self.size(facts::POLICY).ok()??;
        let (mut objects, mut size_bytes, mut seen) = (0_u64, 0_u64, BTreeSet::new());
        for line in self.contents(None).ok()? {
            let folder = facts::folder(&line.extent);
            let tree = self.node(&folder).ok()??.subtree.filter(|tree| seen.insert(*tree))?;
            let sums = match known.entry(tree) {
                btree_map::Entry::Occupied(sums) => *sums.get(),
                btree_map::Entry::Vacant(place) => {
                    let versions = facts::read_collection(self, &line.extent).ok()?.versions;
                    let bytes = versions.iter().try_fold(0_u64, |sum, version| {
                        let size = self.size(&format!("{folder}/{}", version.path)).ok()?;
                        sum.checked_add(size.filter(|size| *size == version.size_bytes)?)
                    });
                    *place.insert((versions.len() as u64, bytes?))
                }
            };
            (objects, size_bytes) = (objects + sums.0, size_bytes.checked_add(sums.1)?);
        }
        Some((objects, size_bytes))
    }

    fn verify(&self, data: Option<Share>, watch: &Watch) -> Result<(), Error> {
        let record = |message| watch.sensitive_problem(message, "cannot read a table of contents of the snapshot");
        let lines = on_damage(self.contents(None), record)?.unwrap_or_default();
        watch.total.fetch_add(lines.len() as u64, Relaxed);
        for line in lines {
            let is_read = data.is_some_and(|share| share.has(&line.extent.to_string()));
            self.each_version(&line.extent, watch, |path, version| {
                if self.size(path)? != Some(version.size_bytes) {
                    return Err(Error::Damaged(format!("file is missing or has the wrong size: {path}")));
                }
                if is_read {
                    self.prove(path, version.blake3, |_| Ok(()))?;
                    watch.count(version.size_bytes);
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}
