//! The operations that both protocols provide.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use futures::{StreamExt, TryStreamExt};
use pacsvault_ports::file_stream::FileStream;
use pacsvault_ports::trace_context::{Actor, TraceContext, current_actor};
use parking_lot::Mutex;

use crate::{
    dimse::{DimseArchive, DimseSender},
    error::RemoteError,
    file::{Format, PeekedFile, Stored},
    query::{Matches, Query, Scope, is_uid},
    retrieval::{InstanceSink, RetrieveSummary, Selection},
    settings::{DimseSettings, WebSettings},
    web::WebArchive,
};

/// Another archive. Clones share their idle connections.
///
/// Concurrent requests use separate connections. Dropping the future of a request closes its
/// connection.
#[derive(Clone)]
pub struct RemoteArchive {
    protocol: Protocol,
    /// The name of the archive in the audit log and in the access policy.
    subject: String,
}

#[derive(Clone)]
enum Protocol {
    Dimse(Arc<DimseArchive>),
    Web(Arc<WebArchive>),
}

/// Stores instances in a remote archive, one at a time.
pub struct Sender(SenderProtocol);

enum SenderProtocol {
    Dimse(Box<DimseSender>),
    Web(Arc<WebArchive>),
}

impl RemoteArchive {
    /// Returns a DIMSE client that retrieves with C-GET. It does not connect yet.
    ///
    /// # Errors
    ///
    /// Fails if the settings are invalid.
    pub fn dimse(settings: DimseSettings) -> Result<Self, RemoteError> {
        Ok(Self {
            protocol: Protocol::Dimse(Arc::new(DimseArchive::new(&settings)?)),
            subject: format!("ae/{}", settings.called_ae_title),
        })
    }

    /// Returns a DIMSE client that retrieves with C-MOVE, and receives the instances on `listen`.
    /// Only the addresses of the archive and `other_senders` can connect.
    ///
    /// # Errors
    ///
    /// Fails if the settings are invalid, the archive's name cannot be resolved, or `listen` is in
    /// use.
    pub async fn dimse_with_receiver(
        settings: DimseSettings,
        listen: SocketAddr,
        other_senders: Vec<IpAddr>,
    ) -> Result<Self, RemoteError> {
        let archive = DimseArchive::with_receiver(&settings, listen, other_senders).await?;
        Ok(Self {
            protocol: Protocol::Dimse(Arc::new(archive)),
            subject: format!("ae/{}", settings.called_ae_title),
        })
    }

    /// Returns a DICOMweb client. It does not connect yet.
    ///
    /// # Errors
    ///
    /// Fails if the settings are invalid.
    pub fn dicomweb(settings: WebSettings) -> Result<Self, RemoteError> {
        let url = reqwest::Url::parse(&settings.base_url).ok();
        Ok(Self {
            subject: format!(
                "web/{}",
                url.as_ref()
                    .and_then(|url| url.host_str())
                    .unwrap_or_default()
            ),
            protocol: Protocol::Web(Arc::new(WebArchive::new(settings)?)),
        })
    }

    /// Runs `export`, whose reads from the cluster are audited with this archive as their recipient. They
    /// are denied if the access policy blocks it.
    pub async fn as_recipient<T>(&self, export: impl Future<Output = T>) -> T {
        let actor = Actor {
            recipient: self.subject.clone(),
            ..current_actor().as_deref().cloned().unwrap_or_default()
        };
        TraceContext::current()
            .with_actor(Some(actor))
            .attach(export)
            .await
    }

    /// Sends a C-ECHO, or a QIDO-RS request for one study.
    ///
    /// # Errors
    ///
    /// Fails if the archive is unreachable or rejects this client.
    pub async fn check(&self) -> Result<(), RemoteError> {
        match &self.protocol {
            Protocol::Dimse(archive) => archive.echo().await,
            Protocol::Web(archive) => archive.find(&Query::new(Scope::Studies, 0)).await.map(drop),
        }
    }

