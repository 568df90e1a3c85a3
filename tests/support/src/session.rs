//! A client that records each of its operations in the history.
//!
//! # Invariants
//!
//! - An operation is recorded before it is sent.
//! - Every byte that is read is compared with the content that was written.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_checker::{Call, CallResult};
use pacsvault_client::{Client, Mode, PutOutput, Source};
use pacsvault_coordinator::{GetQuery, PutHeader, Upload, retry::retry_write};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectKey, Uid, VersionNumber},
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, ListScope, RequestError};

use crate::history::{AckedWrite, Content, Recorder};

/// Number of attempts for a read that needs a definite result. An attempt can fail during a leader
/// election.
const READ_ATTEMPTS: usize = 4;
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A client whose operations are recorded.
pub struct Session {
    /// Identifies the session in the history.
    pub number: u64,
    pub client: Client,
    pub recorder: Arc<Recorder>,
}

impl Session {
    /// Writes `content` with the retry policy of the client library. Each attempt is recorded
    /// separately.
    ///
    /// # Errors
    /// See `Archive::put`.
    pub async fn put(
        &self,
        header: &PutHeader,
        content: Content,
    ) -> Result<PutOutput, RequestError> {
        let attempt = || self.put_once(header, content);
        Ok(retry_write(
            self.client.env().as_ref(),
            &header.key,
            async || true,
            attempt,
        )
        .await?
        .value)
    }

    /// Makes a single attempt to write `content`.
    ///
    /// # Errors
    /// See `Archive::put_once`.
    pub async fn put_once(
        &self,
        header: &PutHeader,
        content: Content,
    ) -> Result<PutOutput, RequestError> {
        let key = header.key.to_string();
        let size_bytes = content.size_bytes as u64;
        self.recorder.register_content(content);
        let begin = |write_id| {
            let call = Call::Put {
                write_id,
                content: content.digest.to_string(),
                size_bytes,
            };
            self.recorder.begin(self.number, &key, call)
        };
        let (number, result) = match self.client.mode() {
            Mode::Direct => {
                let upload = self.client.coordinator().begin_put(header.clone());
                let number = begin(Some(upload.write_id().to_string()));
                (number, upload_directly(upload, content.bytes()).await)
            }
            Mode::ViaNode => {
                let number = begin(None);
                let source = Source::Bytes(content.bytes());
                (
                    number,
                    self.client.put_once(header.clone(), &source, &|_| ()).await,
                )
            }
        };
        match &result {
            Ok(output) => self
                .recorder
                .end(number, self.record_ack(&key, content, output)),
            Err(error) => self.recorder.end(
                number,
                self.record_error(&format!("the write of {key}"), error),
            ),
        }
        result
    }

    fn record_ack(&self, key: &str, content: Content, output: &PutOutput) -> CallResult {
        let PutOutput {
            receipt,
            signed_receipt,
            created,
            ..
        } = output;
        if receipt.digest != content.digest || receipt.key.to_string() != key {
            self.recorder.record_violation(format!(
                "the receipt for {key} does not match the write: {receipt}"
            ));
        }
        let write = AckedWrite {
            content,
            signed_receipt: signed_receipt.clone(),
            degraded: receipt.degraded,
            index: receipt.index,
        };
        self.recorder.record_ack(key, receipt.version.0, write);
        CallResult::Stored {
            version: receipt.version.0,
            write_id: receipt.write_id.to_string(),
            created: *created,
        }
    }

    /// Converts the error of a write, delete or listing into a response for the history. Transient
    /// errors and unknown outcomes are acceptable while faults are injected. A permanent error or a
    /// mismatched receipt is a violation.
    fn record_error(&self, operation: &str, error: &RequestError) -> CallResult {
        // `WriteDeleted` means that the write was committed, and then deleted before the response
        // arrived.
        if error.class == Class::Unknown || error.code == ErrorCode::WriteDeleted {
            if error.code == ErrorCode::ReceiptMismatch {
                self.recorder
                    .record_violation(format!("{operation}: {error}"));
            }
            return CallResult::Unknown;
        }
        match error.class {
            Class::Retry | Class::Unknown | Class::Exhausted => {}
            Class::Reject | Class::NotFound | Class::Corrupt | Class::Bug => {
                self.recorder.record_violation(format!(
                    "{operation} failed with a permanent error: {} {error}",
                    error.code
                ));
            }
        }
        CallResult::Rejected
    }

