//! The tables in `catalog/tables/`, which grow with the archive. Each is divided into files, called
//! shards, so that a backup reads and writes only those that contain a change.
//!
//! A row is one line with a JSON object. Its first field is its key, a string that needs no escaping.

use std::{collections::BTreeMap, io};

use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Error, Snapshot,
    manifest::Manifest,
    metadata::{SnapshotFiles, invalid_data, list_sorted},
    source::Feed,
};

/// A table in the root of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// The studies and buckets in each part, with one shard per part.
    ByPart,
    /// The table of contents, whose rows are of type `ContentsEntry`.
    Contents,
    /// The identity records, whose rows are of type `IdentityPage`.
    Identity,
}

/// The new lines of a shard by key. `None` removes a row.
type ShardEdits = BTreeMap<String, Option<String>>;

/// The changes that one round of a backup makes to the tables, by table and path.
#[derive(Default)]
pub(crate) struct Edits(BTreeMap<Table, BTreeMap<String, ShardEdits>>);

impl Table {
    /// All tables, in the order of their directories.
    pub(crate) const ALL: [Self; 3] = [Self::ByPart, Self::Contents, Self::Identity];

    /// Returns the names of all shards.
    ///
    /// # Errors
    /// Fails if a shard is missing.
    pub fn shards(self, root: &dyn SnapshotFiles) -> io::Result<Vec<String>> {
        let names = list_sorted(root, self.dir())?;
        let shards = Vec::from_iter(
            names
                .iter()
                .filter_map(|name| Some(name.strip_suffix(".jsonl")?.to_owned())),
        );
        if Manifest::read(root)?.table_files.get(self.dir()) != Some(&shards.len()) {
            return Err(invalid_data(
                self.dir(),
                "the number of files does not match the manifest",
            ));
        }
        Ok(shards)
    }

    /// Returns the rows of a shard. A shard that does not exist has none.
    ///
    /// # Errors
    /// Fails if the shard is unreadable or contains an invalid row.
    pub fn read<T: DeserializeOwned>(
        self,
        root: &dyn SnapshotFiles,
        shard: &str,
    ) -> io::Result<Vec<T>> {
        self.select(root, shard, |_| true)
    }

    /// Like [`Table::read`], but parses only the rows whose keys are wanted.
    pub(crate) fn select<T: DeserializeOwned>(
        self,
        root: &dyn SnapshotFiles,
        shard: &str,
        is_wanted: impl Fn(&str) -> bool,
    ) -> io::Result<Vec<T>> {
        let path = self.path(shard);
        read_text(root, &path)?
            .lines()
            .filter(|line| is_wanted(key_of(line)))
            .map(|line| serde_json::from_str(line).map_err(|_| invalid_data(&path, "invalid row")))
            .collect()
    }

    pub(crate) fn path(self, shard: &str) -> String {
        format!("{}/{shard}.jsonl", self.dir())
    }

    fn dir(self) -> &'static str {
        match self {
            Self::ByPart => "catalog/tables/by-part",
            Self::Contents => "catalog/tables/contents",
            Self::Identity => "catalog/tables/identity",
        }
    }
}

impl Edits {
    /// Stores `row` if `is_present`, and otherwise removes the row with its key.
    pub fn set(&mut self, table: Table, shard: &str, row: &impl Serialize, is_present: bool) {
        let line = serde_json::to_string(row).expect("strings and integers always serialize");
        let edits = self
            .0
            .entry(table)
            .or_default()
            .entry(table.path(shard))
            .or_default();
        edits.insert(key_of(&line).to_owned(), is_present.then_some(line));
    }

    /// Feeds the tables of `base` with these changes, and counts their files in `manifest`.
    pub fn feed(
        mut self,
        base: Option<&Snapshot>,
        manifest: &mut Manifest,
        feed: &mut Feed,
    ) -> Result<(), Error> {
        for table in Table::ALL {
            let shards = self.0.remove(&table).unwrap_or_default();
            let paths = Vec::from_iter(shards.keys().cloned());
            let file_count = manifest
                .table_files
                .entry(table.dir().to_owned())
                .or_default();
            feed.patch(base, table.dir(), &paths, &mut |feed, path| {
                let old = base
                    .map_or(Ok(String::new()), |base| read_text(base, path))
                    .map_err(|_| Error::damaged_parent())?;
                let mut rows =
                    BTreeMap::from_iter(old.lines().map(|line| (key_of(line), Some(line))));
                rows.extend(
                    shards[path]
                        .iter()
                        .map(|(key, line)| (key.as_str(), line.as_deref())),
                );
                let new =
                    String::from_iter(rows.into_values().flatten().flat_map(|line| [line, "\n"]));
                *file_count = file_count.saturating_sub(usize::from(!old.is_empty()));
                if new.is_empty() {
                    return Ok(());
                }
                *file_count += 1;
                feed.add_bytes(path, new.into_bytes())
            })?;
        }
        Ok(())
    }
}

fn key_of(line: &str) -> &str {
    line.split('"').nth(3).unwrap_or_default()
}

fn read_text(root: &dyn SnapshotFiles, path: &str) -> io::Result<String> {
    match root.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        file => io::read_to_string(file?),
    }
}
