//! Moves instances to another study, or to a new one.
//!
//! An instance that changes its study is a new instance (`SPEC: IHE RAD TF-2 §4.74`). A move
//! therefore stores a copy with new UIDs, and rejects the original.
//! [`Reinstatement`](super::rejection::Reinstatement) reverses it.
//!
//! # Invariants
//!
//! - The originals are rejected in one atomic step, after all copies are durable. An interruption
//!   can leave an image in both studies, but never in neither.
//! - Repeating an operation completes it, and stores no second copy.
//! - A copy contains the corrected attributes, but not the effects of merges and demographic
//!   updates. Those rules apply to the copy when it is sent, and can still be undone.
//! - A copy for another patient contains no patient attributes of its original, not even in the
//!   Original Attributes Sequence. The original remains as the evidence.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_dicom::{
    INDEXED, Patient, attribute_value,
    correction::is_correctable,
    edit::{Edit, Reason, describes_patient},
    tags,
};
use pacsvault_model::{
    catalog::{command::Attribute, identity::REJECTED_INSTANCES_MAX},
    documents::ISSUER_IS_ASSIGNED,
    ids::{ObjectKey, StudyItem, Uid, WallMillis},
};
use pacsvault_ports::peer::{ErrorCode, RequestError};

use super::{
    TenantArchive, are_several_people,
    copies::{self, Copies, GENERATIONS_MAX},
    not_found, rejected,
    rejection::{MOVED, set_reason},
    rewrite::store_copy,
    selection::{Instance, Selection, SeriesSummary, StudyContents, uids_of},
};

/// The number of instances that are copied concurrently.
const CONCURRENT_COPIES: usize = 4;

/// The result of planning a move or a split.
pub enum Plan {
    /// The instances have yet to be moved.
    Pending(Box<Relocation>),
    /// All selected instances have already been moved to this study.
    Complete(Uid),
}

/// A planned move or split.
pub struct Relocation {
    source: StudyContents,
    originals: Vec<Instance>,
    target_uid: Uid,
    /// The existing study that receives the copies, or `None` for a split.
    target: Option<Target>,
    /// The SOP Instance UID of the copy of each original.
    copy_uids: BTreeMap<Uid, Uid>,
    /// The copies that an interrupted run has stored.
    stored_copies: BTreeSet<Uid>,
}

/// The patient and study attributes of an existing study.
struct Target {
    /// The attributes after the study's correction.
    attributes: Vec<Attribute>,
    /// The patient under which the study is presented.
    patient: Option<Patient>,
}

/// Plans to move the selected instances to the study `target`, where they receive its patient and
/// study attributes. If `target` is `None`, plans to split them off into a new study with the same
/// attributes. Rejected instances are not moved.
///
/// # Errors
/// Returns `PV-NOT-FOUND` if the selection or the target has no visible instance, and
/// `PV-AMBIGUOUS-PATIENT` if one of them contains several patients.
pub async fn plan(
    archive: TenantArchive<'_>,
    selection: &Selection,
    target: Option<&Uid>,
) -> Result<Plan, RequestError> {
    let study = &selection.study;
    if target == Some(study) {
        let message = "cannot move instances to the study that already contains them";
        return Err(rejected(ErrorCode::InvalidArgument, message));
    }
    let source = StudyContents::load(archive, study).await?;
    let selected = source.select(selection)?;
    let mut originals = selected.clone();
    originals.retain(|instance| source.is_visible(instance));
    if originals.is_empty() {
        let copies = Copies::find(archive, study, &uids_of(&selected)).await?;
        return completed_target(study, &copies, target).map(Plan::Complete);
    }
    check_movable(&source, &originals)?;
    let existing_target = match target {
        Some(uid) => Some(StudyContents::load(archive, uid).await?),
        None => None,
    };
    let copies = Copies::find(archive, study, &uids_of(&originals)).await?;
    let mut copy_uids = BTreeMap::new();
    for original in &originals {
        let uid = choose_copy_uid(study, original, &copies, existing_target.as_ref())?;
        copy_uids.insert(original.uid.clone(), uid);
    }
    let first_copy = copy_uids.values().next().unwrap_or(study);
    let target_uid = target.map_or_else(|| copies::study_uid(first_copy), Uid::clone);
    let mut stored_copies = BTreeSet::new();
    for (uid, copy) in copies.by_uid.iter().filter(|(_, copy)| copy.is_visible) {
        if copy.study != target_uid {
            let message = format!(
                "cannot move the instances: an interrupted move or split has copied some of them to \
                 study {}; repeat that command, or discard its copies with `pacsvault study \
                 reinstate {study}`",
                copy.study
            );
            return Err(rejected(ErrorCode::InvalidArgument, message));
        }
        stored_copies.insert(uid.clone());
    }
    Ok(Plan::Pending(Box::new(Relocation {
        source,
        originals,
        target_uid,
        target: existing_target.as_ref().map(Target::of).transpose()?,
        copy_uids,
        stored_copies,
    })))
}

