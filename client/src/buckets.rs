//! S3 buckets: configuration, listings, multipart uploads and access key secrets.

use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome, buckets::BucketChange},
    ids::{ObjectScope, Tenant},
    wire::{
        parse,
        v1::{self, bucket_change::Kind},
    },
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, check_outcomes};

use crate::connection::call;

/// One version in a bucket listing.
#[derive(Debug, Clone)]
pub struct ListedVersion {
    /// The catalog record. Its metadata is decrypted if the client has the keyring.
    pub committed: CommittedVersion,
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

/// Manages S3 buckets and lists their objects. Returned by
/// [`Client::buckets`](crate::Client::buckets).
pub struct Buckets {
    coordinator: Coordinator,
}

impl Buckets {
    pub(crate) fn new(coordinator: Coordinator) -> Self {
        Self { coordinator }
    }

    /// Lists the buckets of `tenant` in which the caller has a role. The returned records contain
    /// the names of each bucket's settings, but not their values.
    ///
    /// # Errors
    /// Fails if the caller has no role or no leader can be reached.
    pub async fn list(&self, tenant: &Tenant) -> Result<Vec<v1::BucketRecord>, RequestError> {
        let mut request = v1::ListBucketsRequest {
            tenant: tenant.to_string(),
            linearizable: true,
            ..Default::default()
        };
        let mut buckets = Vec::new();
        loop {
            let page = call(&self.coordinator, request.clone()).await?;
            buckets.extend(page.buckets);
            request.after = page.next;
            if request.after.is_empty() {
                return Ok(buckets);
            }
        }
    }

    /// Returns the current configuration of the bucket that `scope` identifies, or `None` if it
    /// does not exist.
    ///
    /// # Errors
    /// Fails if the caller has no role in the bucket or no leader can be reached.
    pub async fn get(&self, scope: &ObjectScope) -> Result<Option<v1::BucketRecord>, RequestError> {
        self.find_bucket(
            scope,
            v1::ListBucketsRequest {
                linearizable: true,
                ..Default::default()
            },
        )
        .await
    }

    /// Checks that the caller can write to a bucket and returns its configuration, or `None` if it
    /// does not exist.
    ///
    /// Unlike [`Buckets::get`], this avoids a round trip to the leader, so the result can be
    /// slightly out of date.
    ///
    /// # Errors
    /// Returns `PV-PERMISSION-DENIED` if the caller lacks the `writer` role in the bucket.
    pub async fn get_for_write(
        &self,
        scope: &ObjectScope,
    ) -> Result<Option<v1::BucketRecord>, RequestError> {
        self.find_bucket(
            scope,
            v1::ListBucketsRequest {
                require_write_access: true,
                ..Default::default()
            },
        )
        .await
    }

    async fn find_bucket(
        &self,
        scope: &ObjectScope,
        request: v1::ListBucketsRequest,
    ) -> Result<Option<v1::BucketRecord>, RequestError> {
        let Some(bucket) = scope.bucket().map(ToString::to_string) else {
            return Ok(None);
        };
        Ok(call(
            &self.coordinator,
            v1::ListBucketsRequest {
                tenant: scope.tenant.to_string(),
                bucket,
                ..request
            },
        )
        .await?
        .buckets
        .pop())
    }

    /// Modifies a bucket, a version in it, or a multipart upload.
    ///
    /// # Errors
    /// Fails if the caller lacks the required role or the catalog rejects the change.
    pub async fn update(&self, scope: &ObjectScope, kind: Kind) -> Result<Outcome, RequestError> {
        let command = Command::Bucket(Box::new(BucketChange {
            scope: scope.clone(),
            kind,
        }));
        let mut outcomes = self.coordinator.propose(vec![command]).await?;
        check_outcomes(&outcomes)?;
        Ok(outcomes.pop().unwrap_or(Outcome::Done))
    }

    /// Returns one page of the objects in a bucket. The read is linearizable.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if the bucket does not exist.
    pub async fn list_objects(
        &self,
        request: v1::ListObjectsRequest,
    ) -> Result<ObjectPage, RequestError> {
        let v1::ListObjectsResponse {
            versions,
            prefixes,
            next_page_token,
            ..
        } = call(&self.coordinator, request).await?;
        let current_flags: Vec<bool> = versions.iter().map(|version| version.is_current).collect();
        let records = versions
            .into_iter()
            .map(|version| parse("stored", version.stored))
            .collect::<Result<_, _>>();
        let records = records.map_err(|error| {
            RequestError::new(Class::Bug, ErrorCode::Internal, error.to_string())
        })?;
        let decrypted = self.coordinator.decrypt_details(records).await?;
        let versions = decrypted
            .into_iter()
            .zip(current_flags)
            .map(|(version, is_current)| ListedVersion {
                committed: version,
                is_current,
            });
        Ok(ObjectPage {
            versions: versions.collect(),
            prefixes,
            next_page_token,
        })
    }

    /// Encrypts the secret of an access key of `tenant` for storage in the policy. If the client
    /// does not have the tenant's keys, a node encrypts it.
    ///
    /// # Errors
    /// If the client does not have the keys, the call fails unless the caller can create access
    /// keys and a node with the keyring can be reached.
    pub async fn encrypt_secret(
        &self,
        tenant: &Tenant,
        id: &str,
        secret: &str,
    ) -> Result<String, RequestError> {
        // The layout names the active key generation.
        self.coordinator.layout().await?;
        if let Ok(keyring) = self.coordinator.keyring()
            && keyring.check_tenant(tenant).is_ok()
        {
            return Ok(keyring.encrypt_secret(tenant, id, secret)?);
        }
        Ok(call(
            &self.coordinator,
            v1::EncryptSecretRequest {
                id: id.to_owned(),
                secret: secret.to_owned(),
                tenant: tenant.to_string(),
            },
        )
        .await?
        .encrypted_secret)
    }
}
