//! Authenticates S3 requests: looks up access keys, and checks that a signature covers the
//! `x-amz-*` headers of its request.
//!
//! # Invariants
//!
//! - No S3 operation runs without a signature, and the signature covers every `x-amz-*` header that
//!   changes the effect of the request. Other headers, such as `If-Match`, may be unsigned.
//! - The gateway caches access keys, but not authorization decisions. The cluster authorizes each
//!   request against its current policy, so a revocation takes effect without waiting for the cache
//!   to expire.

use std::{
    borrow::Cow,
    collections::HashMap,
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::{Duration, Instant},
};

use http::{HeaderMap, Uri, header};
use pacsvault_client::Client;
use pacsvault_gateway_net::limiter::AdmissionHandle;
use pacsvault_model::{ids::Tenant, wire::v1};
use s3s::{
    S3ErrorCode, S3Result,
    access::{S3Access, S3AccessContext},
    auth::{S3Auth, SecretKey},
    dto::{Timestamp, TimestampFormat},
    s3_error,
};

use crate::{error::IntoS3Result, values::millis};

/// How long a secret is cached. After a secret is rotated under the same ID, the old one remains
/// valid for up to this long.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// The maximum difference between the date of a request and the gateway's clock, as in Amazon S3.
const CLOCK_SKEW_MILLIS_MAX: u64 = 15 * 60_000;
/// The maximum number of headers taken from a query string. This is enough for any valid user
/// metadata, which is limited to 2 KiB in total.
const QUERY_HEADERS_MAX: usize = 2_048;
/// The operations that accept Signature Version 2. The other operations are selected by query
/// parameters that this signature does not cover.
const SIGNATURE_V2_OPERATIONS: [&str; 19] = [
    "AbortMultipartUpload",
    "CompleteMultipartUpload",
    "CopyObject",
    "CreateBucket",
    "CreateMultipartUpload",
    "DeleteBucket",
    "DeleteObject",
    "DeleteObjects",
    "GetBucketLocation",
    "GetObject",
    "HeadBucket",
    "HeadObject",
    "ListBuckets",
    "ListObjects",
    "ListObjectsV2",
    "ListParts",
    "PutObject",
    "UploadPart",
    "UploadPartCopy",
];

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

    /// Returns the access key with this ID. Fetches it from the cluster unless it was cached within
    /// [`CACHE_TTL`].
    pub async fn find(&self, id: &str) -> S3Result<Arc<Credential>> {
        let lock_entries = || self.entries.lock().unwrap_or_else(PoisonError::into_inner);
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
        let secret = self
            .client
            .coordinator()
            .keyring()
            .into_s3()?
            .decrypt_secret(id, &access_key.encrypted_secret);
        let invalid_secret = || {
            s3_error!(
                InvalidAccessKeyId,
                "the secret of this access key is missing or cannot be decrypted; issue a new one \
                 with `pacsvault access-key rotate`"
            )
        };
        let (secret, tenant) = secret
            .zip(access_key.tenant.parse().ok())
            .ok_or_else(invalid_secret)?;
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
                 `pacsvault access-key create`"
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
        // The signature of a POST form covers its fields. The operation ignores the request
        // headers.
        if operation != "PostObject" {
            check_signature_coverage(&operation, request.uri(), request.headers())?;
        }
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
}

/// Returns the value of a query parameter.
pub fn query_parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(uri.query()?.as_bytes());
    pairs
        .find(|(key, _)| key == name)
        .map(|(_, value)| value.into_owned())
}

