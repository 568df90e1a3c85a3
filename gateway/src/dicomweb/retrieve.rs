//! WADO-RS: retrieves instances and their metadata (`SPEC: PS3.18 §10.4`).

use std::{collections::HashMap, io};

use axum::{
    body::Body,
    extract::{Path, RawQuery, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future, stream};
use pacsvault_coordinator::isolation::check_available;
use pacsvault_dicom::{Patient, part10::FileMeta, tags, transfer_syntax};
use pacsvault_imaging::open::outgoing::{OutgoingView, StoredFile};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectKey, StudyItem, Uid},
    wire::{encode_framed, v1},
};
use pacsvault_net::budget::Exhausted;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use super::{
    content::Content,
    image::Image,
    media::{DICOM_JSON, MediaRange, accepted_media, with_transfer_syntax},
    metadata,
    multipart::{self, Part},
    response::{HttpError, add_warning, base_url, conversion_failed, not_acceptable, not_modified},
    state::WebState,
    url::{instance_url, parse_query},
    video,
};
use crate::{
    convert,
    gateway::attribute_value,
    instance_index::METADATA_VERSION,
    listing::{self, Intent, Selection},
    retrieval::{self, Priority, Retrieval},
    unreadable::{self, Omissions},
};

pub const DICOM_MEDIA_TYPE: &str = "application/dicom";
/// The number of instances that are edited or transcoded concurrently while a response is streamed.
const CONVERSION_CONCURRENCY: usize = 3;
const NO_ACCEPTABLE_SYNTAX: &str =
    "cannot provide the instances in any requested transfer syntax; request transfer-syntax=*";

pub type PathParameters = Path<HashMap<String, String>>;

/// The transfer syntax in which the instances of a response are sent.
#[derive(Debug, Clone)]
pub enum SyntaxChoice {
    Stored,
    /// The client has named no transfer syntax.
    Default,
    Named(String),
}

impl SyntaxChoice {
    fn of(media: &MediaRange) -> Self {
        match media.transfer_syntax.as_deref() {
            None => Self::Default,
            Some("*") => Self::Stored,
            Some(syntax) => Self::Named(syntax.to_owned()),
        }
    }

    /// Returns the transfer syntax to which `version` must be transcoded, if any.
    fn target(&self, version: &CommittedVersion) -> Option<String> {
        let stored_syntax = attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID);
        let syntax = match self {
            Self::Stored => stored_syntax,
            Self::Default if keeps_syntax_by_default(version, stored_syntax) => stored_syntax,
            Self::Default => transfer_syntax::EXPLICIT_LITTLE,
            // JPEG-LS applies only to images, but a report must not be missing from their study.
            Self::Named(syntax)
                if syntax == transfer_syntax::JPEG_LS_LOSSLESS && !is_image(version) =>
            {
                transfer_syntax::EXPLICIT_LITTLE
            }
            Self::Named(syntax) => syntax,
        };
        (syntax != stored_syntax).then(|| syntax.to_owned())
    }
}

fn is_image(version: &CommittedVersion) -> bool {
    !attribute_value(version.attributes(), tags::BITS_ALLOCATED).is_empty()
}

/// The default transfer syntax is Explicit VR Little Endian, unless the pixel data is available only
/// in lossy form or is too long for an uncompressed value (`SPEC: PS3.18 §8.7.3.4`).
fn keeps_syntax_by_default(version: &CommittedVersion, stored_syntax: &str) -> bool {
    let number = |tag| {
        let text = attribute_value(version.attributes(), tag);
        text.parse().unwrap_or(1)
    };
    // The catalog does not store Samples per Pixel, so a large image is assumed to have three.
    let decoded_bits = [
        tags::ROWS,
        tags::COLUMNS,
        tags::NUMBER_OF_FRAMES,
        tags::BITS_ALLOCATED,
    ]
    .map(number)
    .into_iter()
    .fold(3, u64::saturating_mul);
    let is_too_long = decoded_bits / 8 >= u64::from(u32::MAX)
        && !transfer_syntax::has_native_pixel_data(stored_syntax);
    is_too_long
        || transfer_syntax::may_be_lossy(stored_syntax)
        || !transfer_syntax::is_decodable(stored_syntax)
}

/// Returns the current versions of the visible instances that a URL identifies, and the view of their
/// study. The list is never empty. In an isolated site, all of them must be available locally.
pub async fn resolve_instances(
    state: &WebState,
    path: &HashMap<String, String>,
    intent: Intent,
) -> Result<(Vec<CommittedVersion>, OutgoingView), HttpError> {
    let client = &state.gateway.client;
    let study = path_uid(path, "study")?.ok_or_else(|| {
        HttpError::new(StatusCode::BAD_REQUEST, "the URL has no Study Instance UID")
    })?;
    if let Some(key) = instance_key(state, path)? {
        let (version, view) = listing::instance_with_view(client, &key, &study).await?;
        if view.hides(&version) {
            return Err(no_instances());
        }
        check_available(client.coordinator(), std::slice::from_ref(&version)).await?;
        return Ok((vec![version], view));
    }
    let series = path_uid(path, "series")?;
    let selection = Selection {
        tenant: state.gateway.tenant(),
        study: &study,
        series: series.as_ref(),
    };
    let listing::Study {
        instances, view, ..
    } = listing::open_study(client, selection, intent).await?;
    if instances.is_empty() {
        return Err(no_instances());
    }
    check_available(client.coordinator(), &instances).await?;
    Ok((instances, view))
}

