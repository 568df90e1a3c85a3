//! Opens outgoing associations.
//!
//! # Invariants
//!
//! - A connection never outlives its [`OutgoingAssociation`], whatever the peer does. The limits on
//!   requests therefore also bound the outgoing connections.
//! - The buffers of a connection are charged to the peer whose request opened it.

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use pacsvault_dicom::pdu::{
    AssociationParameters, Event, PDU_BYTES_MAX, PduReader, ProposedContext, RoleSelection,
};
use pacsvault_net::budget::{self, Reservation};
use pacsvault_ports::BoxFuture;
use rustls_pki_types::ServerName;
use tokio::{io::AsyncWriteExt, net::TcpStream, task::JoinSet, time::timeout};
use tokio_rustls::{TlsConnector, rustls::ClientConfig};

use crate::{
    association::{Association, DimseRequest, NegotiatedContext, ReadTimeouts, Service},
    command::status,
    find_options::FindOptions,
};

/// The time limit for connecting and negotiating an association.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum number of presentation contexts in one association (`SPEC: PS3.8 §9.3.2.2`).
pub const CONTEXTS_MAX: usize = 128;
/// How long a peer may take to confirm a release before the connection is closed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The memory of one connection: a PDU in each direction, a command set and the TLS buffers.
const CONNECTION_MEMORY_BYTES: u64 = 512 << 10;
const READ_TIMEOUTS: ReadTimeouts = ReadTimeouts {
    idle: Duration::from_secs(120),
    within_message: Duration::from_secs(60),
};

/// The address, AE titles and TLS settings of an outgoing association.
#[derive(Clone)]
pub struct Destination {
    /// The address in the form `HOST:PORT`.
    pub address: String,
    /// The AE title of the peer.
    pub called_ae_title: String,
    /// The AE title of this side.
    pub calling_ae_title: String,
    /// The TLS configuration, or `None` for an unencrypted connection.
    pub tls: Option<Arc<ClientConfig>>,
}

/// The contents of an association request, and the handler of the peer's requests.
pub struct Proposal<'a> {
    /// The SOP class and the transfer syntaxes of each presentation context.
    pub contexts: &'a [(String, Vec<String>)],
    /// The SOP classes for which this side takes the SCP role.
    pub scp_classes: Vec<String>,
    pub service: Arc<dyn Service>,
}

/// An association that this side requested. Dropping it closes the connection without a release.
pub struct OutgoingAssociation {
    pub association: Arc<Association>,
    /// Contains the task that reads from the connection, and aborts it when dropped.
    reader: JoinSet<()>,
    _memory: Reservation,
}

impl OutgoingAssociation {
    /// Releases the association, and closes the connection even if the peer does not confirm.
    pub async fn release(mut self) {
        let orderly_release = async {
            self.association.release().await;
            self.reader.join_next().await;
        };
        if timeout(RELEASE_TIMEOUT, orderly_release).await.is_err() {
            tracing::debug!(
                peer = self.association.peer_ae_title,
                "the peer did not confirm the release of an association"
            );
        }
    }
}

/// The reason why an association could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot open an association with {peer}: {cause}")]
pub struct ConnectError {
    /// The AE title and the address of the peer.
    peer: String,
    /// Describes the failure without the address, so that it can be reported to another peer.
    pub cause: String,
}

/// Rejects every request, because the peer must not send any on an outgoing association.
struct RejectAllService;

impl Service for RejectAllService {
    fn serve(self: Arc<Self>, request: DimseRequest) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            let response = request
                .command
                .response(status::UNRECOGNIZED_OPERATION)
                .with_comment("no requests are accepted on this association");
            request.respond(&response).await
        })
    }
}

/// Opens an association that proposes one presentation context for each of the first
/// [`CONTEXTS_MAX`] entries of `classes`. An entry is a SOP class with its transfer syntaxes.
///
/// If `as_scp` is set, this side proposes the SCP role for these classes, as a storage commitment
/// report requires.
///
/// # Errors
///
/// Fails if the connection fails or times out, or if the peer rejects the association.
pub async fn connect(
    destination: &Destination,
    classes: &[(String, Vec<String>)],
    as_scp: bool,
) -> Result<OutgoingAssociation, ConnectError> {
    let proposal = Proposal {
        contexts: classes,
        scp_classes: classes
            .iter()
            .filter(|_| as_scp)
            .map(|(class, _)| class.clone())
            .collect(),
        service: Arc::new(RejectAllService),
    };
    connect_with(destination, proposal).await
}

/// Opens an association on which the peer can also send requests, as C-GET requires.
///
/// # Errors
///
/// See [`connect`].
pub async fn connect_with(
    destination: &Destination,
    proposal: Proposal<'_>,
) -> Result<OutgoingAssociation, ConnectError> {
    let result = timeout(CONNECT_TIMEOUT, establish(destination, proposal)).await;
    let cause = match result {
        Ok(Ok(outgoing)) => return Ok(outgoing),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!(
            "the association request timed out after {} s",
            CONNECT_TIMEOUT.as_secs()
        ),
    };
    Err(ConnectError {
        peer: format!("{} at {}", destination.called_ae_title, destination.address),
        cause,
    })
}

/// Returns a function that adds the failed step to an error.
fn in_step(step: &'static str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{step} failed: {error}"))
}

