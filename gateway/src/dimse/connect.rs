//! Associations that we ask for: to send images where they are wanted, and reports of commitment.

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use pacsvault_dicom::pdu::{Event, Incoming, PDU_BYTES, Proposed, Roles, Terms};
use pacsvault_ports::BoxFuture;
use rustls_pki_types::ServerName;
use tokio::{io::AsyncWriteExt, net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, rustls::ClientConfig};

use super::{
    association::{Association, Context, Patience, Request, Service},
    command::status,
};

/// How long connecting and agreeing may take.
pub(crate) const CONNECT_FOR: Duration = Duration::from_secs(20);
/// Most presentation contexts of one association (`SPEC: PS3.8 §9.3.2.2`).
pub const CONTEXTS_MAX: usize = 128;
const PATIENCE: Patience = Patience { idle: Duration::from_secs(120), silence: Duration::from_secs(60) };

/// Where to go, and as whom.
#[derive(Clone)]
pub struct Way {
    /// `host:port`.
    pub address: String,
    /// Title of the other side.
    pub called: String,
    /// Our own.
    pub calling: String,
    /// TLS, if it is wanted.
    pub tls: Option<Arc<ClientConfig>>,
}

/// An association that we asked for. It is released when this is dropped, at the latest.
pub struct Connected(pub Arc<Association>);

impl Drop for Connected {
    fn drop(&mut self) {
        let association = self.0.clone();
        tokio::spawn(async move { association.release().await });
    }
}

/// Refuses everything: who is called is not to ask.
struct Nothing;

impl Service for Nothing {
    fn serve(self: Arc<Self>, request: Request) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move { request.answer(&request.command.answer(status::NO_SUCH_OPERATION)).await })
    }
}

/// Makes an association with these classes, each with its transfer syntaxes, of which at most [`CONTEXTS_MAX`] are proposed.
/// `is_provider`: for these classes we answer requests elsewhere, such as for storage commitment.
///
/// # Errors
/// Nobody answers there, or the association is refused; in words for people.
pub async fn connect(way: &Way, classes: &[(String, Vec<String>)], is_provider: bool) -> Result<Connected, String> {
    let connected = timeout(CONNECT_FOR, agree(way, classes, is_provider)).await;
    let place = format!("{} at {}", way.called, way.address);
    match connected {
        Err(_) => Err(format!("cannot open an association with {place}: timed out after {} s", CONNECT_FOR.as_secs())),
        Ok(Err(error)) => Err(format!("cannot open an association with {place}: {error}")),
        Ok(Ok(association)) => Ok(Connected(association)),
    }
}

async fn agree(way: &Way, classes: &[(String, Vec<String>)], is_provider: bool) -> io::Result<Arc<Association>> {
    let stream = TcpStream::connect(&way.address).await?;
    stream.set_nodelay(true)?;
    let host = way.address.rsplit_once(':').map_or(way.address.as_str(), |(host, _)| host).trim_matches(['[', ']']);
    match &way.tls {
        None => negotiate(stream, way, classes, is_provider).await,
        Some(config) => {
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            let stream = TlsConnector::from(config.clone()).connect(name, stream).await?;
            negotiate(stream, way, classes, is_provider).await
        }
    }
}

async fn negotiate<S>(
    stream: S,
    way: &Way,
    classes: &[(String, Vec<String>)],
    is_provider: bool,
) -> io::Result<Arc<Association>>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static,
{
    let (reader, mut writer) = tokio::io::split(stream);
    let proposed: Vec<Proposed> = classes
        .iter()
        .take(CONTEXTS_MAX)
        .zip((1_u8..=255).step_by(2))
        .map(|((class, syntaxes), id)| Proposed { id, class: class.clone(), syntaxes: syntaxes.clone() })
        .collect();
    let roles =
        classes.iter().filter(|_| is_provider).map(|(class, _)| Roles { class: class.clone(), scu: false, scp: true });
    let terms = Terms {
        called: way.called.clone(),
        calling: way.calling.clone(),
        proposed,
        pdu_bytes: PDU_BYTES,
        roles: roles.collect(),
        ..Terms::default()
    };
    writer.write_all(&terms.write()).await?;
    writer.flush().await?;
    let mut incoming = Incoming::new(reader);
    let accepted = match incoming.next().await? {
        Event::Accepted(accepted) => accepted,
        Event::Rejected(why) => {
            let text = format!(
                "association rejected: {} (result {}, source {}, reason {})",
                why.description(),
                why.result,
                why.source,
                why.reason
            );
            return Err(io::Error::other(text));
        }
        _ => return Err(io::Error::other("expected an A-ASSOCIATE-AC or A-ASSOCIATE-RJ PDU")),
    };
    let mut contexts = HashMap::new();
    for answer in accepted.answered.into_iter().filter(|answer| answer.result == 0) {
        if let Some(proposed) = terms.proposed.iter().find(|proposed| proposed.id == answer.id) {
            let context = Context { class: proposed.class.clone(), syntax: answer.syntax, we_ask: true };
            contexts.insert(answer.id, context);
        }
    }
    let titles = (way.called.clone(), way.calling.clone());
    let association = Association::new(titles, contexts, Box::new(writer), accepted.pdu_bytes);
    let running = association.clone();
    tokio::spawn(async move {
        let ended = running.run(incoming, Arc::new(Nothing), (1, PATIENCE), std::future::pending()).await;
        if let Err(error) = ended {
            tracing::debug!(peer = running.peer, %error, "association ended abnormally");
        }
    });
    Ok(association)
}
