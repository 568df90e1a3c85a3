//! Sends audit records to a syslog server and tracks which ones the server has received.
//!
//! The *cursor* is the number of the first record that the server may not have received. It is
//! stored in a local file.
//!
//! # Invariants
//!
//! - Syslog has no acknowledgments. The cursor therefore moves past a record only after the
//!   connection has stayed open for `confirmation_delay` since the record was sent. Each new
//!   connection starts at the cursor. The server may receive a record twice.
//! - The cluster never waits for the forwarder.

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
use pacsvault_model::wire::v1::{AuditLine, ReadAuditLogRequest};
use pacsvault_ports::peer::{Class, RequestError};
use pacsvault_runtime::{files::IfExists, wall_now};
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
    message::{RECORD_NUMBER_PREFIX, format_audit_message},
};

/// The delay before polling for new records after all records have been sent, and before
/// reconnecting.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the signed checkpoint is sent. On an idle connection, this write also detects a
/// failure.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);
/// How long the server has to complete the handshake or to accept a page of records.
const SERVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The syslog PRI values for the severities notice and warning in the facility authpriv (RFC 5424,
/// section 6.2.1).
const PRIORITY_NOTICE: u8 = 85;
const PRIORITY_WARNING: u8 = 84;

type ForwardResult<T> = Result<T, Box<dyn std::error::Error>>;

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
    /// Forwarding failed with this error and will be retried. Consecutive identical errors are
    /// reported once.
    Retrying(&'a str),
    /// The search for missing records starts at this record.
    Comparing(u64),
}

/// Sends the audit records of one cluster to one syslog server.
pub struct Forwarder<'a> {
    client: &'a Client,
    options: Options,
    /// Identifies the cluster in each message, as the syslog host name and the `AuditSourceID`.
    audit_source_id: String,
}

/// Reads the cursor file, or creates it with the value 0 if it does not exist.
fn load_cursor(path: &Path) -> io::Result<u64> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => save_cursor(path, 0).map(|()| 0),
        text => text?.trim().parse().map_err(io::Error::other),
    }
}

/// Atomically replaces the cursor file. A crash leaves either the new or the previous value, and
/// the previous value only causes more records to be sent twice.
fn save_cursor(path: &Path, next: u64) -> io::Result<()> {
    pacsvault_runtime::files::write(
        path,
        format!("{next}\n").as_bytes(),
        0o644,
        IfExists::Replace,
    )
}

impl<'a> Forwarder<'a> {
    /// Creates a forwarder that authenticates with the certificate of `client`.
    ///
    /// # Errors
    /// Returns [`Error::Tls`] if the server address or a certificate is not usable.
    pub fn new(client: &'a Client, options: Options) -> Result<Self, Error> {
        let source = format!("pacsvault-{}", client.credentials().cluster());
        let forwarder = Self {
            client,
            options,
            audit_source_id: source,
        };
        forwarder.tls_connector().map_err(Error::Tls)?;
        Ok(forwarder)
    }

