//! Corrections: what counts of a study in place of what its images say, such as the right patient.
//!
//! **Invariants.** Images stay as they were received. Each correction is a version of one document in the study, with who asked for it and why:
//! all that ever counted is there, and can count again.

use std::{collections::BTreeSet, fmt::Write};

use bytes::Bytes;
use pacsvault_coordinator::PutHeader;
use pacsvault_dicom::{
    correction::{mean, meant},
    patient_label,
};
use pacsvault_model::{
    catalog::{SealedInstance, command::Attribute},
    documents::{CORRECTION, MEANT_PATIENTS, correction_of, is_correction},
    ids::{Tenant, Uid},
    limits::LIST_ROWS_MAX,
};
use pacsvault_ports::peer::{Class, Fault, Find, FindLevel, Freshness, Scope};

use crate::{Acked, Client, Source};

/// Reason for the Attribute Modification: why somebody corrected something.
const REASON: u32 = 0x0400_0565;
const PATIENT_ID: u32 = 0x0010_0020;
const ISSUER: u32 = 0x0010_0021;
const STUDY: u32 = 0x0020_000d;
/// What tells one patient from another, and is taken over when they are merged: name, ID, issuer, date of birth and sex.
pub const IDENTITY: [u32; 5] = [0x0010_0010, PATIENT_ID, ISSUER, 0x0010_0030, 0x0010_0040];

/// What [`Client::merge`] has done.
#[derive(Debug, Default)]
pub struct Merged {
    /// These belong to the other patient now.
    pub studies: Vec<Uid>,
    /// These have images of a third patient, or of both and a correction for one: a study has only one correction.
    pub left_alone: Vec<Uid>,
}

/// Why a correction was made.
pub fn reason(correction: &SealedInstance) -> &str {
    value(correction.attributes(), REASON)
}

/// What a correction says.
pub fn said(correction: &SealedInstance) -> Vec<Attribute> {
    correction.attributes().iter().filter(|attribute| attribute.tag != REASON).cloned().collect()
}

/// The attributes of a correction, from its content: the reverse of what [`Client::correct`] writes.
pub fn parse_correction(content: &[u8]) -> Option<Vec<Attribute>> {
    let attribute = |line: &str| {
        let (tag, value) = line.strip_prefix('(')?.split_once(") ")?;
        let tag = u32::from_str_radix(&tag.replace(',', ""), 16).ok().filter(|_| tag.len() == 9)?;
        Some(Attribute { tag, value: value.to_owned() })
    };
    let (_, rest) = str::from_utf8(content).ok()?.strip_prefix("correction ")?.split_once(": ")?;
    let mut lines = rest.strip_suffix('\n')?.split('\n');
    let mut attributes = vec![Attribute { tag: REASON, value: lines.next()?.to_owned() }];
    for line in lines {
        match attribute(line) {
            Some(next) => attributes.push(next),
            None => attributes.last_mut()?.value.extend(["\n", line]),
        }
    }
    attributes.rotate_left(1);
    Some(attributes)
}

