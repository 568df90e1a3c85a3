//! STOW-RS: images come in (`SPEC: PS3.18 §10.5`).

use std::{collections::HashMap, io};

use axum::{
    body::Body,
    extract::{Path, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use futures::TryStreamExt;
use multer::Multipart;
use pacsvault_dicom::{Header, json as dicom_json, tags};
use pacsvault_ports::peer::Class;
use serde_json::{Map, Value, json};

use super::{
    media::accepted,
    response::{Failure, base},
    state::Shared,
};
use crate::{
    gateway::value,
    ingest::{Ingested, Refusal, Sender, ingest},
};

/// What became of the parts.
#[derive(Default)]
struct Outcome {
    stored: Vec<Value>,
    failed: Vec<Value>,
    /// Parts that are no images.
    unreadable: Vec<Value>,
    /// One was not stored for want of room or nodes.
    is_busy: bool,
}

fn element(tag: u32, vr: &str, value: Value) -> (String, Value) {
    (dicom_json::name(tag), json!({"vr": vr, "Value": [value]}))
}

/// Class and name of an instance.
fn reference(header: &Header) -> Map<String, Value> {
    let class = value(&header.attributes, tags::SOP_CLASS_UID);
    let both = [
        element(tags::REFERENCED_SOP_CLASS_UID, "UI", class.into()),
        element(tags::REFERENCED_SOP_INSTANCE_UID, "UI", header.instance.as_str().into()),
    ];
    both.into_iter().collect()
}

impl Outcome {
    fn note(&mut self, ingested: Result<Ingested, Refusal>, base: &str) -> Result<(), Failure> {
        match ingested {
            Ok(Ingested { header, .. }) => {
                let address =
                    format!("{base}/studies/{}/series/{}/instances/{}", header.study, header.series, header.instance);
                let mut item = reference(&header);
                item.extend([element(tags::RETRIEVE_URL, "UR", address.into())]);
                self.stored.push(item.into());
            }
            // The sender is gone, or sends nonsense: what else came of it cannot be told apart.
            Err(Refusal::Broken(error)) => {
                return Err(Failure::new(StatusCode::BAD_REQUEST, format!("cannot read the request body: {error}")));
            }
            Err(Refusal::Vault(_, fault)) if fault.is_denial() && self.stored.is_empty() => return Err(fault.into()),
            Err(refusal) => {
                tracing::warn!(error = %refusal, "cannot store an instance received by STOW-RS");
                // `SPEC: PS3.18 §10.5.3.2`: no resources, or not understood.
                let reason = match &refusal {
                    Refusal::Vault(_, fault)
                        if matches!(fault.class, Class::Retry | Class::Unknown | Class::Exhausted) =>
                    {
                        0xa700
                    }
                    Refusal::OtherStudy(_) => 0xa900,
                    _ => 0xc000,
                };
                self.is_busy |= reason == 0xa700;
                // Who sent it must know which one to send again.
                let mut item = refusal.header().map(reference).unwrap_or_default();
                item.extend([element(tags::FAILURE_REASON, "US", reason.into())]);
                let list = if reason == 0xc000 { &mut self.unreadable } else { &mut self.failed };
                list.push(item.into());
            }
        }
        Ok(())
    }

    fn answer(self, study: Option<String>, base: &str) -> (StatusCode, Map<String, Value>) {
        let status = match (self.stored.len(), self.failed.len() + self.unreadable.len()) {
            (_, 0) => StatusCode::OK,
            // Nothing was wrong with them: the same request may find more room or more nodes.
            (0, _) if self.is_busy => StatusCode::SERVICE_UNAVAILABLE,
            (0, _) => StatusCode::CONFLICT,
            _ => StatusCode::ACCEPTED,
        };
        let mut all = Map::new();
        all.extend(study.map(|study| element(tags::RETRIEVE_URL, "UR", format!("{base}/studies/{study}").into())));
        for (tag, items) in [
            (tags::REFERENCED_SOP_SEQUENCE, self.stored),
            (tags::FAILED_SOP_SEQUENCE, self.failed),
            (tags::OTHER_FAILURES_SEQUENCE, self.unreadable),
        ] {
            if !items.is_empty() {
                all.insert(dicom_json::name(tag), json!({"vr": "SQ", "Value": items}));
            }
        }
        (status, all)
    }
}

/// Stores the parts of a request, or its one file.
pub async fn store(
    State(shared): State<Shared>,
    Path(path): Path<HashMap<String, String>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Failure> {
    let bad = |why: String| Failure::new(StatusCode::BAD_REQUEST, why);
    let study = path.get("study").map(|study| study.parse()).transpose().map_err(|error| bad(format!("{error}")))?;
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default().to_owned();
    let (config, base) = (shared.gateway.config(), base(&headers));
    shared.gateway.before_upload(&config.others.tenant).await?;
    let sender = || Sender { peer: &config.others, study: study.clone() };
    let bytes = body.into_data_stream().map_err(io::Error::other);
    let mut outcome = Outcome::default();
    let is_described = kind.to_ascii_lowercase().contains("application/dicom+");
    if kind.to_ascii_lowercase().starts_with("multipart/related") && !is_described {
        let boundary =
            boundary(&kind).ok_or_else(|| bad("the Content-Type header has no boundary parameter".to_owned()))?;
        let mut parts = Multipart::new(bytes, boundary);
        while let Some(part) =
            parts.next_field().await.map_err(|error| bad(format!("cannot read the request body: {error}")))?
        {
            let ingested = ingest(&shared.gateway, part.map_err(io::Error::other), sender()).await;
            outcome.note(ingested, &base)?;
        }
    } else if !is_described
        && ["application/dicom", "application/octet-stream"].iter().any(|known| kind.starts_with(known))
    {
        outcome.note(ingest(&shared.gateway, bytes, sender()).await, &base)?;
    } else {
        let text = "unsupported Content-Type; use multipart/related; type=\"application/dicom\", or application/dicom \
                    for one file";
        return Err(Failure::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }
    if outcome.stored.len() + outcome.failed.len() + outcome.unreadable.len() == 0 {
        return Err(bad("the multipart request contains no parts".to_owned()));
    }
    let (status, answer) = outcome.answer(path.get("study").cloned(), &base);
    let wants_xml = accepted(&headers, &[])[0].content().ends_with("+xml");
    let (kind, text) = if wants_xml {
        ("application/dicom+xml", dicom_json::xml(&answer))
    } else {
        ("application/dicom+json", Value::Object(answer).to_string())
    };
    Ok((status, [(header::CONTENT_TYPE, kind)], text).into_response())
}

/// What stands between parts, with or without quotes.
fn boundary(kind: &str) -> Option<String> {
    let parameters = kind.split(';').skip(1).filter_map(|part| part.split_once('='));
    let mut boundaries = parameters.filter(|(name, _)| name.trim().eq_ignore_ascii_case("boundary"));
    boundaries.next().map(|(_, value)| value.trim().trim_matches('"').to_owned()).filter(|value| !value.is_empty())
}
