//! WADO-RS: retrieves instances, metadata, frames, bulk data and rendered images (`SPEC: PS3.18
//! §10.4`).
//!
//! Metadata comes from the series index (see `crate::series_index`). If the index has the offsets
//! of the frames, they are read as byte ranges, so only the requested parts of an instance are read
//! from the cluster.

use std::{collections::HashMap, io, sync::Arc};

use axum::{
    body::Body,
    extract::{Path, RawQuery, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt, future, stream};
use pacsvault_coordinator::GetQuery;
use pacsvault_dicom::{
    Patient,
    correction::{applicable_to_instance, correct},
    parser::fragments::Frame,
    part10::FileMeta,
    tags,
    transfer_syntax::{self, OCTET_STREAM},
};
use pacsvault_gateway_net::budget::{self, Exhausted};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::{LogIndex, ObjectKey, StudyItem, Uid},
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, ListScope, RequestError};

use super::{
    media::{MediaRange, accepted_media, with_transfer_syntax},
    metadata,
    multipart::{self, Part},
    response::{HttpError, add_warning, base_url},
    state::WebState,
    url::{instance_url, parse_query},
};
use crate::{
    convert::{self, ConvertError, RenderOptions},
    correction::correct_file,
    gateway::attribute_value,
    listing,
    series_index::{Entry, content_write_id},
    unreadable::{self, Omissions},
};

const DICOM_MEDIA_TYPE: &str = "application/dicom";
/// The number of instances that are opened concurrently while a response is streamed.
const PREFETCH_INSTANCES: usize = 3;
/// The number of frames that one request reads concurrently.
const FRAME_READ_CONCURRENCY: usize = 8;
/// Fewer frames are read concurrently if together they would exceed this size.
const FRAME_READ_AHEAD_BYTES: u64 = 16 << 20;
/// The maximum number of frames in one request.
const FRAMES_MAX: usize = 10_000;
/// The default width and height of a thumbnail, in pixels.
const THUMBNAIL_SIZE: (u32, u32) = (200, 200);
const NO_ACCEPTABLE_SYNTAX: &str =
    "cannot provide the instances in any requested transfer syntax; request transfer-syntax=*";

type PathParameters = Path<HashMap<String, String>>;

fn not_acceptable(reason: impl Into<String>) -> HttpError {
    HttpError::new(StatusCode::NOT_ACCEPTABLE, reason)
}

fn conversion_failed(reason: ConvertError) -> HttpError {
    if let ConvertError::Read(error) = &reason
        && let Some(cause) = unreadable::cause(error)
    {
        return cause.into();
    }
    if reason.is_temporary() {
        return HttpError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("cannot convert the instance: {reason}"),
        );
    }
    HttpError::new(
        StatusCode::NOT_ACCEPTABLE,
        format!(
            "cannot convert the instance to the requested format: {reason}; retrieve it in its \
             stored transfer syntax"
        ),
    )
}

/// Returns the current versions of the instances that a URL identifies. The result is never empty.
async fn resolve_instances(
    state: &WebState,
    path: &HashMap<String, String>,
) -> Result<Vec<CommittedVersion>, HttpError> {
    let uid = |name: &str| {
        let uid = path.get(name).map(|text| text.parse::<Uid>()).transpose();
        uid.map_err(|error| {
            HttpError::new(
                StatusCode::BAD_REQUEST,
                format!("invalid {name} UID: {error}"),
            )
        })
    };
    let tenant = state.gateway.config().default_peer.tenant.clone();
    let client = &state.gateway.client;
    let study = uid("study")?.ok_or_else(|| {
        HttpError::new(StatusCode::BAD_REQUEST, "the URL has no Study Instance UID")
    })?;
    let scope = match (uid("series")?, uid("instance")?) {
        (Some(series), Some(instance)) => {
            let key = ObjectKey::in_study(tenant, study, StudyItem::Instance { series, instance });
            return Ok(vec![client.lookup(&key, None).await?]);
        }
        (Some(series), None) => ListScope::Series(study, series),
        _ => ListScope::Study(study),
    };
    let instances = listing::instances(client, &tenant, scope).await?;
    if instances.is_empty() {
        Err(HttpError::new(
            StatusCode::NOT_FOUND,
            "no instances found for this study or series",
        ))
    } else {
        Ok(instances)
    }
}

/// Builds a query for an entire version, or for `range`, which is an offset and a length.
fn range_query(version: &CommittedVersion, range: Option<(u64, u64)>) -> GetQuery {
    GetQuery {
        key: version.key(),
        version: Some(version.version),
        offset_bytes: range.map_or(0, |(offset, _)| offset),
        len_bytes: range.map(|(_, length)| length),
        freshness: Freshness::AtLeast(LogIndex(0)),
    }
}