impl Client {
    /// The correction of a study that counts now; `None` when nobody ever corrected it.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn correction(&self, tenant: &Tenant, study: &Uid) -> Result<Option<SealedInstance>, Fault> {
        match self.lookup(&correction_of(tenant, study), None).await {
            Ok(found) => Ok(Some(found).filter(is_correction)),
            Err(fault) if fault.class == Class::NotFound => Ok(None),
            Err(fault) => Err(fault),
        }
    }

    /// Every correction of a study, oldest first, with all that others were told to be done.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn corrections(&self, study: &Uid) -> Result<Vec<SealedInstance>, Fault> {
        match self.find(&correction_of(&self.config().tenant, study), None, Freshness::Linearizable).await {
            Ok(newest) => self.versions_of(&newest).await,
            Err(fault) if fault.class == Class::NotFound => Ok(Vec::new()),
            Err(fault) => Err(fault),
        }
    }

    /// Makes these attributes count for a study, and no others that were corrected before. Without any the images count. Another
    /// [`IDENTITY`] changes the patient's ID, or moves the study to another patient.
    ///
    /// It is meant for the patients that [`MEANT_PATIENTS`] names; without that, for those whose images the study has now.
    ///
    /// # Errors
    /// Those of [`Client::put`].
    pub async fn correct(&self, study: &Uid, mut attributes: Vec<Attribute>, why: &str) -> Result<Acked, Fault> {
        let tenant = &self.config().tenant;
        let last = self.corrections(study).await?.last().map_or(0, |last| last.version.0);
        attributes.retain(|attribute| attribute.tag != REASON);
        if attributes.iter().all(|attribute| attribute.tag == MEANT_PATIENTS) {
            attributes.clear();
        } else if meant(&attributes).is_none() {
            mean(&mut attributes, self.patients_shown(study).await?);
        }
        // Each is other content than the last one, also when the same counts again: so it is a version of its own.
        let mut text = format!("correction {} of study {study}: {why}\n", last + 1);
        for Attribute { tag, value } in &attributes {
            // A text takes all that is written to it.
            let _ = writeln!(text, "({:04x},{:04x}) {value}", tag >> 16, tag & 0xffff);
        }
        attributes.push(Attribute { tag: REASON, value: why.to_owned() });
        let mut header = PutHeader::new(correction_of(tenant, study), CORRECTION);
        header.attributes = attributes;
        self.put(header, &Source::from(Bytes::from(text)), &|_| {}).await
    }

    /// Gives all studies of the patient with the ID `from` to the one with the ID `into`, by one correction each.
    ///
    /// # Errors
    /// `PV-INVALID`: patients of several issuers have one of the IDs. `PV-NOT-FOUND`: `into` has no study. After any other some studies
    /// may have moved: the same call again moves the rest.
    pub async fn merge(&self, from: &str, into: &str) -> Result<Merged, Fault> {
        let (of_source, of_target) = (self.studies_of(from).await?, self.studies_of(into).await?);
        check_one_patient(from, &of_source)?;
        check_one_patient(into, &of_target)?;
        let target = of_target.first().ok_or_else(|| {
            let text = format!(
                "there is no study of a patient with the ID {into}; `pacsvault correct STUDY PatientID=…` gives a study another ID"
            );
            Fault::new(Class::NotFound, "PV-NOT-FOUND", text)
        })?;
        let identity = IDENTITY.map(|tag| Attribute { tag, value: value(target, tag).to_owned() });
        let mut merged = Merged::default();
        for study in uids(&of_source) {
            let patients = self.patients_in(&study).await?;
            let mut right = self.corrections(&study).await?.last().map(said).unwrap_or_default();
            if patients.iter().any(|id| id != from && (id != into || !right.is_empty())) {
                merged.left_alone.push(study);
                continue;
            }
            right.retain(|attribute| attribute.tag != MEANT_PATIENTS);
            self.correct(&study, with_identity(right, &identity), &merging(from, into)).await?;
            merged.studies.push(study);
        }
        Ok(merged)
    }

    /// Takes [`Client::merge`] back; answers the studies that belong to `from` again. Later corrections of other things stay.
    ///
    /// # Errors
    /// Some studies may have returned: the same call again brings the rest.
    pub async fn unmerge(&self, from: &str, into: &str) -> Result<Vec<Uid>, Fault> {
        let (why, mut returned) = (merging(from, into), Vec::new());
        for study in uids(&self.studies_of(into).await?) {
            let known = self.corrections(&study).await?;
            let present = known.last().map(said).unwrap_or_default();
            let identity = with_identity(Vec::new(), &present);
            let is_it = |one: &SealedInstance| reason(one) == why && with_identity(Vec::new(), &said(one)) == identity;
            let Some(at) = known.iter().rposition(is_it) else { continue };
            // What counted before the merge: the last one, unless an earlier one had been restored.
            let earlier = known.iter().filter(|one| one.version < known[at].version);
            let before = earlier.max_by_key(|one| (one.highest.unwrap_or(one.version), one.highest.is_some()));
            let before = before.map(said).unwrap_or_default();
            self.correct(&study, with_identity(present, &before), &format!("taken back: {why}")).await?;
            returned.push(study);
        }
        Ok(returned)
    }

    /// The patients that the images of a study name, as [`patient_label`] calls them, whatever was corrected; none when it has no images.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn patients_shown(&self, study: &Uid) -> Result<BTreeSet<String>, Fault> {
        let images = self.images(&self.config().tenant, Scope::Study(study.clone())).await?;
        Ok(images.iter().map(|image| patient_label(image.attributes())).collect())
    }

    /// The patients' IDs that a study is found by.
    async fn patients_in(&self, study: &Uid) -> Result<BTreeSet<String>, Fault> {
        let rows = self.studies(Attribute { tag: STUDY, value: study.to_string() }).await?;
        Ok(rows.iter().map(|row| value(row, PATIENT_ID).to_owned()).collect())
    }

    /// The studies that match all of these keys, after corrections.
    ///
    /// # Errors
    /// `PV-INVALID`: a key is the ID of no patient, or of patients of several issuers.
    pub async fn studies_with(&self, keys: Vec<Attribute>) -> Result<BTreeSet<Uid>, Fault> {
        let patient = keys.iter().find(|key| key.tag == PATIENT_ID).map(|key| key.value.clone());
        patient.as_deref().map_or(Ok(()), check_id)?;
        let (mut studies, mut of_patient) = (BTreeSet::new(), Vec::new());
        self.each_page(keys, |rows| {
            studies.extend(uids(&rows));
            of_patient.extend(rows.into_iter().filter(|_| patient.is_some()));
        })
        .await?;
        check_one_patient(&patient.unwrap_or_default(), &of_patient)?;
        Ok(studies)
    }

    /// Studies of the patient with this ID, each with what it says.
    pub async fn studies_of(&self, id: &str) -> Result<Vec<Vec<Attribute>>, Fault> {
        check_id(id)?;
        self.studies(Attribute { tag: PATIENT_ID, value: id.to_owned() }).await
    }

    /// All studies that match one key.
    async fn studies(&self, key: Attribute) -> Result<Vec<Vec<Attribute>>, Fault> {
        let mut found = Vec::new();
        self.each_page(vec![key], |rows| found.extend(rows)).await?;
        Ok(found)
    }

    async fn each_page(&self, wanted: Vec<Attribute>, mut each: impl FnMut(Vec<Vec<Attribute>>)) -> Result<(), Fault> {
        let mut find = Find {
            tenant: self.config().tenant.clone(),
            level: FindLevel::Study,
            wanted,
            fuzzy: false,
            order: None,
            skip_rows: 0,
            page_token: Vec::new(),
            rows_max: LIST_ROWS_MAX,
            count: false,
            freshness: Freshness::Linearizable,
        };
        loop {
            let page =
                self.coordinator().search(Find { freshness: self.fresh(find.freshness), ..find.clone() }).await?;
            each(page.rows);
            find.page_token = page.next_page_token;
            if find.page_token.is_empty() {
                return Ok(());
            }
        }
    }
}

