//! Accepts DIMSE connections, negotiates associations and dispatches their requests to the services.
//!
//! **Invariants.** A peer that sends nothing or sends invalid data occupies only a pre-authentication slot, and
//! only briefly. Established associations have separate slots. The configuration and the policy grant permissions
//! by AE title. An AE title does not authenticate a peer, so deployments that need authentication must require TLS
//! with client certificates.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use pacsvault_authz::dimse::{Operation, allows};
use pacsvault_dicom::{
    pdu::{Answered, Event, Incoming, PDU_BYTES, Proposed, Rejection, Terms},
    sop_class::{RETIRED, STORAGE},
    tags,
    transfer_syntax::{self, EXPLICIT_LITTLE, IMPLICIT_LITTLE},
};
use pacsvault_gateway_net::{limiter::PreAuthLimiter, tls};
use pacsvault_ports::{
    BoxFuture,
    trail::{Actor, Trail},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;

use super::{
    association::{Association, Context, Patience, Request, Service},
    command::{field, status},
    commitment::{COMMITMENT, CommitmentService},
    find::FindService,
    retrieve::RetrieveService,
    store::StoreService,
};
use crate::{config::Peer, gateway::Gateway};

/// Requests of one association that are answered at once, when the peer agreed on more than one.
pub(crate) const WINDOW_MAX: u16 = 16;
/// Places for requests of peers that agreed on none: one that sends too early waits, and nothing is lost.
const WINDOW_MIN: u16 = 4;
pub(crate) const PATIENCE: Patience = Patience { idle: Duration::from_secs(15 * 60), silence: Duration::from_secs(60) };

/// Verification.
pub const ECHO: &str = "1.2.840.10008.1.1";
/// Find, move and get; of patients, of studies, and of both (retired).
pub const QUERIES: [(&str, &str, u16); 9] = [
    ("1.2.840.10008.5.1.4.1.2.1.1", "Patient Root Query/Retrieve Information Model - FIND", field::FIND),
    ("1.2.840.10008.5.1.4.1.2.1.2", "Patient Root Query/Retrieve Information Model - MOVE", field::MOVE),
    ("1.2.840.10008.5.1.4.1.2.1.3", "Patient Root Query/Retrieve Information Model - GET", field::GET),
    ("1.2.840.10008.5.1.4.1.2.2.1", "Study Root Query/Retrieve Information Model - FIND", field::FIND),
    ("1.2.840.10008.5.1.4.1.2.2.2", "Study Root Query/Retrieve Information Model - MOVE", field::MOVE),
    ("1.2.840.10008.5.1.4.1.2.2.3", "Study Root Query/Retrieve Information Model - GET", field::GET),
    (
        "1.2.840.10008.5.1.4.1.2.3.1",
        "Patient/Study Only Query/Retrieve Information Model - FIND (Retired)",
        field::FIND,
    ),
    (
        "1.2.840.10008.5.1.4.1.2.3.2",
        "Patient/Study Only Query/Retrieve Information Model - MOVE (Retired)",
        field::MOVE,
    ),
    ("1.2.840.10008.5.1.4.1.2.3.3", "Patient/Study Only Query/Retrieve Information Model - GET (Retired)", field::GET),
];

/// Storage of video, which nobody writes in a plain syntax.
const VIDEO: [&str; 3] =
    ["1.2.840.10008.5.1.4.1.1.77.1.1.1", "1.2.840.10008.5.1.4.1.1.77.1.2.1", "1.2.840.10008.5.1.4.1.1.77.1.4.1"];

/// Whether a class is one of storage; private ones if `private`.
pub fn is_storage(class: &str, private: bool) -> bool {
    let known = STORAGE.iter().chain(&RETIRED).any(|(uid, _)| *uid == class);
    known || (private && !class.starts_with("1.2.840.10008."))
}

/// Accepts connections until the gateway stops, and ends when their associations have. `with_tls`: each begins with a handshake.
pub async fn listen(gateway: Arc<Gateway>, listener: TcpListener, with_tls: bool) {
    let mut limiter = PreAuthLimiter::new(listener);
    let places = Arc::new(Places { most: gateway.config().dicom.associations, taken: Mutex::default() });
    let mut stopped = std::pin::pin!(gateway.stopped());
    let mut running = JoinSet::new();
    loop {
        let (stream, pending) = tokio::select! {
            accepted = limiter.accept() => accepted,
            Some(_) = running.join_next(), if !running.is_empty() => continue,
            () = &mut stopped => break,
        };
        let (gateway, places, from) = (gateway.clone(), places.clone(), pending.from);
        running.spawn(async move {
            match pending.run(greet(&gateway, stream, from, with_tls, &places)).await {
                Some(Ok(Some(agreed))) => agreed.await,
                Some(Ok(None)) => {}
                Some(Err(error)) => tracing::info!(remote_addr = %from, %error, "association negotiation failed"),
                None => {
                    tracing::info!(remote_addr = %from, "connection closed: no association request arrived in time")
                }
            }
        });
    }
    drop(limiter);
    while running.join_next().await.is_some() {}
}

/// Who has an association.
#[derive(Clone, PartialEq, Eq)]
struct Holder {
    title: String,
    /// Where it is, if the configuration does not know its title: then it can make up any number of them.
    unlisted_at: Option<IpAddr>,
}

/// All associations of a door.
struct Places {
    most: usize,
    taken: Mutex<Vec<Holder>>,
}

/// One of them; free again when it is dropped.
struct Place {
    of: Arc<Places>,
    holder: Holder,
}

impl Places {
    /// A place for a peer. One title has at most a quarter of them, and the unlisted titles of one address half.
    fn take(self: &Arc<Self>, holder: Holder) -> Option<Place> {
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let of_title = taken.iter().filter(|one| one.title == holder.title).count();
        let of_address = taken.iter().filter(|one| one.unlisted_at.is_some() && one.unlisted_at == holder.unlisted_at);
        if taken.len() >= self.most || of_title >= self.most.div_ceil(4) || of_address.count() >= self.most.div_ceil(2)
        {
            return None;
        }
        taken.push(holder.clone());
        Some(Place { of: self.clone(), holder })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.of.taken.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = taken.iter().position(|one| *one == self.holder) {
            taken.swap_remove(at);
        }
    }
}

type Running = BoxFuture<'static, ()>;

async fn greet(
    gateway: &Arc<Gateway>,
    stream: TcpStream,
    from: SocketAddr,
    with_tls: bool,
    places: &Arc<Places>,
) -> io::Result<Option<Running>> {
    if !with_tls {
        return agree(gateway, stream, from, false, places).await;
    }
    let config = gateway.config();
    let settings =
        config.dicom.tls.as_ref().ok_or_else(|| io::Error::other("no TLS certificate is configured; set dicom.tls"))?;
    let acceptor = TlsAcceptor::from(tls::server(settings, &[]).map_err(io::Error::other)?);
    agree(gateway, acceptor.accept(stream).await?, from, true, places).await
}

async fn agree<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    gateway: &Arc<Gateway>,
    stream: S,
    from: SocketAddr,
    with_tls: bool,
    places: &Arc<Places>,
) -> io::Result<Option<Running>> {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut incoming = Incoming::new(reader);
    let Event::Proposal(terms) = incoming.next().await? else {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "expected an A-ASSOCIATE-RQ as the first PDU"));
    };
    let config = gateway.config();
    let peer = config.peer(&terms.calling).clone();
    // One that forgets to close its associations keeps no others out.
    let unlisted_at = (!config.peers.contains_key(&terms.calling)).then_some(from.ip());
    let place = places.take(Holder { title: terms.calling.clone(), unlisted_at });
    let refused = if terms.foreign.is_some() {
        terms.foreign
    } else if config.dicom.check_title && terms.called != config.dicom.title {
        Some(Rejection::CALLED)
    } else if !allows(&peer.may, Operation::Associate) || (peer.needs_tls && !with_tls) {
        Some(Rejection::CALLING)
    } else if place.is_none() {
        Some(Rejection::BUSY)
    } else {
        None
    };
    if let Some(why) = refused {
        metrics::counter!("pacsvault_gateway_rejected_associations_total").increment(1);
        tracing::info!(remote_addr = %from, peer = terms.calling, called_ae_title = terms.called, reason = why.description(), "association rejected");
        writer.write_all(&why.write()).await?;
        writer.shutdown().await?;
        return Ok(None);
    }
    let answer = answer(&terms, &peer);
    writer.write_all(&answer.write()).await?;
    writer.flush().await?;
    let mut contexts = HashMap::new();
    for (answered, proposed) in answer.answered.iter().zip(&terms.proposed).filter(|(answered, _)| answered.result == 0)
    {
        // Images go out where the peer takes the part of a provider, as for C-GET.
        let we_ask =
            proposed.class == COMMITMENT || answer.roles.iter().any(|roles| roles.class == proposed.class && roles.scp);
        let context = Context { class: proposed.class.clone(), syntax: answered.syntax.clone(), we_ask };
        contexts.insert(answered.id, context);
    }
    let window = answer.window.map_or(WINDOW_MIN, |(invoked, _)| invoked.max(WINDOW_MIN));
    let titles = (terms.calling.clone(), terms.called.clone());
    let association = Association::new(titles, contexts, Box::new(writer), terms.pdu_bytes);
    tracing::info!(remote_addr = %from, peer = terms.calling, implementation = terms.implementation, "association accepted");
    let services: Arc<dyn Service> = Arc::new(Services::new(gateway, peer));
    let gateway = gateway.clone();
    Ok(Some(Box::pin(async move {
        let gauge = metrics::gauge!("pacsvault_gateway_associations");
        gauge.increment(1.0);
        let ended = association.run(incoming, services, (window.into(), PATIENCE), gateway.stopped()).await;
        gauge.decrement(1.0);
        drop(place);
        if let Err(error) = ended {
            tracing::info!(remote_addr = %from, peer = association.peer, %error, "association ended abnormally");
        }
    })))
}

