//! Implements the network traits of openraft with the messages of `network` and the append pipeline of `replicate`.

use std::{sync::Arc, time::Duration};

use futures::{
    Stream, TryStreamExt,
    future::{Either, select},
};
use openraft::{
    AsyncRuntime, OptionalSend, Snapshot,
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use pacsvault_ports::peer::RequestError;

use crate::{
    messages::{Answered, Ask, AskVote, Transfer},
    network::{Client, Net, garbled, unreadable},
    replicate::replicate,
    state::SnapshotData,
    types::{CommittedLeaderId, Member, Types, Vote},
};

/// Makes a [`Client`] per node.
pub(crate) struct Factory(pub(crate) Arc<Net>);

impl<R: AsyncRuntime> RaftNetworkFactory<Types<R>> for Factory {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &Member) -> Client {
        Client { net: self.0.clone(), to: target, member: node.clone() }
    }
}

/// Answers to a stream of appends.
type Streaming<'s, R> =
    BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<Types<R>>, RPCError<Types<R>>>>, RPCError<Types<R>>>>;

impl<R: AsyncRuntime> RaftNetworkV2<Types<R>> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types<R>>, RPCError<Types<R>>> {
        let answer = self.append(&rpc, option.hard_ttl()).await;
        answer.inspect(|answer| self.note_held(&rpc, answer)).map_err(rpc_error)
    }

    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> Streaming<'s, R>
    where
        S: Stream<Item = AppendEntriesRequest<Types<R>>> + OptionalSend + Unpin + 'static,
    {
        let answers: BoxStream<'s, _> = Box::pin(replicate(self.clone(), input, option.hard_ttl()).map_err(rpc_error));
        Box::pin(std::future::ready(Ok(answers)))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<R>>, RPCError<Types<R>>> {
        match self.ask(Ask::Vote(AskVote::new(&rpc)), option.hard_ttl()).await.map_err(rpc_error)? {
            Answered::Voted(row) => row.response().map_err(|error| rpc_error(unreadable(error))),
            _ => Err(rpc_error(garbled("unexpected response type"))),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<R>>, RPCError<Types<R>>> {
        match self.ask(Ask::PreVote(AskVote::new(&rpc)), option.hard_ttl()).await.map_err(rpc_error)? {
            Answered::Voted(row) => row.response().map_err(|error| rpc_error(unreadable(error))),
            _ => Err(rpc_error(garbled("unexpected response type"))),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<CommittedLeaderId, u64, Member, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types<R>>, StreamingError<Types<R>>> {
        let transmit = self.transmit(vote, snapshot.meta.last_log_id, option.hard_ttl());
        match select(Box::pin(cancel), Box::pin(transmit)).await {
            Either::Left((closed, _)) => Err(StreamingError::Closed(closed)),
            Either::Right((Ok(vote), _)) => Ok(SnapshotResponse::new(vote)),
            Either::Right((Err(fault), _)) => Err(StreamingError::Unreachable(unreachable(&fault))),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types<R>>, RPCError<Types<R>>> {
        match self.ask(Ask::Transfer(Transfer::new(&req)), option.hard_ttl()).await.map_err(rpc_error)? {
            Answered::Transferred(row) => row.response().map_err(|error| rpc_error(unreadable(error))),
            _ => Err(rpc_error(garbled("unexpected response type"))),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let pauses = [50_u64, 100, 200, 400].into_iter().chain(std::iter::repeat(800));
        Some(Backoff::new(pauses.map(Duration::from_millis)))
    }
}

fn unreachable<R: AsyncRuntime>(fault: &RequestError) -> Unreachable<Types<R>> {
    Unreachable::new(fault)
}

fn rpc_error<R: AsyncRuntime>(fault: RequestError) -> RPCError<Types<R>> {
    RPCError::Unreachable(unreachable(&fault))
}
