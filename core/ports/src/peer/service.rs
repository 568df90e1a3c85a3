//! The traits through which requests are sent and handled.

use std::{sync::Arc, time::Duration};

use pacsvault_model::{
    catalog::erasure::ErasurePoint,
    codes::{Class, ErrorCode},
    ids::{Digest, LogIndex, Tenant},
    origin::Principal,
};

use super::{
    error::RequestError,
    messages::{Find, FindPage, Target},
    rpc::{Call, Reply, Request},
};
use crate::{BoxFuture, links::Links};

/// The longest duration of a call that keeps making progress. It allows for the 256 MiB that a
/// coordinator can have in flight at 4 Mbit/s.
pub const CALL_DURATION_MAX: Duration = Duration::from_secs(600);

/// Extracts the reply to a call of type `C`.
///
/// # Errors
/// Fails if `reply` belongs to a different RPC, which indicates a bug in the server. Unless
/// `is_read_only` is true, the request may have taken effect, so the error has the class `Unknown`.
pub fn extract_reply<C: Call>(reply: Reply, is_read_only: bool) -> Result<C::Reply, RequestError> {
    C::reply(reply).ok_or_else(|| {
        let class = if is_read_only {
            Class::Bug
        } else {
            Class::Unknown
        };
        RequestError::new(
            class,
            ErrorCode::Internal,
            "internal error: the response type does not match the request",
        )
    })
}

/// Sends requests to nodes.
pub trait Peer: Send + Sync + 'static {
    /// Sends `request` to `target` and waits for the reply.
    ///
    /// The call fails if no data moves for `idle_timeout`, or if the node takes that long to handle
    /// the request after it has arrived completely. The time in which the request or the reply is
    /// being transferred does not count, up to [`CALL_DURATION_MAX`]. A caller that needs a bound on
    /// the total duration must use [`crate::env::timeout`].
    fn call(
        &self,
        target: &Target,
        request: Request,
        idle_timeout: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>>;

    /// Returns the estimates of the links that this peer uses. By default they are not shared, so a
    /// caller keeps the result.
    fn links(&self) -> Arc<Links> {
        Arc::default()
    }
}

/// Adds typed calls to every [`Peer`].
pub trait PeerExt: Peer {
    /// Sends `call` to `target` and waits for its typed reply. See [`Peer::call`].
    fn invoke<C: Call>(
        &self,
        target: &Target,
        call: C,
        idle_timeout: Duration,
    ) -> impl Future<Output = Result<C::Reply, RequestError>> + Send + 'static {
        let request = call.request();
        let is_read_only = request.is_read_only();
        let response = self.call(target, request, idle_timeout);
        async move { extract_reply::<C>(response.await?, is_read_only) }
    }
}

impl<P: Peer + ?Sized> PeerExt for P {}

/// Handles the requests that a node receives.
pub trait Service: Send + Sync + 'static {
    /// Handles one request. `caller` is the identity in the client's certificate. Dropping the
    /// future cancels the request.
    fn handle(
        &self,
        caller: Principal,
        request: Request,
    ) -> BoxFuture<'static, Result<Reply, RequestError>>;

    /// Handles a request that arrived over the network. `key` is the digest of the public key in
    /// the caller's certificate, if the transport uses certificates.
    ///
    /// [`Service::handle`] trusts a node as a caller, because a node's own components call it under
    /// that identity. A server must therefore use this method, which does not.
    fn handle_remote(
        &self,
        caller: Principal,
        _key: Option<Digest>,
        request: Request,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        self.handle(caller, request)
    }

    /// Returns whether `key`, the digest of the public key in the certificate of `caller`, is known
    /// to be revoked. A server calls this before it reserves anything for the caller.
    fn is_revoked(&self, _caller: &Principal, _key: Digest) -> bool {
        false
    }

    /// Checks whether a server may receive a call from a revoked key. `method` is `None` for calls
    /// that are not unary. [`Service::handle_remote`] still checks an admitted request.
    ///
    /// # Errors
    ///
    /// Returns the error with which the server must reject the call.
    fn admit_revoked(
        &self,
        _caller: &Principal,
        _key: Digest,
        _method: Option<super::Method>,
    ) -> Result<(), RequestError> {
        Ok(())
    }

    /// Rejects an upload early if its commit would be rejected, so that the upload uses no space.
    /// This is an optimization: the check at commit time is authoritative.
    fn before_upload(
        &self,
        _caller: Principal,
        _tenant: &Tenant,
    ) -> BoxFuture<'static, Result<(), RequestError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns whether `caller` may read and write the stored bytes of an instance without the DICOM
    /// rules. If `is_required` is set, a missing permission is an audited denial.
    fn check_originals(
        &self,
        _caller: Principal,
        _key: &pacsvault_model::ids::ObjectKey,
        _is_required: bool,
    ) -> BoxFuture<'static, Result<bool, RequestError>> {
        Box::pin(async { Ok(true) })
    }
}

/// Serves searches from a database that is derived from the catalog.
pub trait Search: Send + Sync + 'static {
    /// Runs a search on a state that includes the log entry `at_least`.
    fn find(
        &self,
        find: Find,
        at_least: LogIndex,
    ) -> BoxFuture<'static, Result<FindPage, RequestError>>;

    /// Removes the data of `erasure` and of all earlier erasures from the database's files. The
    /// local replica must have applied the erasure. An error describes why the data remains.
    fn sweep(&self, erasure: ErasurePoint) -> BoxFuture<'static, Result<(), String>>;

    /// Returns whether none of the database's files can contain data of `erasure`.
    fn is_swept(&self, erasure: ErasurePoint) -> BoxFuture<'static, bool>;
}
