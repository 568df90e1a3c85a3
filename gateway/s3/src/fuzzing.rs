//! The entry points through which `tests/fuzz` reaches the private parsers of S3 requests. Each
//! returns whether the input was accepted.

use std::io;

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use futures::stream;
use http::{Method, Request, StatusCode};
use s3s::{
    S3, S3Result,
    access::{S3Access, S3AccessContext},
    auth::SimpleAuth,
    dto,
    service::S3ServiceBuilder,
    xml,
};

use crate::{
    chunked, compat,
    host::Domains,
    lifecycle::{self, have_days_passed},
    object_lock,
    signature::Signature,
    tags,
};

/// Allows every request and implements no operation, so that a request ends after it is parsed.
struct ParseOnly;

impl S3 for ParseOnly {}

#[async_trait::async_trait]
impl S3Access for ParseOnly {
    async fn check(&self, _: &mut S3AccessContext<'_>) -> S3Result<()> {
        Ok(())
    }
}

fn with_streamed_body(request: Request<Vec<Bytes>>) -> Request<Body> {
    request.map(|pieces| Body::from_stream(stream::iter(pieces.into_iter().map(io::Result::Ok))))
}

/// Parses the credential, the URL, the headers and the form of a request.
pub async fn request(request: Request<Vec<Bytes>>) -> bool {
    let is_signature_valid =
        Signature::parse(request.method(), request.uri(), request.headers()).is_ok();
    if let Some(value) = request.headers().get("x-amz-tagging") {
        let _ = tags::parse_tags(&String::from_utf8_lossy(value.as_bytes()));
    }
    let mut request = with_streamed_body(request);
    if request.method() == Method::POST {
        request = match compat::with_file_name(request).await {
            Ok(request) => request,
            Err(_) => return false,
        };
    }
    let mut builder = S3ServiceBuilder::new(ParseOnly);
    builder.set_auth(SimpleAuth::from_single("KEY", "secret"));
    builder.set_access(ParseOnly);
    let mut config = pacsvault_model::config::ClusterConfig::default();
    config.s3.domains.push("s3.example".to_owned());
    builder.set_host(Domains(tokio::sync::watch::channel(config.into()).1));
    let service = builder.build();
    let response = service.call(request.map(s3s::Body::http_body_unsync)).await;
    is_signature_valid
        || response.is_ok_and(|response| response.status() == StatusCode::NOT_IMPLEMENTED)
}

/// Validates the framing of an `aws-chunked` body.
pub async fn chunked_body(request: Request<Vec<Bytes>>) -> bool {
    let request = chunked::with_validated_framing(with_streamed_body(request));
    to_bytes(request.into_body(), usize::MAX).await.is_ok()
}

fn parse_xml<T: for<'a> xml::Deserialize<'a>>(input: &[u8]) -> Option<T> {
    T::deserialize(&mut xml::Deserializer::new(input)).ok()
}

/// Parses and validates an XML request body.
pub fn xml_document(input: &[u8]) -> bool {
    if let Some(configuration) = parse_xml::<dto::BucketLifecycleConfiguration>(input) {
        return configuration.rules.iter().all(|rule| {
            let days = rule.expiration.as_ref().and_then(|when| when.days);
            lifecycle::validate_rule(rule).is_ok() && !have_days_passed(days, 1, 0)
        });
    }
    if let Some(retention) = parse_xml::<dto::ObjectLockRetention>(input) {
        let mode = retention.mode.as_ref().map(|mode| mode.as_str());
        return object_lock::parse_retention(mode, retention.retain_until_date.as_ref(), 0).is_ok();
    }
    if let Some(tagging) = parse_xml::<dto::Tagging>(input) {
        return tags::validate_tags(tagging.tag_set.iter().map(tags::key_and_value), 10).is_ok();
    }
    parse_xml::<dto::Delete>(input).is_some()
        || parse_xml::<dto::CompletedMultipartUpload>(input).is_some()
        || parse_xml::<dto::CORSConfiguration>(input).is_some()
}
