//! The reference model of client operations and their results.
//!
//! Every operation is appended to a history that [`pacsvault_checker`] checks at the end of the
//! run. Properties that need more than the history are checked here immediately: the returned
//! bytes, the records in receipts, and the outcome of each write attempt.
//!
//! # Checked properties
//!
//! A failed check is recorded in [`Model::violations`].
//!
//! - A visible version has exactly the content of one write attempt. An attempt creates at most one
//!   version, and a version belongs to one attempt.
//! - If an operator requests another profile, a version may be re-encoded under a write ID that
//!   belongs to no attempt. Such an ID always refers to the same version. A version that is first
//!   observed in re-encoded form must have the content of some attempt.
//! - The same applies to a member of a pack, which is identified by the write ID of the pack
//!   together with the offset of its extent.
//! - A rejected write is never visible, and a rejected delete never hides anything. An operation
//!   with an unknown outcome may take effect at any time, or never.
//! - A retried write is reported as rejected only if none of its attempts is unresolved, and as
//!   unknown only if at least one is.
//! - An acknowledged write stays readable unless a delete may have removed it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
};

use bytes::Bytes;
use pacsvault_checker::{Call, CallResult, History, Operation};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{Digest, ObjectKey, ObjectScope, WriteId},
    pack::is_member,
};

/// A logical timestamp. A simulation runs on one thread, so a counter orders its events exactly.
pub type LogicalTime = u64;
/// Identifies a client session. A restarted client has a new session.
pub type SessionId = u64;

/// The outcome of one write attempt, as far as its client knows.
#[derive(Debug, Clone)]
pub enum AttemptOutcome {
    /// The attempt is in progress, was abandoned, or returned an unknown outcome.
    Unresolved,
    /// The attempt was acknowledged.
    Acked {
        /// When the client received the acknowledgment.
        at: LogicalTime,
        /// The record that the receipt describes.
        record: Box<CommittedVersion>,
    },
    /// The attempt was reported as committed and already deleted.
    Deleted,
    /// The attempt was rejected, so it stored nothing.
    Rejected,
}

/// The overall result that a client's retry loop returned for all attempts of one write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryOutcome {
    /// The write is stored.
    Acked,
    /// The write may be stored.
    Unknown,
    /// The write is not stored.
    Rejected,
}

/// One attempt to write an object.
#[derive(Debug, Clone)]
pub struct WriteAttempt {
    pub session: SessionId,
    /// The index of the key in the scenario.
    pub key: usize,
    pub content: Bytes,
    pub digest: Digest,
    pub write_id: WriteId,
    pub started_at: LogicalTime,
    pub outcome: AttemptOutcome,
    /// The index of the corresponding operation in the history.
    operation: usize,
}

/// The content digest and origin of an observed version.
#[derive(Debug, Clone, Copy)]
struct ObservedVersion {
    digest: Digest,
    /// The attempt that created the version. `None` until its original encoding has been observed.
    write_id: Option<WriteId>,
}

/// An acknowledged version that no delete can have removed, and that must therefore be readable.
#[derive(Debug, Clone)]
pub struct RequiredVersion {
    /// The index of the key in the scenario.
    pub key: usize,
    /// The record from a receipt for this version. If there are several receipts, it comes from the
    /// attempt that started last.
    pub acked_record: CommittedVersion,
    pub content: Bytes,
}

/// One delete request.
struct Deletion {
    operation: usize,
    key: usize,
    /// The version to delete, or `None` for all versions of the key.
    version: Option<u32>,
    started_at: LogicalTime,
    /// The time after which new writes are safe from this delete. `None` while the delete may still
    /// hide a new write.
    ended_at: Option<LogicalTime>,
    rejected: bool,
}

impl Deletion {
    /// Returns whether this delete may hide one of `versions`, whose write started at
    /// `write_started_at`, from a read that ended at `now`.
    fn may_hide(
        &self,
        versions: &RangeInclusive<u32>,
        write_started_at: LogicalTime,
        now: LogicalTime,
    ) -> bool {
        !self.rejected
            && self.version.is_none_or(|target| versions.contains(&target))
            && self.started_at < now
            && self
                .ended_at
                .is_none_or(|ended_at| ended_at > write_started_at)
    }

