//! Targets for the requests of the `Archive` service, which thin clients send.

use pacsvault_model::{ids::ObjectKey, wire::v1};
use pacsvault_ports::peer::Freshness;
use pacsvault_transport::archive::fuzzing;
use prost::Message;

pub fn put_seeds() -> Vec<Vec<u8>> {
    let encode = |key| {
        let header = v1::PutHeader {
            key: Some(key),
            media_type: "application/dicom".to_owned(),
            profile: "standard".to_owned(),
            strict: true,
            size_bytes: Some(10),
            digest: vec![1; 32].into(),
            attributes: vec![v1::Attribute::default()],
            on_behalf_of: "user/alice".to_owned(),
        };
        header.encode_to_vec()
    };
    keys().map(encode).into()
}

pub fn archive_put_header(input: &[u8]) -> bool {
    v1::PutHeader::decode(input).is_ok_and(fuzzing::put_header)
}

pub fn get_seeds() -> Vec<Vec<u8>> {
    let encode = |key| {
        let request = v1::GetRequest {
            key: Some(key),
            version: Some(1),
            offset_bytes: 1,
            len_bytes: Some(10),
            freshness: Some(Freshness::Linearizable.into()),
        };
        request.encode_to_vec()
    };
    keys().map(encode).into()
}

pub fn archive_get_request(input: &[u8]) -> bool {
    v1::GetRequest::decode(input).is_ok_and(fuzzing::get_request)
}

/// Returns the keys of an instance, a document and an object in a bucket.
fn keys() -> [v1::ObjectKey; 3] {
    [
        "main/1.2/1.3/1.4",
        "main/1.2/@/report.pdf",
        "main/@bucket/a/b",
    ]
    .map(|text| {
        let key: ObjectKey = text.parse().expect("a valid key");
        v1::ObjectKey::from(&key)
    })
}