/// Returns the study to which an earlier run has moved the selected instances of `study`.
fn completed_target(
    study: &Uid,
    copies: &Copies,
    target: Option<&Uid>,
) -> Result<Uid, RequestError> {
    let visible = copies.by_uid.values().filter(|copy| copy.is_visible);
    let studies = BTreeSet::from_iter(visible.map(|copy| &copy.study));
    match Vec::from_iter(studies)[..] {
        [found] if target.is_none_or(|target| target == found) => Ok(found.clone()),
        _ => Err(not_found(format!(
            "cannot move the selected instances of study {study}: they have all been rejected or \
             moved to another study; `pacsvault study reinstate {study}` lists them"
        ))),
    }
}

fn check_movable(source: &StudyContents, originals: &[Instance]) -> Result<(), RequestError> {
    let distinct_count = BTreeSet::from_iter(uids_of(originals)).len();
    if originals.len() > REJECTED_INSTANCES_MAX {
        let message = format!(
            "cannot move {} instances in one operation: the limit is {REJECTED_INSTANCES_MAX}; \
             select fewer series",
            originals.len()
        );
        return Err(rejected(ErrorCode::InvalidArgument, message));
    }
    // A rejection hides a SOP Instance UID in all series of the study.
    let moved = BTreeSet::from_iter(originals.iter().map(|instance| &instance.uid));
    let instances = source.instances.iter();
    if instances.filter(|other| moved.contains(&other.uid)).count() > distinct_count {
        let message = format!(
            "cannot move the instances: study {} uses one of their SOP Instance UIDs in several \
             series; delete the incorrect instance first",
            source.uid
        );
        return Err(rejected(ErrorCode::InvalidArgument, message));
    }
    if are_several_people(&source.patients_of(originals)) {
        return Err(rejected(
            ErrorCode::AmbiguousPatient,
            "cannot move the instances: they belong to several patients; select the series, the \
             instances or the ID of one patient",
        ));
    }
    Ok(())
}

/// Returns the UID of the visible copy of `original`, or else the first UID that has not been used.
fn choose_copy_uid(
    study: &Uid,
    original: &Instance,
    copies: &Copies,
    target: Option<&StudyContents>,
) -> Result<Uid, RequestError> {
    let candidates = Vec::from_iter(copies::instance_uids(study, &original.uid));
    let is_visible = |uid: &&Uid| copies.by_uid.get(*uid).is_some_and(|copy| copy.is_visible);
    // The rejection of a copy remains if the copy is deleted.
    let is_unused = |uid: &&Uid| {
        !copies.by_uid.contains_key(*uid)
            && target.is_none_or(|target| !target.view.hidden.contains(*uid))
    };
    let chosen = candidates.iter().find(is_visible);
    let chosen = chosen.or_else(|| candidates.iter().find(is_unused));
    chosen.cloned().ok_or_else(|| {
        let message = format!(
            "cannot move instance {}: it has already been moved and reinstated {GENERATIONS_MAX} \
             times; correct it in the sending system and store it with a new UID",
            original.uid
        );
        rejected(ErrorCode::InvalidArgument, message)
    })
}

