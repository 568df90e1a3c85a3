//! Checks that a link carries large messages. A status request is not sufficient, because a link
//! with a wrong MTU delivers small packets and drops all others.

use std::time::Duration;

use bytes::Bytes;
use pacsvault_model::wire::v1;

use super::{
    error::RequestError,
    messages::Target,
    service::{Peer, PeerExt},
};

/// The payload in each direction. It fills several packets even with jumbo frames.
static PAYLOAD: [u8; 64 << 10] = [0; 64 << 10];

/// Exchanges a large message with `target` on the connections that carry shards.
///
/// # Errors
/// Fails if the exchange does not complete. An error that the node returns, such as a denial or
/// `PV-OVERLOADED`, is not a failure of the link.
pub async fn probe_link(
    peer: &dyn Peer,
    target: &Target,
    idle_timeout: Duration,
) -> Result<(), RequestError> {
    let request = v1::ProbeLinkRequest {
        response_bytes: PAYLOAD.len() as u64,
        payload: Bytes::from_static(&PAYLOAD),
    };
    match peer.invoke(target, request, idle_timeout).await {
        Err(error) if error.is_connection_failure() => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}
