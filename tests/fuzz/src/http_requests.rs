//! Targets for HTTP requests and the PROXY protocol.
//!
//! The input of most targets resembles an HTTP/1 request: a line with the method and the URL, one
//! line for each header, an empty line and the body. hyper parses the real syntax.

use std::net::SocketAddr;

use bytes::Bytes;
use http::Request;
use pacsvault_gateway::dicomweb;
use pacsvault_gateway_s3 as s3;
use pacsvault_model::ids::WallMillis;
use pacsvault_model::networks::Networks;
use pacsvault_net::proxy_protocol;
use pacsvault_security::{
    http_auth::{AccessSettings, HttpAuthenticator, Interface},
    http_request::{RequestSource, bearer_token, cookie},
    oidc,
};

use crate::target::{block_on, pieces, to_seeds};

/// Builds a request whose body arrives in several pieces.
pub fn parse_request(input: &[u8]) -> Option<Request<Vec<Bytes>>> {
    let head_bytes = input.windows(2).position(|pair| pair == b"\n\n")?;
    let mut lines = input[..head_bytes].split(|byte| *byte == b'\n');
    let mut words = lines.next()?.splitn(2, |byte| *byte == b' ');
    let mut request = Request::builder().method(words.next()?).uri(words.next()?);
    for line in lines {
        let mut parts = line.splitn(2, |byte| *byte == b':');
        request = request.header(parts.next()?, parts.next()?.trim_ascii());
    }
    request.body(pieces(&input[head_bytes + 2..])).ok()
}

pub fn proxy_seeds() -> Vec<Vec<u8>> {
    to_seeds::<&[u8]>(&[
        b"PROXY TCP4 10.0.0.1 10.0.0.2 4000 104\r\n",
        b"PROXY TCP6 ::1 ::2 4000 104\r\n",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x00\x0c\x0a\0\0\x01\x0a\0\0\x02\x0f\xa0\0\x68",
    ])
}

pub fn proxy_header(input: &[u8]) -> bool {
    proxy_protocol::parse(input).is_ok()
}

pub fn credential_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        "GET /\nhost: pacs.example:8042\nauthorization: Bearer abc.def\ncookie: a=1; session=2\n\
         x-forwarded-for: 192.0.2.1, 10.0.0.2\nx-forwarded-proto: https\n\
         x-forwarded-host: [2001:db8::1]:443\n\n",
    ])
}

/// Forwarding headers must have no effect unless the connection comes from a trusted proxy.
pub fn http_credentials(input: &[u8]) -> bool {
    let Some(request) = parse_request(input) else {
        return false;
    };
    let headers = request.headers();
    let proxies = Networks::parse(&["10.0.0.0/8"]).expect("a network");
    let stranger = SocketAddr::from(([198, 51, 100, 1], 4000));
    if let Ok(source) = RequestSource::resolve(stranger, false, headers, &proxies) {
        assert_eq!(source.address, stranger.ip());
        assert!(!source.is_https);
    }
    let proxy = SocketAddr::from(([10, 0, 0, 1], 4000));
    let source = RequestSource::resolve(proxy, false, headers, &proxies);
    let token = bearer_token(headers);
    let session = cookie(headers, "session");
    source.is_ok() && token.is_ok() && session.is_ok()
}

pub fn web_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        "GET /\nhost: localhost:8042\norigin: http://localhost:8042\n\
         cookie: pacsvault_web_8042_session=1; pacsvault_web_8042_login=2\n\n",
        "GET /\nhost: [::1]:8042\nauthorization: Bearer eyJ.a.b\nsec-fetch-site: none\n\
         pacsvault-purpose: treatment\n\n",
        "GET /\nhost: 127.0.0.1\nauthorization: Bearer abc\nx-forwarded-for: 127.0.0.1\n\n",
    ])
}

