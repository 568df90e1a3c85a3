//! Stores the received instances of one study, as packs where possible.
//!
//! # Invariants
//!
//! - The study is marked as imported before any of its instances is stored.
//! - A rejection note is stored after the other instances of its
//!   retrieval, which the cluster would otherwise not accept.

use std::collections::{BTreeMap, BTreeSet};

use chrono::NaiveTime;
use futures::{StreamExt, stream};
use pacsvault_client::{Client, RequestError, import};
use pacsvault_dicom::{
    Demographics, IDENTITY_TAGS, Patient, PatientId, attribute_value, correction::check_value,
};
use pacsvault_imaging::accept::Sender;
use pacsvault_model::{
    ids::{ObjectKey, ProfileName, WallMillis},
    pack::MEMBERS_MAX,
    study_view::assign_issuer,
};

use super::spool::SpooledFile;
use crate::{
    archives::Study,
    cluster,
    error::Error,
    outcome::{Cause, Reason},
};

/// The size at which a batch is stored. The source may have to wait for that long.
const BATCH_BYTES: u64 = 256 << 20;
/// The most rejection notes that are postponed. Each can occupy a few megabytes.
const NOTES_MAX: usize = 16;
const CONCURRENT_WRITES: usize = 8;

/// The settings for instances that are migrated into the cluster.
#[derive(Debug)]
pub struct StoreOptions {
    /// The storage profile, if it is not the default profile.
    pub profile: Option<ProfileName>,
    /// The Issuer of Patient ID for instances that have none, or an empty string for the home issuer.
    pub default_issuer: String,
}

pub struct StudyWriter<'a> {
    client: &'a Client,
    options: &'a StoreOptions,
    study: &'a Study,
    /// The patient in the database of the source.
    patient: Option<&'a Patient>,
    /// The demographics in the first file.
    person: Option<Demographics>,
    batch: Vec<SpooledFile>,
    batch_bytes: u64,
    notes: Vec<SpooledFile>,
    failures: BTreeMap<String, Cause>,
}

impl<'a> StudyWriter<'a> {
    pub fn new(
        client: &'a Client,
        options: &'a StoreOptions,
        study: &'a Study,
        patient: Option<&'a Patient>,
    ) -> Self {
        Self {
            client,
            options,
            study,
            patient,
            person: None,
            batch: Vec::new(),
            batch_bytes: 0,
            notes: Vec::new(),
            failures: BTreeMap::new(),
        }
    }

    /// Adds an instance whose UID has not been added before.
    pub async fn add(&mut self, file: SpooledFile, batch_files_max: usize) -> Result<(), Error> {
        self.batch_bytes += file.size_bytes();
        if file.is_rejection_note {
            self.notes.push(file);
        } else {
            self.batch.push(file);
        }
        if self.notes.len() >= NOTES_MAX {
            self.store_all().await?;
        } else if self.batch.len() >= MEMBERS_MAX.min(batch_files_max)
            || self.batch_bytes >= BATCH_BYTES
        {
            self.store_batch().await?;
        }
        Ok(())
    }

    /// Stores the remaining instances, and returns those that the cluster has not accepted.
    pub async fn finish(mut self) -> Result<BTreeMap<String, Cause>, Error> {
        if !self.batch.is_empty() || !self.notes.is_empty() {
            self.store_all().await?;
        }
        Ok(self.failures)
    }

    async fn store_all(&mut self) -> Result<(), Error> {
        self.store_batch().await?;
        for file in std::mem::take(&mut self.notes) {
            if let Err(error) = self.put(&file).await {
                let cause = Reason::Rejected.with_detail(error.into_request_failure()?);
                self.failures
                    .insert(file.header.instance.to_string(), cause);
            }
        }
        Ok(())
    }

    async fn store_batch(&mut self) -> Result<(), Error> {
        self.mark_as_imported().await?;
        let files = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        if let Err(error) = self.correct_patient(&files).await {
            let cause = if error.is_denial() {
                cluster::describe(&error)
            } else {
                cluster::classify(error).into_request_failure()?
            };
            let detail = format!(
                "the source lists the study under another patient than its files name, and the correction failed: {cause}"
            );
            self.failures.extend(files.iter().map(|file| {
                (
                    file.header.instance.to_string(),
                    Reason::Rejected.with_detail(detail.clone()),
                )
            }));
            return Ok(());
        }
        let failures = self.store_each(&self.store_packs(&files).await).await?;
        self.failures.extend(failures);
        Ok(())
    }

