//! C-MOVE and C-GET: images go out (`SPEC: PS3.4 §C.4.2, §C.4.3`).
//!
//! **Invariants.** Every image that matches is counted as remaining, then exactly once as completed, failed or completed with a warning. One
//! that fails holds up no other. Images go out as they are stored; only to a peer that does not take that syntax are they written in
//! another.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use pacsvault_coordinator::GetQuery;
use pacsvault_dicom::{
    Patient,
    correction::{correct, for_image},
    dataset::DataSet,
    parser::strict,
    part10::locate_data_set,
    tags,
    transfer_syntax::{EXPLICIT_LITTLE, IMPLICIT_LITTLE, is_plain},
};
use pacsvault_gateway_net::tls;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::Uid,
};
use pacsvault_ports::peer::{Class, ErrorCode, FindLevel, RequestError, Scope};
use tokio::time::timeout;

use super::{
    association::{Association, Request},
    command::{COUNTS, Command, field, status},
    connect::{self, CONTEXTS_MAX, Way},
    find::{keys, level_of, status_of},
};
use crate::{
    config::Peer,
    convert,
    correction::corrected,
    gateway::{Gateway, question, value},
};

/// What names a patient, a study, a series and an image.
const UNIQUE: [(FindLevel, u32); 4] = [
    (FindLevel::Patient, tags::PATIENT_ID),
    (FindLevel::Study, tags::STUDY_INSTANCE_UID),
    (FindLevel::Series, tags::SERIES_INSTANCE_UID),
    (FindLevel::Instance, tags::SOP_INSTANCE_UID),
];
/// `SPEC: PS3.5 §9.1`.
const UID_BYTES_MAX: usize = 64;
/// How long a peer may take to store one image.
pub(crate) const STORE_FOR: Duration = Duration::from_secs(120);
/// Images whose reading has begun while another one is sent.
const AHEAD: usize = 3;
/// Studies asked about at once.
const LOOKUPS_AT_ONCE: usize = 16;
/// Between images an answer comes this often, if there are images.
const TOLD_EVERY: Duration = Duration::from_secs(1);
/// While an image is on its way it comes this often: many give up after half a minute of silence.
const TOLD_MEANWHILE: Duration = Duration::from_secs(5);
/// Images up to this size are read to their end before they are sent.
const READ_WHOLE_MAX: u64 = 16 << 20;
/// Connections to a destination, one after the other, that took no image.
const CONNECTIONS_MAX: usize = 3;

/// How images of one request came along.
#[derive(Debug, Default)]
struct Counts {
    remaining: u16,
    completed: u16,
    failed: u16,
    warned: u16,
    failed_instances: Vec<String>,
}

impl Counts {
    fn new(count: usize) -> Self {
        Self { remaining: u16::try_from(count).unwrap_or(u16::MAX), ..Self::default() }
    }

    fn note(&mut self, instance: &str, sent: &Result<u16, String>) {
        self.remaining = self.remaining.saturating_sub(1);
        match sent {
            Ok(status::SUCCESS) => self.completed = self.completed.saturating_add(1),
            // Warnings of storage are of the class Bxxx (`SPEC: PS3.4 §B.2.3`).
            Ok(code) if code >> 12 == 0xb => self.warned = self.warned.saturating_add(1),
            _ => {
                self.failed = self.failed.saturating_add(1);
                self.failed_instances.push(instance.to_owned());
            }
        }
    }

    fn on(&self, mut answer: Command, is_last: bool) -> Command {
        let counts = [self.remaining, self.completed, self.failed, self.warned];
        for (tag, count) in COUNTS.into_iter().zip(counts) {
            // The last answer has none remaining, unless it was stopped.
            if !(is_last && tag == COUNTS[0] && count == 0) {
                answer = answer.number(tag, count);
            }
        }
        answer
    }
}

/// Who sends, for the record of who receives.
struct Sending<'a> {
    association: &'a Arc<Association>,
    /// Of a request to move.
    originator: Option<(&'a str, u16)>,
}

/// Handles the C-GET and C-MOVE requests of one association.
pub(super) struct RetrieveService {
    gateway: Arc<Gateway>,
    peer: Arc<Peer>,
}

impl RetrieveService {
    pub(super) fn new(gateway: Arc<Gateway>, peer: Arc<Peer>) -> Self {
        Self { gateway, peer }
    }