impl Target {
    fn of(contents: &StudyContents) -> Result<Self, RequestError> {
        let study = &contents.uid;
        let mut visible = contents.instances.clone();
        visible.retain(|instance| contents.is_visible(instance));
        if are_several_people(&contents.patients_of(&visible)) {
            let message = format!(
                "cannot move instances to study {study}: it contains several patients; separate \
                 them first with `pacsvault study split {study}`"
            );
            return Err(rejected(ErrorCode::AmbiguousPatient, message));
        }
        let first = visible.iter().min_by_key(|instance| {
            let has_id = contents
                .patient_of(instance)
                .is_some_and(|patient| patient.has_id());
            // Packing changes the log index of a version, but not its time.
            (!has_id, instance.version.time)
        });
        let first = first.ok_or_else(|| {
            not_found(format!(
                "cannot move instances to study {study}: it has no visible DICOM instance; to \
                 create a new study, use `pacsvault study split`"
            ))
        })?;
        Ok(Self {
            attributes: contents
                .view
                .corrected_attributes(first.version.attributes()),
            patient: contents.patient_of(first),
        })
    }
}

impl Relocation {
    /// Returns the instances that are moved, as they are presented now.
    pub fn series(&self) -> Vec<SeriesSummary> {
        self.source.summarize(&self.originals)
    }

    /// Returns the SOP Instance UIDs of the originals.
    pub fn instances(&self) -> Vec<Uid> {
        uids_of(&self.originals)
    }

    /// Returns the UID of the study that receives the copies.
    pub fn target_study(&self) -> &Uid {
        &self.target_uid
    }

    /// Returns the patient under which the copies will be presented.
    pub fn target_patient(&self) -> Option<Patient> {
        match &self.target {
            Some(target) => target.patient.clone(),
            None => self.source.patients_of(&self.originals).pop(),
        }
    }

    /// Stores the copies and then rejects the originals. `on_copied` is called for each instance.
    ///
    /// # Errors
    /// After an error, plan and execute the same operation again.
    pub async fn execute(
        &self,
        archive: TenantArchive<'_>,
        mut on_copied: impl FnMut(),
    ) -> Result<(), RequestError> {
        let new_uids = &self.new_uids();
        let time = archive.env().wall();
        let copy = |position: usize| async move {
            let original = &self.originals[position];
            let series = copies::series_uid(&self.source.uid, &original.series, &self.target_uid);
            let instance = self.copy_uids[&original.uid].clone();
            if !self.stored_copies.contains(&instance) {
                let mut edits = Vec::from_iter(self.attribute_edit(original, time));
                edits.push(Edit {
                    values: self.identifiers(original, &series, &instance),
                    replaces_patient: false,
                    new_uids: new_uids.clone(),
                    reason: Reason::Correct,
                    time_ms: time.0,
                    withholds_original_values: false,
                });
                let key = ObjectKey::in_study(
                    archive.tenant.clone(),
                    self.target_uid.clone(),
                    StudyItem::Instance { series, instance },
                );
                store_copy(archive, &original.version, edits, key).await?;
            }
            Ok::<(), RequestError>(())
        };
        let mut copies = stream::iter(0..self.originals.len())
            .map(copy)
            .buffer_unordered(CONCURRENT_COPIES);
        while copies.try_next().await?.is_some() {
            on_copied();
        }
        set_reason(archive, &self.source.uid, &uids_of(&self.originals), MOVED).await
    }

    /// Returns the replacements that preserve the references between the moved instances.
    fn new_uids(&self) -> BTreeMap<String, String> {
        let source = &self.source.uid;
        let mut new_uids = BTreeMap::from([(source.to_string(), self.target_uid.to_string())]);
        for Instance { series, .. } in &self.originals {
            new_uids.entry(series.to_string()).or_insert_with(|| {
                copies::series_uid(source, series, &self.target_uid).to_string()
            });
        }
        for (original, copy) in &self.copy_uids {
            new_uids.insert(original.to_string(), copy.to_string());
        }
        new_uids
    }

