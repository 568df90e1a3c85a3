//! Accepts the associations on which an archive sends the instances of a C-MOVE.
//!
//! # Invariants
//!
//! - A connection from an unexpected address is closed before any of its data is read.
//! - If the requests use TLS, the receiver also requires TLS and a client certificate.

use std::{
    collections::HashMap,
    future::pending,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use pacsvault_dicom::{
    pdu::{AssociationParameters, ContextResult, Event, PDU_BYTES_MAX, PduReader, Rejection},
    transfer_syntax::IMPLICIT_LITTLE,
};
use pacsvault_dimse::{
    association::{Association, NegotiatedContext, ReadTimeouts},
    command::status,
    find_options::FindOptions,
};
use pacsvault_net::{limiter::PENDING_TIMEOUT, tls};
use pacsvault_ports::task;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream, lookup_host},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

use super::{contexts::select_syntax, incoming::Router};
use crate::{error::RemoteError, query::is_uid, settings::DimseSettings};

/// Further connections wait in the backlog of the listener.
const CONNECTIONS_MAX: usize = 64;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The results of a presentation context (`SPEC: PS3.8 §9.3.3.2`).
const CONTEXT_ACCEPTED: u8 = 0;
const CONTEXT_REJECTED: u8 = 1;

/// Dropping the receiver closes its listener and its connections.
pub(super) struct Receiver {
    acceptor: Arc<Acceptor>,
    _listener_task: JoinSet<()>,
}

struct Acceptor {
    ae_title: String,
    senders: Vec<IpAddr>,
    tls: Option<TlsAcceptor>,
    timeout: Duration,
    router: Arc<Router>,
    last_failure: Mutex<Option<String>>,
}

impl Receiver {
    pub async fn start(
        settings: &DimseSettings,
        listen: SocketAddr,
        mut senders: Vec<IpAddr>,
    ) -> Result<Self, RemoteError> {
        let tls = tls_acceptor(settings)?;
        let addresses =
            lookup_host(&settings.address)
                .await
                .map_err(|error| RemoteError::Connection {
                    cause: format!("cannot resolve {}: {error}", settings.address),
                })?;
        senders.extend(addresses.map(|address| address.ip()));
        let acceptor = Acceptor {
            ae_title: settings.calling_ae_title.clone(),
            senders: senders.iter().map(IpAddr::to_canonical).collect(),
            tls,
            timeout: settings.timeout,
            router: Router::new(settings.timeout, status::NOT_AUTHORIZED),
            last_failure: Mutex::default(),
        };
        Self::bind(listen, Arc::new(acceptor)).await
    }

    async fn bind(listen: SocketAddr, acceptor: Arc<Acceptor>) -> Result<Self, RemoteError> {
        let listener = TcpListener::bind(listen).await.map_err(|error| {
            RemoteError::Settings(format!(
                "cannot listen on {listen}: {error}; specify a free port on this host"
            ))
        })?;
        let mut task = JoinSet::new();
        task.spawn(task::service(
            "C-MOVE receiver",
            acceptor.clone().listen(listener),
        ));
        Ok(Self {
            acceptor,
            _listener_task: task,
        })
    }

    pub fn router(&self) -> &Router {
        &self.acceptor.router
    }

    /// Describes the last connection that failed since an association was accepted. The status of
    /// a C-MOVE does not say why the archive could not connect.
    pub fn last_failure(&self) -> Option<String> {
        self.acceptor.last_failure.lock().clone()
    }
}

/// Simulates a workstation: acknowledges the instances that are sent to it, and discards them.
pub struct DiscardingReceiver {
    _receiver: Receiver,
}

impl DiscardingReceiver {
    /// Accepts associations for `ae_title` from the IP address of `listen`, until the value is dropped.
    ///
    /// # Errors
    /// Fails if the port is not available.
    pub async fn start(ae_title: &str, listen: SocketAddr) -> Result<Self, RemoteError> {
        let acceptor = Acceptor {
            ae_title: ae_title.to_owned(),
            senders: vec![listen.ip()],
            tls: None,
            timeout: PENDING_TIMEOUT,
            router: Router::new(PENDING_TIMEOUT, status::SUCCESS),
            last_failure: Mutex::default(),
        };
        Ok(Self {
            _receiver: Receiver::bind(listen, Arc::new(acceptor)).await?,
        })
    }
}

