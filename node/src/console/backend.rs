//! The console's access to the cluster. Every request goes to this node, which serves it locally or forwards it to
//! the leader.

use std::{sync::Arc, time::Duration};

use pacsvault_coordinator::Coordinator;
use pacsvault_model::{health::report::Health, ids::ClusterId, layout::Layout};
use pacsvault_ports::peer::{Call, Class, ErrorCode, GetHealth, Peer, PeerExt, RequestError, Target};
use pacsvault_service::Node;
use pacsvault_view::ANSWER_WITHIN;

/// How long this node, and the leader behind it, have to answer a question of a person.
const QUESTION_WITHIN: Duration = Duration::from_secs(6);

/// Sends the requests of the console's handlers.
pub(super) struct Backend {
    pub(super) node: Arc<Node>,
    /// The address of this node.
    pub(super) own: Target,
    pub(super) cluster: ClusterId,
    pub(super) peer: Arc<dyn Peer>,
    pub(super) coordinator: Coordinator,
}

impl Backend {
    pub(super) async fn ask<C: Call>(&self, question: C) -> Result<C::Reply, RequestError> {
        self.peer.ask(&self.own, question, QUESTION_WITHIN).await
    }

    pub(super) async fn health(&self) -> Result<Health, RequestError> {
        // As long as for the nodes' own words: a page must not wait for one who is away.
        self.peer.ask(&self.own, GetHealth, ANSWER_WITHIN * 2).await.map(|health| *health)
    }

    pub(super) fn layout(&self) -> Result<Arc<Layout>, RequestError> {
        let layout = self.node.replica().and_then(|replica| replica.layout());
        layout.ok_or_else(|| {
            let text =
                "this node has not joined a cluster yet; run `pacsvault cluster init` or `pacsvault cluster join`";
            RequestError::new(Class::Retry, ErrorCode::NotMember, text)
        })
    }
}