/// Returns the key of the instance that a URL identifies, or `None` for a study or a series.
pub fn instance_key(
    state: &WebState,
    path: &HashMap<String, String>,
) -> Result<Option<ObjectKey>, HttpError> {
    let [study, series, instance] =
        ["study", "series", "instance"].map(|name| path_uid(path, name));
    let (Some(study), Some(series), Some(instance)) = (study?, series?, instance?) else {
        return Ok(None);
    };
    let tenant = state.gateway.tenant().clone();
    let item = StudyItem::Instance { series, instance };
    Ok(Some(ObjectKey::in_study(tenant, study, item)))
}

fn path_uid(path: &HashMap<String, String>, name: &str) -> Result<Option<Uid>, HttpError> {
    let uid = path.get(name).map(|text| text.parse::<Uid>()).transpose();
    uid.map_err(|error| {
        HttpError::new(
            StatusCode::BAD_REQUEST,
            format!("invalid {name} UID: {error}"),
        )
    })
}

pub fn no_instances() -> HttpError {
    HttpError::new(
        StatusCode::NOT_FOUND,
        "no instances found at this URL; they do not exist, or have been rejected",
    )
}

fn with_warnings(mut response: Response, warnings: &[String]) -> Response {
    for warning in warnings {
        add_warning(&mut response, warning);
    }
    response
}

/// Two patients can share a Study Instance UID, and therefore a URL.
fn warnings(instances: &[CommittedVersion], view: &OutgoingView) -> Vec<String> {
    let mut patients = instances
        .iter()
        .filter_map(|version| Patient::from_attributes(&view.attributes(version.attributes())));
    let is_mixed = patients
        .next()
        .is_some_and(|first| patients.any(|other| first.differs_from(&other)));
    let mixed =
        is_mixed.then(|| "the response contains instances of more than one patient".to_owned());
    mixed.into_iter().chain(view.warning()).collect()
}

/// Returns whether the gateway has a way to send `version` in the transfer syntax `syntax`, which
/// may be `*`. The conversion itself can still fail.
fn can_provide(version: &CommittedVersion, syntax: &str) -> bool {
    let stored_syntax = attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID);
    let can_encode = match syntax {
        transfer_syntax::EXPLICIT_LITTLE | transfer_syntax::IMPLICIT_LITTLE => true,
        transfer_syntax::JPEG_LS_LOSSLESS => !is_image(version) || convert::can_compress(version),
        _ => false,
    };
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

/// Opens an instance as a response part, with `view` applied. It is transcoded if
/// `target_syntax` differs from the stored transfer syntax.
async fn instance_part(
    version: &CommittedVersion,
    reader: StoredFile,
    base: String,
    target_syntax: Option<String>,
    view: &OutgoingView,
) -> Result<Part, HttpError> {
    let stored_syntax = attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID).to_owned();
    let location = instance_url(&base, version);
    let file = view.apply(reader).await;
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
    if !can_provide(version, &target_syntax) {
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
    let content = stream::iter([Ok(Bytes::from(meta))]).chain(data).boxed();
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
    syntax: SyntaxChoice,
    view: OutgoingView,
    omissions: Omissions,
) -> stream::BoxStream<'static, Result<(CommittedVersion, Part), HttpError>> {
    let is_transcoded = |version: &CommittedVersion| syntax.target(version).is_some();
    let can_read_ahead = instances
        .iter()
        .all(|version| !is_transcoded(version) || convert::can_read_instance_ahead(version));
    let concurrency = if can_read_ahead {
        CONVERSION_CONCURRENCY
    } else {
        1
    };
    let has_several = instances.len() > 1;
    let open = move |(version, reader): retrieval::Opened| {
        let base = base.clone();
        let target_syntax = syntax.target(&version);
        let view = view.clone();
        async move {
            let part = match reader {
                Ok(reader) => instance_part(&version, reader, base, target_syntax, &view).await,
                Err(error) => Err(error.into()),
            };
            (version, part)
        }
    };
    // The first chunk is awaited only when an instance is next in the response. Until then, its
    // buffers can be evicted if the client is slow.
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
    Retrieval::new(&state.gateway.client, instances, Priority::FirstInstance)
        .into_stream()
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

