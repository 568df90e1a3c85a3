//! Reads the decrypted records of the patients of one tenant.

use pacsvault_catalog::{config, patients};
use pacsvault_dicom::{Demographics, PatientId};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{
        View,
        retention::{PSEUDONYM_ID_BYTES, Pseudonym},
    },
    ids::{Tenant, WallMillis},
    study_view::PatientRule,
    wire::{InvalidField, v1},
};

use crate::{Error, statements};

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

    /// Returns whether the tenant's configuration marks `demographics` as those of an unidentified patient.
    ///
    /// # Errors
    ///
    /// Fails if the configuration cannot be read.
    pub fn is_placeholder(&self, demographics: &Demographics) -> Result<bool, Error> {
        let tenant = config::load(self.view)?.tenants.remove(self.tenant);
        Ok(demographics.is_placeholder(&tenant.unwrap_or_default().placeholder_names))
    }

    /// Returns the digest under which a patient of `issuer` with these demographics is indexed.
    ///
    /// # Errors
    ///
    /// Fails if the keyring is restricted.
    pub fn person(
        &self,
        issuer: &str,
        demographics: &Demographics,
    ) -> Result<Option<Pseudonym>, Error> {
        // No label contains a backslash.
        let digest = |key| {
            self.keyring
                .pseudonym(self.tenant, &format!("\\{key}@{issuer}"))
        };
        Ok(demographics.person_key().map(digest).transpose()?)
    }

    /// Returns the rule for new studies of `patient`.
    ///
    /// # Errors
    ///
    /// Fails if a record cannot be read or decrypted.
    pub fn current_rule(&self, patient: &PatientId) -> Result<Option<PatientRule>, Error> {
        self.rule(patient, None, &|| Ok(WallMillis(u64::MAX)))
    }

    /// Returns the combined effect of the statements and merges of `patient` and of the patients into
    /// which it is merged, or `None` if nothing has been said about the patient. `assigned_at` returns the
    /// time at which the study was given to the patient.
    pub(crate) fn rule(
        &self,
        patient: &PatientId,
        as_of: Option<WallMillis>,
        assigned_at: &dyn Fn() -> Result<WallMillis, Error>,
    ) -> Result<Option<PatientRule>, Error> {
        let mut chain = Vec::new();
        let mut changed_at = WallMillis::default();
        for member in
            patients::merge_chain(self.view, self.tenant, &self.pseudonym(patient)?, as_of)?
        {
            let Some(state) = patients::state(self.view, self.tenant, &member, as_of)? else {
                break;
            };
            let details = self.decrypt(&member, &state)?;
            changed_at = changed_at.max(WallMillis(state.time_millis));
            if let Some(suspension) = &details.suspension
                && assigned_at()?.0 >= suspension.since_millis.unwrap_or(state.time_millis)
            {
                break;
            }
            chain.push(details);
        }
        Ok(statements::rule(&chain).map(|rule| PatientRule { changed_at, ..rule }))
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

pub(crate) fn to_summary(label: String, demographics: Demographics) -> v1::PatientSummary {
    v1::PatientSummary {
        patient: label,
        ..demographics.into()
    }
}
