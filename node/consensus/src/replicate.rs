//! The replication pipeline to one follower, which decides when each append is sent and how many
//! are in flight.
//!
//! A nearby follower has one append in flight at a time, and entries that arrive in the meantime go
//! into the next one. A distant follower has several, so that an entry takes one round trip and
//! does not also wait for the previous append. If no request is waiting for a follower, it receives
//! appends less often ([`crate::followers`]).
//!
//! # Invariants
//!
//! - Responses reach openraft in the order of their appends. The stream ends after the first
//!   response that is not a success.
//! - A conflict is reported only for an append that was sent after all earlier ones had completed.
//!   Any other append may have overtaken its predecessors.
//! - At most [`IN_FLIGHT_MAX`] appends are in flight. Their total size is at most
//!   [`IN_FLIGHT_BYTES_MAX`] plus one append.

use std::{collections::VecDeque, future::pending, pin::pin, time::Duration};

use futures::{
    Stream, StreamExt,
    future::{Either, select},
    stream::{self, FuturesOrdered},
};
use openraft::{
    AsyncRuntime, EntryPayload, OptionalSend,
    base::{BoxFuture, BoxStream},
    raft::{AppendEntriesRequest, AppendError, AppendResult},
};
use pacsvault_ports::{env::MonoTime, peer::RequestError};

use crate::{
    followers::{BATCH_DELAY, Waiter},
    network::Client,
    types::{Entry, LogId, Types},
};

/// How long new entries wait for the response to the previous append. Within a site, the response
/// arrives sooner.
const PIPELINE_AFTER: Duration = Duration::from_millis(5);
/// Allows one append every [`PIPELINE_AFTER`] at a round-trip time of 160 ms.
const IN_FLIGHT_MAX: usize = 32;
/// The next append waits while this many bytes are in flight, because concurrent appends share the
/// link's bandwidth and could otherwise time out. This allows 10 MB/s at a round-trip time of 100
/// ms.
const IN_FLIGHT_BYTES_MAX: usize = 1 << 20;

type Append<R> = AppendEntriesRequest<Types<R>>;
type Response<R> = Result<AppendResult<Types<R>>, RequestError>;

struct InFlightAppend<R: AsyncRuntime> {
    append: Append<R>,
    sent_at: MonoTime,
    size_bytes: usize,
    /// Whether other appends were in flight when this one was sent.
    may_overtake: bool,
}

enum Event<R: AsyncRuntime> {
    Response(Response<R>),
    NewAppend(Append<R>),
    LingerExpired,
    ReaderAnnounced,
    InputEnded,
}

struct Pipeline<R: AsyncRuntime> {
    client: Client,
    /// The appends that openraft creates. `None` after the stream has ended.
    input: Option<BoxStream<'static, Append<R>>>,
    /// A delayed append without entries, and the time at which it must be sent. It carries only a
    /// commit update, so the next append with entries replaces it.
    lingering: Option<(Append<R>, MonoTime)>,
    in_flight: VecDeque<InFlightAppend<R>>,
    /// One future for each element of `in_flight`.
    responses: FuturesOrdered<BoxFuture<'static, Response<R>>>,
    /// When the last append with entries was sent, if it reached the end of the log.
    caught_up_at: Option<MonoTime>,
    /// The commit position that was last sent, and the time at which it was sent.
    last_commit_sent: Option<(Option<LogId>, MonoTime)>,
}

/// Sends the appends in `input` to the follower of `client`. One response may cover several
/// appends.
pub(crate) fn replicate<R: AsyncRuntime>(
    client: Client,
    input: impl Stream<Item = Append<R>> + OptionalSend + Unpin + 'static,
) -> BoxStream<'static, Response<R>> {
    let pipeline = Pipeline::new(client, Box::pin(input));
    Box::pin(stream::unfold(Some(pipeline), |pipeline| async move {
        let mut pipeline = pipeline?;
        let response = pipeline.next_response().await?;
        let should_continue = matches!(response, Ok(Ok(_)));
        Some((response, should_continue.then_some(pipeline)))
    }))
}

