//! Checks the request headers that ask for an integrity or security guarantee.
//!
//! `s3s` drops the headers that it does not know, and does not verify the digest of an XML document.
//! A client would then rely on a checksum that was never compared, or on a key that was never used.

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use fast_md5::Md5;
use http::HeaderMap;
use s3s::{S3Result, s3_error};

use crate::metadata::Algorithm;

/// The prefixes of the headers that request customer-provided keys, KMS keys or MFA.
const UNSUPPORTED_PREFIXES: [&str; 5] = [
    "x-amz-copy-source-server-side-encryption-",
    "x-amz-mfa",
    "x-amz-server-side-encryption-aws-kms-",
    "x-amz-server-side-encryption-context",
    "x-amz-server-side-encryption-customer-",
];
/// The `x-amz-checksum-*` headers that do not contain a checksum.
const CHECKSUM_OPTIONS: [&str; 3] = [
    "x-amz-checksum-algorithm",
    "x-amz-checksum-mode",
    "x-amz-checksum-type",
];

/// Rejects a request that has a header or announces a trailer whose guarantee is not supported.
pub fn check_supported(headers: &HeaderMap) -> S3Result<()> {
    let trailers = announced_trailers(headers);
    let header_names = headers.keys().map(http::HeaderName::as_str);
    for name in header_names.chain(trailers.iter().map(String::as_str)) {
        let is_unknown_checksum = name.starts_with("x-amz-checksum-")
            && !CHECKSUM_OPTIONS.contains(&name)
            && Algorithm::from_header_name(name).is_none();
        if is_unknown_checksum
            || UNSUPPORTED_PREFIXES
                .iter()
                .any(|prefix| name.starts_with(prefix))
        {
            return Err(s3_error!(
                NotImplemented,
                "the {name} header requests a guarantee that is not supported"
            ));
        }
    }
    Ok(())
}

/// Returns the lowercase names in the `x-amz-trailer` header.
pub fn announced_trailers(headers: &HeaderMap) -> Vec<String> {
    let list = headers
        .get("x-amz-trailer")
        .and_then(|list| list.to_str().ok());
    let names = list.unwrap_or_default().split_terminator(',');
    names.map(|name| name.trim().to_ascii_lowercase()).collect()
}

/// Compares the XML document of a request, such as the list of objects to delete, with its digests.
/// The content of objects and parts is verified while it is stored.
pub fn verify_document(operation: &str, headers: &HeaderMap, document: &[Bytes]) -> S3Result<()> {
    if document.is_empty() {
        return Ok(());
    }
    if headers.contains_key("x-amz-trailer") {
        return Err(s3_error!(
            NotImplemented,
            "the checksum of an XML document must be sent in a header, not in a trailer"
        ));
    }
    for (name, expected) in headers {
        let is_valid = match Algorithm::from_header_name(name.as_str()) {
            // In this operation, the checksum describes the completed object.
            Some(_) if operation == "complete_multipart_upload" => true,
            Some(algorithm) => algorithm.verifies(document, expected.as_bytes()),
            None if name.as_str() == "content-md5" => {
                let mut md5 = Md5::new();
                document.iter().for_each(|chunk| md5.update(chunk));
                BASE64_STANDARD.encode(md5.finalize()).as_bytes() == expected.as_bytes()
            }
            None => true,
        };
        if !is_valid {
            return Err(s3_error!(
                BadDigest,
                "the request body does not match the {name} header"
            ));
        }
    }
    Ok(())
}
