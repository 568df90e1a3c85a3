//! Authenticates S3 requests: looks up access keys, and checks that a signature covers the whole request.
//!
//! **Invariants.**
//! - No operation runs without a signature, and the signature covers every header that changes the effect of the
//!   request.
//! - Only secrets are cached. The cluster authorizes each request against its current policy, so a revocation takes
//!   effect without waiting for the cache to expire.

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

/// For so long a secret is used without asking again. A secret that was replaced under the same ID works so much longer.
const REMEMBERED_FOR: Duration = Duration::from_secs(5);
/// How far the date of a request may be from ours: that of S3.
const SKEW_MILLIS_MAX: u64 = 15 * 60_000;
/// Most headers in a query. Metadata of 2 KiB has fewer names.
const HOISTED_MAX: usize = 2_048;
/// What a signature of version 2 may ask for. The others are chosen by words in the query that it does not cover.
const OF_VERSION_2: [&str; 19] = [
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

/// A key pair that the vault knows.
pub struct Credential {
    /// As the policy has it.
    pub pair: v1::AccessKey,
    /// Whose buckets it sees.
    pub tenant: Tenant,
    secret: SecretKey,
    asked_at: Instant,
}

/// What is known of a request once its signature is checked.
pub struct AuthenticatedRequest {
    /// As S3 names it.
    pub operation: String,
    /// Of its key pair.
    pub tenant: Tenant,
}

/// The key pairs that were used lately. Cheap to clone.
#[derive(Clone)]
pub struct AccessKeyCache {
    client: Client,
    known: Arc<Mutex<HashMap<String, Arc<Credential>>>>,
}

impl AccessKeyCache {
    pub fn new(client: Client) -> Self {
        Self { client, known: Arc::default() }
    }

    /// The key pair with this access key ID.
    pub async fn find(&self, id: &str) -> S3Result<Arc<Credential>> {
        let known = || self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let is_fresh = |known: &Arc<Credential>| known.asked_at.elapsed() < REMEMBERED_FOR;
        if let Some(fresh) = known().get(id).filter(|known| is_fresh(known)) {
            return Ok(fresh.clone());
        }
        let asked_at = Instant::now();
        let pair = self.client.call(v1::GetAccessKeyRequest { id: id.to_owned() }).await;
        let pair = pair.or_missing(S3ErrorCode::InvalidAccessKeyId)?;
        let secret = self.client.coordinator().keyring().into_s3()?.open_secret(id, &pair.encrypted_secret);
        let unfit = || {
            s3_error!(
                InvalidAccessKeyId,
                "the secret of this access key is missing or cannot be decrypted; issue a new one with `pacsvault \
                 access-key rotate`"
            )
        };
        let (secret, tenant) = secret.zip(pair.tenant.parse().ok()).ok_or_else(unfit)?;
        let found = Arc::new(Credential { pair, tenant, secret: secret.into(), asked_at });
        let mut known = known();
        known.retain(|_, other| is_fresh(other));
        known.insert(id.to_owned(), found.clone());
        Ok(found)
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
        let unsigned = || {
            s3_error!(
                AccessDenied,
                "anonymous access is not allowed; sign the request with an access key from `pacsvault access-key \
                 create`"
            )
        };
        let known = self.find(&request.credentials().ok_or_else(unsigned)?.access_key).await?;
        let operation = request.s3_op().name().to_owned();
        // A form is signed by its fields, and its headers are not looked at.
        if operation != "PostObject" {
            check_covered(&operation, request.uri(), request.headers())?;
        }
        let owners = ["x-amz-expected-bucket-owner", "x-amz-source-expected-bucket-owner"];
        if owners.iter().filter_map(|name| request.headers().get(*name)).any(|owner| owner != known.tenant.as_str()) {
            return Err(s3_error!(
                AccessDenied,
                "the expected bucket owner does not match the actual owner, {}",
                known.tenant
            ));
        }
        let extensions = request.extensions_mut();
        extensions.get().into_iter().for_each(AdmissionHandle::admit);
        if let Some(seen) = extensions.get::<Arc<OnceLock<AuthenticatedRequest>>>() {
            seen.get_or_init(|| AuthenticatedRequest { operation, tenant: known.tenant.clone() });
        }
        extensions.insert(known);
        Ok(())
    }
}

/// The value of a word in the query.
pub fn query(uri: &Uri, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(uri.query()?.as_bytes());
    pairs.find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

/// The headers that a presigned URL carries in its query. Not checksums: signers put that of no content there.
fn hoisted(uri: &Uri) -> HeaderMap {
    const OTHERS: [&str; 10] = [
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
    let is_presigned = query(uri, "X-Amz-Signature").or_else(|| query(uri, "Signature")).is_some();
    let pairs = form_urlencoded::parse(uri.query().filter(|_| is_presigned).unwrap_or_default().as_bytes());
    let header = |(name, value): (Cow<'_, str>, Cow<'_, str>)| {
        let name: header::HeaderName = name.parse().ok()?;
        let rest = name.as_str().strip_prefix("x-amz-")?;
        let is_other = OTHERS.iter().any(|other| rest.starts_with(other));
        (!is_other).then_some(name).zip(header::HeaderValue::from_bytes(value.as_bytes()).ok())
    };
    pairs.filter_map(header).take(HOISTED_MAX).collect()
}

/// The request with those headers, in place of any that it has of their names. Else a lock or metadata in a link would be dropped unseen.
pub fn with_hoisted<B>(mut request: http::Request<B>) -> http::Request<B> {
    let hoisted = hoisted(request.uri());
    request.headers_mut().extend(hoisted);
    request
}

/// Refuses a request that asks for more than its signature covers. `s3s` checks what was signed, not that all was: the holder of a link for
/// one upload could add a header, and have any object copied. The kinds of signatures are tried in the order of `s3s`.
fn check_covered(operation: &str, uri: &Uri, headers: &HeaderMap) -> S3Result<()> {
    let authorization = text(headers, "authorization").unwrap_or_default();
    let signed = match query(uri, "X-Amz-Signature") {
        _ if query(uri, "Signature").is_some() => return check_version_2(operation),
        Some(_) => query(uri, "X-Amz-SignedHeaders"),
        None if is_version_2(authorization) => return check_version_2(operation),
        // With a second list, anywhere, it could not be told which one was signed.
        None => match authorization.split("SignedHeaders=").collect::<Vec<_>>()[..] {
            [_, list] => list.split([',', ' ']).next().map(str::to_owned),
            _ => None,
        },
    };
    let signed = signed.unwrap_or_default();
    // The digest of the content is part of a signature in a header, and can only refuse content otherwise.
    let counts = |name: &&str| name.starts_with("x-amz-") && *name != "x-amz-content-sha256";
    let hoisted = hoisted(uri);
    let is_signed =
        |name: &&str| signed.split(';').any(|one| one.eq_ignore_ascii_case(name)) || hoisted.contains_key(*name);
    match headers.keys().map(header::HeaderName::as_str).filter(counts).find(|name| !is_signed(name)) {
        Some(name) => Err(s3_error!(AccessDenied, "the {name} header is not signed; include it in the signed headers")),
        None => Ok(()),
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

fn is_version_2(authorization: &str) -> bool {
    authorization.starts_with("AWS ") && !authorization.contains("Credential=")
}

/// Refuses a signature of version 2 that is not of about now. `s3s` would take one of any age.
pub fn check_date(headers: &HeaderMap, now_millis: u64) -> S3Result<()> {
    if !text(headers, "authorization").is_some_and(is_version_2) {
        return Ok(());
    }
    let date =
        text(headers, "x-amz-date").or_else(|| text(headers, "date")).unwrap_or_default().replace("+0000", "GMT");
    match Timestamp::parse(TimestampFormat::HttpDate, &date).as_ref().map_or(0, millis) {
        0 => Err(s3_error!(AccessDenied, "a signed request requires a valid Date or x-amz-date header")),
        date if date.abs_diff(now_millis) > SKEW_MILLIS_MAX => Err(s3_error!(RequestTimeTooSkewed)),
        _ => Ok(()),
    }
}

fn check_version_2(operation: &str) -> S3Result<()> {
    if OF_VERSION_2.contains(&operation) {
        return Ok(());
    }
    Err(s3_error!(AccessDenied, "{operation} requires Signature Version 4 (AWS4-HMAC-SHA256)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_let_in(operation: &str, uri: &str, headers: &[(&'static str, &str)]) -> bool {
        let pair =
            |(name, value): &(&'static str, &str)| (name.parse().expect("a name"), value.parse().expect("a value"));
        let headers = headers.iter().map(pair).collect();
        check_date(&headers, 0).and(check_covered(operation, &uri.parse().expect("an address"), &headers)).is_ok()
    }

    #[test]
    fn a_signature_lets_in_no_more_than_it_covers() {
        let link = "/b/k?X-Amz-Signature=00&X-Amz-SignedHeaders=host%3Bx-amz-meta-a";
        let copy = ("x-amz-copy-source", "secret/object");
        let claim =
            ("authorization", "AWS4-HMAC-SHA256 Credential=a, SignedHeaders=host;x-amz-copy-source, Signature=0");
        assert!(is_let_in("PutObject", link, &[("x-amz-meta-a", "1")]));
        assert!(!is_let_in("CopyObject", link, &[copy]));
        assert!(!is_let_in("CopyObject", link, &[copy, claim]));
        assert!(is_let_in("CopyObject", "/b/k", &[copy, claim]));
        let twice = "SignedHeaders=x-amz-copy-source Credential=a, SignedHeaders=host, Signature=0";
        assert!(!is_let_in("CopyObject", "/b/k", &[copy, ("authorization", twice)]));
        let request = http::Request::put(format!("{link}&x-amz-tagging=a%3Db")).header("x-amz-tagging", "c=d").body(());
        let request = with_hoisted(request.expect("a request"));
        assert_eq!(Vec::from_iter(request.headers().values()), ["a=b"]);
        assert!(check_covered("PutObject", request.uri(), request.headers()).is_ok());
        assert!(is_let_in("PutObject", "/b/k?Signature=0", &[]));
        assert!(!is_let_in("PutObjectRetention", "/b/k?Signature=0&retention", &[]));
        let dated = |date| is_let_in("GetObject", "/b/k", &[("authorization", "AWS a:0"), ("date", date)]);
        assert!(dated("Thu, 01 Jan 1970 00:10:00 GMT") && !dated("Thu, 01 Jan 1970 00:20:00 GMT"));
    }
}
