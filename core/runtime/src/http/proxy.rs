//! Selects the proxy for a request from environment variables.
//!
//! The defaults of `reqwest` are not used. They would send unencrypted loopback requests, which
//! contain secrets, to the proxy, and they interpret the variables differently: for example,
//! `NO_PROXY=*.example.org` would have no effect.

use reqwest::Url;

/// The variables that name a proxy. The first one that contains a proxy URL is used.
const PROXY_VARIABLES: [&str; 6] = [
    "ALL_PROXY",
    "all_proxy",
    "HTTPS_PROXY",
    "https_proxy",
    "HTTP_PROXY",
    "http_proxy",
];
/// SOCKS is not supported. If the selected proxy has one of these schemes, the request is sent
/// directly.
const SOCKS_SCHEMES: [&str; 5] = ["socks", "socks4", "socks4a", "socks5", "socks5h"];

/// Returns the proxy for `url`, or `None` for a direct connection. `variable` looks up an
/// environment variable.
pub(crate) fn select(url: &Url, variable: impl Fn(&str) -> Option<String>) -> Option<Url> {
    if url.scheme() != "https" {
        return None;
    }
    let host = url.host_str()?;
    let exclusions = variable("NO_PROXY")
        .or_else(|| variable("no_proxy"))
        .unwrap_or_default()
        .to_ascii_lowercase();
    if exclusions
        .split(',')
        .any(|pattern| matches_host(pattern, host))
    {
        return None;
    }
    PROXY_VARIABLES
        .into_iter()
        .find_map(|name| parse(&variable(name)?))
        .filter(is_http)
}

fn parse(value: &str) -> Option<Url> {
    let default_scheme = if value.contains("://") { "" } else { "http://" };
    let proxy = Url::parse(&format!("{default_scheme}{value}")).ok()?;
    (is_http(&proxy) || SOCKS_SCHEMES.contains(&proxy.scheme())).then_some(proxy)
}

fn is_http(proxy: &Url) -> bool {
    matches!(proxy.scheme(), "http" | "https")
}

/// Matches a host against one entry of `NO_PROXY`. An entry that starts with `*` or `.` is a
/// suffix, and an entry that ends with one of them is a prefix.
fn matches_host(pattern: &str, host: &str) -> bool {
    if pattern.starts_with(['*', '.']) {
        host.ends_with(pattern.strip_prefix('*').unwrap_or(pattern))
    } else if pattern.ends_with(['*', '.']) {
        host.starts_with(pattern.strip_suffix('*').unwrap_or(pattern))
    } else {
        host == pattern
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_applies_only_to_https_hosts_that_are_not_excluded() {
        let variable = |name: &str| match name {
            "HTTPS_PROXY" => Some(String::new()),
            "http_proxy" => Some("proxy.example:3128".to_owned()),
            "no_proxy" => Some("*.Internal,10.,vault.example".to_owned()),
            _ => None,
        };
        for (url, expected) in [
            ("https://login.example", Some("http://proxy.example:3128/")),
            ("https://vault.example:8200", None),
            ("https://vault.internal", None),
            ("https://10.0.0.1", None),
            ("http://127.0.0.1:8200", None),
        ] {
            let proxy = select(&Url::parse(url).expect("the URL is valid"), variable);
            assert_eq!(proxy.as_ref().map(Url::as_str), expected, "{url}");
        }
    }
}
