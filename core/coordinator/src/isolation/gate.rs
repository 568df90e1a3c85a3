//! Fails the calls to unreachable sites during an isolation, so that none waits for a timeout.

use std::{future::ready, pin::pin, sync::Arc, time::Duration};

use futures::future::{Either, select};
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, Peer, Reply, Request, RequestError, Target},
};

use super::state::IsolationState;

/// The [`Peer`] through which a coordinator sends its requests.
pub struct Gate {
    pub peer: Arc<dyn Peer>,
    pub state: Arc<IsolationState>,
}

impl Peer for Gate {
    fn call(
        &self,
        target: &Target,
        request: Request,
        idle_timeout: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        if !self.state.is_watched() {
            return self.peer.call(target, request, idle_timeout);
        }
        let address = target.address.clone();
        if let Some(isolation) = self.state.current()
            && isolation.unreachable.contains(&address)
        {
            return Box::pin(ready(Err(unreachable_error(Class::Retry, &address))));
        }
        let call = self.peer.call(target, request, idle_timeout);
        let state = self.state.clone();
        Box::pin(async move {
            let cut_off = state.wait_for(|isolation| isolation.unreachable.contains(&address));
            let cut_off = pin!(cut_off);
            match select(call, cut_off).await {
                Either::Left((result, _)) => result,
                // The request may have arrived before the link failed.
                Either::Right(_) => Err(unreachable_error(Class::Unknown, &address)),
            }
        })
    }
}

pub(super) fn unreachable_error(class: Class, address: &str) -> RequestError {
    let message = format!("cannot reach {address}: this site is isolated");
    RequestError::new(class, ErrorCode::NodeUnreachable, message)
}
