//! One bucket, commands for it, and what its listings show.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use pacsvault_catalog::{
    buckets::listing,
    objects::{by_instance, is_marker},
};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, View,
        buckets::{Change, Put},
        command::Govern,
        view::{Row, Rows, ViewError},
    },
    ids::{Extent, ObjectKey, VersionNumber},
    policy::Policy,
    wire::{
        parse,
        v1::{self, bucket_change::Kind},
    },
};

use super::{Replica, START, State, instance, key, seal};

/// The bucket.
pub fn bucket() -> Extent {
    Extent::of(&key(&object("a")))
}

/// The key of an object in it.
pub fn object(name: &str) -> String {
    format!("main/@plans/{name}")
}

/// A cluster with a policy, in which it was made so.
pub fn with_bucket(create: Kind) -> Replica {
    let mut replica = Replica::with_cluster();
    done(&mut replica, Govern::SetPolicy(Policy::first()).into());
    done(&mut replica, change(create));
    replica
}

/// Applies a command that must be accepted.
pub fn done(replica: &mut Replica, command: Command) {
    let outcome = replica.one(START, command);
    assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
}

/// A change of the bucket.
pub fn change(kind: Kind) -> Command {
    Command::Bucket(Box::new(Change { extent: bucket(), kind }))
}

/// A change of the terms of a version.
pub fn amend(name: &str, version: u32, kind: v1::update_version::Kind, bypass_governance: bool) -> Command {
    let of = Some(v1::VersionName { name: name.to_owned(), version });
    change(Kind::UpdateVersion(v1::UpdateVersion { version: of, kind: Some(kind), bypass_governance }))
}

/// The attempt with this number writes an object. All have the same content, which is empty.
pub fn put(name: &str, number: u64) -> Command {
    put_with(name, number, "text/plain", v1::PutOptions::default())
}

/// The same with more said.
pub fn put_with(name: &str, number: u64, media_type: &str, options: v1::PutOptions) -> Command {
    let seal = CommitRecord { media_type: media_type.to_owned(), ..seal(&object(name), "", instance(START, number)) };
    Command::Put(Box::new(Put { seal, options }))
}

/// Deletes one version, or all.
pub fn delete(name: &str, version: Option<u32>) -> Command {
    Command::Delete { key: key(&object(name)), version: version.map(VersionNumber) }
}

/// Whether the shards of the attempt with this number may go; `None` when it was never sealed.
pub fn is_swept(replica: &Replica, number: u64) -> Option<bool> {
    by_instance(&replica.state, instance(START, number)).expect("a catalog").map(|sealed| sealed.deleted.is_some())
}

/// A version as a listing shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shown {
    /// Of its object.
    pub name: String,
    /// Its number.
    pub version: u32,
    /// S3 calls it "null".
    pub is_null: bool,
    /// It is a delete marker.
    pub is_marker: bool,
    /// Readers get it.
    pub is_current: bool,
}

impl Shown {
    /// Of a row of a page.
    pub fn of(listed: &v1::ListedVersion) -> Self {
        let stored = listed.stored.as_ref().expect("a record");
        let key: ObjectKey = parse("key", stored.commit.clone().expect("a seal").key).expect("a key");
        Self {
            name: key.object().expect("an object").as_str().to_owned(),
            version: stored.version,
            is_null: stored.settings.as_ref().is_some_and(|terms| terms.is_null),
            is_marker: is_marker(stored),
            is_current: listed.is_current,
        }
    }
}

/// The first page of its objects, or of their versions.
pub fn list(replica: &Replica, versions: bool) -> Vec<Shown> {
    let asked = v1::ListObjectsRequest { versions, ..Default::default() };
    listing::objects(&replica.state, &bucket(), &asked).expect("a page").versions.iter().map(Shown::of).collect()
}

/// Its versions.
pub fn shown(replica: &Replica) -> Vec<Shown> {
    list(replica, true)
}

/// A state that counts the rows that are read.
pub struct Counting<'a>(&'a State, AtomicUsize);

impl<'a> Counting<'a> {
    /// None so far.
    pub fn new(state: &'a State) -> Self {
        Self(state, AtomicUsize::new(0))
    }

    /// How many.
    pub fn rows(&self) -> usize {
        self.1.load(Relaxed)
    }
}

impl View for Counting<'_> {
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
