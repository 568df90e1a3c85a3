//! The parser that decides how an S3 request is signed, by which access key, for which period, and
//! which headers the signature covers.
//!
//! `s3s` computes the signature, but it is lenient. It ignores headers that are repeated, missing
//! or not UTF-8, and it chooses one signature if there are several. This parser runs first and
//! rejects all such requests, so that `s3s` and the handlers read the same values.
//!
//! # Invariants
//!
//! - A request has at most one signature: in the `Authorization` header, in the query, or in a POST
//!   form.
//! - No query parameter is repeated. No header that affects the operation is repeated, unless S3
//!   defines it as a list.
//! - Every `x-amz-*` header that can change the operation is signed. Conditions such as `If-Match`
//!   and content headers such as `Content-Type` may be unsigned, as in Amazon S3.
//! - A presigned URL is valid for at most seven days.

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use pacsvault_security::http_request::{HeaderError, single_header};
use s3s::{
    S3Error, S3Result,
    dto::{Timestamp, TimestampFormat},
    s3_error,
};

use crate::{metadata::Algorithm, values::millis};

/// The maximum difference between the date of a request and the gateway's clock, as in Amazon S3.
const CLOCK_SKEW_MS_MAX: u64 = 15 * 60_000;
/// The longest lifetime of a presigned URL, as in Amazon S3.
const PRESIGNED_LIFETIME_MS_MAX: u64 = 7 * 86_400_000;
/// Enough for any valid user metadata in a presigned URL, which is limited to 2 KiB in total.
const QUERY_PARAMETERS_MAX: usize = 2_048;
pub(crate) const ALGORITHM_V4: &str = "AWS4-HMAC-SHA256";
/// The headers other than `x-amz-*` that affect authentication or the operation.
const SIGNIFICANT_HEADERS: [&str; 12] = [
    "authorization",
    "content-length",
    "content-md5",
    "content-type",
    "date",
    "host",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-unmodified-since",
    "origin",
    "range",
];
/// The prefixes of the `x-amz-*` headers that SDKs send once for each element of a list.
const LIST_HEADER_PREFIXES: [&str; 3] = [
    "x-amz-meta-",
    "x-amz-object-attributes",
    "x-amz-optional-object-attributes",
];
/// The prefixes of the `x-amz-*` query parameters that do not stand for a header.
const SIGNING_PARAMETER_PREFIXES: [&str; 9] = [
    "x-amz-algorithm",
    "x-amz-content-sha256",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-sdk-",
    "x-amz-security-token",
    "x-amz-signature",
    "x-amz-signedheaders",
];
/// The `x-amz-*` headers that a signature need not cover.
const UNSIGNED_HEADERS: [&str; 2] = ["x-amz-content-sha256", "x-amz-user-agent"];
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

type Query = BTreeMap<String, String>;

/// The signature of a request. It has not been verified yet.
#[derive(Debug, Clone)]
pub enum Signature {
    Absent,
    /// A POST form, whose fields contain the signature of its policy.
    Form,
    /// A signature in the `Authorization` header or in the query.
    Request(RequestSignature),
}

#[derive(Debug, Clone)]
pub struct RequestSignature {
    access_key_id: String,
    version: Version,
    validity: Validity,
    /// The headers that a presigned URL carries in its query.
    query_headers: HeaderMap,
}

#[derive(Debug, Clone)]
enum Version {
    V2,
    V4(Box<FieldsV4>),
}

/// The fields of Signature Version 4.
#[derive(Debug, Clone)]
pub(crate) struct FieldsV4 {
    /// `ID/DATE/REGION/s3/aws4_request`.
    pub credential: String,
    pub signed_headers: String,
    pub signature: String,
    pub is_presigned: bool,
}

/// The times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy)]
enum Validity {
    Header { signed_at: u64 },
    Presigned { expires_at: u64 },
}