/// Returns the correction of the study that an instance belongs to.
async fn study_correction(
    state: &WebState,
    version: &CommittedVersion,
) -> Result<Vec<Attribute>, RequestError> {
    match version.commit.key.study() {
        Some(study) => {
            state
                .gateway
                .correction(&version.commit.key.tenant, study)
                .await
        }
        None => Ok(Vec::new()),
    }
}

/// Adds a warning if the response contains instances of more than one patient. This happens when
/// two patients share a Study Instance UID, and therefore a URL.
fn warn_on_patient_mismatch(mut response: Response, is_mismatched: bool) -> Response {
    if is_mismatched {
        add_warning(
            &mut response,
            "the response contains instances of more than one patient",
        );
    }
    response
}

fn has_patient_mismatch(instances: &[CommittedVersion], correction: &[Attribute]) -> bool {
    let mut patients = instances.iter().filter_map(|version| {
        let mut attributes = version.attributes().to_vec();
        correct(&mut attributes, correction);
        Patient::from_attributes(&attributes)
    });
    patients
        .next()
        .is_some_and(|first| patients.any(|other| first.differs_from(&other)))
}

/// Returns whether the gateway has a way to send `version` in the transfer syntax `syntax`, which
/// may be `*`. The conversion itself can still fail.
fn can_provide(version: &CommittedVersion, syntax: &str) -> bool {
    let stored_syntax = attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID);
    let can_encode = [
        transfer_syntax::EXPLICIT_LITTLE,
        transfer_syntax::IMPLICIT_LITTLE,
    ]
    .contains(&syntax);
    syntax == "*"
        || syntax == stored_syntax
        || (can_encode && transfer_syntax::is_decodable(stored_syntax))
}

/// Returns the first of `media_ranges` in which all `instances` can be sent, or else the first in
/// which some of them can be sent.
fn select_media<'a>(
    media_ranges: &'a [MediaRange],
    instances: &[CommittedVersion],
) -> Option<&'a MediaRange> {
    let candidates = || {
        media_ranges
            .iter()
            .filter(|media| media.accepts(DICOM_MEDIA_TYPE))
    };
    let decryptable = || instances.iter().filter(|version| version.details.is_some());
    let suits = |media: &MediaRange, version: &CommittedVersion| {
        let syntax = media.transfer_syntax.as_deref();
        syntax.is_none_or(|syntax| can_provide(version, syntax))
    };
    candidates()
        .find(|media| decryptable().all(|version| suits(media, version)))
        .or_else(|| candidates().find(|media| decryptable().any(|version| suits(media, version))))
}

/// Opens an instance as a response part, with `correction` applied. It is transcoded if
/// `target_syntax` differs from the stored transfer syntax.
async fn instance_part(
    state: WebState,
    version: CommittedVersion,
    base: String,
    target_syntax: Option<String>,
    correction: Vec<Attribute>,
) -> Result<Part, HttpError> {
    let stored_syntax = attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID).to_owned();
    let location = instance_url(&base, &version);
    let reader = state
        .gateway
        .client
        .get(range_query(&version, None))
        .await?;
    let file = correct_file(reader.map_err(io::Error::other).boxed(), &correction).await;
    let file = file.map_err(|error| match error.downcast::<Exhausted>() {
        Ok(exhausted) => exhausted.into(),
        Err(error) => match error.downcast::<RequestError>() {
            Ok(read_error) => read_error.into(),
            Err(error) => not_acceptable(error.to_string()),
        },
    })?;
    let Some(target_syntax) = target_syntax.filter(|target_syntax| *target_syntax != stored_syntax)
    else {
        let content_type = with_transfer_syntax(DICOM_MEDIA_TYPE, &stored_syntax);
        return Ok(Part {
            content_type,
            location,
            content: file,
        });
    };
    if !can_provide(&version, &target_syntax) {
        return Err(not_acceptable(NO_ACCEPTABLE_SYNTAX));
    }
    let file = convert::InputFile {
        chunks: file,
        size_bytes: version.commit.size_bytes,
        attributes: version.attributes().to_vec(),
    };
    let data = convert::transcode(file, &target_syntax)
        .await
        .map_err(conversion_failed)?;
    let instance = version
        .commit
        .key
        .instance()
        .map(ToString::to_string)
        .unwrap_or_default();
    let meta = FileMeta::new(
        attribute_value(version.attributes(), tags::SOP_CLASS_UID),
        &instance,
        &target_syntax,
    )
    .encode();
    let content = stream::iter([Ok(Bytes::from(meta)), Ok(data)]).boxed();
    Ok(Part {
        content_type: with_transfer_syntax(DICOM_MEDIA_TYPE, &target_syntax),
        location,
        content,
    })
}

