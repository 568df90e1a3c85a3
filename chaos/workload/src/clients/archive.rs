//! Searches and retrievals, with C-FIND and C-GET or with QIDO-RS and WADO-RS.

use std::sync::{Arc, mpsc};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::{TryStreamExt, future::BoxFuture};
use pacsvault_dicom::tags;
use pacsvault_remote::{
    DimseSettings, IncomingInstance, InstanceSink, Part, Query, RemoteArchive, Scope, Selection,
    SinkError, TlsOptions, WebSettings,
};

use crate::{
    config::Config,
    instance::{self, ISSUER, Observation, PATIENT_TAGS},
    record::{Patient, Study},
};

const MATCHES_MAX: usize = 100_000;

pub struct Archive(RemoteArchive);

struct Observer(mpsc::Sender<Observation>);

impl Archive {
    pub fn dimse(config: &Config, address: &str) -> Result<Self> {
        let settings = DimseSettings {
            address: address.to_owned(),
            called_ae_title: config.called_ae_title.clone(),
            calling_ae_title: config.ae_title.clone(),
            tls: TlsOptions {
                ca: config.resolve(&config.tls.ca),
                cert: config.resolve(&config.tls.cert),
                key: config.resolve(&config.tls.key),
            },
            timeout: config.timeout,
        };
        Ok(Self(RemoteArchive::dimse(settings)?))
    }

    pub fn web(config: &Config, url: &str) -> Result<Self> {
        let settings = WebSettings {
            base_url: url.to_owned(),
            authorization_file: config.resolve(&config.web.authorization_file),
            tls: TlsOptions {
                ca: config.resolve(&config.web.ca),
                ..TlsOptions::default()
            },
            timeout: config.timeout,
        };
        Ok(Self(RemoteArchive::dicomweb(settings)?))
    }

    /// Returns whether all patient IDs of the tenant begin with `prefix`. It reads no demographics.
    pub async fn has_only_patients(&self, prefix: &str) -> Result<bool> {
        let mut query = Query::new(Scope::Studies, MATCHES_MAX);
        query.returned.push(tags::PATIENT_ID);
        let matches = self.0.find(&query).await?;
        let mut rows = matches.rows.iter().chain(&matches.repeated_rows);
        let all_match = rows.all(|row| row.value(tags::PATIENT_ID).starts_with(prefix));
        ensure!(
            !(all_match && matches.is_truncated),
            "the list of studies is incomplete"
        );
        Ok(all_match && matches.invalid_count == 0)
    }

    pub async fn find_studies(&self, patient: &Patient) -> Result<Vec<Observation>> {
        let mut query = Query::new(Scope::Studies, MATCHES_MAX);
        query.filters = vec![
            (tags::PATIENT_ID, patient.id.clone()),
            (tags::ISSUER_OF_PATIENT_ID, ISSUER.to_owned()),
        ];
        self.find(query, tags::STUDY_INSTANCE_UID).await
    }

    pub async fn find_instances(&self, study: &Study) -> Result<Vec<Observation>> {
        let scope = Scope::Instances {
            study_uid: study.uid.clone(),
            series_uid: instance::series_uid(study),
        };
        self.find(Query::new(scope, MATCHES_MAX), tags::SOP_INSTANCE_UID)
            .await
    }

    /// Adds each complete instance to `received`, even if the retrieval then fails.
    pub async fn retrieve(&self, study: &Study, received: &mut Vec<Observation>) -> Result<()> {
        let selection = Selection {
            study_uid: study.uid.clone(),
            part: Part::Study,
            formats: vec![instance::image_format(study)],
        };
        let (sender, receiver) = mpsc::channel();
        let observer = Arc::new(Observer(sender));
        let result = self.0.retrieve(&selection, observer).await;
        received.extend(receiver.try_iter());
        let summary = result?;
        if let Some(failure) = summary.reported_failure {
            bail!("the retrieval failed: {failure}");
        }
        ensure!(
            summary.received_count == received.len() as u64,
            "the transfer of an instance was interrupted"
        );
        Ok(())
    }

    pub async fn close(&self) {
        self.0.close().await;
    }

    async fn find(&self, mut query: Query, uid_tag: u32) -> Result<Vec<Observation>> {
        query.returned.extend(PATIENT_TAGS);
        let matches = self.0.find(&query).await?;
        ensure!(!matches.is_truncated, "the search result is incomplete");
        let rows = matches.rows.iter().chain(&matches.repeated_rows);
        let observations = rows.map(|row| Observation {
            uid: row.value(uid_tag).to_owned(),
            patient: instance::read_patient(|tag| row.value(tag).to_owned()),
            digest: None,
        });
        Ok(observations.collect())
    }
}

impl InstanceSink for Observer {
    fn receive(&self, instance: IncomingInstance) -> BoxFuture<'_, Result<(), SinkError>> {
        Box::pin(async move {
            let chunks = instance.file.try_collect::<Vec<Bytes>>().await;
            let file = chunks.map_err(|_| SinkError::Rejected)?.concat();
            let observation = Observation::of_file(&file.into());
            self.0.send(observation).map_err(|_| SinkError::Stop)
        })
    }
}