impl Signature {
    /// Parses the signature of a request.
    ///
    /// # Errors
    ///
    /// Fails if the request violates one of the rules in the module documentation.
    pub fn parse(method: &Method, uri: &Uri, headers: &HeaderMap) -> S3Result<Self> {
        check_headers(headers)?;
        let query = parse_query(uri)?;
        let authorization = header(headers, "authorization")?;
        let is_form = method == Method::POST && is_form_data(header(headers, "content-type")?);
        let has_parameter = |names: &[&str]| names.iter().any(|name| query.contains_key(*name));
        let is_presigned_v4 = has_parameter(&["X-Amz-Signature", "X-Amz-Credential"]);
        let is_presigned_v2 = has_parameter(&["Signature", "AWSAccessKeyId"]);
        match (authorization, is_presigned_v4, is_presigned_v2, is_form) {
            (None, false, false, false) => Ok(Self::Absent),
            (None, false, false, true) => check_coverage(headers, |_| false).map(|()| Self::Form),
            (None, false, true, false) => parse_query_v2(&query).map(Self::Request),
            (None, true, false, false) => parse_query_v4(&query, headers).map(Self::Request),
            (Some(authorization), false, false, false) => {
                let signature = match authorization.strip_prefix("AWS ") {
                    Some(credential) => parse_header_v2(credential, &query, headers),
                    None => parse_header_v4(authorization, headers),
                };
                signature.map(Self::Request)
            }
            _ => Err(s3_error!(
                InvalidArgument,
                "only one authentication mechanism is allowed; use either the Authorization \
                 header, a presigned URL or a POST form"
            )),
        }
    }

    /// Returns the ID of the access key, unless it is in a form.
    pub(crate) fn access_key_id(&self) -> Option<&str> {
        match self {
            Self::Absent | Self::Form => None,
            Self::Request(signature) => Some(&signature.access_key_id),
        }
    }

    pub(crate) fn fields_v4(&self) -> Option<&FieldsV4> {
        match self {
            Self::Request(RequestSignature {
                version: Version::V4(fields),
                ..
            }) => Some(fields.as_ref()),
            Self::Absent | Self::Form | Self::Request(_) => None,
        }
    }

    pub(crate) fn is_form(&self) -> bool {
        matches!(self, Self::Form)
    }

    pub(crate) fn is_version_2(&self) -> bool {
        matches!(self, Self::Request(signature) if matches!(signature.version, Version::V2))
    }

    /// Checks that the signature is valid at `now_ms`. `s3s` checks the policy of a form.
    pub(crate) fn check_time(&self, now_ms: u64) -> S3Result<()> {
        let Self::Request(signature) = self else {
            return Ok(());
        };
        match signature.validity {
            Validity::Header { signed_at } if signed_at.abs_diff(now_ms) > CLOCK_SKEW_MS_MAX => {
                Err(s3_error!(RequestTimeTooSkewed))
            }
            Validity::Presigned { expires_at } if now_ms > expires_at => {
                Err(s3_error!(AccessDenied, "Request has expired"))
            }
            Validity::Presigned { expires_at }
                if expires_at - now_ms > PRESIGNED_LIFETIME_MS_MAX + CLOCK_SKEW_MS_MAX =>
            {
                Err(lifetime_too_long())
            }
            Validity::Header { .. } | Validity::Presigned { .. } => Ok(()),
        }
    }

    /// Copies the headers in the query of a presigned URL into `headers`, replacing those with the
    /// same names. Otherwise, Object Lock settings or metadata in the URL would be ignored.
    pub(crate) fn apply_query_headers(&self, headers: &mut HeaderMap) {
        if let Self::Request(signature) = self {
            headers.extend(signature.query_headers.clone());
        }
    }

    /// Returns the `x-amz-*` headers that the list of signed headers may omit. They include those that
    /// [`Self::apply_query_headers`] adds, which are signed as part of the query.
    pub(crate) fn unlisted_headers(&self) -> Vec<String> {
        let mut names = Vec::from(UNSIGNED_HEADERS.map(String::from));
        if let Self::Request(signature) = self {
            names.extend(signature.query_headers.keys().map(HeaderName::to_string));
        }
        names
    }