/// Opens `instances` in order, like [`instance_part`]. Those that are permanently unreadable are
/// added to `omissions` instead. If there are several instances, so are those that cannot be
/// transcoded or corrected.
pub fn readable_parts(
    state: WebState,
    instances: Vec<CommittedVersion>,
    base: String,
    target_syntax: Option<String>,
    correction: Vec<Attribute>,
    omissions: Omissions,
) -> stream::BoxStream<'static, Result<(CommittedVersion, Part), HttpError>> {
    let is_transcoded = |version: &CommittedVersion| {
        let stored_syntax = attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID);
        target_syntax
            .as_ref()
            .is_some_and(|target_syntax| target_syntax != stored_syntax)
    };
    let can_read_ahead = instances
        .iter()
        .all(|version| !is_transcoded(version) || convert::can_read_instance_ahead(version));
    let concurrency = if can_read_ahead {
        PREFETCH_INSTANCES
    } else {
        1
    };
    let has_several = instances.len() > 1;
    let open = move |version: CommittedVersion| {
        let part = instance_part(
            state.clone(),
            version.clone(),
            base.clone(),
            target_syntax.clone(),
            applicable_to_instance(version.attributes(), &correction),
        );
        async move { (version, part.await) }
    };
    // The first chunk is awaited only when an instance is next in the response. A read that started
    // earlier would occupy memory for as long as a slow client needs for the preceding instances.
    let omit_unreadable = move |(version, part): (CommittedVersion, Result<Part, HttpError>)| {
        let omissions = omissions.clone();
        async move {
            let started = async {
                let mut part = part?;
                part.content = unreadable::check_start(part.content).await?;
                Ok::<_, HttpError>(part)
            };
            match started.await {
                Err(HttpError {
                    code: Some(code), ..
                }) if code.is_unreadable() => {
                    omissions.record(unreadable::instance_name(&version), code);
                    None
                }
                Err(error) if has_several && error.status == StatusCode::NOT_ACCEPTABLE => {
                    omissions.record(unreadable::instance_name(&version), ErrorCode::Unsupported);
                    None
                }
                result => Some(result.map(|part| (version, part))),
            }
        }
    };
    stream::iter(instances)
        .map(open)
        .buffered(concurrency)
        .filter_map(omit_unreadable)
        .boxed()
}

/// Marks `response` as incomplete if some of the `instance_count` requested instances have already
/// been omitted (`SPEC: PS3.18 §10.4.3.1`). Fails if all of them have been omitted.
fn declare_omissions(
    mut response: Response,
    omissions: &Omissions,
    instance_count: usize,
) -> Result<Response, HttpError> {
    if let Some(code) = omissions.total_failure(instance_count) {
        if code == ErrorCode::Unsupported {
            return Err(not_acceptable(
                "none of the requested instances can be converted; request one of them to see \
                 the reason",
            ));
        }
        let message = "none of the requested instances is readable; check them with `pacsvault \
                       study verify`";
        return Err(RequestError::new(Class::Corrupt, code, message).into());
    }
    if omissions.declare() {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        response.headers_mut().remove(header::ETAG);
        add_warning(
            &mut response,
            "the response is incomplete: instances that cannot be read or converted were omitted",
        );
    }
    Ok(response)
}

/// Parses a `Range` header of the form `bytes=a-b`, `bytes=a-` or `bytes=-n` for content of
/// `size_bytes`. Returns the offset and length, an error if the range is outside the content, or
/// `None` if the header is absent or malformed.
pub fn parse_range(headers: &HeaderMap, size_bytes: u64) -> Option<Result<(u64, u64), HttpError>> {
    let text = headers
        .get(header::RANGE)?
        .to_str()
        .ok()?
        .trim()
        .strip_prefix("bytes=")?;
    let (from, to) = text.split_once('-')?;
    let range = match (from.parse::<u64>(), to.parse::<u64>()) {
        (Ok(from), Ok(to)) => from..to.saturating_add(1).min(size_bytes),
        (Ok(from), Err(_)) => from..size_bytes,
        (Err(_), Ok(suffix_bytes)) => size_bytes.saturating_sub(suffix_bytes)..size_bytes,
        (Err(_), Err(_)) => return None,
    };
    let unsatisfiable = || {
        HttpError::new(
            StatusCode::RANGE_NOT_SATISFIABLE,
            format!("the requested range is outside the content, which is {size_bytes} bytes long"),
        )
    };
    Some(if range.is_empty() {
        Err(unsatisfiable())
    } else {
        Ok((range.start, range.end - range.start))
    })
}