    /// Runs a query with C-FIND or QIDO-RS.
    ///
    /// # Errors
    ///
    /// Fails if the query is rejected or interrupted. A C-FIND failure status that follows some
    /// matches is reported as [`Matches::is_truncated`] instead.
    pub async fn find(&self, query: &Query) -> Result<Matches, RemoteError> {
        check_keys("the query", &query.scope, &[])?;
        match &self.protocol {
            Protocol::Dimse(archive) => archive.find(query).await,
            Protocol::Web(archive) => archive.find(query).await,
        }
    }

    /// Retrieves instances with C-MOVE, C-GET or WADO-RS. The sink runs within the returned future.
    /// A study must not be retrieved by two calls concurrently.
    ///
    /// # Errors
    ///
    /// Fails if the retrieval cannot start or is interrupted. A failure status that concerns the
    /// selected instances is reported in the summary instead.
    pub async fn retrieve(
        &self,
        selection: &Selection,
        sink: Arc<dyn InstanceSink>,
    ) -> Result<RetrieveSummary, RemoteError> {
        let (scope, uids) = selection.requests();
        check_keys("the retrieval", &scope, uids)?;
        match &self.protocol {
            Protocol::Dimse(archive) => archive.retrieve(selection, sink.as_ref()).await,
            Protocol::Web(archive) => archive.retrieve(selection, sink.as_ref()).await,
        }
    }

    /// Returns a sender. With DIMSE, each format that is not in `formats` needs a new association.
    pub fn sender(&self, formats: impl IntoIterator<Item = Format>) -> Sender {
        Sender(match &self.protocol {
            Protocol::Dimse(archive) => {
                SenderProtocol::Dimse(Box::new(archive.sender(formats.into_iter().collect())))
            }
            Protocol::Web(archive) => SenderProtocol::Web(archive.clone()),
        })
    }

    /// Releases the idle associations. The client remains usable.
    pub async fn close(&self) {
        if let Protocol::Dimse(archive) = &self.protocol {
            archive.close().await;
        }
    }
}

impl Sender {
    /// Stores a DICOM file with C-STORE or STOW-RS, in the transfer syntax of the file.
    ///
    /// # Errors
    ///
    /// Fails unless the archive confirms the instance. The sender remains usable.
    pub async fn send(&mut self, file: FileStream) -> Result<Stored, RemoteError> {
        let file = PeekedFile::read(file)
            .await
            .and_then(PeekedFile::into_outgoing);
        let mut file = file.map_err(RemoteError::Source)?;
        // Both protocols report a failed read as a failed connection, so keep the original error.
        let read_error = Arc::new(Mutex::new(None));
        let slot = read_error.clone();
        let keep_error = move |error: io::Error| {
            let kind = error.kind();
            *slot.lock() = Some(error);
            io::Error::from(kind)
        };
        file.data_set = file.data_set.map_err(keep_error).boxed();
        let result = match &mut self.0 {
            SenderProtocol::Dimse(sender) => sender.send(file).await,
            SenderProtocol::Web(archive) => archive.store(file).await,
        };
        match read_error.lock().take() {
            Some(error) => Err(RemoteError::Source(error)),
            None => result,
        }
    }

    /// Releases the association, which some receivers treat as the end of a study.
    pub async fn finish(self) {
        if let SenderProtocol::Dimse(mut sender) = self.0 {
            sender.release().await;
        }
    }
}

/// Rejects keys that could select the entire archive or change the path of a URL.
fn check_keys(operation: &'static str, scope: &Scope, uids: &[String]) -> Result<(), RemoteError> {
    if scope.is_valid() && uids.iter().all(|uid| is_uid(uid)) {
        return Ok(());
    }
    Err(RemoteError::Protocol {
        operation,
        cause: "a UID is empty or invalid",
    })
}
