//! WADO-RS: images, metadata, frames, bulk data and pictures go out (`SPEC: PS3.18 §10.4`).
//!
//! **Invariants.** Metadata are read from indexes, frames by ranges: of an image nothing is read that was not asked for, where its places are
//! known.

use std::{collections::HashMap, io, sync::Arc};

use axum::{
    body::Body,
    extract::{Path, RawQuery, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_coordinator::GetQuery;
use pacsvault_dicom::{
    Patient,
    correction::{correct, for_image},
    json::BULK,
    parser::fragments::Frame,
    part10::FileMeta,
    tags,
    transfer_syntax::{self, OCTETS},
};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::{Leaf, LogIndex, ObjectKey, Uid},
};
use pacsvault_ports::peer::{Freshness, RequestError, Scope};

use super::{
    media::{Media, accepted},
    multipart::{self, Part},
    response::{Failure, base, warn},
    state::Shared,
    url::{location, parameters},
};
use crate::{
    convert::{self, Look},
    correction::{self, corrected},
    gateway::value,
    series_index::{Entry, attempt_of},
};

const DICOM: &str = "application/dicom";
/// Images that are read ahead of the one that goes out.
pub const AHEAD: usize = 3;
/// Frames read at once.
const FRAMES_AT_ONCE: usize = 8;
/// Most frames of one request.
const FRAMES_MAX: usize = 10_000;
/// Width and height of a small picture, unless others are asked for.
const THUMBNAIL: (u32, u32) = (200, 200);

type PathOf = Path<HashMap<String, String>>;

fn refused(why: impl Into<String>) -> Failure {
    Failure::new(StatusCode::NOT_ACCEPTABLE, why)
}

fn undecodable(why: String) -> Failure {
    Failure::new(
        StatusCode::NOT_ACCEPTABLE,
        format!(
            "cannot convert the instance to the requested format: {why}; retrieve it in its stored transfer syntax"
        ),
    )
}

/// The images that an address names.
async fn named(shared: &Shared, path: &HashMap<String, String>) -> Result<Vec<CommittedVersion>, Failure> {
    let uid = |name: &str| {
        let uid = path.get(name).map(|text| text.parse::<Uid>()).transpose();
        uid.map_err(|error| Failure::new(StatusCode::BAD_REQUEST, format!("invalid {name} UID: {error}")))
    };
    let tenant = shared.gateway.config().others.tenant.clone();
    let client = &shared.gateway.client;
    let study =
        uid("study")?.ok_or_else(|| Failure::new(StatusCode::BAD_REQUEST, "the URL has no Study Instance UID"))?;
    let scope = match (uid("series")?, uid("instance")?) {
        (Some(series), Some(instance)) => {
            let key = ObjectKey::in_study(tenant, study, Leaf::Instance { series, instance });
            return Ok(vec![client.lookup(&key, None).await?]);
        }
        (Some(series), None) => Scope::Series(study, series),
        _ => Scope::Study(study),
    };
    let found = client.list_instances(&tenant, scope).await?;
    if found.is_empty() {
        Err(Failure::new(StatusCode::NOT_FOUND, "no instances found for this study or series"))
    } else {
        Ok(found)
    }
}

/// All of an image, or a range of it.
fn part_of(sealed: &CommittedVersion, range: Option<(u64, u64)>) -> GetQuery {
    GetQuery {
        key: sealed.key(),
        version: Some(sealed.version),
        offset_bytes: range.map_or(0, |(at, _)| at),
        len_bytes: range.map(|(_, length)| length),
        freshness: Freshness::AtLeast(LogIndex(0)),
    }
}

async fn bytes_of(
    shared: &Shared,
    sealed: &CommittedVersion,
    range: Option<(u64, u64)>,
) -> Result<Bytes, RequestError> {
    shared.gateway.client.get(part_of(sealed, range)).await?.bytes().await
}

/// What was corrected of the study of an image.
async fn correction(shared: &Shared, sealed: &CommittedVersion) -> Result<Vec<Attribute>, RequestError> {
    match sealed.commit.key.study() {
        Some(study) => shared.gateway.correction(&sealed.commit.key.tenant, study).await,
        None => Ok(Vec::new()),
    }
}

/// Says so when the images of an answer show two patients: they share a study's UID, and with it its address.
fn tell_if_mixed(mut response: Response, is_mixed: bool) -> Response {
    if is_mixed {
        warn(&mut response, "the response contains instances of more than one patient");
    }
    response
}

fn is_mixed(instances: &[CommittedVersion], correction: &[Attribute]) -> bool {
    let mut patients = instances.iter().filter_map(|sealed| {
        let mut attributes = sealed.attributes().to_vec();
        correct(&mut attributes, correction);
        Patient::of(&attributes)
    });
    patients.next().is_some_and(|first| patients.any(|other| first.is_not(&other)))
}

/// A file, as it is stored or in the syntax that was asked for.
pub async fn file_part(
    shared: Shared,
    sealed: CommittedVersion,
    base: String,
    wanted: Option<String>,
    correction: Vec<Attribute>,
) -> Result<Part, Failure> {
    let stored = value(sealed.attributes(), tags::TRANSFER_SYNTAX_UID).to_owned();
    let location = location(&base, &sealed);
    let reading = shared.gateway.client.get(part_of(&sealed, None)).await?;
    let file = corrected(reading.map_err(io::Error::other).boxed(), &correction).await;
    let file = file.map_err(|error| refused(error.to_string()))?;
    let Some(wanted) = wanted.filter(|wanted| *wanted != stored) else {
        let kind = if stored.is_empty() { DICOM.to_owned() } else { format!("{DICOM}; transfer-syntax={stored}") };
        return Ok(Part { kind, location, content: file });
    };
    let file = convert::File { pieces: file, size_bytes: sealed.commit.size_bytes };
    let data = convert::rewritten(file, &wanted).await.map_err(undecodable)?;
    let instance = sealed.commit.key.instance().map(ToString::to_string).unwrap_or_default();
    let meta = FileMeta::new(value(sealed.attributes(), tags::SOP_CLASS_UID), &instance, &wanted).encode();
    let content = stream::iter([Ok(Bytes::from(meta)), Ok(data)]).boxed();
    Ok(Part { kind: format!("{DICOM}; transfer-syntax={wanted}"), location, content })
}

/// `bytes=a-b`, `bytes=a-` or `bytes=-n` of a content with `size` bytes: first byte and length.
fn range(headers: &HeaderMap, size: u64) -> Option<Result<(u64, u64), Failure>> {
    let text = headers.get(header::RANGE)?.to_str().ok()?.trim().strip_prefix("bytes=")?;
    let (from, to) = text.split_once('-')?;
    let range = match (from.parse::<u64>(), to.parse::<u64>()) {
        (Ok(from), Ok(to)) => from..to.saturating_add(1).min(size),
        (Ok(from), Err(_)) => from..size,
        (Err(_), Ok(last)) => size.saturating_sub(last)..size,
        (Err(_), Err(_)) => return None,
    };
    let unsatisfied = || {
        Failure::new(
            StatusCode::RANGE_NOT_SATISFIABLE,
            format!("the requested range is outside the content, which is {size} bytes long"),
        )
    };
    Some(if range.is_empty() { Err(unsatisfied()) } else { Ok((range.start, range.end - range.start)) })
}

/// One content without parts around it, whole or in part.
async fn alone(
    shared: &Shared,
    headers: &HeaderMap,
    sealed: &CommittedVersion,
    kind: &str,
    (at, length): (u64, u64),
) -> Result<Response, Failure> {
    let tag = format!("\"{}\"", attempt_of(sealed));
    let known = headers.get(header::IF_NONE_MATCH).and_then(|known| known.to_str().ok());
    if known.is_some_and(|known| known.contains(&tag)) {
        return Ok((StatusCode::NOT_MODIFIED, [(header::ETAG, tag)]).into_response());
    }
    let asked = range(headers, length).transpose()?;
    let (from, count) = asked.unwrap_or((0, length));
    let reading = shared.gateway.client.get(part_of(sealed, Some((at + from, count)))).await?;
    let body = Body::from_stream(reading.map_err(io::Error::other));
    let mut response = (StatusCode::OK, [(header::CONTENT_TYPE, kind.to_owned())], body).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, count.into());
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    if let Ok(tag) = tag.parse() {
        headers.insert(header::ETAG, tag);
    }
    if asked.is_some() {
        if let Ok(text) = format!("bytes {from}-{}/{length}", from + count - 1).parse() {
            headers.insert(header::CONTENT_RANGE, text);
        }
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    Ok(response)
}

/// Files of a study, a series or one instance.
pub async fn files(
    State(shared): State<Shared>,
    Path(path): PathOf,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let medias = accepted(&headers, &parameters(query.as_deref()));
    if !medias.iter().any(|media| media.takes(DICOM)) {
        if medias.iter().any(|media| media.content().ends_with("json")) {
            return metadata(State(shared), Path(path), headers).await;
        }
        return Err(refused(
            "this resource is available as application/dicom; use /rendered for JPEG or PNG, or /metadata for JSON",
        ));
    }
    let instances = named(&shared, &path).await?;
    let can_be = |syntax: &str| {
        let is_written = [transfer_syntax::EXPLICIT_LITTLE, transfer_syntax::IMPLICIT_LITTLE].contains(&syntax);
        let mut stored = instances.iter().map(|sealed| value(sealed.attributes(), tags::TRANSFER_SYNTAX_UID));
        syntax == "*" || stored.all(|stored| stored == syntax || (is_written && transfer_syntax::decodes(stored)))
    };
    let fits = |media: &&Media| media.takes(DICOM) && media.syntax.as_deref().is_none_or(can_be);
    let why = "cannot provide the instances in any requested transfer syntax; request transfer-syntax=*";
    let media = medias.iter().find(fits).ok_or_else(|| refused(why))?;
    let wanted = media.syntax.clone().filter(|syntax| syntax != "*");
    let (correction, base) = (correction(&shared, &instances[0]).await?, base(&headers));
    if let ([sealed], DICOM) = (instances.as_slice(), media.kind.as_str()) {
        let correction = for_image(sealed.attributes(), &correction);
        if correction.is_empty()
            && wanted.as_ref().is_none_or(|wanted| wanted == value(sealed.attributes(), tags::TRANSFER_SYNTAX_UID))
        {
            return alone(&shared, &headers, sealed, DICOM, (0, sealed.commit.size_bytes)).await;
        }
        let part = file_part(shared, sealed.clone(), base, wanted, correction).await?;
        return Ok(([(header::CONTENT_TYPE, part.kind)], Body::from_stream(part.content)).into_response());
    }
    let is_mixed = is_mixed(&instances, &correction);
    let parts = stream::iter(instances).map(move |sealed| {
        let correction = for_image(sealed.attributes(), &correction);
        file_part(shared.clone(), sealed, base.clone(), wanted.clone(), correction)
    });
    Ok(tell_if_mixed(several(DICOM, parts.buffered(AHEAD).boxed()).await?, is_mixed))
}

/// An answer of parts that are made as they go out. What keeps the first one from being made is told by a status.
async fn several(
    kind: &str,
    mut parts: stream::BoxStream<'static, Result<Part, Failure>>,
) -> Result<Response, Failure> {
    let first = parts.try_next().await?;
    let parts = stream::iter(first.map(Ok)).chain(parts.map_err(|failure| io::Error::other(failure.message)));
    Ok(multipart::response(kind, parts))
}

/// Everything about images but their pixels, as JSON.
pub async fn metadata(
    State(shared): State<Shared>,
    Path(path): PathOf,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let instances = named(&shared, &path).await?;
    let correction = correction(&shared, &instances[0]).await?;
    let mut digest = blake3::Hasher::new();
    for right in &correction {
        digest.update(&right.tag.to_be_bytes()).update(right.value.as_bytes()).update(&[0]);
    }
    for sealed in &instances {
        digest.update(attempt_of(sealed).as_bytes());
    }
    let tag = format!("\"{}\"", &digest.finalize().to_hex()[..32]);
    let known = headers.get(header::IF_NONE_MATCH).and_then(|known| known.to_str().ok());
    if known.is_some_and(|known| known.contains(&tag)) {
        return Ok((StatusCode::NOT_MODIFIED, [(header::ETAG, tag)]).into_response());
    }
    let is_mixed = is_mixed(&instances, &correction);
    let mut by_series: Vec<Vec<CommittedVersion>> = Vec::new();
    for sealed in instances {
        match by_series.last_mut().filter(|last| last[0].commit.key.series() == sealed.commit.key.series()) {
            Some(series) => series.push(sealed),
            None => by_series.push(vec![sealed]),
        }
    }
    let (mut text, base) = (String::from("["), base(&headers));
    for series in by_series {
        for (sealed, entry) in shared.gateway.index.entries(series).await? {
            if text.len() > 1 {
                text.push(',');
            }
            let address = format!("{}/bulkdata", location(&base, &sealed));
            let correction = for_image(sealed.attributes(), &correction);
            let metadata =
                if correction.is_empty() { None } else { correction::metadata(entry.metadata.get(), &correction) };
            text += &metadata.as_deref().unwrap_or(entry.metadata.get()).replace(BULK, &address);
        }
    }
    text.push(']');
    let headers = [(header::CONTENT_TYPE, "application/dicom+json".to_owned()), (header::ETAG, tag)];
    Ok(tell_if_mixed((StatusCode::OK, headers, text).into_response(), is_mixed))
}

async fn one(shared: &Shared, path: &HashMap<String, String>) -> Result<(CommittedVersion, Entry), Failure> {
    let mut instances = named(shared, path).await?;
    // In the middle of a series there is most to see.
    let sealed = instances.swap_remove(instances.len() / 2);
    let entry = shared.gateway.index.entry(&sealed).await?;
    Ok((sealed, entry))
}

/// Bytes of a frame as they are stored.
async fn frame_bytes(shared: &Shared, sealed: &CommittedVersion, frame: &Frame) -> Result<Bytes, RequestError> {
    if let [piece] = frame.as_slice() {
        return bytes_of(shared, sealed, Some(*piece)).await;
    }
    let mut all = BytesMut::new();
    for piece in frame {
        all.extend_from_slice(&bytes_of(shared, sealed, Some(*piece)).await?);
    }
    Ok(all.freeze())
}

/// One frame with what its decoder needs.
async fn frame_of(
    shared: &Shared,
    sealed: &CommittedVersion,
    entry: &Entry,
    frames: &[Frame],
    number: usize,
) -> Result<(convert::File, convert::Frame), Failure> {
    let first = async |size_bytes| {
        let reading = shared.gateway.client.get(part_of(sealed, Some((0, size_bytes)))).await?;
        Ok::<_, RequestError>(convert::File { pieces: reading.map_err(io::Error::other).boxed(), size_bytes })
    };
    let Some(frame) = frames.get(number) else {
        if !frames.is_empty() {
            return Err(Failure::new(
                StatusCode::NOT_FOUND,
                format!("frame not found: the instance has {} frames", frames.len()),
            ));
        }
        let frame = convert::Frame::Whole { frame: u32::try_from(number).unwrap_or(u32::MAX) };
        return Ok((first(sealed.commit.size_bytes).await?, frame));
    };
    let (head, bytes) = futures::try_join!(first(entry.pixels_at), frame_bytes(shared, sealed, frame))?;
    Ok((head, convert::Frame::Apart { bytes, is_encapsulated: !transfer_syntax::is_plain(&entry.syntax) }))
}

/// How frames are given to who accepts this: as they are stored, under this type; or decoded.
fn form_of(media: &Media, stored: &str) -> Option<Result<String, ()>> {
    let kind = transfer_syntax::lookup(stored).map_or(OCTETS, |syntax| syntax.frame);
    let is_any = media.syntax.as_deref().is_some_and(|syntax| syntax == "*" || syntax == stored);
    if transfer_syntax::is_plain(stored) {
        return media.takes(OCTETS).then(|| Ok(OCTETS.to_owned()));
    }
    if media.content() != OCTETS && media.takes(kind) {
        return Some(Ok(kind.to_owned()));
    }
    media.takes(OCTETS).then(|| if is_any { Ok(OCTETS.to_owned()) } else { Err(()) })
}

/// Frames of an image.
pub async fn frames(
    State(shared): State<Shared>,
    Path(path): PathOf,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let bad = |why: &str| Failure::new(StatusCode::BAD_REQUEST, why);
    let numbers = path.get("frames").map(|list| list.split(',').map(|one| one.trim().parse::<usize>()).collect());
    let numbers: Vec<usize> = numbers
        .unwrap_or(Ok(Vec::new()))
        .map_err(|_| bad("the frame list must contain 1 to 10,000 frame numbers, each 1 or greater"))?;
    if numbers.is_empty() || numbers.contains(&0) || numbers.len() > FRAMES_MAX {
        return Err(bad("the frame list must contain 1 to 10,000 frame numbers, each 1 or greater"));
    }
    let (sealed, entry) = one(&shared, &path).await?;
    let medias = accepted(&headers, &parameters(query.as_deref()));
    frames_of(shared, (sealed, entry), numbers, &medias, &base(&headers)).await
}

/// The frames with these numbers, from 1 on, in the first form of `medias` that they can have.
async fn frames_of(
    shared: Shared,
    (sealed, entry): (CommittedVersion, Entry),
    numbers: Vec<usize>,
    medias: &[Media],
    base: &str,
) -> Result<Response, Failure> {
    let frames = shared.gateway.index.frames(&sealed, entry.clone()).await?;
    let form = medias.iter().find_map(|media| Some((media, form_of(media, &entry.syntax)?)));
    let (media, form) = form.ok_or_else(|| {
        refused(format!(
            "cannot provide the frames in any requested media type; their stored transfer syntax is {}",
            entry.syntax
        ))
    })?;
    if let Some(number) = numbers.iter().find(|number| !frames.is_empty() && **number > frames.len()) {
        return Err(Failure::new(
            StatusCode::NOT_FOUND,
            format!("frame {number} not found: the instance has {} frames", frames.len()),
        ));
    }
    let as_stored = form.is_ok() && !frames.is_empty();
    let written_in = if as_stored { entry.syntax.clone() } else { transfer_syntax::EXPLICIT_LITTLE.to_owned() };
    let kind = form.unwrap_or_else(|()| OCTETS.to_owned());
    let (location, of_part) = (location(base, &sealed), format!("{kind}; transfer-syntax={written_in}"));
    let image = Arc::new((shared, sealed, entry, frames));
    let frame = move |number: usize| {
        let image = image.clone();
        async move {
            let (shared, sealed, entry, frames) = &*image;
            if as_stored {
                return Ok((number, frame_bytes(shared, sealed, &frames[number - 1]).await?));
            }
            let (file, frame) = frame_of(shared, sealed, entry, frames, number - 1).await?;
            Ok::<_, Failure>((number, convert::plain_frame(file, frame).await.map_err(undecodable)?))
        }
    };
    if let ([number], false) = (numbers.as_slice(), media.is_multipart()) {
        return Ok(([(header::CONTENT_TYPE, of_part)], frame(*number).await?.1).into_response());
    }
    let parts = stream::iter(numbers).map(frame).buffered(FRAMES_AT_ONCE).map_ok(move |(number, bytes)| {
        let (kind, location) = (of_part.clone(), format!("{location}/frames/{number}"));
        Part { kind, location, content: stream::iter([Ok(bytes)]).boxed() }
    });
    several(&kind, parts.boxed()).await
}

/// A long value of an image: all pixel data, or one that its metadata name.
pub async fn bulk_data(
    State(shared): State<Shared>,
    Path(path): PathOf,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let (sealed, entry) = one(&shared, &path).await?;
    let name = path.get("range").map(String::as_str).unwrap_or_default();
    let range = match name.split_once('-').map(|(at, length)| (at.parse::<u64>(), length.parse::<u64>())) {
        Some((Ok(at), Ok(length))) => (entry.data_at.saturating_add(at), length),
        _ if name == "pixels" => {
            let frames = shared.gateway.index.frames(&sealed, entry.clone()).await?;
            // What does not lie there as it goes out has a part for each frame (`SPEC: PS3.18 §8.7.3.3.2`).
            if frames.is_empty() || !transfer_syntax::is_plain(&entry.syntax) {
                let count = value(sealed.attributes(), tags::NUMBER_OF_FRAMES).parse().unwrap_or(1).max(1);
                if count > FRAMES_MAX {
                    return Err(refused(
                        "the instance has more than 10,000 frames; retrieve them in batches from /frames",
                    ));
                }
                let (all, medias) = ((1..=count).collect(), accepted(&headers, &[]));
                return frames_of(shared, (sealed, entry), all, &medias, &base(&headers)).await;
            }
            let pieces = || frames.iter().flatten();
            let begin = pieces().map(|(at, _)| *at).min().unwrap_or(entry.pixels_at);
            let end = pieces().map(|(at, length)| at + length).max().unwrap_or(sealed.commit.size_bytes);
            (begin, end.saturating_sub(begin))
        }
        _ => return Err(Failure::new(StatusCode::NOT_FOUND, "the instance has no bulk data at this URL")),
    };
    if entry.syntax == transfer_syntax::DEFLATED || range.0.saturating_add(range.1) > sealed.commit.size_bytes {
        return Err(refused("cannot retrieve this bulk data separately; retrieve the complete instance"));
    }
    let media = &accepted(&headers, &[])[0];
    if media.kind.starts_with("multipart/") {
        let reading = shared.gateway.client.get(part_of(&sealed, Some(range))).await?;
        let location = format!("{}/bulkdata/{name}", location(&base(&headers), &sealed));
        let part = Part { kind: OCTETS.to_owned(), location, content: reading.map_err(io::Error::other).boxed() };
        return Ok(multipart::response(OCTETS, stream::iter([Ok(part)])));
    }
    alone(&shared, &headers, &sealed, OCTETS, range).await
}

fn look(query: &[(String, String)], size: Option<(u32, u32)>, png: bool) -> Look {
    let list = |name: &str| {
        let text = query.iter().find(|(known, _)| known == name).map(|(_, text)| text.as_str()).unwrap_or_default();
        text.split(',').map_while(|one| one.trim().parse::<f64>().ok()).collect::<Vec<f64>>()
    };
    let pair = |list: Vec<f64>| list.first().copied().zip(list.get(1).copied());
    let pixels = |number: f64| {
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is within bounds")]
        let pixels = number.clamp(1.0, 8_192.0) as u32;
        pixels
    };
    let quality = list("quality").first().map_or(90, |quality| u8::try_from(pixels(*quality)).unwrap_or(100));
    let asked = pair(list("viewport")).map(|(width, height)| (pixels(width), pixels(height)));
    Look { window: pair(list("window")), size: asked.or(size), quality, png }
}

async fn picture(
    shared: Shared,
    path: HashMap<String, String>,
    query: Option<String>,
    headers: HeaderMap,
    size: Option<(u32, u32)>,
) -> Result<Response, Failure> {
    let (sealed, entry) = one(&shared, &path).await?;
    let query = parameters(query.as_deref());
    let medias = accepted(&headers, &query);
    let wanted = ["image/jpeg", "image/png"].into_iter().find(|kind| medias[0].takes(kind));
    let kind = wanted
        .or_else(|| ["image/jpeg", "image/png"].into_iter().find(|kind| medias.iter().any(|media| media.takes(kind))));
    let kind = kind.ok_or_else(|| refused("rendered images are available only as image/jpeg or image/png"))?;
    let frames = shared.gateway.index.frames(&sealed, entry.clone()).await?;
    let number = path.get("frames").and_then(|list| list.split(',').next()?.trim().parse::<usize>().ok()).unwrap_or(1);
    let (file, frame) = frame_of(&shared, &sealed, &entry, &frames, number.saturating_sub(1)).await?;
    let bytes = convert::picture(file, frame, look(&query, size, kind == "image/png")).await.map_err(undecodable)?;
    // The same address shows the same until the image is replaced, which its viewers notice by its UID.
    let headers = [(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "private, max-age=600")];
    Ok((StatusCode::OK, headers, bytes).into_response())
}

/// A picture of an image; of several, of the one in the middle.
pub async fn rendered(
    State(shared): State<Shared>,
    Path(path): PathOf,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    picture(shared, path, query, headers, None).await
}

/// A small one.
pub async fn thumbnail(
    State(shared): State<Shared>,
    Path(path): PathOf,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    picture(shared, path, query, headers, Some(THUMBNAIL)).await
}