    /// Newest versions of everything that a request names.
    async fn matching(&self, identifier: &DataSet) -> Result<Vec<CommittedVersion>, RequestError> {
        let bad = |why: &str| RequestError::new(Class::Reject, ErrorCode::InvalidArgument, why);
        let level = level_of(&identifier.ascii(tags::QUERY_RETRIEVE_LEVEL))
            .ok_or_else(|| bad("Query/Retrieve Level must be PATIENT, STUDY, SERIES or IMAGE"))?;
        let (mut wanted, _) = keys(identifier, level);
        // Nothing but names counts (`SPEC: PS3.4 §C.4.2.1.4.1`): by a key that matches too much, an archive would go out.
        let depth = UNIQUE.iter().position(|(of, _)| *of == level).unwrap_or_default();
        wanted.retain(|key| {
            key.tag == tags::ISSUER_OF_PATIENT_ID || UNIQUE[..=depth].iter().any(|(_, tag)| *tag == key.tag)
        });
        // An empty part of a list would name everything that has no such value.
        for key in &mut wanted {
            let parts = key.value.split('\\').map(str::trim).filter(|part| !part.is_empty());
            key.value = parts.collect::<Vec<&str>>().join("\\");
        }
        wanted.retain(|key| !key.value.is_empty());
        if value(&wanted, UNIQUE[depth].1).is_empty() {
            return Err(bad("the unique key for the Query/Retrieve Level is missing"));
        }
        if wanted.iter().any(|key| key.value.contains(['*', '?'])) {
            return Err(bad("wildcards are not allowed in C-MOVE or C-GET keys"));
        }
        let tenant = &self.peer.tenant;
        let uids = |tag: u32| {
            let list = value(&wanted, tag).split('\\').filter(|uid| !uid.is_empty());
            list.map(str::to_owned).collect::<Vec<String>>()
        };
        let studies = uids(tags::STUDY_INSTANCE_UID);
        let series = uids(tags::SERIES_INSTANCE_UID);
        let instances = uids(tags::SOP_INSTANCE_UID);
        if level == FindLevel::Instance {
            let instances: Vec<Uid> = instances.iter().filter_map(|uid| uid.parse().ok()).collect();
            let mut found = self.gateway.client.locate(tenant, &instances).await?;
            // What stands above the images must fit, where it is named.
            let fits = |list: &[String], uid: Option<&Uid>| {
                list.is_empty() || uid.is_some_and(|uid| list.iter().any(|one| one == uid.as_str()))
            };
            found.retain(|sealed| {
                fits(&studies, sealed.commit.key.study()) && fits(&series, sealed.commit.key.series())
            });
            return Ok(found);
        }
        // Images of two patients may lie under one study UID: only those of the patient who was asked for are meant.
        let mut places: BTreeMap<(Uid, Option<Uid>), Vec<Patient>> = BTreeMap::new();
        let by_series = level == FindLevel::Series;
        let mut find = question(tenant, if by_series { FindLevel::Series } else { FindLevel::Study }, wanted, 1_000);
        loop {
            let page = self.gateway.client.search(find.clone()).await?;
            for row in &page.rows {
                let series = by_series.then(|| value(row, tags::SERIES_INSTANCE_UID).parse::<Uid>().ok()).flatten();
                if let Ok(study) = value(row, tags::STUDY_INSTANCE_UID).parse::<Uid>() {
                    places.entry((study, series)).or_default().extend(Patient::of(row));
                }
            }
            find.page_token = page.next_page_token;
            if find.page_token.is_empty() {
                break;
            }
        }
        let mut found = Vec::new();
        for ((study, series), patients) in places {
            let scope = match series {
                Some(series) => Scope::Series(study.clone(), series),
                None => Scope::Study(study.clone()),
            };
            let mut images = self.gateway.client.list_instances(tenant, scope).await?;
            let shows = |attributes: &[Attribute]| {
                let shown = Patient::of(attributes);
                patients.is_empty() || shown.is_none_or(|shown| patients.iter().any(|wanted| !wanted.is_not(&shown)))
            };
            if !images.iter().all(|sealed| shows(sealed.attributes())) {
                let correction = self.gateway.correction(tenant, &study).await?;
                images.retain(|sealed| {
                    let mut attributes = sealed.attributes().to_vec();
                    correct(&mut attributes, &correction);
                    shows(&attributes)
                });
            }
            found.extend(images);
        }
        Ok(found)
    }