fn payload_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(data) => data.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

impl<R: AsyncRuntime> Pipeline<R> {
    fn new(client: Client, input: BoxStream<'static, Append<R>>) -> Self {
        Self {
            client,
            input: Some(input),
            lingering: None,
            in_flight: VecDeque::new(),
            responses: FuturesOrdered::new(),
            caught_up_at: None,
            last_commit_sent: None,
        }
    }

    /// Sends appends as they become due, until there is a response to report. Returns `None` when
    /// the input has ended and nothing is in flight.
    async fn next_response(&mut self) -> Option<Response<R>> {
        while self.input.is_some() || !self.in_flight.is_empty() {
            match self.next_event().await {
                Event::Response(response) => {
                    if let Some(result) = self.handle_response(response) {
                        return Some(result);
                    }
                }
                Event::NewAppend(append) => self.accept_append(append),
                Event::LingerExpired => self.send_lingering(),
                Event::ReaderAnnounced => {}
                Event::InputEnded => {
                    self.input = None;
                    self.send_lingering();
                }
            }
        }
        None
    }

    /// Waits for the next event. openraft creates an append only when `input` is polled, and
    /// includes all entries available at that time.
    async fn next_event(&mut self) -> Event<R> {
        let network = self.client.net.clone();
        let reader_announced = pin!(network.reader_announced.notified());
        let delay = self.send_delay();
        let lingers_until = self.lingering.as_ref().map(|(_, until)| until.0);
        let Self {
            client: Client { net, .. },
            input,
            responses,
            ..
        } = self;
        let response_event = async {
            let Some(response) = responses.next().await else {
                return pending().await;
            };
            Event::Response(response)
        };
        let append_event = async {
            let Some((input, delay)) = input.as_mut().zip(delay) else {
                return pending().await;
            };
            if !delay.is_zero()
                && let Either::Right(_) = select(net.env.sleep(delay), reader_announced).await
            {
                return Event::ReaderAnnounced;
            }
            input
                .next()
                .await
                .map_or(Event::InputEnded, Event::NewAppend)
        };
        let linger_event = async {
            let Some(until) = lingers_until else {
                return pending().await;
            };
            net.env.sleep(until.saturating_sub(net.env.now().0)).await;
            Event::LingerExpired
        };
        match select(
            pin!(response_event),
            select(pin!(append_event), pin!(linger_event)),
        )
        .await
        {
            Either::Left((event, _))
            | Either::Right((Either::Left((event, _)) | Either::Right((event, _)), _)) => event,
        }
    }

    fn accept_append(&mut self, append: Append<R>) {
        let until = self.lingering.take().map_or(
            MonoTime(self.client.net.env.now().0 + BATCH_DELAY),
            |(_, until)| until,
        );
        // Delay a commit update only for a follower that writers wait for. Readers need it
        // immediately, and appends to an idle follower are already delayed.
        if append.entries.is_empty() && self.client.waiter() == Waiter::Writers {
            self.lingering = Some((append, until));
            return;
        }
        self.send(append);
    }

    fn send_lingering(&mut self) {
        if let Some((append, _)) = self.lingering.take() {
            self.send(append);
        }
    }

    /// Returns how long the next append must wait, or `None` if it must wait for a response.
    fn send_delay(&self) -> Option<Duration> {
        let bytes: usize = self.in_flight.iter().map(|sent| sent.size_bytes).sum();
        if self.in_flight.len() >= IN_FLIGHT_MAX || bytes >= IN_FLIGHT_BYTES_MAX {
            return None;
        }
        let pipeline_due = self
            .entry_send_times()
            .next_back()
            .map(|sent_at| sent_at.0 + PIPELINE_AFTER);
        let batch_due = self
            .caught_up_at
            .filter(|_| self.client.waiter() == Waiter::Idle)
            .map(|sent_at| sent_at.0 + self.client.net.followers().batch_delay(self.client.to));
        Some(
            pipeline_due
                .max(batch_due)
                .unwrap_or_default()
                .saturating_sub(self.client.net.env.now().0),
        )
    }

