//! WADO-URI (`SPEC: PS3.18 §9`), which is served by translating each request to WADO-RS.

use std::collections::HashMap;

use axum::{
    extract::{Path, RawQuery, State},
    http::{HeaderMap, header},
    response::Response,
};
use pacsvault_model::ids::Uid;

use super::{
    rendered::rendered_handler,
    response::{HttpError, bad_request},
    retrieve::{DICOM_MEDIA_TYPE, instances_handler},
    state::WebState,
    url::{parameter, parse_query},
};

/// A client that sends one of these relies on its effect, so they must not be ignored.
const UNSUPPORTED_PARAMETERS: [&str; 5] = [
    "anonymize",
    "annotation",
    "region",
    "presentationUID",
    "presentationSeriesUID",
];

/// The WADO-RS request that is equivalent to a WADO-URI request.
#[derive(Debug)]
pub struct Translation {
    path: HashMap<String, String>,
    query: String,
    is_rendered: bool,
}

/// Retrieves one instance, either as a DICOM file or rendered.
pub async fn handler(
    state: State<WebState>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let translation = translate(&parse_query(query.as_deref()), &headers)?;
    let path = Path(translation.path);
    let query = RawQuery(Some(translation.query));
    if translation.is_rendered {
        rendered_handler(state, path, query, headers).await
    } else {
        instances_handler(state, path, query, headers).await
    }
}

pub fn translate(
    query: &[(String, String)],
    headers: &HeaderMap,
) -> Result<Translation, HttpError> {
    let get = |name: &str| parameter(query, name);
    if get("requestType") != Some("WADO") {
        return Err(bad_request("a WADO-URI request must have requestType=WADO"));
    }
    if let Some(name) = UNSUPPORTED_PARAMETERS
        .iter()
        .find(|name| get(name).is_some())
    {
        return Err(bad_request(format!(
            "the parameter {name} is not supported"
        )));
    }
    let mut path = HashMap::new();
    for (name, segment) in [
        ("studyUID", "study"),
        ("seriesUID", "series"),
        ("objectUID", "instance"),
    ] {
        let uid =
            get(name).ok_or_else(|| bad_request(format!("the parameter {name} is missing")))?;
        path.insert(segment.to_owned(), uid.to_owned());
    }
    let accept_header = headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok());
    let content_type = get("contentType").or(accept_header).unwrap_or("*/*");
    let preferred_type = content_type.split([',', ';']).next().unwrap_or_default();
    let is_rendered = !preferred_type.trim().eq_ignore_ascii_case(DICOM_MEDIA_TYPE);
    let mut translated = form_urlencoded::Serializer::new(String::new());
    if is_rendered {
        translated.append_pair("accept", content_type);
        translated.extend_pairs(rendering_parameters(query));
        path.extend(get("frameNumber").map(|number| ("frames".to_owned(), number.to_owned())));
    } else {
        let accept = match get("transferSyntax") {
            None => DICOM_MEDIA_TYPE.to_owned(),
            Some(syntax) if syntax == "*" || syntax.parse::<Uid>().is_ok() => {
                format!("{DICOM_MEDIA_TYPE}; transfer-syntax={syntax}")
            }
            Some(_) => return Err(bad_request("invalid transferSyntax: expected a UID or *")),
        };
        translated.append_pair("accept", &accept);
    }
    Ok(Translation {
        path,
        query: translated.finish(),
        is_rendered,
    })
}

/// Returns the WADO-RS parameters for the window, the size and the quality. They are validated when
/// the image is rendered.
fn rendering_parameters(query: &[(String, String)]) -> Vec<(&'static str, String)> {
    let pair = |first: &str, second: &str, default: &str| {
        let values = [first, second].map(|name| parameter(query, name));
        let is_present = values.iter().any(Option::is_some);
        is_present.then(|| values.map(|value| value.unwrap_or(default)).join(","))
    };
    let parameters = [
        ("window", pair("windowCenter", "windowWidth", "")),
        ("viewport", pair("columns", "rows", &u16::MAX.to_string())),
        (
            "quality",
            parameter(query, "imageQuality").map(str::to_owned),
        ),
    ];
    let present = parameters.into_iter();
    present
        .filter_map(|(name, value)| Some((name, value?)))
        .collect()
}
