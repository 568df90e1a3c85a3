//! Reviews the instances that were sent again with other content.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use futures::TryStreamExt;
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_dicom::{PatientId, attribute_value, tags};
use pacsvault_imaging::storage::source::Source;
use pacsvault_model::{
    catalog::CommittedVersion,
    documents::{COPY_OF, pending_version_id},
    ids::{ObjectKey, ObjectScope},
    wire::v1,
};
use pacsvault_ports::peer::{ErrorCode, RequestError};

use super::rejected;
use crate::client::Client;

/// Returns the pending versions that `conflict` covers, oldest first.
///
/// # Errors
/// Fails if the caller may not read the study.
pub async fn versions(
    client: &Client,
    conflict: &v1::Conflict,
) -> Result<Vec<CommittedVersion>, RequestError> {
    let ids = BTreeSet::from_iter(conflict.pending_versions.iter().map(|id| &id[..]));
    let scope = conflict
        .studies
        .first()
        .and_then(|study| study.scope.parse::<ObjectScope>().ok());
    let Some(study) = scope
        .as_ref()
        .and_then(ObjectScope::study)
        .filter(|_| !ids.is_empty())
    else {
        return Ok(Vec::new());
    };
    let mut versions = client.open_study(study).await?.documents;
    versions.retain(|version| ids.contains(&pending_version_id(version).0[..]));
    versions.sort_by_key(|version| version.time);
    Ok(versions)
}

/// Checks that readers would receive each of `pending` under the patient that it names. Returns the
/// instances that they would not replace, because those have the same UID in another series.
///
/// # Errors
/// Returns `PV-AMBIGUOUS-PATIENT` if the correction of the study would reassign one.
pub(super) async fn check_promotion(
    client: &Client,
    pending: &[CommittedVersion],
) -> Result<Vec<ObjectKey>, RequestError> {
    let Some(uid) = pending
        .first()
        .and_then(|version| version.commit.key.study())
    else {
        return Ok(Vec::new());
    };
    let study = client.open_study(uid).await?;
    let mut series_by_instance = BTreeMap::new();
    for attributes in pending.iter().map(CommittedVersion::attributes) {
        if PatientId::from_attributes(attributes)
            != PatientId::from_attributes(&study.view.corrected_attributes(attributes))
        {
            let message = format!(
                "cannot use the pending versions: they name the patient from whom the study was \
                 reassigned; undo that with `pacsvault study correct {uid} --revert-to 0`, accept \
                 them, and correct the study again if they show the other patient"
            );
            return Err(rejected(ErrorCode::AmbiguousPatient, message));
        }
        series_by_instance.insert(
            attribute_value(attributes, tags::SOP_INSTANCE_UID),
            attribute_value(attributes, tags::SERIES_INSTANCE_UID),
        );
    }
    let has_other_series = |key: &ObjectKey| {
        let series = key
            .instance()
            .and_then(|instance| series_by_instance.get(instance.as_str()));
        series
            .zip(key.series())
            .is_some_and(|(new, old)| *new != old.as_str())
    };
    Ok(study
        .instances
        .iter()
        .map(CommittedVersion::key)
        .filter(has_other_series)
        .collect())
}

/// Stores a pending version as the current version of its instance. The previous one stays stored.
///
/// # Errors
/// Returns `PV-REPLACEMENT-DENIED` if the study is under a legal hold or the caller is not a curator.
pub(super) async fn promote(
    client: &Client,
    pending: &CommittedVersion,
) -> Result<(), RequestError> {
    let [study, series, instance] = [
        tags::STUDY_INSTANCE_UID,
        tags::SERIES_INSTANCE_UID,
        tags::SOP_INSTANCE_UID,
    ]
    .map(|tag| attribute_value(pending.attributes(), tag));
    let key = format!("{}/{study}/{series}/{instance}", pending.commit.key.tenant)
        .parse::<ObjectKey>()
        .ok()
        .filter(|key| key.is_instance() && key.study() == pending.commit.key.study())
        .ok_or_else(|| {
            rejected(
                ErrorCode::InvalidDicom,
                format!("{} does not name an instance of its study", pending.key()),
            )
        })?;
    let mut header = PutHeader::new(key, "application/dicom");
    header.attributes = pending.attributes().to_vec();
    header
        .attributes
        .retain(|attribute| attribute.tag != COPY_OF);
    header.profile = Some(pending.commit.profile.clone());
    header.declared_digest = pending.digest();
    let file = client
        .get(GetQuery {
            version: Some(pending.version),
            ..GetQuery::whole(pending.key())
        })
        .await?;
    // The file was validated when it was accepted, and must not become pending again.
    client
        .put(
            header,
            &Source::stream(file.map_err(io::Error::other)),
            &|_| {},
        )
        .await?;
    Ok(())
}
