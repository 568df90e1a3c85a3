//! Encodes the [`Actor`] of a call (on whose behalf, and for what purpose, the call is made) as
//! HTTP headers, which `types.proto` documents. The values are percent-encoded.
//!
//! # Invariants
//!
//! An invalid principal is never ignored, because the request could have more permissions without
//! it.

use form_urlencoded::{byte_serialize, parse};
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use pacsvault_ports::{
    peer::{Class, ErrorCode, RequestError},
    trace_context::Actor,
};

const PRINCIPAL: &str = "pacsvault-principal";
const CLIENT: &str = "pacsvault-for";
const PURPOSE: &str = "pacsvault-purpose";
const RECIPIENT: &str = "pacsvault-recipient";

/// Adds the nonempty fields of `actor` to the headers of a request.
pub fn write_headers(actor: &Actor, headers: &mut HeaderMap) {
    let principal = actor
        .principal
        .as_ref()
        .map(ToString::to_string)
        .unwrap_or_default();
    let fields = [
        (PRINCIPAL, "", &principal),
        (CLIENT, "", &actor.client),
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
/// Returns `PV-PERMISSION-DENIED` if this release cannot parse the principal. Ignoring the
/// principal would give the request the permissions of the node that forwarded it.
pub fn read_headers(headers: &HeaderMap) -> Result<Actor, RequestError> {
    let header_text = |name: &str| {
        let decoded = headers
            .get(name)
            .and_then(|value| parse(value.as_bytes()).next());
        decoded
            .map(|(text, _)| text.into_owned())
            .unwrap_or_default()
    };
    let unknown_principal = |error| {
        let text = format!(
            "cannot identify the principal of a forwarded request; this node may need to be \
             upgraded: {error}"
        );
        RequestError::new(Class::Reject, ErrorCode::PermissionDenied, text)
    };
    Ok(Actor {
        principal: headers
            .get(PRINCIPAL)
            .map(|_| header_text(PRINCIPAL).parse())
            .transpose()
            .map_err(unknown_principal)?,
        client: header_text(CLIENT),
        purpose: header_text(PURPOSE),
        recipient: header_text(RECIPIENT),
        token: header_text(AUTHORIZATION.as_str())
            .split_whitespace()
            .last()
            .unwrap_or_default()
            .to_owned(),
    })
}
