//! Plans merges and demographic updates.
//!
//! A plan is based on the revisions of the records that it has read, and the catalog rejects it if
//! one of the changed records has another revision.
//!
//! # Invariants
//!
//! - A request that is repeated changes nothing.
//! - The valid request of a reconciler never fails. If it contradicts a merge, it suspends that merge and
//!   waits in a review.
//! - A plan does not decide which instances follow. The module `statements` derives that from the records.

use pacsvault_catalog::patients;
use pacsvault_dicom::{
    Agreement, DEMOGRAPHIC_TAGS, Demographics, PatientId, correction::check_value,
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
    describe::identify,
    first_instance::{Instances, may_be_relatives},
    registry::{Registry, parse_label, to_summary},
    statements::{self, overwrite, to_attributes},
    study::{distinct_patients, read_study},
};

/// The number of messages that the review of a merge shows.
const WAITING_MESSAGES_MAX: usize = 8;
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

/// The demographics in a request, and the authority behind them.
#[derive(Clone, Copy)]
struct Claim<'a> {
    values: &'a [Attribute],
    requester: Requester,
    overrides_contradiction: bool,
}

impl Claim<'_> {
    /// Returns whether a curator vouches that `former` and `later` describe one person.
    fn vouches_for(&self, former: &Demographics, later: &Demographics) -> bool {
        self.requester == Requester::Curator
            && (self.overrides_contradiction || !former.compare(later).is_other_person())
    }
}

/// The record of a patient while it is being changed.
struct Draft<'a> {
    registry: Registry<'a>,
    id: PatientId,
    pseudonym: Pseudonym,
    record: v1::PatientRecord,
    merged_into: Option<Pseudonym>,
    details: v1::PatientDetails,
    /// `details` as they are stored.
    original: v1::PatientDetails,
}

impl<'a> Draft<'a> {
    fn load(registry: Registry<'a>, id: &PatientId) -> Result<Self, Error> {
        let pseudonym = registry.pseudonym(id)?;
        let record = patients::record(registry.view, registry.tenant, &pseudonym)?;
        let mut details = v1::PatientDetails::default();
        if let Some(state) = record.states.last() {
            details = load_details(registry, &pseudonym, state)?;
        }
        Ok(Self {
            registry,
            id: id.clone(),
            pseudonym,
            merged_into: record.states.last().and_then(patients::merge_target),
            original: details.clone(),
            details,
            record,
        })
    }

