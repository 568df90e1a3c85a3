//! Computes the outgoing view of a study, and the patients that the study contains.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pacsvault_catalog::{history, objects, patients, rejections, studies};
use pacsvault_dicom::{
    DEMOGRAPHIC_TAGS, Patient, attribute_value, correction::parse_target_patients, patient_label,
    tags,
};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{View, command::Attribute, query::SeriesGroup, retention::Pseudonym},
    documents::{correction_key, is_correction},
    ids::{ObjectScope, Uid, WallMillis},
    study_view::StudyView,
};

use crate::{Error, known::KnownDemographics, registry::Registry};

/// The attributes, other than the Patient ID, by which people usually look for a study.
const LOOKUP_TAGS: [u32; 3] = [tags::PATIENT_NAME, tags::STUDY_DATE, tags::ACCESSION_NUMBER];

/// The patient, study and series attributes that a group of instances has in common.
pub type GroupAttributes = Vec<Attribute>;

/// One study, together with its outgoing view.
pub struct Study<'a> {
    pub registry: Registry<'a>,
    pub uid: &'a Uid,
    pub view: StudyView,
    as_of: Option<WallMillis>,
}

impl<'a> Study<'a> {
    /// Computes the view of a study at `as_of`, or the current view if that is `None`.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read, or if the correction or a patient rule cannot be
    /// decrypted. Without them, the study could be presented under the wrong patient.
    pub fn load(
        registry: Registry<'a>,
        uid: &'a Uid,
        as_of: Option<WallMillis>,
    ) -> Result<Self, Error> {
        let mut study = Self::load_uncorrected(registry, uid, as_of)?;
        let key = correction_key(registry.tenant, uid);
        let key = registry.keyring.catalog_key(&key)?;
        let correction = history::lookup(registry.view, &key, None, as_of)?;
        if let Some(correction) = correction.filter(is_correction) {
            let details = registry.keyring.decrypt_details(&correction.commit)?;
            study.view.correction = details.attributes;
            study.view.corrected_at = correction.time;
        }
        if patients::has_records(registry.view, registry.tenant)? {
            study.load_rules(&[])?;
        }
        Ok(study)
    }

    /// Extends the view to instances that are not in the catalog yet, given their patient attributes.
    ///
    /// # Errors
    ///
    /// See [`Study::load`].
    pub fn cover_queued(&mut self, queued: &[GroupAttributes]) -> Result<(), Error> {
        if queued.is_empty() {
            return Ok(());
        }
        let corrected = queued
            .iter()
            .map(|group| self.view.corrected_attributes(group));
        let corrected = Vec::from_iter(corrected);
        self.load_rules(&corrected)
    }

    /// Adds the rules of the study's patients, and of those in `queued`, to the view.
    ///
    /// If the study appears to be of another person than the one whom a rule describes, it keeps its
    /// own demographics. They are the only sign of a wrong Patient ID that a reader can see.
    fn load_rules(&mut self, queued: &[GroupAttributes]) -> Result<(), Error> {
        let registry = self.registry;
        let queued_patients = distinct_patients(queued);
        let mut all_patients = distinct_patients(&self.all_attributes()?);
        all_patients.extend(queued_patients.iter().cloned());
        let identities = all_patients
            .iter()
            .filter_map(|patient| patient.id.as_ref());
        for id in BTreeSet::from_iter(identities) {
            let Some(mut rule) = registry.rule(id, self.as_of)? else {
                continue;
            };
            let details = registry.details_at(&registry.pseudonym(id)?, self.as_of)?;
            let known = KnownDemographics::of(&details.unwrap_or_default());
            let has_other_person = |patients: &BTreeSet<Patient>| {
                patients.iter().any(|patient| {
                    patient.id.as_ref() == Some(id) && known.is_other_person(&patient.demographics)
                })
            };
            // The first condition avoids reading the instances in the usual case.
            if has_other_person(&all_patients)
                && (has_other_person(&queued_patients)
                    || has_other_person(&distinct_patients(&self.identifying_attributes()?)))
            {
                rule.attributes
                    .retain(|attribute| !DEMOGRAPHIC_TAGS.contains(&attribute.tag));
            }
            self.view.rules.insert(id.clone(), rule);
        }
        Ok(())
    }

