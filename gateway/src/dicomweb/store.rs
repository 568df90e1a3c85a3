//! STOW-RS: stores instances (`SPEC: PS3.18 §10.5`).

use std::{collections::HashMap, io};

use axum::{
    body::Body,
    extract::{Path, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use futures::TryStreamExt;
use pacsvault_dicom::{Header, json as dicom_json, tags, validation::Defect};
use pacsvault_net::budget::Reservation;
use pacsvault_net::multipart_reader::{MultipartReader, parse_boundary};
use pacsvault_ports::peer::{Class, ErrorCode};
use serde_json::{Map, Value, json};

use super::{
    media::accepted_media,
    response::{HttpError, base_url},
    state::WebState,
};
use crate::{
    gateway::attribute_value,
    ingest::{AcceptError, Accepted, Hold, IngestOptions, ingest},
};

/// The memory for the result of one part, as JSON values and then as text, without its URL.
const RESULT_MEMORY_BYTES: u64 = 6 << 10;

/// The Failure Reason values of a response (`SPEC: PS3.18 §10.5.3.2`).
mod failure_reason {
    pub const PROCESSING_FAILURE: u16 = 0x0110;
    pub const DUPLICATE_SOP_INSTANCE: u16 = 0x0111;
    pub const SOP_CLASS_NOT_SUPPORTED: u16 = 0x0122;
    pub const NOT_AUTHORIZED: u16 = 0x0124;
    pub const OUT_OF_RESOURCES: u16 = 0xa700;
    pub const DATA_SET_MISMATCH: u16 = 0xa900;
    pub const CANNOT_UNDERSTAND: u16 = 0xc000;
    pub const TRANSFER_SYNTAX_NOT_SUPPORTED: u16 = 0xc122;
}

/// The results for the parts of one request, as DICOM JSON sequence items.
#[derive(Default)]
struct StoreResults {
    stored: Vec<Value>,
    failed: Vec<Value>,
    /// The parts that failed with "cannot understand", for example because they are not DICOM
    /// instances.
    other_failures: Vec<Value>,
    /// Whether a part failed because the cluster was full, overloaded or unavailable.
    has_retryable_failure: bool,
    /// The code of the latest error that the cluster returned.
    cluster_error: Option<ErrorCode>,
}

fn element(tag: u32, vr: &str, value: Value) -> (String, Value) {
    (
        dicom_json::tag_key(tag),
        json!({"vr": vr, "Value": [value]}),
    )
}

/// Returns a sequence item with the SOP Class UID and SOP Instance UID of an instance.
fn sop_reference(header: &Header) -> Map<String, Value> {
    let class = attribute_value(&header.attributes, tags::SOP_CLASS_UID);
    let elements = [
        element(tags::REFERENCED_SOP_CLASS_UID, "UI", class.into()),
        element(
            tags::REFERENCED_SOP_INSTANCE_UID,
            "UI",
            header.instance.as_str().into(),
        ),
    ];
    elements.into_iter().collect()
}

impl StoreResults {
    /// Records the result for one part. Returns an error if the entire request must fail.
    fn record(
        &mut self,
        result: Result<Accepted, AcceptError>,
        base: &str,
    ) -> Result<(), HttpError> {
        if result
            .as_ref()
            .is_err_and(|error| !matches!(error, AcceptError::Interrupted(_)))
        {
            metrics::counter!("pacsvault_gateway_rejected_instances_total", "peer" => "other")
                .increment(1);
        }
        if let Err(AcceptError::Cluster(_, cause)) = &result {
            self.cluster_error = Some(cause.code);
        }
        match result {
            Ok(Accepted { header, .. }) => {
                let url = format!(
                    "{base}/studies/{}/series/{}/instances/{}",
                    header.study, header.series, header.instance
                );
                let mut item = sop_reference(&header);
                item.extend([element(tags::RETRIEVE_URL, "UR", url.into())]);
                self.stored.push(item.into());
            }
            // The client disconnected or the body is malformed, so the remaining parts cannot be
            // delimited.
            Err(AcceptError::Interrupted(error)) => {
                return Err(HttpError::new(
                    StatusCode::BAD_REQUEST,
                    format!("cannot read the request body: {error}"),
                ));
            }
            Err(AcceptError::Cluster(_, cause)) if cause.is_denial() && self.stored.is_empty() => {
                return Err(cause.into());
            }
            Err(error) => {
                tracing::warn!(error = %error, "cannot store an instance received by STOW-RS");
                let reason = match &error {
                    AcceptError::Cluster(_, cause)
                        if matches!(
                            cause.class,
                            Class::Retry | Class::Unknown | Class::Exhausted
                        ) =>
                    {
                        failure_reason::OUT_OF_RESOURCES
                    }
                    AcceptError::Cluster(_, cause) if cause.is_temporary_rejection() => {
                        failure_reason::OUT_OF_RESOURCES
                    }
                    AcceptError::Cluster(_, cause)
                        if cause.code == ErrorCode::ReplacementDenied =>
                    {
                        failure_reason::DUPLICATE_SOP_INSTANCE
                    }
                    AcceptError::Cluster(_, cause) if cause.code == ErrorCode::InstanceRejected => {
                        failure_reason::PROCESSING_FAILURE
                    }
                    AcceptError::Cluster(_, cause) if cause.is_denial() => {
                        failure_reason::NOT_AUTHORIZED
                    }
                    AcceptError::Memory(_) => failure_reason::OUT_OF_RESOURCES,
                    AcceptError::StudyMismatch(_) => failure_reason::DATA_SET_MISMATCH,
                    AcceptError::Invalid(_, Defect::UnsupportedClass) => {
                        failure_reason::SOP_CLASS_NOT_SUPPORTED
                    }
                    AcceptError::Invalid(_, Defect::UnsupportedSyntax) => {
                        failure_reason::TRANSFER_SYNTAX_NOT_SUPPORTED
                    }
                    _ => failure_reason::CANNOT_UNDERSTAND,
                };
                self.has_retryable_failure |= reason == failure_reason::OUT_OF_RESOURCES;
                // Identify the instance if possible, so that the client knows which one to send
                // again.
                let mut item = error.header().map(sop_reference).unwrap_or_default();
                item.extend([element(tags::FAILURE_REASON, "US", reason.into())]);
                let is_invalid = matches!(error, AcceptError::Invalid(..));
                let list = if reason == failure_reason::CANNOT_UNDERSTAND && !is_invalid {
                    &mut self.other_failures
                } else {
                    &mut self.failed
                };
                list.push(item.into());
            }
        }
        Ok(())
    }

    fn into_status_and_body(
        self,
        study: Option<String>,
        base: &str,
    ) -> (StatusCode, Map<String, Value>) {
        let status = match (
            self.stored.len(),
            self.failed.len() + self.other_failures.len(),
        ) {
            (_, 0) => StatusCode::OK,
            // The failure is temporary, so the same request may succeed later.
            (0, _) if self.has_retryable_failure => StatusCode::SERVICE_UNAVAILABLE,
            (0, _) => StatusCode::CONFLICT,
            _ => StatusCode::ACCEPTED,
        };
        let mut data_set = Map::new();
        data_set.extend(study.map(|study| {
            element(
                tags::RETRIEVE_URL,
                "UR",
                format!("{base}/studies/{study}").into(),
            )
        }));
        for (tag, items) in [
            (tags::REFERENCED_SOP_SEQUENCE, self.stored),
            (tags::FAILED_SOP_SEQUENCE, self.failed),
            (tags::OTHER_FAILURES_SEQUENCE, self.other_failures),
        ] {
            if !items.is_empty() {
                data_set.insert(
                    dicom_json::tag_key(tag),
                    json!({"vr": "SQ", "Value": items}),
                );
            }
        }
        (status, data_set)
    }
}

/// Stores each part of a multipart request, or the body of a request that contains a single file.
pub async fn store(
    State(state): State<WebState>,
    Path(path): Path<HashMap<String, String>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    let bad_request = |message: String| HttpError::new(StatusCode::BAD_REQUEST, message);
    let study = path
        .get("study")
        .map(|study| study.parse())
        .transpose()
        .map_err(|error| bad_request(format!("{error}")))?;
    let content_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|content_type| content_type.to_str().ok())
        .unwrap_or_default()
        .to_owned();
    let peer = state.gateway.config().unlisted_peer(state.gateway.tenant());
    let base = base_url(&headers);
    state.gateway.check_write_access(&peer.tenant).await?;
    let options = |results: &StoreResults| IngestOptions {
        peer: &peer,
        expected_study: study.clone(),
        command: None,
        default_issuer: peer.default_issuer(),
        // Only the access policy restricts the users of DICOMweb.
        may_reject: true,
        // A request with many instances must not wait for each of them.
        hold: if results.has_retryable_failure {
            Hold::none()
        } else {
            Hold::begin()
        },
    };
    let bytes = body.into_data_stream().map_err(io::Error::other);
    let mut results = StoreResults::default();
    let has_separate_metadata = content_type
        .to_ascii_lowercase()
        .contains("application/dicom+");
    if content_type
        .to_ascii_lowercase()
        .starts_with("multipart/related")
        && !has_separate_metadata
    {
        let boundary = parse_boundary(&content_type).ok_or_else(|| {
            bad_request("the Content-Type header has no boundary parameter".to_owned())
        })?;
        let mut parts = MultipartReader::new(bytes, boundary);
        let mut memory = Reservation::empty();
        while let Some(part) = parts
            .next_part()
            .await
            .map_err(|error| bad_request(format!("cannot read the request body: {error}")))?
        {
            memory
                .grow_by(RESULT_MEMORY_BYTES + 4 * base.len() as u64)
                .await?;
            let result = ingest(&state.gateway, part, options(&results)).await;
            results.record(result, &base)?;
        }
        memory.keep_for_request();
    } else if !has_separate_metadata
        && ["application/dicom", "application/octet-stream"]
            .iter()
            .any(|media_type| content_type.starts_with(media_type))
    {
        let result = ingest(&state.gateway, bytes, options(&results)).await;
        results.record(result, &base)?;
    } else {
        let text = "unsupported Content-Type; use multipart/related; type=\"application/dicom\", \
                    or application/dicom for one file";
        return Err(HttpError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }
    if results.stored.len() + results.failed.len() + results.other_failures.len() == 0 {
        return Err(bad_request(
            "the multipart request contains no parts".to_owned(),
        ));
    }
    state.gateway.client.coordinator().flush().await;
    // A Failure Reason is only a number, so a header names the cause.
    let warning = results.cluster_error.map(|code| {
        [(
            header::WARNING,
            format!("299 pacsvault \"cannot store an instance [{code}]\""),
        )]
    });
    let (status, data_set) = results.into_status_and_body(path.get("study").cloned(), &base);
    let wants_xml = accepted_media(&headers, &[])[0]
        .content_type()
        .ends_with("+xml");
    let (content_type, text) = if wants_xml {
        ("application/dicom+xml", dicom_json::xml(&data_set))
    } else {
        (
            "application/dicom+json",
            Value::Object(data_set).to_string(),
        )
    };
    Ok((
        status,
        warning,
        [(header::CONTENT_TYPE, content_type)],
        text,
    )
        .into_response())
}