async fn establish(
    destination: &Destination,
    proposal: Proposal<'_>,
) -> io::Result<OutgoingAssociation> {
    let memory = budget::reserve(CONNECTION_MEMORY_BYTES).await?;
    // A last known address may belong to another host by now, which only TLS can detect.
    let stream = match destination.tls {
        Some(_) => pacsvault_runtime::dns::connect_tcp(&destination.address).await,
        None => TcpStream::connect(&destination.address).await,
    };
    let stream = stream.map_err(in_step("connection"))?;
    stream.set_nodelay(true)?;
    let host = destination
        .address
        .rsplit_once(':')
        .map_or(destination.address.as_str(), |(host, _)| host)
        .trim_matches(['[', ']']);
    match &destination.tls {
        None => negotiate(stream, destination, proposal, memory).await,
        Some(config) => {
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            let stream = TlsConnector::from(config.clone())
                .connect(name, stream)
                .await
                .map_err(in_step("TLS handshake"))?;
            negotiate(stream, destination, proposal, memory).await
        }
    }
}

async fn negotiate<S>(
    stream: S,
    destination: &Destination,
    proposal: Proposal<'_>,
    memory: Reservation,
) -> io::Result<OutgoingAssociation>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static,
{
    let (reader, mut writer) = tokio::io::split(stream);
    let proposed: Vec<ProposedContext> = proposal
        .contexts
        .iter()
        .take(CONTEXTS_MAX)
        .zip((1_u8..=255).step_by(2))
        .map(|((class, syntaxes), id)| ProposedContext {
            id,
            class: class.clone(),
            syntaxes: syntaxes.clone(),
        })
        .collect();
    let roles = proposal.scp_classes.into_iter().map(|class| RoleSelection {
        class,
        scu: false,
        scp: true,
    });
    let request = AssociationParameters {
        called_ae_title: destination.called_ae_title.clone(),
        calling_ae_title: destination.calling_ae_title.clone(),
        proposed_contexts: proposed,
        pdu_bytes_max: PDU_BYTES_MAX,
        roles: roles.collect(),
        ..AssociationParameters::default()
    };
    writer.write_all(&request.encode()).await?;
    writer.flush().await?;
    let mut pdu_reader = PduReader::new(reader);
    let accepted = match pdu_reader
        .next()
        .await
        .map_err(in_step("association request"))?
    {
        Event::Accepted(accepted) => accepted,
        Event::Rejected(rejection) => {
            let text = format!(
                "association rejected: {} (result {}, source {}, reason {})",
                rejection.description(),
                rejection.result,
                rejection.source,
                rejection.reason
            );
            return Err(io::Error::other(text));
        }
        _ => {
            return Err(io::Error::other(
                "expected an A-ASSOCIATE-AC or A-ASSOCIATE-RJ PDU",
            ));
        }
    };
    let mut contexts = HashMap::new();
    for context_result in accepted
        .context_results
        .into_iter()
        .filter(|context_result| context_result.result == 0)
    {
        if let Some(proposed) = request
            .proposed_contexts
            .iter()
            .find(|proposed| proposed.id == context_result.id)
        {
            let context = NegotiatedContext {
                sop_class: proposed.class.clone(),
                transfer_syntax: context_result.syntax,
                can_send_requests: true,
                find_options: FindOptions::default(),
            };
            contexts.insert(context_result.id, context);
        }
    }
    let peer_ae_title = destination.called_ae_title.clone();
    let local_ae_title = destination.calling_ae_title.clone();
    let association = Association::new(
        peer_ae_title,
        local_ae_title,
        contexts,
        Box::new(writer),
        accepted.pdu_bytes_max,
    );
    let service = proposal.service;
    let task_association = association.clone();
    let mut reader = JoinSet::new();
    reader.spawn(budget::current_peer().scope(async move {
        let result = task_association
            .run(
                pdu_reader,
                service,
                1,
                READ_TIMEOUTS,
                std::future::pending(),
            )
            .await;
        if let Err(error) = result {
            tracing::debug!(peer = task_association.peer_ae_title, %error, "association ended abnormally");
        }
    }));
    Ok(OutgoingAssociation {
        association,
        reader,
        _memory: memory,
    })
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::transfer_syntax::IMPLICIT_LITTLE;
    use tokio::{io::AsyncReadExt, net::TcpListener};

    use super::*;

    /// A destination that keeps its connections open would otherwise accumulate them without limit.
    #[tokio::test]
    async fn connection_is_closed_if_the_peer_ignores_the_release() -> anyhow::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let destination = Destination {
            address: listener.local_addr()?.to_string(),
            called_ae_title: "PEER".to_owned(),
            calling_ae_title: "PACSVAULT".to_owned(),
            tls: None,
        };
        let peer = tokio::spawn(async move {
            let (mut connection, _) = listener.accept().await?;
            // An A-ASSOCIATE-AC PDU has the same layout as a request, and the PDU type 2.
            let mut acceptance = AssociationParameters::default().encode();
            acceptance[0] = 2;
            connection.write_all(&acceptance).await?;
            connection.read_to_end(&mut Vec::new()).await
        });
        let classes = [("1.2".to_owned(), vec![IMPLICIT_LITTLE.to_owned()])];
        let outgoing = connect(&destination, &classes, false).await;
        outgoing?.release().await;
        timeout(READ_TIMEOUTS.within_message, peer).await???;
        Ok(())
    }
}
