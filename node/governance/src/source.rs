//! Determines the network path of a request, which its audit records contain.
//!
//! # Invariants
//!
//! - A client cannot choose the connection in its records, and cannot name relays.
//! - A proposal that a node submits for another principal always names that node. The receiver adds
//!   the name from the certificate of the connection.

use pacsvault_model::origin::{Origin, Principal, Source};
use pacsvault_ports::trace_context::current_connection;

use crate::context::RequestContext;

/// Returns the source of the request that `context` describes.
pub fn of(context: &RequestContext<'_>) -> Source {
    let mut source = Source {
        client: context
            .actor
            .as_ref()
            .map(|actor| actor.client_endpoint)
            .unwrap_or_default(),
        ..Source::default()
    };
    add_caller(context, &context.requester.principal, &mut source);
    source
}

/// Sets the source in the origin of a proposal that this node has received.
pub fn stamp(context: &RequestContext<'_>, origin: &mut Origin) {
    let is_forwarded = matches!(context.caller, Principal::Node(_)) && context.actor.is_none();
    if is_forwarded {
        add_caller(context, &origin.principal, &mut origin.source);
    } else {
        origin.source = of(context);
    }
}

/// Adds what this node knows first-hand about a request that names `principal`.
fn add_caller(context: &RequestContext<'_>, principal: &Principal, source: &mut Source) {
    let is_for_thin_client = context.requester.principal != context.caller;
    match &context.caller {
        // This node's coordinator makes the call while it serves the client's own connection.
        Principal::Node(node) if is_for_thin_client && *node == context.node.parts.name => {
            source.connection = current_connection().unwrap_or_default();
        }
        Principal::Node(node) if context.caller != *principal => source.add_relay(node),
        _ => source.connection = current_connection().unwrap_or_default(),
    }
}
