//! What clients accept: read as it is meant, for many write it wrongly.

use axum::http::{HeaderMap, header};

/// One entry of a list of media types.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Media {
    /// Such as `multipart/related`, in small letters.
    pub kind: String,
    /// Type of the parts, when it is multipart.
    pub part: Option<String>,
    /// Transfer syntax; `*` for any.
    pub syntax: Option<String>,
    quality: f32,
}

impl Media {
    fn read(text: &str) -> Option<Self> {
        let mut parts = split(text, ';').into_iter();
        let kind = parts.next()?.trim().trim_matches('"').to_ascii_lowercase();
        if kind.is_empty() {
            return None;
        }
        let mut media = Self { kind, quality: 1.0, ..Self::default() };
        for part in parts {
            let Some((name, value)) = part.split_once('=') else { continue };
            let value = value.trim().trim_matches(['"', '\'']).to_owned();
            match name.trim().to_ascii_lowercase().as_str() {
                "type" => media.part = Some(value.to_ascii_lowercase()),
                "transfer-syntax" => media.syntax = Some(value),
                "q" => media.quality = value.parse().unwrap_or(1.0),
                _ => {}
            }
        }
        Some(media)
    }

    /// Type of the single parts, or of the whole.
    pub fn content(&self) -> &str {
        match (&self.part, self.kind.as_str()) {
            (Some(part), _) => part,
            (None, "multipart/related") => "*/*",
            (None, kind) => kind,
        }
    }

    /// Whether parts of this type will do.
    pub fn takes(&self, kind: &str) -> bool {
        let content = self.content();
        let family = content.strip_suffix("/*");
        content == "*/*" || content == "*" || content == kind || family.is_some_and(|family| kind.starts_with(family))
    }

    /// Whether the answer has several parts.
    pub fn is_multipart(&self) -> bool {
        self.kind.starts_with("multipart/") || self.kind == "*/*"
    }
}

/// Parts between `mark`s that stand outside of quotes.
fn split(text: &str, mark: char) -> Vec<String> {
    let (mut parts, mut quoted) = (vec![String::new()], false);
    for c in text.chars() {
        quoted ^= c == '"';
        match parts.last_mut() {
            Some(part) if c != mark || quoted => part.push(c),
            _ => parts.push(String::new()),
        }
    }
    parts
}

/// What the client accepts, best first: by the parameter `accept` of its address, else by its header. Everything, when it says nothing.
pub fn accepted(headers: &HeaderMap, query: &[(String, String)]) -> Vec<Media> {
    let asked = query.iter().find(|(name, _)| name == "accept").map(|(_, value)| value.clone());
    let header =
        headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok()).collect::<Vec<_>>().join(",");
    let text = asked.unwrap_or(header);
    let mut all: Vec<Media> = split(&text, ',').iter().filter_map(|one| Media::read(one)).collect();
    if all.is_empty() {
        all.push(Media { kind: "*/*".to_owned(), quality: 1.0, ..Media::default() });
    }
    // The order counts among equals.
    all.sort_by(|a, b| b.quality.total_cmp(&a.quality));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Vec<Media> {
        let headers = HeaderMap::from_iter([(header::ACCEPT, text.parse().expect("a value"))]);
        accepted(&headers, &[])
    }

    #[test]
    fn lists_of_all_kinds_of_clients_are_understood() {
        let ohif = read("multipart/related; type=application/octet-stream; transfer-syntax=*");
        assert_eq!((ohif[0].content(), ohif[0].syntax.as_deref()), ("application/octet-stream", Some("*")));
        let two =
            read("multipart/related; type=\"image/jpeg\"; q=0.5, multipart/related; type=\"application/octet-stream\"");
        assert_eq!(two[0].content(), "application/octet-stream");
        assert!(read("*/*")[0].takes("image/jpeg") && read("*/*")[0].is_multipart());
        assert!(read("multipart/related;type=\"*/*\"")[0].takes("application/dicom"));
        assert!(read("image/*")[0].takes("image/jpeg") && !read("image/*")[0].takes("application/dicom"));
        assert!(accepted(&HeaderMap::new(), &[])[0].takes("application/dicom"));
        let query = [("accept".to_owned(), "application/dicom+json".to_owned())];
        assert_eq!(accepted(&HeaderMap::new(), &query)[0].kind, "application/dicom+json");
    }
}
