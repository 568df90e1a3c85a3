//! Corrections of patient and study attributes, and patient merges.
//!
//! Stored DICOM files are never modified. A correction is a document in the study whose attributes override those in
//! the files. Each correction is a new version of that document and records its author and reason, so any earlier state
//! can be inspected and restored. Changes require the `curator` role.

use std::{collections::BTreeSet, fmt::Write};

use bytes::Bytes;
use pacsvault_coordinator::{Coordinator, PutHeader};
use pacsvault_dicom::{
    correction::{mean, meant},
    patient_label, tags,
};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    documents::{CORRECTION, MEANT_PATIENTS, correction_of, is_correction},
    ids::{Tenant, Uid},
    limits::LIST_ROWS_MAX,
};
use pacsvault_ports::peer::{Class, ErrorCode, Find, FindLevel, Freshness, RequestError, Scope};

use crate::{
    objects::{ObjectReader, ObjectWriter},
    source::Source,
    write::PutOutput,
};

/// The tags of the attributes that identify a patient and are copied by a merge: name, ID, issuer, birth date and sex.
pub const IDENTITY: [u32; 5] =
    [tags::PATIENT_NAME, tags::PATIENT_ID, tags::ISSUER_OF_PATIENT_ID, tags::PATIENT_BIRTH_DATE, tags::PATIENT_SEX];

/// The result of [`Corrections::merge`].
#[derive(Debug, Default)]
pub struct MergeOutcome {
    /// The studies that were moved to the target patient.
    pub studies: Vec<Uid>,
    /// The studies that were not moved. They contain instances of a third patient, or instances of both patients and an
    /// existing correction.
    pub skipped: Vec<Uid>,
}

