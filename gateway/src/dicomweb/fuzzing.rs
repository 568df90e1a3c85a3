//! The entry points through which `tests/fuzz` reaches the private parsers of DICOMweb requests.
//! Each returns whether the request was accepted.

use std::{collections::HashMap, io};

use axum::http::{Request, header};
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use pacsvault_net::multipart_reader::{MultipartReader, parse_boundary};
use pacsvault_ports::peer::FindLevel;

use super::{
    content, frames, health_record, media, rendered, search_parameters::SearchParameters, url,
    wado_uri,
};

const CONTENT_BYTES: u64 = 100;

/// Parses the query, and the `Accept` and `Range` headers.
///
/// # Panics
/// Panics if a parser returns a value that the handlers cannot use.
pub fn url_and_headers(request: &Request<Vec<Bytes>>) -> bool {
    let query = url::parse_query(request.uri().query());
    if let Err(error) = SearchParameters::parse(&HashMap::new(), &query, FindLevel::Instance) {
        assert!(error.status.is_client_error());
    }
    assert!(!media::accepted_media(request.headers(), &query).is_empty());
    let _ = wado_uri::translate(&query, request.headers());
    let _ = frames::parse_frame_numbers(request.uri().path().trim_start_matches('/'));
    if let Ok(options) = rendered::parse_render_options(&query)
        && let Some((center, width)) = options.window
    {
        assert!(center.is_finite() && width.is_finite());
    }
    match content::parse_range(request.headers(), CONTENT_BYTES) {
        Some(Ok((offset, length))) => {
            assert!(length > 0 && offset + length <= CONTENT_BYTES);
            true
        }
        Some(Err(_)) => false,
        None => true,
    }
}

/// Parses a query string as an Invoke Image Display link and as a FHIR search.
///
/// # Panics
/// Panics if an accepted query would search without a key, or with a wildcard.
pub fn health_record_query(query: &str) -> bool {
    let searches = health_record::search_keys(&url::parse_query(Some(query)));
    for keys in &searches {
        assert!(!keys.is_empty());
        for value in keys.iter().flat_map(|key| key.value.split('\\')) {
            assert!(!value.trim().is_empty() && !value.contains(['*', '?']));
        }
    }
    !searches.is_empty()
}

/// Reads every part of a STOW-RS request.
pub async fn multipart(request: Request<Vec<Bytes>>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let boundary = content_type.and_then(|value| parse_boundary(value.to_str().ok()?));
    let Some(boundary) = boundary else {
        return false;
    };
    let body = stream::iter(request.into_body().into_iter().map(io::Result::Ok));
    let mut parts = MultipartReader::new(body, boundary);
    let read_all = async {
        while let Some(part) = parts.next_part().await.map_err(io::Error::other)? {
            part.try_collect::<Vec<Bytes>>().await?;
        }
        io::Result::Ok(())
    };
    read_all.await.is_ok()
}