/// Retrieves the DICOM files of a study, a series or one instance.
pub async fn instances_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let mut media_ranges = accepted_media(&headers, &parse_query(query.as_deref()));
    if !media_ranges
        .iter()
        .any(|media| media.accepts(DICOM_MEDIA_TYPE))
    {
        if media_ranges.iter().any(accepts_json) {
            return metadata_handler(State(state), Path(path), RawQuery(query), headers).await;
        }
        let names_video = |media: &MediaRange| media.content_type().starts_with("video/");
        if path.contains_key("instance") && media_ranges.iter().any(names_video) {
            let version = representative_instance(&state, &path).await?;
            let image = Image::open(state, version).await?;
            if video::is_video(&image) {
                return video::response(&image, &media_ranges, &headers).await;
            }
        }
        return Err(not_acceptable(
            "this resource is available as application/dicom; use /rendered for JPEG or PNG, or \
             /metadata for JSON",
        ));
    }
    let (mut instances, view) = resolve_instances(&state, &path, Intent::Read).await?;
    if instances.len() > 1 {
        media_ranges.retain(|media| media.is_multipart() && media.accepts(DICOM_MEDIA_TYPE));
        if media_ranges.is_empty() {
            return Err(not_acceptable(
                "this resource has several instances; request multipart/related; \
                 type=\"application/dicom\"",
            ));
        }
    }
    let media = select_media(&media_ranges, &instances)
        .ok_or_else(|| not_acceptable(NO_ACCEPTABLE_SYNTAX))?;
    let syntax = SyntaxChoice::of(media);
    let base = base_url(&headers);
    if let ([version], DICOM_MEDIA_TYPE) = (instances.as_slice(), media.media_type.as_str()) {
        let edit = view.edit(version);
        let target_syntax = syntax.target(version);
        if edit.is_none() && target_syntax.is_none() {
            let file = Content::stored_file(&state, version);
            return file.single_part_response(&headers, DICOM_MEDIA_TYPE).await;
        }
        let reader = retrieval::open(&state.gateway.client, version, 0, None).await?;
        let part = instance_part(version, reader, base, target_syntax, &view).await?;
        return Ok((
            [(header::CONTENT_TYPE, part.content_type)],
            Body::from_stream(part.content),
        )
            .into_response());
    }
    let warnings = warnings(&instances, &view);
    // Failures that are known in advance come first, so that the headers can declare them.
    if let SyntaxChoice::Named(syntax) = &syntax {
        instances.sort_by_key(|version| can_provide(version, syntax));
    }
    unreadable::move_undecryptable_to_front(&mut instances);
    let instance_count = instances.len();
    let omissions = Omissions::default();
    let parts = readable_parts(state, instances, base, syntax, view, omissions.clone());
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
    Ok(with_warnings(response, &warnings))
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

fn accepts_json(media: &MediaRange) -> bool {
    media.accepts(DICOM_JSON) || media.accepts("application/json")
}

/// Retrieves the attributes of instances as DICOM JSON, without their pixel data.
pub async fn metadata_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let media_ranges = accepted_media(&headers, &parse_query(query.as_deref()));
    if !media_ranges.iter().any(accepts_json) {
        return Err(not_acceptable(
            "metadata is available only as application/dicom+json",
        ));
    }
    let (mut instances, view) = resolve_instances(&state, &path, Intent::Read).await?;
    let gateway = &state.gateway;
    gateway
        .viewers
        .open_study(&gateway.client, &instances, &view);
    let mut hasher = blake3::Hasher::new();
    hasher.update(&METADATA_VERSION.to_be_bytes());
    hasher.update(&encode_framed(&v1::StudyView::from(&*view)));
    for version in &instances {
        hasher.update(&version.commit.content_id.0);
    }
    // The tag is weak, because it does not depend on the content coding.
    let etag = format!("W/\"{}\"", &hasher.finalize().to_hex()[..32]);
    if let Some(response) = not_modified(&headers, &etag) {
        return Ok(response);
    }
    // If the request is for one instance, the status can explain why it has no metadata.
    if path.contains_key("instance") {
        state.gateway.index.entry(&instances[0]).await?;
    }
    let warnings = warnings(&instances, &view);
    unreadable::move_undecryptable_to_front(&mut instances);
    let instance_count = instances.len();
    let omissions = Omissions::default();
    let base = base_url(&headers);
    let mut pieces = metadata::array(state, instances, view, base, omissions.clone());
    // Await the first piece, so that its failure can be reported as an HTTP status.
    let first = pieces.try_next().await?;
    let abort = stream::once(future::ready(omissions.clone()))
        .filter(|omissions| future::ready(omissions.requires_abort()))
        .flat_map(|_| unreadable::abort());
    let pieces = stream::iter(first.map(Ok)).chain(pieces);
    let body = Body::from_stream(pieces.map_err(io::Error::other).chain(abort));
    let headers = [
        (header::CONTENT_TYPE, DICOM_JSON.to_owned()),
        (header::ETAG, etag),
    ];
    let response = (StatusCode::OK, headers, body).into_response();
    let response = declare_omissions(response, &omissions, instance_count)?;
    Ok(with_warnings(response, &warnings))
}

/// Returns the instance that a URL identifies. For a study or a series, returns the middle instance.
pub async fn representative_instance(
    state: &WebState,
    path: &HashMap<String, String>,
) -> Result<CommittedVersion, HttpError> {
    let (mut instances, _) = resolve_instances(state, path, Intent::Inspect).await?;
    // The middle of a series usually shows the most anatomy.
    Ok(instances.swap_remove(instances.len() / 2))
}