/// Returns a single-part response whose content is the `length` bytes at `offset` in the instance.
/// It honors the `If-None-Match` and `Range` headers.
async fn single_part_response(
    state: &WebState,
    headers: &HeaderMap,
    version: &CommittedVersion,
    content_type: &str,
    offset: u64,
    length: u64,
) -> Result<Response, HttpError> {
    let etag = format!("\"{}\"", content_write_id(version));
    let if_none_match = headers
        .get(header::IF_NONE_MATCH)
        .and_then(|if_none_match| if_none_match.to_str().ok());
    if if_none_match.is_some_and(|if_none_match| if_none_match.contains(&etag)) {
        return Ok((StatusCode::NOT_MODIFIED, [(header::ETAG, etag)]).into_response());
    }
    let requested_range = parse_range(headers, length).transpose()?;
    let (start, count) = requested_range.unwrap_or((0, length));
    let reader = state
        .gateway
        .client
        .get(range_query(version, Some((offset + start, count))))
        .await?;
    let body = Body::from_stream(reader.map_err(io::Error::other));
    let mut response = (
        StatusCode::OK,
        [(header::CONTENT_TYPE, content_type.to_owned())],
        body,
    )
        .into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, count.into());
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    if let Ok(etag) = etag.parse() {
        headers.insert(header::ETAG, etag);
    }
    if requested_range.is_some() {
        if let Ok(text) = format!("bytes {start}-{}/{length}", start + count - 1).parse() {
            headers.insert(header::CONTENT_RANGE, text);
        }
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    Ok(response)
}

/// Retrieves the DICOM files of a study, a series or one instance.
pub async fn instances_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let media_ranges = accepted_media(&headers, &parse_query(query.as_deref()));
    if !media_ranges
        .iter()
        .any(|media| media.accepts(DICOM_MEDIA_TYPE))
    {
        if media_ranges
            .iter()
            .any(|media| media.content_type().ends_with("json"))
        {
            return metadata_handler(State(state), Path(path), headers).await;
        }
        return Err(not_acceptable(
            "this resource is available as application/dicom; use /rendered for JPEG or PNG, or \
             /metadata for JSON",
        ));
    }
    let mut instances = resolve_instances(&state, &path).await?;
    let media = select_media(&media_ranges, &instances)
        .ok_or_else(|| not_acceptable(NO_ACCEPTABLE_SYNTAX))?;
    let target_syntax = media.transfer_syntax.clone().filter(|syntax| syntax != "*");
    let correction = study_correction(&state, &instances[0]).await?;
    let base = base_url(&headers);
    if let ([version], DICOM_MEDIA_TYPE) = (instances.as_slice(), media.media_type.as_str()) {
        let correction = applicable_to_instance(version.attributes(), &correction);
        if correction.is_empty()
            && target_syntax.as_ref().is_none_or(|target_syntax| {
                target_syntax == attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID)
            })
        {
            return single_part_response(
                &state,
                &headers,
                version,
                DICOM_MEDIA_TYPE,
                0,
                version.commit.size_bytes,
            )
            .await;
        }
        let part = instance_part(state, version.clone(), base, target_syntax, correction).await?;
        return Ok((
            [(header::CONTENT_TYPE, part.content_type)],
            Body::from_stream(part.content),
        )
            .into_response());
    }
    let is_mismatched = has_patient_mismatch(&instances, &correction);
    // Failures that are known in advance come first, so that the headers can declare them.
    if let Some(syntax) = &target_syntax {
        instances.sort_by_key(|version| can_provide(version, syntax));
    }
    unreadable::move_undecryptable_to_front(&mut instances);
    let instance_count = instances.len();
    let omissions = Omissions::default();
    let parts = readable_parts(
        state,
        instances,
        base,
        target_syntax,
        correction,
        omissions.clone(),
    );
    let last_part = stream::once(future::ready(omissions.clone()))
        .filter_map(|omissions| future::ready(aborting_part(&omissions).map(Ok)));
    let mut parts = parts.map_ok(|(_, part)| part).fuse();
    // Omissions up to the first readable instance are declared in the headers, which must happen
    // before `last_part` is evaluated.
    let first = parts.try_next().await?;
    let parts = stream::iter(first.map(Ok)).chain(parts).chain(last_part);
    let parts = parts.map_err(|error| io::Error::other(error.message));
    let response = multipart::response(DICOM_MEDIA_TYPE, parts);
    let response = declare_omissions(response, &omissions, instance_count)?;
    Ok(warn_on_patient_mismatch(response, is_mismatched))
}

