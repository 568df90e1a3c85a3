//! Migration from the cluster to another archive. Instances are sent in the outgoing view, in their
//! stored transfer syntax if the archive accepts it.

use std::sync::Arc;

use pacsvault_client::{
    Client, RequestError,
    outgoing::{FileStream, OutgoingView, to_request_error},
};
use pacsvault_dicom::{attribute_value, tags};
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_remote::{Format, RemoteArchive, RemoteError, Sender, Stored};

use crate::{
    archives::{Archives, CopyRequest, Delivery, Instances, Listing, Study, StudySink},
    cluster,
    error::Error,
    outcome::{Cause, Reason, SearchGap},
    pacing::{Pacer, Throttle},
    remote,
    scope::DateRange,
};

pub struct Outbound<'a> {
    pub client: &'a Client,
    pub archive: &'a RemoteArchive,
    pub pacer: &'a Pacer,
    pub throttle: &'a Arc<Throttle>,
}

impl Archives for Outbound<'_> {
    async fn search(
        &self,
        dates: Option<DateRange>,
        found: StudySink<'_>,
    ) -> Result<Vec<SearchGap>, Error> {
        cluster::search(self.client, self.pacer, dates, found).await?;
        Ok(Vec::new())
    }

    async fn find_study(&self, study_uid: &str) -> Result<Option<Study>, Error> {
        cluster::find_study(self.client, study_uid).await
    }

    async fn list_source(&self, study_uid: &str, _known: &Instances) -> Result<Listing, Error> {
        cluster::list(self.client, study_uid).await
    }

    async fn list_destination(
        &self,
        study_uid: &str,
        expected: &Instances,
    ) -> Result<Listing, Error> {
        remote::list_expected(self.archive, study_uid, expected).await
    }

    /// Sends all missing instances, regardless of the requested parts.
    async fn copy(&self, request: &CopyRequest<'_>) -> Result<Delivery, Error> {
        let pacsvault_client::Study {
            instances: versions,
            view,
            ..
        } = cluster::read_study(self.client, &request.study.uid).await?;
        let formats = versions.iter().map(|version| Format {
            sop_class: attribute_value(version.attributes(), tags::SOP_CLASS_UID).to_owned(),
            transfer_syntax: attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID)
                .to_owned(),
        });
        let mut sender = self.archive.sender(formats);
        let mut delivery = Delivery::default();
        for version in &versions {
            let (uid, instance) = cluster::identify(version);
            let is_missing =
                request.expected.contains_key(&uid) && !request.destination.contains(&uid);
            if !is_missing || delivery.sent.contains_key(&uid) {
                continue;
            }
            match self
                .archive
                .as_recipient(self.send(&mut sender, version, &view))
                .await?
            {
                Ok(stored) => {
                    let warning = stored.warning.map(|status| format!("{status:04X}"));
                    delivery.warnings.extend(warning);
                }
                Err(cause) => {
                    delivery.failures.insert(uid.clone(), cause);
                }
            }
            delivery.sent.insert(uid, instance);
        }
        sender.finish().await;
        Ok(delivery)
    }
}

impl Outbound<'_> {
    /// The inner error concerns only this instance.
    async fn send(
        &self,
        sender: &mut Sender,
        version: &CommittedVersion,
        view: &OutgoingView,
    ) -> Result<Result<Stored, Cause>, Error> {
        let read_error = match self.open(version, view).await {
            Ok(file) => match sender.send(file).await {
                Ok(stored) => return Ok(Ok(stored)),
                Err(RemoteError::Source(error)) => to_request_error(error),
                Err(error) => {
                    let cause = remote::classify(self.archive, error)
                        .await
                        .into_request_failure()?;
                    return Ok(Err(Reason::Rejected.with_detail(cause)));
                }
            },
            Err(error) => error,
        };
        if read_error.is_denial() {
            return Err(Error::Cluster(read_error));
        }
        // Lost shards look like an outage, but must not stop the migration of the other studies.
        let lookup = self.client.lookup(&version.commit.key, None).await;
        if let Err(outage @ Error::Unavailable { .. }) = lookup.map_err(cluster::classify) {
            return Err(outage);
        }
        Ok(Err(
            Reason::Unreadable.with_detail(cluster::describe(&read_error))
        ))
    }

    async fn open(
        &self,
        version: &CommittedVersion,
        view: &OutgoingView,
    ) -> Result<FileStream, RequestError> {
        Ok(self
            .throttle
            .clone()
            .apply(self.client.read_instance(view, version).await?))
    }
}
