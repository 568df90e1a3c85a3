//! Starts the routes and the metrics endpoint.

use std::{
    fs::{DirBuilder, File, TryLockError},
    os::unix::fs::DirBuilderExt,
    path::Path,
    time::Duration,
};

use futures::future::{try_join_all, try_join3};
use pacsvault_client::Client;
use pacsvault_runtime::{
    files::{FileLock, sync_parent_dir},
    wall_now,
};

use crate::{Config, Error, State, metrics, route::Route};

const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the routes for the tenant of `client`. Failures of the cluster and of destinations are
/// logged and retried. The future blocks its thread briefly for each change to the state.
///
/// # Errors
/// Returns only if a destination is misconfigured, or if the state directory or the address of the
/// metrics endpoint cannot be used.
///
/// # Cancellation safety
/// The future can be dropped, or the process killed, at any time. The next run repeats the attempts
/// that were in progress.
pub async fn run(client: &Client, config: &Config) -> Result<(), Error> {
    let _lock = lock_state_dir(&config.state_dir)?;
    let state = State::open_or_create(&config.state_dir)?;
    let mut routes = Vec::new();
    for route in &config.routes {
        routes.push(Route::new(client, &state, route)?);
    }
    let names = config.route_names();
    for route in state.routes_with_deliveries()? {
        if !names.contains(&route) {
            tracing::warn!(
                route,
                "a route that is no longer configured has queued events; restore the route, or \
                 run `pacsvault exchange forward discard`"
            );
        }
    }
    let forwarding = try_join_all(routes.iter().map(Route::run));
    try_join3(
        metrics::serve(config),
        expire_sent_instances(&state),
        forwarding,
    )
    .await
    .map(drop)
}

fn lock_state_dir(dir: &Path) -> Result<FileLock, Error> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    let file = created
        .and_then(|()| sync_parent_dir(dir))
        .and_then(|()| File::create(dir.join("lock")))
        .map_err(|error| Error::file("write to", dir, error))?;
    FileLock::try_acquire(file).map_err(|error| match error {
        TryLockError::WouldBlock => Error::AlreadyRunning(dir.to_owned()),
        TryLockError::Error(error) => Error::file("lock", dir, error),
    })
}

async fn expire_sent_instances(state: &State) -> Result<(), Error> {
    loop {
        state.expire_sent(wall_now())?;
        tokio::time::sleep(EXPIRY_INTERVAL).await;
    }
}