/// What we say to a proposal.
fn answer(terms: &Terms, peer: &Peer) -> Terms {
    let is_provider = |class: &str| terms.roles.iter().any(|roles| roles.class == class && roles.scp);
    let answered = terms.proposed.iter().map(|proposed| {
        let (result, syntax) = match choose(proposed, peer, is_provider(&proposed.class)) {
            Ok(syntax) => (0, syntax),
            Err(result) => (result, IMPLICIT_LITTLE.to_owned()),
        };
        Answered { id: proposed.id, result, syntax }
    });
    let answered: Vec<Answered> = answered.collect();
    let is_accepted = |class: &str| {
        terms.proposed.iter().zip(&answered).any(|(proposed, answer)| proposed.class == class && answer.result == 0)
    };
    let window = terms.window.map(|(invoked, _)| (if invoked == 0 { WINDOW_MAX } else { invoked.min(WINDOW_MAX) }, 1));
    Terms {
        called: terms.called.clone(),
        calling: terms.calling.clone(),
        roles: terms.roles.iter().filter(|roles| is_accepted(&roles.class)).cloned().collect(),
        answered,
        pdu_bytes: PDU_BYTES,
        window,
        ..Terms::default()
    }
}

/// The transfer syntax for a context, or why there is none: 3 the class, 4 the syntaxes (`SPEC: PS3.8 §9.3.3.2`).
fn choose(proposed: &Proposed, peer: &Peer, is_provider: bool) -> Result<String, u8> {
    let may = |operation| allows(&peer.may, operation);
    let query = QUERIES.iter().find(|(uid, ..)| *uid == proposed.class);
    let allowed = match query {
        _ if proposed.class == ECHO => true,
        _ if proposed.class == COMMITMENT => may(Operation::StorageCommitment),
        Some((.., field::FIND)) => may(Operation::Find),
        Some(_) => may(Operation::Retrieve),
        None if is_storage(&proposed.class, peer.private) => {
            may(Operation::Store) || (is_provider && may(Operation::Retrieve))
        }
        None => false,
    };
    if !allowed {
        return Err(3);
    }
    let plain =
        [EXPLICIT_LITTLE, IMPLICIT_LITTLE].into_iter().find(|uid| proposed.syntaxes.iter().any(|one| one == uid));
    let goes_out_plain = is_provider && plain.is_some() && !VIDEO.contains(&proposed.class.as_str());
    if is_storage(&proposed.class, peer.private) && !goes_out_plain {
        // Images are kept as they come: whatever the sender names first.
        let taken = |uid: &&String| {
            transfer_syntax::lookup(uid).is_some() || (peer.private && !uid.starts_with("1.2.840.10008."))
        };
        return proposed.syntaxes.iter().find(taken).cloned().ok_or(4);
    }
    // What is made for an answer is written so; and every image can be.
    plain.map(str::to_owned).ok_or(4)
}