/// Returns a part that lists the omitted instances and then aborts the response, if that is
/// required. Its delimiter also completes the last readable instance.
fn aborting_part(omissions: &Omissions) -> Option<Part> {
    if !omissions.requires_abort() {
        return None;
    }
    let report = stream::iter([Ok(Bytes::from(omissions.report()?))]);
    Some(Part {
        content_type: "text/plain".to_owned(),
        location: unreadable::REPORT_NAME.to_owned(),
        content: report.chain(unreadable::abort()).boxed(),
    })
}

/// Streams `parts` as a multipart response. The first part is awaited before the headers are sent,
/// so that its failure can be reported as an HTTP status.
async fn multipart_response(
    content_type: &str,
    mut parts: stream::BoxStream<'static, Result<Part, HttpError>>,
) -> Result<Response, HttpError> {
    let first = parts.try_next().await?;
    let parts =
        stream::iter(first.map(Ok)).chain(parts.map_err(|error| io::Error::other(error.message)));
    Ok(multipart::response(content_type, parts))
}

/// Retrieves the attributes of instances as DICOM JSON, without their pixel data.
pub async fn metadata_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let mut instances = resolve_instances(&state, &path).await?;
    let correction = study_correction(&state, &instances[0]).await?;
    let mut hasher = blake3::Hasher::new();
    for attribute in &correction {
        hasher
            .update(&attribute.tag.to_be_bytes())
            .update(attribute.value.as_bytes())
            .update(&[0]);
    }
    for version in &instances {
        hasher.update(content_write_id(version).as_bytes());
    }
    let etag = format!("\"{}\"", &hasher.finalize().to_hex()[..32]);
    let if_none_match = headers
        .get(header::IF_NONE_MATCH)
        .and_then(|if_none_match| if_none_match.to_str().ok());
    if if_none_match.is_some_and(|if_none_match| if_none_match.contains(&etag)) {
        return Ok((StatusCode::NOT_MODIFIED, [(header::ETAG, etag)]).into_response());
    }
    let is_mismatched = has_patient_mismatch(&instances, &correction);
    unreadable::move_undecryptable_to_front(&mut instances);
    let instance_count = instances.len();
    let omissions = Omissions::default();
    let base = base_url(&headers);
    let mut pieces = metadata::array(state, instances, correction, base, omissions.clone());
    // Await the first piece, so that its failure can be reported as an HTTP status.
    let first = pieces.try_next().await?;
    let abort = stream::once(future::ready(omissions.clone()))
        .filter(|omissions| future::ready(omissions.requires_abort()))
        .flat_map(|_| unreadable::abort());
    let pieces = stream::iter(first.map(Ok)).chain(pieces);
    let body = Body::from_stream(pieces.map_err(io::Error::other).chain(abort));
    let headers = [
        (header::CONTENT_TYPE, "application/dicom+json".to_owned()),
        (header::ETAG, etag),
    ];
    let response = (StatusCode::OK, headers, body).into_response();
    let response = declare_omissions(response, &omissions, instance_count)?;
    Ok(warn_on_patient_mismatch(response, is_mismatched))
}

/// Returns the instance that a URL identifies, with its index entry. For a study or a series,
/// returns the middle instance.
async fn representative_instance(
    state: &WebState,
    path: &HashMap<String, String>,
) -> Result<(CommittedVersion, Entry), HttpError> {
    let mut instances = resolve_instances(state, path).await?;
    // The middle of a series usually shows the most anatomy.
    let version = instances.swap_remove(instances.len() / 2);
    let entry = state.gateway.index.entry(&version).await?;
    Ok((version, entry))
}

/// Returns the stored size of a frame.
fn frame_bytes(frame: &Frame) -> u64 {
    frame
        .iter()
        .fold(0, |total, (_, length)| total.saturating_add(*length))
}

/// Reads a frame as stored, and concatenates its fragments.
async fn read_frame(
    state: &WebState,
    version: &CommittedVersion,
    frame: &Frame,
) -> Result<Bytes, RequestError> {
    // The lengths come from the file, which may be truncated.
    let size_bytes = frame_bytes(frame).min(version.commit.size_bytes);
    let memory = budget::reserve(size_bytes).await?;
    let capacity = usize::try_from(size_bytes).unwrap_or(0);
    let mut bytes = BytesMut::with_capacity(capacity);
    for fragment in frame {
        let query = range_query(version, Some(*fragment));
        let mut reader = state.gateway.client.get(query).await?;
        while let Some(chunk) = reader.try_next().await? {
            if bytes.len() + chunk.len() > capacity {
                let message = "cannot read the frame: its fragments overlap";
                return Err(RequestError::new(
                    Class::Reject,
                    ErrorCode::InvalidArgument,
                    message,
                ));
            }
            bytes.extend_from_slice(&chunk);
        }
    }
    Ok(memory.attach(bytes.freeze()))
}

