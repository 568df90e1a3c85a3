//! Corrections of patient and study attributes, and patient merges.
//!
//! Stored DICOM files are never modified. A correction is a document in the study whose attributes
//! override those in the files. Each correction is a new version of that document and records its
//! author and reason, so any earlier state can be inspected and restored. Changes require the
//! `curator` role.

use std::{collections::BTreeSet, fmt::Write};

use bytes::Bytes;
use pacsvault_coordinator::{Coordinator, PutHeader};
use pacsvault_dicom::{
    correction::{parse_target_patients, set_target_patients},
    patient_label, tags,
};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    documents::{CORRECTION, TARGET_PATIENT_IDS, correction_key, is_correction},
    ids::{Tenant, Uid},
    limits::LIST_ROWS_MAX,
};
use pacsvault_ports::peer::{
    Class, ErrorCode, Find, FindLevel, Freshness, ListScope, RequestError,
};

use crate::{
    objects::{ObjectReader, ObjectWriter},
    source::Source,
    write::PutOutput,
};

/// The tags of the attributes that identify a patient and are copied by a merge: name, ID, issuer,
/// birth date and sex.
pub const PATIENT_IDENTITY_TAGS: [u32; 5] = [
    tags::PATIENT_NAME,
    tags::PATIENT_ID,
    tags::ISSUER_OF_PATIENT_ID,
    tags::PATIENT_BIRTH_DATE,
    tags::PATIENT_SEX,
];

/// The result of [`Corrections::merge`].
#[derive(Debug, Default)]
pub struct MergeOutcome {
    /// The studies that were moved to the target patient.
    pub studies: Vec<Uid>,
    /// The studies that were not moved. Each either contains instances of a third patient, or
    /// already has a correction and contains instances of both the source and the target patient.
    pub skipped: Vec<Uid>,
}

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

