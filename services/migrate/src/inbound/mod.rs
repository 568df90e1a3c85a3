//! Migration from another archive to the cluster.
//!
//! A pack needs its instances in key order, but a source sends them in any order. Instances are
//! therefore received into temporary files, and stored in batches while the retrieval continues.

mod spool;
mod store;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use pacsvault_client::Client;
use pacsvault_dicom::{attribute_value, tags};
use pacsvault_remote::{Format, InstanceSink, RemoteArchive, Selection};
use tokio::sync::mpsc;

use self::{spool::Arrival, store::StudyWriter};
pub use self::{spool::Spool, store::StoreOptions};
use crate::{
    archives::{
        Archives, CopyRequest, Delivery, Instance, Instances, Listing, STUDY_INSTANCES_MAX, Study,
        StudySink,
    },
    cluster,
    error::Error,
    outcome::{Reason, SearchGap},
    pacing::Pacer,
    remote,
    scope::DateRange,
    search::search,
};

/// The time without a received instance after which the remaining parts of a request are skipped.
/// A study that hangs the source would otherwise cause one timeout for each of its instances.
const STALL_TIMEOUT: Duration = Duration::from_secs(12 * 60);

pub struct Inbound<'a> {
    pub client: &'a Client,
    pub archive: &'a RemoteArchive,
    pub pacer: &'a Pacer,
    pub spool: Spool,
    /// The most files that one job keeps open for a batch.
    pub batch_files_max: usize,
    pub options: &'a StoreOptions,
}

impl Archives for Inbound<'_> {
    async fn search(
        &self,
        dates: Option<DateRange>,
        found: StudySink<'_>,
    ) -> Result<Vec<SearchGap>, Error> {
        search(self.archive, self.pacer, dates, found).await
    }

    async fn find_study(&self, study_uid: &str) -> Result<Option<Study>, Error> {
        remote::find_study(self.archive, study_uid).await
    }

    async fn list_source(&self, study_uid: &str, known: &Instances) -> Result<Listing, Error> {
        Ok(remote::list(self.archive, study_uid, known)
            .await?
            .unwrap_or_default())
    }

    async fn list_destination(
        &self,
        study_uid: &str,
        _expected: &Instances,
    ) -> Result<Listing, Error> {
        cluster::list(self.client, study_uid).await
    }

    async fn copy(&self, request: &CopyRequest<'_>) -> Result<Delivery, Error> {
        let (sink, arrivals) = self.spool.open_sink();
        // If the source fails, the instances that have already arrived are still stored.
        let retrieval = async {
            let result = self.retrieve(request, sink.clone()).await;
            sink.close().await;
            Ok::<_, Error>(result)
        };
        let (retrieved, mut delivery) =
            futures::try_join!(retrieval, self.store(request, arrivals))?;
        delivery.failure = delivery.failure.or(retrieved?);
        Ok(delivery)
    }
}

impl Inbound<'_> {
    /// Retrieves each part, and returns the last failure.
    async fn retrieve(
        &self,
        request: &CopyRequest<'_>,
        sink: Arc<dyn InstanceSink>,
    ) -> Result<Option<String>, Error> {
        let instances = request.expected.values();
        let mut classes =
            BTreeSet::from_iter(instances.map(|instance| instance.sop_class.as_str()));
        // An empty class stands for the common ones, which unlisted instances may need.
        if request.is_listing_partial {
            classes.insert("");
        }
        let formats = Vec::from_iter(classes.into_iter().map(|class| Format {
            sop_class: class.to_owned(),
            transfer_syntax: String::new(),
        }));
        let mut failure = None;
        let mut received_at = Instant::now();
        for part in &request.parts {
            if received_at.elapsed() > STALL_TIMEOUT {
                return Ok(Some(
                    "the retries were stopped because no instance arrived".to_owned(),
                ));
            }
            let selection = Selection {
                study_uid: request.study.uid.clone(),
                part: part.clone(),
                formats: formats.clone(),
            };
            match self.archive.retrieve(&selection, sink.clone()).await {
                Ok(summary) => {
                    if summary.received_count > 0 {
                        received_at = Instant::now();
                    }
                    failure = summary.reported_failure.or(failure);
                }
                Err(error) => {
                    let error = remote::classify(self.archive, error).await;
                    failure = Some(error.into_request_failure()?);
                }
            }
        }
        Ok(failure)
    }

    async fn store(
        &self,
        request: &CopyRequest<'_>,
        mut arrivals: mpsc::Receiver<Arrival>,
    ) -> Result<Delivery, Error> {
        let mut writer =
            StudyWriter::new(self.client, self.options, request.study, request.patient);
        let mut delivery = Delivery::default();
        let mut accepted = BTreeSet::new();
        for _ in 0..=STUDY_INSTANCES_MAX {
            match arrivals.recv().await.unwrap_or(Arrival::End) {
                Arrival::Valid(file) if file.header.study.as_str() != request.study.uid => {
                    let detail = format!("the source sent a file of study {}", file.header.study);
                    let cause = Reason::Invalid.with_detail("it has another Study Instance UID");
                    delivery
                        .failures
                        .insert(file.header.instance.to_string(), cause);
                    delivery.failure = Some(detail);
                }
                Arrival::Valid(file) => {
                    let uid = file.header.instance.to_string();
                    let instance = Instance {
                        series_uid: file.header.series.to_string(),
                        sop_class: attribute_value(&file.header.attributes, tags::SOP_CLASS_UID)
                            .to_owned(),
                    };
                    delivery.sent.insert(uid.clone(), instance);
                    if !request.destination.contains(&uid) && accepted.insert(uid) {
                        writer.add(*file, self.batch_files_max).await?;
                    }
                }
                Arrival::Invalid {
                    uid: Some(uid),
                    defect,
                } => {
                    delivery.sent.entry(uid.to_string()).or_default();
                    delivery
                        .failures
                        .insert(uid.to_string(), Reason::Invalid.with_detail(defect));
                }
                Arrival::Invalid { uid: None, defect } => {
                    delivery.failure = Some(format!("a file could not be identified: {defect}"));
                }
                Arrival::Failed(error) => return Err(error),
                Arrival::End => {
                    delivery.failures.extend(writer.finish().await?);
                    return Ok(delivery);
                }
            }
        }
        Err(Error::Request(format!(
            "the source sent more than {STUDY_INSTANCES_MAX} instances for one study"
        )))
    }
}
