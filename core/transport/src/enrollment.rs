//! Requests certificates from storage nodes, for new hosts and for renewals.
//!
//! The caller has no certificate that gRPC would accept, so ALPN selects a separate protocol on the
//! same port: one request and one response, each preceded by its length as a big-endian `u32`.
//! [`pacsvault_security::enrollment`] describes the authentication.

use std::{collections::BTreeSet, io, net::IpAddr, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use pacsvault_model::{ids::Digest, wire::v1};
use pacsvault_ports::BoxFuture;
use pacsvault_runtime::{dns, wall_now};
use pacsvault_security::{
    Credentials,
    enrollment::{self, Chain},
    identity::{has_host_authority, key_digest},
    pki::{HostAuthority, IssuedCertificate},
    tls,
};
use prost::Message;
use rustls::ClientConfig;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{StartHandshake, TlsConnector, client::TlsStream};

const REQUEST_BYTES_MAX: u32 = 256 << 10;
const RESPONSE_BYTES_MAX: u32 = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for one endpoint before the next one is tried as well.
const HEDGE_DELAY: Duration = Duration::from_millis(300);

/// Issues certificates on a node.
pub trait Issuer: Send + Sync {
    /// Returns `None` if the node has no host CA.
    fn authority(&self) -> Option<HostAuthority>;
    /// Serves a caller that holds the key of `chain`. The chain itself has not been verified.
    fn serve(
        &self,
        authority: HostAuthority,
        chain: Chain,
        address: IpAddr,
        request: v1::EnrollRequest,
    ) -> BoxFuture<'_, v1::EnrollResponse>;
}

/// Sends `request` to the endpoints, until `accept` succeeds with a response and the key digest of
/// the server's host CA. An endpoint is tried when the previous one has failed or is slow.
///
/// # Errors
///
/// Returns the distinct reasons for which nodes have refused or, if none has responded, why they
/// could not be reached.
pub async fn request<T>(
    endpoints: &[String],
    host: &IssuedCertificate,
    pinned: Option<Digest>,
    request: &v1::EnrollRequest,
    accept: impl Fn(v1::EnrollResponse, Digest) -> io::Result<T>,
) -> io::Result<T> {
    let config = enrollment::client_config(host, pinned).map_err(io::Error::other)?;
    let mut refusals = BTreeSet::new();
    let mut unreachable = BTreeSet::new();
    let mut remaining = endpoints.iter();
    let mut pending = FuturesUnordered::new();
    loop {
        if let Some(endpoint) = remaining.next() {
            let result = exchange(endpoint, config.clone(), request);
            pending.push(async move { (endpoint, result.await) });
        }
        match timeout(HEDGE_DELAY, pending.next()).await {
            Err(_) => {}
            Ok(None) => break,
            Ok(Some((_, Ok((response, _))))) if !response.error.is_empty() => {
                refusals.insert(response.error);
            }
            Ok(Some((_, Ok((response, server))))) => match accept(response, server) {
                Ok(result) => return Ok(result),
                Err(error) => drop(refusals.insert(error.to_string())),
            },
            Ok(Some((endpoint, Err(error)))) => {
                unreachable.insert(format!(
                    "cannot reach the cluster's host CA at {endpoint}: {error}"
                ));
            }
        }
    }
    let reasons = if refusals.is_empty() {
        unreachable
    } else {
        refusals
    };
    Err(io::Error::other(Vec::from_iter(reasons).join("; ")))
}

async fn exchange(
    endpoint: &str,
    config: Arc<ClientConfig>,
    request: &v1::EnrollRequest,
) -> io::Result<(v1::EnrollResponse, Digest)> {
    let mut stream = connect(endpoint, config).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let server = key_digest(chain).map_err(io::Error::other)?;
    send(&mut stream, request).await?;
    let response = timeout(RESPONSE_TIMEOUT, receive(&mut stream, RESPONSE_BYTES_MAX)).await??;
    Ok((response, server))
}

/// Returns the key digest of the host CA that has certified the node at `endpoint`.
pub async fn host_authority(endpoint: &str, credentials: &Credentials) -> Option<Digest> {
    let stream = connect(endpoint, tls::client_config(credentials, None).ok()?)
        .await
        .ok()?;
    let chain = stream.get_ref().1.peer_certificates()?;
    // A chain can contain any certificate. The second one is authentic if the path needs it.
    let verifies = |length| {
        credentials
            .trust()
            .verify(&chain[..length], wall_now())
            .is_ok()
    };
    (chain.len() == 2 && verifies(2) && !verifies(1) && has_host_authority(&chain[1..]))
        .then(|| key_digest(&chain[1..]).ok())?
}

/// Completes a handshake that has selected enrollment, and serves its request.
pub(crate) async fn serve(
    issuer: &dyn Issuer,
    handshake: StartHandshake<impl AsyncRead + AsyncWrite + Unpin>,
    address: IpAddr,
) -> io::Result<()> {
    let authority = issuer.authority().ok_or(io::ErrorKind::Unsupported)?;
    let config = enrollment::server_config(&authority).map_err(io::Error::other)?;
    let mut stream = handshake.into_stream(config).await?;
    let chain = stream
        .get_ref()
        .1
        .peer_certificates()
        .unwrap_or_default()
        .to_vec();
    let request = receive(&mut stream, REQUEST_BYTES_MAX).await?;
    send(
        &mut stream,
        &issuer.serve(authority, chain, address, request).await,
    )
    .await?;
    stream.shutdown().await
}

async fn connect(endpoint: &str, config: Arc<ClientConfig>) -> io::Result<TlsStream<TcpStream>> {
    let name = tls::SERVER_NAME.try_into().map_err(io::Error::other)?;
    let connection = async {
        TlsConnector::from(config)
            .connect(name, dns::connect_tcp(endpoint).await?)
            .await
    };
    timeout(CONNECT_TIMEOUT, connection).await?
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Message) -> io::Result<()> {
    let bytes = message.encode_to_vec();
    stream
        .write_u32(bytes.len().try_into().map_err(io::Error::other)?)
        .await?;
    stream.write_all(&bytes).await?;
    stream.flush().await
}

async fn receive<M: Message + Default>(
    stream: &mut (impl AsyncRead + Unpin),
    bytes_max: u32,
) -> io::Result<M> {
    let length = stream.read_u32().await?;
    if length > bytes_max {
        return Err(io::Error::other("the message is too large"));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    Ok(M::decode(&bytes[..])?)
}
