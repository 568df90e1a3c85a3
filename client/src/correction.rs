//! Corrections of the patient and study attributes of one study.
//!
//! Stored DICOM files are never modified. A correction is a document in the study whose attributes
//! override those in the files. Each correction is a new version of that document and records its
//! author and reason, so any earlier state can be inspected and restored. Changes require the
//! `curator` role.

use std::collections::BTreeSet;

use pacsvault_coordinator::Coordinator;
use pacsvault_dicom::{
    attribute_value,
    correction::{add_targets, is_correctable, is_target, parse_target_patients},
    query::add_default_issuer,
    tags,
};
use pacsvault_imaging::identity::correction::document;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    documents::correction_key,
    ids::{Tenant, Uid},
    limits::LIST_ROWS_MAX,
};
use pacsvault_ports::peer::{
    Class, ErrorCode, Find, FindLevel, Freshness, ListScope, RequestError,
};

use crate::{
    objects::{ObjectReader, ObjectWriter},
    write::PutOutput,
};

/// Returns the reason that was given for a correction.
pub fn reason(correction: &CommittedVersion) -> &str {
    attribute_value(
        correction.attributes(),
        tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION,
    )
}

/// Returns the attributes of a correction, without its reason.
pub fn corrected_attributes(correction: &CommittedVersion) -> Vec<Attribute> {
    correction
        .attributes()
        .iter()
        .filter(|attribute| attribute.tag != tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION)
        .cloned()
        .collect()
}

/// Parses the content of a document written by [`Corrections::correct`]. Returns its attributes
/// followed by the reason, or `None` if the content is not a correction.
pub fn parse_correction(content: &[u8]) -> Option<Vec<Attribute>> {
    let parse_attribute = |line: &str| {
        let (tag, value) = line.strip_prefix('(')?.split_once(") ")?;
        let tag = u32::from_str_radix(&tag.replace(',', ""), 16)
            .ok()
            .filter(|_| tag.len() == 9 && !tag.contains('+'))?;
        Some(Attribute {
            tag,
            value: value.to_owned(),
        })
    };
    let (_, rest) = str::from_utf8(content)
        .ok()?
        .strip_prefix("correction ")?
        .split_once(": ")?;
    let mut lines = rest.strip_suffix('\n')?.split('\n');
    let mut attributes = vec![Attribute {
        tag: tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION,
        value: lines.next()?.to_owned(),
    }];
    for line in lines {
        match parse_attribute(line) {
            Some(next) => attributes.push(next),
            None => attributes.last_mut()?.value.extend(["\n", line]),
        }
    }
    attributes.rotate_left(1);
    Some(attributes)
}

/// Reads and writes corrections. Returned by
/// [`Client::corrections`](crate::Client::corrections).
pub struct Corrections {
    coordinator: Coordinator,
    /// The tenant of the client.
    tenant: Tenant,
    reader: ObjectReader,
    writer: ObjectWriter,
}

impl Corrections {
    pub(crate) fn new(
        coordinator: Coordinator,
        tenant: Tenant,
        reader: ObjectReader,
        writer: ObjectWriter,
    ) -> Self {
        Self {
            coordinator,
            tenant,
            reader,
            writer,
        }
    }