    /// Reads the request and finds what it names; `None` when it was answered with a failure.
    async fn asked(&self, request: &mut Request) -> io::Result<Option<Vec<CommittedVersion>>> {
        let form = request.context()?.form();
        let Some(data) = request.data.take() else {
            let answer = request.command.answer(status::MISMATCH).comment("the request has no Identifier");
            return request.answer(&answer).await.map(|()| None);
        };
        let found = match strict::parse(&data.whole().await?, form) {
            Ok(identifier) => self.matching(&identifier).await,
            Err(error) => Err(RequestError::new(Class::Reject, ErrorCode::InvalidArgument, error.to_string())),
        };
        match found {
            Ok(found) => Ok(Some(found)),
            Err(fault) => {
                tracing::warn!(peer = request.association.peer, error = %fault, "C-MOVE or C-GET failed");
                let answer = request.command.answer(status_of(&fault)).error_comment(&fault);
                request.answer(&answer).await.map(|()| None)
            }
        }
    }

    /// Answers C-GET: images come back on the same association.
    pub(super) async fn get_images(&self, mut request: Request) -> io::Result<()> {
        let Some(found) = self.asked(&mut request).await? else { return Ok(()) };
        let mut counts = Counts::new(found.len());
        let association = request.association.clone();
        let sending = Sending { association: &association, originator: None };
        let left = self.send_all(&request, &sending, found, &mut counts).await?;
        self.conclude(&request, counts, left).await
    }

    /// Answers C-MOVE: images go to another AE.
    pub(super) async fn move_images(&self, mut request: Request) -> io::Result<()> {
        let destination = request.command.0.ascii(tags::MOVE_DESTINATION);
        let Some(mut left) = self.asked(&mut request).await? else { return Ok(()) };
        let config = self.gateway.config();
        let known = config.peers.get(&destination).filter(|peer| peer.tenant == self.peer.tenant);
        let way = match known.and_then(|peer| Some((peer, peer.address.clone()?))) {
            None => Err(format!("no address is configured for Move Destination {destination}")),
            Some((peer, address)) => match tls::client(config.dicom.tls.as_ref(), peer.tls_ca.as_deref()) {
                Ok(tls) => Ok(Way { address, called: destination.clone(), calling: config.dicom.title.clone(), tls }),
                Err(error) => {
                    tracing::warn!(destination, error, "cannot load the TLS configuration for the move destination");
                    Err("invalid TLS configuration for the Move Destination".to_owned())
                }
            },
        };
        let way = match way {
            Ok(way) => way,
            Err(why) => {
                let answer = request.command.answer(status::NO_DESTINATION).comment(&why);
                return request.answer(&answer).await;
            }
        };
        let mut counts = Counts::new(left.len());
        let originator = Some((request.association.peer.as_str(), request.command.message()));
        let mut why = String::new();
        let mut in_vain = 0;
        while in_vain < CONNECTIONS_MAX && !left.is_empty() && !request.is_cancelled() {
            let before = left.len();
            match connect::connect(&way, &wanted_contexts(&left), false).await {
                Ok(connected) => {
                    let sending = Sending { association: &connected.0, originator };
                    left = self.send_all(&request, &sending, left, &mut counts).await?;
                    // Before the last answer, on which some stop to listen.
                    connected.0.release().await;
                }
                Err(error) => why = error,
            }
            in_vain = if left.len() < before { 0 } else { in_vain + 1 };
        }
        if !left.is_empty() && !request.is_cancelled() {
            tracing::warn!(
                destination,
                error = why,
                remaining = left.len(),
                "cannot send the remaining instances to the move destination"
            );
        }
        self.conclude(&request, counts, left).await
    }

