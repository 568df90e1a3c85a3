//! S3 buckets: configuration, listings, multipart uploads and access key secrets.

use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome, buckets::Change},
    ids::{Extent, Tenant},
    wire::{
        parse,
        v1::{self, bucket_change::Kind},
    },
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, accepted};

use crate::connection::call;

/// One version in a bucket listing.
#[derive(Debug, Clone)]
pub struct ListedVersion {
    /// The catalog record. Its metadata is decrypted if the client has the keyring.
    pub stored: CommittedVersion,
    /// Whether this is the current version of the object.
    pub is_current: bool,
}

/// One page of a bucket listing.
#[derive(Debug, Clone, Default)]
pub struct ObjectPage {
    /// The versions, ordered by object name and then from newest to oldest.
    pub versions: Vec<ListedVersion>,
    /// The common prefixes, in order.
    pub prefixes: Vec<String>,
    /// The token for the next page, or empty on the last page. Earlier pages can be short or empty.
    pub next_page_token: bytes::Bytes,
}

/// Manages S3 buckets and lists their objects. Returned by [`Client::buckets`](crate::Client::buckets).
pub struct Buckets {
    coordinator: Coordinator,
}

impl Buckets {
    pub(crate) fn new(coordinator: Coordinator) -> Self {
        Self { coordinator }
    }

    /// Lists the buckets of `tenant` in which the caller has a role. Their settings have names but no values.
    ///
    /// # Errors
    /// Fails if the caller has no role or no leader can be reached.
    pub async fn list(&self, tenant: &Tenant) -> Result<Vec<v1::BucketRecord>, RequestError> {
        let mut asked = v1::ListBucketsRequest { tenant: tenant.to_string(), linearizable: true, ..Default::default() };
        let mut all = Vec::new();
        loop {
            let page = call(&self.coordinator, asked.clone()).await?;
            all.extend(page.buckets);
            asked.after = page.next;
            if asked.after.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Returns the current configuration of the bucket that `scope` identifies, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the caller has no role in the bucket or no leader can be reached.
    pub async fn get(&self, scope: &Extent) -> Result<Option<v1::BucketRecord>, RequestError> {
        self.find_bucket(scope, v1::ListBucketsRequest { linearizable: true, ..Default::default() }).await
    }

    /// Checks that the caller can write to a bucket and returns its configuration, or `None` if it does not exist.
    ///
    /// Unlike [`Buckets::get`], this avoids a round trip to the leader, so the result can be slightly out of date.
    ///
    /// # Errors
    /// Returns `PV-PERMISSION-DENIED` if the caller lacks the `writer` role in the bucket.
    pub async fn get_for_write(&self, scope: &Extent) -> Result<Option<v1::BucketRecord>, RequestError> {
        self.find_bucket(scope, v1::ListBucketsRequest { require_write_access: true, ..Default::default() }).await
    }

    async fn find_bucket(
        &self,
        extent: &Extent,
        how: v1::ListBucketsRequest,
    ) -> Result<Option<v1::BucketRecord>, RequestError> {
        let Some(bucket) = extent.bucket().map(ToString::to_string) else { return Ok(None) };
        Ok(call(&self.coordinator, v1::ListBucketsRequest { tenant: extent.tenant.to_string(), bucket, ..how })
            .await?
            .buckets
            .pop())
    }

    /// Modifies a bucket, a version in it, or a multipart upload.
    ///
    /// # Errors
    /// Fails if the caller lacks the required role or the catalog rejects the change.
    pub async fn update(&self, scope: &Extent, kind: Kind) -> Result<Outcome, RequestError> {
        let command = Command::Bucket(Box::new(Change { extent: scope.clone(), kind }));
        let mut outcomes = self.coordinator.propose(vec![command]).await?;
        accepted(&outcomes)?;
        Ok(outcomes.pop().unwrap_or(Outcome::Done))
    }

    /// Returns one page of the objects in a bucket. The read is linearizable.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if the bucket does not exist.
    pub async fn list_objects(&self, request: v1::ListObjectsRequest) -> Result<ObjectPage, RequestError> {
        let v1::ListObjectsResponse { versions, prefixes, next_page_token } = call(&self.coordinator, request).await?;
        let current: Vec<bool> = versions.iter().map(|version| version.is_current).collect();
        let records = versions.into_iter().map(|version| parse("stored", version.stored)).collect::<Result<_, _>>();
        let records =
            records.map_err(|invalid| RequestError::new(Class::Bug, ErrorCode::Internal, invalid.to_string()))?;
        let opened = self.coordinator.open_all(records).await?;
        let versions =
            opened.into_iter().zip(current).map(|(sealed, is_current)| ListedVersion { stored: sealed, is_current });
        Ok(ObjectPage { versions: versions.collect(), prefixes, next_page_token })
    }

    /// Encrypts a secret access key for storage in the policy. If the client has no keyring, a node encrypts it.
    ///
    /// # Errors
    /// If a node is needed, fails unless the caller is an operator and a node with the keyring can be reached.
    pub async fn encrypt_secret(&self, id: &str, secret: &str) -> Result<String, RequestError> {
        if let Ok(keyring) = self.coordinator.keyring() {
            return Ok(keyring.seal_secret(id, secret));
        }
        Ok(call(&self.coordinator, v1::EncryptSecretRequest { id: id.to_owned(), secret: secret.to_owned() })
            .await?
            .encrypted_secret)
    }
}
