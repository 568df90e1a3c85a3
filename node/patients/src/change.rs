//! Plans merges and demographic updates.
//!
//! A plan is based on the revisions of the records that it has read, and the catalog rejects it if
//! one of the changed records has another revision.
//!
//! # Invariants
//!
//! - A request that is repeated changes nothing.
//! - Nothing is stored for the update of a patient who has neither a study nor a record. Most
//!   messages of an HL7 feed concern people without images.
//! - A change records the demographics to which it applies. If the studies of an ID contradict each
//!   other, the change of a reconciler applies only to those that agree with it, and that of a curator
//!   fails unless one error explains the difference.
//! - Only a curator can target an ID that has been merged away.

use pacsvault_catalog::patients;
use pacsvault_dicom::{
    Agreement, DEMOGRAPHIC_TAGS, Demographics, PatientId, attribute_value, correction::check_value,
};
use pacsvault_model::{
    catalog::{command::Attribute, identity::PatientChange, retention::Pseudonym},
    ids::{Date, WallMillis},
    wire::{
        InvalidField,
        v1::{self, change_patient_request::Change},
    },
};

use crate::{
    Error,
    describe::{Census, identify},
    registry::{Registry, overwrite, parse_label, to_attributes},
};

/// The most demographics that are remembered as describing one patient.
const KNOWN_DEMOGRAPHICS_MAX: usize = 12;
/// The number of characters to which a remembered value is shortened. A valid name is not longer.
const KNOWN_VALUE_CHARS_MAX: usize = 200;
/// The maximum length of the identifier of a request.
const REQUEST_ID_BYTES_MAX: usize = 256;

/// The kind of caller that requests a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Requester {
    /// A caller who can review conflicts, and sees the affected patients before making a change.
    Curator,
    /// A system, such as an HL7 feed, that sends changes without knowing the state of the archive.
    Reconciler,
}

/// The result of planning a request.
pub struct Plan {
    pub patient: PatientId,
    /// The target of a merge or an unmerge.
    pub target: Option<PatientId>,
    /// The new states. The list is empty if the request has no effect.
    pub changes: Vec<PatientChange>,
    /// A description of the change for the audit log. It identifies the patients.
    pub description: String,
}

/// The record of a patient while it is being changed.
struct Draft {
    id: PatientId,
    pseudonym: Pseudonym,
    record: v1::PatientRecord,
    merged_into: Option<Pseudonym>,
    details: v1::PatientDetails,
}

impl Draft {
    fn load(registry: Registry<'_>, id: &PatientId) -> Result<Self, Error> {
        let pseudonym = registry.pseudonym(id)?;
        let record = patients::record(registry.view, registry.tenant, &pseudonym)?;
        let state = record.states.last();
        let details = state
            .map(|state| registry.decrypt(&pseudonym, state))
            .transpose()?;
        Ok(Self {
            id: id.clone(),
            pseudonym,
            merged_into: state.and_then(patients::merge_target),
            details: details.unwrap_or_default(),
            record,
        })
    }