    /// Sends images one after the other; answers those that were not tried because the connection broke or the peer cancelled.
    async fn send_all(
        &self,
        request: &Request,
        sending: &Sending<'_>,
        found: Vec<CommittedVersion>,
        counts: &mut Counts,
    ) -> io::Result<Vec<CommittedVersion>> {
        let (client, corrections) = (&self.gateway.client, &self.corrections(&found).await);
        let begun = stream::iter(found).map(|sealed| async move {
            let correction = sealed.commit.key.study().and_then(|study| corrections.get(study));
            let file = async {
                if request.is_cancelled() || !sending.association.is_open() {
                    return Err(io::Error::other("the sub-operation was not attempted"));
                }
                let correction = correction.ok_or_else(|| io::Error::other("the object is not a DICOM instance"))?;
                let correction = correction.as_ref().map_err(|fault| io::Error::other(fault.clone()))?;
                let query = GetQuery { version: Some(sealed.version), ..GetQuery::whole(sealed.key()) };
                let reading = client.get(query).await.map_err(io::Error::other)?;
                let file =
                    corrected(reading.map_err(io::Error::other).boxed(), &for_image(sealed.attributes(), correction))
                        .await?;
                if sealed.commit.size_bytes > READ_WHOLE_MAX {
                    return Ok(file);
                }
                // What cannot be read to its end is found out before the peer has half of it.
                let whole: BytesMut = file.try_collect().await?;
                Ok(stream::once(async { Ok(whole.freeze()) }).boxed())
            };
            let file = file.await.map_err(|error: io::Error| error.to_string());
            (sealed, file)
        });
        let mut begun = std::pin::pin!(begun.buffered(AHEAD));
        let mut left = Vec::new();
        let mut told: Option<Instant> = None;
        while let Some((sealed, file)) = begun.next().await {
            if request.is_cancelled() || !sending.association.is_open() {
                left.push(sealed);
                continue;
            }
            let instance = sealed.commit.key.instance().map(ToString::to_string).unwrap_or_default();
            let sent = match file {
                Ok(file) => {
                    let pending = counts.on(request.command.answer(status::PENDING), false);
                    patiently(request, &pending, sending.image(&sealed, file)).await?
                }
                Err(why) => Err(why),
            };
            if let Err(why) = &sent {
                tracing::warn!(%instance, error = why, "C-STORE sub-operation failed");
            }
            counts.note(&instance, &sent);
            metrics::counter!("pacsvault_gateway_sent_instances_total", "peer" => self.peer.title.clone()).increment(1);
            if counts.remaining > 0 && told.is_none_or(|told| told.elapsed() >= TOLD_EVERY) {
                told = Some(Instant::now());
                request.answer(&counts.on(request.command.answer(status::PENDING), false)).await?;
            }
        }
        Ok(left)
    }

    /// What was corrected of the studies of these images.
    async fn corrections(&self, images: &[CommittedVersion]) -> BTreeMap<Uid, Result<Vec<Attribute>, RequestError>> {
        let studies: BTreeSet<Uid> = images.iter().filter_map(|sealed| sealed.commit.key.study().cloned()).collect();
        let of = |study: Uid| async move { (study.clone(), self.gateway.correction(&self.peer.tenant, &study).await) };
        stream::iter(studies).map(of).buffer_unordered(LOOKUPS_AT_ONCE).collect().await
    }

    async fn conclude(&self, request: &Request, mut counts: Counts, left: Vec<CommittedVersion>) -> io::Result<()> {
        let is_cancelled = request.is_cancelled() && !left.is_empty();
        for instance in left.iter().filter(|_| !is_cancelled).filter_map(|sealed| sealed.commit.key.instance()) {
            counts.note(instance.as_str(), &Err("the sub-operation was not attempted".to_owned()));
        }
        let sent = counts.completed.saturating_add(counts.warned);
        let status = if is_cancelled {
            status::CANCELLED
        } else if counts.failed == 0 && counts.warned == 0 {
            status::SUCCESS
        } else if sent == 0 {
            status::NONE_SENT
        } else {
            status::PARTLY
        };
        let answer = counts.on(request.command.answer(status), true);
        if counts.failed_instances.is_empty() {
            return request.answer(&answer).await;
        }
        let mut failed = DataSet::default();
        failed.push_text(tags::FAILED_SOP_INSTANCE_UID_LIST, &counts.failed_instances.join("\\"), "");
        request.answer_with(&answer, &failed).await
    }
}

