//! Computes the outgoing view of a study, and the patients that the study contains.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;
use pacsvault_catalog::{
    history::{self, ClassifiedGroup},
    nearline, objects, patients, rejections, studies,
};
use pacsvault_dicom::{
    Demographics, Patient, PatientId, attribute_value,
    correction::{names_instance, parse_target_patients},
    patient_label, tags,
};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{View, command::Attribute, query::SeriesGroup, retention::Pseudonym},
    documents::{correction_key, is_correction},
    ids::{ObjectScope, Uid, WallMillis},
    study_view::StudyView,
    wire::{parse_text, v1},
};

use crate::{Error, registry::Registry};

/// The attributes, other than the Patient ID, by which people usually look for a study.
const LOOKUP_TAGS: [u32; 3] = [tags::PATIENT_NAME, tags::STUDY_DATE, tags::ACCESSION_NUMBER];

/// The patient, study and series attributes that a group of instances has in common.
pub type GroupAttributes = Vec<Attribute>;

/// Instances that have the same stored attributes, and that the correction treats alike.
pub struct Group {
    pub stored: SeriesGroup,
    /// Whether the correction names them.
    pub is_named: bool,
}

impl Group {
    /// Applies the correction of `view` to the decrypted attributes of the group.
    pub fn correct(&self, view: &StudyView, attributes: &[Attribute]) -> GroupAttributes {
        if self.is_named {
            view.corrected_attributes(attributes)
        } else {
            StudyView::default().corrected_attributes(attributes)
        }
    }
}

/// How the outgoing view treats an instance.
#[derive(Clone, Copy, PartialEq)]
struct Treatment {
    is_named: bool,
    is_hidden: bool,
}