    /// Forwards records continuously and reconnects after failures. The cursor is saved in
    /// `cursor_file` once the connection has stayed open for `confirmation_delay` after a record
    /// was sent.
    ///
    /// # Errors
    /// Returns only if the cursor file cannot be read or created, if the cluster rejects the
    /// request, or if an audit record cannot be parsed.
    pub async fn run(
        &self,
        cursor_file: &Path,
        confirmation_delay: Duration,
        on_event: &dyn Fn(Event),
    ) -> Result<Infallible, Error> {
        let mut last_error = String::new();
        loop {
            let from = load_cursor(cursor_file).map_err(|error| {
                Error::file("read or create the cursor file", cursor_file, error)
            })?;
            let on_connected = || {
                on_event(Event::Connected(from));
                last_error.clear();
            };
            let Err(error) = self
                .stream_records(cursor_file, from, confirmation_delay, on_connected)
                .await;
            if error
                .downcast_ref::<RequestError>()
                .is_some_and(|request_error| request_error.class == Class::Reject)
            {
                return Err(self.classify_error(error));
            }
            let message = error.to_string();
            if message != last_error {
                last_error = message;
                on_event(Event::Retrying(&last_error));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends the records that are missing from the log files of the server, and returns their
    /// number.
    ///
    /// # Errors
    /// Fails if a file cannot be read, if a request to the cluster fails, if an audit record cannot
    /// be parsed, or if the records cannot be sent to the server.
    pub async fn resend_missing(
        &self,
        log_files: &[PathBuf],
        on_event: &dyn Fn(Event),
    ) -> Result<u64, Error> {
        let received = scan_received_records(log_files, &self.audit_source_id)?;
        self.send_missing(&received, on_event)
            .await
            .map_err(|error| self.classify_error(error))
    }

    fn classify_error(&self, error: Box<dyn std::error::Error>) -> Error {
        match error.downcast::<RequestError>() {
            Ok(error) => Error::Request(*error),
            Err(source) => Error::Send {
                server: self.options.server.clone(),
                source,
            },
        }
    }

    fn tls_connector(&self) -> ForwardResult<(TlsConnector, ServerName<'static>)> {
        let load_certificates =
            |path: &Path| CertificateDer::pem_file_iter(path)?.collect::<Result<Vec<_>, _>>();
        let client_config = self.client.config();
        let mut roots = RootCertStore::empty();
        load_certificates(&self.options.server_ca)?
            .into_iter()
            .try_for_each(|certificate| roots.add(certificate))?;
        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(
                load_certificates(&client_config.cert)?,
                PrivateKeyDer::from_pem_file(&client_config.key)?,
            )?;
        let (host, _) = self
            .options
            .server
            .rsplit_once(':')
            .ok_or("the server address must have the form HOST:PORT")?;
        Ok((
            Arc::new(config).into(),
            host.trim_matches(['[', ']']).to_owned().try_into()?,
        ))
    }

    async fn connect(&self) -> ForwardResult<TlsStream<TcpStream>> {
        let (tls, name) = self.tls_connector()?;
        Ok(timeout(SERVER_TIMEOUT, async {
            tls.connect(
                name,
                pacsvault_runtime::dns::connect_tcp(&self.options.server).await?,
            )
            .await
        })
        .await??)
    }

    /// Opens a connection and sends records, starting at record `from`, until the connection or a
    /// request fails.
    async fn stream_records(
        &self,
        cursor_file: &Path,
        from: u64,
        confirmation_delay: Duration,
        on_connected: impl FnOnce(),
    ) -> ForwardResult<Infallible> {
        let mut stream = self.connect().await?;
        let mut request = ReadAuditLogRequest {
            from,
            ..self.options.records.clone()
        };
        on_connected();
        let mut unconfirmed = VecDeque::new();
        let mut last_checkpoint_at = None::<Instant>;
        loop {
            request.size = None;
            let page_start = request.from;
            let page = self.client.audit_log().read_page(&mut request).await?;
            let mut frames = page
                .lines
                .iter()
                .map(|line| self.frame_record(line))
                .collect::<ForwardResult<String>>()?;
            if !page.checkpoint.is_empty()
                && last_checkpoint_at.is_none_or(|sent_at| sent_at.elapsed() >= CHECKPOINT_INTERVAL)
            {
                frames += &self.frame(
                    PRIORITY_NOTICE,
                    &time_text(wall_now().0),
                    "checkpoint",
                    &page.checkpoint,
                );
                last_checkpoint_at = Some(Instant::now());
            }
            send(&mut stream, &frames).await?;
            unconfirmed.extend((page.next > page_start).then(|| (Instant::now(), page.next)));
            let pause = if page.next == page.size {
                POLL_INTERVAL
            } else {
                Duration::ZERO
            };
            // A syslog server never sends data, so a read completes only when the connection has
            // been closed.
            if timeout(pause, stream.read_u8()).await.is_ok() {
                return Err("the syslog server closed the connection".into());
            }
            // A page is assumed to have been received once the connection has stayed open for
            // `confirmation_delay` after it was sent.
            let confirmed_count =
                unconfirmed.partition_point(|(sent_at, _)| sent_at.elapsed() >= confirmation_delay);
            if let Some((_, next)) = unconfirmed.drain(..confirmed_count).next_back() {
                save_cursor(cursor_file, next)?;
            }
        }
    }

    /// Sends the records that are not in the bitmap `received`, and returns their number.
    async fn send_missing(
        &self,
        received: &BTreeMap<u64, u64>,
        on_event: &dyn Fn(Event),
    ) -> ForwardResult<u64> {
        // Start at the oldest record in the files, because the server's older log files may have
        // been archived.
        let from = received.first_key_value().map_or(0, |(word_index, bits)| {
            word_index * 64 + u64::from(bits.trailing_zeros())
        });
        on_event(Event::Comparing(from));
        let mut stream = self.connect().await?;
        let mut request = ReadAuditLogRequest {
            from,
            ..self.options.records.clone()
        };
        let mut count = 0;
        while request.size != Some(request.from) {
            for line in self.client.audit_log().read_page(&mut request).await?.lines {
                let number = parse_record(&line.line)?.number;
                if received
                    .get(&(number / 64))
                    .is_none_or(|bits| bits >> (number % 64) & 1 == 0)
                {
                    send(&mut stream, &self.frame_record(&line)?).await?;
                    count += 1;
                }
            }
        }
        stream.shutdown().await?;
        // The server closes the connection after it has read everything. Closing the socket earlier
        // could reset the connection and discard data.
        let _ = timeout(SERVER_TIMEOUT, stream.read_u8()).await;
        Ok(count)
    }

    /// Formats an audit record as a syslog frame that contains a DICOM audit message.
    fn frame_record(&self, line: &AuditLine) -> ForwardResult<String> {
        let record = parse_record(&line.line)?;
        let is_alert = record.denied
            || ["emergency", "mass-read", "suspend-deletions"].contains(&record.action.as_str());
        let priority = if is_alert {
            PRIORITY_WARNING
        } else {
            PRIORITY_NOTICE
        };
        Ok(self.frame(
            priority,
            &record.time,
            "DICOM+RFC3881",
            &format_audit_message(&record, line, &self.audit_source_id),
        ))
    }

    /// Formats an RFC 5424 message and prefixes it with its length, as RFC 5425 requires.
    fn frame(&self, priority: u8, time: &str, message_id: &str, text: &str) -> String {
        let message = format!(
            "<{priority}>1 {time} {} pacsvault - {message_id} - {text}",
            self.audit_source_id
        );
        format!("{} {message}", message.len())
    }
}

async fn send(stream: &mut TlsStream<TcpStream>, frames: &str) -> ForwardResult<()> {
    timeout(SERVER_TIMEOUT, stream.write_all(frames.as_bytes())).await??;
    Ok(timeout(SERVER_TIMEOUT, stream.flush()).await??)
}

/// Returns the numbers of the records from `source` that have a complete message in `files`.
///
/// The result is a sparse bitmap: record `n` is bit `n % 64` of the word with the key `n / 64`.
fn scan_received_records(files: &[PathBuf], source: &str) -> Result<BTreeMap<u64, u64>, Error> {
    let parse_record_number = |line: &str| -> Option<u64> {
        let (_, tail) = line.rsplit_once("<AuditMessage>")?;
        let (message, _) = tail.split_once("</AuditMessage>")?;
        if !message.contains(source) {
            return None;
        }
        let (_, description) = message.split_once(RECORD_NUMBER_PREFIX)?;
        let (number, _) = description.split_once(':')?;
        number.parse().ok()
    };
    let mut received = BTreeMap::new();
    for path in files {
        let read_error = |error| Error::file("read", path, error);
        for line in BufReader::new(File::open(path).map_err(read_error)?).split(b'\n') {
            if let Some(number) =
                parse_record_number(&String::from_utf8_lossy(&line.map_err(read_error)?))
            {
                *received.entry(number / 64).or_default() |= 1 << (number % 64);
            }
        }
    }
    Ok(received)
}
