//! Authenticates S3 requests: looks up access keys, and admits a request whose signature has been
//! verified.
//!
//! # Invariants
//!
//! - No S3 operation runs unless `s3s` has verified the signature that [`Signature::parse`] found.
//! - The gateway caches access keys, but not authorization decisions. The cluster authorizes each
//!   request against its current policy, so a revocation takes effect without waiting for the cache
//!   to expire.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use http::Uri;
use pacsvault_client::Client;
use pacsvault_model::{
    encryption::secret_generation,
    ids::Tenant,
    policy::access_keys::{ACCESS_KEY_ID_BYTES_MAX, access_key_subject},
    wire::v1,
};
use pacsvault_net::limiter::AdmissionHandle;
use parking_lot::Mutex;
use s3s::{
    S3Error, S3ErrorCode, S3Request, S3Result,
    access::{S3Access, S3AccessContext},
    auth::{S3Auth, SecretKey},
    dto::PostObjectInput,
    s3_error,
};

use crate::{error::IntoS3Result, signature::Signature};

/// How long a secret is cached. After a secret is rotated under the same ID, the old one remains
/// valid for up to this long.
const CACHE_TTL: Duration = Duration::from_secs(5);

/// An access key of the cluster, with its decrypted secret.
pub struct Credential {
    /// The record of the access key in the policy.
    pub access_key: v1::AccessKey,
    /// The tenant to which the access key is confined.
    pub tenant: Tenant,
    secret: SecretKey,
    fetched_at: Instant,
}

/// The properties of a request whose signature has been verified.
pub struct AuthenticatedRequest {
    /// The name of the S3 operation, such as `PutObject`.
    pub operation: String,
    /// The tenant of the access key.
    pub tenant: Tenant,
}

/// A cache of recently used access keys. Clones share the cache.
#[derive(Clone)]
pub struct AccessKeyCache {
    client: Client,
    entries: Arc<Mutex<HashMap<String, Arc<Credential>>>>,
}

impl AccessKeyCache {
    pub fn new(client: Client) -> Self {
        Self {
            client,
            entries: Arc::default(),
        }
    }

    /// Returns the subject of an access key that was found recently.
    pub fn cached_subject(&self, id: &str) -> Option<String> {
        let entries = self.entries.lock();
        let credential = entries.get(id)?;
        Some(access_key_subject(&credential.access_key))
    }

    /// Returns the access key with this ID. Fetches it from the cluster unless it was cached within
    /// [`CACHE_TTL`].
    pub async fn find(&self, id: &str) -> S3Result<Arc<Credential>> {
        // The client is not authenticated yet, and the ID is sent to a node.
        if id.len() > ACCESS_KEY_ID_BYTES_MAX {
            return Err(s3_error!(
                InvalidAccessKeyId,
                "the access key ID is longer than {ACCESS_KEY_ID_BYTES_MAX} bytes"
            ));
        }
        let lock_entries = || self.entries.lock();
        let is_fresh = |entry: &Arc<Credential>| entry.fetched_at.elapsed() < CACHE_TTL;
        if let Some(fresh) = lock_entries().get(id).filter(|entry| is_fresh(entry)) {
            return Ok(fresh.clone());
        }
        let fetched_at = Instant::now();
        let access_key = self
            .client
            .call(v1::GetAccessKeyRequest { id: id.to_owned() })
            .await;
        let access_key = access_key.into_s3_with_not_found(S3ErrorCode::InvalidAccessKeyId)?;
        let tenant: Tenant = access_key
            .tenant
            .parse()
            .map_err(|_| s3_error!(InvalidAccessKeyId, "the access key has an invalid tenant"))?;
        let keyring = self.client.coordinator().keyring().into_s3()?;
        // An outdated keyring is a temporary failure of this gateway, and the access key is valid.
        let generation = secret_generation(&access_key.encrypted_secret);
        if keyring
            .generations
            .keys()
            .all(|number| *number < generation)
        {
            keyring
                .check_generations([generation])
                .map_err(pacsvault_client::RequestError::from)
                .into_s3()?;
        }
        let secret = keyring.decrypt_secret(&tenant, id, &access_key.encrypted_secret);
        // The request is not authenticated yet, so only the log names the tenant and the cause.
        let secret = secret.map_err(|error| {
            tracing::warn!(name = access_key.name, %error, "cannot decrypt the secret of an access key");
            s3_error!(
                InvalidAccessKeyId,
                "the secret of this access key is missing or cannot be decrypted; check the \
                 gateway's keyring, or issue a new secret with `pacsvault access key rotate`"
            )
        })?;
        let credential = Arc::new(Credential {
            access_key,
            tenant,
            secret: secret.into(),
            fetched_at,
        });
        let mut entries = lock_entries();
        entries.retain(|_, entry| is_fresh(entry));
        entries.insert(id.to_owned(), credential.clone());
        Ok(credential)
    }
}

#[async_trait::async_trait]
impl S3Auth for AccessKeyCache {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(self.find(access_key).await?.secret.clone())
    }
}

#[async_trait::async_trait]
impl S3Access for AccessKeyCache {
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        let anonymous_denied = || {
            s3_error!(
                AccessDenied,
                "anonymous access is not allowed; sign the request with an access key from \
                 `pacsvault access key create`"
            )
        };
        let credential = self
            .find(
                &request
                    .credentials()
                    .ok_or_else(anonymous_denied)?
                    .access_key,
            )
            .await?;
        let operation = request.s3_op().name().to_owned();
        let signature = request.extensions_mut().get::<Arc<Signature>>();
        signature
            .ok_or_else(anonymous_denied)?
            .check_verified(&credential.access_key.id, &operation)?;
        let owner_headers = [
            "x-amz-expected-bucket-owner",
            "x-amz-source-expected-bucket-owner",
        ];
        if owner_headers
            .iter()
            .filter_map(|name| request.headers().get(*name))
            .any(|owner| owner != credential.tenant.as_str())
        {
            return Err(s3_error!(
                AccessDenied,
                "the expected bucket owner does not match the actual owner, {}",
                credential.tenant
            ));
        }
        let extensions = request.extensions_mut();
        extensions
            .get()
            .into_iter()
            .for_each(AdmissionHandle::admit);
        if let Some(authenticated) = extensions.get::<Arc<OnceLock<AuthenticatedRequest>>>() {
            authenticated.get_or_init(|| AuthenticatedRequest {
                operation,
                tenant: credential.tenant.clone(),
            });
        }
        extensions.insert(credential);
        Ok(())
    }

    /// Denies a form with Signature Version 2, whose lifetime is not limited. Only Version 4 signs
    /// a region.
    async fn post_object(&self, request: &mut S3Request<PostObjectInput>) -> S3Result<()> {
        if request.region.is_none() {
            return Err(s3_error!(
                AccessDenied,
                "a POST form requires Signature Version 4 (AWS4-HMAC-SHA256) and a region"
            ));
        }
        Ok(())
    }
}

/// Returns the value of a query parameter.
pub fn query_parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(uri.query()?.as_bytes());
    pairs
        .find(|(key, _)| key == name)
        .map(|(_, value)| value.into_owned())
}

/// Returns the error for a signature version that the endpoint does not accept.
pub fn signature_v2_disabled() -> S3Error {
    s3_error!(
        InvalidRequest,
        "Signature Version 2 is disabled; configure the client to use Signature Version 4 \
         (AWS4-HMAC-SHA256, called s3v4 in boto3), or set `s3.allow_signature_v2` in the cluster \
         configuration"
    )
}