    /// Returns whether one of the recent changes was made by the request `request_id`.
    fn has_seen(&self, request_id: &str) -> Result<bool, Error> {
        for state in self.record.states.iter().filter(|_| !request_id.is_empty()) {
            if self.registry.decrypt(&self.pseudonym, state)?.request_id == request_id {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn current(&self) -> Option<Demographics> {
        statements::current(&self.details)
    }

    /// Returns the first statement, unless it describes another person than the current one.
    fn original_statement(&self) -> Option<Demographics> {
        let first = statements::values(self.details.statements.first()?.values.as_ref());
        let rule = statements::rule(std::slice::from_ref(&self.details))?;
        rule.confirms(&first).then_some(first)
    }

    fn add_statement(&mut self, stated: &Demographics) -> Result<(), Error> {
        let is_placeholder = self.registry.is_placeholder(stated)?;
        statements::add(&mut self.details, stated, is_placeholder);
        Ok(())
    }

    /// Lets the first instance take the place of the first statement, before `stated` is recorded.
    ///
    /// If `stated` repeats a later instance instead, it does not show that the first one is the same person.
    fn adopt_first_instance(&mut self, stated: &Demographics) -> Result<(), Error> {
        if !self.details.statements.is_empty() {
            return Ok(());
        }
        let instances = Instances::of(self.registry, &self.id, None)?;
        let comparison = instances.first.compare(stated);
        let is_repeated = |received: &&Demographics| {
            comparison.is_contradiction() && received.compare(stated).agrees()
        };
        let mut received = instances
            .descriptions
            .iter()
            .map(|description| &description.received);
        let repeated = received.find(is_repeated);
        if instances.first_study.is_none() {
            return self.adopt_hidden_instance();
        }
        if repeated.is_none()
            || comparison.is_new_family_name()
            || self.registry.is_placeholder(&instances.first)?
        {
            self.add_statement(&instances.first)?;
        } else if let Some(received) = repeated {
            self.add_statement(received)?;
        }
        Ok(())
    }

    /// A rejected or deleted instance can become visible again.
    fn adopt_hidden_instance(&mut self) -> Result<(), Error> {
        let Registry {
            view,
            keyring,
            tenant,
        } = self.registry;
        for scope in patients::own_studies(
            view,
            tenant,
            &self.pseudonym,
            patients::COMPARED_STUDIES_MAX,
        )? {
            let groups = read_study(view, keyring, &scope, |study| {
                study.identifying_attributes()
            })?;
            let mut own = distinct_patients(&groups)
                .into_iter()
                .filter(|patient| patient.id.as_ref() == Some(&self.id));
            if let Some(patient) = own.find(|patient| patient.demographics.has_name()) {
                return self.add_statement(&patient.demographics);
            }
        }
        Ok(())
    }

    /// Returns whether `stated` would be the first statement, and the first instance may well be a
    /// misfiled one, although it differs in only one value or has a placeholder name.
    fn doubts_first_instance(&self, stated: &Demographics) -> Result<bool, Error> {
        if !self.details.statements.is_empty() {
            return Ok(false);
        }
        let first = Instances::of(self.registry, &self.id, None)?.first;
        Ok(if self.registry.is_placeholder(&first)? {
            first.compare(stated).sex == Agreement::Contradiction
        } else {
            may_be_relatives(&first, stated)
        })
    }

    /// Records the demographics in `claim`, and gives them to the instances if they are new.
    fn state(&mut self, claim: Claim<'_>) -> Result<(), Error> {
        let is_first = self.details.statements.is_empty();
        let claimed = Demographics::from_attributes(claim.values);
        if claim.requester == Requester::Curator || !self.doubts_first_instance(&claimed)? {
            self.adopt_first_instance(&claimed)?;
        }
        let former = self.current();
        let stated = former.clone().unwrap_or_default().with(claim.values);
        let mut is_new = former.as_ref().is_some_and(|former| *former != stated);
        if !is_new && (is_first || claim.requester == Requester::Curator) {
            let instances = Instances::of(self.registry, &self.id, None)?.descriptions;
            let updated = to_attributes(&self.details.updated);
            let mut presented = instances
                .iter()
                .map(|description| description.received.with(&updated));
            is_new = presented.any(|own| {
                !own.compare(&stated).is_contradiction() && own.with(claim.values) != own
            });
        }
        if is_new {
            let mut updated = to_attributes(&self.details.updated);
            overwrite(&mut updated, claim.values);
            self.details.updated = updated.iter().map(Into::into).collect();
        }
        if let Some(former) = former.as_ref().filter(|former| **former != stated) {
            // A return to earlier values rejects the statements since then, and does not vouch for them.
            let is_return = former.compare(&stated).is_other_person()
                && self.details.statements.iter().any(|earlier| {
                    statements::values(earlier.values.as_ref())
                        .compare(&stated)
                        .agrees()
                });
            if statements::is_unidentified(&self.details)
                || (!is_return && claim.vouches_for(former, &stated))
            {
                statements::identify(&mut self.details.identifications, former, &stated, false);
            }
            if former.compare(&stated).is_contradiction() {
                statements::withdraw_since(&mut self.details, &stated);
            }
        }
        if former.as_ref() != Some(&stated) {
            self.add_statement(&stated)?;
        }
        Ok(())
    }

    /// Returns the demographics with which a study is presented that arrived before any suspension.
    fn presented(&self) -> Result<Demographics, Error> {
        let rule = self
            .registry
            .rule(&self.id, None, &|| Ok(WallMillis::default()))?;
        Ok(self
            .current()
            .unwrap_or_default()
            .with(&rule.unwrap_or_default().attributes))
    }

    /// Returns whether the merge of this patient concerns any study.
    fn affects_studies(&self) -> Result<bool, Error> {
        let Registry { view, tenant, .. } = self.registry;
        let members = patients::group(view, tenant, &self.pseudonym)?;
        Ok(!patients::studies_of(view, tenant, &members)?.is_empty())
    }

    /// Excludes new studies from the merge, and adds a message about `patient` to its review.
    fn suspend(&mut self, patient: &PatientId, stated: Demographics) {
        let waiting = &mut self.details.suspension.get_or_insert_default().waiting;
        let message = to_summary(patient.exact_label(), stated);
        if !waiting.contains(&message) {
            waiting.push(message);
            waiting.drain(..waiting.len().saturating_sub(WAITING_MESSAGES_MAX));
        }
    }

    fn unlink(&mut self) {
        self.merged_into = None;
        self.details.merged.clear();
        self.details.merge_identifications.clear();
        self.details.suspension = None;
    }

    /// Gives a retired ID without any studies to a new patient.
    fn start_over(&mut self) {
        self.merged_into = None;
        self.details = v1::PatientDetails::default();
    }

    fn into_change(self, request: &v1::ChangePatientRequest) -> Result<PatientChange, Error> {
        let details = v1::PatientDetails {
            patient: self.id.exact_label(),
            request_id: request.request_id.clone(),
            reason: request.reason.clone(),
            ..self.details
        };
        new_state(
            self.registry,
            &self.pseudonym,
            self.record.revision,
            self.merged_into,
            &details,
        )
    }
}

/// Decrypts `state` so that its details can be stored in a later state.
fn load_details(
    registry: Registry<'_>,
    patient: &Pseudonym,
    state: &v1::PatientState,
) -> Result<v1::PatientDetails, Error> {
    let mut details = registry.decrypt(patient, state)?;
    if let Some(suspension) = &mut details.suspension {
        suspension.since_millis.get_or_insert(state.time_millis);
    }
    Ok(details)
}

fn new_state(
    registry: Registry<'_>,
    patient: &Pseudonym,
    revision: u64,
    merged_into: Option<Pseudonym>,
    details: &v1::PatientDetails,
) -> Result<PatientChange, Error> {
    let current = statements::current(details).filter(|_| merged_into.is_none());
    Ok(PatientChange {
        patient: *patient,
        revision,
        merged_into,
        person: registry.person(
            &parse_label(&details.patient)?.issuer,
            &current.unwrap_or_default(),
        )?,
        is_passive: merged_into.is_none() && details.updated.is_empty(),
        details: registry
            .keyring
            .encrypt_patient(registry.tenant, patient, details)?,
    })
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
    let Registry { view, tenant, .. } = registry;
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
            .map(|state| load_details(registry, &member, state))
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
        let merged_into = earlier_state.as_ref().and_then(patients::merge_target);
        let undo = new_state(registry, &member, record.revision, merged_into, &details)?;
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
/// Returns [`Error::Invalid`] for a malformed value, or if a curator contradicts an earlier merge, and
/// [`Error::Ambiguous`] if several issuers use an ID in the request.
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
    let is_confirmation = matches!(change, Change::Confirm(_));
    if requester != Requester::Curator && (is_confirmation || request.overrides_contradiction) {
        return Err(
            InvalidField::new("change", "only a curator can confirm a contradiction").into(),
        );
    }
    // A confirmation repeats the values of an instance, which need not be valid.
    if !is_confirmation {
        check_demographics(&demographics)?;
    }
    let claim = Claim {
        values: &demographics,
        requester,
        overrides_contradiction: request.overrides_contradiction,
    };
    let (patient, target) = match change {
        Change::Update(_) | Change::Reset(_) | Change::Confirm(_) => {
            (identify(registry, &request.patient, "")?, None)
        }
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
        _ if draft.has_seen(&request.request_id)? => (Vec::new(), String::new()),
        (Change::MergeInto(_), Some(target)) => (
            merge(draft, target, claim)?,
            format!("patient {patient} merged into {target}"),
        ),
        (Change::UnmergeFrom(_), Some(target)) => (
            vec![unmerge(draft, target, requester)?],
            format!("merge of patient {patient} into {target} undone"),
        ),
        (Change::Reset(_), _) => (
            vec![reset(draft)],
            format!("demographic updates of patient {patient} undone"),
        ),
        (Change::Confirm(_), _) => (
            vec![confirm(
                draft,
                &Demographics::from_attributes(&demographics),
            )?],
            format!("instances of patient {patient} confirmed"),
        ),
        _ => (
            vec![update(draft, claim)?],
            format!("demographics of patient {patient} updated"),
        ),
    };
    let changes = drafts
        .into_iter()
        .filter(|draft| draft.details != draft.original)
        .map(|draft| draft.into_change(request))
        .collect::<Result<_, _>>()?;
    Ok(Plan {
        patient,
        target,
        changes,
        description,
    })
}

fn update<'a>(mut draft: Draft<'a>, claim: Claim<'_>) -> Result<Draft<'a>, Error> {
    if draft.merged_into.is_some() {
        if claim.requester == Requester::Curator {
            return Err(InvalidField::new("patient", "the patient has been merged into another one; update the survivor, which `pacsvault patient show` names").into());
        }
        let stated = Demographics::from_attributes(claim.values);
        if draft.details.suspension.is_none()
            && !stated.compare(&draft.presented()?).is_contradiction()
        {
            return Ok(draft);
        }
        if draft.affects_studies()? {
            draft.suspend(&draft.id.clone(), stated);
            return Ok(draft);
        }
        draft.start_over();
    }
    draft.state(claim)?;
    Ok(draft)
}

fn confirm<'a>(mut draft: Draft<'a>, received: &Demographics) -> Result<Draft<'a>, Error> {
    if draft.merged_into.is_none() {
        draft.adopt_first_instance(&Demographics::default())?;
    }
    // A confirmation applies to all studies, but a suspended merge gives them different patients.
    let Registry { view, tenant, .. } = draft.registry;
    for member in patients::merge_chain(view, tenant, &draft.pseudonym, None)? {
        let details = draft.registry.details(&member)?;
        if details.is_some_and(|details| details.suspension.is_some()) {
            let reason = "a merge of this patient is under review; resolve that conflict first";
            return Err(InvalidField::new("patient", reason).into());
        }
    }
    let presented = draft.presented()?;
    let current = draft.details.statements.pop();
    draft.add_statement(received)?;
    draft
        .details
        .statements
        .retain(|statement| Some(statement) != current.as_ref());
    draft.details.statements.extend(current);
    let details = &mut draft.details;
    let list = if draft.merged_into.is_some() {
        &mut details.merge_identifications
    } else {
        &mut details.identifications
    };
    statements::identify(list, received, &presented, true);
    Ok(draft)
}

fn reset(mut draft: Draft<'_>) -> Draft<'_> {
    if !draft.details.updated.is_empty() {
        let original = draft.original_statement();
        let details = &mut draft.details;
        details.updated.clear();
        details.identifications.clear();
        details.statements.truncate(1);
        if let Some(original) = original {
            for link in &mut details.merge_identifications {
                link.former = Some(original.clone().into());
            }
        }
    }
    draft
}

fn merge<'a>(
    mut source: Draft<'a>,
    target_id: &PatientId,
    claim: Claim<'_>,
) -> Result<Vec<Draft<'a>>, Error> {
    let registry @ Registry { view, tenant, .. } = source.registry;
    let mut target = Draft::load(registry, target_id)?;
    let target_chain = patients::merge_chain(view, tenant, &target.pseudonym, None)?;
    let stated = Demographics::from_attributes(claim.values);
    let is_curator = claim.requester == Requester::Curator;
    if source.pseudonym == target.pseudonym {
        return Ok(Vec::new());
    }
    if source.merged_into.is_some() {
        let is_repeated =
            target_chain.last() == Some(&patients::survivor(view, tenant, &source.pseudonym)?);
        if is_repeated && (is_curator || source.details.suspension.is_none()) {
            source.details.suspension = None;
            return Ok(vec![source]);
        }
        if is_curator {
            return Err(InvalidField::new(
                "patient",
                "the patient has already been merged into another one; undo that merge with \
                 `pacsvault patient merge --undo`, or merge the surviving patient",
            )
            .into());
        }
        if source.affects_studies()? {
            source.suspend(target_id, stated);
            return Ok(vec![source]);
        }
        source.start_over();
    }
    if target_chain.contains(&source.pseudonym) {
        if !is_curator && target.details.suspension.is_some() {
            target.suspend(&source.id, stated);
            return Ok(vec![target]);
        }
        target.unlink();
    }
    source.adopt_first_instance(&stated)?;
    if target.merged_into.is_none() {
        if is_curator || !target.doubts_first_instance(&stated)? {
            target.adopt_first_instance(&stated)?;
        }
        // Later instances of the target are compared with what those of the source now show.
        if target.current().is_none() {
            target.add_statement(&source.current().unwrap_or_default().with(claim.values))?;
        }
    }
    let resulting = target.current().unwrap_or_default().with(claim.values);
    let mut merged = target.id.to_attributes();
    // The updates of the target are applied later, and must leave no trace here if they are undone.
    let updated = to_attributes(&target.details.updated);
    let original = target
        .original_statement()
        .filter(|first| first.with(&updated) == resulting);
    let inherited = original.unwrap_or_else(|| resulting.clone());
    if inherited.has_name() {
        // An unknown attribute must not keep the value of a temporary identity.
        merged.extend(inherited.to_attributes());
    }
    overwrite(&mut merged, claim.values);
    if let Some(former) = source.current()
        && (statements::is_unidentified(&source.details) || claim.vouches_for(&former, &resulting))
    {
        statements::identify(
            &mut source.details.merge_identifications,
            &former,
            &inherited,
            false,
        );
    }
    source.merged_into = Some(target.pseudonym);
    source.details.merged = merged.iter().map(Into::into).collect();
    Ok(vec![target, source])
}