/// Parses a request as DICOMweb and the console do. Even if anonymous access is allowed, a remote
/// client must be admitted only with a user's token, which the cluster then verifies.
pub fn web_authentication(input: &[u8]) -> bool {
    let Some(request) = parse_request(input) else {
        return false;
    };
    let settings = AccessSettings {
        allow_anonymous: true,
        ..AccessSettings::default()
    };
    let authenticator =
        HttpAuthenticator::new(Interface::Web, settings, None).expect("valid settings");
    let parse = |address: [u8; 4]| {
        let remote = SocketAddr::from((address, 4000));
        authenticator.parse(remote, false, request.version(), request.headers())
    };
    if let Ok(remote_request) = parse([198, 51, 100, 1])
        && let Ok(actor) = authenticator.authenticate(&remote_request, WallMillis(0))
    {
        assert!(!actor.token.is_empty());
    }
    parse([127, 0, 0, 1]).is_ok()
}

pub fn token_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[concat!(
        r#"{"alg":"HS256","typ":"JWT"}"#,
        "\n",
        r#"{"iss":"https://login.example","aud":["vault"],"azp":"vault","sub":"alice","#,
        r#""exp":99999999999,"nbf":1,"auth_time":1,"groups":["radiology"],"amr":["mfa"]}"#
    )])
}

pub fn id_token(input: &[u8]) -> bool {
    oidc::fuzzing::token(input)
}

pub fn dicomweb_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        "GET /studies?PatientName=Do%2A&00100020=7&limit=5&offset=2&fuzzymatching=true\
         &includefield=StudyDescription,00081030&StudyDate=20240101-\n\
         accept: application/dicom+json;q=0.9, */*;q=0.1\n\n",
        "GET /rendered?window=40,400,linear&viewport=512,512&quality=80&accept=image%2Fpng\n\
         accept: multipart/related; type=\"application/dicom\"; transfer-syntax=*\n\
         range: bytes=10-99\n\n",
    ])
}

pub fn dicomweb_request(input: &[u8]) -> bool {
    parse_request(input).is_some_and(|request| dicomweb::fuzzing::url_and_headers(&request))
}

pub fn health_record_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        "requestType=PATIENT&patientID=7^^^A%261.2%26ISO&patientBirthDate=1950-01-01\
         &lowerDateTime=2024-01-01T08:00:00Z&mostRecentResults=2",
        "requestType=STUDY&studyUID=1.2,1.3",
        "patient.identifier=urn:oid:1.2|7%5C,8&_count=5",
        "identifier=urn:dicom:uid|urn:oid:1.2&identifier=A1",
    ])
}

pub fn health_record_query(input: &[u8]) -> bool {
    dicomweb::fuzzing::health_record_query(&String::from_utf8_lossy(input))
}

pub fn multipart_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        "POST /studies\ncontent-type: multipart/related; type=\"application/dicom\"; \
         boundary=\"b1\"\n\n--b1\r\nContent-Type: application/dicom\r\n\r\nfirst\r\n\
         --b1\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\nsecond\r\n--b1--\r\n",
    ])
}

pub fn stow_multipart(input: &[u8]) -> bool {
    parse_request(input).is_some_and(|request| block_on(dicomweb::fuzzing::multipart(request)))
}

