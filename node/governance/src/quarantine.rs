//! Restricts which clients learn the study or bucket of a quarantined stripe. Any role in any tenant
//! can read the repair status, but only the operators of a tenant see the names of its data.

use pacsvault_authz::{GrantScope, Permission};
use pacsvault_model::origin::Principal;
use pacsvault_ports::peer::Reply;

use crate::context::RequestContext;

/// Removes the scopes that the requester may not see from a response to `Admin.Health`. A node
/// receives all of them, because it forwards the requests of its own clients to the leader.
pub fn hide_scopes(context: &RequestContext<'_>, mut reply: Reply) -> Reply {
    if let Reply::Health(health) = &mut reply
        && !matches!(context.caller, Principal::Node(_))
    {
        for stripe in &mut health.quarantined {
            stripe.scope = stripe.scope.take().filter(|scope| {
                context.is_allowed(Permission::OPERATE, GrantScope::Tenant(&scope.tenant))
            });
        }
    }
    reply
}