    /// Returns all corrections of a study, with the current one last. The read is linearizable.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached.
    pub async fn history(&self, study: &Uid) -> Result<Vec<CommittedVersion>, RequestError> {
        match self
            .reader
            .lookup_with_freshness(
                &correction_key(&self.tenant, study),
                None,
                Freshness::Linearizable,
            )
            .await
        {
            Ok(current) => self.reader.versions_of(&current).await,
            Err(error) if error.class == Class::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Replaces the correction of a study with `attributes`. An empty list restores the values in
    /// the DICOM files.
    ///
    /// Changing the Patient ID or its issuer assigns the study to another patient, and removes all
    /// patient attributes that `attributes` does not set. The correction applies to the instances that
    /// `attributes` name (see [`add_targets`]), or else to all that the study has now.
    ///
    /// # Errors
    /// See `Archive::put`.
    pub async fn correct(
        &self,
        study: &Uid,
        mut attributes: Vec<Attribute>,
        justification: &str,
    ) -> Result<PutOutput, RequestError> {
        let tenant = &self.tenant;
        let last_version = self
            .history(study)
            .await?
            .last()
            .map_or(0, |last_version| last_version.version.0);
        attributes.retain(|attribute| attribute.tag != tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION);
        if attributes.iter().all(|attribute| is_target(attribute.tag)) {
            attributes.clear();
        } else if parse_target_patients(&attributes).is_none() {
            let instances = self
                .reader
                .list_instances(tenant, ListScope::Study(study.clone()))
                .await?;
            add_targets(
                &mut attributes,
                instances.iter().map(CommittedVersion::attributes),
            );
        }
        let (header, content) = document(tenant, study, last_version, attributes, justification);
        self.writer.put(header, &content, &|_| {}).await
    }

    /// Corrects instances before they are stored, so that no reader sees them without `values`.
    /// `instances` are the attributes that they will have, including an assigned issuer.
    ///
    /// # Errors
    /// Returns `PV-AMBIGUOUS-PATIENT` if the study already has a correction with other values, and the
    /// errors of [`Self::correct`].
    pub async fn correct_in_advance(
        &self,
        study: &Uid,
        values: &[Attribute],
        instances: &[Vec<Attribute>],
        justification: &str,
    ) -> Result<(), RequestError> {
        let current = self
            .history(study)
            .await?
            .last()
            .map(corrected_attributes)
            .unwrap_or_default();
        let (current_values, mut correction): (Vec<_>, Vec<_>) = current
            .iter()
            .cloned()
            .partition(|attribute| is_correctable(attribute.tag));
        if !current_values.iter().all(|value| values.contains(value)) {
            let message = format!(
                "cannot assign the patient of study {study}: it already has another correction; see `pacsvault study correct {study}`"
            );
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::AmbiguousPatient,
                message,
            ));
        }
        correction.extend_from_slice(values);
        add_targets(&mut correction, instances.iter().map(Vec::as_slice));
        if !correction
            .iter()
            .all(|attribute| current.contains(attribute))
        {
            self.correct(study, correction, justification).await?;
        }
        Ok(())
    }

    /// Returns the UIDs of the studies whose corrected attributes match all `keys`.
    ///
    /// # Errors
    /// Returns `PV-INVALID-ARGUMENT` if a Patient ID key is empty, can match several IDs, or is
    /// used by more than one issuer.
    pub async fn find_studies(
        &self,
        mut keys: Vec<Attribute>,
    ) -> Result<BTreeSet<Uid>, RequestError> {
        add_default_issuer(&mut keys, "*");
        let patient = keys
            .iter()
            .find(|key| key.tag == tags::PATIENT_ID)
            .map(|key| key.value.clone());
        patient.as_deref().map_or(Ok(()), check_patient_id)?;
        let mut studies = BTreeSet::new();
        let mut patient_rows = Vec::new();
        let mut find = Find::new(&self.tenant, FindLevel::Study, keys, LIST_ROWS_MAX);
        loop {
            let page = self
                .coordinator
                .search(Find {
                    freshness: self.reader.effective_freshness(find.freshness),
                    ..find.clone()
                })
                .await?;
            studies.extend(study_uids(&page.rows));
            patient_rows.extend(page.rows.into_iter().filter(|_| patient.is_some()));
            find.page_token = page.next_page_token;
            if find.page_token.is_empty() {
                check_single_issuer(&patient_rows)?;
                return Ok(studies);
            }
        }
    }
}

fn study_uids(studies: &[Vec<Attribute>]) -> BTreeSet<Uid> {
    studies
        .iter()
        .filter_map(|row| attribute_value(row, tags::STUDY_INSTANCE_UID).parse().ok())
        .collect()
}

/// Rejects a value that could match more than one patient ID.
fn check_patient_id(id: &str) -> Result<(), RequestError> {
    if id.trim().is_empty() || id.contains(['*', '?', '\\']) {
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::InvalidArgument,
            "invalid patient ID: it must not be empty or contain '*', '?' or a backslash",
        ));
    }
    Ok(())
}

/// Rejects a patient ID that is used by more than one issuer.
fn check_single_issuer(studies: &[Vec<Attribute>]) -> Result<(), RequestError> {
    let issuers: BTreeSet<&str> = studies
        .iter()
        .map(|row| attribute_value(row, tags::ISSUER_OF_PATIENT_ID))
        .collect();
    if issuers.len() < 2 {
        return Ok(());
    }
    let message = format!(
        "the patient ID is ambiguous: it is used by more than one issuer ({issuers:?}); add \
         IssuerOfPatientID, or select individual studies"
    );
    Err(RequestError::new(
        Class::Reject,
        ErrorCode::InvalidArgument,
        message,
    ))
}
