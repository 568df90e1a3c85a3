//! QIDO-RS (`SPEC: PS3.18 §10.6`).
//!
//! An archive can return fewer matches than requested without a warning, so only an empty or
//! repeated page ends a search.

use pacsvault_dicom::tags;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Response, StatusCode, header::WARNING};

use super::{
    http::{DICOM_JSON, HttpClient, read_body, status_error},
    json,
};
use crate::{
    error::{RemoteError, run_step},
    query::{Collector, Matches, Query, Scope},
};

const OPERATION: &str = "QIDO-RS";
/// Some archives reject a large limit instead of reducing it.
const PAGE_MATCHES_MAX: usize = 200;
const PAGE_BYTES_MAX: usize = 8 << 20;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'*');

pub(super) async fn run(client: &HttpClient, query: &Query) -> Result<Matches, RemoteError> {
    let limit = query.matches_max.saturating_add(1).min(PAGE_MATCHES_MAX);
    let url = format!(
        "{}?{}&limit={limit}",
        client.collection_url(&query.scope),
        parameters(query)
    );
    let requested = query.tags();
    let mut collector = Collector::new(query);
    let mut previous_body = Vec::new();
    // Whether the previous page showed that more matches exist.
    let mut expects_more = false;
    loop {
        let offset = collector.received_count;
        let response = client
            .get(OPERATION, &format!("{url}&offset={offset}"), DICOM_JSON)
            .await?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::NO_CONTENT => break,
            StatusCode::NOT_FOUND if offset == 0 && query.scope != Scope::Studies => break,
            status => return Err(status_error(OPERATION, status)),
        }
        let has_warning = announces_more(&response);
        let body = run_step(
            OPERATION,
            client.timeout,
            read_body(response, PAGE_BYTES_MAX),
        )
        .await?;
        let Some(body) = body else {
            expects_more = true;
            break;
        };
        let page = json::split_matches(&body).ok_or(RemoteError::Protocol {
            operation: OPERATION,
            cause: "the response is not a JSON array",
        })?;
        // An archive that ignores the offset repeats its first page.
        if page.is_empty() || body == previous_body {
            expects_more |= has_warning || page.len() == limit;
            break;
        }
        let row_count = collector.matches.rows.len();
        let repeated_count = collector.matches.repeated_rows.len();
        for text in page {
            if !collector.add(json::parse_match(text, &requested)) {
                return Ok(collector.matches);
            }
        }
        if offset > 0 && collector.matches.repeated_rows.len() > repeated_count {
            // The order has changed between two pages, so a match may have been skipped.
            collector.matches.is_truncated = true;
            if collector.matches.rows.len() == row_count {
                break;
            }
        }
        // Some archives add the warning to every full page, even if it is the last one.
        expects_more = has_warning && collector.received_count - offset < limit;
        previous_body = body;
    }
    collector.matches.is_truncated |= expects_more;
    Ok(collector.matches)
}

fn parameters(query: &Query) -> String {
    let fields: Vec<String> = query
        .tags()
        .iter()
        .map(|tag| format!("{tag:08X}"))
        .collect();
    let mut parameters = vec![format!("includefield={}", fields.join(","))];
    for (tag, value) in query.filters.iter().filter(|(_, value)| !value.is_empty()) {
        let mut value = utf8_percent_encode(value, ESCAPED).to_string();
        if &tags::vr_of(*tag) == b"UI" {
            // QIDO-RS separates a list of UIDs with commas instead of backslashes.
            value = value.replace("%5C", ",");
        }
        parameters.push(format!("{tag:08X}={value}"));
    }
    parameters.join("&")
}

/// Returns whether a response has the warning about additional results. All warnings have the same
/// code, but the standard defines their text (`SPEC: PS3.18 §8.3.4.4`).
fn announces_more(response: &Response) -> bool {
    response.headers().get_all(WARNING).iter().any(|warning| {
        let text = String::from_utf8_lossy(warning.as_bytes());
        text.to_ascii_lowercase().contains("additional results")
    })
}
