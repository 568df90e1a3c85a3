//! Helpers that build commands for one test bucket and read its listings.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use pacsvault_catalog::{
    buckets::listing,
    objects::{by_write_id, is_delete_marker},
};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, View,
        buckets::{BucketChange, Put},
        command::GovernanceCommand,
        view::{Row, Rows, ViewError},
    },
    ids::{ObjectKey, ObjectScope, VersionNumber},
    policy::Policy,
    wire::{
        parse,
        v1::{self, bucket_change::Kind},
    },
};

use super::{Replica, START, State, commit_record, key, write_id_at};

pub fn bucket() -> ObjectScope {
    ObjectScope::containing(&key(&object("a")))
}

/// Returns the key of an object in the test bucket.
pub fn object(name: &str) -> String {
    format!("main/@plans/{name}")
}

/// Returns a cluster with the initial policy and the test bucket. `create` is the bucket change
/// that creates the bucket.
pub fn with_bucket(create: Kind) -> Replica {
    let mut replica = Replica::with_cluster();
    expect_success(
        &mut replica,
        GovernanceCommand::SetPolicy(Policy::development()).into(),
    );
    expect_success(&mut replica, bucket_command(create));
    replica
}

/// Applies a command that must be accepted.
pub fn expect_success(replica: &mut Replica, command: Command) {
    let outcome = replica.apply_one(START, command);
    assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
}

pub fn bucket_command(kind: Kind) -> Command {
    Command::Bucket(Box::new(BucketChange {
        scope: bucket(),
        kind,
    }))
}

/// Returns a command that updates the retention, legal hold or tags of a version.
pub fn update_version_command(
    name: &str,
    version: u32,
    kind: v1::update_version::Kind,
    bypass_governance: bool,
) -> Command {
    let version_name = Some(v1::VersionName {
        name: name.to_owned(),
        version,
    });
    bucket_command(Kind::UpdateVersion(v1::UpdateVersion {
        version: version_name,
        kind: Some(kind),
        bypass_governance,
    }))
}

/// Returns a command that stores an empty object. `number` identifies the write.
pub fn put(name: &str, number: u64) -> Command {
    put_with(name, number, "text/plain", v1::PutOptions::default())
}

/// Like [`put`], with a media type and options.
pub fn put_with(name: &str, number: u64, media_type: &str, options: v1::PutOptions) -> Command {
    let commit = CommitRecord {
        media_type: media_type.to_owned(),
        ..commit_record(&object(name), "", write_id_at(START, number))
    };
    Command::Put(Box::new(Put { commit, options }))
}

/// Returns a command that deletes one version, or all versions if `version` is `None`.
pub fn delete(name: &str, version: Option<u32>) -> Command {
    Command::Delete {
        key: key(&object(name)),
        version: version.map(VersionNumber),
    }
}

/// Returns whether the shards of write `number` can be garbage collected, or `None` if the write
/// was never committed.
pub fn is_purged(replica: &Replica, number: u64) -> Option<bool> {
    by_write_id(&replica.state, write_id_at(START, number))
        .expect("the catalog is readable")
        .map(|version| version.deleted.is_some())
}

/// The properties of a listed version that the tests compare.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionRow {
    pub name: String,
    pub version: u32,
    /// Whether this is the S3 null version.
    pub is_null: bool,
    pub is_marker: bool,
    pub is_current: bool,
}

impl VersionRow {
    pub fn from_listed(listed: &v1::ListedVersion) -> Self {
        let stored = listed.stored.as_ref().expect("the version has a record");
        let key: ObjectKey = parse(
            "key",
            stored.commit.clone().expect("the version has a commit").key,
        )
        .expect("the key is valid");
        Self {
            name: key
                .object_name()
                .expect("the key names an object in a bucket")
                .as_str()
                .to_owned(),
            version: stored.version,
            is_null: stored
                .settings
                .as_ref()
                .is_some_and(|settings| settings.is_null),
            is_marker: is_delete_marker(stored),
            is_current: listed.is_current,
        }
    }
}

/// Returns the first page of the bucket's objects or, if `versions` is set, of all their versions.
pub fn list(replica: &Replica, versions: bool) -> Vec<VersionRow> {
    let request = v1::ListObjectsRequest {
        versions,
        ..Default::default()
    };
    listing::objects(&replica.state, &bucket(), &request)
        .expect("the bucket can be listed")
        .versions
        .iter()
        .map(VersionRow::from_listed)
        .collect()
}

pub fn list_versions(replica: &Replica) -> Vec<VersionRow> {
    list(replica, true)
}

/// A view that counts the rows that are read through it.
pub struct CountingView<'a>(&'a State, AtomicUsize);

impl<'a> CountingView<'a> {
    pub fn new(state: &'a State) -> Self {
        Self(state, AtomicUsize::new(0))
    }

    pub fn rows_read(&self) -> usize {
        self.1.load(Relaxed)
    }
}

impl View for CountingView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.1.fetch_add(1, Relaxed);
        View::get(self.0, key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, ViewError> {
        let rows = self.0.scan(from, to, limit)?;
        self.1.fetch_add(rows.len().max(1), Relaxed);
        Ok(rows)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, ViewError> {
        self.1.fetch_add(1, Relaxed);
        View::last(self.0, from, to)
    }
}