    /// Checks that `s3s` verified the signature that this parser found, and that it authorizes the
    /// operation that `s3s` selected.
    pub(crate) fn check_verified(&self, access_key_id: &str, operation: &str) -> S3Result<()> {
        let is_form_operation = operation == "PostObject";
        let is_consistent = match self {
            Self::Absent => false,
            Self::Form => is_form_operation,
            Self::Request(signature) => {
                signature.access_key_id == access_key_id && !is_form_operation
            }
        };
        if !is_consistent {
            return Err(s3_error!(
                AccessDenied,
                "the signature of the request is ambiguous; sign it with Signature Version 4"
            ));
        }
        if self.is_version_2() && !SIGNATURE_V2_OPERATIONS.contains(&operation) {
            return Err(s3_error!(
                AccessDenied,
                "{operation} requires Signature Version 4 ({ALGORITHM_V4})"
            ));
        }
        Ok(())
    }
}

/// Parses `AWS4-HMAC-SHA256 Credential=..., SignedHeaders=..., Signature=...`.
fn parse_header_v4(authorization: &str, headers: &HeaderMap) -> S3Result<RequestSignature> {
    let malformed = || {
        s3_error!(
            AuthorizationHeaderMalformed,
            "the Authorization header must have the form `{ALGORITHM_V4} \
             Credential=ID/DATE/REGION/s3/aws4_request, SignedHeaders=LIST, Signature=HEX`"
        )
    };
    let fields = authorization
        .strip_prefix(ALGORITHM_V4)
        .and_then(|rest| rest.strip_prefix(' '))
        .ok_or_else(malformed)?;
    let fields: Vec<&str> = fields.split(',').map(str::trim_ascii_start).collect();
    let [credential, signed_headers, signature] = fields[..] else {
        return Err(malformed());
    };
    let credential = credential
        .strip_prefix("Credential=")
        .ok_or_else(malformed)?;
    let signature = signature.strip_prefix("Signature=").ok_or_else(malformed)?;
    let access_key_id = access_key_id_v4(credential).ok_or_else(malformed)?;
    let signed_headers = signed_headers
        .strip_prefix("SignedHeaders=")
        .ok_or_else(malformed)?;
    check_signed_headers(signed_headers, headers, &HeaderMap::new())?;
    let signed_at = header(headers, "x-amz-date")?
        .and_then(parse_date_v4)
        .ok_or_else(invalid_date)?;
    Ok(RequestSignature {
        access_key_id,
        version: Version::V4(Box::new(FieldsV4 {
            credential: credential.to_owned(),
            signed_headers: signed_headers.to_owned(),
            signature: signature.to_owned(),
            is_presigned: false,
        })),
        validity: Validity::Header { signed_at },
        query_headers: HeaderMap::new(),
    })
}

fn parse_query_v4(query: &Query, headers: &HeaderMap) -> S3Result<RequestSignature> {
    required_parameter(query, "X-Amz-Algorithm", |text| {
        (text == ALGORITHM_V4).then_some(())
    })?;
    let signature = required_parameter(query, "X-Amz-Signature", Some)?;
    let signed_at = required_parameter(query, "X-Amz-Date", parse_date_v4)?;
    let lifetime_ms = required_parameter(query, "X-Amz-Expires", parse_seconds)?;
    if lifetime_ms > PRESIGNED_LIFETIME_MS_MAX {
        return Err(lifetime_too_long());
    }
    let query_headers = query_headers(query)?;
    let signed_headers = required_parameter(query, "X-Amz-SignedHeaders", Some)?;
    check_signed_headers(signed_headers, headers, &query_headers)?;
    Ok(RequestSignature {
        access_key_id: required_parameter(query, "X-Amz-Credential", access_key_id_v4)?,
        version: Version::V4(Box::new(FieldsV4 {
            credential: required_parameter(query, "X-Amz-Credential", Some)?.to_owned(),
            signed_headers: signed_headers.to_owned(),
            signature: signature.to_owned(),
            is_presigned: true,
        })),
        validity: Validity::Presigned {
            expires_at: signed_at + lifetime_ms,
        },
        query_headers,
    })
}