    /// Returns whether one of the recent changes was made by the request `request_id`.
    fn has_seen(&self, registry: Registry<'_>, request_id: &str) -> Result<bool, Error> {
        for state in self.record.states.iter().filter(|_| !request_id.is_empty()) {
            if registry.decrypt(&self.pseudonym, state)?.request_id == request_id {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records that each of `demographics` describes this patient.
    fn remember(&mut self, demographics: impl IntoIterator<Item = Demographics>) {
        let known = &mut self.details.known;
        for mut entry in demographics {
            // A stored value can be much longer than DICOM allows.
            for value in [&mut entry.name, &mut entry.birth_date, &mut entry.sex] {
                *value = value.chars().take(KNOWN_VALUE_CHARS_MAX).collect();
            }
            known.retain(|other| Demographics::from(other) != entry);
            known.push(entry.into());
        }
        known.drain(..known.len().saturating_sub(KNOWN_DEMOGRAPHICS_MAX));
    }

    /// Returns the demographics with which the studies of this patient itself were received. The
    /// last entry belongs to the most recent study.
    fn own_demographics(&self, census: &Census) -> Vec<Demographics> {
        let own = census
            .received
            .iter()
            .filter(|(_, patient)| patient.id.as_ref() == Some(&self.id));
        own.map(|(_, patient)| patient.demographics.clone())
            .collect()
    }

    /// Returns the demographics of this patient's instances to which a change with `values` applies.
    fn affected_demographics(
        &self,
        census: &Census,
        values: &[Attribute],
        requester: Requester,
    ) -> Vec<Demographics> {
        let mut own = self.own_demographics(census);
        if own.is_empty() && self.details.known.is_empty() {
            let hidden = census
                .stored
                .iter()
                .filter(|patient| patient.id.as_ref() == Some(&self.id));
            own.extend(hidden.map(|patient| patient.demographics.clone()));
        }
        let mut evidence = Vec::from_iter(self.details.known.iter().map(Demographics::from));
        if requester == Requester::Curator
            || (evidence.is_empty() && !any_pair(&own, Demographics::contradicts))
        {
            return own;
        }
        let stated = Demographics::from_attributes(values);
        evidence.push(stated.clone());
        own.retain(|received| received.compare(&evidence) != Agreement::Contradicts);
        own.push(stated);
        own
    }

    /// Returns the attributes that a patient who is merged into this one takes over. `aliases` are
    /// the patients that have been merged into it before.
    ///
    /// The result excludes the updates and the merge of this patient itself. Those are applied when a
    /// study is presented, and must leave no trace if they are undone.
    fn inherited_attributes(
        &self,
        registry: Registry<'_>,
        census: &Census,
        aliases: &[Pseudonym],
    ) -> Result<Vec<Attribute>, Error> {
        let mut attributes = self.id.to_attributes();
        if let Some(latest) = self.own_demographics(census).last() {
            // An unknown attribute must not keep the value of a temporary identity.
            attributes.extend(latest.to_attributes());
        } else if let Some(alias) = aliases.first() {
            let details = registry.details(alias)?.unwrap_or_default();
            overwrite(&mut attributes, &to_attributes(&details.merged));
        }
        Ok(attributes)
    }

    fn unlink(&mut self) {
        self.merged_into = None;
        self.details.merged.clear();
        if self.details.updated.is_empty() {
            self.details.known.clear();
        }
    }

    fn into_change(
        self,
        registry: Registry<'_>,
        request: &v1::ChangePatientRequest,
    ) -> Result<PatientChange, Error> {
        let details = v1::PatientDetails {
            patient: self.id.exact_label(),
            request_id: request.request_id.clone(),
            reason: request.reason.clone(),
            ..self.details
        };
        let Registry {
            keyring, tenant, ..
        } = registry;
        Ok(PatientChange {
            patient: self.pseudonym,
            revision: self.record.revision,
            merged_into: self.merged_into,
            details: keyring.encrypt_patient(tenant, &self.pseudonym, &details)?,
        })
    }
}

/// A patient who has been merged, unmerged or updated since an earlier time.
pub struct ChangedPatient {
    /// It identifies the patients.
    pub description: String,
    /// The change back to the earlier state, or `None` if the record no longer has that state.
    pub undo: Option<PatientChange>,
}

/// Returns the changes after `time` that affect the studies of `patient`.
///
/// # Errors
///
/// Fails if the catalog cannot be read or a key is missing.
pub fn since(
    registry: Registry<'_>,
    patient: &Pseudonym,
    time: WallMillis,
) -> Result<Vec<ChangedPatient>, Error> {
    let Registry {
        view,
        keyring,
        tenant,
    } = registry;
    let mut changed = Vec::new();
    // Starting with the survivor, the reversal of a merge is undone without a cycle.
    for member in patients::merge_chain(view, tenant, patient, Some(time))?
        .into_iter()
        .rev()
    {
        let record = patients::record(view, tenant, &member)?;
        let Some(state) = record.states.last() else {
            continue;
        };
        let earlier_state = patients::state(view, tenant, &member, Some(time))?;
        let current = registry.decrypt(&member, state)?;
        let earlier = earlier_state
            .as_ref()
            .map(|state| registry.decrypt(&member, state))
            .transpose()?
            .unwrap_or_default();
        let event = if current.merged != earlier.merged {
            PatientId::from_attributes(&to_attributes(&current.merged)).map_or_else(
                || "unmerged".to_owned(),
                |target| format!("merged into {target}"),
            )
        } else if current.updated != earlier.updated {
            "updated".to_owned()
        } else {
            continue;
        };
        let description = format!(
            "patient {} {event} by {}",
            parse_label(&current.patient)?,
            state.changed_by
        );
        let details = v1::PatientDetails {
            patient: current.patient,
            request_id: String::new(),
            reason: format!("restored as of {}", Date(time)),
            ..earlier
        };
        let undo = PatientChange {
            patient: member,
            revision: record.revision,
            merged_into: earlier_state.as_ref().and_then(patients::merge_target),
            details: keyring.encrypt_patient(tenant, &member, &details)?,
        };
        let is_known = earlier_state.is_some() || record.revision <= record.states.len() as u64;
        changed.push(ChangedPatient {
            description,
            undo: is_known.then_some(undo),
        });
    }
    Ok(changed)
}

/// Validates `request` and computes its effect.
///
/// # Errors
///
/// Returns [`Error::Invalid`] for a malformed value or a merge that contradicts an earlier one, and
/// [`Error::Ambiguous`] if a patient in the request could be more than one person.
pub fn plan(
    registry: Registry<'_>,
    request: &v1::ChangePatientRequest,
    requester: Requester,
) -> Result<Plan, Error> {
    let change = request
        .change
        .as_ref()
        .ok_or_else(|| InvalidField::new("change", "is required"))?;
    if request.request_id.len() > REQUEST_ID_BYTES_MAX {
        let reason = format!("must be at most {REQUEST_ID_BYTES_MAX} bytes long");
        return Err(InvalidField::new("request_id", reason).into());
    }
    let demographics = to_attributes(&request.demographics);
    check_demographics(&demographics)?;
    let (patient, target) = match change {
        Change::Update(_) | Change::Reset(_) => (identify(registry, &request.patient, "")?, None),
        Change::MergeInto(label) | Change::UnmergeFrom(label) => {
            // A patient who is unknown and named without an issuer has the issuer of the other one.
            let provisional = identify(registry, &request.patient, "")?;
            let target = identify(registry, label, &provisional.issuer)?;
            check_identity(&target)?;
            let patient = identify(registry, &request.patient, &target.issuer)?;
            (patient, Some(target))
        }
    };
    let draft = Draft::load(registry, &patient)?;
    let (drafts, description) = match (change, &target) {
        _ if draft.has_seen(registry, &request.request_id)? => (Vec::new(), String::new()),
        (Change::MergeInto(_), Some(target)) => (
            merge(registry, draft, target, &demographics, requester)?,
            format!("patient {patient} merged into {target}"),
        ),
        (Change::UnmergeFrom(_), Some(target)) => (
            unmerge(registry, draft, target)?,
            format!("merge of patient {patient} into {target} undone"),
        ),
        (Change::Reset(_), _) => (
            reset(draft),
            format!("demographic updates of patient {patient} undone"),
        ),
        _ => (
            update(registry, draft, &demographics, requester)?,
            format!("demographics of patient {patient} updated"),
        ),
    };
    let changes = drafts
        .into_iter()
        .map(|draft| draft.into_change(registry, request))
        .collect::<Result<_, _>>()?;
    Ok(Plan {
        patient,
        target,
        changes,
        description,
    })
}

fn update(
    registry: Registry<'_>,
    mut draft: Draft,
    values: &[Attribute],
    requester: Requester,
) -> Result<Vec<Draft>, Error> {
    let members = patients::with_aliases(registry.view, registry.tenant, &draft.pseudonym)?;
    let census = Census::of(registry, &members)?;
    let before = to_attributes(&draft.details.updated);
    let mut updated = before.clone();
    overwrite(&mut updated, values);
    let is_current = |demographics: &Demographics| {
        let attributes = demographics.to_attributes();
        let is_equal = |value: &Attribute| attribute_value(&attributes, value.tag) == value.value;
        values.iter().all(is_equal)
    };
    // The census omits rejected and deleted studies, which can become visible again.
    let has_only_hidden_studies = census.presented.is_empty()
        && !patients::own_studies(registry.view, registry.tenant, &draft.pseudonym, 1)?.is_empty();
    let mut presented = census.presented.iter();
    let is_unnecessary = draft.record.revision == 0
        && members.len() == 1
        && !has_only_hidden_studies
        && presented.all(|(_, patient)| is_current(&patient.demographics));
    let affected = draft.affected_demographics(&census, &updated, requester);
    let known = Vec::from_iter(draft.details.known.iter().map(Demographics::from));
    let is_repeated = updated == before
        && affected
            .iter()
            .all(|received| received.compare(&known) == Agreement::Agrees);
    if is_repeated || is_unnecessary {
        return Ok(Vec::new());
    }
    if requester == Requester::Reconciler && draft.merged_into.is_some() {
        return Err(retired_id_error("patient"));
    }
    if any_pair(
        &draft.own_demographics(&census),
        Demographics::is_other_person,
    ) && (requester == Requester::Curator || !is_complete(values))
    {
        census.check_unambiguous("update the patient")?;
    }
    if affected.is_empty() {
        // The patient has only the studies of its aliases.
        draft.remember(
            census
                .presented
                .last()
                .map(|(_, patient)| patient.demographics.clone()),
        );
    }
    draft.remember(affected);
    draft.remember([Demographics::from_attributes(&updated)]);
    draft.details.updated = updated.iter().map(Into::into).collect();
    Ok(vec![draft])
}

fn reset(mut draft: Draft) -> Vec<Draft> {
    if draft.details.updated.is_empty() {
        return Vec::new();
    }
    draft.details.updated.clear();
    if draft.merged_into.is_none() {
        draft.details.known.clear();
    }
    vec![draft]
}

fn merge(
    registry: Registry<'_>,
    mut source: Draft,
    target_id: &PatientId,
    values: &[Attribute],
    requester: Requester,
) -> Result<Vec<Draft>, Error> {
    let Registry { view, tenant, .. } = registry;
    let mut target = Draft::load(registry, target_id)?;
    let target_chain = patients::merge_chain(view, tenant, &target.pseudonym, None)?;
    if source.pseudonym == target.pseudonym {
        return Ok(Vec::new());
    }
    if source.merged_into.is_some() {
        let survivor = patients::survivor(view, tenant, &source.pseudonym)?;
        if target_chain.last() == Some(&survivor) {
            return Ok(Vec::new());
        }
        return Err(InvalidField::new(
            "patient",
            "the patient has already been merged into another one; undo that merge with \
             `pacsvault patient merge --undo`, or merge the surviving patient",
        )
        .into());
    }
    let is_reversal = target_chain.contains(&source.pseudonym);
    // An ID that was assigned in error is often given to its real owner afterward. That person's
    // images must not follow the earlier merge.
    if requester == Requester::Reconciler && target.merged_into.is_some() && !is_reversal {
        return Err(retired_id_error("merge_into"));
    }
    let source_members = patients::with_aliases(view, tenant, &source.pseudonym)?;
    let source_census = Census::of(registry, &source_members)?;
    let target_members = patients::with_aliases(view, tenant, &target.pseudonym)?;
    let target_census = Census::of(registry, &target_members)?;
    if requester == Requester::Curator || !is_complete(values) {
        source_census.check_unambiguous("merge the source patient")?;
        target_census.check_unambiguous("merge into the target patient")?;
    }

    let target_aliases = &target_members[1..];
    let mut merged = target.inherited_attributes(registry, &target_census, target_aliases)?;
    overwrite(&mut merged, values);
    source.remember(source.affected_demographics(&source_census, &merged, requester));
    source.merged_into = Some(target.pseudonym);
    source.details.merged = merged.iter().map(Into::into).collect();
    if !is_reversal {
        return Ok(vec![source]);
    }
    target.unlink();
    Ok(vec![target, source])
}

fn any_pair(people: &[Demographics], differ: fn(&Demographics, &Demographics) -> bool) -> bool {
    people
        .iter()
        .any(|left| people.iter().any(|right| differ(left, right)))
}

/// Returns whether `values` are enough to tell two people with one ID apart.
fn is_complete(values: &[Attribute]) -> bool {
    let stated = Demographics::from_attributes(values);
    stated.has_name() && !stated.birth_date.is_empty()
}

fn retired_id_error(field: &'static str) -> Error {
    let reason = "the ID has been merged into another patient, so it may now mean a different \
                  person; use the surviving ID, or ask a curator to check it with `pacsvault \
                  patient show`";
    InvalidField::new(field, reason).into()
}

fn unmerge(
    registry: Registry<'_>,
    mut source: Draft,
    target: &PatientId,
) -> Result<Vec<Draft>, Error> {
    let Some(merged_into) = source.merged_into else {
        return Ok(Vec::new());
    };
    if merged_into != registry.pseudonym(target)? {
        return Err(InvalidField::new(
            "unmerge_from",
            "the patient was merged into a different patient; `pacsvault patient show` lists its \
             merges",
        )
        .into());
    }
    source.unlink();
    Ok(vec![source])
}

/// Checks that `patient` can be written to a DICOM instance.
fn check_identity(patient: &PatientId) -> Result<(), InvalidField> {
    patient
        .to_attributes()
        .iter()
        .try_for_each(check_value)
        .map_err(|reason| InvalidField::new("patient", reason))
}

fn check_demographics(values: &[Attribute]) -> Result<(), InvalidField> {
    for (position, value) in values.iter().enumerate() {
        let is_repeated = values[..position]
            .iter()
            .any(|other| other.tag == value.tag);
        if is_repeated || !DEMOGRAPHIC_TAGS.contains(&value.tag) {
            return Err(InvalidField::new(
                "demographics",
                "can contain only PatientName, PatientBirthDate and PatientSex, each at most once",
            ));
        }
        check_value(value).map_err(|reason| InvalidField::new("demographics", reason))?;
    }
    Ok(())
}
