//! Sends audit records to a syslog server and tracks which ones it has received.
//!
//! **Invariants.** Syslog has no acknowledgements. The cursor therefore moves past a record only after the connection
//! has stayed open for the replay period, and each new connection starts at the cursor. The server may receive a record
//! twice. The cluster never waits for the forwarder.

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    fs::{self, File},
    io::{self, BufRead, BufReader, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use pacsvault_client::{Client, audit::parse_record};
use pacsvault_files::Taken;
use pacsvault_model::wire::v1::{AuditLine, ReadAuditLogRequest};
use pacsvault_ports::peer::{Class, RequestError};
use pacsvault_runtime::wall_now;
use pacsvault_view::text::time_text;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs},
};

use crate::{
    Error,
    message::{NUMBERED, message},
};

/// Pause when all is sent, and before another connection.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often the signed checkpoint is sent. That also shows whether the connection lives.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(60);
/// How long the receiver has for a handshake, or for a page.
const TAKEN_WITHIN: Duration = Duration::from_secs(60);
/// Priorities of the facility authpriv.
const NOTICE: u8 = 85;
const WARNING: u8 = 84;

type Sent<T> = Result<T, Box<dyn std::error::Error>>;

/// The syslog server, and the records to send to it.
#[derive(Debug)]
pub struct Options {
    /// The address of the server, as `HOST:PORT`.
    pub server: String,
    /// The CA certificate that the certificate of the server must chain to.
    pub server_ca: PathBuf,
    /// The request that selects the records.
    pub records: ReadAuditLogRequest,
}

/// A change in the state of a [`Forwarder`].
#[derive(Debug)]
pub enum Event<'a> {
    /// A connection was established, and forwarding starts at this record.
    Connected(u64),
    /// Forwarding failed with this error and will be retried. Consecutive identical errors are reported once.
    Retrying(&'a str),
    /// The search for missing records starts at this record.
    Comparing(u64),
}

/// Sends the audit records of one cluster to one syslog server.
pub struct Forwarder<'a> {
    client: &'a Client,
    options: Options,
    /// The name of the cluster in the messages.
    source: String,
}

fn cursor(path: &Path) -> io::Result<u64> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => save(path, 0).map(|()| 0),
        text => text?.trim().parse().map_err(io::Error::other),
    }
}

/// A crash leaves this number or the one before: then more is sent twice.
fn save(path: &Path, next: u64) -> io::Result<()> {
    pacsvault_files::write(path, format!("{next}\n").as_bytes(), 0o644, Taken::Replace)
}

impl<'a> Forwarder<'a> {
    /// Creates a forwarder that authenticates with the certificate of `client`.
    ///
    /// # Errors
    /// Returns [`Error::Tls`] if the server address or a certificate is not usable.
    pub fn new(client: &'a Client, options: Options) -> Result<Self, Error> {
        let source = format!("pacsvault-{}", client.credentials().cluster());
        let forwarder = Self { client, options, source };
        forwarder.tls().map_err(Error::Tls)?;
        Ok(forwarder)
    }

