//! `audit forward`: records as DICOM audit messages (`SPEC: PS3.15 §A.5`), over syslog with TLS (RFC 5424, RFC 5425).
//!
//! **Invariants.** Syslog acknowledges nothing. So the cursor passes a record only when its connection has lived on for the time of `--replay`,
//! and each new connection begins at the cursor. A receiver may get a record twice. The vault never waits for it.

use std::{
    collections::{BTreeMap, VecDeque},
    error::Error,
    fs::{self, File},
    io::{self, BufRead, BufReader, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use pacsvault_client::{Client, audit::parse_record};
use pacsvault_files::Taken;
use pacsvault_model::{
    audit::Record,
    wire::v1::{AuditLine, ReadAuditLogRequest},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use pacsvault_runtime::wall_now;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use serde_json::json;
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

use super::audit::all_audited;
use crate::{
    Context,
    args::audit::Forward,
    failure::Failure,
    output::{counted, remark, time_text},
};

/// Pause when all is sent, and before another connection.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often the signed checkpoint is sent. That also shows whether the connection lives.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(60);
/// How long the receiver has for a handshake, or for a page.
const TAKEN_WITHIN: Duration = Duration::from_secs(60);
/// A longer record is not quoted in its message: receivers cut at 8 KiB unless they are told otherwise.
const QUOTED_BYTES_MAX: usize = 3_000;
/// Priorities of the facility authpriv.
const NOTICE: u8 = 85;
const WARNING: u8 = 84;
/// What stands in front of the number of a record.
const NUMBERED: &str = "<EventOutcomeDescription>record ";

/// A code and its meaning.
type Coded = (u32, &'static str);
type Sent<T> = Result<T, Box<dyn Error>>;

struct Sender<'a> {
    client: &'a Client,
    args: &'a Forward,
    all: ReadAuditLogRequest,
    /// How this cluster's messages name it.
    source: String,
}

pub(super) async fn forward(context: &Context, args: Forward) -> Result<(), Failure> {
    let client = context.connect()?;
    let all = ReadAuditLogRequest { include_phi: true, ..all_audited(context, &client).await? };
    let sender =
        Sender { client: &client, args: &args, all, source: format!("pacsvault-{}", client.credentials().cluster()) };
    sender.tls().map_err(|error| {
        Failure::usage(format!("cannot configure TLS for the syslog server: {error}; check --server and --server-ca"))
    })?;
    let failure = |error: Box<dyn Error>| match error.downcast::<RequestError>() {
        Ok(fault) => Failure::from(*fault),
        Err(error) => {
            Failure::failed(ErrorCode::SystemError, format!("cannot forward audit records to {}: {error}", args.to))
        }
    };
    let Some(path) = &args.cursor else {
        let count = sender.send_missing(&received(&args.missing_in, &sender.source)?).await.map_err(failure)?;
        context.out.either(&json!({"missing": count}), || {
            format!("Sent {} that the syslog server was missing.", counted(count, "record"))
        });
        return Ok(());
    };
    let mut told = String::new();
    loop {
        let from = cursor(path).map_err(|error| Failure::file("read or create the cursor file", path, &error))?;
        let Err(error) = sender.follow(path, from, &mut told).await;
        if error.downcast_ref::<RequestError>().is_some_and(|fault| fault.class == Class::Reject) {
            return Err(failure(error));
        }
        if std::mem::replace(&mut told, error.to_string()) != told {
            remark(format!("warning: cannot forward audit records to {}: {error}; retrying", args.to));
        }
        sleep(LOOK_EVERY).await;
    }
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

impl Sender<'_> {
    fn tls(&self) -> Sent<(TlsConnector, ServerName<'static>)> {
        let chain = |path: &Path| CertificateDer::pem_file_iter(path)?.collect::<Result<Vec<_>, _>>();
        let (own, mut roots) = (self.client.config(), RootCertStore::empty());
        chain(&self.args.server_ca)?.into_iter().try_for_each(|certificate| roots.add(certificate))?;
        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain(&own.cert)?, PrivateKeyDer::from_pem_file(&own.key)?)?;
        let (host, _) = self.args.to.rsplit_once(':').ok_or("the server address must have the form HOST:PORT")?;
        Ok((Arc::new(config).into(), host.trim_matches(['[', ']']).to_owned().try_into()?))
    }

    async fn connect(&self) -> Sent<TlsStream<TcpStream>> {
        let (tls, name) = self.tls()?;
        Ok(timeout(TAKEN_WITHIN, async { tls.connect(name, TcpStream::connect(&self.args.to).await?).await }).await??)
    }

    /// Sends from record `from` on, for as long as one connection lives.
    async fn follow(&self, path: &Path, from: u64, told: &mut String) -> Sent<std::convert::Infallible> {
        let (mut stream, mut asked) = (self.connect().await?, ReadAuditLogRequest { from, ..self.all.clone() });
        remark(format!("Forwarding audit records to {}, starting at record {from}.", self.args.to));
        told.clear();
        let (mut sent, mut signed) = (VecDeque::new(), None::<Instant>);
        loop {
            asked.size = None;
            let (before, page) = (asked.from, self.client.audit_page(&mut asked).await?);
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
            let old = sent.partition_point(|(then, _)| then.elapsed() >= self.args.replay);
            sent.drain(..old).next_back().map_or(Ok(()), |(_, next)| save(path, next))?;
        }
    }

    async fn send_missing(&self, there: &BTreeMap<u64, u64>) -> Sent<u64> {
        // Older files of the receiver may have been put away.
        let from = there.first_key_value().map_or(0, |(word, bits)| word * 64 + u64::from(bits.trailing_zeros()));
        remark(format!("Checking for missing audit records, starting at record {from}."));
        let (mut stream, mut asked, mut count) =
            (self.connect().await?, ReadAuditLogRequest { from, ..self.all.clone() }, 0);
        while asked.size != Some(asked.from) {
            for line in self.client.audit_page(&mut asked).await?.lines {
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
fn received(files: &[PathBuf], source: &str) -> Result<BTreeMap<u64, u64>, Failure> {
    let number = |line: &str| -> Option<u64> {
        let (message, _) = line.rsplit_once("<AuditMessage>")?.1.split_once("</AuditMessage>")?;
        Some(message).filter(|it| it.contains(source))?.split_once(NUMBERED)?.1.split_once(':')?.0.parse().ok()
    };
    let mut there = BTreeMap::new();
    for path in files {
        let unreadable = |error| Failure::file("read", path, &error);
        for line in BufReader::new(File::open(path).map_err(unreadable)?).split(b'\n') {
            if let Some(number) = number(&String::from_utf8_lossy(&line.map_err(unreadable)?)) {
                *there.entry(number / 64).or_default() |= 1 << (number % 64);
            }
        }
    }
    Ok(there)
}

/// Action code, event and type of a record. `SPEC: PS3.16 CID 400, CID 403`.
fn event(record: &Record, of_study: bool) -> (char, Coded, Option<Coded>) {
    let (accessed, alert) = ((110_103, "DICOM Instances Accessed"), (110_113, "Security Alert"));
    match record.action.as_str() {
        "read-audit" => ('R', (110_101, "Audit Log Used"), None),
        "emergency" => ('E', alert, Some((110_127, "Emergency Override Started"))),
        "bypass-governance" => ('E', alert, Some((110_132, "Use of Restricted Function"))),
        "set-policy" => ('E', alert, Some((110_129, "Security Configuration"))),
        "hold" | "release" | "retain" | "share" | "revoke-share" => {
            ('E', alert, Some((110_135, "Object Security Attributes Changed")))
        }
        "search" | "list" | "explain" if !of_study => ('E', (110_112, "Query"), None),
        "list-shares" => ('E', (110_112, "Query"), None),
        "store" => ('C', (110_104, "DICOM Instances Transferred"), None),
        "export" => ('R', (110_104, "DICOM Instances Transferred"), None),
        "read" | "search" | "list" | "explain" => ('R', accessed, None),
        "delete" | "purge" => ('D', accessed, None),
        "erase" => ('D', (110_105, "DICOM Study Deleted"), None),
        _ if record.about.contains('/') => ('U', accessed, None),
        _ if record.about.is_empty() && !record.refused => ('E', alert, Some((110_131, "Software Configuration"))),
        _ => ('E', alert, Some((110_132, "Use of Restricted Function"))),
    }
}

/// Printable ASCII only, so that no receiver changes it.
fn escaped(text: &str) -> String {
    let one = |c: char| match c {
        _ if c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}') => " ".to_owned(),
        _ if c.is_ascii() && !"<>&\"".contains(c) => c.to_string(),
        _ => format!("&#{};", u32::from(c)),
    };
    text.chars().map(one).collect()
}

fn coded(element: &str, system: &str, (code, text): Coded) -> String {
    format!("<{element} csd-code=\"{code}\" codeSystemName=\"{system}\" originalText=\"{text}\"/>")
}

fn message(record: &Record, line: &AuditLine, source: &str) -> String {
    let study = record.extent().and_then(|extent| extent.study().cloned());
    let (action, id, kind) = event(record, study.is_some());
    let participant = |name: &str, asks: bool, role: Option<Coded>| {
        let role = role.map(|role| coded("RoleIDCode", "DCM", role)).unwrap_or_default();
        format!("<ActiveParticipant UserID=\"{}\" UserIsRequestor=\"{asks}\">{role}</ActiveParticipant>", escaped(name))
    };
    let object = |name: &str, (kind, role): (u8, u8), (system, id): (&str, Coded), more: &str| {
        let (name, id) = (escaped(name), coded("ParticipantObjectIDTypeCode", system, id));
        format!(
            "<ParticipantObjectIdentification ParticipantObjectID=\"{name}\" ParticipantObjectTypeCode=\"{kind}\" \
             ParticipantObjectTypeCodeRole=\"{role}\">{id}<ParticipantObjectName>{name}</\
             ParticipantObjectName>{more}</ParticipantObjectIdentification>"
        )
    };
    let (from, to) = (Some((110_153, "Source Role ID")), Some((110_152, "Destination Role ID")));
    let (of_asker, of_vault) = match (id.0, action) {
        (110_104, 'R') => (None, from),
        (110_104 | 110_112, _) => (from, to),
        _ => (None, None),
    };
    let mut askers = [&record.behind, &record.by].into_iter().filter(|name| !name.is_empty());
    let mut who = askers.next().map(|name| participant(name, true, of_asker)).unwrap_or_default();
    who.extend(askers.map(|name| participant(name, false, None)).chain([participant(source, false, of_vault)]));
    who.extend((of_vault == from).then(|| participant(&record.detail, false, to)));
    let quoted = if line.line.len() <= QUOTED_BYTES_MAX { STANDARD.encode(&line.line) } else { String::new() };
    let quoted = format!("<ParticipantObjectDetail type=\"pacsvault-record\" value=\"{quoted}\"/>");
    let mut what = match &study {
        Some(study) => object(study.as_str(), (2, 3), ("DCM", (110_180, "Study Instance UID")), &quoted),
        None => object(&format!("pacsvault:/{}", record.about), (2, 13), ("RFC-3881", (12, "URI")), &quoted),
    };
    let patient =
        |label: &String| object(&label.replacen('@', "^^^", 1), (1, 1), ("RFC-3881", (2, "Patient Number")), "");
    what.extend(line.patients.iter().map(patient));
    let (id, kind) =
        (coded("EventID", "DCM", id), kind.map(|kind| coded("EventTypeCode", "DCM", kind)).unwrap_or_default());
    let words = escaped(format!("{}: {} {} {}", record.number, record.action, record.purpose, line.reason).trim_end());
    let (time, outcome) = (&record.time, if record.refused { 4 } else { 0 });
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?><AuditMessage><EventIdentification EventActionCode=\"{action}\" \
         EventDateTime=\"{time}\" \
         EventOutcomeIndicator=\"{outcome}\">{id}{kind}{NUMBERED}{words}</EventOutcomeDescription></\
         EventIdentification>{who}<AuditSourceIdentification AuditSourceID=\"{source}\"><AuditSourceTypeCode \
         csd-code=\"4\"/></AuditSourceIdentification>{what}</AuditMessage>"
    )
}
