//! The registry of the gateways that the cluster expects to be running.
//!
//! Heartbeats are kept only in memory. The registry lets the cluster report a gateway that has
//! disappeared, even after every node has restarted.
//!
//! # Invariants
//!
//! - A registration never expires. It ends with a graceful shutdown or an operator's command.
//! - The last gateway of a site remains registered after its shutdown, until any gateway registers
//!   in that site. A restart that fails is therefore reported.
//! - The number of registrations is limited, both in total and for each certificate.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{
        Error, Outcome, View,
        gateways::{GATEWAYS_MAX, GATEWAYS_PER_CERTIFICATE_MAX, GatewayName},
    },
    ids::SiteName,
    origin::Principal,
    wire::{encode_framed, parse_text, v1},
};

use crate::{
    audit::AuditEvent,
    context::{CommandError, not_allowed},
    tables::{Table, read_message, scan_messages, scan_prefix},
    txn::Txn,
};

/// Returns all registrations.
pub fn all(view: &dyn View) -> Result<BTreeMap<GatewayName, v1::GatewayRegistration>, Error> {
    scan_messages::<v1::GatewayRegistration>(view, Table::Gateway.key(&[]), GATEWAYS_MAX)?
        .into_iter()
        .map(|registration| Ok((parse_text("name", &registration.name)?, registration)))
        .collect()
}

/// Returns whether a gateway is registered under this certificate name.
pub fn is_registered(view: &dyn View, certificate: &str) -> Result<bool, Error> {
    let prefix = Table::Gateway.key(&[certificate.as_bytes(), b"@"]);
    Ok(!scan_prefix(view, prefix, 1)?.is_empty())
}

/// Returns the registration of one gateway, unless that gateway has shut down.
pub fn running(
    view: &dyn View,
    name: &GatewayName,
) -> Result<Option<v1::GatewayRegistration>, Error> {
    if view.get(&stopped_key(name))?.is_some() {
        return Ok(None);
    }
    read_message(view, &row_key(name))
}

pub(crate) fn register(
    txn: &mut Txn<'_, '_>,
    name: &GatewayName,
    site: Option<&SiteName>,
) -> Result<Outcome, CommandError> {
    let registry = all(txn.overlay)?;
    if !name.fits_among(registry.keys()) {
        let reason = format!(
            "cannot register gateway {name}: the limit is {GATEWAYS_MAX} gateways, and \
             {GATEWAYS_PER_CERTIFICATE_MAX} for each certificate; remove those that no longer exist \
             with `pacsvault gateway forget`"
        );
        return Err(not_allowed(reason).into());
    }
    let registration = v1::GatewayRegistration {
        name: name.to_string(),
        site: site.map(ToString::to_string).unwrap_or_default(),
    };
    for (other, entry) in &registry {
        let is_replaced = other == name || entry.site == registration.site;
        if is_replaced && running(txn.overlay, other)?.is_none() {
            remove(txn, other);
        }
    }
    txn.overlay.put(row_key(name), encode_framed(&registration));
    Ok(Outcome::Done)
}

/// Applies an operator's command or, if a node is the origin, the shutdown of a gateway.
pub(crate) fn forget(txn: &mut Txn<'_, '_>, name: &GatewayName) -> Result<Outcome, CommandError> {
    let mut others = all(txn.overlay)?;
    let Some(registration) = others.remove(name) else {
        return Ok(Outcome::Done);
    };
    // A shutdown is not audited, because a gateway could grow the audit log by repeating it.
    if !matches!(txn.context.origin.principal, Principal::Node(_)) {
        remove(txn, name);
        txn.record(AuditEvent::new("forget-gateway", None, name.to_string()));
    } else if others.values().any(|other| other.site == registration.site) {
        remove(txn, name);
    } else {
        txn.overlay.put(stopped_key(name), Vec::new());
    }
    Ok(Outcome::Done)
}

fn remove(txn: &mut Txn<'_, '_>, name: &GatewayName) {
    txn.overlay.delete(row_key(name));
    txn.overlay.delete(stopped_key(name));
}

fn stopped_key(name: &GatewayName) -> Vec<u8> {
    Table::StoppedGateway.key(&[name.to_string().as_bytes()])
}

fn row_key(name: &GatewayName) -> Vec<u8> {
    Table::Gateway.key(&[name.to_string().as_bytes()])
}