/// Prepares the decoder input for the frame at the zero-based `index`: the header and that frame if
/// the frame offsets are known, and otherwise the entire file.
async fn decoder_input(
    state: &WebState,
    version: &CommittedVersion,
    entry: &Entry,
    frames: &[Frame],
    index: usize,
) -> Result<(convert::InputFile, convert::FrameSource), HttpError> {
    let open_prefix = async |size_bytes| {
        let reader = state
            .gateway
            .client
            .get(range_query(version, Some((0, size_bytes))))
            .await?;
        Ok::<_, RequestError>(convert::InputFile {
            chunks: reader.map_err(io::Error::other).boxed(),
            size_bytes,
            attributes: version.attributes().to_vec(),
        })
    };
    let Some(frame) = frames.get(index) else {
        if !frames.is_empty() {
            return Err(HttpError::new(
                StatusCode::NOT_FOUND,
                format!("frame not found: the instance has {} frames", frames.len()),
            ));
        }
        let frame = convert::FrameSource::InFile {
            frame: u32::try_from(index).unwrap_or(u32::MAX),
        };
        return Ok((open_prefix(version.commit.size_bytes).await?, frame));
    };
    let (head, bytes) = futures::try_join!(
        open_prefix(entry.pixel_element_offset),
        read_frame(state, version, frame)
    )?;
    Ok((
        head,
        convert::FrameSource::Extracted {
            bytes,
            is_encapsulated: !transfer_syntax::has_native_pixel_data(&entry.syntax),
        },
    ))
}

/// The form in which frames are sent.
enum FrameRepresentation {
    /// The frames are sent as they are stored.
    Stored { media_type: String },
    /// The frames are decoded and sent uncompressed.
    Decoded,
}

/// Determines how frames in `stored_syntax` can be served for `media`. Returns `None` if `media`
/// accepts neither representation.
fn frame_representation(media: &MediaRange, stored_syntax: &str) -> Option<FrameRepresentation> {
    let stored_as = |media_type: &str| FrameRepresentation::Stored {
        media_type: media_type.to_owned(),
    };
    let content_type = transfer_syntax::lookup(stored_syntax)
        .map_or(OCTET_STREAM, |syntax| syntax.frame_media_type);
    let accepts_stored_syntax = media
        .transfer_syntax
        .as_deref()
        .is_some_and(|syntax| syntax == "*" || syntax == stored_syntax);
    if transfer_syntax::has_native_pixel_data(stored_syntax) {
        return media.accepts(OCTET_STREAM).then(|| stored_as(OCTET_STREAM));
    }
    if media.content_type() != OCTET_STREAM && media.accepts(content_type) {
        return Some(stored_as(content_type));
    }
    media.accepts(OCTET_STREAM).then(|| {
        if accepts_stored_syntax {
            stored_as(OCTET_STREAM)
        } else {
            FrameRepresentation::Decoded
        }
    })
}

/// Retrieves the listed frames of an instance.
pub async fn frames_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let bad_request = |reason: &str| HttpError::new(StatusCode::BAD_REQUEST, reason);
    let numbers = path.get("frames").map(|list| {
        list.split(',')
            .map(|item| item.trim().parse::<usize>())
            .collect()
    });
    let numbers: Vec<usize> = numbers.unwrap_or(Ok(Vec::new())).map_err(|_| {
        bad_request("the frame list must contain 1 to 10,000 frame numbers, each 1 or greater")
    })?;
    if numbers.is_empty() || numbers.contains(&0) || numbers.len() > FRAMES_MAX {
        return Err(bad_request(
            "the frame list must contain 1 to 10,000 frame numbers, each 1 or greater",
        ));
    }
    let (version, entry) = representative_instance(&state, &path).await?;
    let media_ranges = accepted_media(&headers, &parse_query(query.as_deref()));
    frames_response(
        state,
        version,
        entry,
        numbers,
        &media_ranges,
        &base_url(&headers),
    )
    .await
}