/// Reads and writes corrections, and merges patients. Returned by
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

    /// Returns the current correction of a study, or `None` if the study has none.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no node responds.
    pub async fn current(
        &self,
        tenant: &Tenant,
        study: &Uid,
    ) -> Result<Option<CommittedVersion>, RequestError> {
        match self
            .reader
            .lookup(&correction_key(tenant, study), None)
            .await
        {
            Ok(version) => Ok(Some(version).filter(is_correction)),
            Err(error) if error.class == Class::NotFound => Ok(None),
            Err(error) => Err(error),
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
    /// Changing the attributes in [`PATIENT_IDENTITY_TAGS`] renames the patient or moves the study
    /// to another patient. The correction applies to the patients listed in the
    /// [`TARGET_PATIENT_IDS`] attribute or, if that is absent, to all patients that the study's
    /// instances currently name.
    ///
    /// # Errors
    /// See [`Client::put`](crate::Client::put).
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
        if attributes
            .iter()
            .all(|attribute| attribute.tag == TARGET_PATIENT_IDS)
        {
            attributes.clear();
        } else if parse_target_patients(&attributes).is_none() {
            set_target_patients(&mut attributes, self.original_patients(study).await?);
        }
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
        self.writer
            .put(header, &Source::from(Bytes::from(text)), &|_| {})
            .await
    }

    /// Moves all studies of the patient with the ID `from` to the patient with the ID `into`, by
    /// correcting each study.
    ///
    /// # Errors
    /// Returns `PV-INVALID-ARGUMENT` if either ID is used by more than one issuer, and
    /// `PV-NOT-FOUND` if `into` has no studies. The merge is not atomic. After any other error or a
    /// cancellation, repeat the call to move the remaining studies.
    pub async fn merge(&self, from: &str, into: &str) -> Result<MergeOutcome, RequestError> {
        let source_studies = self.patient_studies(from).await?;
        let target_studies = self.patient_studies(into).await?;
        check_single_issuer(&source_studies)?;
        check_single_issuer(&target_studies)?;
        let target = target_studies.first().ok_or_else(|| {
            let message = "cannot merge patients: the target patient has no studies; to change \
                           the patient ID of a study, use `pacsvault study correct STUDY \
                           PatientID=ID`";
            RequestError::new(Class::NotFound, ErrorCode::NotFound, message)
        })?;
        let identity = PATIENT_IDENTITY_TAGS.map(|tag| Attribute {
            tag,
            value: attribute_value(target, tag).to_owned(),
        });
        let mut outcome = MergeOutcome::default();
        for study in study_uids(&source_studies) {
            let patients = self.patient_ids_of_study(&study).await?;
            let mut corrected = self
                .history(&study)
                .await?
                .last()
                .map(corrected_attributes)
                .unwrap_or_default();
            if patients
                .iter()
                .any(|id| id != from && (id != into || !corrected.is_empty()))
            {
                outcome.skipped.push(study);
                continue;
            }
            corrected.retain(|attribute| attribute.tag != TARGET_PATIENT_IDS);
            self.correct(
                &study,
                with_identity(corrected, &identity),
                &MergeMarker { from, into }.encode(),
            )
            .await?;
            outcome.studies.push(study);
        }
        Ok(outcome)
    }

    /// Reverses a [`Corrections::merge`], and returns the studies that were moved back to `from`.
    /// Later corrections of other attributes are preserved.
    ///
    /// # Errors
    /// The operation is not atomic. After an error or a cancellation, repeat the call to move the
    /// remaining studies.
    pub async fn unmerge(&self, from: &str, into: &str) -> Result<Vec<Uid>, RequestError> {
        let marker = MergeMarker { from, into };
        let mut restored = Vec::new();
        for study in study_uids(&self.patient_studies(into).await?) {
            let history = self.history(&study).await?;
            let current_attributes = history.last().map(corrected_attributes).unwrap_or_default();
            let identity = with_identity(Vec::new(), &current_attributes);
            let is_merge = |correction: &CommittedVersion| {
                marker.matches(correction.attributes())
                    && with_identity(Vec::new(), &corrected_attributes(correction)) == identity
            };
            let Some(merge_index) = history.iter().rposition(is_merge) else {
                continue;
            };
            // Find the correction that was current before the merge. It is the preceding version,
            // unless a restore had made an earlier version current.
            let earlier = history
                .iter()
                .filter(|correction| correction.version < history[merge_index].version);
            let pre_merge = earlier.max_by_key(|correction| {
                (
                    correction.highest_version.unwrap_or(correction.version),
                    correction.highest_version.is_some(),
                )
            });
            let pre_merge = pre_merge.map(corrected_attributes).unwrap_or_default();
            self.correct(
                &study,
                with_identity(current_attributes, &pre_merge),
                &format!("undo: {}", marker.encode()),
            )
            .await?;
            restored.push(study);
        }
        Ok(restored)
    }

    /// Returns the patients that a study's DICOM files name, ignoring corrections, in the format of
    /// [`patient_label`].
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached.
    pub async fn original_patients(&self, study: &Uid) -> Result<BTreeSet<String>, RequestError> {
        let instances = self
            .reader
            .list_instances(&self.tenant, ListScope::Study(study.clone()))
            .await?;
        Ok(instances
            .iter()
            .map(|instance| patient_label(instance.attributes()))
            .collect())
    }

    /// Returns the patient IDs under which a search finds the study.
    async fn patient_ids_of_study(&self, study: &Uid) -> Result<BTreeSet<String>, RequestError> {
        let rows = self
            .search_studies(Attribute {
                tag: tags::STUDY_INSTANCE_UID,
                value: study.to_string(),
            })
            .await?;
        Ok(rows
            .iter()
            .map(|row| attribute_value(row, tags::PATIENT_ID).to_owned())
            .collect())
    }

    /// Returns the UIDs of the studies whose corrected attributes match all `keys`.
    ///
    /// # Errors
    /// Returns `PV-INVALID-ARGUMENT` if a Patient ID key is empty, can match several IDs, or is
    /// used by more than one issuer.
    pub async fn find_studies(&self, keys: Vec<Attribute>) -> Result<BTreeSet<Uid>, RequestError> {
        let patient = keys
            .iter()
            .find(|key| key.tag == tags::PATIENT_ID)
            .map(|key| key.value.clone());
        patient.as_deref().map_or(Ok(()), check_patient_id)?;
        let mut studies = BTreeSet::new();
        let mut patient_rows = Vec::new();
        self.for_each_page(keys, |rows| {
            studies.extend(study_uids(&rows));
            patient_rows.extend(rows.into_iter().filter(|_| patient.is_some()));
        })
        .await?;
        check_single_issuer(&patient_rows)?;
        Ok(studies)
    }

    /// Returns the corrected attributes of each study with the given Patient ID.
    ///
    /// # Errors
    /// Returns `PV-INVALID-ARGUMENT` if `id` is empty or contains a wildcard or a backslash.
    pub async fn patient_studies(&self, id: &str) -> Result<Vec<Vec<Attribute>>, RequestError> {
        check_patient_id(id)?;
        self.search_studies(Attribute {
            tag: tags::PATIENT_ID,
            value: id.to_owned(),
        })
        .await
    }

    /// Returns all studies that match one key.
    async fn search_studies(&self, key: Attribute) -> Result<Vec<Vec<Attribute>>, RequestError> {
        let mut studies = Vec::new();
        self.for_each_page(vec![key], |rows| studies.extend(rows))
            .await?;
        Ok(studies)
    }

    async fn for_each_page(
        &self,
        filters: Vec<Attribute>,
        mut on_page: impl FnMut(Vec<Vec<Attribute>>),
    ) -> Result<(), RequestError> {
        let mut find = Find {
            tenant: self.tenant.clone(),
            level: FindLevel::Study,
            filters,
            fuzzy: false,
            order: None,
            skip_rows: 0,
            page_token: Vec::new(),
            page_size: LIST_ROWS_MAX,
            count: false,
            freshness: Freshness::Linearizable,
        };
        loop {
            let page = self
                .coordinator
                .search(Find {
                    freshness: self.reader.effective_freshness(find.freshness),
                    ..find.clone()
                })
                .await?;
            on_page(page.rows);
            find.page_token = page.next_page_token;
            if find.page_token.is_empty() {
                return Ok(());
            }
        }
    }
}