pub fn s3_seeds() -> Vec<Vec<u8>> {
    let signature = "0".repeat(64);
    let scope = "KEY/20240101/us-east-1/s3/aws4_request";
    let field = |name: &str, value: &str| {
        format!("--b\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    };
    let form = [
        field("key", "a/${filename}"),
        field("policy", "e30="),
        field("x-amz-algorithm", "AWS4-HMAC-SHA256"),
        field("x-amz-credential", scope),
        field("x-amz-date", "20240101T000000Z"),
        field("x-amz-signature", &signature),
        field("file\"; filename=\"c.txt", "content"),
    ];
    to_seeds(&[
        format!(
            "GET /bucket/key\nhost: s3.example\nx-amz-date: 20240101T000000Z\n\
             x-amz-content-sha256: UNSIGNED-PAYLOAD\nauthorization: AWS4-HMAC-SHA256 \
             Credential={scope}, SignedHeaders=host;x-amz-content-sha256;x-amz-date, \
             Signature={signature}\n\n"
        ),
        format!(
            "GET /bucket/key?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={scope}\
             &X-Amz-Date=20240101T000000Z&X-Amz-Expires=600&X-Amz-SignedHeaders=host\
             &X-Amz-Signature={signature}\nhost: s3.example\n\n"
        ),
        "GET /bucket/key?AWSAccessKeyId=KEY&Expires=1&Signature=YWJj\nhost: s3.example\n\n".into(),
        "GET /bucket/key\ndate: Mon, 01 Jan 2024 00:00:00 GMT\nauthorization: AWS KEY:YWJj\n\n"
            .into(),
        "GET /a%20b?partNumber=1&versionId=2\nhost: bucket.s3.example:9000\nrange: bytes=1-2\n\
         if-match: \"a\"\nif-modified-since: Mon, 01 Jan 2024 00:00:00 GMT\n\n"
            .into(),
        "GET /bucket?list-type=2&prefix=a%2F&max-keys=10\nhost: s3.example\n\n".into(),
        "PUT /bucket/key\nhost: s3.example\nx-amz-copy-source: /bucket/a?versionId=1\n\
         x-amz-tagging: a=1&b=2\nx-amz-meta-a: =?UTF-8?B?w6k=?=\n\
         x-amz-object-lock-retain-until-date: 2030-01-01T00:00:00Z\n\n"
            .into(),
        format!(
            "POST /bucket\nhost: s3.example\ncontent-type: multipart/form-data; boundary=b\n\n\
             {}--b--\r\n",
            form.concat()
        ),
    ])
}

pub fn s3_request(input: &[u8]) -> bool {
    parse_request(input).is_some_and(|request| block_on(s3::fuzzing::request(request)))
}

pub fn chunked_seeds() -> Vec<Vec<u8>> {
    let signature = format!(";chunk-signature={}", "0".repeat(64));
    to_seeds(&[
        "PUT /b/k\nx-amz-content-sha256: STREAMING-UNSIGNED-PAYLOAD-TRAILER\n\
         x-amz-decoded-content-length: 12\nx-amz-trailer: x-amz-checksum-crc32\n\n\
         a\r\n0123456789\r\n2\r\nab\r\n0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n"
            .to_owned(),
        format!(
            "PUT /b/k\nx-amz-content-sha256: STREAMING-AWS4-HMAC-SHA256-PAYLOAD\n\
             x-amz-decoded-content-length: 2\n\n2{signature}\r\nab\r\n0{signature}\r\n\r\n"
        ),
    ])
}

pub fn s3_chunked_body(input: &[u8]) -> bool {
    parse_request(input).is_some_and(|request| block_on(s3::fuzzing::chunked_body(request)))
}

pub fn xml_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        "<LifecycleConfiguration><Rule><ID>a</ID><Status>Enabled</Status><Filter><And>\
         <Prefix>a/</Prefix><ObjectSizeGreaterThan>1</ObjectSizeGreaterThan></And></Filter>\
         <Expiration><Days>30</Days></Expiration><NoncurrentVersionExpiration>\
         <NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration></Rule>\
         </LifecycleConfiguration>",
        "<Retention><Mode>COMPLIANCE</Mode>\
         <RetainUntilDate>2030-01-01T00:00:00.000Z</RetainUntilDate></Retention>",
        "<Tagging><TagSet><Tag><Key>a&amp;&#233;</Key><Value>1</Value></Tag></TagSet></Tagging>",
        "<?xml version=\"1.0\"?><Delete><Object><Key>a</Key><VersionId>1</VersionId></Object>\
         <Quiet>true</Quiet></Delete>",
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>\"a\"</ETag></Part>\
         </CompleteMultipartUpload>",
        "<CORSConfiguration><CORSRule><AllowedMethod>GET</AllowedMethod>\
         <AllowedOrigin>https://*.example</AllowedOrigin></CORSRule></CORSConfiguration>",
    ])
}

pub fn s3_xml(input: &[u8]) -> bool {
    s3::fuzzing::xml_document(input)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An attacker without credentials sends a date with a character below `0`, on which the date
    /// parser of s3s panics if it is compiled with overflow checks.
    #[test]
    fn s3_date_with_punctuation_does_not_panic() {
        for seed in s3_seeds() {
            let request = String::from_utf8(seed).expect("text");
            s3_request(request.replace("20240101", "2024!101").as_bytes());
        }
    }
}