/// Returns the reason that was given for a correction.
pub fn reason(correction: &CommittedVersion) -> &str {
    value(correction.attributes(), tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION)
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

/// Parses the content of a document written by [`Corrections::correct`]. Returns its attributes followed by the reason, or
/// `None` if the content is not a correction.
pub fn parse_correction(content: &[u8]) -> Option<Vec<Attribute>> {
    let attribute = |line: &str| {
        let (tag, value) = line.strip_prefix('(')?.split_once(") ")?;
        let tag = u32::from_str_radix(&tag.replace(',', ""), 16).ok().filter(|_| tag.len() == 9)?;
        Some(Attribute { tag, value: value.to_owned() })
    };
    let (_, rest) = str::from_utf8(content).ok()?.strip_prefix("correction ")?.split_once(": ")?;
    let mut lines = rest.strip_suffix('\n')?.split('\n');
    let mut attributes =
        vec![Attribute { tag: tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION, value: lines.next()?.to_owned() }];
    for line in lines {
        match attribute(line) {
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
    pub(crate) fn new(coordinator: Coordinator, tenant: Tenant, reader: ObjectReader, writer: ObjectWriter) -> Self {
        Self { coordinator, tenant, reader, writer }
    }

    /// Returns the current correction of a study, or `None` if the study has none.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no node responds.
    pub async fn current(&self, tenant: &Tenant, study: &Uid) -> Result<Option<CommittedVersion>, RequestError> {
        match self.reader.lookup(&correction_of(tenant, study), None).await {
            Ok(found) => Ok(Some(found).filter(is_correction)),
            Err(fault) if fault.class == Class::NotFound => Ok(None),
            Err(fault) => Err(fault),
        }
    }

    /// Returns all corrections of a study, with the current one last. The read is linearizable.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached.
    pub async fn history(&self, study: &Uid) -> Result<Vec<CommittedVersion>, RequestError> {
        match self
            .reader
            .lookup_with_freshness(&correction_of(&self.tenant, study), None, Freshness::Linearizable)
            .await
        {
            Ok(newest) => self.reader.versions_of(&newest).await,
            Err(fault) if fault.class == Class::NotFound => Ok(Vec::new()),
            Err(fault) => Err(fault),
        }
    }

    /// Replaces the correction of a study with `attributes`. An empty list restores the values in the DICOM files.
    ///
    /// Changing the [`IDENTITY`] attributes renames the patient or moves the study to another patient. The correction
    /// applies to the patients listed in the [`MEANT_PATIENTS`] attribute or, if that is absent, to all patients that
    /// the study's instances currently name.
    ///
    /// # Errors
    /// See [`Client::put`](crate::Client::put).
    pub async fn correct(
        &self,
        study: &Uid,
        mut attributes: Vec<Attribute>,
        why: &str,
    ) -> Result<PutOutput, RequestError> {
        let tenant = &self.tenant;
        let last = self.history(study).await?.last().map_or(0, |last| last.version.0);
        attributes.retain(|attribute| attribute.tag != tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION);
        if attributes.iter().all(|attribute| attribute.tag == MEANT_PATIENTS) {
            attributes.clear();
        } else if meant(&attributes).is_none() {
            mean(&mut attributes, self.original_patients(study).await?);
        }
        // Each is other content than the last one, also when the same counts again: so it is a version of its own.
        let mut text = format!("correction {} of study {study}: {why}\n", last + 1);
        for Attribute { tag, value } in &attributes {
            // A text takes all that is written to it.
            let _ = writeln!(text, "({:04x},{:04x}) {value}", tag >> 16, tag & 0xffff);
        }
        attributes.push(Attribute { tag: tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION, value: why.to_owned() });
        let mut header = PutHeader::new(correction_of(tenant, study), CORRECTION);
        header.attributes = attributes;
        self.writer.put(header, &Source::from(Bytes::from(text)), &|_| {}).await
    }

    /// Moves all studies of the patient with the ID `from` to the patient with the ID `into`, by correcting each study.
    ///
    /// # Errors
    /// Returns `PV-INVALID-ARGUMENT` if either ID is used by more than one issuer, and `PV-NOT-FOUND` if `into` has no
    /// studies. The merge is not atomic. After any other error or a cancellation, repeat the call to move the remaining
    /// studies.
    pub async fn merge(&self, from: &str, into: &str) -> Result<MergeOutcome, RequestError> {
        let (of_source, of_target) = (self.patient_studies(from).await?, self.patient_studies(into).await?);
        check_one_patient(&of_source)?;
        check_one_patient(&of_target)?;
        let target = of_target.first().ok_or_else(|| {
            let text = "cannot merge patients: the target patient has no studies; to change the patient ID of a \
                        study, use `pacsvault study correct STUDY PatientID=ID`";
            RequestError::new(Class::NotFound, ErrorCode::NotFound, text)
        })?;
        let identity = IDENTITY.map(|tag| Attribute { tag, value: value(target, tag).to_owned() });
        let mut merged = MergeOutcome::default();
        for study in uids(&of_source) {
            let patients = self.patients_in(&study).await?;
            let mut right = self.history(&study).await?.last().map(corrected_attributes).unwrap_or_default();
            if patients.iter().any(|id| id != from && (id != into || !right.is_empty())) {
                merged.skipped.push(study);
                continue;
            }
            right.retain(|attribute| attribute.tag != MEANT_PATIENTS);
            self.correct(&study, with_identity(right, &identity), &MergeMarker { from, into }.encode()).await?;
            merged.studies.push(study);
        }
        Ok(merged)
    }

    /// Reverses a [`Corrections::merge`], and returns the studies that were moved back to `from`. Later corrections of other
    /// attributes are preserved.
    ///
    /// # Errors
    /// The operation is not atomic. After an error or a cancellation, repeat the call to move the remaining studies.
    pub async fn unmerge(&self, from: &str, into: &str) -> Result<Vec<Uid>, RequestError> {
        let marker = MergeMarker { from, into };
        let mut returned = Vec::new();
        for study in uids(&self.patient_studies(into).await?) {
            let known = self.history(&study).await?;
            let present = known.last().map(corrected_attributes).unwrap_or_default();
            let identity = with_identity(Vec::new(), &present);
            let is_it = |one: &CommittedVersion| {
                marker.is_on(one.attributes()) && with_identity(Vec::new(), &corrected_attributes(one)) == identity
            };
            let Some(at) = known.iter().rposition(is_it) else { continue };
            // What counted before the merge: the last one, unless an earlier one had been restored.
            let earlier = known.iter().filter(|one| one.version < known[at].version);
            let before = earlier.max_by_key(|one| (one.highest.unwrap_or(one.version), one.highest.is_some()));
            let before = before.map(corrected_attributes).unwrap_or_default();
            self.correct(&study, with_identity(present, &before), &format!("undo: {}", marker.encode())).await?;
            returned.push(study);
        }
        Ok(returned)
    }

    /// Returns the patients that a study's DICOM files name, ignoring corrections, in the format of [`patient_label`].
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached.
    pub async fn original_patients(&self, study: &Uid) -> Result<BTreeSet<String>, RequestError> {
        let images = self.reader.list_instances(&self.tenant, Scope::Study(study.clone())).await?;
        Ok(images.iter().map(|image| patient_label(image.attributes())).collect())
    }

    /// Returns the patient IDs under which a search finds the study.
    async fn patients_in(&self, study: &Uid) -> Result<BTreeSet<String>, RequestError> {
        let rows = self.studies(Attribute { tag: tags::STUDY_INSTANCE_UID, value: study.to_string() }).await?;
        Ok(rows.iter().map(|row| value(row, tags::PATIENT_ID).to_owned()).collect())
    }

    /// Returns the UIDs of the studies whose corrected attributes match all `keys`.
    ///
    /// # Errors
    /// Returns `PV-INVALID-ARGUMENT` if a Patient ID key is empty, can match several IDs, or is used by more than one
    /// issuer.
    pub async fn find_studies(&self, keys: Vec<Attribute>) -> Result<BTreeSet<Uid>, RequestError> {
        let patient = keys.iter().find(|key| key.tag == tags::PATIENT_ID).map(|key| key.value.clone());
        patient.as_deref().map_or(Ok(()), check_id)?;
        let (mut studies, mut of_patient) = (BTreeSet::new(), Vec::new());
        self.each_page(keys, |rows| {
            studies.extend(uids(&rows));
            of_patient.extend(rows.into_iter().filter(|_| patient.is_some()));
        })
        .await?;
        check_one_patient(&of_patient)?;
        Ok(studies)
    }

    /// Returns the corrected attributes of each study with the given Patient ID.
    ///
    /// # Errors
    /// Returns `PV-INVALID-ARGUMENT` if `id` is empty or contains a wildcard or a backslash.
    pub async fn patient_studies(&self, id: &str) -> Result<Vec<Vec<Attribute>>, RequestError> {
        check_id(id)?;
        self.studies(Attribute { tag: tags::PATIENT_ID, value: id.to_owned() }).await
    }

    /// Returns all studies that match one key.
    async fn studies(&self, key: Attribute) -> Result<Vec<Vec<Attribute>>, RequestError> {
        let mut found = Vec::new();
        self.each_page(vec![key], |rows| found.extend(rows)).await?;
        Ok(found)
    }

    async fn each_page(
        &self,
        wanted: Vec<Attribute>,
        mut each: impl FnMut(Vec<Vec<Attribute>>),
    ) -> Result<(), RequestError> {
        let mut find = Find {
            tenant: self.tenant.clone(),
            level: FindLevel::Study,
            filters: wanted,
            fuzzy: false,
            order: None,
            skip_rows: 0,
            page_token: Vec::new(),
            page_size: LIST_ROWS_MAX,
            count: false,
            freshness: Freshness::Linearizable,
        };
        loop {
            let page =
                self.coordinator.search(Find { freshness: self.reader.fresh(find.freshness), ..find.clone() }).await?;
            each(page.rows);
            find.page_token = page.next_page_token;
            if find.page_token.is_empty() {
                return Ok(());
            }
        }
    }
}

/// A merge of one patient into another, as recorded in the corrections that it writes.
///
/// A correction has no other field that distinguishes a merge from a manual change of the patient ID, so the encoded
/// form is part of the stored format and must never be reworded: earlier merges could no longer be reversed.
struct MergeMarker<'a> {
    from: &'a str,
    into: &'a str,
}

impl MergeMarker<'_> {
    /// Returns the value of the [`tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION`] attribute that identifies this merge.
    fn encode(&self) -> String {
        format!("patient {} merged into {}", self.from, self.into)
    }

    fn is_on(&self, correction: &[Attribute]) -> bool {
        value(correction, tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION) == self.encode()
    }
}

fn value(row: &[Attribute], tag: u32) -> &str {
    row.iter().find(|attribute| attribute.tag == tag).map_or("", |attribute| &attribute.value)
}

fn uids(studies: &[Vec<Attribute>]) -> BTreeSet<Uid> {
    studies.iter().filter_map(|row| value(row, tags::STUDY_INSTANCE_UID).parse().ok()).collect()
}

/// Rejects a value that could match more than one patient ID.
fn check_id(id: &str) -> Result<(), RequestError> {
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
fn check_one_patient(studies: &[Vec<Attribute>]) -> Result<(), RequestError> {
    let issuers: BTreeSet<&str> = studies.iter().map(|row| value(row, tags::ISSUER_OF_PATIENT_ID)).collect();
    if issuers.len() < 2 {
        return Ok(());
    }
    let text = format!(
        "the patient ID is ambiguous: it is used by more than one issuer ({issuers:?}); correct individual studies \
         with `pacsvault study correct STUDY`"
    );
    Err(RequestError::new(Class::Reject, ErrorCode::InvalidArgument, text))
}

/// Replaces the [`IDENTITY`] attributes in `attributes` with those in `from`.
fn with_identity(mut attributes: Vec<Attribute>, from: &[Attribute]) -> Vec<Attribute> {
    attributes.retain(|attribute| !IDENTITY.contains(&attribute.tag));
    attributes.extend(from.iter().filter(|attribute| IDENTITY.contains(&attribute.tag)).cloned());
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
        assert!(MergeMarker { from: "TEMP", into: "4711" }.is_on(&stored));
        assert!(!MergeMarker { from: "4711", into: "TEMP" }.is_on(&stored));
    }
}