    /// Forwards records continuously and reconnects after failures. The position is saved in `cursor_file` once the
    /// connection has stayed open for `replay` after a record was sent.
    ///
    /// # Errors
    /// Returns only if the cursor file cannot be read or the cluster rejects the request.
    pub async fn run(
        &self,
        cursor_file: &Path,
        replay: Duration,
        on_event: &dyn Fn(Event),
    ) -> Result<Infallible, Error> {
        let mut last_error = String::new();
        loop {
            let from = cursor(cursor_file)
                .map_err(|error| Error::file("read or create the cursor file", cursor_file, error))?;
            let connected = || {
                on_event(Event::Connected(from));
                last_error.clear();
            };
            let Err(error) = self.follow(cursor_file, from, replay, connected).await;
            if error.downcast_ref::<RequestError>().is_some_and(|fault| fault.class == Class::Reject) {
                return Err(self.classify(error));
            }
            if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                on_event(Event::Retrying(&last_error));
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Sends the records that are missing from the log files of the server, and returns their number.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or if the cluster or the server is unavailable.
    pub async fn resend_missing(&self, log_files: &[PathBuf], on_event: &dyn Fn(Event)) -> Result<u64, Error> {
        let received = received(log_files, &self.source)?;
        self.send_missing(&received, on_event).await.map_err(|error| self.classify(error))
    }

    fn classify(&self, error: Box<dyn std::error::Error>) -> Error {
        match error.downcast::<RequestError>() {
            Ok(error) => Error::Request(*error),
            Err(source) => Error::Send { server: self.options.server.clone(), source },
        }
    }

    fn tls(&self) -> Sent<(TlsConnector, ServerName<'static>)> {
        let chain = |path: &Path| CertificateDer::pem_file_iter(path)?.collect::<Result<Vec<_>, _>>();
        let (own, mut roots) = (self.client.config(), RootCertStore::empty());
        chain(&self.options.server_ca)?.into_iter().try_for_each(|certificate| roots.add(certificate))?;
        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain(&own.cert)?, PrivateKeyDer::from_pem_file(&own.key)?)?;
        let (host, _) =
            self.options.server.rsplit_once(':').ok_or("the server address must have the form HOST:PORT")?;
        Ok((Arc::new(config).into(), host.trim_matches(['[', ']']).to_owned().try_into()?))
    }

    async fn connect(&self) -> Sent<TlsStream<TcpStream>> {
        let (tls, name) = self.tls()?;
        Ok(timeout(TAKEN_WITHIN, async { tls.connect(name, TcpStream::connect(&self.options.server).await?).await })
            .await??)
    }

    /// Sends from record `from` on, for as long as one connection lives.
    async fn follow(&self, path: &Path, from: u64, replay: Duration, connected: impl FnOnce()) -> Sent<Infallible> {
        let (mut stream, mut asked) =
            (self.connect().await?, ReadAuditLogRequest { from, ..self.options.records.clone() });
        connected();
        let (mut sent, mut signed) = (VecDeque::new(), None::<Instant>);
        loop {
            asked.size = None;
            let (before, page) = (asked.from, self.client.audit_log().read_page(&mut asked).await?);
            let mut frames = page.lines.iter().map(|line| self.framed(line)).collect::<Sent<String>>()?;
            if !page.checkpoint.is_empty() && signed.is_none_or(|then| then.elapsed() >= CHECKPOINT_EVERY) {
                frames += &self.frame(NOTICE, &time_text(wall_now().0), "checkpoint", &page.checkpoint);
                signed = Some(Instant::now());
            }
            send(&mut stream, &frames).await?;
            sent.extend((page.next > before).then(|| (Instant::now(), page.next)));
            // A receiver says nothing but that it is gone.
            let pause = if page.next == page.size { LOOK_EVERY } else { Duration::ZERO };
            if timeout(pause, stream.read_u8()).await.is_ok() {
                return Err("the syslog server closed the connection".into());
            }
            let old = sent.partition_point(|(then, _)| then.elapsed() >= replay);
            sent.drain(..old).next_back().map_or(Ok(()), |(_, next)| save(path, next))?;
        }
    }

    async fn send_missing(&self, there: &BTreeMap<u64, u64>, on_event: &dyn Fn(Event)) -> Sent<u64> {
        // Older files of the receiver may have been put away.
        let from = there.first_key_value().map_or(0, |(word, bits)| word * 64 + u64::from(bits.trailing_zeros()));
        on_event(Event::Comparing(from));
        let (mut stream, mut asked, mut count) =
            (self.connect().await?, ReadAuditLogRequest { from, ..self.options.records.clone() }, 0);
        while asked.size != Some(asked.from) {
            for line in self.client.audit_log().read_page(&mut asked).await?.lines {
                let number = parse_record(&line.line)?.number;
                if there.get(&(number / 64)).is_none_or(|bits| bits >> (number % 64) & 1 == 0) {
                    send(&mut stream, &self.framed(&line)?).await?;
                    count += 1;
                }
            }
        }
        stream.shutdown().await?;
        // It closes when it has read all. To close before could reset the connection.
        let _ = timeout(TAKEN_WITHIN, stream.read_u8()).await;
        Ok(count)
    }

    fn framed(&self, line: &AuditLine) -> Sent<String> {
        let record = parse_record(&line.line)?;
        let is_alert = record.refused || ["emergency", "suspend-deletions"].contains(&record.action.as_str());
        let priority = if is_alert { WARNING } else { NOTICE };
        Ok(self.frame(priority, &record.time, "DICOM+RFC3881", &message(&record, line, &self.source)))
    }

    fn frame(&self, priority: u8, time: &str, kind: &str, text: &str) -> String {
        let message = format!("<{priority}>1 {time} {} pacsvault - {kind} - {text}", self.source);
        format!("{} {message}", message.len())
    }
}

async fn send(stream: &mut TlsStream<TcpStream>, frames: &str) -> Sent<()> {
    timeout(TAKEN_WITHIN, stream.write_all(frames.as_bytes())).await??;
    Ok(timeout(TAKEN_WITHIN, stream.flush()).await??)
}

/// The numbers of the records whose messages are whole in these files: 64 bits for each 64 of them.
fn received(files: &[PathBuf], source: &str) -> Result<BTreeMap<u64, u64>, Error> {
    let number = |line: &str| -> Option<u64> {
        let (message, _) = line.rsplit_once("<AuditMessage>")?.1.split_once("</AuditMessage>")?;
        Some(message).filter(|it| it.contains(source))?.split_once(NUMBERED)?.1.split_once(':')?.0.parse().ok()
    };
    let mut there = BTreeMap::new();
    for path in files {
        let unreadable = |error| Error::file("read", path, error);
        for line in BufReader::new(File::open(path).map_err(unreadable)?).split(b'\n') {
            if let Some(number) = number(&String::from_utf8_lossy(&line.map_err(unreadable)?)) {
                *there.entry(number / 64).or_default() |= 1 << (number % 64);
            }
        }
    }
    Ok(there)
}