/// Returns the `x-amz-*` headers that a presigned URL carries in its query string, except for the
/// signing parameters. Checksums are also excluded, because signers put the checksum of empty
/// content there.
fn query_headers(uri: &Uri) -> HeaderMap {
    const EXCLUDED_PREFIXES: [&str; 10] = [
        "algorithm",
        "credential",
        "date",
        "expires",
        "signedheaders",
        "signature",
        "security-token",
        "content-sha256",
        "checksum-",
        "sdk-",
    ];
    let is_presigned = query_parameter(uri, "X-Amz-Signature")
        .or_else(|| query_parameter(uri, "Signature"))
        .is_some();
    let pairs = form_urlencoded::parse(
        uri.query()
            .filter(|_| is_presigned)
            .unwrap_or_default()
            .as_bytes(),
    );
    let header = |(name, value): (Cow<'_, str>, Cow<'_, str>)| {
        let name: header::HeaderName = name.parse().ok()?;
        let rest = name.as_str().strip_prefix("x-amz-")?;
        let is_excluded = EXCLUDED_PREFIXES
            .iter()
            .any(|prefix| rest.starts_with(prefix));
        (!is_excluded)
            .then_some(name)
            .zip(header::HeaderValue::from_bytes(value.as_bytes()).ok())
    };
    pairs.filter_map(header).take(QUERY_HEADERS_MAX).collect()
}

/// Copies the headers in the query string of a presigned URL into the request, replacing any
/// headers with the same names. Otherwise, Object Lock settings or metadata in the URL would be
/// silently ignored.
pub fn with_query_headers<B>(mut request: http::Request<B>) -> http::Request<B> {
    let from_query = query_headers(request.uri());
    request.headers_mut().extend(from_query);
    request
}

