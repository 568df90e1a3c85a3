//! Encodes the [`Actor`] of a call (on whose behalf, and for what purpose, the call is made) as
//! HTTP headers, which `types.proto` documents. The values are percent-encoded.
//!
//! # Invariants
//!
//! A repeated, empty or malformed header is never ignored, because the request could have more
//! permissions without it.

use form_urlencoded::{byte_serialize, parse};
use http::{HeaderMap, HeaderValue};
use pacsvault_ports::{
    peer::{Class, ErrorCode, RequestError},
    trace_context::Actor,
};
use pacsvault_security::http_request::{HeaderError, bearer_token, single_header};

const PRINCIPAL: &str = "pacsvault-principal";
const CLIENT: &str = "pacsvault-for";
const CLIENT_ENDPOINT: &str = "pacsvault-client-endpoint";
const PURPOSE: &str = "pacsvault-purpose";
const RECIPIENT: &str = "pacsvault-recipient";
const ALLOW_STALE: &str = "pacsvault-allow-stale";

/// Adds the nonempty fields of `actor` to the headers of a request.
pub fn write_headers(actor: &Actor, headers: &mut HeaderMap) {
    let principal = actor
        .principal
        .as_ref()
        .map(ToString::to_string)
        .unwrap_or_default();
    if actor.allow_stale {
        headers.insert(ALLOW_STALE, HeaderValue::from_static("true"));
    }
    let client_endpoint = actor.client_endpoint.to_string();
    let fields = [
        (PRINCIPAL, "", &principal),
        (CLIENT, "", &actor.client),
        (CLIENT_ENDPOINT, "", &client_endpoint),
        (PURPOSE, "", &actor.purpose),
        (RECIPIENT, "", &actor.recipient),
        ("authorization", "Bearer ", &actor.token),
    ];
    for (name, scheme, text) in fields.into_iter().filter(|(.., text)| !text.is_empty()) {
        let value: String = [scheme]
            .into_iter()
            .chain(byte_serialize(text.as_bytes()))
            .collect();
        headers.insert(
            name,
            HeaderValue::from_str(&value).expect("a percent-encoded value is a valid header"),
        );
    }
}

/// Reads the actor from the headers of a request.
///
/// # Errors
///
/// Returns `PV-PERMISSION-DENIED` if a header is repeated or malformed, or if this release cannot
/// parse the principal. Ignoring the principal would give the request the permissions of the node
/// that forwarded it.
pub fn read_headers(headers: &HeaderMap) -> Result<Actor, RequestError> {
    let header_text = |name: &str| decode(name, single_header(headers, name));
    let unknown_principal = |error| {
        denied(format!(
            "cannot identify the principal of a forwarded request; this node may need to be \
             upgraded: {error}"
        ))
    };
    let endpoint = |name: &str| {
        header_text(name)?
            .parse()
            .map_err(|error| denied(format!("invalid {name} header: {error}")))
    };
    let principal = Some(header_text(PRINCIPAL)?).filter(|text| !text.is_empty());
    Ok(Actor {
        principal: principal
            .map(|text| text.parse())
            .transpose()
            .map_err(unknown_principal)?,
        client: header_text(CLIENT)?,
        client_endpoint: endpoint(CLIENT_ENDPOINT)?,
        purpose: header_text(PURPOSE)?,
        recipient: header_text(RECIPIENT)?,
        allow_stale: header_text(ALLOW_STALE)? == "true",
        token: decode("authorization", bearer_token(headers))?
            .trim()
            .to_owned(),
    })
}

/// Decodes the value of a header. The result is blank only if the header is absent.
fn decode(name: &str, value: Result<Option<&str>, HeaderError>) -> Result<String, RequestError> {
    let invalid = |error| denied(format!("cannot identify the caller: {error}"));
    let Some(value) = value.map_err(invalid)? else {
        return Ok(String::new());
    };
    // The decoder would stop at `&` or `=`, and it replaces invalid UTF-8.
    match parse(value.as_bytes()).next() {
        Some((text, _))
            if !value.contains(['&', '='])
                && !text.trim().is_empty()
                && !text.contains(char::REPLACEMENT_CHARACTER) =>
        {
            Ok(text.into_owned())
        }
        Some(_) | None => Err(invalid(HeaderError::malformed(
            name,
            "a percent-encoded value that is not empty",
        ))),
    }
}

fn denied(message: String) -> RequestError {
    RequestError::new(Class::Reject, ErrorCode::PermissionDenied, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actor_survives_encoding() {
        let actor = Actor {
            client: "ae/CT 1&a=b+%".to_owned(),
            token: "ey.a.b".to_owned(),
            allow_stale: true,
            ..Actor::default()
        };
        let mut headers = HeaderMap::new();
        write_headers(&actor, &mut headers);
        assert_eq!(read_headers(&headers).expect("valid headers"), actor);
    }

    /// A client makes an identity header unreadable or adds a second one, so that the request runs
    /// with the permissions of the certificate alone.
    #[test]
    fn ambiguous_actor_header_is_rejected() {
        for pairs in [
            &[(CLIENT, "ae/CT1"), (CLIENT, "ae/CT2")][..],
            &[(CLIENT, "")],
            &[(CLIENT, "=ae/CT1")],
            &[(CLIENT, "ae/CT1&2")],
            &[(CLIENT, "ae/%FF")],
            &[("authorization", "Bearer a"), ("authorization", "Bearer b")],
            &[("authorization", "Basic a")],
            &[("authorization", "Bearer %20")],
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in pairs {
                headers.append(*name, HeaderValue::from_static(value));
            }
            assert!(read_headers(&headers).is_err(), "{pairs:?}");
        }
    }
}
