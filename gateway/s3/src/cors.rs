//! Cross-origin resource sharing (`SPEC: Fetch Standard, "CORS protocol"`).
//!
//! A preflight request is not signed. If its URL is presigned, the bucket is looked up in the tenant of that access
//! key. Otherwise it is looked up in the tenant of the gateway.

use axum::{extract::Request, response::Response};
use http::{HeaderMap, HeaderValue, Method, header};
use pacsvault_client::Client;
use pacsvault_model::ids::{BucketName, Extent, Tenant};
use s3s::{S3Result, dto, s3_error};

use crate::{
    auth::{AccessKeyCache, query},
    bucket_records::{self, setting},
    context::RequestContext,
    error::{IntoS3Result, custom_error},
    host::Domains,
};

const CORS: &str = "cors";
/// Most rules of a bucket: that of S3.
const RULES_MAX: usize = 100;
const METHODS: [&str; 5] = ["GET", "PUT", "POST", "DELETE", "HEAD"];

/// What a page asks for.
pub struct CorsRequest {
    bucket: BucketName,
    key_pair: Option<String>,
    origin: String,
    method: String,
    /// Those that a preflight names, in small letters.
    headers: Vec<String>,
}

/// Whether `text` is what `pattern` says, in which one `*` stands for anything.
fn matches(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == text,
    }
}

impl CorsRequest {
    /// `None` unless a page asks, and about a bucket.
    pub(super) fn of(request: &Request, domains: &Domains) -> Option<Self> {
        let text = |name| request.headers().get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let (origin, uri) = (text(header::ORIGIN)?.to_owned(), request.uri());
        let bucket =
            text(header::HOST).and_then(|host| domains.bucket(host)).or_else(|| uri.path().split('/').nth(1))?;
        let own = Some(request.method()).filter(|method| *method != Method::OPTIONS).map(Method::as_str);
        let method = text(header::ACCESS_CONTROL_REQUEST_METHOD).or(own)?.to_owned();
        let named = text(header::ACCESS_CONTROL_REQUEST_HEADERS).unwrap_or_default().split(',');
        let headers = named.map(|name| name.trim().to_lowercase()).filter(|name| !name.is_empty()).collect();
        let credential = query(uri, "X-Amz-Credential").or_else(|| query(uri, "AWSAccessKeyId"));
        let key_pair = credential.and_then(|credential| credential.split('/').next().map(str::to_owned));
        Some(Self { bucket: bucket.parse().ok()?, key_pair, origin, method, headers })
    }

    /// The headers that allow it; `None` when no rule does. `tenant`: that of the signature, if one was checked.
    pub(super) async fn allowed(
        &self,
        client: &Client,
        access_keys: &AccessKeyCache,
        tenant: Option<&Tenant>,
    ) -> S3Result<Option<HeaderMap>> {
        let tenant = match (tenant, &self.key_pair) {
            (Some(tenant), _) => tenant.clone(),
            (None, Some(id)) => access_keys.find(id).await?.tenant.clone(),
            (None, None) => client.config().tenant.clone(),
        };
        let bucket = client.buckets().get(&Extent::of_bucket(&tenant, self.bucket.clone())).await.into_s3()?;
        let all: Option<dto::CORSConfiguration> = setting(&bucket.unwrap_or_default(), CORS)?;
        Ok(all.unwrap_or_default().cors_rules.iter().find_map(|rule| self.by(rule)))
    }

    fn by(&self, rule: &dto::CORSRule) -> Option<HeaderMap> {
        let origin = rule.allowed_origins.iter().find(|pattern| matches(pattern, &self.origin))?;
        let may_send =
            |name: &String| rule.allowed_headers.iter().flatten().any(|it| matches(&it.to_lowercase(), name));
        if !rule.allowed_methods.contains(&self.method) || !self.headers.iter().all(may_send) {
            return None;
        }
        let is_anybody = origin == "*";
        let headers = [
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, if is_anybody { origin } else { &self.origin }.clone()),
            (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, if is_anybody { "" } else { "true" }.to_owned()),
            (header::ACCESS_CONTROL_ALLOW_METHODS, rule.allowed_methods.join(", ")),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, self.headers.join(", ")),
            (header::ACCESS_CONTROL_EXPOSE_HEADERS, rule.expose_headers.clone().unwrap_or_default().join(", ")),
            (header::ACCESS_CONTROL_MAX_AGE, rule.max_age_seconds.map(|it| it.to_string()).unwrap_or_default()),
            (header::VARY, "Origin, Access-Control-Request-Headers, Access-Control-Request-Method".to_owned()),
        ];
        let said = headers.into_iter().filter(|(_, value)| !value.is_empty());
        Some(said.filter_map(|(name, value)| Some((name, HeaderValue::try_from(value).ok()?))).collect())
    }
}

/// Answers an OPTIONS.
pub(super) async fn preflight(
    client: &Client,
    access_keys: &AccessKeyCache,
    asked: Option<CorsRequest>,
) -> S3Result<Response> {
    let lacking = || {
        custom_error(
            "BadRequest",
            http::StatusCode::BAD_REQUEST,
            "a CORS preflight request requires a bucket and the Origin and Access-Control-Request-Method headers",
        )
    };
    let refused = || {
        custom_error(
            "AccessForbidden",
            http::StatusCode::FORBIDDEN,
            "the bucket's CORS configuration does not allow this request",
        )
    };
    let mut response = Response::default();
    *response.headers_mut() =
        asked.ok_or_else(lacking)?.allowed(client, access_keys, None).await?.ok_or_else(refused)?;
    Ok(response)
}

pub async fn get_bucket_cors(
    context: &RequestContext,
    input: dto::GetBucketCorsInput,
) -> S3Result<dto::GetBucketCorsOutput> {
    let all: Option<dto::CORSConfiguration> = setting(&bucket_records::get(context, &input.bucket).await?, CORS)?;
    Ok(dto::GetBucketCorsOutput { cors_rules: Some(all.ok_or_else(|| s3_error!(NoSuchCORSConfiguration))?.cors_rules) })
}

pub async fn put_bucket_cors(
    context: &RequestContext,
    input: dto::PutBucketCorsInput,
) -> S3Result<dto::PutBucketCorsOutput> {
    let rules = &input.cors_configuration.cors_rules;
    let is_sound = |rule: &dto::CORSRule| {
        let mut patterns = rule.allowed_origins.iter().chain(rule.allowed_headers.iter().flatten());
        patterns.all(|it| it.matches('*').count() <= 1)
            && rule.allowed_methods.iter().all(|it| METHODS.contains(&it.as_str()))
    };
    if !(1..=RULES_MAX).contains(&rules.len()) || !rules.iter().all(is_sound) {
        let methods = METHODS.join(", ");
        return Err(s3_error!(
            InvalidRequest,
            "a CORS configuration must have 1 to {RULES_MAX} rules, allow only the methods {methods}, and use at \
             most one * in each origin or header"
        ));
    }
    bucket_records::put_setting(context, &input.bucket, CORS, Some(&input.cors_configuration))
        .await
        .map(|()| Default::default())
}

pub async fn delete_bucket_cors(
    context: &RequestContext,
    input: dto::DeleteBucketCorsInput,
) -> S3Result<dto::DeleteBucketCorsOutput> {
    bucket_records::put_setting::<dto::CORSConfiguration>(context, &input.bucket, CORS, None)
        .await
        .map(|()| Default::default())
}
