//! Accepts HL7 connections, and responds to each message with an acknowledgement.
//!
//! # Invariants
//!
//! - No message is read from a connection that matches the binding of no HL7 peer. Until that check,
//!   a connection occupies only one of the slots that `PreAuthLimiter` provides.
//! - No single peer can occupy all slots for established connections.

use std::{io, sync::Arc, time::Duration};

use pacsvault_net::{
    budget::Account,
    fair::{Grant, Owner},
    limiter::{AdmissionHandle, PreAuthLimiter},
};
use pacsvault_ports::auth_failures::{self, Interface, Reason};
use pacsvault_runtime::wall_now;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};

use super::{
    acknowledgement,
    error::MessageError,
    message::Message,
    mllp,
    service::{self, Outcome},
};
use crate::{
    activity::RemoteSystem, gateway::Gateway, peer_binding::Connection, slots::ConnectionSlots,
};

/// The maximum number of established connections of all HL7 listeners together.
const CONNECTIONS_MAX: usize = 64;
/// How long a connection may be idle between messages.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The time limit for receiving a message, and for sending its acknowledgement.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

const OPERATION: &str = "HL7 message";

trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// The state that the HL7 listeners share.
pub struct Server {
    gateway: Arc<Gateway>,
    slots: ConnectionSlots,
}

/// A connection that may send messages.
struct Session {
    stream: BufReader<Box<dyn Transport>>,
    connection: Connection,
    slot: Grant,
    /// The last identified sender, to which a malformed message is attributed.
    sender: RemoteSystem,
}

impl Server {
    pub fn new(gateway: Arc<Gateway>) -> Arc<Self> {
        Arc::new(Self {
            gateway,
            slots: ConnectionSlots::new(CONNECTIONS_MAX),
        })
    }

    /// Authenticates a connection. Returns `None` if it is rejected.
    async fn admit(
        &self,
        mut stream: TcpStream,
        admission: AdmissionHandle,
        with_tls: bool,
    ) -> io::Result<Option<Session>> {
        let config = self.gateway.config();
        let settings = &self.gateway.host.hl7;
        let mut connection =
            Connection::accept(&mut stream, admission, &settings.trusted_proxies).await?;
        let stream: Box<dyn Transport> = if with_tls {
            let tls = settings.tls.as_ref();
            let tls = tls
                .ok_or_else(|| io::Error::other("no TLS certificate is configured; set hl7.tls"))?;
            Box::new(
                connection
                    .start_tls(stream, tls, Interface::Hl7)
                    .await
                    .inspect_err(|error| {
                        self.gateway
                            .record_tls_failure(connection.address, OPERATION, error)
                    })?,
            )
        } else {
            Box::new(stream)
        };
        let address = connection.address;
        let Some(peer) = service::permitted_peers(&config, &connection).next() else {
            auth_failures::report(Interface::Hl7, Reason::UnknownIdentity, Some(address), "");
            let cause = "no peer with hl7_application accepts the address, the certificate and the \
                         encryption of the connection";
            self.gateway.activity.record_failure(
                &RemoteSystem::at(&config, address),
                OPERATION,
                cause,
            );
            return Ok(None);
        };
        let Some(slot) = self.slots.try_acquire(&Owner::configured(&peer.ae_title)) else {
            self.gateway.activity.record_failure(
                &RemoteSystem::peer(&peer.ae_title),
                OPERATION,
                "the peer has too many connections",
            );
            return Ok(None);
        };
        Ok(Some(Session {
            stream: BufReader::new(stream),
            connection,
            slot,
            sender: RemoteSystem::peer(&peer.ae_title),
        }))
    }
}

impl Session {
    /// Serves messages until the peer closes the connection, it is idle, or the gateway stops.
    async fn run(&mut self, gateway: &Gateway) -> io::Result<()> {
        loop {
            let next_frame = timeout(IDLE_TIMEOUT, mllp::wait_for_frame(&mut self.stream));
            let has_frame = tokio::select! {
                biased;
                () = gateway.stopped() => false,
                result = next_frame => result.unwrap_or(Ok(false))?,
            };
            if !has_frame {
                break;
            }
            let account = Account::begin_request(self.slot.owner()).await;
            let account = account.map_err(io::Error::other)?;
            if !account.scope(self.serve_message(gateway)).await? {
                break;
            }
        }
        // The peer may already have closed the connection.
        let _ = timeout(TRANSFER_TIMEOUT, self.stream.shutdown()).await;
        Ok(())
    }

    /// Receives, processes and acknowledges one message. Returns whether another can follow.
    async fn serve_message(&mut self, gateway: &Gateway) -> io::Result<bool> {
        let mut frame = timeout(TRANSFER_TIMEOUT, mllp::read_frame(&mut self.stream)).await??;
        let result = match frame.error.take() {
            Some(error) => Err(error),
            None => {
                service::process(gateway, &self.connection, &frame.message, &mut self.sender).await
            }
        };
        self.record(gateway, &frame.message, &result);
        let response = acknowledgement::encode(&frame.message, result.as_ref().err(), wall_now());
        let send = async {
            self.stream
                .write_all(&mllp::encode_frame(&response))
                .await?;
            self.stream.flush().await
        };
        timeout(TRANSFER_TIMEOUT, send).await??;
        Ok(frame.is_terminated)
    }

    fn record(&self, gateway: &Gateway, message: &[u8], result: &Result<Outcome, MessageError>) {
        let outcome = result
            .as_ref()
            .map_or_else(Outcome::of_error, |outcome| *outcome);
        outcome.counter().increment(1);
        if let Err(error) = result {
            let control_id = Message::parse(message).map(|message| message.printable_control_id());
            let cause = format!("{error} (control ID {})", control_id.unwrap_or_default());
            gateway
                .activity
                .record_failure(&self.sender, OPERATION, &cause);
        } else {
            gateway.activity.record_success(&self.sender, OPERATION);
        }
    }
}

/// Accepts connections until the gateway stops, and then waits for the messages in progress. If
/// `with_tls` is set, each connection starts with a TLS handshake.
pub async fn listen(server: Arc<Server>, listener: TcpListener, with_tls: bool) {
    let mut limiter = PreAuthLimiter::new(listener);
    let mut stopped = std::pin::pin!(server.gateway.stopped());
    let mut tasks = JoinSet::new();
    loop {
        let (stream, pending) = tokio::select! {
            accepted = limiter.accept() => accepted,
            Some(_) = tasks.join_next(), if !tasks.is_empty() => continue,
            () = &mut stopped => break,
        };
        let server = server.clone();
        tasks.spawn(async move {
            let remote_addr = pending.remote_addr;
            let admission = server.admit(stream, pending.admission.clone(), with_tls);
            let result = match pending.run(admission).await {
                Some(Ok(Some(mut session))) => session.run(&server.gateway).await,
                Some(Ok(None)) => Ok(()),
                Some(Err(error)) => Err(error),
                None => Err(io::Error::other("the handshake did not finish in time")),
            };
            if let Err(error) = result {
                tracing::info!(%remote_addr, %error, "HL7 connection ended abnormally");
            }
        });
    }
    drop(limiter);
    while tasks.join_next().await.is_some() {}
}
