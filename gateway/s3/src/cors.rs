//! Cross-origin resource sharing (`SPEC: Fetch Standard, "CORS protocol"`).
//!
//! A preflight request is not signed. If its URL is presigned, the bucket is looked up in the
//! tenant of that access key. Otherwise it is looked up in the tenant of the gateway.

use axum::{extract::Request, response::Response};
use http::{HeaderMap, HeaderValue, Method, header};
use pacsvault_client::Client;
use pacsvault_model::ids::{BucketName, ObjectScope, Tenant};
use s3s::{S3Result, dto, s3_error};

use crate::{
    auth::{AccessKeyCache, query_parameter},
    bucket_records::{self, setting},
    context::RequestContext,
    error::{IntoS3Result, custom_error},
    host::Domains,
};

/// The name of the bucket setting that stores the CORS configuration.
const CORS_SETTING: &str = "cors";
/// The maximum number of CORS rules on a bucket, as in Amazon S3.
const RULES_MAX: usize = 100;
const METHODS: [&str; 5] = ["GET", "PUT", "POST", "DELETE", "HEAD"];

/// The parts of a cross-origin request that CORS rules are matched against.
pub struct CorsRequest {
    bucket: BucketName,
    access_key_id: Option<String>,
    origin: String,
    method: String,
    /// The lowercase header names in `Access-Control-Request-Headers`.
    headers: Vec<String>,
}

/// Returns whether `text` matches `pattern`, in which a single `*` matches any sequence of
/// characters.
fn matches_wildcard(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => text
            .strip_prefix(start)
            .is_some_and(|rest| rest.ends_with(end)),
        None => pattern == text,
    }
}

impl CorsRequest {
    /// Returns `None` unless `request` is a cross-origin request for a bucket.
    pub(super) fn from_request(request: &Request, domains: &Domains) -> Option<Self> {
        let header_text = |name| {
            request
                .headers()
                .get(name)
                .and_then(|value: &HeaderValue| value.to_str().ok())
        };
        let origin = header_text(header::ORIGIN)?.to_owned();
        let uri = request.uri();
        let bucket = header_text(header::HOST)
            .and_then(|host| domains.bucket(host))
            .or_else(|| uri.path().split('/').nth(1))?;
        let actual_method = Some(request.method())
            .filter(|method| *method != Method::OPTIONS)
            .map(Method::as_str);
        let method = header_text(header::ACCESS_CONTROL_REQUEST_METHOD)
            .or(actual_method)?
            .to_owned();
        let requested_headers = header_text(header::ACCESS_CONTROL_REQUEST_HEADERS)
            .unwrap_or_default()
            .split(',');
        let headers = requested_headers
            .map(|name| name.trim().to_lowercase())
            .filter(|name| !name.is_empty())
            .collect();
        let credential = query_parameter(uri, "X-Amz-Credential")
            .or_else(|| query_parameter(uri, "AWSAccessKeyId"));
        let access_key_id =
            credential.and_then(|credential| credential.split('/').next().map(str::to_owned));
        Some(Self {
            bucket: bucket.parse().ok()?,
            access_key_id,
            origin,
            method,
            headers,
        })
    }

    /// Returns the CORS response headers of the first rule that allows this request, or `None` if
    /// no rule does. `tenant` is the tenant of the access key, if the request has been
    /// authenticated.
    pub(super) async fn response_headers(
        &self,
        client: &Client,
        access_keys: &AccessKeyCache,
        tenant: Option<&Tenant>,
    ) -> S3Result<Option<HeaderMap>> {
        let tenant = match (tenant, &self.access_key_id) {
            (Some(tenant), _) => tenant.clone(),
            (None, Some(id)) => access_keys.find(id).await?.tenant.clone(),
            (None, None) => client.config().tenant.clone(),
        };
        let bucket = client
            .buckets()
            .get(&ObjectScope::for_bucket(&tenant, self.bucket.clone()))
            .await
            .into_s3()?;
        let configuration: Option<dto::CORSConfiguration> =
            setting(&bucket.unwrap_or_default(), CORS_SETTING)?;
        Ok(configuration
            .unwrap_or_default()
            .cors_rules
            .iter()
            .find_map(|rule| self.apply_rule(rule)))
    }