fn unmerge<'a>(
    mut source: Draft<'a>,
    target: &PatientId,
    requester: Requester,
) -> Result<Draft<'a>, Error> {
    let registry = source.registry;
    let chain = patients::merge_chain(registry.view, registry.tenant, &source.pseudonym, None)?;
    let position = chain.iter().position(|member| {
        registry
            .pseudonym(target)
            .is_ok_and(|target| target == *member)
    });
    match (requester, position) {
        _ if chain.len() == 1 => {}
        (Requester::Reconciler, None | Some(0)) => {}
        (Requester::Reconciler, Some(_)) if source.affects_studies()? => {
            source
                .details
                .suspension
                .get_or_insert_default()
                .since_millis = Some(0);
            source.suspend(&source.id.clone(), source.current().unwrap_or_default());
        }
        (Requester::Reconciler, Some(_)) => source.unlink(),
        (Requester::Curator, Some(1)) => {
            let waiting = source.details.suspension.take().unwrap_or_default().waiting;
            source.unlink();
            // The message is not known to describe the earlier instances, so it identifies nobody.
            if let Some(message) = waiting
                .iter()
                .rfind(|message| message.patient == source.id.exact_label())
            {
                let mut stated = Demographics::from(message);
                stated.complete(&source.current().unwrap_or_default());
                if source.current().as_ref() != Some(&stated) {
                    source.details.updated =
                        stated.to_attributes().iter().map(Into::into).collect();
                    source.add_statement(&stated)?;
                }
            }
        }
        (Requester::Curator, _) => {
            return Err(InvalidField::new(
                "unmerge_from",
                "the patient was merged into a different patient; `pacsvault patient show` lists its \
                 merges",
            )
            .into());
        }
    }
    Ok(source)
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
