//! Implements the network traits of openraft with the messages of `network` and the append pipeline
//! of `replicate`.

use std::sync::Arc;

use futures::{
    FutureExt, Stream, StreamExt, TryStreamExt,
    future::{Either, select},
    stream,
};
use openraft::{
    AsyncRuntime, OptionalSend, Snapshot,
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, RaftNetworkFactory, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use pacsvault_ports::peer::RequestError;

use crate::{
    followers::Waiter,
    messages::{RequestBody, RequestVote, ResponseBody, Transfer},
    network::{Client, Network, invalid_response, undecodable_response},
    replicate::replicate,
    state::SnapshotData,
    types::{CommittedLeaderId, Member, Membership, Types, Vote},
};

/// Creates a [`Client`] for each peer.
pub(crate) struct ClientFactory(pub(crate) Arc<Network>);

impl<R: AsyncRuntime> RaftNetworkFactory<Types<R>> for ClientFactory {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &Member) -> Client {
        Client {
            net: self.0.clone(),
            to: target,
            member: node.clone(),
            is_for_heartbeats: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Client {
        Client {
            is_for_heartbeats: true,
            ..RaftNetworkFactory::<Types<R>>::new_client(self, target, node).await
        }
    }
}

/// The responses to a stream of appends.
type AppendResponses<'s, R> = BoxFuture<
    's,
    Result<BoxStream<'s, Result<AppendResult<Types<R>>, RPCError<Types<R>>>>, RPCError<Types<R>>>,
>;

impl<R: AsyncRuntime> RaftNetworkV2<Types<R>> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types<R>>,
        _: RPCOption,
    ) -> Result<AppendResult<Types<R>>, RPCError<Types<R>>> {
        let response = self.append(&rpc, false).await;
        response
            .inspect(|response| self.record_response(&rpc, response))
            .map_err(rpc_error)
    }

    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> AppendResponses<'s, R>
    where
        S: Stream<Item = AppendEntriesRequest<Types<R>>> + OptionalSend + Unpin + 'static,
    {
        // Each linearizable read triggers a heartbeat to every member, although it needs only the
        // voters. openraft sends no other heartbeat while the stream of one is open, so a pause at
        // its end limits a learner to two in each interval.
        let is_limited = self.is_for_heartbeats
            && self.waiter() != Waiter::Readers
            && self.net.followers().is_learner(self.to);
        let pause = is_limited.then(|| self.net.env.sleep(option.hard_ttl() / 2));
        let pause = stream::iter(pause).filter_map(|pause| pause.map(|()| None));
        let responses = replicate(self.clone(), input).map_err(rpc_error);
        let responses: BoxStream<'s, _> = Box::pin(responses.chain(pause));
        Box::pin(std::future::ready(Ok(responses)))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<R>>, RPCError<Types<R>>> {
        match self
            .request(RequestBody::Vote(RequestVote::new(&rpc)), option.hard_ttl())
            .await
            .map_err(rpc_error)?
        {
            ResponseBody::Vote(reply) => reply
                .into_response()
                .map_err(|error| rpc_error(undecodable_response(error))),
            _ => Err(rpc_error(invalid_response("unexpected response type"))),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<R>>, RPCError<Types<R>>> {
        match self
            .request(
                RequestBody::PreVote(RequestVote::new(&rpc)),
                option.hard_ttl(),
            )
            .await
            .map_err(rpc_error)?
        {
            ResponseBody::Vote(reply) => reply
                .into_response()
                .map_err(|error| rpc_error(undecodable_response(error))),
            _ => Err(rpc_error(invalid_response("unexpected response type"))),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<CommittedLeaderId, Membership, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types<R>>, StreamingError<Types<R>>> {
        let transfer = self.send_snapshot(vote, snapshot.meta.last_log_id, option.hard_ttl());
        match select(Box::pin(cancel), Box::pin(transfer)).await {
            Either::Left((closed, _)) => Err(StreamingError::Closed(closed)),
            Either::Right((Ok(vote), _)) => Ok(SnapshotResponse::new(vote)),
            Either::Right((Err(error), _)) => Err(StreamingError::Unreachable(unreachable(&error))),
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types<R>>, RPCError<Types<R>>> {
        match self
            .request(
                RequestBody::Transfer(Transfer::new(&rpc)),
                option.hard_ttl(),
            )
            .await
            .map_err(rpc_error)?
        {
            ResponseBody::Transfer(reply) => reply
                .into_response()
                .map_err(|error| rpc_error(undecodable_response(error))),
            _ => Err(rpc_error(invalid_response("unexpected response type"))),
        }
    }
}

fn unreachable<R: AsyncRuntime>(error: &RequestError) -> Unreachable<Types<R>> {
    Unreachable::new(error)
}

fn rpc_error<R: AsyncRuntime>(error: RequestError) -> RPCError<Types<R>> {
    RPCError::Unreachable(unreachable(&error))
}
