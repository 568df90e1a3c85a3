//! The document that holds the correction of a study.

use std::fmt::Write;

use bytes::Bytes;
use pacsvault_coordinator::PutHeader;
use pacsvault_dicom::{Attribute, tags};
use pacsvault_model::{
    documents::{CORRECTION, correction_key},
    ids::{Tenant, Uid},
};

use crate::storage::source::Source;

/// Returns the write that makes `attributes` the correction after the one with the number `last_version`.
pub fn document(
    tenant: &Tenant,
    study: &Uid,
    last_version: u32,
    mut attributes: Vec<Attribute>,
    justification: &str,
) -> (PutHeader, Source) {
    // The sequence number makes the content differ from that of the previous correction, even
    // if the attributes are the same. Every correction therefore creates a new version.
    let mut text = format!(
        "correction {} of study {study}: {justification}\n",
        last_version + 1
    );
    for Attribute { tag, value } in &attributes {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "({:04x},{:04x}) {value}", tag >> 16, tag & 0xffff);
    }
    attributes.push(Attribute {
        tag: tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION,
        value: justification.to_owned(),
    });
    let mut header = PutHeader::new(correction_key(tenant, study), CORRECTION);
    header.attributes = attributes;
    (header, Source::from(Bytes::from(text)))
}
