//! The traits through which requests are sent and handled.

use std::time::Duration;

use pacsvault_model::{
    codes::{Class, ErrorCode},
    ids::{LogIndex, Tenant},
    origin::Principal,
};

use super::{
    error::RequestError,
    messages::{Find, FoundPage, Target},
    rpc::{Call, Reply, Request},
};
use crate::BoxFuture;

/// The answer to a question of kind `C`.
///
/// # Errors
/// It answers another question: the other side is broken, and what `request` was to change may have been done.
pub fn answer_to<C: Call>(reply: Reply, only_reads: bool) -> Result<C::Reply, RequestError> {
    C::reply(reply).ok_or_else(|| {
        let class = if only_reads { Class::Bug } else { Class::Unknown };
        RequestError::new(class, ErrorCode::Internal, "internal error: the response type does not match the request")
    })
}

/// Sends requests to nodes.
pub trait Peer: Send + Sync + 'static {
    /// Sends `request` to `target` and waits for its reply at most `deadline`.
    fn call(
        &self,
        target: &Target,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>>;
}

/// What every [`Peer`] can do with a [`Call`].
pub trait PeerExt: Peer {
    /// Sends a question to `target` and waits for its answer at most `deadline`.
    fn ask<C: Call>(
        &self,
        target: &Target,
        call: C,
        deadline: Duration,
    ) -> impl Future<Output = Result<C::Reply, RequestError>> + Send + 'static {
        let request = call.request();
        let only_reads = request.only_reads();
        let asked = self.call(target, request, deadline);
        async move { answer_to::<C>(asked.await?, only_reads) }
    }
}

impl<P: Peer + ?Sized> PeerExt for P {}

/// Answers requests: the node's loop.
pub trait Service: Send + Sync + 'static {
    /// Answers one request of `caller`, as its certificate says. Dropping the future abandons the request.
    fn handle(&self, caller: Principal, request: Request) -> BoxFuture<'static, Result<Reply, RequestError>>;

    /// Refuses early an upload whose seal would be refused, so that it takes no room. The seal decides.
    fn before_upload(&self, _caller: Principal, _tenant: &Tenant) -> BoxFuture<'static, Result<(), RequestError>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// Answers searches from a database that follows the catalog.
pub trait Search: Send + Sync + 'static {
    /// Finds what matches, in a state that has entry `at_least`.
    fn find(&self, find: Find, at_least: LogIndex) -> BoxFuture<'static, Result<FoundPage, RequestError>>;
}