/// Parses `ID:SIGNATURE`. This version always signs all `x-amz-*` headers.
fn parse_header_v2(
    credential: &str,
    query: &Query,
    headers: &HeaderMap,
) -> S3Result<RequestSignature> {
    check_query_v2(query)?;
    let (access_key_id, _) = credential.split_once(':').ok_or_else(|| {
        s3_error!(
            InvalidArgument,
            "the Authorization header must have the form `AWS ID:SIGNATURE`"
        )
    })?;
    let date = header(headers, "x-amz-date")?.or(header(headers, "date")?);
    let date = date.unwrap_or_default().replace("+0000", "GMT");
    let date = Timestamp::parse(TimestampFormat::HttpDate, &date).map_err(|_| invalid_date())?;
    Ok(RequestSignature {
        access_key_id: access_key_id.to_owned(),
        version: Version::V2,
        validity: Validity::Header {
            signed_at: millis(&date),
        },
        query_headers: HeaderMap::new(),
    })
}

fn parse_query_v2(query: &Query) -> S3Result<RequestSignature> {
    check_query_v2(query)?;
    required_parameter(query, "Signature", Some)?;
    Ok(RequestSignature {
        access_key_id: required_parameter(query, "AWSAccessKeyId", Some)?.to_owned(),
        version: Version::V2,
        validity: Validity::Presigned {
            expires_at: required_parameter(query, "Expires", parse_seconds)?,
        },
        query_headers: query_headers(query)?,
    })
}

/// Version 2 signs some query parameters in decoded form. `partNumber=1%26uploadId%3Dx` therefore
/// has the same signature as `partNumber=1&uploadId=x`, but selects PutObject instead of
/// UploadPart.
fn check_query_v2(query: &Query) -> S3Result<()> {
    let is_signed = |name: &str| {
        matches!(name, "partNumber" | "uploadId" | "versionId") || name.starts_with("response-")
    };
    if query
        .iter()
        .any(|(name, value)| is_signed(name) && value.contains('&'))
    {
        return Err(s3_error!(
            AccessDenied,
            "a query parameter that contains `&` requires Signature Version 4 ({ALGORITHM_V4})"
        ));
    }
    Ok(())
}

/// Returns the ID in `ID/DATE/REGION/s3/aws4_request`.
fn access_key_id_v4(credential: &str) -> Option<String> {
    match credential.split('/').collect::<Vec<_>>()[..] {
        [id, _date, _region, "s3", "aws4_request"] => Some(id.to_owned()),
        _ => None,
    }
}

/// Parses `YYYYMMDDTHHMMSSZ`, and returns milliseconds since the Unix epoch.
fn parse_date_v4(text: &str) -> Option<u64> {
    let (date, time) = text.strip_suffix('Z')?.split_once('T')?;
    if date.len() != 8 || time.len() != 6 || !is_decimal(date) || !is_decimal(time) {
        return None;
    }
    let date = format!("{}-{}-{}", &date[..4], &date[4..6], &date[6..]);
    let time = format!("{}:{}:{}", &time[..2], &time[2..4], &time[4..]);
    let timestamp = Timestamp::parse(TimestampFormat::DateTime, &format!("{date}T{time}Z"));
    timestamp.ok().as_ref().map(millis)
}

/// Parses a number of seconds, and returns milliseconds.
fn parse_seconds(text: &str) -> Option<u64> {
    let seconds: u64 = text.parse().ok().filter(|_| is_decimal(text))?;
    Some(seconds.saturating_mul(1_000))
}