    /// Deletes all versions of a key.
    pub async fn delete(&self, key: ObjectKey) {
        let name = key.to_string();
        let number = self
            .recorder
            .begin(self.number, &name, Call::Delete { version: None });
        let call_result = match self.client.delete(key, None).await {
            Ok(versions) => {
                let mut versions: Vec<u32> =
                    versions.into_iter().map(|version| version.0).collect();
                versions.sort_unstable();
                CallResult::Deleted { versions }
            }
            Err(error) if error.class == Class::NotFound => CallResult::Missing,
            Err(error) => self.record_error(&format!("the deletion of {name}"), &error),
        };
        self.recorder.end(number, call_result);
    }

    /// Reads an object, or a byte range that is derived from `range_seed`. Returns the response and
    /// the number of bytes that were verified.
    pub async fn get(&self, query: GetQuery, range_seed: Option<u64>) -> (CallResult, u64) {
        let version = query.version.map(|number| number.0);
        let linearizable = query.freshness == Freshness::Linearizable;
        let number = self.recorder.begin(
            self.number,
            &query.key.to_string(),
            Call::Get {
                version,
                linearizable,
            },
        );
        let (call_result, bytes) = self.read(query, range_seed).await;
        self.recorder.end(number, call_result.clone());
        (call_result, bytes)
    }

    /// Reads a complete version linearizably, and retries a few times while the result is unknown.
    pub async fn get_with_retries(&self, key: &ObjectKey, version: u32) -> (CallResult, u64) {
        let version = Some(VersionNumber(version));
        let freshness = Freshness::Linearizable;
        let query = GetQuery {
            version,
            freshness,
            ..GetQuery::whole(key.clone())
        };
        for _ in 1..READ_ATTEMPTS {
            match self.get(query.clone(), None).await {
                (CallResult::Unknown, _) => tokio::time::sleep(READ_RETRY_DELAY).await,
                definite => return definite,
            }
        }
        self.get(query, None).await
    }

    async fn read(&self, mut query: GetQuery, range_seed: Option<u64>) -> (CallResult, u64) {
        let key = query.key.to_string();
        let full_query = query.clone();
        if let Some(range_seed) = range_seed {
            query.offset_bytes = range_seed % 900;
            query.len_bytes = Some(range_seed / 900 % 100_000);
        }
        let offset = query.offset_bytes;
        let len = query.len_bytes;
        let download = match self.client.get(query).await {
            Ok(download) => download,
            // The range lies beyond the end of the object, so read the complete object instead.
            Err(error) if error.code == ErrorCode::InvalidRange && range_seed.is_some() => {
                return Box::pin(self.read(full_query, None)).await;
            }
            Err(error) => return (self.classify_read_error(&key, &error), 0),
        };
        let committed = download.committed_version().clone();
        let bytes = match download.bytes().await {
            Ok(bytes) => bytes,
            // The version was deleted and garbage collected after the lookup, so the read gives no
            // information.
            Err(error) if error.class == Class::NotFound => return (CallResult::Unknown, 0),
            Err(error) => return (self.classify_read_error(&key, &error), 0),
        };
        let version = committed.version;
        let digest = content_digest(&committed);
        let Some(content) = self.recorder.content(&digest) else {
            self.recorder.record_violation(format!(
                "{key} version {version} has content that no client wrote: {digest}"
            ));
            return (found_result(&committed), 0);
        };
        let expected_bytes = content.bytes();
        let from = usize::try_from(offset)
            .unwrap_or(usize::MAX)
            .min(expected_bytes.len());
        let to = len.map_or(expected_bytes.len(), |len| {
            expected_bytes
                .len()
                .min(from.saturating_add(usize::try_from(len).unwrap_or(usize::MAX)))
        });
        if bytes != expected_bytes.slice(from..to) {
            self.recorder.record_violation(format!(
                "{key} version {version}: bytes {from}..{to} differ from the bytes that were \
                 written"
            ));
            return (found_result(&committed), 0);
        }
        (found_result(&committed), bytes.len() as u64)
    }