    /// Returns the send times of the in-flight appends that have entries, oldest first.
    fn entry_send_times(&self) -> impl DoubleEndedIterator<Item = MonoTime> {
        self.in_flight
            .iter()
            .filter(|sent| !sent.append.entries.is_empty())
            .map(|sent| sent.sent_at)
    }

    fn send(&mut self, mut append: Append<R>) {
        let net = self.client.net.clone();
        let sent_at = net.env.now();
        append.leader_commit = self.commit_to_send(&append, sent_at);
        if let Some(last) = append.entries.last() {
            self.caught_up_at = (last.log_id.index >= net.log.last_index()).then_some(sent_at);
            net.followers().set_unacked_since(
                self.client.to,
                self.entry_send_times().next().or(Some(sent_at)),
            );
        }
        let may_overtake = !self.in_flight.is_empty();
        self.responses
            .push_back(self.client.append(&append, may_overtake));
        let bytes = append.entries.iter().map(payload_bytes).sum();
        self.in_flight.push_back(InFlightAppend {
            append,
            sent_at,
            size_bytes: bytes,
            may_overtake,
        });
    }

    /// Returns the commit position to send with `append`.
    ///
    /// A follower applies entries after each commit update, and larger batches are cheaper. An
    /// update is therefore delayed while further updates are certain to follow.
    fn commit_to_send(&mut self, append: &Append<R>, now: MonoTime) -> Option<LogId> {
        let more_updates_follow = append
            .entries
            .last()
            .is_some_and(|last| Some(last.log_id) > append.leader_commit);
        match self.last_commit_sent {
            Some((previous, sent_at))
                if more_updates_follow
                    && now.0 < sent_at.0 + BATCH_DELAY
                    && self.client.waiter() != Waiter::Readers =>
            {
                previous
            }
            Some(_) | None => self.last_commit_sent.insert((append.leader_commit, now)).0,
        }
    }

    /// Resends `first` and all later in-flight appends as one append. `first` may have overtaken an
    /// earlier append and found a gap in the follower's log, which the later appends would find
    /// too. If they were sent separately, they could be reordered again.
    fn resend_merged(&mut self, mut first: InFlightAppend<R>) {
        pacsvault_model::sometimes!("recovery: reordered append resent");
        for later in self.in_flight.drain(..) {
            first.append.entries.extend(later.append.entries);
            first.append.leader_commit = later.append.leader_commit;
            first.size_bytes += later.size_bytes;
        }
        self.responses = FuturesOrdered::from_iter([self.client.append(&first.append, false)]);
        self.in_flight.push_back(InFlightAppend {
            may_overtake: false,
            ..first
        });
    }

