//! Accepts a region name that `s3s` rejects, such as one with uppercase letters.
//!
//! The signature covers the region, and `s3s` has no hook between verifying a request and parsing it.
//! This module therefore verifies the signature of such a request, replaces the region, and signs the
//! result with the same access key (`SPEC: AWS Signature Version 4`).
//!
//! # Invariants
//!
//! - A request gets a new signature only if its own signature is valid. The new one covers the same
//!   method, path, parameters, headers, date and payload, and `s3s` verifies it like any other.
//! - Every other request keeps its signature, so `s3s` decides about it. This includes a request
//!   with signed chunks, whose signatures depend on the original one.

use std::borrow::Cow;

use aws_lc_rs::{constant_time, digest, hmac};
use http::{header, request::Parts};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use s3s::{S3Result, auth::S3Auth, region::Region};

use crate::{
    auth::{AccessKeyCache, query_parameter},
    signature::{ALGORITHM_V4, FieldsV4, Signature},
    values::hex,
};

/// The region of a new signature. No operation depends on it.
const REGION: &str = "us-east-1";
const ESCAPED_IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_QUERY.remove(b'/');

/// Replaces the region of `request` if `s3s` would reject it.
pub async fn apply(
    request: &mut Parts,
    signature: &Signature,
    access_keys: &AccessKeyCache,
) -> S3Result<()> {
    let Some((fields, id)) = signature.fields_v4().zip(signature.access_key_id()) else {
        return Ok(());
    };
    let region = fields.credential.split('/').nth(2).unwrap_or_default();
    let is_acceptable = Region::new(region.into()).is_ok();
    let has_signed_chunks = header_text(request, "x-amz-content-sha256")
        .is_some_and(|payload| payload.starts_with("STREAMING-AWS4-"));
    if is_acceptable || has_signed_chunks {
        return Ok(());
    }
    let secret = access_keys.get_secret_key(id).await?;
    if let Some(normalized) = sign_normalized(request, fields, secret.expose()) {
        *request = normalized;
    }
    Ok(())
}

fn header_text<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    request.headers.get(name)?.to_str().ok()
}

/// Returns the normalized request with a new signature, or `None` if its signature is not valid.
fn sign_normalized(request: &Parts, fields: &FieldsV4, secret: &str) -> Option<Parts> {
    let expected = compute_signature(request, fields, secret)?;
    constant_time::verify_slices_are_equal(expected.as_bytes(), fields.signature.as_bytes())
        .ok()?;
    let mut request = request.clone();
    let mut credential: Vec<&str> = fields.credential.split('/').collect();
    *credential.get_mut(2)? = REGION;
    let fields = FieldsV4 {
        credential: credential.join("/"),
        ..fields.clone()
    };
    let signature = compute_signature(&request, &fields, secret)?;
    if fields.is_presigned {
        let query = canonical_query(&request, &fields);
        let target = format!("{}?{query}&X-Amz-Signature={signature}", request.uri.path());
        request.uri = target.parse().ok()?;
    } else {
        let authorization = format!(
            "{ALGORITHM_V4} Credential={}, SignedHeaders={}, Signature={signature}",
            fields.credential, fields.signed_headers
        );
        request
            .headers
            .insert(header::AUTHORIZATION, authorization.parse().ok()?);
    }
    Some(request)
}

fn compute_signature(request: &Parts, fields: &FieldsV4, secret: &str) -> Option<String> {
    let (date, payload) = if fields.is_presigned {
        (
            query_parameter(&request.uri, "X-Amz-Date")?,
            "UNSIGNED-PAYLOAD",
        )
    } else {
        (
            header_text(request, "x-amz-date")?.to_owned(),
            header_text(request, "x-amz-content-sha256")?,
        )
    };
    let path = percent_decode_str(request.uri.path()).decode_utf8().ok()?;
    let canonical_request = format!(
        "{}\n{}\n{}\n{}\n{}\n{payload}",
        request.method,
        utf8_percent_encode(&path, ESCAPED_IN_PATH),
        canonical_query(request, fields),
        canonical_headers(request, &fields.signed_headers)?,
        fields.signed_headers
    );
    let request_digest =
        hex(digest::digest(&digest::SHA256, canonical_request.as_bytes()).as_ref());
    let (_, scope) = fields.credential.split_once('/')?;
    let string_to_sign = format!("{ALGORITHM_V4}\n{date}\n{scope}\n{request_digest}");
    let mut key = format!("AWS4{secret}").into_bytes();
    for part in scope.split('/') {
        key = hmac_sha256(&key, part);
    }
    Some(hex(&hmac_sha256(&key, &string_to_sign)))
}

fn hmac_sha256(key: &[u8], text: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

/// Returns the sorted query without the signature, and with the credential of `fields`.
fn canonical_query(request: &Parts, fields: &FieldsV4) -> String {
    let encode = |text: &str| utf8_percent_encode(text, ESCAPED_IN_QUERY).to_string();
    let mut parameters = Vec::new();
    for (name, value) in form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes())
    {
        let value = match &*name {
            "X-Amz-Signature" => continue,
            "X-Amz-Credential" => Cow::from(fields.credential.as_str()),
            _ => value,
        };
        parameters.push((encode(&name), encode(&value)));
    }
    parameters.sort();
    Vec::from_iter(
        parameters
            .iter()
            .map(|(name, value)| format!("{name}={value}")),
    )
    .join("&")
}

fn canonical_headers(request: &Parts, signed_headers: &str) -> Option<String> {
    // Without this check, an unauthenticated client could list one large header many times.
    let is_canonical = signed_headers
        .split(';')
        .is_sorted_by(|left, right| left < right)
        && !signed_headers.bytes().any(|byte| byte.is_ascii_uppercase());
    if !is_canonical {
        return None;
    }
    let mut lines = String::new();
    for name in signed_headers.split(';') {
        let mut values = Vec::new();
        for value in request.headers.get_all(name) {
            let words = std::str::from_utf8(value.as_bytes())
                .ok()?
                .split_ascii_whitespace();
            values.push(Vec::from_iter(words).join(" "));
        }
        if values.is_empty() {
            return None;
        }
        lines.push_str(&format!("{name}:{}\n", values.join(",")));
    }
    Some(lines)
}