    /// Returns the UIDs that identify the copy of `original`.
    fn identifiers(&self, original: &Instance, series: &Uid, instance: &Uid) -> Vec<Attribute> {
        let class = attribute_value(original.version.attributes(), tags::SOP_CLASS_UID);
        let values = [
            (tags::SOP_CLASS_UID, class),
            (tags::SOP_INSTANCE_UID, instance.as_str()),
            (tags::STUDY_INSTANCE_UID, self.target_uid.as_str()),
            (tags::SERIES_INSTANCE_UID, series.as_str()),
        ];
        let to_attribute = |(tag, value): (u32, &str)| Attribute {
            tag,
            value: value.to_owned(),
        };
        values.into_iter().map(to_attribute).collect()
    }

    /// Returns the changes to the patient and study attributes of `original`, if there are any.
    fn attribute_edit(&self, original: &Instance, time: WallMillis) -> Option<Edit> {
        let view = &self.source.view;
        let stored = original.version.attributes();
        let is_reassigned = view
            .edit(&original.version)
            .is_some_and(|edit| edit.replaces_patient);
        let Some(target) = &self.target else {
            return difference(
                stored,
                &view.corrected_attributes(stored),
                is_reassigned,
                time,
            );
        };
        let is_same_patient = match (self.source.patient_of(original), &target.patient) {
            (Some(own), Some(other)) => !own.differs_from(other),
            (own, _) => own.is_none(),
        };
        difference(
            stored,
            &target.attributes,
            is_reassigned || !is_same_patient,
            time,
        )
    }
}

/// Returns the edit that gives an instance with the attributes `stored` the patient and study
/// attributes in `wanted`. Equal values are not written again, because the catalog truncates them.
fn difference(
    stored: &[Attribute],
    wanted: &[Attribute],
    replaces_patient: bool,
    time: WallMillis,
) -> Option<Edit> {
    let is_issuer_assigned = stored
        .iter()
        .any(|attribute| attribute.tag == ISSUER_IS_ASSIGNED);
    let must_write = |tag: &u32| {
        (replaces_patient && describes_patient(*tag))
            || (is_issuer_assigned && *tag == tags::ISSUER_OF_PATIENT_ID)
            || attribute_value(stored, *tag) != attribute_value(wanted, *tag)
    };
    let values: Vec<Attribute> = INDEXED
        .iter()
        .map(|attribute| attribute.tag)
        .filter(|tag| is_correctable(*tag))
        .filter(must_write)
        .map(|tag| Attribute {
            tag,
            value: attribute_value(wanted, tag).to_owned(),
        })
        .collect();
    (!values.is_empty()).then(|| Edit {
        values,
        replaces_patient,
        new_uids: BTreeMap::new(),
        reason: Reason::Correct,
        time_ms: time.0,
        withholds_original_values: replaces_patient,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attributes(pairs: &[(u32, &str)]) -> Vec<Attribute> {
        let to_attribute = |(tag, value): &(u32, &str)| Attribute {
            tag: *tag,
            value: (*value).to_owned(),
        };
        pairs.iter().map(to_attribute).collect()
    }

    #[test]
    fn assigned_issuer_is_written_to_the_copy() {
        let wanted = attributes(&[
            (tags::PATIENT_ID, "1"),
            (tags::ISSUER_OF_PATIENT_ID, "North"),
        ]);
        assert!(difference(&wanted, &wanted, false, WallMillis(0)).is_none());
        let stored = [wanted.clone(), attributes(&[(ISSUER_IS_ASSIGNED, "Y")])].concat();
        let edit = difference(&stored, &wanted, false, WallMillis(0)).expect("the file differs");
        assert!(edit.values == wanted[1..]);
    }

    #[test]
    fn copy_for_another_patient_repeats_equal_demographics() {
        let stored = attributes(&[(tags::PATIENT_ID, "1"), (tags::PATIENT_SEX, "F")]);
        let wanted = attributes(&[(tags::PATIENT_ID, "2"), (tags::PATIENT_SEX, "F")]);
        let edit = difference(&stored, &wanted, true, WallMillis(0)).expect("the file differs");
        assert_eq!(attribute_value(&edit.values, tags::PATIENT_SEX), "F");
        assert!(edit.withholds_original_values);
    }
}
