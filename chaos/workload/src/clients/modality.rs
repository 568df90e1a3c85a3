//! C-STORE and storage commitment, as a modality that never retries performs them.

use std::{io, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture, stream};
use pacsvault_dicom::{dataset::DataSet, parser::strict, tags, transfer_syntax::EXPLICIT_LITTLE};
use pacsvault_dimse::{
    association::{DimseRequest, Service},
    command::{Command, field, status},
    connect::{Destination, OutgoingAssociation, Proposal, connect_with},
};
use pacsvault_net::tls::{self, TlsSettings};
use pacsvault_remote::Format;
use tokio::sync::mpsc;

use super::within;
use crate::{
    config::Config,
    instance::{self, ENCODING, Instance},
    record::Study,
};

/// The Failure Reason for an instance that the archive does not have.
pub const NO_SUCH_INSTANCE: u16 = 0x0112;
pub const RESOURCE_LIMITATION: u16 = 0x0213;
const COMMITMENT_CLASS: &str = "1.2.840.10008.1.20.1";
const COMMITMENT_INSTANCE: &str = "1.2.840.10008.1.20.1.1";
const REQUEST_COMMITMENT_ACTION: u16 = 1;
const REPORT_BYTES_MAX: usize = 8 << 20;

pub struct Modality {
    destination: Destination,
    timeout: Duration,
}

/// Sends instances of one format. It opens an association on first use and after each failure.
pub struct Transfer<'a> {
    modality: &'a Modality,
    connection: Option<Connection>,
}

struct Connection {
    outgoing: OutgoingAssociation,
    reports: mpsc::Receiver<Bytes>,
    timeout: Duration,
}

struct ReportReceiver(mpsc::Sender<Bytes>);

impl Modality {
    pub fn new(config: &Config, address: &str) -> Result<Self> {
        let files = config
            .resolve(&config.tls.cert)
            .zip(config.resolve(&config.tls.key));
        let identity = files.map(|(cert, key)| TlsSettings {
            cert,
            key,
            client_ca: None,
        });
        let ca = config.tls.ca.as_ref().map(|path| config.read(path));
        let tls = tls::client_config(identity.as_ref(), ca.transpose()?.as_deref());
        let destination = Destination {
            address: address.to_owned(),
            called_ae_title: config.called_ae_title.clone(),
            calling_ae_title: config.ae_title.clone(),
            tls: tls.map_err(anyhow::Error::msg)?,
        };
        Ok(Self {
            destination,
            timeout: config.timeout,
        })
    }

    pub fn transfer(&self) -> Transfer<'_> {
        Transfer {
            modality: self,
            connection: None,
        }
    }

    async fn connect(&self, format: &Format) -> Result<Connection> {
        let (sender, reports) = mpsc::channel(1);
        let proposal = Proposal {
            contexts: &[
                (
                    format.sop_class.clone(),
                    vec![format.transfer_syntax.clone()],
                ),
                (
                    COMMITMENT_CLASS.to_owned(),
                    vec![EXPLICIT_LITTLE.to_owned()],
                ),
            ],
            scp_classes: Vec::new(),
            service: Arc::new(ReportReceiver(sender)),
        };
        let outgoing = within(self.timeout, connect_with(&self.destination, proposal)).await??;
        Ok(Connection {
            outgoing,
            reports,
            timeout: self.timeout,
        })
    }
}

impl Transfer<'_> {
    pub async fn store(&mut self, instance: &Instance) -> Result<()> {
        let connection = self.take_connection(&instance.format).await?;
        let class = &instance.format.sop_class;
        let command = |id| {
            Command::request(field::C_STORE, id)
                .with_text(tags::AFFECTED_SOP_CLASS_UID, class)
                .with_text(tags::AFFECTED_SOP_INSTANCE_UID, &instance.uid)
                .with_medium_priority()
        };
        connection
            .request(class, command, instance.data_set.clone())
            .await?;
        self.connection = Some(connection);
        Ok(())
    }

    /// Requests storage commitment, and releases the association after the report. Returns the UID
    /// and the Failure Reason of each instance that was not committed.
    pub async fn commit(mut self, study: &Study, uids: &[String]) -> Result<Vec<(String, u16)>> {
        let mut connection = self.take_connection(&instance::image_format(study)).await?;
        let references = uids.iter().map(|uid| instance::reference(study, uid));
        let mut action = DataSet::default();
        action.push_bytes(tags::TRANSACTION_UID, format!("{}.3", study.uid));
        action.push_items(tags::REFERENCED_SOP_SEQUENCE, references.collect());
        let command = |id| {
            Command::request(field::N_ACTION, id)
                .with_text(tags::REQUESTED_SOP_CLASS_UID, COMMITMENT_CLASS)
                .with_text(tags::REQUESTED_SOP_INSTANCE_UID, COMMITMENT_INSTANCE)
                .with_u16(tags::ACTION_TYPE_ID, REQUEST_COMMITMENT_ACTION)
        };
        connection
            .request(COMMITMENT_CLASS, command, action.write(ENCODING).into())
            .await?;
        let report = within(connection.timeout, connection.reports.recv()).await;
        let report = report
            .ok()
            .flatten()
            .context("no commitment report arrived on the association")?;
        connection.outgoing.release().await;
        let report = strict::parse(&report, ENCODING)?;
        let failures = report.items(tags::FAILED_SOP_SEQUENCE).iter().map(|item| {
            let reason = item.u16(tags::FAILURE_REASON, ENCODING).unwrap_or_default();
            (item.ascii(tags::REFERENCED_SOP_INSTANCE_UID), reason)
        });
        Ok(failures.collect())
    }

    pub async fn release(self) {
        if let Some(connection) = self.connection {
            connection.outgoing.release().await;
        }
    }

    async fn take_connection(&mut self, format: &Format) -> Result<Connection> {
        match self.connection.take() {
            Some(connection) => Ok(connection),
            None => self.modality.connect(format).await,
        }
    }
}

impl Connection {
    async fn request(
        &self,
        class: &str,
        command: impl FnOnce(u16) -> Command,
        data: Bytes,
    ) -> Result<()> {
        let association = &self.outgoing.association;
        let context = association.request_contexts(class).next();
        let (context_id, _) =
            context.with_context(|| format!("the gateway refused the SOP class {class}"))?;
        let data = stream::iter([Ok(data)]).boxed();
        let request = association.request(context_id, command, Some(data), self.timeout);
        let response = within(self.timeout, request).await??.command;
        let code = response.status();
        let comment = response.0.ascii(tags::ERROR_COMMENT);
        ensure!(code == status::SUCCESS, "status {code:04X}: {comment}");
        Ok(())
    }
}

impl Service for ReportReceiver {
    fn serve(self: Arc<Self>, mut request: DimseRequest) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            let data = request.data.take().ok_or(io::ErrorKind::InvalidData)?;
            let report = data.read_to_end(REPORT_BYTES_MAX).await?;
            let response = request.command.response(status::SUCCESS);
            request.respond(&response).await?;
            self.0.try_send(report).map_err(io::Error::other)
        })
    }
}
