//! Rate limiting for background transfers.

use pacsvault_ports::{BoxFuture, peer::RequestError};

/// A rate limiter, called with the number of bytes about to be transferred. Its future resolves
/// when the transfer may proceed, or with an error to abort the transfer.
pub type Throttle<'a> =
    &'a (dyn Fn(u64) -> BoxFuture<'static, Result<(), RequestError>> + Send + Sync);

/// A [`Throttle`] that never delays a transfer.
pub fn unthrottled(_bytes: u64) -> BoxFuture<'static, Result<(), RequestError>> {
    Box::pin(async { Ok(()) })
}