    /// Like [`Study::load`] for the present, but ignores a correction or a rule that no key can
    /// ever decrypt. Retention and erasure must work for such a study too.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or a key is missing.
    pub fn load_leniently(registry: Registry<'a>, uid: &'a Uid) -> Result<Self, Error> {
        match Self::load(registry, uid, None) {
            Err(Error::Keys(pacsvault_keys::Error::DecryptionFailed)) => {
                Self::load_uncorrected(registry, uid, None)
            }
            result => result,
        }
    }

    fn load_uncorrected(
        registry: Registry<'a>,
        uid: &'a Uid,
        as_of: Option<WallMillis>,
    ) -> Result<Self, Error> {
        let scope = ObjectScope::for_study(registry.tenant, uid.clone());
        let view = StudyView {
            hidden: rejections::hidden_instances(registry.view, &scope, as_of)?,
            ..StudyView::default()
        };
        Ok(Self {
            registry,
            uid,
            view,
            as_of,
        })
    }

    pub fn scope(&self) -> ObjectScope {
        ObjectScope::for_study(self.registry.tenant, self.uid.clone())
    }

    /// Returns the groups of the instances that other systems can see.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read.
    pub fn visible_groups(&self) -> Result<Vec<SeriesGroup>, Error> {
        let Registry { view, tenant, .. } = self.registry;
        Ok(if self.as_of.is_none() && self.view.hidden.is_empty() {
            studies::series_groups(view, tenant, self.uid)?
        } else {
            history::series_groups(view, &self.scope(), self.as_of, &self.view.hidden)?
        })
    }

    /// If `groups` disagree about one of the `LOOKUP_TAGS`, returns the time at which each value of
    /// their encrypted study attributes was first stored. Otherwise returns an empty map, without
    /// reading the instances.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or a key is missing.
    pub fn precedence(&self, groups: &[SeriesGroup]) -> Result<BTreeMap<Bytes, WallMillis>, Error> {
        let distinct = BTreeSet::from_iter(groups.iter().map(|group| &group.study_attributes));
        if distinct.len() < 2 {
            return Ok(BTreeMap::new());
        }
        let mut presented = Vec::new();
        for encrypted in distinct {
            presented.push(self.view.attributes(&self.decrypt(encrypted)?));
        }
        let is_disputed = |tag: u32| {
            let values = presented.iter().map(|group| attribute_value(group, tag));
            BTreeSet::from_iter(values.filter(|value| !value.is_empty())).len() > 1
        };
        if !LOOKUP_TAGS.into_iter().any(is_disputed) {
            return Ok(BTreeMap::new());
        }
        let view = self.registry.view;
        Ok(history::first_stored(view, &self.scope())?)
    }

    /// Returns the attributes of each visible group, with the correction but not the rules applied.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or a key is missing.
    pub fn visible_attributes(&self) -> Result<Vec<GroupAttributes>, Error> {
        self.decrypt_groups(&self.visible_groups()?)
    }

    /// Like [`Study::visible_attributes`], but includes rejected instances.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or a key is missing.
    pub fn current_attributes(&self) -> Result<Vec<GroupAttributes>, Error> {
        let Registry { view, tenant, .. } = self.registry;
        self.decrypt_groups(&studies::series_groups(view, tenant, self.uid)?)
    }

    /// Returns all study attributes and all series attributes that the catalog still stores,
    /// including those of replaced and deleted versions. Only the correction is applied.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or a key is missing.
    pub fn all_attributes(&self) -> Result<Vec<GroupAttributes>, Error> {
        let mut all = Vec::new();
        for encrypted in objects::all_shared_attributes(self.registry.view, &self.scope())? {
            let attributes = self.decrypt(&encrypted)?;
            // The attributes of a correction do not come from any instance.
            if !attributes.is_empty() && parse_target_patients(&attributes).is_none() {
                all.push(self.view.corrected_attributes(&attributes));
            }
        }
        Ok(all)
    }