    /// Returns the response headers of `rule`, or `None` if the rule does not allow this request.
    fn apply_rule(&self, rule: &dto::CORSRule) -> Option<HeaderMap> {
        let origin = rule
            .allowed_origins
            .iter()
            .find(|pattern| matches_wildcard(pattern, &self.origin))?;
        let is_header_allowed = |name: &String| {
            rule.allowed_headers
                .iter()
                .flatten()
                .any(|pattern| matches_wildcard(&pattern.to_lowercase(), name))
        };
        if !rule.allowed_methods.contains(&self.method)
            || !self.headers.iter().all(is_header_allowed)
        {
            return None;
        }
        let allows_any_origin = origin == "*";
        let headers = [
            (
                header::ACCESS_CONTROL_ALLOW_ORIGIN,
                if allows_any_origin {
                    origin
                } else {
                    &self.origin
                }
                .clone(),
            ),
            (
                header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
                if allows_any_origin { "" } else { "true" }.to_owned(),
            ),
            (
                header::ACCESS_CONTROL_ALLOW_METHODS,
                rule.allowed_methods.join(", "),
            ),
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                self.headers.join(", "),
            ),
            (
                header::ACCESS_CONTROL_EXPOSE_HEADERS,
                rule.expose_headers.clone().unwrap_or_default().join(", "),
            ),
            (
                header::ACCESS_CONTROL_MAX_AGE,
                rule.max_age_seconds
                    .map(|seconds| seconds.to_string())
                    .unwrap_or_default(),
            ),
            (
                header::VARY,
                "Origin, Access-Control-Request-Headers, Access-Control-Request-Method".to_owned(),
            ),
        ];
        let non_empty = headers.into_iter().filter(|(_, value)| !value.is_empty());
        Some(
            non_empty
                .filter_map(|(name, value)| Some((name, HeaderValue::try_from(value).ok()?)))
                .collect(),
        )
    }
}

/// Handles an OPTIONS request.
pub(super) async fn preflight(
    client: &Client,
    access_keys: &AccessKeyCache,
    request: Option<CorsRequest>,
) -> S3Result<Response> {
    let bad_request = || {
        custom_error(
            "BadRequest",
            http::StatusCode::BAD_REQUEST,
            "a CORS preflight request requires a bucket and the Origin and \
             Access-Control-Request-Method headers",
        )
    };
    let forbidden = || {
        custom_error(
            "AccessForbidden",
            http::StatusCode::FORBIDDEN,
            "the bucket's CORS configuration does not allow this request",
        )
    };
    let mut response = Response::default();
    *response.headers_mut() = request
        .ok_or_else(bad_request)?
        .response_headers(client, access_keys, None)
        .await?
        .ok_or_else(forbidden)?;
    Ok(response)
}

pub async fn get_bucket_cors(
    context: &RequestContext,
    input: dto::GetBucketCorsInput,
) -> S3Result<dto::GetBucketCorsOutput> {
    let configuration: Option<dto::CORSConfiguration> = setting(
        &bucket_records::get(context, &input.bucket).await?,
        CORS_SETTING,
    )?;
    Ok(dto::GetBucketCorsOutput {
        cors_rules: Some(
            configuration
                .ok_or_else(|| s3_error!(NoSuchCORSConfiguration))?
                .cors_rules,
        ),
    })
}

pub async fn put_bucket_cors(
    context: &RequestContext,
    input: dto::PutBucketCorsInput,
) -> S3Result<dto::PutBucketCorsOutput> {
    let rules = &input.cors_configuration.cors_rules;
    let is_valid = |rule: &dto::CORSRule| {
        let mut patterns = rule
            .allowed_origins
            .iter()
            .chain(rule.allowed_headers.iter().flatten());
        patterns.all(|pattern| pattern.matches('*').count() <= 1)
            && rule
                .allowed_methods
                .iter()
                .all(|method| METHODS.contains(&method.as_str()))
    };
    if !(1..=RULES_MAX).contains(&rules.len()) || !rules.iter().all(is_valid) {
        let methods = METHODS.join(", ");
        return Err(s3_error!(
            InvalidRequest,
            "a CORS configuration must have 1 to {RULES_MAX} rules, allow only the methods \
             {methods}, and use at most one * in each origin or header"
        ));
    }
    bucket_records::put_setting(
        context,
        &input.bucket,
        CORS_SETTING,
        Some(&input.cors_configuration),
    )
    .await
    .map(|()| Default::default())
}

pub async fn delete_bucket_cors(
    context: &RequestContext,
    input: dto::DeleteBucketCorsInput,
) -> S3Result<dto::DeleteBucketCorsOutput> {
    bucket_records::put_setting::<dto::CORSConfiguration>(
        context,
        &input.bucket,
        CORS_SETTING,
        None,
    )
    .await
    .map(|()| Default::default())
}