/// A merge of one patient into another, as recorded in the corrections that it writes.
///
/// Only the text of the reason distinguishes a merge from a manual change of the patient ID, so the
/// encoded form is part of the stored format. If it were reworded, earlier merges could no longer
/// be reversed.
struct MergeMarker<'a> {
    from: &'a str,
    into: &'a str,
}

impl MergeMarker<'_> {
    /// Returns the value of the [`tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION`] attribute that
    /// identifies this merge.
    fn encode(&self) -> String {
        format!("patient {} merged into {}", self.from, self.into)
    }

    fn matches(&self, correction: &[Attribute]) -> bool {
        attribute_value(correction, tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION) == self.encode()
    }
}

fn attribute_value(row: &[Attribute], tag: u32) -> &str {
    row.iter()
        .find(|attribute| attribute.tag == tag)
        .map_or("", |attribute| &attribute.value)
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
        "the patient ID is ambiguous: it is used by more than one issuer ({issuers:?}); correct \
         individual studies with `pacsvault study correct STUDY`"
    );
    Err(RequestError::new(
        Class::Reject,
        ErrorCode::InvalidArgument,
        message,
    ))
}

/// Replaces the [`PATIENT_IDENTITY_TAGS`] attributes in `attributes` with those in `from`.
fn with_identity(mut attributes: Vec<Attribute>, from: &[Attribute]) -> Vec<Attribute> {
    attributes.retain(|attribute| !PATIENT_IDENTITY_TAGS.contains(&attribute.tag));
    attributes.extend(
        from.iter()
            .filter(|attribute| PATIENT_IDENTITY_TAGS.contains(&attribute.tag))
            .cloned(),
    );
    attributes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_merge_marker_is_recognized() {
        let stored = [Attribute {
            tag: tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION,
            value: "patient TEMP merged into 4711".to_owned(),
        }];
        assert!(
            MergeMarker {
                from: "TEMP",
                into: "4711"
            }
            .matches(&stored)
        );
        assert!(
            !MergeMarker {
                from: "4711",
                into: "TEMP"
            }
            .matches(&stored)
        );
    }
}
