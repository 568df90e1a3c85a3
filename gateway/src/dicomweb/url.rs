//! Parses query strings and builds the URLs of DICOMweb resources.

use pacsvault_model::{catalog::CommittedVersion, ids::Uid};

/// Decodes a query string into its parameters, in order.
pub fn parse_query(query: Option<&str>) -> Vec<(String, String)> {
    form_urlencoded::parse(query.unwrap_or_default().as_bytes())
        .into_owned()
        .collect()
}

/// Returns the value of the first parameter called `name`.
pub fn parameter<'a>(query: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let found = query.iter().find(|(key, _)| key == name);
    found.map(|(_, value)| value.as_str())
}

/// Returns the URL of an instance for a client that reaches the gateway at `base`.
pub fn instance_url(base: &str, version: &CommittedVersion) -> String {
    let key = &version.commit.key;
    let part = |uid: Option<&Uid>| uid.map(ToString::to_string).unwrap_or_default();
    format!(
        "{base}/studies/{}/series/{}/instances/{}",
        part(key.study()),
        part(key.series()),
        part(key.instance())
    )
}
