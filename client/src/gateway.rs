//! Support for applications that act as a gateway.
//!
//! An application that runs a [`GatewayMonitor`] appears in `pacsvault health`, is reported when it
//! disappears, and is considered by `pacsvault security key retire`.

use std::sync::Arc;

pub use pacsvault_health::gateway::{GatewayMonitor, Readiness, Task};
use pacsvault_health::{
    ProbeOptions, Prober,
    gateway::{GatewayOptions, LocalState},
};
use pacsvault_ports::{
    peer::{Class, ErrorCode, RequestError, Warning},
    task,
};
use pacsvault_security::{Expiry, expiry};

use crate::client::Client;

/// Creates the monitor for a client in [`Mode::Direct`](crate::Mode::Direct), and starts its probes.
/// Run [`GatewayMonitor::run`] as a task, and call [`GatewayMonitor::deregister`] before exiting.
///
/// `instance` distinguishes this process from others with the same certificate, and should stay the
/// same across a restart. `warnings` returns the application's own problems, and must not block.
pub fn monitor(
    client: &Client,
    instance: String,
    warnings: impl Fn() -> Vec<Warning> + Send + Sync + 'static,
) -> Arc<GatewayMonitor> {
    let env = client.env().clone();
    let coordinator = client.coordinator().clone();
    let prober = Prober::new(env.clone(), client.peer().clone(), ProbeOptions::default());
    env.spawn(task::service(
        "network probes",
        prober.clone().run(Arc::new(coordinator.clone())),
    ));
    let connection = client.connection.clone();
    let local_state = move || {
        let credentials = connection.credential_store.current();
        let mut warnings = warnings();
        warnings.extend(expiry::warnings(&credentials, connection.env.wall()));
        warnings.extend(connection.credential_store.reload_warning());
        LocalState {
            certificate_expiry: Expiry::of_chain(credentials.chain()).map(|expiry| expiry.at),
            warnings,
        }
    };
    GatewayMonitor::new(GatewayOptions {
        instance,
        site: client.config().site.clone(),
        env,
        peer: client.peer().clone(),
        coordinator,
        prober,
        seeds: client.seeds(),
        local_state: Box::new(local_state),
    })
}

/// Returns `error` as it applies to a client of the gateway.
///
/// A problem with the gateway's own keys or certificate is permanent for the gateway. Its client has
/// made no mistake, and must keep its data and try again.
pub fn for_client(error: RequestError) -> RequestError {
    let is_gateway_problem = matches!(
        error.code,
        ErrorCode::KeysUnavailable | ErrorCode::UntrustedCertificate
    );
    if error.class == Class::Reject && is_gateway_problem {
        return RequestError {
            class: Class::Retry,
            ..error
        };
    }
    error
}