    /// Handles the response to the oldest append. Returns the result for openraft, unless the
    /// append was resent.
    fn handle_response(&mut self, response: Response<R>) -> Option<Response<R>> {
        let sent = self
            .in_flight
            .pop_front()
            .expect("every response has an append in flight");
        if sent.may_overtake && matches!(response, Ok(Err(AppendError::Conflict { .. }))) {
            self.resend_merged(sent);
            return None;
        }
        let InFlightAppend {
            append, sent_at, ..
        } = sent;
        let Client { net, to, .. } = &self.client;
        if let Ok(response) = &response {
            self.client.record_response(&append, response);
        }
        let mut followers = net.followers();
        if !matches!(response, Ok(Ok(_))) {
            followers.record_failure(*to);
        } else if !append.entries.is_empty() {
            followers.record_latency(*to, net.env.now().0.saturating_sub(sent_at.0));
            followers.set_unacked_since(*to, self.entry_send_times().next());
        }
        Some(response)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use crate::TokioRuntime;
    use bytes::Bytes;
    use openraft::network::RaftNetworkFactory;
    use pacsvault_ports::peer::{Peer, Reply, Request, Target};

    use super::*;
    use crate::{
        autopilot::tests::start_test_replica,
        messages::{self, AppendReply, AppendReplyKind, Envelope, RequestBody, ResponseBody},
        raft_network::ClientFactory,
        rows::{decode_row, encode_row},
        types::{Member, Vote, log_id},
    };

    type Responses = Vec<AppendReplyKind>;

    /// A follower that returns scripted responses (stored in reverse order) and records the number
    /// of entries in each append.
    struct ScriptedFollower(Mutex<(Responses, Vec<usize>)>);

    impl Peer for ScriptedFollower {
        fn call(
            &self,
            _: &Target,
            request: Request,
            _: Duration,
        ) -> BoxFuture<'static, Result<Reply, RequestError>> {
            let Request::Raft(message) = request else {
                return Box::pin(pending());
            };
            let body = if let Some(RequestBody::Append(append)) = decode_row::<Envelope>(message)
                .expect("a valid envelope")
                .body
            {
                let (responses, entry_counts) = &mut *self.0.lock();
                entry_counts.push(append.entries.len());
                let Some(response) = responses.pop() else {
                    return Box::pin(pending());
                };
                ResponseBody::Append(AppendReply {
                    kind: response.into(),
                    ..Default::default()
                })
            } else {
                ResponseBody::Matched(Default::default())
            };
            let response = messages::ResponseEnvelope {
                body: Some(body),
                ..Default::default()
            };
            Box::pin(std::future::ready(Ok(Reply::Raft(Bytes::from(
                encode_row(&response),
            )))))
        }
    }

    /// Sends one append per range before any response arrives. Returns the last index of each
    /// reported success, and the number of entries in each append that the follower received.
    async fn run_pipeline(
        ranges: &[(u64, u64)],
        mut responses: Responses,
    ) -> (Vec<u64>, Vec<usize>) {
        responses.reverse();
        let follower = Arc::new(ScriptedFollower(Mutex::new((responses, Vec::new()))));
        let mut factory = ClientFactory(start_test_replica(follower.clone()).await.net.clone());
        let client = RaftNetworkFactory::<Types<TokioRuntime>>::new_client(
            &mut factory,
            2,
            &Member::default(),
        )
        .await;
        let mut pipeline = Pipeline::<TokioRuntime>::new(client, Box::pin(stream::empty()));
        for &(after, last) in ranges {
            let entries = (after + 1..=last).map(|index| Entry {
                log_id: log_id(1, index),
                payload: EntryPayload::Blank,
            });
            let vote = Vote::new_committed(1, 1);
            let prev_log_id = Some(log_id(1, after));
            pipeline.accept_append(Append {
                vote,
                prev_log_id,
                entries: entries.collect(),
                leader_commit: None,
            });
        }
        let mut successes = Vec::new();
        while let Some(Ok(Ok(last))) = pipeline.next_response().await {
            successes.extend(last.map(|last| last.index));
        }
        (successes, follower.0.lock().1.clone())
    }

    #[tokio::test]
    async fn reordered_appends_are_resent_as_one() {
        use AppendReplyKind::{Conflict, Success};
        let (successes, entry_counts) = run_pipeline(
            &[(1, 2), (2, 3), (3, 4)],
            vec![Success, Conflict, Success, Success],
        )
        .await;
        assert_eq!((successes, entry_counts.last()), (vec![2, 4], Some(&2)));
        assert_eq!(
            run_pipeline(&[(1, 2)], vec![Conflict, Success]).await,
            (vec![], vec![1]),
            "a real conflict is reported"
        );
    }
}