    /// Records that the client stopped waiting for this delete.
    ///
    /// The delete may still take effect. However, a delete of all versions names only the versions
    /// that the client had already looked up, so it cannot hide a write that starts later.
    fn abandon(&mut self, at: LogicalTime) {
        if self.version.is_none() {
            self.ended_at = Some(at);
        }
    }
}

/// The parameters of one read.
#[derive(Debug, Clone)]
pub struct ReadRequest {
    pub session: SessionId,
    pub key: ObjectKey,
    /// The version to read, or `None` for the newest.
    pub version: Option<u32>,
    pub linearizable: bool,
    pub started_at: LogicalTime,
}

/// The operations and observed versions of one run.
#[derive(Default)]
pub struct Model {
    clock: LogicalTime,
    attempts: Vec<WriteAttempt>,
    deletions: Vec<Deletion>,
    /// The observed versions, by key index and version number.
    versions: BTreeMap<(usize, u32), ObservedVersion>,
    /// The key index and version number of each encoding that re-encoding or packing created.
    encodings: BTreeMap<String, (usize, u32)>,
    allows_reencoding: bool,
    history: History,
    /// The studies whose erasure was acknowledged, and that no write can store again.
    pub erased_studies: Vec<ObjectScope>,
    /// The violations found so far, in order.
    pub violations: Vec<String>,
}

impl Model {
    /// Advances the logical clock and returns its new value.
    pub fn tick(&mut self) -> LogicalTime {
        self.clock += 1;
        self.clock
    }

    /// Allows versions to appear under write IDs that were created by re-encoding.
    pub fn allow_reencoding(&mut self) {
        self.allows_reencoding = true;
    }

    pub fn report_violation(&mut self, text: impl Into<String>) {
        self.violations.push(text.into());
    }

    /// Returns all write attempts, in the order in which they started.
    pub fn attempts(&self) -> &[WriteAttempt] {
        &self.attempts
    }

    /// Returns the index of every key that some attempt has written.
    pub fn written_keys(&self) -> BTreeSet<usize> {
        self.attempts.iter().map(|attempt| attempt.key).collect()
    }

    fn start_operation(
        &mut self,
        session: SessionId,
        key: String,
        call: Call,
        started_at: LogicalTime,
    ) -> usize {
        let number = self.history.operations.len();
        self.history.operations.push(Operation {
            number: number as u64,
            session,
            key,
            call,
            started: started_at,
            ended: None,
            result: CallResult::Unknown,
        });
        number
    }

    fn finish_operation(&mut self, operation: usize, result: CallResult) -> LogicalTime {
        let at = self.tick();
        let operation = &mut self.history.operations[operation];
        operation.ended = Some(at);
        operation.result = result;
        at
    }

    /// Records that a client crashed, so it sends no further requests for its operations in
    /// progress.
    pub fn client_crashed(&mut self, session: SessionId) {
        let at = self.tick();
        let is_in_progress =
            |operation: &&mut Operation| operation.session == session && operation.ended.is_none();
        let mut ended_operations = Vec::new();
        for operation in self.history.operations.iter_mut().filter(is_in_progress) {
            operation.ended = Some(at);
            ended_operations.push(operation.number);
        }
        for deletion in self
            .deletions
            .iter_mut()
            .filter(|deletion| ended_operations.contains(&(deletion.operation as u64)))
        {
            deletion.abandon(at);
        }
    }

