//! Requests certificates from storage nodes, for new hosts and for renewals.
//!
//! The caller has no certificate that gRPC would accept, so ALPN selects a separate protocol on the
//! same port: one request and one response, each preceded by its length as a big-endian `u32`.
//! [`pacsvault_security::enrollment`] describes the authentication.

use std::{collections::BTreeSet, fs, io, net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use pacsvault_model::{ids::Digest, wire::v1};
use pacsvault_ports::BoxFuture;
use pacsvault_runtime::{
    dns,
    files::{self, IfExists},
    wall_now,
};
use pacsvault_security::{
    Credentials, Expiry, Identity,
    enrollment::{self, Chain, parse_chain},
    identity::{has_host_authority, is_request, key_digest},
    pki::{HostAuthority, IssuedCertificate},
    tls,
};
use prost::Message;
use rustls::ClientConfig;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::{StartHandshake, TlsConnector, client::TlsStream};

const REQUEST_BYTES_MAX: u32 = 1 << 10;
const RESPONSE_BYTES_MAX: u32 = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often a host checks whether the host CA has been replaced.
const AUTHORITY_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The validity of a certificate that a storage node signs for itself at startup.
const RESTART_LIFETIME: Duration = Duration::from_secs(86_400);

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

/// Keeps the certificate of an enrolled host valid. A certificate from another CA is left alone.
///
/// The key stays the same, so a renewal replaces one file and needs no leader.
pub struct Renewal {
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Renewal {
    /// Obtains the first certificate for a request, or replaces one that became invalid while the
    /// host was switched off. A storage node signs its own, so that a whole cluster can start. Any
    /// other node with a request waits until the cluster has admitted its key.
    ///
    /// # Errors
    ///
    /// Fails if the certificate is invalid and no node renews it.
    pub async fn ensure_valid(&self, endpoints: &[String]) -> io::Result<()> {
        let Some((chain, _)) = self.enrolled_chain() else {
            return Ok(());
        };
        if self.is_valid() {
            return Ok(());
        }
        if let Ok(authority) = HostAuthority::open(&self.ca) {
            let renewed = Identity::from_certificate(&chain[0]).and_then(|identity| {
                authority.certify(&identity, &chain[0], wall_now(), RESTART_LIFETIME)
            });
            return self.install(&renewed.map_err(io::Error::other)?);
        }
        loop {
            match self.renew(endpoints, None).await {
                Err(error) if is_request(&chain) => {
                    tracing::info!(%error, "waiting for the first certificate")
                }
                result => return result,
            }
            sleep(RENEWAL_CHECK_INTERVAL).await;
        }
    }

    /// Renews the certificate soon after startup, when it is due, and when the host CA has been
    /// replaced. Never returns.
    pub async fn run<F: Future<Output = Vec<String>>>(self, endpoints: impl Fn() -> F) {
        let mut has_renewed = false;
        let mut checked_at = Instant::now();
        loop {
            sleep(RENEWAL_CHECK_INTERVAL).await;
            let Some((chain, expiry)) = self.enrolled_chain() else {
                continue;
            };
            // A certificate is not valid yet if it was issued while this host's clock was ahead.
            let is_due = !has_renewed || expiry.renew_from <= wall_now() || !self.is_valid();
            if is_due || checked_at.elapsed() >= AUTHORITY_CHECK_INTERVAL {
                checked_at = Instant::now();
                match self
                    .renew(&endpoints().await, (!is_due).then_some(&chain))
                    .await
                {
                    Ok(()) => has_renewed = true,
                    Err(error) => {
                        tracing::warn!(%error, "cannot renew the certificate; will retry")
                    }
                }
            }
        }
    }

    fn enrolled_chain(&self) -> Option<(Chain, Expiry)> {
        let chain = parse_chain(&fs::read_to_string(&self.certificate).ok()?).ok()?;
        let expiry = Expiry::of_chain(&chain)?;
        (has_host_authority(&chain[1..]) || is_request(&chain)).then_some((chain, expiry))
    }

    /// Requests a certificate, and installs it unless it is from the same host CA as `current`.
    async fn renew(&self, endpoints: &[String], current: Option<&Chain>) -> io::Result<()> {
        let host = IssuedCertificate {
            certificate_pem: fs::read_to_string(&self.certificate)?,
            key_pem: fs::read_to_string(&self.key)?,
        };
        let accept = |response: v1::EnrollResponse| {
            let renewed = parse_chain(&response.certificate).map_err(io::Error::other)?;
            if current.is_some_and(|current| current.get(1) == renewed.get(1)) {
                return Ok(());
            }
            self.install(&response.certificate)
        };
        // No secret is sent, and the result is verified, so the server needs no authentication.
        request(
            endpoints,
            &host,
            None,
            &v1::EnrollRequest::default(),
            accept,
        )
        .await
    }

    fn is_valid(&self) -> bool {
        fs::read_to_string(&self.certificate).is_ok_and(|text| self.verify(&text).is_ok())
    }

    fn verify(&self, certificate: &str) -> io::Result<Credentials> {
        let read = |path: &PathBuf| {
            fs::read_to_string(path).map_err(|error| {
                io::Error::other(format!("cannot read {}: {error}", path.display()))
            })
        };
        Credentials::from_pem(&read(&self.ca)?, certificate, &read(&self.key)?, wall_now())
            .map_err(io::Error::other)
    }

    fn install(&self, certificate: &str) -> io::Result<()> {
        let renewed = self.verify(certificate)?;
        let previous = self
            .enrolled_chain()
            .and_then(|(chain, _)| Identity::from_certificate(&chain[0]).ok());
        if previous.as_ref() != Some(renewed.identity()) {
            return Err(io::Error::other("the new certificate has another identity"));
        }
        files::write(
            &self.certificate,
            certificate.as_bytes(),
            0o644,
            IfExists::Replace,
        )?;
        tracing::info!("certificate renewed");
        Ok(())
    }
}

/// Sends `request` to each endpoint in turn, until `accept` succeeds with a response.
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
    accept: impl Fn(v1::EnrollResponse) -> io::Result<T>,
) -> io::Result<T> {
    let config = enrollment::client_config(host, pinned).map_err(io::Error::other)?;
    let mut refusals = Vec::new();
    let mut unreachable = Vec::new();
    for endpoint in endpoints {
        let exchange = async {
            let mut stream = connect(endpoint, config.clone()).await?;
            send(&mut stream, request).await?;
            timeout(
                RESPONSE_TIMEOUT,
                receive::<v1::EnrollResponse>(&mut stream, RESPONSE_BYTES_MAX),
            )
            .await?
        };
        match exchange.await {
            Ok(response) if !response.error.is_empty() => refusals.push(response.error),
            Ok(response) => match accept(response) {
                Ok(result) => return Ok(result),
                Err(error) => refusals.push(error.to_string()),
            },
            Err(error) => unreachable.push(format!(
                "cannot reach the cluster's host CA at {endpoint}: {error}"
            )),
        }
    }
    let reasons = if refusals.is_empty() {
        unreachable
    } else {
        refusals
    };
    Err(io::Error::other(
        Vec::from_iter(BTreeSet::from_iter(reasons)).join("; "),
    ))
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
