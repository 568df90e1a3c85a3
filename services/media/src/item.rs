//! An object version that is to be written to a medium, and the form in which it is written.

use std::collections::BTreeSet;

use pacsvault_client::OutgoingView;
use pacsvault_dicom::{attribute_value, edit::Edit, tags};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    documents::ISSUER_IS_ASSIGNED,
    ids::{Digest, ObjectKey, VersionNumber, WallMillis},
};

use crate::readme::correction_text;

/// An object version to write to a medium.
#[derive(Debug, Clone)]
pub struct Item {
    pub key: ObjectKey,
    pub version: VersionNumber,
    /// The time at which the version was stored in the cluster.
    pub time: WallMillis,
    /// The media type, such as `application/dicom`.
    pub media_type: String,
    /// The size of the stored content.
    pub size_bytes: u64,
    /// The BLAKE3 digest of the stored content.
    pub digest: Digest,
    /// The encoded, signed receipt.
    pub receipt: Vec<u8>,
    /// The header attributes that the catalog stores.
    pub attributes: Vec<Attribute>,
    pub form: Form,
}

/// How the outgoing view affects the file of an [`Item`].
#[derive(Debug, Clone)]
pub enum Form {
    /// The view does not change the object.
    Unchanged,
    /// The file has the changes, and then has `size_bytes`.
    Edited {
        view: OutgoingView,
        stored: Box<CommittedVersion>,
        size_bytes: u64,
    },
    /// The file has the stored content. Only the DICOMDIR and `CORRECT.TXT` show the changes.
    AsReceived(Edit),
}

impl Item {
    /// Returns the size of the content on the medium.
    pub(crate) fn content_bytes(&self) -> u64 {
        match self.form {
            Form::Edited { size_bytes, .. } => size_bytes,
            Form::Unchanged | Form::AsReceived(_) => self.size_bytes,
        }
    }

    /// Returns the issuer that the cluster has assigned, if the content on the medium lacks it.
    pub(crate) fn missing_issuer(&self) -> Option<String> {
        let is_assigned = !attribute_value(&self.attributes, ISSUER_IS_ASSIGNED).is_empty();
        let is_edited = matches!(self.form, Form::Edited { .. });
        (is_assigned && !is_edited)
            .then(|| attribute_value(&self.attributes, tags::ISSUER_OF_PATIENT_ID).to_owned())
    }

    /// Returns the section of `CORRECT.TXT` for this item, or `None` if its file has no incorrect
    /// value. A file that only lacks its assigned issuer needs no section.
    pub(crate) fn correction_notice(&self) -> Option<String> {
        let Form::AsReceived(edit) = &self.form else {
            return None;
        };
        let attributes = self.attributes.iter().chain(&edit.values);
        let affected_tags: BTreeSet<u32> = attributes
            .map(|attribute| attribute.tag)
            .filter(|tag| *tag != ISSUER_IS_ASSIGNED && edit.affects(*tag))
            .collect();
        let corrected: Vec<Attribute> = affected_tags
            .into_iter()
            .map(|tag| Attribute {
                tag,
                value: attribute_value(&edit.values, tag).to_owned(),
            })
            .filter(|corrected| corrected.value != attribute_value(&self.attributes, corrected.tag))
            .collect();
        let study = self.key.collection().to_string();
        (!corrected.is_empty()).then(|| correction_text(&study, &self.attributes, &corrected))
    }
}
