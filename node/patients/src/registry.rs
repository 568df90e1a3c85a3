//! Reads the decrypted records of the patients of one tenant.

use pacsvault_catalog::patients;
use pacsvault_dicom::{Demographics, PatientId};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{
        View,
        command::Attribute,
        retention::{PSEUDONYM_ID_BYTES, Pseudonym},
    },
    ids::{Tenant, WallMillis},
    study_view::PatientRule,
    wire::{InvalidField, v1},
};

use crate::Error;

/// The patients of one tenant.
#[derive(Clone, Copy)]
pub struct Registry<'a> {
    pub view: &'a dyn View,
    pub keyring: &'a Keyring,
    pub tenant: &'a Tenant,
}

impl Registry<'_> {
    /// Returns the pseudonym of `patient`.
    ///
    /// # Errors
    ///
    /// Fails if the keyring is restricted.
    pub fn pseudonym(&self, patient: &PatientId) -> Result<Pseudonym, Error> {
        Ok(self
            .keyring
            .pseudonym(self.tenant, &patient.exact_label())?)
    }

    /// Returns the pseudonym of the patient whom `label` selects, or `None` if that patient has no
    /// study, record or alias. A label without `@` selects the only patient with that ID.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Ambiguous`] if the label has no `@` and several issuers use the ID.
    pub fn find(&self, label: &str) -> Result<Option<Pseudonym>, Error> {
        let pseudonym = self.pseudonym(&parse_label(label)?)?;
        let prefix = if label.contains('@') {
            &pseudonym[..]
        } else {
            &pseudonym[..PSEUDONYM_ID_BYTES]
        };
        match patients::with_prefix(self.view, self.tenant, prefix)?[..] {
            [] => Ok(None),
            [patient] => Ok(Some(patient)),
            _ => Err(Error::Ambiguous(
                "the patient ID is used by more than one issuer; specify ID@ISSUER, or ID@ for the \
                 patient without an issuer"
                    .to_owned(),
            )),
        }
    }

    /// Decrypts one state of `patient`.
    ///
    /// # Errors
    ///
    /// Fails if the state cannot be decrypted.
    pub fn decrypt(
        &self,
        patient: &Pseudonym,
        state: &v1::PatientState,
    ) -> Result<v1::PatientDetails, Error> {
        Ok(self
            .keyring
            .decrypt_patient(self.tenant, patient, &state.details)?)
    }

    /// Returns the current details of `patient`, or `None` if the patient has never been changed.
    ///
    /// # Errors
    ///
    /// Fails if the record cannot be read or decrypted.
    pub fn details(&self, patient: &Pseudonym) -> Result<Option<v1::PatientDetails>, Error> {
        patients::state(self.view, self.tenant, patient, None)?
            .map(|state| self.decrypt(patient, &state))
            .transpose()
    }

    /// Returns the combined effect of the updates and merges of `patient` and of the patients into
    /// which it is merged, or `None` if the patient has never been changed.
    ///
    /// # Errors
    ///
    /// Fails if a record cannot be read or decrypted.
    pub fn rule(
        &self,
        patient: &PatientId,
        as_of: Option<WallMillis>,
    ) -> Result<Option<PatientRule>, Error> {
        let mut rule = PatientRule::default();
        let first = self.pseudonym(patient)?;
        for member in patients::merge_chain(self.view, self.tenant, &first, as_of)? {
            let Some(state) = patients::state(self.view, self.tenant, &member, as_of)? else {
                continue;
            };
            let details = self.decrypt(&member, &state)?;
            if member == first {
                rule.known = details.known.iter().map(Into::into).collect();
            }
            overwrite(&mut rule.attributes, &to_attributes(&details.updated));
            overwrite(&mut rule.attributes, &to_attributes(&details.merged));
            rule.changed_at = rule.changed_at.max(WallMillis(state.time_millis));
        }
        if !rule.known.is_empty() {
            rule.known
                .push(Demographics::from_attributes(&rule.attributes));
        }
        Ok((rule != PatientRule::default()).then_some(rule))
    }
}

/// Parses the label in the `patient` field of a request.
///
/// # Errors
///
/// Fails if the ID is empty.
pub fn parse_label(label: &str) -> Result<PatientId, InvalidField> {
    PatientId::parse(label)
        .ok_or_else(|| InvalidField::new("patient", "must be ID or ID@ISSUER, with a nonempty ID"))
}

/// Replaces or adds `values`. Unlike in the attributes of an instance, an empty value is kept,
/// because it clears an attribute when the rule is applied.
pub(crate) fn overwrite(attributes: &mut Vec<Attribute>, values: &[Attribute]) {
    attributes.retain(|attribute| values.iter().all(|value| value.tag != attribute.tag));
    attributes.extend_from_slice(values);
    attributes.sort_by_key(|attribute| attribute.tag);
}

pub(crate) fn to_attributes(messages: &[v1::Attribute]) -> Vec<Attribute> {
    messages.iter().cloned().map(Attribute::from).collect()
}

pub(crate) fn to_summary(label: String, demographics: Demographics) -> v1::PatientSummary {
    v1::PatientSummary {
        patient: label,
        ..demographics.into()
    }
}