/// The reason that the corrections of a merge have, and by which they are found again.
fn merging(from: &str, into: &str) -> String {
    format!("patient {from} merged into {into}")
}

fn value(row: &[Attribute], tag: u32) -> &str {
    row.iter().find(|attribute| attribute.tag == tag).map_or("", |attribute| &attribute.value)
}

fn uids(studies: &[Vec<Attribute>]) -> BTreeSet<Uid> {
    studies.iter().filter_map(|row| value(row, STUDY).parse().ok()).collect()
}

/// Refuses what would match more than one ID.
fn check_id(id: &str) -> Result<(), Fault> {
    if id.trim().is_empty() || id.contains(['*', '?', '\\']) {
        return Err(Fault::new(Class::Reject, "PV-INVALID", format!("{id:?} is no patient's ID")));
    }
    Ok(())
}

/// Refuses an ID that patients of several issuers have.
fn check_one_patient(id: &str, studies: &[Vec<Attribute>]) -> Result<(), Fault> {
    let issuers: BTreeSet<&str> = studies.iter().map(|row| value(row, ISSUER)).collect();
    if issuers.len() < 2 {
        return Ok(());
    }
    let text = format!(
        "patients of several issuers have the ID {id}: {issuers:?}; `pacsvault correct STUDY` corrects single studies"
    );
    Err(Fault::new(Class::Reject, "PV-INVALID", text))
}

/// `attributes` with the identity that `from` tells, and with none where it tells nothing.
fn with_identity(mut attributes: Vec<Attribute>, from: &[Attribute]) -> Vec<Attribute> {
    attributes.retain(|attribute| !IDENTITY.contains(&attribute.tag));
    attributes.extend(from.iter().filter(|attribute| IDENTITY.contains(&attribute.tag)).cloned());
    attributes
}
