//! An in-memory catalog with a keyring, which stores, assesses and changes studies as a node does.
//!
//! The tests write a patient as `LABEL|NAME|BIRTH_DATE`. Study 3 has the UID `1.3`, and instance 4
//! has the UID `2.4`. Each instance has a series of its own.

use bytes::Bytes;
use pacsvault_catalog::{conflicts, retention};
use pacsvault_dicom::{Demographics, PatientId, correction::add_targets, patient_label, tags};
use pacsvault_keys::{Keyring, RootKey};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome,
        command::{Attribute, GovernanceCommand},
        history::RestorePoint,
        identity::{IdentityChange, IdentityCommand, InstanceRejection},
    },
    documents::{CORRECTION, correction_key},
    ids::{
        ClusterId, Digest, LogIndex, ObjectKey, ObjectScope, Tenant, Uid, VersionNumber, WallMillis,
    },
    policy::Policy,
    wire::v1::{self, RejectionReason, change_patient_request::Change},
};
use pacsvault_patients::{
    Error, assessment,
    change::{self, Requester},
    conflicts::disputed_instances,
    describe,
    registry::Registry,
    study::{Study, read_study},
};

use crate::catalog_support::{Replica, START, commit_record, key, write_id_at};

pub struct Archive {
    replica: Replica,
    keyring: Keyring,
    tenant: Tenant,
    /// The study and the attributes of each instance.
    stored: Vec<(u8, Vec<Attribute>)>,
    /// The caller of merges and updates.
    pub requester: Requester,
}

pub fn study_uid(study: u8) -> Uid {
    format!("1.{study}").parse().unwrap()
}

fn instance_key(study: u8, instance: u8) -> ObjectKey {
    key(&format!("main/1.{study}/3.{instance}/2.{instance}"))
}

/// Parses `NAME|BIRTH_DATE`, and omits the empty values.
fn demographics(text: &str) -> Vec<Attribute> {
    let (name, birth_date) = text.split_once('|').unwrap_or((text, ""));
    let demographics = Demographics {
        name: name.to_owned(),
        birth_date: birth_date.to_owned(),
        sex: if birth_date.is_empty() { "" } else { "F" }.to_owned(),
    };
    let mut attributes = demographics.to_attributes();
    attributes.retain(|attribute| !attribute.value.is_empty());
    attributes
}

pub fn patient_attributes(patient: &str) -> Vec<Attribute> {
    let (label, rest) = patient.split_once('|').unwrap_or((patient, ""));
    let mut attributes = PatientId::parse(label).unwrap().to_attributes();
    attributes.retain(|attribute| !attribute.value.is_empty());
    attributes.extend(demographics(rest));
    attributes
}

fn format_patient(attributes: &[Attribute]) -> String {
    let Demographics {
        name, birth_date, ..
    } = Demographics::from_attributes(attributes);
    format!("{}|{name}|{birth_date}", patient_label(attributes))
}

impl Archive {
    /// Returns an archive whose merges and updates come from an HL7 feed.
    pub fn with_feed() -> Self {
        Self {
            requester: Requester::Reconciler,
            ..Self::new()
        }
    }

    pub fn new() -> Self {
        Self {
            replica: Replica::with_cluster(),
            keyring: Keyring::initial(ClusterId([7; 16]), &RootKey::new([1; 32])),
            tenant: "main".parse().unwrap(),
            stored: Vec::new(),
            requester: Requester::Curator,
        }
    }