    /// Records the patient in the database of the source as a correction, if `files` name another. Many
    /// archives apply merges and corrections only to their database.
    async fn correct_patient(&mut self, files: &[SpooledFile]) -> Result<(), RequestError> {
        let (Some(listed), Some(first)) = (self.patient, files.first()) else {
            return Ok(());
        };
        let mut values = [
            listed
                .id
                .as_ref()
                .map(PatientId::to_attributes)
                .unwrap_or_default(),
            listed.demographics.to_attributes(),
        ]
        .concat();
        // A query response may have replaced the characters that it could not encode.
        values.retain(|value| {
            !value.value.is_empty()
                && !value.value.contains(['?', char::REPLACEMENT_CHARACTER])
                && check_value(value).is_ok()
        });
        let differs = |file: &&SpooledFile| {
            let attributes = &file.header.attributes;
            let [id, issuer] = IDENTITY_TAGS.map(|tag| {
                (
                    attribute_value(&values, tag),
                    attribute_value(attributes, tag),
                )
            });
            (!id.0.is_empty() && id.0 != id.1)
                || (!issuer.0.is_empty() && !issuer.1.is_empty() && issuer.0 != issuer.1)
                || Demographics::from_attributes(attributes)
                    .compare(&Demographics::from_attributes(&values))
                    .is_contradiction()
        };
        let mut instances = Vec::from_iter(
            files
                .iter()
                .filter(differs)
                .map(|file| file.header.attributes.clone()),
        );
        // The files of several people keep their patients, which opens a conflict.
        let person = self
            .person
            .get_or_insert_with(|| Demographics::from_attributes(&first.header.attributes));
        if instances.is_empty()
            || files.iter().any(|file| {
                let comparison =
                    person.compare(&Demographics::from_attributes(&file.header.attributes));
                comparison.is_contradiction() && !comparison.is_new_family_name()
            })
        {
            return Ok(());
        }
        let sender = Sender::current(self.client, &self.client.config().tenant).await?;
        let issuer = self
            .options()
            .default_issuer
            .unwrap_or(sender.settings.default_issuer);
        for attributes in &mut instances {
            assign_issuer(attributes, &issuer);
        }
        self.client
            .corrections()
            .correct_in_advance(
                &first.header.study,
                &values,
                &instances,
                "patient in the database of the migration source",
            )
            .await
    }

    async fn mark_as_imported(&self) -> Result<(), Error> {
        let uid = cluster::parse_study_uid(&self.study.uid)?;
        let acquired_at = self.study.date.map(|date| {
            let millis = date.and_time(NaiveTime::MIN).and_utc().timestamp_millis();
            WallMillis(u64::try_from(millis).unwrap_or(0))
        });
        import::begin_migration(self.client, &self.client.config().tenant, &uid, acquired_at)
            .await
            .map_err(cluster::classify)
    }

    /// Returns the files that have not been stored in a pack.
    async fn store_packs<'f>(&self, files: &'f [SpooledFile]) -> Vec<&'f SpooledFile> {
        let tenant = &self.client.config().tenant;
        let keys = Vec::from_iter(
            files
                .iter()
                .map(|file| ObjectKey::for_instance(tenant, &file.header)),
        );
        let sizes = Vec::from_iter(keys.iter().zip(files.iter().map(SpooledFile::size_bytes)));
        let mut packed = BTreeSet::new();
        for positions in import::plan(self.client.mode(), &sizes) {
            let members = positions.iter().map(|position| {
                let file = &files[*position];
                Ok((self.options(), file.source.clone()))
            });
            let result = Box::pin(import::store_pack(
                self.client,
                stream::iter(members),
                &|_| {},
            ))
            .await;
            if result.is_ok() {
                packed.extend(positions);
            }
        }
        let remaining = (0..files.len()).filter(|position| !packed.contains(position));
        remaining.map(|position| &files[position]).collect()
    }

    async fn store_each(&self, files: &[&SpooledFile]) -> Result<BTreeMap<String, Cause>, Error> {
        let mut failures = BTreeMap::new();
        let mut writes = stream::iter(files)
            .map(|file| async move { (file, self.put(file).await) })
            .buffer_unordered(CONCURRENT_WRITES);
        while let Some((file, result)) = writes.next().await {
            if let Err(error) = result {
                let cause = Reason::Rejected.with_detail(error.into_request_failure()?);
                failures.insert(file.header.instance.to_string(), cause);
            }
        }
        Ok(failures)
    }

    async fn put(&self, file: &SpooledFile) -> Result<(), Error> {
        match Box::pin(self.client.store(&self.options(), &file.source, &|_| {})).await {
            Ok(_) => Ok(()),
            // Only rejection notes need the `reconciler` role, so a denial does not end the run.
            Err(error) if file.is_rejection_note && error.is_denial() => {
                Err(Error::Request(format!(
                    "cannot apply the rejection note: {}",
                    cluster::describe(&error)
                )))
            }
            Err(error) => Err(cluster::classify(error)),
        }
    }

    fn options(&self) -> pacsvault_client::StoreOptions {
        pacsvault_client::StoreOptions {
            profile: self.options.profile.clone(),
            default_issuer: Some(self.options.default_issuer.clone())
                .filter(|issuer| !issuer.is_empty()),
            ..Default::default()
        }
    }
}
