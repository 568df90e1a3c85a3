//! Host name resolution that keeps the last known addresses during a DNS outage.
//!
//! A failover needs new connections, and the failure that causes it often affects DNS too. Each
//! process therefore remembers the addresses of the names that it uses, and refreshes them in the
//! background. This is similar to serving stale data in a resolver (RFC 8767).
//!
//! # Invariants
//!
//! - Only a successful lookup replaces known addresses. A cluster's DNS server that has lost its
//!   data reports that names do not exist, so that answer is treated like any other failure.
//! - Every new connection starts a lookup or joins one, so the cache does not delay a change.
//! - Lookups never occupy the threads of a Tokio runtime, which disk I/O needs.

mod cache;
#[cfg(test)]
mod tests;

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
    pin::pin,
    sync::{Arc, LazyLock},
    time::Duration,
};

use tokio::net::TcpStream;

use crate::dns::cache::{Cache, Lookup};

/// How long [`connect_tcp`] uses an address that DNS no longer confirms. The address could be
/// assigned to another host, and the caller may be unable to detect that.
const UNAUTHENTICATED_AGE_MAX: Duration = Duration::from_secs(3_600);

static CACHE: LazyLock<Arc<Cache>> =
    LazyLock::new(|| Cache::new(|name| Ok(name.to_socket_addrs()?.collect())));

/// Starts to track `name` (`HOST:PORT`), so that the first connection to it does not depend on DNS.
/// Does not block.
pub fn prefetch(name: &str) {
    if name.parse::<SocketAddr>().is_err() {
        CACHE.prefetch(name);
    }
}

/// Returns the addresses of `name` (`HOST:PORT`), or its last known addresses if DNS does not
/// provide them promptly. The caller must authenticate the server.
///
/// # Errors
///
/// Fails if the lookup fails and no address is known.
pub async fn resolve(name: &str) -> io::Result<Vec<SocketAddr>> {
    resolve_recent(name, Duration::MAX).await
}

/// Opens a TCP connection to `name` (`HOST:PORT`). If DNS does not provide its addresses promptly,
/// uses addresses that were confirmed within the last hour.
///
/// # Errors
///
/// Fails if there is no such address, or if none accepts the connection.
pub async fn connect_tcp(name: &str) -> io::Result<TcpStream> {
    let addresses = resolve_recent(name, UNAUTHENTICATED_AGE_MAX).await?;
    TcpStream::connect(addresses.as_slice()).await
}

/// Calls `connect` with the last known addresses of `name` (`HOST:PORT`) without waiting for DNS. If
/// DNS returns other addresses before that attempt succeeds, cancels it and calls `connect` with
/// those. `connect` must authenticate the server.
///
/// # Errors
///
/// The outer error means that the lookup failed and no address is known. The inner error is that of
/// the last attempt.
pub async fn connect_with<T, E, F: Future<Output = Result<T, E>>>(
    name: &str,
    connect: impl Fn(Vec<SocketAddr>) -> F,
) -> io::Result<Result<T, E>> {
    match name.parse() {
        Ok(address) => Ok(connect(vec![address]).await),
        Err(_) => connect_during(CACHE.look_up(name, Duration::MAX), connect).await,
    }
}

async fn resolve_recent(name: &str, age_max: Duration) -> io::Result<Vec<SocketAddr>> {
    match name.parse() {
        Ok(address) => Ok(vec![address]),
        Err(_) => CACHE.look_up(name, age_max).addresses().await,
    }
}

async fn connect_during<T, E, F: Future<Output = Result<T, E>>>(
    lookup: Lookup,
    connect: impl Fn(Vec<SocketAddr>) -> F,
) -> io::Result<Result<T, E>> {
    let Some(known) = lookup.known.clone() else {
        let addresses = lookup.addresses().await?;
        return Ok(connect(addresses).await);
    };
    let has_new_address =
        |addresses: &[SocketAddr]| addresses.iter().any(|address| !known.contains(address));
    let current = {
        let mut attempt = pin!(connect(known.clone()));
        tokio::select! {
            result = &mut attempt => {
                if result.is_ok() {
                    return Ok(result);
                }
                let current = lookup.addresses().await?;
                if !has_new_address(&current) {
                    return Ok(result);
                }
                current
            }
            answer = lookup.answer() => match answer {
                Ok(current) if has_new_address(&current) => current,
                Ok(_) | Err(_) => return Ok(attempt.await),
            },
        }
    };
    Ok(connect(current).await)
}