impl Acceptor {
    async fn listen(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
                Some(_) = connections.join_next() => continue,
            };
            let Ok((stream, address)) = accepted else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let address = address.ip().to_canonical();
            if !self.senders.contains(&address) {
                self.record_failure(address, "the address is not an accepted sender");
                continue;
            }
            let acceptor = self.clone();
            connections.spawn(async move {
                if let Err(error) = acceptor.serve_connection(stream).await {
                    acceptor.record_failure(address, &error.to_string());
                }
            });
        }
    }

    fn record_failure(&self, address: IpAddr, cause: &str) {
        tracing::debug!(%address, cause, "a connection to the C-MOVE receiver failed");
        *self.last_failure.lock() = Some(format!("a connection from {address} failed: {cause}"));
    }

    async fn serve_connection(&self, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else {
            return self.serve_association(stream).await;
        };
        let stream = timeout(PENDING_TIMEOUT, tls.accept(stream)).await??;
        self.serve_association(stream).await
    }

    async fn serve_association(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
    ) -> io::Result<()> {
        let (reader, mut writer) = tokio::io::split(stream);
        let mut reader = PduReader::new(reader);
        let Event::Requested(request) = timeout(PENDING_TIMEOUT, reader.next()).await?? else {
            return Err(io::Error::other(
                "expected an A-ASSOCIATE-RQ as the first PDU",
            ));
        };
        // The calling AE title is not checked, because many archives send under a different one.
        let is_misdirected = request.called_ae_title != self.ae_title;
        let rejection = request
            .incompatibility
            .or(is_misdirected.then_some(Rejection::UNKNOWN_CALLED_AE_TITLE));
        if let Some(rejection) = rejection {
            write_pdu(&mut writer, &rejection.encode()).await?;
            return Err(io::Error::other(rejection.description()));
        }
        let (acceptance, contexts) = negotiate(&request);
        write_pdu(&mut writer, &acceptance.encode()).await?;
        *self.last_failure.lock() = None;
        let association = Association::new(
            request.calling_ae_title,
            request.called_ae_title,
            contexts,
            Box::new(writer),
            request.pdu_bytes_max,
        );
        let timeouts = ReadTimeouts {
            idle: self.timeout,
            within_message: self.timeout,
        };
        association
            .run(reader, self.router.clone(), 1, timeouts, pending())
            .await
    }
}

fn tls_acceptor(settings: &DimseSettings) -> Result<Option<TlsAcceptor>, RemoteError> {
    if settings.tls.ca.is_none() {
        return Ok(None);
    }
    let identity = settings.tls.identity()?.ok_or_else(|| {
        RemoteError::settings(
            "C-MOVE over TLS needs a certificate for the receiver; specify a certificate and its \
             private key, or use C-GET",
        )
    })?;
    let config = tls::server_config(&identity, &[]).map_err(RemoteError::Settings)?;
    Ok(Some(TlsAcceptor::from(config)))
}

async fn write_pdu(writer: &mut (impl AsyncWrite + Unpin), pdu: &[u8]) -> io::Result<()> {
    timeout(PENDING_TIMEOUT, writer.write_all(pdu)).await??;
    timeout(PENDING_TIMEOUT, writer.flush()).await?
}

/// Accepts every SOP class, so that the sink can decide and can record its reason.
pub(crate) fn negotiate(
    request: &AssociationParameters,
) -> (AssociationParameters, HashMap<u8, NegotiatedContext>) {
    let mut contexts = HashMap::new();
    let mut context_results = Vec::new();
    for proposed in &request.proposed_contexts {
        let syntax = select_syntax(&proposed.syntaxes).filter(|_| is_uid(&proposed.class));
        context_results.push(ContextResult {
            id: proposed.id,
            result: syntax.map_or(CONTEXT_REJECTED, |_| CONTEXT_ACCEPTED),
            syntax: syntax.map_or(IMPLICIT_LITTLE, String::as_str).to_owned(),
        });
        if let Some(syntax) = syntax {
            let context = NegotiatedContext {
                sop_class: proposed.class.clone(),
                transfer_syntax: syntax.clone(),
                can_send_requests: false,
                find_options: FindOptions::default(),
            };
            contexts.insert(proposed.id, context);
        }
    }
    let acceptance = AssociationParameters {
        called_ae_title: request.called_ae_title.clone(),
        calling_ae_title: request.calling_ae_title.clone(),
        context_results,
        pdu_bytes_max: PDU_BYTES_MAX,
        ..AssociationParameters::default()
    };
    (acceptance, contexts)
}