/// Denies a request that has `x-amz-*` headers that its signature does not cover.
///
/// `s3s` verifies the signed headers, but does not check that all headers are signed. Without this
/// check, a client with a presigned upload URL could add `x-amz-copy-source` and copy any object
/// that the signer can read. The signature types are detected in the same order as in `s3s`.
fn check_signature_coverage(operation: &str, uri: &Uri, headers: &HeaderMap) -> S3Result<()> {
    let authorization = header_text(headers, "authorization").unwrap_or_default();
    let signed_headers = match query_parameter(uri, "X-Amz-Signature") {
        _ if query_parameter(uri, "Signature").is_some() => {
            return check_signature_v2_operation(operation);
        }
        Some(_) => query_parameter(uri, "X-Amz-SignedHeaders"),
        None if is_signature_v2(authorization) => return check_signature_v2_operation(operation),
        // If `SignedHeaders=` occurs more than once, it is ambiguous which list was verified, so no
        // header is treated as signed.
        None => match authorization.split("SignedHeaders=").collect::<Vec<_>>()[..] {
            [_, list] => list.split([',', ' ']).next().map(str::to_owned),
            _ => None,
        },
    };
    let signed_headers = signed_headers.unwrap_or_default();
    // `x-amz-content-sha256` is exempt. A signature in the `Authorization` header always covers it,
    // and in other requests it can only cause the content to be rejected.
    let must_be_signed =
        |name: &&str| name.starts_with("x-amz-") && *name != "x-amz-content-sha256";
    let from_query = query_headers(uri);
    let is_signed = |name: &&str| {
        signed_headers
            .split(';')
            .any(|signed_name| signed_name.eq_ignore_ascii_case(name))
            || from_query.contains_key(*name)
    };
    match headers
        .keys()
        .map(header::HeaderName::as_str)
        .filter(must_be_signed)
        .find(|name| !is_signed(name))
    {
        Some(name) => Err(s3_error!(
            AccessDenied,
            "the {name} header is not signed; include it in the signed headers"
        )),
        None => Ok(()),
    }
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

fn is_signature_v2(authorization: &str) -> bool {
    authorization.starts_with("AWS ") && !authorization.contains("Credential=")
}

/// Rejects a Signature Version 2 request whose date is missing or differs too much from
/// `now_millis`. `s3s` accepts such a signature regardless of its age.
pub fn check_date(headers: &HeaderMap, now_millis: u64) -> S3Result<()> {
    if !header_text(headers, "authorization").is_some_and(is_signature_v2) {
        return Ok(());
    }
    let date = header_text(headers, "x-amz-date")
        .or_else(|| header_text(headers, "date"))
        .unwrap_or_default()
        .replace("+0000", "GMT");
    match Timestamp::parse(TimestampFormat::HttpDate, &date)
        .as_ref()
        .map_or(0, millis)
    {
        0 => Err(s3_error!(
            AccessDenied,
            "a signed request requires a valid Date or x-amz-date header"
        )),
        date if date.abs_diff(now_millis) > CLOCK_SKEW_MILLIS_MAX => {
            Err(s3_error!(RequestTimeTooSkewed))
        }
        _ => Ok(()),
    }
}

fn check_signature_v2_operation(operation: &str) -> S3Result<()> {
    if SIGNATURE_V2_OPERATIONS.contains(&operation) {
        return Ok(());
    }
    Err(s3_error!(
        AccessDenied,
        "{operation} requires Signature Version 4 (AWS4-HMAC-SHA256)"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(operation: &str, uri: &str, headers: &[(&'static str, &str)]) -> bool {
        let parse_header = |(name, value): &(&'static str, &str)| {
            (
                name.parse().expect("a name"),
                value.parse().expect("a value"),
            )
        };
        let headers = headers.iter().map(parse_header).collect();
        check_date(&headers, 0)
            .and(check_signature_coverage(
                operation,
                &uri.parse().expect("an address"),
                &headers,
            ))
            .is_ok()
    }

    #[test]
    fn unsigned_amz_header_is_denied() {
        let presigned = "/b/k?X-Amz-Signature=00&X-Amz-SignedHeaders=host%3Bx-amz-meta-a";
        let copy = ("x-amz-copy-source", "secret/object");
        let authorization = (
            "authorization",
            "AWS4-HMAC-SHA256 Credential=a, SignedHeaders=host;x-amz-copy-source, Signature=0",
        );
        assert!(is_accepted(
            "PutObject",
            presigned,
            &[("x-amz-meta-a", "1")]
        ));
        assert!(!is_accepted("CopyObject", presigned, &[copy]));
        assert!(!is_accepted(
            "CopyObject",
            presigned,
            &[copy, authorization]
        ));
        assert!(is_accepted("CopyObject", "/b/k", &[copy, authorization]));
        let duplicate_list =
            "SignedHeaders=x-amz-copy-source Credential=a, SignedHeaders=host, Signature=0";
        assert!(!is_accepted(
            "CopyObject",
            "/b/k",
            &[copy, ("authorization", duplicate_list)]
        ));
    }

    #[test]
    fn query_header_replaces_request_header() {
        let presigned = "/b/k?X-Amz-Signature=00&X-Amz-SignedHeaders=host%3Bx-amz-meta-a";
        let request = http::Request::put(format!("{presigned}&x-amz-tagging=a%3Db"))
            .header("x-amz-tagging", "c=d")
            .body(());
        let request = with_query_headers(request.expect("a request"));
        assert_eq!(Vec::from_iter(request.headers().values()), ["a=b"]);
        assert!(check_signature_coverage("PutObject", request.uri(), request.headers()).is_ok());
    }

    #[test]
    fn signature_v2_is_limited_to_listed_operations() {
        assert!(is_accepted("PutObject", "/b/k?Signature=0", &[]));
        assert!(!is_accepted(
            "PutObjectRetention",
            "/b/k?Signature=0&retention",
            &[]
        ));
    }

    #[test]
    fn signature_v2_with_skewed_date_is_rejected() {
        let is_date_accepted = |date| {
            is_accepted(
                "GetObject",
                "/b/k",
                &[("authorization", "AWS a:0"), ("date", date)],
            )
        };
        assert!(
            is_date_accepted("Thu, 01 Jan 1970 00:10:00 GMT")
                && !is_date_accepted("Thu, 01 Jan 1970 00:20:00 GMT")
        );
    }
}
