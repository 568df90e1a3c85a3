//! Rate limiting for background transfers.

use pacsvault_ports::{BoxFuture, peer::RequestError};

/// Asked before so many bytes go on their way; returns when they may, or with the reason to give up.
pub type Pace<'a> = &'a (dyn Fn(u64) -> BoxFuture<'static, Result<(), RequestError>> + Send + Sync);

/// The pace of one that waits for nobody.
pub fn at_once(_bytes: u64) -> BoxFuture<'static, Result<(), RequestError>> {
    Box::pin(async { Ok(()) })
}