fn is_decimal(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns true for every media type that `s3s` treats as a form.
fn is_form_data(content_type: Option<&str>) -> bool {
    let content_type = content_type.unwrap_or_default().to_ascii_lowercase();
    content_type.trim_start().starts_with("multipart/form-data")
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> S3Result<Option<&'a str>> {
    single_header(headers, name).map_err(invalid_header)
}

fn check_headers(headers: &HeaderMap) -> S3Result<()> {
    for name in headers.keys().map(HeaderName::as_str) {
        if LIST_HEADER_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
        {
            check_utf8(headers, name)?;
        } else if name.starts_with("x-amz-") || SIGNIFICANT_HEADERS.contains(&name) {
            header(headers, name)?;
        }
    }
    Ok(())
}

/// `s3s` omits values that are not UTF-8 from the signed text, so anyone could add one.
fn check_utf8(headers: &HeaderMap, name: &str) -> S3Result<()> {
    let is_utf8 = |value: &HeaderValue| std::str::from_utf8(value.as_bytes()).is_ok();
    if headers.get_all(name).iter().all(is_utf8) {
        return Ok(());
    }
    Err(invalid_header(HeaderError::malformed(name, "UTF-8 text")))
}

/// Checks the list of signed headers of Signature Version 4.
///
/// Names are compared exactly. `s3s` omits a name that it does not find from the signed text, so
/// anyone could add `X-Amz-Copy-Source` in this spelling to the list.
fn check_signed_headers(
    list: &str,
    headers: &HeaderMap,
    query_headers: &HeaderMap,
) -> S3Result<()> {
    let is_listed = |name: &str| list.split(';').any(|listed| listed == name);
    // The host can select the bucket.
    if !is_listed("host") {
        return Err(unsigned_header("host"));
    }
    for name in headers.keys().map(HeaderName::as_str) {
        if is_listed(name) {
            check_utf8(headers, name)?;
        }
    }
    check_coverage(headers, |name| {
        is_listed(name) || query_headers.contains_key(name)
    })
}

/// Denies a request that has `x-amz-*` headers that its signature does not cover. Otherwise, a
/// client with a presigned upload URL could add `x-amz-copy-source` and copy any object that the
/// signer can read.
///
/// `x-amz-content-sha256` is exempt. A signature in the `Authorization` header always covers it,
/// and in other requests it can only cause the content to be rejected. `x-amz-user-agent`, which
/// browser SDKs add after signing, has no effect on the operation.
fn check_coverage(headers: &HeaderMap, is_signed: impl Fn(&str) -> bool) -> S3Result<()> {
    for name in headers.keys().map(HeaderName::as_str) {
        let is_exempt = UNSIGNED_HEADERS.contains(&name);
        if name.starts_with("x-amz-") && !is_exempt && !is_signed(name) {
            return Err(unsigned_header(name));
        }
    }
    Ok(())
}

fn parse_query(uri: &Uri) -> S3Result<Query> {
    let mut query = Query::new();
    let text = uri.query().unwrap_or_default();
    for (name, value) in form_urlencoded::parse(text.as_bytes()).into_owned() {
        if query.len() == QUERY_PARAMETERS_MAX {
            return Err(s3_error!(
                InvalidArgument,
                "the request has more than {QUERY_PARAMETERS_MAX} query parameters"
            ));
        }
        if query.insert(name, value).is_some() {
            return Err(repeated_parameter());
        }
    }
    Ok(query)
}

fn required_parameter<'a, T>(
    query: &'a Query,
    name: &str,
    parse: impl FnOnce(&'a str) -> Option<T>,
) -> S3Result<T> {
    let value = query.get(name).and_then(|value| parse(value.as_str()));
    value.ok_or_else(|| {
        s3_error!(
            AccessDenied,
            "the {name} parameter of the presigned URL is missing or malformed"
        )
    })
}

/// Returns the `x-amz-*` headers that a presigned URL carries in its query.
fn query_headers(query: &Query) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in query {
        let name = name.to_ascii_lowercase();
        let is_signing_parameter = SIGNING_PARAMETER_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix));
        // Some SDKs add the checksum of empty content when they do not know the content.
        let is_placeholder = Algorithm::from_header_name(&name)
            .is_some_and(|algorithm| algorithm.verifies(&[], value.as_bytes()));
        if !name.starts_with("x-amz-") || is_signing_parameter || is_placeholder {
            continue;
        }
        let name = name.parse::<HeaderName>().ok();
        let value = HeaderValue::from_bytes(value.as_bytes()).ok();
        let (name, value) = name.zip(value).ok_or_else(|| {
            s3_error!(
                InvalidArgument,
                "an x-amz-* query parameter contains characters that are not valid in a header"
            )
        })?;
        if headers.insert(name, value).is_some() {
            return Err(repeated_parameter());
        }
    }
    Ok(headers)
}