    /// Returns the attributes that determine whose study this is: those of the visible instances,
    /// or else those of the rejected instances, or else those of the deleted ones.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or a key is missing.
    pub fn identifying_attributes(&self) -> Result<Vec<GroupAttributes>, Error> {
        let mut attributes = self.visible_attributes()?;
        if attributes.is_empty() {
            attributes = self.current_attributes()?;
        }
        if attributes.is_empty() {
            attributes = self.all_attributes()?;
        }
        Ok(attributes)
    }

    /// Applies the patient rules to attributes that have been corrected.
    pub fn presented(&self, corrected: &[GroupAttributes]) -> Vec<GroupAttributes> {
        corrected
            .iter()
            .map(|attributes| self.view.with_patient_rule(attributes.clone()))
            .collect()
    }

    /// Returns the pseudonyms of the patients in `groups`.
    ///
    /// A patient with a name but no ID gets a pseudonym that is specific to this study, unless a
    /// patient with an ID in the same study has those demographics.
    ///
    /// # Errors
    ///
    /// Fails if the keyring is restricted.
    pub fn pseudonyms(&self, groups: &[GroupAttributes]) -> Result<BTreeSet<Pseudonym>, Error> {
        let identified: Vec<Patient> = groups
            .iter()
            .filter_map(|attributes| Patient::from_attributes(attributes))
            .filter(Patient::has_id)
            .collect();
        let label = |attributes: &GroupAttributes| {
            let patient = Patient::from_attributes(attributes)?;
            if let Some(id) = &patient.id {
                return Some(id.exact_label());
            }
            let is_separate = identified.iter().all(|other| other.differs_from(&patient));
            is_separate.then(|| format!("{}\\{}", self.scope(), patient_label(attributes)))
        };
        let Registry {
            keyring, tenant, ..
        } = self.registry;
        groups
            .iter()
            .filter_map(label)
            .map(|label| Ok(keyring.pseudonym(tenant, &label)?))
            .collect()
    }

    fn decrypt_groups(&self, groups: &[SeriesGroup]) -> Result<Vec<GroupAttributes>, Error> {
        let decrypt_group = |group: &SeriesGroup| {
            let mut attributes = self.decrypt(&group.study_attributes)?;
            attributes.extend(self.decrypt(&group.series_attributes)?);
            Ok(self.view.corrected_attributes(&attributes))
        };
        groups.iter().map(decrypt_group).collect()
    }

    /// Decrypts shared attributes. A value that no key can ever decrypt has no attributes.
    fn decrypt(&self, encrypted: &[u8]) -> Result<GroupAttributes, Error> {
        let Registry {
            keyring, tenant, ..
        } = self.registry;
        match keyring.decrypt_shared_attributes(tenant, self.uid, encrypted) {
            Err(pacsvault_keys::Error::DecryptionFailed) => Ok(Vec::new()),
            result => Ok(result?),
        }
    }
}

/// Calls `read` with the current state of the study `scope`, as [`Study::load_leniently`] returns
/// it. Returns the default value if `scope` is not a study.
///
/// # Errors
///
/// Fails if the study cannot be loaded, or if `read` fails.
pub fn read_study<T: Default>(
    view: &dyn View,
    keyring: &Keyring,
    scope: &ObjectScope,
    read: impl FnOnce(&Study<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let Some(uid) = scope.study() else {
        return Ok(T::default());
    };
    let registry = Registry {
        view,
        keyring,
        tenant: &scope.tenant,
    };
    read(&Study::load_leniently(registry, uid)?)
}

/// Returns the distinct patients in `groups`.
pub fn distinct_patients(groups: &[GroupAttributes]) -> BTreeSet<Patient> {
    groups
        .iter()
        .filter_map(|attributes| Patient::from_attributes(attributes))
        .collect()
}