    pub fn registry(&self) -> Registry<'_> {
        Registry {
            view: &self.replica.state,
            keyring: &self.keyring,
            tenant: &self.tenant,
        }
    }

    /// Returns the time of the latest command. Each command advances it by one millisecond.
    pub fn now(&self) -> WallMillis {
        WallMillis(START + self.replica.index)
    }

    fn apply(&mut self, command: impl Into<Command>) {
        let outcome = self.replica.apply_one(self.now().0 + 1, command.into());
        assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
    }

    /// Assesses the due studies, and those that the results make due.
    fn assess(&mut self) {
        self.assess_among(|_| true);
    }

    /// Like [`Self::assess`], but leaves the other studies in the queue.
    pub fn assess_among(&mut self, is_selected: impl Fn(&Uid) -> bool) {
        let due = |replica: &Replica| {
            let mut studies = retention::DueQueue::Changes
                .read(&replica.state, None, None, 99)
                .unwrap();
            studies.retain(|(scope, _)| is_selected(scope.study().unwrap()));
            studies
        };
        for _round in 0..6 {
            let evaluated_at = LogIndex(self.replica.index);
            let mut commands = Vec::new();
            for (scope, _) in due(&self.replica) {
                let assess =
                    |study: &Study<'_>| assessment::with_patients(study, v1::Retention::default());
                let retention = read_study(&self.replica.state, &self.keyring, &scope, assess);
                commands.push(GovernanceCommand::Retain {
                    scope,
                    evaluated_at,
                    policy_version: self.replica.machine.policy().message().version,
                    retention: retention.unwrap(),
                });
            }
            commands.into_iter().for_each(|command| self.apply(command));
        }
        assert!(due(&self.replica).is_empty());
    }

    fn commit(&mut self, key: &ObjectKey, media_type: &str, attributes: &[Attribute]) {
        let write_id = write_id_at(self.now().0 + 1, self.replica.index);
        let encryptor = self
            .keyring
            .begin_write(key, write_id, attributes, [2; 32])
            .unwrap();
        let (content_id, encryption) = encryptor.commit_metadata(Digest::of(&write_id.0), 7, 7);
        let catalog_key = encryptor.catalog_key().to_string();
        self.apply(Command::Commit(Box::new(CommitRecord {
            content_id,
            encryption,
            media_type: media_type.to_owned(),
            ..commit_record(&catalog_key, "content", write_id)
        })));
    }

    /// Stores an instance, and does not assess its study.
    pub fn store_unassessed(&mut self, study: u8, instance: u8, attributes: &[Attribute]) {
        let uid = Attribute {
            tag: tags::SOP_INSTANCE_UID,
            value: format!("2.{instance}"),
        };
        self.stored.push((study, [attributes, &[uid]].concat()));
        self.commit(
            &instance_key(study, instance),
            "application/dicom",
            attributes,
        );
    }

    pub fn store(&mut self, study: u8, instance: u8, patient: &str) {
        self.store_unassessed(study, instance, &patient_attributes(patient));
        self.assess();
    }

    /// Assigns the instances that were stored under `label` to `patient`.
    pub fn correct(&mut self, study: u8, label: &str, patient: &str) {
        let mut correction = patient_attributes(patient);
        let named = self
            .stored
            .iter()
            .filter(|(number, stored)| *number == study && patient_label(stored) == label);
        add_targets(&mut correction, named.map(|(_, stored)| &stored[..]));
        let key = correction_key(&self.tenant, &study_uid(study));
        self.commit(&key, CORRECTION, &correction);
        self.assess();
    }

    /// Sets a first policy, before which a deletion bypasses the trash.
    pub fn enable_trash(&mut self) {
        let mut policy = Policy::development().message().clone();
        policy.version = 0;
        self.apply(GovernanceCommand::SetPolicy(policy.try_into().unwrap()));
    }

    /// Moves an instance to the trash.
    pub fn delete(&mut self, study: u8, instance: u8) {
        let key = instance_key(study, instance);
        self.apply(Command::Delete { key, version: None });
        self.assess();
    }

    /// Returns a deleted instance from the trash.
    pub fn restore(&mut self, study: u8, instance: u8) {
        let point = RestorePoint::Version(VersionNumber(1));
        self.apply(GovernanceCommand::Revert(
            instance_key(study, instance),
            point,
        ));
        self.assess();
    }

    /// Confirms the patients of a `demographics` conflict, as a curator who accepts it does.
    pub fn accept(&mut self, conflict: &v1::Conflict) {
        assert!(self.try_accept(conflict), "the confirmation is refused");
    }

    /// Returns whether every disputed patient was confirmed.
    pub fn try_accept(&mut self, conflict: &v1::Conflict) -> bool {
        let requester = std::mem::replace(&mut self.requester, Requester::Curator);
        let is_accepted = conflict.disputed.iter().all(|patient| {
            let values = format!("{}|{}", patient.name, patient.birth_date);
            self.submit(&request(&patient.patient, Change::Confirm(true), &values))
                .is_ok()
        });
        self.requester = requester;
        is_accepted
    }

    /// Erases a study that has only this instance.
    pub fn erase(&mut self, study: u8, instance: u8) {
        let key = instance_key(study, instance);
        let scope = format!("main/1.{study}").parse().unwrap();
        self.apply(Command::Delete { key, version: None });
        self.apply(GovernanceCommand::erase_deleted(scope));
        self.assess();
    }

    pub fn identity(&mut self, kind: IdentityChange) {
        let tenant = self.tenant.clone();
        self.apply(GovernanceCommand::Identity(IdentityCommand {
            tenant,
            kind,
        }));
        self.assess();
    }

    pub fn reject(&mut self, study: u8, instance: u8, reason: RejectionReason) {
        self.identity(IdentityChange::Reject(InstanceRejection {
            study: study_uid(study),
            reason,
            note: None,
            instances: vec![format!("2.{instance}").parse().unwrap()],
        }));
    }

    /// Plans and applies a request, and returns whether it changed anything. A curator overrides any
    /// contradiction.
    pub fn submit(&mut self, request: &v1::ChangePatientRequest) -> Result<bool, Error> {
        let request = v1::ChangePatientRequest {
            overrides_contradiction: self.requester == Requester::Curator,
            ..request.clone()
        };
        let changes = change::plan(self.registry(), &request, self.requester)?.changes;
        if changes.is_empty() {
            return Ok(false);
        }
        let reason = Bytes::new();
        self.identity(IdentityChange::ChangePatients { changes, reason });
        Ok(true)
    }

    pub fn merge(&mut self, source: &str, target: &str) -> Result<bool, Error> {
        self.submit(&request(source, Change::MergeInto(target.to_owned()), ""))
    }

    pub fn unmerge(&mut self, source: &str, target: &str) -> Result<bool, Error> {
        self.submit(&request(source, Change::UnmergeFrom(target.to_owned()), ""))
    }

    /// `values` has the form `NAME|BIRTH_DATE`.
    pub fn update(&mut self, label: &str, values: &str) -> Result<bool, Error> {
        self.submit(&request(label, Change::Update(true), values))
    }

    /// Returns the patient of each visible instance, as other systems see it at `as_of`.
    pub fn presented_at(&self, study: u8, as_of: Option<WallMillis>) -> Vec<String> {
        let uid = study_uid(study);
        let study = Study::load(self.registry(), &uid, as_of).unwrap();
        let groups = study.presented(&study.visible_attributes().unwrap());
        groups.iter().map(|group| format_patient(group)).collect()
    }

    pub fn presented(&self, study: u8) -> Vec<String> {
        self.presented_at(study, None)
    }

    /// Returns the patient with which the instance at this position in the order of arrival is sent.
    pub fn presented_instance(&self, position: usize) -> String {
        let (study, stored) = &self.stored[position];
        let uid = study_uid(*study);
        format_patient(
            &Study::load(self.registry(), &uid, None)
                .unwrap()
                .view
                .attributes(stored),
        )
    }

    pub fn conflicts(&self) -> Vec<v1::Conflict> {
        let mut open = Vec::new();
        let mut after = None;
        while let Some(id) = conflicts::next_open(&self.replica.state, &self.tenant, after).unwrap()
        {
            open.extend(describe::conflict(self.registry(), id).unwrap());
            after = Some(id);
        }
        open
    }

    pub fn disputed(&self, study: u8) -> Vec<String> {
        let uid = study_uid(study);
        let study = Study::load(self.registry(), &uid, None).unwrap();
        disputed_instances(&study)
            .unwrap()
            .iter()
            .map(Uid::to_string)
            .collect()
    }

    /// Returns the conflicts about which a reader of the study is warned.
    pub fn warnings(&self, study: u8) -> Vec<v1::ConflictKind> {
        let scope = ObjectScope::for_study(&self.tenant, study_uid(study));
        Vec::from_iter(conflicts::open_kinds(&self.replica.state, &scope).unwrap())
    }

    pub fn conflict_kinds(&self) -> Vec<v1::ConflictKind> {
        self.conflicts().iter().map(v1::Conflict::kind).collect()
    }
}

/// `values` has the form `NAME|BIRTH_DATE`.
pub fn request(label: &str, change: Change, values: &str) -> v1::ChangePatientRequest {
    v1::ChangePatientRequest {
        patient: label.to_owned(),
        change: Some(change),
        demographics: demographics(values).iter().map(Into::into).collect(),
        ..v1::ChangePatientRequest::default()
    }
}

pub const ANN: &str = "A|Archer^Ann|19700101";
pub const BOB: &str = "B|Baker^Bob|19800202";
pub const TRAUMA: &str = "T|Trauma^Male|19000101";