/// Waits for `work`, and answers `pending` while it takes long.
async fn patiently<T>(request: &Request, pending: &Command, work: impl Future<Output = T>) -> io::Result<T> {
    let mut work = std::pin::pin!(work);
    loop {
        if let Ok(done) = timeout(TOLD_MEANWHILE, &mut work).await {
            return Ok(done);
        }
        // On the association of the image itself the answer waits until that is through, so both go on together. None is left half written.
        let (association, context, pending) = (request.association.clone(), request.context, pending.clone());
        let telling = tokio::spawn(async move { association.send(context, &pending, None).await });
        let mut telling = std::pin::pin!(telling);
        tokio::select! {
            told = &mut telling => told.map_err(io::Error::other)??,
            done = &mut work => {
                telling.await.map_err(io::Error::other)??;
                return Ok(done);
            }
        }
    }
}

/// Contexts for these images: each class with the syntax of its images, and with those that everybody reads.
fn wanted_contexts(images: &[CommittedVersion]) -> Vec<(String, Vec<String>)> {
    let plain = || vec![EXPLICIT_LITTLE.to_owned(), IMPLICIT_LITTLE.to_owned()];
    let of = |sealed: &CommittedVersion| {
        (
            value(sealed.attributes(), tags::SOP_CLASS_UID).to_owned(),
            value(sealed.attributes(), tags::TRANSFER_SYNTAX_UID).to_owned(),
        )
    };
    let kinds: BTreeSet<(String, String)> = images.iter().map(of).filter(|(class, _)| !class.is_empty()).collect();
    let classes: BTreeSet<&String> = kinds.iter().map(|(class, _)| class).collect();
    let general = classes.into_iter().map(|class| (class.clone(), plain()));
    // Each syntax alone, also a usual one: of several, the peer would choose another than that of the image.
    let special = kinds.iter().filter(|(_, syntax)| !syntax.is_empty());
    let special = special.map(|(class, syntax)| (class.clone(), vec![syntax.clone()]));
    general.chain(special).take(CONTEXTS_MAX).collect()
}

impl Sending<'_> {
    /// Sends one image; answers the peer's status.
    async fn image(
        &self,
        sealed: &CommittedVersion,
        mut file: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<u16, String> {
        let instance = sealed.commit.key.instance().map(ToString::to_string).unwrap_or_default();
        if instance.len() > UID_BYTES_MAX {
            return Err("the SOP Instance UID exceeds the DICOM limit of 64 characters".to_owned());
        }
        let mut head = Vec::new();
        let (syntax, data_at) = loop {
            if let Some(start) = locate_data_set(&head).filter(|(_, at)| *at < head.len()) {
                break start;
            }
            match file.next().await {
                Some(piece) => head.extend_from_slice(&piece.map_err(|error| error.to_string())?),
                None => return Err("the File Meta Information is missing or invalid".to_owned()),
            }
        };
        let class = value(sealed.attributes(), tags::SOP_CLASS_UID).to_owned();
        let mut contexts: Vec<_> = self.association.asking(&class).collect();
        contexts.sort_by_key(|(id, context)| (context.syntax != syntax, context.syntax != EXPLICIT_LITTLE, *id));
        let (id, context) = contexts
            .first()
            .copied()
            .ok_or_else(|| format!("the peer accepted no presentation context for SOP Class {class}"))?;
        let rest = Bytes::from(head.split_off(data_at));
        let data = if context.syntax == syntax {
            stream::once(async { Ok(rest) }).chain(file).boxed()
        } else {
            if !is_plain(&context.syntax) {
                return Err(format!(
                    "cannot transcode from {syntax} to {}, the transfer syntax that the peer accepted",
                    context.syntax
                ));
            }
            head.extend_from_slice(&rest);
            let pieces = stream::once(async { Ok(head.into()) }).chain(file).boxed();
            let data =
                convert::rewritten(convert::File { pieces, size_bytes: sealed.commit.size_bytes }, &context.syntax)
                    .await?;
            stream::once(async { Ok(data) }).boxed()
        };
        let command = |message| {
            let command = Command::request(field::STORE, message).priority();
            let command =
                command.text(tags::AFFECTED_SOP_CLASS_UID, &class).text(tags::AFFECTED_SOP_INSTANCE_UID, &instance);
            match self.originator {
                Some((title, asked)) => command.originator(title, asked),
                None => command,
            }
        };
        let answer = self.association.request(id, command, Some(data), STORE_FOR).await;
        answer.map(|answer| answer.command.status()).map_err(|error| format!("the association failed: {error}"))
    }
}