/// One study, together with its outgoing view.
pub struct Study<'a> {
    pub registry: Registry<'a>,
    pub uid: &'a Uid,
    pub view: StudyView,
    as_of: Option<WallMillis>,
    /// The description of a study whose content is still in a backup. It replaces the instances, the
    /// correction and the rejections.
    nearline: Option<v1::NearlineRecord>,
    /// The result of [`Study::scan`].
    scanned: OnceCell<Vec<ClassifiedGroup<Treatment>>>,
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
        study.load_correction()?;
        if patients::has_records(registry.view, registry.tenant)? {
            study.load_rules(&study.all_attributes()?)?;
        }
        Ok(study)
    }

    /// Returns the attributes that an instance of the study can have: those of each group with and
    /// without the correction, and then as presented. This function reads no instance, so it includes
    /// rejected ones.
    pub(crate) fn possible_attributes(
        registry: Registry<'a>,
        uid: &'a Uid,
    ) -> Result<Vec<GroupAttributes>, Error> {
        let mut study = Self::unchanged(registry, uid, None)?;
        study.load_correction()?;
        let mut stored = studies::series_groups(registry.view, registry.tenant, uid)?;
        stored.extend(study.nearline_groups()?.into_iter().map(|each| each.group));
        let groups = [true, false].into_iter().flat_map(|is_named| {
            let stored = stored.iter().cloned();
            stored.map(move |stored| Group { stored, is_named })
        });
        let is_corrected = !study.view.correction.is_empty();
        let groups = Vec::from_iter(groups.filter(|group| group.is_named || is_corrected));
        let mut attributes = study.decrypt_groups(&groups)?;
        if patients::has_records(registry.view, registry.tenant)? {
            study.load_rules(&attributes)?;
            attributes.extend(study.presented(&attributes));
        }
        Ok(attributes)
    }

    fn load_correction(&mut self) -> Result<(), Error> {
        if self.nearline.is_some() {
            return Ok(());
        }
        let Registry {
            view,
            keyring,
            tenant,
        } = self.registry;
        let key = keyring.catalog_key(&correction_key(tenant, self.uid))?;
        let correction = history::lookup(view, &key, None, self.as_of)?;
        if let Some(correction) = correction.filter(is_correction) {
            self.view.correction = keyring.decrypt_details(&correction.commit)?.attributes;
            self.view.corrected_at = correction.time;
        }
        Ok(())
    }

    /// Adds the rules of the patients in `groups` to the view.
    pub(crate) fn load_rules(&mut self, groups: &[GroupAttributes]) -> Result<(), Error> {
        let patients = distinct_patients(groups);
        for id in BTreeSet::from_iter(patients.iter().filter_map(|patient| patient.id.as_ref())) {
            let assigned_at = || Ok(self.assigned_at(self.first_stored()?.into_values().min()));
            let Some(mut rule) = self.registry.rule(id, self.as_of, &assigned_at)? else {
                continue;
            };
            // The ID was merged before anything was known about it.
            if rule.confirmed.is_empty() && rule.unconfirmed.is_empty() {
                let survivor = Demographics::from_attributes(&rule.attributes);
                for Patient { demographics, .. } in patients
                    .iter()
                    .filter(|patient| patient.id.as_ref() == Some(id))
                {
                    let comparison = demographics.compare(&survivor);
                    if !comparison.is_contradiction()
                        || comparison.is_new_family_name()
                        || self.registry.is_placeholder(demographics)?
                    {
                        rule.confirmed.push(demographics.clone());
                    }
                }
                rule.confirmed.push(survivor);
            }
            self.view.rules.insert(id.clone(), rule);
        }
        Ok(())
    }

    /// Returns, for each value of the encrypted study attributes, the time at which the oldest instance
    /// with that value was stored.
    fn first_stored(&self) -> Result<BTreeMap<Bytes, WallMillis>, Error> {
        let mut times = BTreeMap::new();
        for scanned in self.scan()? {
            let attributes = scanned.group.study_attributes.clone();
            let earliest = times.entry(attributes).or_insert(scanned.first_stored);
            *earliest = scanned.first_stored.min(*earliest);
        }
        Ok(times)
    }

    /// Returns the time since which instances that were stored at `stored_at` have had their patient.
    fn assigned_at(&self, stored_at: Option<WallMillis>) -> WallMillis {
        let is_reassigned = PatientId::from_attributes(&self.view.correction).is_some();
        stored_at
            .max(is_reassigned.then_some(self.view.corrected_at))
            .unwrap_or_default()
    }

    /// Returns the time since which the study has had visible instances of `patient`. This function reads
    /// every instance.
    pub(crate) fn arrival_of(&self, patient: &Patient) -> Result<Option<WallMillis>, Error> {
        let times = self.first_stored()?;
        let groups = self.visible_groups()?;
        let attributes = self.decrypt_groups(&groups)?;
        let own = groups.iter().zip(attributes).filter(|(_, attributes)| {
            Patient::from_attributes(attributes).as_ref() == Some(patient)
        });
        Ok(own
            .map(|(group, _)| self.assigned_at(times.get(&group.stored.study_attributes).copied()))
            .min())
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
        let mut study = Self::unchanged(registry, uid, as_of)?;
        study.view.hidden = rejections::hidden_instances(registry.view, &study.scope(), as_of)?;
        Ok(study)
    }

    fn unchanged(
        registry: Registry<'a>,
        uid: &'a Uid,
        as_of: Option<WallMillis>,
    ) -> Result<Self, Error> {
        let scope = ObjectScope::for_study(registry.tenant, uid.clone());
        Ok(Self {
            registry,
            uid,
            view: StudyView::default(),
            as_of,
            nearline: nearline::record(registry.view, &scope)?,
            scanned: OnceCell::new(),
        })
    }

    /// Returns the groups of a nearline study, including those without current instances.
    fn nearline_groups(&self) -> Result<Vec<ClassifiedGroup<Treatment>>, Error> {
        let groups = self.nearline.iter().flat_map(|record| &record.groups);
        let classify = |group: &v1::nearline_record::Group| {
            Ok(ClassifiedGroup {
                class: Treatment {
                    is_named: true,
                    is_hidden: group.is_hidden,
                },
                group: SeriesGroup {
                    series: parse_text("series", &group.series)?,
                    instances: group.instances,
                    size_bytes: group.size_bytes,
                    study_attributes: group.study_attributes.clone(),
                    series_attributes: group.series_attributes.clone(),
                },
                first_stored: WallMillis(group.first_stored_millis),
            })
        };
        groups.map(classify).collect()
    }

    pub fn scope(&self) -> ObjectScope {
        ObjectScope::for_study(self.registry.tenant, self.uid.clone())
    }

    /// Returns the groups of the instances that other systems can see.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read.
    pub fn visible_groups(&self) -> Result<Vec<Group>, Error> {
        self.groups(|treatment| !treatment.is_hidden)
    }

    /// Returns the groups of the instances that `is_included` selects, starting with the named ones.
    fn groups(&self, is_included: impl Fn(Treatment) -> bool) -> Result<Vec<Group>, Error> {
        if self.as_of.is_none()
            && self.nearline.is_none()
            && self.view.hidden.is_empty()
            && self.view.correction.is_empty()
        {
            let Registry { view, tenant, .. } = self.registry;
            let stored = studies::series_groups(view, tenant, self.uid)?.into_iter();
            let is_named = true;
            return Ok(stored.map(|stored| Group { stored, is_named }).collect());
        }
        let included = self.scan()?.iter().filter(|each| is_included(each.class));
        let mut groups = Vec::from_iter(included.map(|each| Group {
            stored: each.group.clone(),
            is_named: each.class.is_named,
        }));
        groups.sort_by_key(|group| !group.is_named);
        Ok(groups)
    }

    /// Reads every instance, but only in the first call.
    fn scan(&self) -> Result<&[ClassifiedGroup<Treatment>], Error> {
        if let Some(groups) = self.scanned.get() {
            return Ok(groups);
        }
        if self.nearline.is_some() {
            let mut groups = self.nearline_groups()?;
            groups.retain(|each| each.group.instances > 0);
            return Ok(self.scanned.get_or_init(|| groups));
        }
        let classify = |uid: &Uid| Treatment {
            is_named: names_instance(&self.view.correction, uid.as_str()),
            is_hidden: self.view.hidden.contains(uid),
        };
        let groups =
            history::series_groups(self.registry.view, &self.scope(), self.as_of, classify)?;
        Ok(self.scanned.get_or_init(|| groups))
    }

    /// If `groups` disagree about one of the `LOOKUP_TAGS`, returns the time at which each value of
    /// their encrypted study attributes was first stored. Otherwise returns an empty map, without
    /// reading the instances.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or a key is missing.
    pub fn precedence(&self, groups: &[Group]) -> Result<BTreeMap<Bytes, WallMillis>, Error> {
        let distinct =
            BTreeSet::from_iter(groups.iter().map(|group| &group.stored.study_attributes));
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
        self.first_stored()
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
        self.decrypt_groups(&self.groups(|_| true)?)
    }

    /// Returns all study attributes and all series attributes that the catalog still stores,
    /// including those of replaced and deleted versions. Only the correction is applied.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or a key is missing.
    pub fn all_attributes(&self) -> Result<Vec<GroupAttributes>, Error> {
        let mut all = Vec::new();
        if self.nearline.is_some() {
            let stored = self.nearline_groups()?.into_iter().map(|each| each.group);
            let is_named = true;
            return self.decrypt_groups(&Vec::from_iter(
                stored.map(|stored| Group { stored, is_named }),
            ));
        }
        if !self.view.correction.is_empty() {
            all = self.decrypt_groups(&self.groups(|treatment| !treatment.is_named)?)?;
        }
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

    fn decrypt_groups(&self, groups: &[Group]) -> Result<Vec<GroupAttributes>, Error> {
        let decrypt_group = |group: &Group| {
            let mut attributes = self.decrypt(&group.stored.study_attributes)?;
            attributes.extend(self.decrypt(&group.stored.series_attributes)?);
            Ok(group.correct(&self.view, &attributes))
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
