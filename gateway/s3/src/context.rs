//! The context of one S3 request: the caller, its tenant and the cluster client.
//!
//! The context confines a request to its tenant. It builds the scopes and keys that the request may
//! use, and encrypts metadata with the key of the tenant.

use std::sync::Arc;

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::buckets::RESERVED_PREFIX,
    ids::{ObjectKey, ObjectScope, Tenant},
    policy::access_keys::access_key_subject,
    wire::v1,
};
use s3s::{S3Error, S3Request, S3Result, TrailingHeaders, dto, s3_error};

use crate::{
    auth::Credential,
    error::IntoS3Result,
    keep_alive::{KeepAlive, SlowOperation},
};

/// The caller, tenant and cluster client of one request. Cheap to clone.
#[derive(Clone)]
pub struct RequestContext {
    client: Client,
    pub tenant: Tenant,
    /// The access key that signed the request, or `None` for background work of the gateway.
    caller: Option<Arc<Credential>>,
    /// The raw request headers. Handlers use them to read headers that `s3s` does not parse.
    pub headers: Arc<http::HeaderMap>,
    /// The headers that follow the request body.
    pub trailers: Option<TrailingHeaders>,
    keep_alive: Option<KeepAlive>,
}

impl RequestContext {
    /// Returns the context of a request that `caller` signed.
    pub fn new<T>(client: Client, caller: Arc<Credential>, request: &S3Request<T>) -> Self {
        Self {
            client,
            tenant: caller.tenant.clone(),
            caller: Some(caller),
            headers: Arc::new(request.headers.clone()),
            trailers: request.trailing_headers.clone(),
            keep_alive: request.extensions.get().cloned(),
        }
    }

    /// Returns a context for background work that the gateway performs in `tenant`.
    pub fn internal(client: Client, tenant: Tenant) -> Self {
        Self {
            client,
            tenant,
            caller: None,
            headers: Arc::default(),
            trailers: None,
            keep_alive: None,
        }
    }

    /// Returns a copy without the trailers, for storing content other than the request body. The
    /// checksums in the trailers apply only to the request body.
    pub fn without_trailers(&self) -> Self {
        Self {
            trailers: None,
            ..self.clone()
        }
    }

    /// Allows the server to start the response before the operation has finished.
    pub fn allow_keep_alive(&self, operation: SlowOperation) {
        if let Some(keep_alive) = &self.keep_alive {
            keep_alive.allow(operation);
        }
    }

    /// Returns the subject under which the cluster records the caller's writes.
    pub fn subject(&self) -> Option<String> {
        Some(access_key_subject(&self.caller.as_ref()?.access_key))
    }

    /// Returns the bucket grants of the caller's access key.
    pub fn grants(&self) -> impl Iterator<Item = &v1::BucketGrant> {
        self.caller
            .iter()
            .flat_map(|caller| &caller.access_key.grants)
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn now_millis(&self) -> u64 {
        self.client().env().wall().0
    }

    /// Returns the owner of every bucket and object, which is the tenant.
    pub fn owner(&self) -> dto::Owner {
        dto::Owner {
            display_name: Some(self.tenant.to_string()),
            id: Some(self.tenant.to_string()),
        }
    }

    /// Returns the scope of a bucket in this tenant.
    pub fn scope(&self, bucket: &str) -> S3Result<ObjectScope> {
        Ok(ObjectScope::for_bucket(
            &self.tenant,
            bucket
                .parse()
                .map_err(|error| s3_error!(InvalidBucketName, "{error}"))?,
        ))
    }

    /// Returns the key of an object that the caller named. Fails if the name has the reserved
    /// prefix.
    pub fn object_key(&self, bucket: &str, name: &str) -> S3Result<ObjectKey> {
        if name.starts_with(RESERVED_PREFIX) {
            return Err(s3_error!(
                InvalidArgument,
                "the key prefix {RESERVED_PREFIX} is reserved for internal use"
            ));
        }
        self.internal_key(bucket, name)
    }

    /// Returns the key of an object whose name may have the reserved prefix, such as a part of an
    /// upload.
    pub fn internal_key(&self, bucket: &str, name: &str) -> S3Result<ObjectKey> {
        let bucket = bucket
            .parse()
            .map_err(|error| s3_error!(InvalidBucketName, "{error}"))?;
        let name = name.parse().map_err(|_| {
            s3_error!(
                InvalidArgument,
                "an object key must be 1 to 1024 bytes long and must not contain control \
                 characters"
            )
        })?;
        Ok(ObjectKey::in_bucket(self.tenant.clone(), bucket, name))
    }

    /// Encrypts tags or upload metadata for the catalog.
    pub fn encrypt(&self, plaintext: &impl serde::Serialize) -> S3Result<bytes::Bytes> {
        let plaintext = serde_json::to_string(plaintext).map_err(S3Error::internal_error)?;
        let keyring = self.client().coordinator().keyring().into_s3()?;
        keyring
            .encrypt_text(&self.tenant, &plaintext)
            .map_err(pacsvault_ports::peer::RequestError::from)
            .into_s3()
    }

    /// Decrypts the output of [`Self::encrypt`]. Empty input yields the default value.
    pub fn decrypt<T: serde::de::DeserializeOwned + Default>(
        &self,
        ciphertext: &[u8],
    ) -> S3Result<T> {
        if ciphertext.is_empty() {
            return Ok(T::default());
        }
        let text = self
            .client()
            .coordinator()
            .keyring()
            .into_s3()?
            .decrypt_text(&self.tenant, ciphertext);
        text.and_then(|text| serde_json::from_str(&text).ok())
            .ok_or_else(|| {
                s3_error!(
                    InternalError,
                    "cannot decrypt the stored tags or upload metadata; check the gateway's \
                     keyring"
                )
            })
    }
}