    /// Records a completed read. `found` is `None` if the read found nothing.
    pub fn record_read(&mut self, request: ReadRequest, found: Option<&CommittedVersion>) {
        let ReadRequest {
            session,
            key,
            version,
            linearizable,
            started_at,
        } = request;
        let operation = self.start_operation(
            session,
            key.to_string(),
            Call::Get {
                version,
                linearizable,
            },
            started_at,
        );
        self.finish_operation(
            operation,
            found.map_or(CallResult::Missing, |record| CallResult::Found {
                version: record.version.0,
                content: content_digest(record).to_string(),
            }),
        );
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    /// Records the start of a write attempt and returns its index. `key` is the index of `name` in
    /// the scenario.
    pub fn begin_put(
        &mut self,
        session: SessionId,
        key: usize,
        name: &ObjectKey,
        content: Bytes,
        write_id: WriteId,
    ) -> usize {
        let digest = Digest::of(&content);
        let started_at = self.tick();
        let call = Call::Put {
            write_id: Some(write_id.to_string()),
            content: digest.to_string(),
            size_bytes: content.len() as u64,
        };
        let operation = self.start_operation(session, name.to_string(), call, started_at);
        self.attempts.push(WriteAttempt {
            session,
            key,
            content,
            digest,
            write_id,
            started_at,
            outcome: AttemptOutcome::Unresolved,
            operation,
        });
        self.attempts.len() - 1
    }

    /// Records that a write attempt returned an unknown outcome.
    pub fn put_unknown(&mut self, attempt_index: usize) {
        self.finish_operation(self.attempts[attempt_index].operation, CallResult::Unknown);
    }

    /// Records that a write attempt was acknowledged with `record`. `created` is whether the
    /// response states that this attempt created the version.
    pub fn put_acked(&mut self, attempt_index: usize, record: &CommittedVersion, created: bool) {
        let attempt = self.attempts[attempt_index].clone();
        let version = record.version.0;
        // A member does not name the write that created it. The checker is more precise if it is
        // given that write.
        let creator = self
            .versions
            .get(&(attempt.key, version))
            .and_then(|observed| observed.write_id)
            .filter(|_| is_member(&record.commit));
        let record_write_id =
            creator.map_or_else(|| encoding_id(record), |write_id| write_id.to_string());
        let at = self.finish_operation(
            attempt.operation,
            CallResult::Stored {
                version,
                write_id: record_write_id,
                created,
            },
        );
        self.observe(attempt.key, record);
        if content_digest(record) != attempt.digest
            || record.commit.size_bytes != attempt.content.len() as u64
        {
            self.report_violation(format!(
                "write {} was acknowledged with the record of different content",
                attempt.write_id
            ));
        }
        if created && record.commit.write_id != attempt.write_id {
            self.report_violation(format!(
                "write {} reportedly created a version, but received the record of {}",
                attempt.write_id, record.commit.write_id
            ));
        }
        self.attempts[attempt_index].outcome = AttemptOutcome::Acked {
            at,
            record: Box::new(record.clone()),
        };
    }

    /// Records that a write attempt was rejected.
    pub fn put_rejected(&mut self, attempt_index: usize) {
        let write_id = self.attempts[attempt_index].write_id;
        if self
            .versions
            .values()
            .any(|observed| observed.write_id == Some(write_id))
        {
            self.report_violation(format!(
                "write {write_id} was visible before it was rejected"
            ));
        }
        self.attempts[attempt_index].outcome = AttemptOutcome::Rejected;
        self.finish_operation(self.attempts[attempt_index].operation, CallResult::Rejected);
    }

    /// Records that a write attempt was reported as committed and already deleted, and checks that
    /// some delete explains this.
    pub fn put_deleted(&mut self, attempt_index: usize) {
        let now =
            self.finish_operation(self.attempts[attempt_index].operation, CallResult::Unknown);
        let key = self.attempts[attempt_index].key;
        let write_id = self.attempts[attempt_index].write_id;
        let write_started_at = self.attempts[attempt_index].started_at;
        let observed = self.versions.iter().find(|((version_key, _), observed)| {
            *version_key == key && observed.write_id == Some(write_id)
        });
        let versions = observed.map_or(1..=u32::MAX, |((_, version), _)| *version..=*version);
        let delete_explains = self.deletions.iter().any(|deletion| {
            deletion.key == key && deletion.may_hide(&versions, write_started_at, now)
        });
        if !delete_explains {
            self.report_violation(format!(
                "write {write_id} was reported as deleted, but no delete can have removed it"
            ));
        }
        self.attempts[attempt_index].outcome = AttemptOutcome::Deleted;
    }

    /// Checks that the overall outcome of a retried write is consistent with the outcomes of its
    /// attempts.
    pub fn check_retry_outcome(&mut self, attempt_indexes: &[usize], outcome: RetryOutcome) {
        let is_unresolved = |attempt_index: &&usize| {
            matches!(
                self.attempts[**attempt_index].outcome,
                AttemptOutcome::Unresolved
            )
        };
        let in_doubt = attempt_indexes
            .iter()
            .find(is_unresolved)
            .map(|attempt_index| self.attempts[*attempt_index].write_id);
        let acked = attempt_indexes.last().is_some_and(|attempt_index| {
            matches!(
                self.attempts[*attempt_index].outcome,
                AttemptOutcome::Acked { .. }
            )
        });
        match (outcome, in_doubt) {
            (RetryOutcome::Rejected, Some(write_id)) => {
                self.report_violation(format!(
                    "attempt {write_id} is unresolved, but its write was reported as rejected"
                ));
            }
            (RetryOutcome::Unknown, None) => self.report_violation(
                "a write without unresolved attempts reported an unknown outcome",
            ),
            (RetryOutcome::Acked, _) if !acked => {
                self.report_violation("a write was acknowledged, but its last attempt was not")
            }
            (RetryOutcome::Unknown | RetryOutcome::Rejected, _) if acked => {
                self.report_violation(
                    "a write was reported as failed, but its last attempt was acknowledged",
                );
            }
            _ => {}
        }
    }

    /// Records the start of a delete and returns its index. `key` is the index of `name` in the
    /// scenario.
    pub fn begin_delete(
        &mut self,
        session: SessionId,
        key: usize,
        name: &ObjectKey,
        version: Option<u32>,
    ) -> usize {
        let started_at = self.tick();
        let operation = self.start_operation(
            session,
            name.to_string(),
            Call::Delete { version },
            started_at,
        );
        self.deletions.push(Deletion {
            operation,
            key,
            version,
            started_at,
            ended_at: None,
            rejected: false,
        });
        self.deletions.len() - 1
    }

    /// Records that a delete removed `versions`, or found nothing to delete if `versions` is
    /// `None`.
    pub fn delete_acked(&mut self, deletion_index: usize, versions: Option<Vec<u32>>) {
        let result = versions.map_or(CallResult::Missing, |versions| CallResult::Deleted {
            versions,
        });
        let at = self.finish_operation(self.deletions[deletion_index].operation, result);
        self.deletions[deletion_index].ended_at = Some(at);
    }

    /// Records that a delete returned an unknown outcome.
    pub fn delete_unknown(&mut self, deletion_index: usize) {
        let at = self.finish_operation(
            self.deletions[deletion_index].operation,
            CallResult::Unknown,
        );
        self.deletions[deletion_index].abandon(at);
    }

    /// Records that a delete was rejected.
    pub fn delete_rejected(&mut self, deletion_index: usize) {
        self.finish_operation(
            self.deletions[deletion_index].operation,
            CallResult::Rejected,
        );
        self.deletions[deletion_index].rejected = true;
    }

    /// Checks a record that was observed under `key`. It must belong to an attempt, or be a
    /// re-encoding of one, and a version must always belong to the same attempt.
    ///
    /// Returns the index of the attempt that created the record or, for a re-encoded record, of an
    /// attempt that could have created the version. Returns `None` if there is no such attempt.
    pub fn observe(&mut self, key: usize, record: &CommittedVersion) -> Option<usize> {
        let write_id = record.commit.write_id;
        match self
            .attempts
            .iter()
            .position(|attempt| attempt.write_id == write_id)
        {
            Some(attempt_index) => {
                self.observe_attempt(attempt_index, key, record);
                Some(attempt_index)
            }
            None => self.observe_encoding(key, record),
        }
    }

    fn observe_attempt(&mut self, attempt_index: usize, key: usize, record: &CommittedVersion) {
        let write_id = record.commit.write_id;
        let version = record.version.0;
        let attempt = &self.attempts[attempt_index];
        let mut violations = Vec::new();
        if attempt.key != key || attempt.digest != content_digest(record) {
            violations.push(format!(
                "write {write_id} appears with a different key or digest"
            ));
        }
        if matches!(attempt.outcome, AttemptOutcome::Rejected) {
            violations.push(format!(
                "write {write_id} was rejected but is visible as version {version} of key {key}"
            ));
        }
        let observed = self
            .versions
            .entry((key, version))
            .or_insert(ObservedVersion {
                digest: attempt.digest,
                write_id: None,
            });
        if *observed.write_id.get_or_insert(write_id) != write_id
            || observed.digest != attempt.digest
        {
            let other = observed
                .write_id
                .map_or_else(|| "another encoding".to_owned(), |other| other.to_string());
            violations.push(format!(
                "version {version} of key {key} changed from {other} to {write_id}"
            ));
        }
        let is_other_version =
            |((_, other_version), observed): &(&(usize, u32), &ObservedVersion)| {
                observed.write_id == Some(write_id) && *other_version != version
            };
        if let Some(((_, other_version), _)) = self.versions.iter().find(is_other_version) {
            violations.push(format!(
                "write {write_id} is both version {other_version} and version {version} of key \
                 {key}"
            ));
        }
        violations
            .into_iter()
            .for_each(|text| self.report_violation(text));
    }

    /// Checks a record whose write ID belongs to no attempt. It must be a re-encoding of content
    /// that was written by an attempt that was not rejected.
    fn observe_encoding(&mut self, key: usize, record: &CommittedVersion) -> Option<usize> {
        let write_id = record.commit.write_id;
        let version = record.version.0;
        let digest = content_digest(record);
        if !self.allows_reencoding && !is_member(&record.commit) {
            self.report_violation(format!(
                "version {version} of key {key} has write ID {write_id}, which no client used"
            ));
            return None;
        }
        if *self
            .encodings
            .entry(encoding_id(record))
            .or_insert((key, version))
            != (key, version)
        {
            self.report_violation(format!(
                "encoding {write_id} belongs to two versions, including version {version} of key \
                 {key}"
            ));
        }
        let observed = *self
            .versions
            .entry((key, version))
            .or_insert(ObservedVersion {
                digest,
                write_id: None,
            });
        if observed.digest != digest {
            self.report_violation(format!(
                "version {version} of key {key} has different content in encoding {write_id}"
            ));
            return None;
        }
        let created_other_version = |attempt: &WriteAttempt| {
            let is_other_version = |(version_id, observed): (&(usize, u32), &ObservedVersion)| {
                observed.write_id == Some(attempt.write_id) && *version_id != (key, version)
            };
            self.versions.iter().any(is_other_version)
        };
        let could_be_source = |attempt: &WriteAttempt| {
            let is_owner = observed
                .write_id
                .is_none_or(|owner| owner == attempt.write_id)
                && !created_other_version(attempt);
            is_owner
                && attempt.key == key
                && attempt.digest == digest
                && !matches!(attempt.outcome, AttemptOutcome::Rejected)
        };
        let attempt_index = self.attempts.iter().position(could_be_source);
        if attempt_index.is_none() {
            self.report_violation(format!(
                "version {version} of key {key} is encoding {write_id} of content that no client \
                 wrote"
            ));
        }
        attempt_index
    }

    /// Checks that a read of `range`, clamped to the size of the object, returned the bytes that
    /// were written.
    pub fn observe_bytes(
        &mut self,
        key: usize,
        record: &CommittedVersion,
        range: Range<u64>,
        bytes: &[u8],
    ) {
        let Some(attempt_index) = self.observe(key, record) else {
            return;
        };
        let content = &self.attempts[attempt_index].content;
        let clamp = |offset: u64| {
            usize::try_from(offset)
                .unwrap_or(usize::MAX)
                .min(content.len())
        };
        let expected = &content[clamp(range.start)..clamp(range.end)];
        if expected.len() != bytes.len() {
            let version = record.version;
            let actual_len = bytes.len();
            let expected_len = expected.len();
            self.report_violation(format!(
                "a read of {range:?} of version {version} of key {key} returned {actual_len} of \
                 {expected_len} bytes"
            ));
        } else if expected != bytes {
            self.report_violation(format!(
                "version {} of key {key} returned bytes that differ from those written",
                record.version
            ));
        }
    }

    /// Checks an "invalid range" result: some version of `key` that may exist must be shorter than
    /// `offset`.
    pub fn observe_invalid_range(&mut self, key: usize, offset: u64) {
        let is_shorter = |attempt: &WriteAttempt| {
            let rejected = matches!(attempt.outcome, AttemptOutcome::Rejected);
            attempt.key == key && !rejected && (attempt.content.len() as u64) < offset
        };
        if !self.attempts.iter().any(is_shorter) {
            self.report_violation(format!(
                "a read from byte {offset} of key {key} was wrongly rejected as out of range"
            ));
        }
    }

    /// Returns whether some delete may hide `version` of `key`, whose write started at
    /// `write_started_at`, from a read that ended at `now`.
    fn may_be_deleted(
        &self,
        key: usize,
        version: u32,
        write_started_at: LogicalTime,
        now: LogicalTime,
    ) -> bool {
        let may_hide = |deletion: &Deletion| {
            deletion.key == key && deletion.may_hide(&(version..=version), write_started_at, now)
        };
        self.deletions.iter().any(may_hide)
    }

    /// Returns whether some delete may have hidden this record by now.
    pub fn may_be_deleted_now(&mut self, key: usize, record: &CommittedVersion) -> bool {
        let now = self.tick();
        let write_started_at = self.write_start_time(key, record);
        self.may_be_deleted(key, record.version.0, write_started_at, now)
    }

    /// Returns when the attempt that created this version started. For a re-encoded record, uses
    /// the earliest attempt with the same content.
    fn write_start_time(&self, key: usize, record: &CommittedVersion) -> LogicalTime {
        let write_id = record.commit.write_id;
        if let Some(attempt) = self
            .attempts
            .iter()
            .find(|attempt| attempt.write_id == write_id)
        {
            return attempt.started_at;
        }
        let has_same_content = |attempt: &&WriteAttempt| {
            attempt.key == key && attempt.digest == content_digest(record)
        };
        self.attempts
            .iter()
            .filter(has_same_content)
            .map(|attempt| attempt.started_at)
            .min()
            .unwrap_or(LogicalTime::MAX)
    }

    /// Returns each acknowledged version that no delete can have removed.
    pub fn required_versions(&self) -> Vec<RequiredVersion> {
        let mut required = BTreeMap::new();
        for attempt in &self.attempts {
            let AttemptOutcome::Acked { record, .. } = &attempt.outcome else {
                continue;
            };
            let write_started_at = self
                .write_start_time(attempt.key, record)
                .min(attempt.started_at);
            if !self.may_be_deleted(
                attempt.key,
                record.version.0,
                write_started_at,
                LogicalTime::MAX,
            ) {
                let key = attempt.key;
                let acked_record = (**record).clone();
                let content = attempt.content.clone();
                required.insert(
                    (key, record.version.0),
                    RequiredVersion {
                        key,
                        acked_record,
                        content,
                    },
                );
            }
        }
        required.into_values().collect()
    }

    /// Returns the highest observed version of `key`, or 0 if there is none.
    pub fn highest_observed_version(&self, key: usize) -> u32 {
        self.versions
            .keys()
            .filter(|(version_key, _)| *version_key == key)
            .map(|(_, version)| *version)
            .max()
            .unwrap_or(0)
    }
}

/// Returns a name for the stored bytes of `record` that no other version has.
fn encoding_id(record: &CommittedVersion) -> String {
    let write_id = record.commit.write_id;
    if is_member(&record.commit) {
        format!("{write_id}+{}", record.commit.encryption.extent.offset)
    } else {
        write_id.to_string()
    }
}

/// Returns the BLAKE3 digest of a record's content. If the reader could not decrypt the digest,
/// returns a value that matches no written content.
fn content_digest(record: &CommittedVersion) -> Digest {
    record.digest().unwrap_or(Digest([0; 32]))
}

#[cfg(test)]
mod tests;
