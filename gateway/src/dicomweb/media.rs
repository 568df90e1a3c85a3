//! Parses `Accept` headers. The parser is lenient, because many clients send malformed values.
//! This module also builds the media types of responses.

use axum::http::{HeaderMap, header};
use pacsvault_model::ids::Uid;

pub const DICOM_JSON: &str = "application/dicom+json";

/// One media range of an `Accept` header.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MediaRange {
    /// The media type in lowercase, such as `multipart/related`.
    pub media_type: String,
    /// The `type` parameter, which gives the media type of the parts of a multipart response.
    pub part_type: Option<String>,
    /// The `transfer-syntax` parameter. `*` accepts any transfer syntax.
    pub transfer_syntax: Option<String>,
    quality: f32,
}

impl MediaRange {
    /// Returns the range that consists of `media_type` without parameters.
    pub fn of(media_type: &str) -> Self {
        Self {
            media_type: media_type.to_owned(),
            quality: 1.0,
            ..Self::default()
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let mut parts = split_unquoted(text, ';').into_iter();
        let media_type = parts.next()?.trim().trim_matches('"').to_ascii_lowercase();
        if media_type.is_empty() {
            return None;
        }
        let mut media = Self::of(&media_type);
        for part in parts {
            let Some((name, value)) = part.split_once('=') else {
                continue;
            };
            let value = value.trim().trim_matches(['"', '\'']).to_owned();
            match name.trim().to_ascii_lowercase().as_str() {
                "type" => media.part_type = Some(value.to_ascii_lowercase()),
                "transfer-syntax" => media.transfer_syntax = Some(value),
                "q" => media.quality = value.parse().unwrap_or(1.0),
                _ => {}
            }
        }
        Some(media)
    }

    /// Returns the media type of the requested content. For a multipart range, this is the media
    /// type of its parts.
    pub fn content_type(&self) -> &str {
        match (&self.part_type, self.media_type.as_str()) {
            (Some(part), _) => part,
            (None, "multipart/related" | "multipart/*") => "*/*",
            (None, media_type) => media_type,
        }
    }

    /// Returns whether this range accepts content of `media_type`.
    pub fn accepts(&self, media_type: &str) -> bool {
        let content = self.content_type();
        let family = content
            .strip_suffix('*')
            .filter(|family| family.ends_with('/'));
        let is_match = content == "*/*"
            || content == "*"
            || content == media_type
            || family.is_some_and(|family| media_type.starts_with(family));
        is_match && self.quality > 0.0
    }

    /// Returns whether this range names `syntax`, `*` or no transfer syntax.
    pub fn accepts_syntax(&self, syntax: &str) -> bool {
        let requested = self.transfer_syntax.as_deref();
        requested.is_none_or(|requested| requested == "*" || requested == syntax)
    }

    /// Returns whether this range accepts a multipart response.
    pub fn is_multipart(&self) -> bool {
        self.requires_multipart() || self.media_type == "*/*"
    }

    /// Returns whether this range accepts only a multipart response.
    pub fn requires_multipart(&self) -> bool {
        self.media_type.starts_with("multipart/")
    }
}

/// Splits `text` at each `separator` that is outside double quotes.
fn split_unquoted(text: &str, separator: char) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut in_quotes = false;
    for c in text.chars() {
        in_quotes ^= c == '"';
        match parts.last_mut() {
            Some(part) if c != separator || in_quotes => part.push(c),
            _ => parts.push(String::new()),
        }
    }
    parts
}

/// Returns the media ranges that the client accepts, most preferred first. The `accept` query
/// parameter overrides the `Accept` header. The result is never empty: it is `*/*` if the client
/// specifies nothing.
pub fn accepted_media(headers: &HeaderMap, query: &[(String, String)]) -> Vec<MediaRange> {
    let from_query = query
        .iter()
        .find(|(name, _)| name == "accept")
        .map(|(_, value)| value.clone());
    let from_header = headers
        .get_all(header::ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .collect::<Vec<_>>()
        .join(",");
    let text = from_query.unwrap_or(from_header);
    let mut ranges: Vec<MediaRange> = split_unquoted(&text, ',')
        .iter()
        .filter_map(|range| MediaRange::parse(range))
        .collect();
    if ranges.is_empty() {
        ranges.push(MediaRange::of("*/*"));
    }
    // The sort is stable, so ranges of equal quality keep the client's order.
    ranges.sort_by(|a, b| b.quality.total_cmp(&a.quality));
    ranges
}

/// Adds the `transfer-syntax` parameter to `media_type`, unless `transfer_syntax` is not a UID. The
/// sender of an instance chooses that value, and could otherwise add a header or a second media
/// type to a response.
pub fn with_transfer_syntax(media_type: &str, transfer_syntax: &str) -> String {
    match transfer_syntax.parse::<Uid>() {
        Ok(uid) => format!("{media_type}; transfer-syntax={uid}"),
        Err(_) => media_type.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_accept(text: &str) -> Vec<MediaRange> {
        let headers = HeaderMap::from_iter([(header::ACCEPT, text.parse().expect("a value"))]);
        accepted_media(&headers, &[])
    }

    #[test]
    fn unquoted_parameters_are_parsed() {
        let ohif =
            parse_accept("multipart/related; type=application/octet-stream; transfer-syntax=*");
        assert_eq!(
            (ohif[0].content_type(), ohif[0].transfer_syntax.as_deref()),
            ("application/octet-stream", Some("*"))
        );
    }

    #[test]
    fn ranges_are_sorted_by_quality() {
        let ranges = parse_accept(
            "multipart/related; type=\"image/jpeg\"; q=0.5, multipart/related; \
             type=\"application/octet-stream\"",
        );
        assert_eq!(ranges[0].content_type(), "application/octet-stream");
    }

    #[test]
    fn wildcards_accept_matching_types() {
        assert!(
            parse_accept("*/*")[0].accepts("image/jpeg") && parse_accept("*/*")[0].is_multipart()
        );
        assert!(parse_accept("multipart/related;type=\"*/*\"")[0].accepts("application/dicom"));
        assert!(
            parse_accept("image/*")[0].accepts("image/jpeg")
                && !parse_accept("image/*")[0].accepts("application/dicom")
        );
    }

    #[test]
    fn missing_accept_header_accepts_any_type() {
        assert!(accepted_media(&HeaderMap::new(), &[])[0].accepts("application/dicom"));
    }

    #[test]
    fn accept_query_parameter_is_used() {
        let query = [("accept".to_owned(), "application/dicom+json".to_owned())];
        assert_eq!(
            accepted_media(&HeaderMap::new(), &query)[0].media_type,
            "application/dicom+json"
        );
    }

    #[test]
    fn stored_transfer_syntax_cannot_change_the_response_headers() {
        assert_eq!(
            with_transfer_syntax("application/dicom", "1.2.840.10008.1.2"),
            "application/dicom; transfer-syntax=1.2.840.10008.1.2"
        );
        for stored in ["", "1.2, text/html", "1.2\r\nContent-Location: /other"] {
            assert_eq!(
                with_transfer_syntax("application/dicom", stored),
                "application/dicom"
            );
        }
    }
}