fn invalid_header(error: HeaderError) -> S3Error {
    s3_error!(InvalidArgument, "{error}")
}

fn unsigned_header(name: &str) -> S3Error {
    s3_error!(
        AccessDenied,
        "the {name} header is not signed; include it in the signed headers"
    )
}

fn repeated_parameter() -> S3Error {
    s3_error!(
        InvalidArgument,
        "the request repeats a query parameter; send each parameter only once"
    )
}

fn invalid_date() -> S3Error {
    s3_error!(
        AccessDenied,
        "a signed request requires a valid Date or x-amz-date header"
    )
}

fn lifetime_too_long() -> S3Error {
    s3_error!(
        AccessDenied,
        "a presigned URL can be valid for at most seven days (604800 seconds); create a new URL \
         with a shorter expiry"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    type Header<'a> = (&'static str, &'a [u8]);

    const PRESIGNED_V4: &str = "/b/k?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Date=19700101T000000Z&\
                                X-Amz-Credential=id/19700101/r/s3/aws4_request&X-Amz-Expires=600&\
                                X-Amz-SignedHeaders=host%3Bx-amz-meta-a&X-Amz-Signature=00";
    const PRESIGNED_V2: &str = "/b/k?AWSAccessKeyId=id&Expires=600&Signature=0";
    const DATE_V2: Header = ("date", b"Thu, 01 Jan 1970 00:00:00 GMT");
    const DATE_V4: Header = ("x-amz-date", b"19700101T000000Z");
    const AUTHORIZATION_V2: Header = ("authorization", b"AWS id:0");
    const COPY: Header = ("x-amz-copy-source", b"secret/object");
    const FORM: Header = ("content-type", b"Multipart/Form-Data; boundary=b");

    fn header_map(pairs: &[Header]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_bytes(value).expect("a value"));
        }
        headers
    }

    fn parse(uri: &str, headers: &[Header]) -> S3Result<Signature> {
        let uri = uri.parse().expect("a URI");
        Signature::parse(&Method::POST, &uri, &header_map(headers))
    }

    fn is_valid_at(uri: &str, headers: &[Header], now_s: u64) -> bool {
        parse(uri, headers).is_ok_and(|signature| signature.check_time(now_s * 1_000).is_ok())
    }

    fn authorization_v4(signed_headers: &str) -> String {
        format!(
            "{ALGORITHM_V4} Credential=id/19700101/r/s3/aws4_request, \
             SignedHeaders={signed_headers}, Signature=00"
        )
    }

    /// The holder of an upload URL, or of a captured request, adds a header that copies an object.
    #[test]
    fn unsigned_amz_header_is_denied() {
        assert!(parse(PRESIGNED_V4, &[("x-amz-meta-a", b"1")]).is_ok());
        assert!(parse(PRESIGNED_V4, &[COPY]).is_err());
        assert!(parse("/b", &[FORM]).is_ok());
        assert!(parse("/b", &[FORM, COPY]).is_err());
        let is_accepted = |signed_headers| {
            let authorization = authorization_v4(signed_headers);
            let authorization = ("authorization", authorization.as_bytes());
            parse("/b/k", &[authorization, DATE_V4, COPY]).is_ok()
        };
        assert!(is_accepted("host;x-amz-copy-source;x-amz-date"));
        for list in [
            "host;x-amz-date",
            "host;X-Amz-Copy-Source;x-amz-date",
            "host;x-amz-date; x-amz-copy-source",
            "x-amz-copy-source;x-amz-date",
            "host;x-amz-copy-source;x-amz-date, SignedHeaders=host",
        ] {
            assert!(!is_accepted(list), "{list}");
        }
    }

    /// A client repeats a header or makes it unreadable, so that two parsers read different values.
    #[test]
    fn ambiguous_header_is_rejected() {
        assert!(parse("/b/k", &[AUTHORIZATION_V2, DATE_V2]).is_ok());
        for extra in [
            &[("authorization", &b"\xff"[..])][..],
            &[DATE_V2],
            &[COPY, COPY],
            &[("host", b"a"), ("host", b"b")],
            &[("x-amz-copy-source", b"\xff")],
            &[("x-amz-meta-a", b"\xff")],
        ] {
            let headers = [extra, &[AUTHORIZATION_V2, DATE_V2]].concat();
            assert!(parse("/b/k", &headers).is_err(), "{extra:?}");
        }
        let list = ("x-amz-object-attributes", &b"ETag"[..]);
        assert!(parse("/b/k", &[AUTHORIZATION_V2, DATE_V2, list, list]).is_ok());
    }

    /// A client hides a signed query parameter by repeating it or by merging it with another one.
    #[test]
    fn ambiguous_query_is_rejected() {
        assert!(parse(&format!("{PRESIGNED_V2}&partNumber=1&uploadId=x"), &[]).is_ok());
        for extra in [
            "versionId=1&version%49d=2",
            "Expires=700",
            "x-amz-tagging=a&X-Amz-Tagging=b",
            "x-amz-tagging=%0A",
            "partNumber=1%26uploadId%3Dx",
        ] {
            let uri = format!("{PRESIGNED_V2}&{extra}");
            assert!(parse(&uri, &[]).is_err(), "{extra}");
        }
    }

    #[test]
    fn request_with_two_signatures_is_rejected() {
        let both_queries = format!("{PRESIGNED_V4}&AWSAccessKeyId=id&Expires=600&Signature=0");
        for (uri, headers) in [
            (PRESIGNED_V4, &[AUTHORIZATION_V2, DATE_V2][..]),
            (PRESIGNED_V2, &[AUTHORIZATION_V2, DATE_V2]),
            (PRESIGNED_V4, &[FORM]),
            ("/b", &[AUTHORIZATION_V2, DATE_V2, FORM]),
            (&both_queries, &[]),
        ] {
            assert!(parse(uri, headers).is_err(), "{uri} {headers:?}");
        }
    }

    #[test]
    fn signature_expires() {
        let authorization = authorization_v4("host;x-amz-date");
        let header_v4 = [("authorization", authorization.as_bytes()), DATE_V4];
        for (uri, headers, last_valid_s) in [
            (PRESIGNED_V4, &[][..], 600),
            (PRESIGNED_V2, &[], 600),
            ("/b/k", &[AUTHORIZATION_V2, DATE_V2], 900),
            ("/b/k", &header_v4, 900),
        ] {
            assert!(is_valid_at(uri, headers, last_valid_s), "{uri}");
            assert!(!is_valid_at(uri, headers, last_valid_s + 1), "{uri}");
        }
    }

    /// The holder of an access key creates a URL that gives access for a hundred years.
    #[test]
    fn presigned_url_lasts_at_most_seven_days() {
        for uri in [PRESIGNED_V4, PRESIGNED_V2] {
            let with_lifetime = |seconds| uri.replace("Expires=600", &format!("Expires={seconds}"));
            assert!(is_valid_at(&with_lifetime(604_800_u64), &[], 0));
            assert!(!is_valid_at(&with_lifetime(3_153_600_000), &[], 0));
        }
        assert!(parse(&PRESIGNED_V4.replace("=600", "=604801"), &[]).is_err());
    }

    #[test]
    fn query_header_replaces_request_header() {
        let sent = [("x-amz-tagging", &b"c=d"[..])];
        let signature = parse(&format!("{PRESIGNED_V4}&x-amz-tagging=a%3Db"), &sent);
        let mut headers = header_map(&sent);
        signature
            .expect("a valid request")
            .apply_query_headers(&mut headers);
        assert_eq!(Vec::from_iter(headers.values()), ["a=b"]);
    }

    #[test]
    fn signature_v2_is_limited_to_listed_operations() {
        let signature = parse(PRESIGNED_V2, &[]).expect("a valid request");
        assert!(signature.check_verified("id", "PutObject").is_ok());
        assert!(
            signature
                .check_verified("id", "PutObjectLegalHold")
                .is_err()
        );
    }
}