/// Dispatches the requests of one association to the DIMSE services.
struct Services {
    peer: Arc<Peer>,
    store: StoreService,
    find: FindService,
    retrieve: RetrieveService,
    commitment: CommitmentService,
}

impl Services {
    fn new(gateway: &Arc<Gateway>, peer: Peer) -> Self {
        let peer = Arc::new(peer);
        Self {
            store: StoreService::new(gateway.clone(), peer.clone()),
            find: FindService::new(gateway.client.clone(), peer.tenant.clone()),
            retrieve: RetrieveService::new(gateway.clone(), peer.clone()),
            commitment: CommitmentService::new(gateway.clone(), peer.tenant.clone()),
            peer,
        }
    }
}

impl Service for Services {
    fn serve(self: Arc<Self>, request: Request) -> BoxFuture<'static, io::Result<()>> {
        let mut actor = Actor { door: format!("ae/{}", request.association.peer), ..Actor::default() };
        if request.command.field() == field::MOVE {
            actor.recipient = format!("ae/{}", request.command.0.ascii(tags::MOVE_DESTINATION));
        }
        Box::pin(Trail::current().acting(Some(actor)).follow(async move {
            let class = request.context()?.class.clone();
            let asked = request.command.field();
            let is_query = |field: u16| QUERIES.iter().any(|(uid, _, serves)| *uid == class && *serves == field);
            match asked {
                field::ECHO => request.answer(&request.command.answer(status::SUCCESS)).await,
                field::STORE if is_storage(&class, self.peer.private) && allows(&self.peer.may, Operation::Store) => {
                    self.store.store(request).await
                }
                field::FIND if is_query(asked) => self.find.find(request).await,
                field::MOVE if is_query(asked) => self.retrieve.move_images(request).await,
                field::GET if is_query(asked) => self.retrieve.get_images(request).await,
                field::ACTION if class == COMMITMENT => self.commitment.commit(request).await,
                _ => {
                    let answer = request.command.answer(status::NO_SUCH_OPERATION);
                    // What follows an unknown command is passed over.
                    request.answer(&answer.comment("operation not supported or not allowed for this SOP Class")).await
                }
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_authz::dimse::Right;

    use super::*;
    use crate::config::Commitment;

    fn peer(may: &[Right], private: bool) -> Peer {
        Peer {
            title: "CT1".to_owned(),
            address: None,
            may: may.to_vec(),
            tls_ca: None,
            needs_tls: false,
            tenant: "main".parse().expect("a name"),
            profile: None,
            commitment: Commitment::default(),
            private,
        }
    }

    fn chosen(class: &str, syntaxes: &[&str], peer: &Peer, is_provider: bool) -> Result<String, u8> {
        let syntaxes = syntaxes.iter().map(|&syntax| syntax.to_owned()).collect();
        choose(&Proposed { id: 1, class: class.to_owned(), syntaxes }, peer, is_provider)
    }

    #[test]
    fn images_are_taken_as_the_sender_likes_and_given_as_everybody_reads() {
        const CT: &str = "1.2.840.10008.5.1.4.1.1.2";
        const JPEG: &str = "1.2.840.10008.1.2.4.70";
        let all = peer(&[Right::Store, Right::Query, Right::Retrieve], false);
        assert_eq!(chosen(CT, &[JPEG, IMPLICIT_LITTLE], &all, false).as_deref(), Ok(JPEG));
        assert_eq!(chosen(CT, &[JPEG, IMPLICIT_LITTLE], &all, true).as_deref(), Ok(IMPLICIT_LITTLE));
        assert_eq!(chosen(CT, &[JPEG], &all, true).as_deref(), Ok(JPEG));
        assert_eq!(chosen(VIDEO[0], &[JPEG, EXPLICIT_LITTLE], &all, true).as_deref(), Ok(JPEG));
        assert_eq!(chosen(CT, &["1.2.3"], &all, false), Err(4));
        assert_eq!(chosen("1.2.276.0.1", &["1.2.3"], &all, false), Err(3));
        assert_eq!(chosen("1.2.276.0.1", &["1.2.3"], &peer(&[Right::Store], true), false).as_deref(), Ok("1.2.3"));
        assert_eq!(chosen(CT, &[JPEG], &peer(&[Right::Query], false), false), Err(3));
        assert_eq!(chosen(QUERIES[0].0, &[JPEG, EXPLICIT_LITTLE], &all, false).as_deref(), Ok(EXPLICIT_LITTLE));
        assert_eq!(chosen(QUERIES[1].0, &[EXPLICIT_LITTLE], &peer(&[Right::Query], false), false), Err(3));
    }
}