    fn classify_read_error(&self, key: &str, error: &RequestError) -> CallResult {
        match error.class {
            Class::NotFound => CallResult::Missing,
            Class::Retry | Class::Unknown | Class::Exhausted => CallResult::Unknown,
            // The range lies beyond the end of the current content.
            Class::Reject if error.code == ErrorCode::InvalidRange => CallResult::Unknown,
            Class::Reject | Class::Corrupt | Class::Bug => {
                self.recorder.record_violation(format!(
                    "reading {key} failed with a permanent error: {} {error}",
                    error.code
                ));
                CallResult::Unknown
            }
        }
    }

    /// Returns the newest version number of each key in a study, or `None` if the listing fails.
    /// The history records the listing as one read of each key that may exist in the study.
    pub async fn list(&self, study: &Uid) -> Option<BTreeMap<String, u32>> {
        let prefix = format!("{}/{study}/", self.client.config().tenant);
        let call = Call::Get {
            version: None,
            linearizable: true,
        };
        let begin = |key: String| (self.recorder.begin(self.number, &key, call.clone()), key);
        let reads: Vec<(u64, String)> = self
            .recorder
            .keys_with_prefix(&prefix)
            .into_iter()
            .map(begin)
            .collect();
        let listed = self.list_all_pages(study).await;
        if let Err(error) = &listed {
            self.record_error(&format!("the listing of {prefix}"), error);
        }
        let listed = listed.ok();
        for (number, key) in reads {
            let call_result = listed
                .as_ref()
                .map(|listed| listed.get(&key).map_or(CallResult::Missing, found_result));
            self.recorder
                .end(number, call_result.unwrap_or(CallResult::Unknown));
        }
        let listed = listed?;
        let written_keys = self.recorder.keys_with_prefix(&prefix);
        for key in listed
            .keys()
            .filter(|key| written_keys.binary_search(key).is_err())
        {
            self.recorder
                .record_violation(format!("{key} is listed but was never written"));
        }
        Some(
            listed
                .into_iter()
                .map(|(key, committed)| (key, committed.version.0))
                .collect(),
        )
    }

    async fn list_all_pages(
        &self,
        study: &Uid,
    ) -> Result<BTreeMap<String, CommittedVersion>, RequestError> {
        let mut listed = BTreeMap::<String, CommittedVersion>::new();
        let mut token = Vec::new();
        loop {
            let page = self
                .client
                .list(ListScope::Study(study.clone()), token)
                .await?;
            for committed in page.versions {
                let key = committed.key().to_string();
                if listed
                    .get(&key)
                    .is_none_or(|existing| existing.version < committed.version)
                {
                    listed.insert(key, committed);
                }
            }
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(listed);
            }
        }
    }
}

fn found_result(committed: &CommittedVersion) -> CallResult {
    CallResult::Found {
        version: committed.version.0,
        content: content_digest(committed),
    }
}

/// Returns the content digest of a version as text, or an empty string if the digest is not
/// available.
fn content_digest(committed: &CommittedVersion) -> String {
    committed
        .digest()
        .map(|digest| digest.to_string())
        .unwrap_or_default()
}

async fn upload_directly(mut upload: Upload, bytes: Bytes) -> Result<PutOutput, RequestError> {
    upload
        .write(bytes)
        .await
        .map_err(|error| match error.class {
            // No commit has been proposed yet, so the write definitely had no effect.
            Class::Unknown => RequestError {
                class: Class::Retry,
                ..error
            },
            _ => error,
        })?;
    let stored = upload.finish().await?;
    Ok(PutOutput {
        receipt: stored.receipt,
        signed_receipt: stored.signed_receipt,
        created: stored.created,
        attempts: 1,
        is_null_version: false,
    })
}
