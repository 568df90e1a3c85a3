//! Decides whether an incoming instance can be acknowledged.
//!
//! The header reader tolerates many defects. These checks are stricter, because every output must be
//! able to return every accepted instance: C-MOVE and
//! C-GET name the SOP class, the instance and the transfer syntax to the receiver, and these must be
//! valid and agree with the data set.

use crate::{
    header::Header,
    parser::completeness::{CompletenessCheck, Incomplete},
    patient::attribute_value,
    rejection_note::InvalidNote,
    sop_class::{RETIRED, STORAGE},
    tags,
    transfer_syntax::{self, DataSetFormat},
};

/// The maximum length of a UID (`SPEC: PS3.5 §9.1`).
pub const UID_BYTES_MAX: usize = 64;
/// The maximum size of the preamble and the File Meta Information. Retrieval looks for the data set
/// only within the start of a file.
const FILE_META_BYTES_MAX: usize = 32 << 10;
/// The UIDs under this root are defined by the standard. All others are private.
const DICOM_ROOT: &str = "1.2.840.10008.";

/// The reason why an instance is rejected. A message has no patient data, and is short enough for an
/// Error Comment.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Defect {
    #[error("{0} is missing or invalid")]
    InvalidUid(&'static str),
    #[error("{0} is longer than {UID_BYTES_MAX} characters")]
    LongUid(&'static str),
    #[error("the command and the data set have a different {0}")]
    CommandMismatch(&'static str),
    #[error("the SOP Class is not supported")]
    UnsupportedClass,
    #[error("the transfer syntax is not supported")]
    UnsupportedSyntax,
    #[error("the File Meta Information is invalid or larger than 32 KiB")]
    FileMeta,
    #[error("the data set is not encoded in its transfer syntax")]
    DataSetEncoding,
    #[error("the pixel data is not encoded in its transfer syntax")]
    PixelEncoding,
    #[error(transparent)]
    Incomplete(#[from] Incomplete),
    #[error(transparent)]
    InvalidNote(#[from] InvalidNote),
    #[error("another instance has the SOP Instance UID of the rejection note")]
    NoteUidInUse,
}

/// The UIDs in the command set of a C-STORE request.
#[derive(Debug, Clone, Copy)]
pub struct AffectedSop<'a> {
    pub class: &'a str,
    pub instance: &'a str,
}

/// Returns whether `text` consists of numeric components and has a valid length. Leading zeros are
/// tolerated, because they are common and receivers accept them.
pub fn is_uid(text: &str) -> bool {
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    text.len() <= UID_BYTES_MAX && text.split('.').all(is_number)
}

fn is_private_uid(text: &str) -> bool {
    is_uid(text) && !text.starts_with(DICOM_ROOT)
}

/// Returns whether `class` is a supported storage SOP class. If `accept_private` is set, every UID
/// outside the DICOM root qualifies.
pub fn is_storage_class(class: &str, accept_private: bool) -> bool {
    let is_standard = STORAGE.iter().chain(&RETIRED).any(|(uid, _)| *uid == class);
    is_standard || (accept_private && is_private_uid(class))
}

/// Returns whether instances are accepted in the transfer syntax with the UID `syntax`.
pub fn is_storage_syntax(syntax: &str, accept_private: bool) -> bool {
    transfer_syntax::lookup(syntax).is_some() || (accept_private && is_private_uid(syntax))
}

/// Selects one of the transfer syntaxes that a sender offers, in its order of preference. A lossy or
/// private syntax is selected only if there is no alternative, so that the selection never causes a
/// loss. Video is exempt, because senders do not transcode it.
pub fn select_syntax(offered: &[String], is_acceptable: impl Fn(&str) -> bool) -> Option<&String> {
    let preserves_content = |uid: &&String| {
        let is_lossless =
            transfer_syntax::lookup(uid).is_some() && !transfer_syntax::may_be_lossy(uid);
        is_lossless || transfer_syntax::video_media_type(uid).is_some()
    };
    offered
        .iter()
        .find(preserves_content)
        .or_else(|| offered.iter().find(|uid| is_acceptable(uid)))
}

/// Checks the UIDs in the data set, and compares them with the C-STORE command if there is one.
pub fn check_uids(
    header: &Header,
    command: Option<AffectedSop<'_>>,
    accept_private: bool,
) -> Result<(), Defect> {
    for (name, tag, uid) in [
        (
            "Study Instance UID",
            tags::STUDY_INSTANCE_UID,
            &header.study,
        ),
        (
            "Series Instance UID",
            tags::SERIES_INSTANCE_UID,
            &header.series,
        ),
        ("SOP Instance UID", tags::SOP_INSTANCE_UID, &header.instance),
    ] {
        if uid.as_str().len() > UID_BYTES_MAX {
            return Err(Defect::LongUid(name));
        }
        // If the attribute has several values, the object key contains only the first.
        if attribute_value(&header.attributes, tag) != uid.as_str() {
            return Err(Defect::InvalidUid(name));
        }
    }
    let class = attribute_value(&header.attributes, tags::SOP_CLASS_UID);
    if !is_uid(class) {
        return Err(Defect::InvalidUid("SOP Class UID"));
    }
    if let Some(command) = command {
        if command.class != class {
            return Err(Defect::CommandMismatch("SOP Class UID"));
        }
        if command.instance != header.instance.as_str() {
            return Err(Defect::CommandMismatch("SOP Instance UID"));
        }
    }
    if !is_storage_class(class, accept_private) {
        return Err(Defect::UnsupportedClass);
    }
    Ok(())
}

/// The start of the data set, as the File Meta Information of the file to be stored describes it.
pub struct DeclaredDataSet {
    pub syntax: String,
    pub offset_bytes: usize,
}

/// Checks that the data set has the position and the encoding that retrieval will assume.
/// `added_bytes` were prepended to the file after `header` was read.
pub fn check_encoding(
    header: &Header,
    declared: &DeclaredDataSet,
    added_bytes: usize,
    accept_private: bool,
) -> Result<(), Defect> {
    let syntax = declared.syntax.as_str();
    let indexed_syntax = attribute_value(&header.attributes, tags::TRANSFER_SYNTAX_UID);
    // A data set that starts with its own File Meta Information can name a second transfer syntax.
    let is_ambiguous = !indexed_syntax.is_empty() && indexed_syntax != syntax;
    if is_ambiguous || declared.offset_bytes > FILE_META_BYTES_MAX {
        return Err(Defect::FileMeta);
    }
    if !is_storage_syntax(syntax, accept_private) {
        return Err(Defect::UnsupportedSyntax);
    }
    // The encoding that a private transfer syntax specifies is not known.
    let is_standard = transfer_syntax::lookup(syntax).is_some();
    if declared.offset_bytes as u64 != header.data_offset_bytes + added_bytes as u64
        || (is_standard && header.format != DataSetFormat::of(syntax))
    {
        return Err(Defect::DataSetEncoding);
    }
    Ok(())
}

/// Checks that the data set that `check` has consumed is complete, and that its Pixel Data is
/// encapsulated exactly if the transfer syntax requires it.
pub fn check_content(syntax: &str, check: &CompletenessCheck) -> Result<(), Defect> {
    let is_standard = transfer_syntax::lookup(syntax).is_some();
    let is_native = transfer_syntax::has_native_pixel_data(syntax);
    if is_standard && check.is_encapsulated() == Some(is_native) {
        return Err(Defect::PixelEncoding);
    }
    Ok(check.finish()?)
}
