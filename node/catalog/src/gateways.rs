//! The registry of the gateways that the cluster expects to be running.
//!
//! Heartbeats are kept only in memory. The registry lets the cluster report a gateway that has
//! disappeared, even after every node has restarted.
//!
//! # Invariants
//!
//! - A registration never expires. It ends with a graceful shutdown or an operator's command.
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
    tables::{Table, read_message, scan_messages},
    txn::Txn,
};

/// Returns all registrations.
pub fn all(view: &dyn View) -> Result<BTreeMap<GatewayName, v1::GatewayRegistration>, Error> {
    scan_messages::<v1::GatewayRegistration>(view, Table::Gateway.key(&[]), GATEWAYS_MAX)?
        .into_iter()
        .map(|registration| Ok((parse_text("name", &registration.name)?, registration)))
        .collect()
}

/// Returns the registration of one gateway.
pub fn get(view: &dyn View, name: &GatewayName) -> Result<Option<v1::GatewayRegistration>, Error> {
    read_message(view, &row_key(name))
}

pub(crate) fn register(
    txn: &mut Txn<'_, '_>,
    name: &GatewayName,
    site: Option<&SiteName>,
) -> Result<Outcome, CommandError> {
    if !name.fits_among(all(txn.overlay)?.keys()) {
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
    txn.overlay.put(row_key(name), encode_framed(&registration));
    Ok(Outcome::Done)
}

pub(crate) fn forget(txn: &mut Txn<'_, '_>, name: &GatewayName) -> Result<Outcome, CommandError> {
    if get(txn.overlay, name)?.is_none() {
        return Ok(Outcome::Done);
    }
    txn.overlay.delete(row_key(name));
    // A shutdown is not audited, because a gateway could grow the audit log by repeating it.
    if !matches!(txn.context.origin.principal, Principal::Node(_)) {
        txn.record(AuditEvent::new("forget-gateway", None, name.to_string()));
    }
    Ok(Outcome::Done)
}

fn row_key(name: &GatewayName) -> Vec<u8> {
    Table::Gateway.key(&[name.to_string().as_bytes()])
}
