//! Protobuf conversions for the network path of a request.

use core::net::IpAddr;

use super::{InvalidField, Parsed, copy_bytes, parse_fixed, parse_text, v1};
use crate::origin::{Endpoint, Fingerprint, ON_BEHALF_OF_BYTES_MAX, RELAYS_MAX, Source};

impl From<&Source> for v1::Source {
    fn from(source: &Source) -> Self {
        Self {
            connection: endpoint_message(source.connection),
            client: endpoint_message(source.client),
            relays: source.relays.iter().map(ToString::to_string).collect(),
            application: source.application.to_string(),
        }
    }
}

impl TryFrom<v1::Source> for Source {
    type Error = InvalidField;
    fn try_from(message: v1::Source) -> Parsed<Self> {
        if message.relays.len() > RELAYS_MAX {
            let rule = format!("must contain at most {RELAYS_MAX} names");
            return Err(InvalidField::new("relays", rule));
        }
        if message.application.len() > ON_BEHALF_OF_BYTES_MAX {
            let rule = format!("must be at most {ON_BEHALF_OF_BYTES_MAX} bytes long");
            return Err(InvalidField::new("application", rule));
        }
        let relays = message.relays.iter().map(|name| parse_text("relays", name));
        Ok(Self {
            connection: parse_endpoint(&message.connection.unwrap_or_default())?,
            client: parse_endpoint(&message.client.unwrap_or_default())?,
            relays: relays.collect::<Parsed<_>>()?,
            application: message.application.into(),
        })
    }
}

fn endpoint_message(endpoint: Endpoint) -> Option<v1::Endpoint> {
    let address = match endpoint.address {
        Some(IpAddr::V4(address)) => copy_bytes(&address.octets()),
        Some(IpAddr::V6(address)) => copy_bytes(&address.octets()),
        None => copy_bytes(&[]),
    };
    let certificate = endpoint
        .certificate
        .map(|fingerprint| copy_bytes(&fingerprint.0))
        .unwrap_or_default();
    (endpoint != Endpoint::default()).then_some(v1::Endpoint {
        address,
        certificate,
    })
}

fn parse_endpoint(message: &v1::Endpoint) -> Parsed<Endpoint> {
    let address = match message.address.len() {
        0 => None,
        4 => Some(IpAddr::from(parse_fixed::<4>("address", &message.address)?)),
        _ => Some(IpAddr::from(parse_fixed::<16>(
            "address",
            &message.address,
        )?)),
    };
    let certificate = match message.certificate.len() {
        0 => None,
        _ => Some(Fingerprint(parse_fixed(
            "certificate",
            &message.certificate,
        )?)),
    };
    Ok(Endpoint {
        address,
        certificate,
    })
}