/// Returns the frames with the one-based `numbers`, in the first of `media_ranges` that can be
/// satisfied.
async fn frames_response(
    state: WebState,
    version: CommittedVersion,
    entry: Entry,
    numbers: Vec<usize>,
    media_ranges: &[MediaRange],
    base: &str,
) -> Result<Response, HttpError> {
    let frames = state.gateway.index.frames(&version, entry.clone()).await?;
    let representation = media_ranges
        .iter()
        .find_map(|media| Some((media, frame_representation(media, &entry.syntax)?)));
    let (media, representation) = representation.ok_or_else(|| {
        not_acceptable(format!(
            "cannot provide the frames in any requested media type; their stored transfer syntax \
             is {}",
            entry.syntax
        ))
    })?;
    if let Some(number) = numbers
        .iter()
        .find(|number| !frames.is_empty() && **number > frames.len())
    {
        return Err(HttpError::new(
            StatusCode::NOT_FOUND,
            format!(
                "frame {number} not found: the instance has {} frames",
                frames.len()
            ),
        ));
    }
    let as_stored =
        matches!(representation, FrameRepresentation::Stored { .. }) && !frames.is_empty();
    let response_syntax = if as_stored {
        entry.syntax.clone()
    } else {
        transfer_syntax::EXPLICIT_LITTLE.to_owned()
    };
    let content_type = match representation {
        FrameRepresentation::Stored { media_type } => media_type,
        FrameRepresentation::Decoded => OCTET_STREAM.to_owned(),
    };
    let location = instance_url(base, &version);
    let part_content_type = with_transfer_syntax(&content_type, &response_syntax);
    let largest_frame_bytes = frames.iter().map(frame_bytes).max().unwrap_or(0);
    let concurrency = if as_stored || convert::can_read_frame_ahead(&version) {
        usize::try_from(FRAME_READ_AHEAD_BYTES / largest_frame_bytes.max(1))
            .map_or(1, |count| count.clamp(1, FRAME_READ_CONCURRENCY))
    } else {
        1
    };
    let source = Arc::new((state, version, entry, frames));
    let load_frame = move |number: usize| {
        let source = source.clone();
        async move {
            let (state, version, entry, frames) = &*source;
            if as_stored {
                return Ok((
                    number,
                    read_frame(state, version, &frames[number - 1]).await?,
                ));
            }
            let (file, frame) = decoder_input(state, version, entry, frames, number - 1).await?;
            Ok::<_, HttpError>((
                number,
                convert::decode_frame(file, frame)
                    .await
                    .map_err(conversion_failed)?,
            ))
        }
    };
    if let ([number], false) = (numbers.as_slice(), media.is_multipart()) {
        return Ok((
            [(header::CONTENT_TYPE, part_content_type)],
            load_frame(*number).await?.1,
        )
            .into_response());
    }
    let parts = stream::iter(numbers)
        .map(load_frame)
        .buffered(concurrency)
        .map_ok(move |(number, bytes)| {
            let content_type = part_content_type.clone();
            let location = format!("{location}/frames/{number}");
            Part {
                content_type,
                location,
                content: stream::iter([Ok(bytes)]).boxed(),
            }
        });
    multipart_response(&content_type, parts.boxed()).await
}

/// Retrieves bulk data: either all pixel data, or one attribute value, whose URL in the metadata
/// ends in `OFFSET-LENGTH`.
pub async fn bulk_data_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let (version, entry) = representative_instance(&state, &path).await?;
    let name = path.get("range").map(String::as_str).unwrap_or_default();
    let range = match name
        .split_once('-')
        .map(|(offset, length)| (offset.parse::<u64>(), length.parse::<u64>()))
    {
        Some((Ok(offset), Ok(length))) => (entry.data_offset.saturating_add(offset), length),
        _ if name == "pixels" => {
            let frames = state.gateway.index.frames(&version, entry.clone()).await?;
            // Pixel data that cannot be sent as one stored byte range is sent as one part per frame
            // (`SPEC: PS3.18 §8.7.3.3.2`).
            if frames.is_empty() || !transfer_syntax::has_native_pixel_data(&entry.syntax) {
                let count = attribute_value(version.attributes(), tags::NUMBER_OF_FRAMES)
                    .parse()
                    .unwrap_or(1)
                    .max(1);
                if count > FRAMES_MAX {
                    return Err(not_acceptable(
                        "the instance has more than 10,000 frames; retrieve them in batches from \
                         /frames",
                    ));
                }
                let numbers = (1..=count).collect();
                let media_ranges = accepted_media(&headers, &[]);
                return frames_response(
                    state,
                    version,
                    entry,
                    numbers,
                    &media_ranges,
                    &base_url(&headers),
                )
                .await;
            }
            let fragments = || frames.iter().flatten();
            let begin = fragments()
                .map(|(offset, _)| *offset)
                .min()
                .unwrap_or(entry.pixel_element_offset);
            let end = fragments()
                .map(|(offset, length)| offset.saturating_add(*length))
                .max()
                .unwrap_or(version.commit.size_bytes);
            (begin, end.saturating_sub(begin))
        }
        _ => {
            return Err(HttpError::new(
                StatusCode::NOT_FOUND,
                "the instance has no bulk data at this URL",
            ));
        }
    };
    if entry.syntax == transfer_syntax::DEFLATED
        || range.0.saturating_add(range.1) > version.commit.size_bytes
    {
        return Err(not_acceptable(
            "cannot retrieve this bulk data separately; retrieve the complete instance",
        ));
    }
    let media = &accepted_media(&headers, &[])[0];
    if media.media_type.starts_with("multipart/") {
        let reader = state
            .gateway
            .client
            .get(range_query(&version, Some(range)))
            .await?;
        let location = format!(
            "{}/bulkdata/{name}",
            instance_url(&base_url(&headers), &version)
        );
        let part = Part {
            content_type: OCTET_STREAM.to_owned(),
            location,
            content: reader.map_err(io::Error::other).boxed(),
        };
        return Ok(multipart::response(OCTET_STREAM, stream::iter([Ok(part)])));
    }
    let (offset, length) = range;
    single_part_response(&state, &headers, &version, OCTET_STREAM, offset, length).await
}

