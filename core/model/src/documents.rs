//! Internal documents that pacsvault itself interprets. Their media types distinguish them from
//! user documents.

use crate::{
    catalog::{CommittedVersion, buckets::RESERVED_PREFIX, identity::ConflictId},
    ids::{COMMITMENTS_BUCKET, ObjectKey, ObjectLocation, StudyItem, Tenant, Uid},
};

/// The media type of temporary data, such as the objects that a benchmark writes.
pub const SCRATCH: &str = "application/vnd.pacsvault.scratch";
/// The media type of a pack. Clients cannot store objects of this type.
pub const PACK: &str = crate::catalog::PACK_MEDIA_TYPE;
/// The media type of an S3 delete marker: an empty version that marks an object in a bucket as
/// deleted.
pub const DELETE_MARKER: &str = "application/vnd.pacsvault.delete-marker";
/// The media type of a study's correction. Its attributes override those of the study's instances
/// (see [`pacsvault_dicom::correction`]), and its versions form the correction history.
pub const CORRECTION: &str = "application/vnd.pacsvault.correction";
/// The media type of a DICOM file that was sent with the UID of a stored instance and other content. A
/// study has one such document for each instance and sender.
pub const PENDING_VERSION: &str = "application/vnd.pacsvault.pending-version";
/// The media type of a DICOM file that differs from a stored instance only in added private elements,
/// or in patient attributes that a message explains.
pub const INSTANCE_COPY: &str = "application/vnd.pacsvault.instance-copy";
/// A tag that DICOM does not define. Among the catalog attributes of an instance, it indicates that
/// the Issuer of Patient ID is the default of the sender and is not in the stored file.
pub const ISSUER_IS_ASSIGNED: u32 = 0x0010_fffe;
/// A tag that DICOM does not define. A pending version has it if it would be a copy of its instance
/// but for the patient. The value is the content ID of that instance.
pub const COPY_OF: u32 = 0xfffd_0000;

/// Returns the object key of a study's correction.
///
/// # Panics
///
/// Never panics, because the fixed document name is valid.
pub fn correction_key(tenant: &Tenant, study: &Uid) -> ObjectKey {
    let name = "correction".parse().expect("the name is valid");
    ObjectKey::in_study(tenant.clone(), study.clone(), StudyItem::Document(name))
}

/// Returns whether a version stored under [`correction_key`] is a correction.
///
/// A version whose media type is not `CORRECTION` is an ordinary document and corrects nothing.
/// This matters because point-in-time recovery identifies corrections by their media type, and
/// could not undo a correction that had another media type.
pub fn is_correction(version: &CommittedVersion) -> bool {
    version.commit.media_type == CORRECTION
}

/// Returns whether `version` is a pending version or a copy of an instance.
pub fn is_alternative(version: &CommittedVersion) -> bool {
    [PENDING_VERSION, INSTANCE_COPY].contains(&version.commit.media_type.as_str())
}

/// Returns the ID under which the decision about a pending version is recorded.
pub fn pending_version_id(version: &CommittedVersion) -> ConflictId {
    ConflictId::of(
        &[
            &version.commit.content_id.0[..],
            &version.version.0.to_be_bytes(),
        ]
        .concat(),
    )
}

/// Returns whether a version with this key and media type can be a member of a pack.
pub fn is_packable(key: &ObjectKey, media_type: &str) -> bool {
    let is_client_data = match &key.location {
        ObjectLocation::Study { .. } => key.is_instance(),
        ObjectLocation::Bucket { bucket, name } => {
            bucket.as_str() != COMMITMENTS_BUCKET && !name.as_str().starts_with(RESERVED_PREFIX)
        }
    };
    is_client_data && !is_disposable(media_type) && ![DELETE_MARKER, PACK].contains(&media_type)
}

/// Returns whether content of this media type is temporary data. Writers may delete such
/// content, and retention rules do not apply to it.
pub fn is_disposable(media_type: &str) -> bool {
    media_type == SCRATCH
}