/// Parses the `window`, `viewport` and `quality` query parameters. `default_size` applies if there
/// is no viewport.
pub fn parse_render_options(
    query: &[(String, String)],
    default_size: Option<(u32, u32)>,
    png: bool,
) -> RenderOptions {
    let numeric_parameter = |name: &str| {
        let text = query
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, text)| text.as_str())
            .unwrap_or_default();
        text.split(',')
            .map_while(|item| item.trim().parse::<f64>().ok())
            .take_while(|number| number.is_finite())
            .collect::<Vec<f64>>()
    };
    let first_two = |list: Vec<f64>| list.first().copied().zip(list.get(1).copied());
    let clamp_to_u32 = |number: f64| {
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the value is clamped to a valid range"
        )]
        let clamped = number.clamp(1.0, 8_192.0) as u32;
        clamped
    };
    let quality = numeric_parameter("quality").first().map_or(90, |quality| {
        u8::try_from(clamp_to_u32(*quality)).unwrap_or(100)
    });
    let viewport = first_two(numeric_parameter("viewport"))
        .map(|(width, height)| (clamp_to_u32(width), clamp_to_u32(height)));
    RenderOptions {
        window: first_two(numeric_parameter("window")),
        max_size: viewport.or(default_size),
        quality,
        png,
    }
}

async fn render(
    state: WebState,
    path: HashMap<String, String>,
    query: Option<String>,
    headers: HeaderMap,
    default_size: Option<(u32, u32)>,
) -> Result<Response, HttpError> {
    let (version, entry) = representative_instance(&state, &path).await?;
    let query = parse_query(query.as_deref());
    let media_ranges = accepted_media(&headers, &query);
    let preferred = ["image/jpeg", "image/png"]
        .into_iter()
        .find(|content_type| media_ranges[0].accepts(content_type));
    let content_type = preferred.or_else(|| {
        ["image/jpeg", "image/png"]
            .into_iter()
            .find(|content_type| media_ranges.iter().any(|media| media.accepts(content_type)))
    });
    let content_type = content_type.ok_or_else(|| {
        not_acceptable("rendered images are available only as image/jpeg or image/png")
    })?;
    let frames = state.gateway.index.frames(&version, entry.clone()).await?;
    let number = path
        .get("frames")
        .and_then(|list| list.split(',').next()?.trim().parse::<usize>().ok())
        .unwrap_or(1);
    let (file, frame) =
        decoder_input(&state, &version, &entry, &frames, number.saturating_sub(1)).await?;
    let bytes = convert::render_frame(
        file,
        frame,
        parse_render_options(&query, default_size, content_type == "image/png"),
    )
    .await
    .map_err(conversion_failed)?;
    let headers = [(header::CONTENT_TYPE, content_type)];
    Ok((StatusCode::OK, headers, bytes).into_response())
}

/// Renders an instance as JPEG or PNG. For a study or a series, renders the middle instance.
pub async fn rendered_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    render(state, path, query, headers, None).await
}

/// Renders an instance like [`rendered_handler`], but at thumbnail size by default.
pub async fn thumbnail_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    render(state, path, query, headers, Some(THUMBNAIL_SIZE)).await
}
